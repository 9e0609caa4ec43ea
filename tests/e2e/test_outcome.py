"""Transaction outcome lookup on a cluster that has lost transactions and reused their XIDs."""

import asyncio
import contextlib
import json
from collections.abc import Mapping

import psycopg
import pytest

from holdfast.accounting.operations import find_outcome
from holdfast.core.model.cluster_state import ClusterState, EpochPhase
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.outcome import TransactionOutcome
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.processes import kill_postgres
from tests.e2e.shared.test_lost import wait_for_rows, walsender
from tests.support.cli.runner import assert_refused, holdfast
from tests.support.e2e.fixtures import connect, current_leader, read_cluster_state, wait_until_healthy
from tests.support.e2e.scenarios import NEWEST, frozen, make_asynchronous, policy_cluster, process_of, wait_for_state
from tests.support.installations import version_id

__all__ = ["policy_cluster"]
pytestmark = [
    pytest.mark.live,
    pytest.mark.parametrize("installation", NEWEST, indirect=True, ids=version_id, scope="module"),
]


@pytest.fixture(scope="module")
def parameters() -> Mapping[str, str]:
    return {"max_prepared_transactions": "4"}


Connection = psycopg.AsyncConnection[tuple[object, ...]]


async def write_row(connection: Connection, end: str = "COMMIT") -> int:
    """Insert a row in a transaction that finishes with ``end``, and return its XID."""
    await connection.execute("BEGIN")
    query = "INSERT INTO had SELECT count(*) FROM had RETURNING pg_current_xact_id()::text"
    row = await (await connection.execute(query)).fetchone()
    await connection.execute(end.encode())
    assert row is not None
    return int(str(row[0]))


async def until_recorded(cluster: LocalCluster, kind: str, epoch: int) -> None:
    """Wait for an event, because killing its agent would discard it if it is still buffered."""
    async with asyncio.timeout(30):
        while True:
            if any((event.kind, event.epoch) == (kind, epoch) for event in await cluster.events()):
                return
            await asyncio.sleep(0.1)


async def fail_over(cluster: LocalCluster, before: ClusterState, *, ends: tuple[str, ...]) -> list[int]:
    """Crash the primary with one unreplicated transaction for each of ``ends``. Return their XIDs."""
    old = before.committed.leader.node
    await until_recorded(cluster, "epoch.serving", before.epoch)
    standbys = [node for node in cluster.nodes if node != old]
    senders = [await walsender(cluster, old, node) for node in standbys]
    async with frozen(*senders), contextlib.AsyncExitStack() as later:
        async with await connect(cluster.superuser_dsn(old, "app")) as connection:
            xids = [await write_row(connection, end) for end in ends]
        await later.enter_async_context(frozen(process_of(cluster, old)))  # its lease expires soon
        kill_postgres(cluster.layout.data_dir(old))
        after = await wait_for_state(cluster, lambda r: r.phase is EpochPhase.SERVING and r.epoch > before.epoch)
        answer = await find_outcome(cluster, xids[0], before.epoch)
        assert (answer.outcome, answer.rule, answer.is_present) == (
            TransactionOutcome.UNKNOWN,
            "unknown.not-listed",
            False,
        )
        assert f"the agent of {old}, the primary of epoch {before.epoch}, is unreachable" in answer.evidence
        # Reuse the XID before the old primary's WAL, which would reveal the reuse, has been analyzed.
        async with await connect(cluster.superuser_dsn(await current_leader(cluster), "app")) as connection:
            while await write_row(connection) <= xids[0]:
                pass
        undecided = await find_outcome(cluster, xids[0], None)
        assert (undecided.rule, undecided.candidate_epochs) == ("unknown.possibly-reused", (before.epoch, after.epoch))
    return xids


async def test_outcome_of_surviving_lost_aborted_and_reused_xids(policy_cluster: LocalCluster) -> None:
    before = await make_asynchronous(policy_cluster)
    old = before.committed.leader.node
    async with await connect(policy_cluster.superuser_dsn(old, "app")) as connection:
        await connection.execute("CREATE TABLE had (n int)")
        waiting = await write_row(connection, "PREPARE TRANSACTION 'waiting'")
        rolled_back = await write_row(connection, "ROLLBACK")
        kept = await write_row(connection)
    for node in policy_cluster.nodes:
        await wait_for_rows(policy_cluster, node, 1)
    lost, aborted = await fail_over(policy_cluster, before, ends=("COMMIT", "ROLLBACK"))
    await wait_until_healthy(policy_cluster)
    after = await read_cluster_state(policy_cluster)

    async def outcome(xid: int, epoch: int | None) -> tuple[str, str]:
        answer = await find_outcome(policy_cluster, xid, epoch)
        return answer.outcome.value, answer.rule

    assert await outcome(lost, before.epoch) == ("lost", "lost.listed")
    assert await outcome(aborted, before.epoch) == ("aborted", "aborted.not-listed")
    assert await outcome(kept, before.epoch) == ("committed", "committed.confirmed")
    assert await outcome(rolled_back, before.epoch) == ("aborted", "aborted.before-divergence")
    assert await outcome(waiting, before.epoch) == ("in progress", "progress.prepared")
    async with await connect(policy_cluster.superuser_dsn(await current_leader(policy_cluster), "app")) as connection:
        while await write_row(connection) <= lost:
            pass
        row = await (await connection.execute("SELECT pg_xact_status(%s::text::xid8)", (str(lost),))).fetchone()
        assert row == ("committed",)  # refers to the transaction that reused the XID
        assert await outcome(lost, after.epoch) == ("committed", "committed.confirmed")
        assert await outcome(lost, before.epoch) == ("lost", "lost.listed")
        assert await outcome(lost, None) == ("unknown", "unknown.reused")
        assert (await find_outcome(policy_cluster, lost, None)).candidate_epochs == (before.epoch, after.epoch)
        assert await outcome(kept, None) == ("committed", "committed.confirmed")
        await connection.execute("ROLLBACK PREPARED 'waiting'")
        await connection.execute("DROP TABLE had")
    assert await outcome(lost + 1_000_000, after.epoch) == ("unknown", "unknown.not-assigned")
    with pytest.raises(ConfigurationError, match=f"epoch {after.epoch + 1} has not begun"):
        await find_outcome(policy_cluster, lost, after.epoch + 1)


async def test_xid_lookup_by_command_and_api(policy_cluster: LocalCluster) -> None:
    """Use synchronous replication, under which "committed" means confirmed by the quorum."""
    leader = await current_leader(policy_cluster)
    async with await connect(policy_cluster.superuser_dsn(leader, "app")) as connection:
        await connection.execute("CREATE TABLE IF NOT EXISTS had (n int)")
        xid = await write_row(connection)
        running = await read_cluster_state(policy_cluster)
        await connection.execute("DROP TABLE had")
    root = policy_cluster.layout.root
    done = holdfast("incident", "outcome", xid, "--dir", root)
    assert done.stdout.startswith(f"transaction {xid} of epoch {running.epoch}: committed\n"), done
    assert "rule committed.confirmed: " in done.stdout
    document = json.loads(
        holdfast("incident", "outcome", xid, "--epoch", running.epoch, "--json", "--dir", root).stdout
    )
    assert (document["outcome"], document["is_present"], document["epoch"]) == ("committed", True, running.epoch)
    unknown = holdfast("incident", "outcome", xid + 10_000, "--dir", root)
    assert (unknown.returncode, unknown.stdout.splitlines()[0]) == (1, f"transaction {xid + 10_000}: unknown")
    assert_refused(holdfast("incident", "outcome", "0x10", "--dir", root), "XID '0x10'", "pg_current_xact_id()")
    hint = f"`holdfast incident list --dir {root}`"
    assert_refused(holdfast("incident", "outcome", xid, "--epoch", "0", "--dir", root), "epoch '0'", hint)
    assert_refused(holdfast("incident", "outcome", xid, "--epoch", "999", "--dir", root), "epoch 999 has not begun")

    async def status(node: str, query: str) -> int:
        async with policy_cluster.http().get(
            f"{policy_cluster.api_url(node)}/v1/outcome{query}", headers=policy_cluster.auth_headers
        ) as answer:
            return answer.status

    standby = next(node for node in policy_cluster.nodes if node != leader)
    assert await status(leader, f"?xid={xid}") == 200
    assert await status(standby, f"?xid={xid}") == 421
    assert [await status(leader, query) for query in ("", "?xid=0", f"?xid={xid}&epoch=x")] == [400] * 3
