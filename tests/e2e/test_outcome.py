"""What became of a transaction, asked of a real cluster that has lost some and given their ids away again."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Mapping

import psycopg
import pytest

from holdfast.model.cluster_state import ClusterState, EpochPhase
from holdfast.model.errors import ConfigurationError
from holdfast.model.outcome import TransactionOutcome
from holdfast.outcome.operations import find_outcome
from holdfast.sandbox.cluster import LocalCluster
from holdfast.sandbox.processes import kill_postgres
from tests.e2e.test_lost import until_there, walsender
from tests.e2e.test_policy import NEWEST, asynchronous, frozen, ordered, process_of, until
from tests.support.cli.runner import assert_refused, holdfast
from tests.support.e2e.fixtures import connect, the_leader, the_register, until_whole
from tests.support.installations import version_id

__all__ = ["ordered"]
pytestmark = [
    pytest.mark.live,
    pytest.mark.parametrize("installation", NEWEST, indirect=True, ids=version_id, scope="module"),
]


@pytest.fixture(scope="module")
def parameters() -> Mapping[str, str]:
    return {"max_prepared_transactions": "4"}


Connection = psycopg.AsyncConnection[tuple[object, ...]]


async def written(connection: Connection, end: str = "COMMIT") -> int:
    """The id of a transaction that inserts a row."""
    await connection.execute("BEGIN")
    query = "INSERT INTO had SELECT count(*) FROM had RETURNING pg_current_xact_id()::text"
    row = await (await connection.execute(query)).fetchone()
    await connection.execute(end.encode())
    assert row is not None
    return int(str(row[0]))


async def until_recorded(cluster: LocalCluster, kind: str, epoch: int) -> None:
    """What an agent has not written into the journal yet goes with it."""
    async with asyncio.timeout(30):
        while True:
            if any((event.kind, event.epoch) == (kind, epoch) for event in await cluster.events()):
                return
            await asyncio.sleep(0.1)  # the journal is read, it does not call


async def fail_over(cluster: LocalCluster, before: ClusterState, *, ends: tuple[str, ...]) -> list[int]:
    """Lose the primary with the log that no standby has: one transaction for each end."""
    old = before.committed.leader.node
    await until_recorded(cluster, "epoch.serving", before.epoch)
    standbys = [node for node in cluster.nodes if node != old]
    unable = [await walsender(cluster, old, node) for node in standbys]
    async with frozen(*unable), contextlib.AsyncExitStack() as later:
        async with await connect(cluster.superuser_dsn(old, "app")) as connection:
            xids = [await written(connection, end) for end in ends]
        await later.enter_async_context(frozen(process_of(cluster, old)))  # its lease ends within moments now
        kill_postgres(cluster.layout.data_dir(old))
        after = await until(cluster, lambda r: r.phase is EpochPhase.SERVING and r.epoch > before.epoch)
        answer = await find_outcome(cluster, xids[0], before.epoch)
        assert (answer.outcome, answer.rule, answer.is_present) == (
            TransactionOutcome.UNKNOWN,
            "unknown.not-listed",
            False,
        )
        assert f"the agent of {old}, the primary of epoch {before.epoch}, is unreachable" in answer.evidence
        # Given away again: the log of the old primary, which would say that it was, is not listed yet.
        async with await connect(cluster.superuser_dsn(await the_leader(cluster), "app")) as connection:
            while await written(connection) <= xids[0]:
                pass
        undecided = await find_outcome(cluster, xids[0], None)
        assert (undecided.rule, undecided.candidate_epochs) == ("unknown.possibly-reused", (before.epoch, after.epoch))
    return xids


async def test_the_outcome_of_what_was_kept_lost_aborted_and_given_away_again(ordered: LocalCluster) -> None:
    before = await asynchronous(ordered)
    old = before.committed.leader.node
    async with await connect(ordered.superuser_dsn(old, "app")) as connection:
        await connection.execute("CREATE TABLE had (n int)")
        waiting = await written(connection, "PREPARE TRANSACTION 'waiting'")
        taken_back = await written(connection, "ROLLBACK")
        kept = await written(connection)
    for node in ordered.nodes:
        await until_there(ordered, node, 1)
    lost, aborted = await fail_over(ordered, before, ends=("COMMIT", "ROLLBACK"))
    await until_whole(ordered)
    after = await the_register(ordered)

    async def outcome(xid: int, epoch: int | None) -> tuple[str, str]:
        answer = await find_outcome(ordered, xid, epoch)
        return answer.outcome.value, answer.rule

    assert await outcome(lost, before.epoch) == ("lost", "lost.listed")
    assert await outcome(aborted, before.epoch) == ("aborted", "aborted.not-listed")
    assert await outcome(kept, before.epoch) == ("committed", "committed.confirmed")
    assert await outcome(taken_back, before.epoch) == ("aborted", "aborted.before-divergence")
    assert await outcome(waiting, before.epoch) == ("in progress", "progress.prepared")
    async with await connect(ordered.superuser_dsn(await the_leader(ordered), "app")) as connection:
        while await written(connection) <= lost:
            pass
        said = await (await connection.execute("SELECT pg_xact_status(%s::text::xid8)", (str(lost),))).fetchone()
        assert said == ("committed",)  # it means another one
        assert await outcome(lost, after.epoch) == ("committed", "committed.confirmed")
        assert await outcome(lost, before.epoch) == ("lost", "lost.listed")
        assert await outcome(lost, None) == ("unknown", "unknown.reused")
        assert (await find_outcome(ordered, lost, None)).candidate_epochs == (before.epoch, after.epoch)
        assert await outcome(kept, None) == ("committed", "committed.confirmed")
        await connection.execute("ROLLBACK PREPARED 'waiting'")
        await connection.execute("DROP TABLE had")
    assert await outcome(lost + 1_000_000, after.epoch) == ("unknown", "unknown.not-assigned")
    with pytest.raises(ConfigurationError, match=f"epoch {after.epoch + 1} has not begun"):
        await find_outcome(ordered, lost, after.epoch + 1)


async def test_the_command_and_the_endpoint(ordered: LocalCluster) -> None:
    """Also on a cluster that confirms: what is said to be committed is on its quorum."""
    leader = await the_leader(ordered)
    async with await connect(ordered.superuser_dsn(leader, "app")) as connection:
        await connection.execute("CREATE TABLE IF NOT EXISTS had (n int)")
        xid = await written(connection)
        running = await the_register(ordered)
        await connection.execute("DROP TABLE had")
    root = ordered.layout.root
    done = holdfast("outcome", xid, "--dir", root)
    assert done.stdout.startswith(f"transaction {xid} of epoch {running.epoch}: committed\n"), done
    assert "rule committed.confirmed: " in done.stdout
    told = json.loads(holdfast("outcome", xid, "--epoch", running.epoch, "--json", "--dir", root).stdout)
    assert (told["outcome"], told["is_present"], told["epoch"]) == ("committed", True, running.epoch)
    unknown = holdfast("outcome", xid + 10_000, "--dir", root)
    assert (unknown.returncode, unknown.stdout.splitlines()[0]) == (1, f"transaction {xid + 10_000}: unknown")
    assert_refused(holdfast("outcome", "0x10", "--dir", root), "XID '0x10'", "pg_current_xact_id()")
    hint = f"`holdfast incident list --dir {root}`"
    assert_refused(holdfast("outcome", xid, "--epoch", "0", "--dir", root), "epoch '0'", hint)
    assert_refused(holdfast("outcome", xid, "--epoch", "999", "--dir", root), "epoch 999 has not begun")

    async def status(node: str, query: str) -> int:
        async with ordered.http().get(
            f"{ordered.api_url(node)}/outcome{query}", headers=ordered.auth_headers
        ) as answer:
            return answer.status

    standby = next(node for node in ordered.nodes if node != leader)
    assert await status(leader, f"?xid={xid}") == 200
    assert await status(standby, f"?xid={xid}") == 421
    assert [await status(leader, query) for query in ("", "?xid=0", f"?xid={xid}&epoch=x")] == [400] * 3
