"""``holdfast apply`` with changes of the members, restarts, interruptions and failovers, on a cluster with TLS."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from holdfast.api.procedure.runner import list_procedures
from holdfast.api.requests import send_request
from holdfast.cluster.cluster_config import read_config
from holdfast.core.model.errors import HoldfastError
from holdfast.features.deploy.apply.operations import apply_declaration
from holdfast.features.deploy.apply.types import Declaration
from holdfast.postgres.installation import Installation
from holdfast.system.tasks import cancel_and_wait
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.cli.runner import assert_refused
from tests.support.e2e.apply import apply, try_apply
from tests.support.e2e.fixtures import (
    TIMEOUT_S,
    connect,
    current_leader,
    read_cluster_state,
    run_cluster,
    wait_until_healthy,
)
from tests.support.e2e.scenarios import force_failover, wait_for_state

pytestmark = pytest.mark.live


@pytest.fixture
def root(installation: Installation) -> Iterator[Path]:
    with run_cluster(installation, {"wal_level": "logical"}, tls=True) as directory:
        yield directory


@pytest.fixture
async def sandbox(root: Path) -> AsyncIterator[LocalCluster]:
    cluster = LocalCluster.open(root)
    try:
        await wait_until_healthy(cluster)
        yield cluster
    finally:
        await cluster.close()


async def test_interrupted_replacement_of_the_primary_is_resumed(sandbox: LocalCluster, tmp_path: Path) -> None:
    primary = await current_leader(sandbox)
    nodes = sorted({*sandbox.nodes, "n4"} - {primary})
    document = {
        "members": {"nodes": nodes},
        "policy": {"nodes": {"n4": {"priority": 5}}},
        "parameters": {"work_mem": "9MB"},
        "databases": {"orders": {"extensions": ["citext"]}},
    }
    assert_refused(await try_apply(sandbox, tmp_path, document, "--dry-run"), "named n4", status=1)
    sandbox.start_node("n4")
    first = asyncio.create_task(apply_declaration(sandbox, Declaration.model_validate(document), print))
    try:
        await wait_for_state(sandbox, lambda state: "n4" in state.voters)
    finally:
        await cancel_and_wait(first)
    assert [status.activity for status in await list_procedures(sandbox)] == ["add n4"]

    changes = [change["description"] for change in (await apply(sandbox, tmp_path, document))["changes"]]
    assert changes[:2] == ["add n4", f"remove {primary} after a switchover"]
    assert sorted((await read_cluster_state(sandbox)).voters) == nodes
    assert (await sandbox.read_policy()).get_tags("n4").priority == 5
    assert (sandbox.layout.data_dir(primary) / "PG_VERSION").exists()
    assert await list_procedures(sandbox) == []
    assert (await apply(sandbox, tmp_path, document))["changes"] == []


async def test_restart_runs_only_if_requested_and_pending(sandbox: LocalCluster, tmp_path: Path) -> None:
    document = {"parameters": {"max_files_per_process": 900}}
    pending = {node: ["max_files_per_process"] for node in sandbox.nodes}
    assert (await apply(sandbox, tmp_path, document, "--dry-run", "--restart"))["pending_restart"] == pending
    assert (await apply(sandbox, tmp_path, document))["pending_restart"] == pending
    extended = {**document, "databases": {"orders": {"encoding": "utf-8", "locale": "C.UTF-8"}}}
    assert sorted((await apply(sandbox, tmp_path, extended, "--restart"))["restarted"]) == sorted(sandbox.nodes)
    report = await apply(sandbox, tmp_path, extended, "--restart")
    assert (report["changes"], report["restarted"], report["pending_restart"]) == ([], [], {})


async def test_failover_fails_the_run_and_the_next_one_completes(sandbox: LocalCluster, tmp_path: Path) -> None:
    document = {"roles": {"first": {}, "second": {}}, "databases": {"orders": {"owner": "second"}}}
    blocker = await connect(sandbox.superuser_dsn(await current_leader(sandbox), "postgres"))
    try:
        await blocker.execute("BEGIN; CREATE ROLE second")
        run = asyncio.create_task(try_apply(sandbox, tmp_path, document))
        async with asyncio.timeout(TIMEOUT_S):
            while not (await blocker.execute("SELECT FROM pg_locks WHERE NOT granted")).rowcount:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        await force_failover(sandbox, await read_cluster_state(sandbox))
    finally:
        await blocker.close()
    assert_refused(await run, "run the command again", status=1)
    assert (await apply(sandbox, tmp_path, document))["changes"][0] == {"key": "roles.first", "description": "create"}
    assert (await apply(sandbox, tmp_path, document))["changes"] == []


async def test_step_that_is_known_to_fail_is_refused_before_any_change(sandbox: LocalCluster) -> None:
    await apply_declaration(sandbox, Declaration.model_validate({"members": {"nodes": [*sandbox.nodes, "n4"]}}), print)
    primary = await current_leader(sandbox)
    standbys = sorted({*sandbox.nodes} - {primary})
    removal = Declaration.model_validate({"members": {"nodes": standbys}})
    async with contextlib.AsyncExitStack() as stack:
        for node in standbys:  # leave no free slot for a copy of the logical slot
            connection = await stack.enter_async_context(await connect(sandbox.superuser_dsn(node, "postgres")))
            await connection.execute(
                "SELECT pg_create_physical_replication_slot('filler' || n, temporary => true) FROM generate_series("
                "(SELECT count(*) + 1 FROM pg_replication_slots), current_setting('max_replication_slots')::int) n"
            )
        connection = await stack.enter_async_context(await connect(sandbox.superuser_dsn(primary, "postgres")))
        await connection.execute("SELECT pg_create_logical_replication_slot('consumer', 'pgoutput')")
        with pytest.raises(HoldfastError, match="would lose logical slots"):
            await apply_declaration(sandbox, removal, print, dry_run=True)
        await connection.execute("CREATE UNLOGGED TABLE cache AS SELECT 1")
        with pytest.raises(HoldfastError, match="would empty unlogged tables"):
            await apply_declaration(sandbox, removal, print)

    await send_request(sandbox, "/policy", {"paused": True})
    with pytest.raises(HoldfastError, match="paused"):
        await apply_declaration(sandbox, Declaration(parameters={"max_files_per_process": "900"}), print, restart=True)
    assert "max_files_per_process" not in (await read_config(sandbox)).config.parameters
