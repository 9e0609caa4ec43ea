"""``holdfast apply`` on a running cluster. Members, restarts and failovers are tested in the extended tier."""

import asyncio
import json
import re
import subprocess
import tomllib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from psycopg.conninfo import make_conninfo

from holdfast.api.agent_client import AgentClient
from holdfast.api.requests import send_request
from holdfast.cluster.cluster_config import change_config, read_config
from holdfast.core.model.errors import ConfigurationError
from holdfast.features.deploy.apply import operations
from holdfast.features.deploy.apply.types import Declaration
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.cli.runner import assert_refused, holdfast
from tests.support.e2e.apply import apply, try_apply, write_config
from tests.support.e2e.fixtures import connect, current_leader, other_node, wait_for_events
from tests.support.e2e.scenarios import NEWEST, restore_default_policy
from tests.support.installations import version_id
from tests.support.project_files import ROOT

pytestmark = [
    pytest.mark.live,
    pytest.mark.parametrize("installation", NEWEST, indirect=True, ids=version_id, scope="module"),
]

PAGE = (ROOT / "docs/admin/apply.md").read_text()
(EXAMPLE,) = re.findall(r"```toml\n(.*?)```", PAGE, re.DOTALL)


@pytest.fixture(autouse=True)
async def undo_changes(cluster: LocalCluster) -> AsyncIterator[None]:
    before = (await read_config(cluster)).config
    yield
    await restore_default_policy(cluster)
    await change_config(cluster, await read_config(cluster), before.parameters, before.hba)
    async with await connect(cluster.superuser_dsn(await current_leader(cluster), "postgres")) as connection:
        await connection.execute("DROP DATABASE IF EXISTS orders WITH (FORCE)")
        await connection.execute("DROP ROLE IF EXISTS orders_app, orders_owner")


async def read_state(cluster: LocalCluster) -> list[object]:
    """Return everything that a run can change, including row versions and the events of operators."""
    query = "SELECT rolname, xmin::text FROM pg_authid UNION SELECT datname, xmin::text FROM pg_database ORDER BY 1, 2"
    async with await connect(cluster.superuser_dsn(await current_leader(cluster), "postgres")) as connection:
        rows = await (await connection.execute(query)).fetchall()
    events = [event for event in await cluster.events() if event.source == "commands"]
    return [rows, events, await cluster.read_policy(), (await read_config(cluster)).config]


async def test_password_is_generated_only_for_a_new_role(cluster: LocalCluster, tmp_path: Path) -> None:
    role = {"login": True, "password_file": "password", "generate_password": True}
    document = {"name": cluster.name, "vip": "10.0.0.9", "roles": {"orders_app": role}}
    assert_refused(await try_apply(cluster, tmp_path, document | {"name": "other"}), "describes the cluster other")
    assert (await apply(cluster, tmp_path, document, "--dry-run"))["ignored"] == ["vip"]
    assert not (tmp_path / "password").exists()
    await apply(cluster, tmp_path, document)
    assert (await apply(cluster, tmp_path, document))["changes"] == []
    role["password_file"] = "pasword"
    assert_refused(await try_apply(cluster, tmp_path, document), "no password is generated for an existing role")
    dsn = cluster.superuser_dsn(await current_leader(cluster), "postgres")
    password = (tmp_path / "password").read_text().strip()
    await (await connect(make_conninfo(dsn, user="orders_app", password=password))).close()


async def test_manual_example_is_applied_once(cluster: LocalCluster, tmp_path: Path) -> None:
    (tmp_path / "cluster.toml").write_text(EXAMPLE)
    environment = {"HOLDFAST_CONFIG": str(write_config(cluster, tmp_path))}
    create_password, dry_run, first, second = "".join(re.findall(r"```sh\n(.*?)```", PAGE, re.DOTALL)).splitlines()
    await asyncio.to_thread(subprocess.run, ["sh", "-c", create_password], cwd=tmp_path, check=True)
    password = (tmp_path / "orders_app.password").read_text().strip()

    async def run(line: str) -> str:
        done = await asyncio.to_thread(holdfast, *line.split()[1:], environment=environment, cwd=tmp_path)
        assert done.returncode == 0, done.stdout + done.stderr
        assert password not in done.stdout + done.stderr
        return done.stdout

    before = await read_state(cluster)
    planned = (await run(dry_run)).splitlines()[1:-1]
    assert "parameters.work_mem: (not set) -> '16MB'" in planned
    assert await read_state(cluster) == before

    assert set(planned) <= set((await run(first)).splitlines())
    assert (await cluster.read_policy()).get_tags("n2").priority == 10
    dsn = cluster.superuser_dsn(await current_leader(cluster), "orders")
    async with await connect(make_conninfo(dsn, user="orders_app", password=password)) as connection:
        await connection.execute("CREATE TABLE customers (name citext)")
        assert await (await connection.execute("SHOW work_mem")).fetchone() == ("16MB",)
    events = await wait_for_events(cluster, lambda events: any(e.kind == "policy.changed" for e in events))
    assert {"config.changed", "roles.changed", "database.changed"} <= {event.kind for event in events}
    assert password not in str(events)

    applied = await read_state(cluster)
    report = json.loads(await run(second))
    assert (report["changes"], report["restarted"]) == ([], [])
    assert await read_state(cluster) == applied


@pytest.mark.extended
async def test_invalid_file_is_refused_as_a_whole(cluster: LocalCluster, tmp_path: Path) -> None:
    (tmp_path / "orders_app.password").write_text("secret")
    valid = tomllib.loads(EXAMPLE)
    before = await read_state(cluster)
    cases: list[tuple[dict[str, Any], str]] = [
        ({"parameters": {"wrok_mem": "1MB"}}, "wrok_mem"),
        ({"parameters": {"work_mem": "much"}}, "work_mem"),
        ({"hba": ["host all all 10.0.0.0/99 md5"]}, "10.0.0.0/99"),
        ({"databases": {"orders": {"owner": "absent"}}}, "databases.orders.owner"),
        ({"databases": {"orders": {"extensions": ["absent"]}}}, "databases.orders.extensions"),
        ({"databases": {"app": {"encoding": "latin1"}}}, "databases.app.encoding"),
        ({"members": {}, "policy": {"synchronous_node_count": 2}}, "synchronous_node_count"),
        ({"members": {"nodes": ["n1", "n2"]}}, "members.nodes"),
        ({"roles": {"orders_app": {"password_file": "absent"}}}, "roles.orders_app.password_file"),
    ]
    for sections, key in cases:
        assert_refused(await try_apply(cluster, tmp_path, valid | sections), key)
    assert await read_state(cluster) == before


@pytest.mark.extended
async def test_omitted_settings_are_kept_and_deleted_rule_is_removed(cluster: LocalCluster, tmp_path: Path) -> None:
    rules = ["host a a 10.0.0.0/8 md5", "host b b 10.0.0.0/8 md5"]
    parameters = {"work_mem": "16MB", "jit": False, "temp_buffers": "16MB"}
    await apply(cluster, tmp_path, {"parameters": parameters, "hba": rules, "policy": {"promotion": "approved"}})
    document = {"parameters": {"Work_Mem": 16384, "jit": "no"}, "hba": rules[:1], "policy": {"ramp_window_s": 60}}
    report = await apply(cluster, tmp_path, document)
    assert report["changes"] == [{"key": "hba", "description": f"rule removed: {rules[1]}"}]
    assert {"policy.promotion", "parameters.temp_buffers"} <= {kept["key"] for kept in report["kept"]}
    for node in cluster.nodes:
        assert rules[1] not in (cluster.layout.data_dir(node) / "pg_hba.conf").read_text()

    await send_request(cluster, "/policy", {"paused": True})
    await apply(cluster, tmp_path, {"policy": {"promotion": None}, "parameters": {"jit": None}})
    assert (await cluster.read_policy()).get_non_default_values() == {"paused": True}
    assert "jit" not in (await read_config(cluster)).config.parameters


@pytest.mark.extended
async def test_extension_that_one_standby_lacks_is_refused(
    cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    standby = other_node(cluster, await current_leader(cluster))

    async def find_missing(agent: AgentClient, extensions: list[str]) -> list[str]:
        """Replace the agents' answers, because all nodes of a local cluster share one installation."""
        return extensions if agent.url == cluster.api_url(standby) else []

    monkeypatch.setattr(operations, "find_missing_extensions", find_missing)
    document = {"parameters": {"jit": "off"}, "databases": {"orders": {"extensions": ["citext"]}}}
    before = await read_state(cluster)
    with pytest.raises(ConfigurationError, match=f'databases.orders.extensions: {standby} lacks "citext"'):
        await operations.apply_declaration(cluster, Declaration.model_validate(document), print)
    assert await read_state(cluster) == before


async def test_removed_policy_setting_only_causes_a_warning(cluster: LocalCluster) -> None:
    declaration = Declaration.model_validate({"policy": {"prewarm_mib_per_s": 32, "breaker_open_ms": 300}})
    report = await operations.apply_declaration(cluster, declaration, lambda step: None)
    (warning,) = report.warnings
    assert "policy.prewarm_mib_per_s was removed" in warning
    assert (await cluster.read_policy()).breaker_open_ms == 300
