"""Commands on a cluster with the fixture database preserve its contents, or are refused before they change anything."""

import asyncio
import shlex
import subprocess
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from holdfast.api.inventory import HOST_CHECK_PATH, HostCheck
from holdfast.cluster.membership import change_node
from holdfast.cluster.restart import restart_rolling
from holdfast.cluster.switchover import dry_run_switchover, schedule_switchover, switch_over
from holdfast.core.model.cluster_state import NodeOperation
from holdfast.core.model.errors import HoldfastError
from holdfast.postgres.installation import Installation
from holdfast_lab.drill.fixture_database import FIXTURE_DATABASE, create_fixture_database, read_fingerprint
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.backup.commands import attempt, run_json
from tests.support.e2e.fixtures import (
    connect,
    current_leader,
    read_cluster_state,
    run_cluster,
    wait_for_events,
    wait_until_healthy,
)

pytestmark = pytest.mark.timeout(900)


@pytest.fixture(scope="module")
def running(installation: Installation) -> Iterator[Path]:
    with run_cluster(installation, {}) as root:
        yield root


@pytest.fixture
async def dsn(cluster: LocalCluster) -> str:
    """Return the address of the fixture database on the primary, after creating it if necessary."""
    leader = await current_leader(cluster)
    async with await connect(cluster.superuser_dsn(leader, "postgres")) as connection:
        cursor = await connection.execute("SELECT FROM pg_database WHERE datname = %s", (FIXTURE_DATABASE,))
    primary = cluster.superuser_dsn(leader, FIXTURE_DATABASE)
    if not cursor.rowcount:
        standbys = [cluster.superuser_dsn(node, "postgres") for node in cluster.nodes if node != leader]
        await create_fixture_database(primary, standbys)
        await wait_until_healthy(cluster)
    return primary


async def test_logical_backup_uses_the_primary_only_for_unlogged_rows(
    cluster: LocalCluster, dsn: str, installation: Installation, tmp_path: Path
) -> None:
    label = (await run_json(cluster, "backup", "create", "--type=logical"))["label"]
    await run_json(cluster, "backup", "fetch", label, "--to", tmp_path)
    command = [installation.get_program_path("pg_restore"), "-f-", "-tstaging", str(tmp_path / "fixture.dump")]
    assert (await asyncio.to_thread(subprocess.check_output, command)).count(b"\trow") == 100

    label = (await run_json(cluster, "backup", "create", "--type=logical", "--database=app"))["label"]
    events = await wait_for_events(cluster, lambda events: any(e.detail.get("label") == label for e in events))
    assert next(e.source for e in events if e.detail.get("label") == label) != await current_leader(cluster)


async def test_rolling_restart_keeps_unlogged_rows(cluster: LocalCluster, dsn: str) -> None:
    before = await read_fingerprint(dsn, with_unlogged=True)
    await restart_rolling(cluster, print)
    assert await read_fingerprint(dsn, with_unlogged=True) == before


async def test_output_of_rescue_undoes_a_cascading_deletion(cluster: LocalCluster, dsn: str) -> None:
    await run_json(cluster, "backup", "create")
    before = await read_fingerprint(dsn)
    arguments = [
        "restore",
        "rescue",
        "customers",
        "--dbname",
        FIXTURE_DATABASE,
        "--time",
        datetime.now(UTC).isoformat(),
    ]
    async with await connect(dsn) as owner:
        await owner.execute("SET ROLE fixture_owner; DELETE FROM customers WHERE id = 3")
        printed = (await attempt(cluster, *arguments, "--dry-run")).stdout
        result = await run_json(cluster, *arguments)
        statements = result["copy"]["restore_sql"]
        found = {}
        for cascade in result["cascades"]:
            assert cascade["command"] in printed
            statements += (await run_json(cluster, *shlex.split(cascade["command"])[1:]))["copy"]["restore_sql"]
            found[cascade["table"]] = (await owner.execute(cascade["find_sql"])).rowcount
        assert found == {"public.orders": 2, "public.order_lines": 4, "public.tickets": 2, "public.reviews": 1}
        statements += filter(None, (cascade["repair_sql"] for cascade in result["cascades"]))
        await owner.execute(" ".join(statements).encode())
        assert (await read_fingerprint(dsn))["published tables"] == before["published tables"]
        await owner.execute(f"RESET ROLE; DROP SCHEMA {result['copy']['schema']} CASCADE".encode())
    assert await read_fingerprint(dsn) == before


async def test_switchover_empties_unlogged_tables_only_with_force(cluster: LocalCluster, dsn: str) -> None:
    before = await read_fingerprint(dsn)
    refusal = r"would empty unlogged .*fixture\.public\.staging"
    for request in (dry_run_switchover, switch_over):
        with pytest.raises(HoldfastError, match=refusal):
            await request(cluster, None)
    with pytest.raises(HoldfastError, match=refusal):
        await schedule_switchover(cluster, None, datetime.now(UTC) + timedelta(hours=1))
    await schedule_switchover(cluster, None, datetime.now(UTC), force=True)
    await wait_for_events(cluster, lambda events: any(e.kind == "epoch.opened" and e.epoch > 1 for e in events))
    await wait_until_healthy(cluster)
    promoted = cluster.superuser_dsn(await current_leader(cluster), FIXTURE_DATABASE)
    assert promoted != dsn
    assert await read_fingerprint(promoted) == before


async def test_node_that_cannot_hold_the_objects_is_not_added(cluster: LocalCluster, dsn: str) -> None:
    with pytest.raises(HoldfastError, match=r"cannot add n4: on n4, directory .*fixture_space"):
        await change_node(cluster, NodeOperation.ADD, "n4", print)
    state = await read_cluster_state(cluster)
    assert state.node_change is None
    assert "n4" not in state.voters
    body = {"extensions": ["hstore", "absent"], "locations": []}
    check = await cluster.agent_client("n4").call(
        "POST", HOST_CHECK_PATH, HostCheck.from_json, HoldfastError, 0, body=body
    )
    assert check.missing_extensions == ["absent"]
