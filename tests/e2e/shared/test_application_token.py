"""Application tokens: the outcome reported for a token matches the presence of its row."""

import asyncio
import contextlib
import itertools
import json
from collections.abc import Iterator
from dataclasses import dataclass, replace

import psycopg
import pytest

from holdfast.accounting.lost_reports import read_lost_reports
from holdfast.accounting.operations import find_outcome_by_token
from holdfast.api.requests import send_request
from holdfast.core.model.cluster_state import ClusterState, EpochPhase
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.outcome import AppTokenQuery, OutcomeResult, TransactionOutcome
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.processes import kill_postgres
from tests.e2e.shared.test_lost import walsender
from tests.support.cli.runner import assert_refused, holdfast
from tests.support.e2e.fixtures import connect, current_leader, read_cluster_state, wait_until_healthy
from tests.support.e2e.scenarios import NEWEST, frozen, make_asynchronous, policy_cluster, process_of, wait_for_state
from tests.support.installations import version_id

__all__ = ["policy_cluster"]
pytestmark = [
    pytest.mark.live,
    pytest.mark.parametrize("installation", NEWEST, indirect=True, ids=version_id, scope="module"),
]
MARK = (
    "SELECT pg_logical_emit_message(true, 'holdfast', %s)::text, "
    "('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::int"
)
"""The query that docs/client/outcomes.md recommends to applications."""
CRASHES, WRITERS, ROWS_BEFORE = 2, 6, 60

Connection = psycopg.AsyncConnection[tuple[object, ...]]


async def emit_token(connection: Connection, token: str) -> AppTokenQuery:
    """Write ``token`` to the WAL in the open transaction."""
    row = await (await connection.execute(MARK.encode(), (token,))).fetchone()
    assert row is not None
    return AppTokenQuery(token, int(str(row[1])), Lsn.parse(str(row[0])))


async def write_with_token(connection: Connection, token: str, end: str = "COMMIT") -> AppTokenQuery:
    await connection.execute("BEGIN")
    query = await emit_token(connection, token)
    await connection.execute("INSERT INTO given VALUES (%s)", (token,))
    await connection.execute(end.encode())
    return query


@dataclass(slots=True)
class Order:
    """One write_with_token row. ``reported_committed`` is None if the application received no definite result."""

    query: AppTokenQuery
    reported_committed: bool | None = None


class OrderWriters:
    """Clients that write one row, with a unique token, in each transaction."""

    def __init__(self, dsn: str) -> None:
        self.dsn = dsn
        self.orders: list[Order] = []
        self._numbers = itertools.count()
        self._tasks: list[asyncio.Task[None]] = []

    async def _write(self, connection: Connection) -> None:
        number = next(self._numbers)
        await connection.execute("BEGIN")
        query = await emit_token(connection, f"order {number}")
        await connection.execute("INSERT INTO given VALUES (%s)", (query.token,))
        sent = Order(query)
        self.orders.append(sent)
        ends_well = number % 5 != 0
        await connection.execute("COMMIT" if ends_well else "ROLLBACK")
        sent.reported_committed = ends_well

    async def _work(self) -> None:
        while True:
            with contextlib.suppress(psycopg.Error):
                async with await connect(self.dsn) as connection:
                    while True:
                        await self._write(connection)

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        self._tasks = [asyncio.create_task(self._work()) for _ in range(WRITERS)]
        try:
            yield
        finally:
            for task in self._tasks:
                task.cancel()

    async def wait_for_more(self, by: int) -> None:
        wanted = len(self.orders) + by
        while len(self.orders) < wanted:  # noqa: ASYNC110  # polling
            await asyncio.sleep(0.02)


async def rows(cluster: LocalCluster) -> list[str]:
    async with await connect(cluster.superuser_dsn(await current_leader(cluster), "app")) as connection:
        return [str(row[0]) async for row in await connection.execute("SELECT token FROM given")]


async def look_up(cluster: LocalCluster, token: str, epoch: int | None = None) -> OutcomeResult:
    return await find_outcome_by_token(cluster, AppTokenQuery(token, epoch))


async def create_table(cluster: LocalCluster) -> None:
    async with await connect(cluster.write_dsn) as connection:
        await connection.execute("DROP TABLE IF EXISTS given")
        await connection.execute("CREATE TABLE given (token text)")


@pytest.mark.extended
async def test_token_outcome_matches_row_presence_after_crashes(policy_cluster: LocalCluster) -> None:
    """Include transactions whose COMMIT was interrupted by the crash."""
    await create_table(policy_cluster)
    await send_request(policy_cluster, "/policy", {"capture_timeout_s": 0})  # speeds up the rejoin
    applications = OrderWriters(policy_cluster.write_dsn)
    for _ in range(CRASHES):
        before = await read_cluster_state(policy_cluster)
        with applications.running():
            async with asyncio.timeout(60):
                await applications.wait_for_more(ROWS_BEFORE)
            await policy_cluster.kill_postgres(await current_leader(policy_cluster))
            await wait_for_state(
                policy_cluster,
                lambda r, e=before.epoch: r.phase is EpochPhase.SERVING and r.epoch > e,  # type: ignore[misc]
            )
            async with asyncio.timeout(60):
                await applications.wait_for_more(WRITERS)
        await wait_until_healthy(policy_cluster)
    present = await read_cluster_state(policy_cluster)
    async with await connect(policy_cluster.write_dsn) as connection, connection.transaction():
        await connection.execute("LOCK TABLE given")  # waits for all earlier writers
    present_rows = set(await rows(policy_cluster))
    earlier = [o for o in applications.orders if o.query.epoch != present.epoch]
    doubtful = [o for o in earlier if o.reported_committed is None]
    certain = [o for o in earlier if o.reported_committed is not None]
    print(f"{len(earlier)} orders on former primaries, {len(doubtful)} in doubt, {len(present_rows)} rows")
    assert doubtful
    # An unacknowledged commit may exist only in the WAL of the former primary.
    reports, unreachable = await read_lost_reports(policy_cluster)
    assert not unreachable
    only_divergent = {token for each in reports for t in each.transactions for token in t.tokens} - present_rows
    assert not only_divergent & {o.query.token for o in certain}
    for one in (*doubtful, *certain[-20:]):
        answer = await find_outcome_by_token(policy_cluster, one.query)
        absent = TransactionOutcome.LOST if one.query.token in only_divergent else TransactionOutcome.ABORTED
        wanted = TransactionOutcome.COMMITTED if one.query.token in present_rows else absent
        assert (answer.outcome, answer.token) == (wanted, one.query.token), (one, answer)
    for one in certain:
        assert one.reported_committed is (one.query.token in present_rows)


async def fail_over(cluster: LocalCluster, before: ClusterState) -> None:
    """Crash the primary with two unreplicated transactions that have tokens: one committed, one rolled back."""
    old = before.committed.leader.node
    senders = [await walsender(cluster, old, node) for node in cluster.nodes if node != old]
    async with frozen(*senders), contextlib.AsyncExitStack() as later:
        async with await connect(cluster.superuser_dsn(old, "app")) as connection:
            await write_with_token(connection, "lost", "COMMIT")
            await write_with_token(connection, "undone", "ROLLBACK")
        await later.enter_async_context(frozen(process_of(cluster, old)))  # its lease expires soon
        kill_postgres(cluster.layout.data_dir(old))
        await wait_for_state(cluster, lambda r: r.phase is EpochPhase.SERVING and r.epoch > before.epoch)
        answer = await look_up(cluster, "lost", before.epoch)  # the old primary's WAL has not been analyzed yet
        assert (answer.rule, answer.is_present) == ("unknown.token-may-be-lost", False)


@pytest.mark.extended
async def test_outcome_of_lost_surviving_duplicate_and_missing_tokens(policy_cluster: LocalCluster) -> None:
    await create_table(policy_cluster)
    before = await make_asynchronous(policy_cluster)
    old = before.committed.leader.node
    async with await connect(policy_cluster.superuser_dsn(old, "app")) as connection:
        kept = await write_with_token(connection, "kept")
        await write_with_token(connection, "again", "ROLLBACK")
        await write_with_token(connection, "again")
        await connection.execute("SELECT pg_logical_emit_message(false, 'holdfast', 'loose')")
        await connection.execute("SELECT pg_switch_wal()")
        at = (await (await connection.execute("SELECT pg_current_wal_lsn()::text")).fetchone() or ("",))[0]
        for node in policy_cluster.nodes:
            if node != old:
                caught_up = f"SELECT pg_last_wal_replay_lsn() >= '{at}'"
                async with await connect(policy_cluster.superuser_dsn(node, "app")) as standby, asyncio.timeout(60):
                    while (await (await standby.execute(caught_up.encode())).fetchone()) != (True,):  # noqa: ASYNC110
                        await asyncio.sleep(0.05)
    await fail_over(policy_cluster, before)
    await wait_until_healthy(policy_cluster)
    after = await read_cluster_state(policy_cluster)

    answers = {
        "kept": await find_outcome_by_token(policy_cluster, kept),
        "again": await look_up(policy_cluster, "again", before.epoch),
        "lost": await look_up(policy_cluster, "lost", before.epoch),
        "undone": await look_up(policy_cluster, "undone", before.epoch),
        "loose": await look_up(policy_cluster, "loose", before.epoch),
        "never": await look_up(policy_cluster, "never"),
        "here": await look_up(policy_cluster, "here", after.epoch),
    }
    print({token: (answer.rule, answer.evidence) for token, answer in answers.items()})
    assert {token: answer.rule for token, answer in answers.items()} == {
        "kept": "committed.confirmed",
        "again": "committed.confirmed",
        "lost": "lost.listed",
        "undone": "aborted.token-absent",
        "loose": "unknown.token-nontransactional",
        "never": "unknown.token-not-found",
        "here": "unknown.token-not-yet",
    }
    assert "has the token: aborted" in answers["again"].evidence[0]
    async with await connect(policy_cluster.write_dsn) as connection:
        await write_with_token(connection, "lost")  # the application retries with the same token
    twice = await look_up(policy_cluster, "lost")
    assert (twice.rule, len(twice.evidence)) == ("unknown.token-ambiguous", 2)
    assert (await look_up(policy_cluster, "lost", after.epoch)).outcome is TransactionOutcome.COMMITTED
    assert (
        await find_outcome_by_token(policy_cluster, replace(kept, epoch=None))
    ).outcome is TransactionOutcome.COMMITTED
    listed = json.loads(holdfast("incident", "lost", "show", "--json", "--dir", policy_cluster.layout.root).stdout)
    assert '"tokens": ["lost"]' in json.dumps(listed)


async def test_token_lookup_by_command_and_api(policy_cluster: LocalCluster) -> None:
    await create_table(policy_cluster)
    async with await connect(policy_cluster.write_dsn) as connection:
        query = await write_with_token(connection, "4711")
    root, leader = policy_cluster.layout.root, await current_leader(policy_cluster)
    done = holdfast("incident", "outcome", "--token", "4711", "--lsn", query.lsn, "--dir", root)
    assert done.stdout.startswith("token 4711, transaction "), done
    assert f" of epoch {query.epoch}: committed\n" in done.stdout
    document = json.loads(holdfast("incident", "outcome", "4711", "--token", "--json", "--dir", root).stdout)
    assert (document["token"], document["outcome"], document["is_present"]) == ("4711", "committed", True)
    unknown = holdfast("incident", "outcome", "no order", "--dir", root)
    assert (unknown.returncode, unknown.stdout.splitlines()[0]) == (1, "token no order: unknown")
    assert_refused(holdfast("incident", "outcome", "ö", "--dir", root), "printable ASCII")
    assert_refused(holdfast("incident", "outcome", "x" * 201, "--dir", root), "201 characters")
    assert_refused(
        holdfast("incident", "outcome", "a", "--lsn", "1", "--dir", root), "LSN '1'", "pg_logical_emit_message"
    )
    assert_refused(holdfast("incident", "outcome", "a", "--epoch", "999", "--dir", root), "epoch 999 has not begun")
    assert holdfast("incident", "outcome", "4711", "--lsn", "0/1", "--dir", root).returncode == 2
    url, headers = policy_cluster.api_url(leader), policy_cluster.auth_headers
    for params in ("?xid=5&token=a", "?token=", "?token=a&lsn=x", "?xid=5&lsn=0/1"):
        async with policy_cluster.http().get(f"{url}/v1/outcome{params}", headers=headers) as answer:
            assert (answer.status, "message" in await answer.json()) == (400, True), params


async def test_client_data_routes_require_token_and_read_token_cannot_change_policy(
    policy_cluster: LocalCluster,
) -> None:
    url = policy_cluster.api_url(await current_leader(policy_cluster))
    application = {"Authorization": f"Bearer {policy_cluster.layout.read_secret('read-token')}"}
    for path in ("/outcome?token=nobodys", "/lost", "/captures", "/events"):
        for headers, status in ((None, 401), ({"Authorization": "Bearer "}, 401), (application, 200)):
            async with policy_cluster.http().get(f"{url}/v1{path}", headers=headers) as answer:
                assert answer.status == status, (path, headers)
                assert status == 200 or "Authorization: Bearer TOKEN" in (await answer.json())["message"]
    async with policy_cluster.http().post(f"{url}/v1/policy", json={"paused": True}, headers=application) as answer:
        assert answer.status == 403
