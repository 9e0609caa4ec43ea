"""Transaction replay with real servers. One failover interrupts many sessions, each in a different state."""

import asyncio
import socket
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from itertools import product
from typing import Any, cast

import psycopg
import pytest

from holdfast.api.procedure.hold import _wait_for_answers, publish_hold
from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.model.client_response import INTERRUPTED_EVENT, ClientResponse, InterruptedCommits
from holdfast.core.model.cluster_state import Quorum
from holdfast.core.model.event import Event
from holdfast.core.model.hold import HoldRequest
from holdfast.core.model.outcome import TransactionOutcome
from holdfast.proxy.endpoint.endpoint import EndpointKind
from holdfast.proxy.protocol.request_timer import HELD
from tests.integration.proxy.test_admission import set_policy
from tests.support.proxy.cluster import KEYS, SURVIVABLE, Pair, fetch, member, until

pytestmark = pytest.mark.live

Connection = psycopg.AsyncConnection[tuple[Any, ...]]
Pause = Callable[[], Awaitable[object]]
"""A wait that lasts until the former primary is gone."""
INSERT = "insert into orders values (%s)"
SCHEMA = """
create table orders (id int primary key); create table blocked (id int); create table counter as select 0 as n;
create unlogged table staging as select 200 as id;
create function announce(int) returns int language plpgsql as $$ begin raise notice '%', $1; return $1; end $$;
grant all on orders, blocked, counter, staging to app
"""


async def idle_in_transaction(connection: Connection, pause: Pause) -> None:
    await connection.execute("set timezone = 'Asia/Tokyo'")
    await connection.execute("begin isolation level repeatable read")
    await connection.execute("set local timezone = 'UTC'")
    await connection.execute(INSERT, (1,), binary=True)
    await pause()
    assert await fetch(connection, "show transaction_isolation") == "repeatable read"
    assert connection.info.parameter_status("TimeZone") == "UTC"
    await connection.execute("commit")
    assert await fetch(connection, "show timezone") == "Asia/Tokyo"


async def prepared_statements(connection: Connection, pause: Pause) -> None:
    """Use a statement that was prepared before the transaction, and evict it with another."""
    connection.prepare_threshold, connection.prepared_max = 0, 1
    await fetch(connection, "select %s::int", 1)
    async with connection.transaction():
        await fetch(connection, "select %s::int", 1)
        await connection.execute(INSERT, (2,))
        await pause()
        await connection.execute(INSERT, (3,))


async def pipeline(connection: Connection, pause: Pause) -> None:
    await connection.set_autocommit(False)
    async with connection.pipeline():
        await connection.execute(INSERT, (4,))
        assert await fetch(connection, "select id from orders where id = %s", 4) == 4
        await pause()
        await connection.commit()


async def failed_savepoint(connection: Connection, pause: Pause) -> None:
    await connection.execute("begin; insert into orders values (announce(5)); savepoint a")
    with pytest.raises(psycopg.errors.UniqueViolation):
        await connection.execute(INSERT, (5,))
    await pause()
    await connection.execute("rollback to a; commit")


async def running_statement(connection: Connection, pause: Pause) -> None:
    async with connection.transaction():
        await connection.execute(INSERT, (6,))
        assert await fetch(connection, "select count(*) from blocked where id = %s", 1) == 0


async def contended_row(connection: Connection, pause: Pause) -> None:
    async with connection.transaction():
        await connection.execute("update counter set n = n + 1")
        await pause()


async def pending_commit(connection: Connection, pause: Pause) -> None:
    async with connection.transaction():
        await connection.execute(INSERT, (7,))


async def autocommit_extended(connection: Connection, pause: Pause) -> None:
    await connection.execute(INSERT, (8,))


async def autocommit_simple(connection: Connection, pause: Pause) -> None:
    await connection.execute("insert into orders values (9)")


async def untracked_write(connection: Connection, pause: Pause) -> None:
    with pytest.raises(psycopg.errors.TransactionResolutionUnknown):
        await connection.execute("do $$ begin insert into orders values (10); end $$")


async def different_row(connection: Connection, pause: Pause) -> None:
    await connection.execute("begin")
    await connection.execute("insert into orders values (100) returning inet_server_port()")
    await pause()
    with pytest.raises(psycopg.errors.AdminShutdown):
        await connection.execute("commit")
    assert connection.closed


async def different_notice(connection: Connection, pause: Pause) -> None:
    await connection.execute("begin; insert into orders values (announce(inet_server_port()))")
    await pause()
    with pytest.raises(psycopg.errors.AdminShutdown):
        await connection.execute("commit")


async def unlogged_source(connection: Connection, pause: Pause) -> None:
    """Read a table that is empty on the new primary, where the command tag would match."""
    await connection.execute("begin; insert into orders select coalesce(max(id), 0) from staging")
    await pause()
    with pytest.raises(psycopg.errors.AdminShutdown):
        await connection.execute("commit")


REPLAYED = (
    *(idle_in_transaction, prepared_statements, pipeline, failed_savepoint, running_statement),
    *(contended_row, contended_row, pending_commit, autocommit_extended, autocommit_simple),
)
MISMATCHED = (different_row, different_notice)
UNPROVEN = (unlogged_source,)
IN_DOUBT = (untracked_write,)
WAITING_SESSIONS = "select count(*) from pg_stat_activity where wait_event_type = 'Lock' or wait_event = 'SyncRep'"


async def enable_replay(pair: Pair, pool_mode: str) -> None:
    assert pair.cluster.state is not None
    pair.proxy.configure(pair.cluster.settings(pool_mode=pool_mode))
    await pair.cluster.write(pair.cluster.state.with_quorum(Quorum(frozenset((member("n2"),)), 1)))
    await asyncio.to_thread(pair.n1.query, SCHEMA, "app")


def get_results(pair: Pair) -> dict[str, int]:
    return {result.value: count for result, count in pair.proxy.endpoints[EndpointKind.WRITE].replays.results.items()}


@pytest.mark.parametrize(("pool_mode", "failure"), [("session", "kill"), ("transaction", "stop")])
async def test_interrupted_transactions_commit_once_or_fail_as_usual(pair: Pair, pool_mode: str, failure: str) -> None:
    async def resolve_outcome(*arguments: object) -> TransactionOutcome:
        await until(lambda: pair.proxy.routing.epoch == 2)
        return TransactionOutcome.ABORTED

    await enable_replay(pair, pool_mode)
    tracker = pair.proxy.endpoints[EndpointKind.WRITE].commit_tracker
    tracker.resolve_outcome = resolve_outcome  # type: ignore[method-assign,assignment]
    await until(lambda: pair.n2.query("select to_regclass('counter') is not null", "app") == [(True,)])
    await asyncio.to_thread(pair.n2.promote)  # so that it receives none of the commits
    await asyncio.to_thread(pair.n1.set_standby_names, "absent")
    is_lost, paused = asyncio.Event(), list[None]()

    async def pause() -> None:
        paused.append(None)
        await is_lost.wait()

    async def run(scenario: Callable[[Connection, Pause], Awaitable[None]], connection: Connection) -> None:
        async with connection:
            await scenario(connection, pause)

    scenarios = (*REPLAYED, *MISMATCHED, *UNPROVEN, *IN_DOUBT)
    connections = [await pair.cluster.connect() for _ in scenarios]
    await fetch(connections[0], "select 1")  # a write is untracked while another session first reads the catalog
    with pair.n1.session("app") as locking:
        locking.execute("begin; lock table blocked")
        async with asyncio.TaskGroup() as group:
            for scenario, connection in zip(scenarios, connections, strict=True):
                group.create_task(run(scenario, connection))
            await until(lambda: len(paused) + pair.n1.query(WAITING_SESSIONS)[0][0] == len(scenarios))
            await asyncio.to_thread(getattr(pair.n1, failure))
            locking.close()
            is_lost.set()
            await pair.cluster.serve(pair.n2, 2)
    assert get_results(pair) == {
        "replayed": len(REPLAYED),
        "mismatched": len(MISMATCHED),
        "catalog": len(UNPROVEN),
        "outcome_unknown": len(IN_DOUBT),
    }
    assert pair.proxy.latency_status()["ports"]["write"]["normal"]["failed_service"] == len(scenarios) - len(REPLAYED)
    assert pair.n2.query("select array_agg(id order by id) from orders", "app") == [([*range(1, 10)],)]
    assert pair.n2.query("table counter", "app") == [(2,)]
    events = await pair.cluster.wait_for_events(
        INTERRUPTED_EVENT, lambda found: sum(len(InterruptedCommits.model_validate(e.detail).tokens) for e in found) > 2
    )
    records = [InterruptedCommits.model_validate(event.detail) for event in events]
    assert [response for record in records for response in record.tokens.values()] == [ClientResponse.REPLAYED] * 3
    assert {database for record in records for database in record.untracked} == {"app"}


@pytest.mark.parametrize("pool_mode", ["session", "transaction"])
async def test_transaction_with_nothing_to_lose_gets_no_error(pair: Pair, pool_mode: str) -> None:
    read = "table counter"
    write = "insert into blocked values (1)"
    succeeding = [
        ("begin", "select 1"),
        ("begin read only", read, "commit"),
        ("begin isolation level serializable", read, "commit"),
        ("begin", read, "rollback"),
        ("begin", read, write, "rollback"),
    ]
    failing = [
        ("begin", "select txid_current()", "rollback"),
        ("begin", read, read),
        ("begin", read, write, "commit"),
        ("begin", read, "table writing", "commit"),
        ("begin read only", read, "notify c", "commit"),
        ("begin", read, "set work_mem = 100", "commit"),
        ("begin read only", read, "commit and chain"),
    ]
    await enable_replay(pair, pool_mode)
    pair.proxy.configure(pair.cluster.settings(pool_mode=pool_mode, default_pool_size=30))
    await set_policy(pair.cluster, admission=False)
    view = f"create function f() returns void language sql as '{write}'; create view writing as select f()::text"
    pair.n1.query(f"{view}; grant select on writing to app", "app")
    async with AsyncExitStack() as stack:
        sessions = {key: await pair.cluster.connect() for key in product(succeeding + failing, (False, True))}
        for (statements, _), connection in sessions.items():
            stack.push_async_callback(connection.close)
            for sql in statements[:-1]:
                await connection.execute(sql)
        pair.n1.query("update counter set n = 1", "app")
        await until(lambda: pair.n2.query("select to_regclass('counter') is not null", "app") == [(True,)])
        await until(lambda: pair.n2.query(read, "app") == [(1,)])
        await pair.fail_over()
        await until(lambda: sum(get_results(pair).values()) == len(sessions))
        for (statements, is_prepared), connection in sessions.items():
            if statements in failing:
                with pytest.raises(psycopg.errors.AdminShutdown):
                    await connection.execute(statements[-1], prepare=is_prepared)
            else:
                cursor = await connection.execute(statements[-1], prepare=is_prepared)
                assert cursor.statusmessage == statements[-1].upper()
                assert await fetch(connection, read) == 1
    assert pair.n2.query("table blocked", "app") == []

    def count_reported(events: list[Event]) -> Counter[str]:
        return sum((Counter(cast(dict[str, int], e.detail.get("transactions"))) for e in events), Counter[str]())

    events = await pair.cluster.wait_for_events("clients.held", lambda found: count_reported(found).total() >= 24)
    assert count_reported(events) == {"continued": 2, "mismatched": 20, "catalog": 2}


def drop_incoming_packets(connection: Connection) -> None:
    """Make the client's host silent for this connection, by demanding a TTL that the proxy's packets lack."""
    ip_minttl = 21  # unlike a socket filter, this option needs no privilege
    with socket.fromfd(connection.fileno(), socket.AF_INET, socket.SOCK_STREAM) as sock:
        sock.setsockopt(socket.IPPROTO_IP, ip_minttl, 255)


@pytest.mark.parametrize("is_waiting", [False, True])
async def test_replayed_transaction_of_a_lost_client_releases_its_locks(
    pair: Pair, monkeypatch: pytest.MonkeyPatch, is_waiting: bool
) -> None:
    def list_keepalive_idle_s() -> list[int]:
        transports = [client.transport for client in pair.proxy.clients if client.transport is not None]
        return [t.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE) for t in transports]

    monkeypatch.setattr(ProxyTimeouts, "lost_client_timeout_ms", 6000)
    await enable_replay(pair, "session")
    await until(lambda: pair.n2.query("select to_regclass('counter') is not null", "app") == [(True,)])
    async with AsyncExitStack() as stack:
        lost = await pair.cluster.connect()
        stack.push_async_callback(lost.close)
        alive = await pair.cluster.connect()
        stack.push_async_callback(alive.close)
        await lost.execute("begin; insert into orders values (1)")
        await alive.execute("begin; insert into orders values (2)")
        default_idle_s = list_keepalive_idle_s()[0]
        with pair.n1.session("app") as locking:
            if is_waiting:  # the response is then never acknowledged, and TCP sends no keepalives
                locking.execute("begin; lock table blocked")
                lost.pgconn.send_query(b"table blocked")
                await until(lambda: pair.n1.query(WAITING_SESSIONS) == [(1,)])
            drop_incoming_packets(lost)
            await pair.lose_primary()
            locking.close()
        await pair.promote()
        await until(lambda: get_results(pair) == {"replayed": 2})
        await asyncio.to_thread(pair.n2.query, "set lock_timeout = '60s'; insert into orders values (1)", "app")
        await until(lambda: list_keepalive_idle_s() == [default_idle_s])
        await alive.execute("commit")
    assert pair.n2.query("select array_agg(id order by id) from orders", "app") == [([1, 2],)]


async def test_lost_transaction_of_an_idle_client_does_not_prevent_a_switchover(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ProxyTimeouts, "lost_client_timeout_ms", 6000)
    await enable_replay(pair, "session")
    async with AsyncExitStack() as stack:
        lost = await pair.cluster.connect()
        alive = await pair.cluster.connect()
        for connection in (lost, alive):
            stack.push_async_callback(connection.close)
            await connection.execute("begin")
            await connection.execute("table counter")
        pair.n1.query("update counter set n = 1", "app")
        await until(lambda: pair.n2.query("select to_regclass('counter') is not null", "app") == [(True,)])
        await until(lambda: pair.n2.query("table counter", "app") == [(1,)])
        drop_incoming_packets(lost)
        await pair.fail_over()
        await until(lambda: get_results(pair) == {"mismatched": 2})
        request = HoldRequest(0, "a switchover", None, None, drain_timeout_ms=1000, max_duration_ms=60_000, epoch=2)
        async with publish_hold(pair.cluster.dcs, KEYS, request, lease_ms=60_000) as hold:
            assert await _wait_for_answers(hold) == ()
            await until(lambda: len(pair.proxy.clients) == 1)
            (session,) = pair.proxy._sessions.values()
            write = asyncio.create_task(alive.execute("commit; insert into orders values (1)"))
            await until(lambda: session.timer.phase == HELD or write.done())
            assert not write.done()
            assert not session.has_open_transaction()
        assert (await write).statusmessage == "COMMIT"
    assert pair.n2.query("table orders", "app") == [(1,)]


async def test_terminated_backend_and_restart_in_place_give_the_usual_error(pair: Pair) -> None:
    def terminate() -> None:
        pair.n1.query("select pg_terminate_backend(pid, 30000) from pg_stat_activity where usename = 'app'")

    def restart() -> None:
        pair.n1.kill()
        pair.n1.start()

    await enable_replay(pair, "transaction")
    async with await pair.cluster.connect(options=SURVIVABLE) as connection:
        for interrupt in (terminate, restart):
            await connection.execute("begin; insert into orders values (1)")
            await asyncio.to_thread(interrupt)
            with pytest.raises(psycopg.errors.AdminShutdown):
                await connection.execute("select 1")
            await connection.execute("rollback")
    assert get_results(pair) == {"no_failover": 2}
