"""Sessions without work in progress that change their backend, compared with direct connections."""

import asyncio
from contextlib import suppress
from dataclasses import replace

import psycopg
import pytest

from holdfast.api.procedure.drain import Drain, DrainedServer, DrainError
from holdfast.api.procedure.hold import _wait_for_answers, publish_hold
from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.model.drain import ClientBackend, DrainOptions
from holdfast.core.model.hold import HoldRequest
from holdfast.core.pgwire import messages as m
from holdfast.proxy.reads.standbys import RoutedWork
from holdfast.proxy.session import sequence_values
from holdfast.proxy.session.phase import Phase
from holdfast.proxy.session.read_routing import ReadRouter
from tests.support.proxy.cluster import KEYS, Pair, fetch, until
from tests.support.proxy.differential import (
    SYNC,
    RawClient,
    ThreeNodeCluster,
    execute,
    parse,
    servers,
    sqlstates,
    trio,
    values,
)

__all__ = ["servers", "trio"]

pytestmark = pytest.mark.live
with_session_pooling = pytest.mark.parametrize("trio", ["session"], indirect=True)

FLUSH = m.message(m.FLUSH)
NAMED = parse("s", "select account + $1 from ledger")
UNNAMED = parse("", "select account + $1 from ledger")
RUN_NAMED = execute("s", "1") + SYNC
RUN_UNNAMED = execute("", "1") + SYNC
IDLE_STATES = {
    "prepare with Flush": (NAMED + m.describe_statement(b"s") + FLUSH, 3, RUN_NAMED),
    "unnamed with Flush": (UNNAMED + m.describe_statement(b"") + FLUSH, 3, RUN_UNNAMED),
    "unnamed with Sync": (UNNAMED + SYNC, 2, RUN_UNNAMED),
    "Flush, then Sync": (NAMED + FLUSH, 1, SYNC),
    "Flush, then Query": (NAMED + FLUSH, 1, m.query("select 1")),
    "Close with Flush": (NAMED + SYNC + m.close_statement(b"s") + FLUSH, 3, NAMED + RUN_NAMED),
    "Describe with Flush": (NAMED + SYNC + m.describe_statement(b"s") + FLUSH, 4, RUN_NAMED),
    "lone Sync and Flush": (SYNC + FLUSH, 1, NAMED + RUN_NAMED),
    "empty query": (m.query(""), 2, NAMED + RUN_NAMED),
    "DEALLOCATE": (NAMED + SYNC + m.query("DEALLOCATE s"), 4, NAMED + RUN_NAMED),
    "before DEALLOCATE": (NAMED + SYNC, 2, m.query("DEALLOCATE s")),
}
"""The messages before the move, the number of responses to them, and the batch after the move."""
UNFINISHED_STATES = {
    "Parse without Flush": (SYNC + NAMED, 1, RUN_NAMED),
    "failed Parse": (parse("s", "nonsense") + FLUSH, 1, UNNAMED + RUN_UNNAMED),
}
SEQUENCES = """drop table if exists orders; drop sequence if exists tickets, unused;
create table orders (id serial); create sequence tickets start 500 cache 10; create sequence unused;
grant all on orders to app; grant usage on all sequences in schema public to app"""
INSERT = "insert into orders default values"


async def exchange(client: RawClient, messages: bytes, count: int) -> list[bytes]:
    client.writer.write(messages)
    kinds = []
    for _ in range(count):
        head = await client.reader.readexactly(5)
        await client.reader.readexactly(int.from_bytes(head[1:]) - 4)
        kinds.append(head[:1])
    return kinds


async def lose_connections(trio: ThreeNodeCluster) -> None:
    sessions = trio.proxy._sessions.values()
    await until(lambda: all(session.exchange.queue.head is None for session in sessions))
    for session in list(sessions):
        if session.server is not None:
            session.server.abort("crash")


@pytest.mark.parametrize("is_planned", [True, False], ids=["planned", "crash"])
async def test_idle_session_moves_after_any_messages(trio: ThreeNodeCluster, is_planned: bool) -> None:
    states = IDLE_STATES | UNFINISHED_STATES if is_planned else IDLE_STATES
    for name, (before, count, after) in states.items():
        direct = await trio.connect(trio.servers[0].port)
        client = await trio.connect()
        assert await exchange(client, before, count) == await exchange(direct, before, count), name
        await (trio.replace_connections() if is_planned else lose_connections(trio))
        assert all(session.server is None for session in trio.proxy._sessions.values()), name
        assert not any(endpoint.admission.limiter.in_flight for endpoint in trio.proxy.endpoints.values()), name
        assert await client.send(after, "select 2") == await direct.send(after, "select 2"), name


async def test_batch_with_a_portal_or_a_result_is_work_in_progress(trio: ThreeNodeCluster) -> None:
    bind = parse("", "select 1") + m.message(m.BIND, bytes(8))
    await exchange(await trio.connect(), bind + FLUSH, 2)
    await exchange(await trio.connect(), UNNAMED + execute("", "1") + m.message(m.CLOSE, b"P\0") + FLUSH, 5)
    for session in trio.proxy._sessions.values():
        assert not session.move.prepare()
        assert session.exchange.queue.in_batch


@with_session_pooling
async def test_sequence_values_equal_those_of_a_direct_connection(trio: ThreeNodeCluster) -> None:
    """The role does not own the sequences, and another writer has advanced them and keeps its locks."""
    questions: list[str | bytes] = [
        "SELECT LASTVAL()",
        "select currval('tickets')::int as id, currval(pg_get_serial_sequence('orders', 'id'));",
        parse("", "SELECT CURRVAL($1)") + execute("", "public.orders_id_seq") + SYNC,
        execute("last") + SYNC,
        "select currval('unused')",
        *("begin", "select lastval()", "show search_path", "commit"),
    ]
    results = []
    for port in (trio.servers[0].port, trio.cluster.write_port):
        trio.run(SEQUENCES)
        client = await trio.connect(port, user="app")
        writer = await trio.connect(trio.servers[0].port)
        await writer.send("begin")
        responses = [await client.send(parse("last", "select lastval()") + SYNC, "select nextval('tickets')")]
        for change in (INSERT, "select 1", INSERT, "discard sequences"):
            responses.append(await client.send(change))
            responses += [await client.send(question) for question in questions]
            responses.append(await writer.send(INSERT + " returning id + 0"))
            await trio.replace_connections()
            responses.append(await client.send(*questions))
        await writer.send("commit")
        results.append(responses)
    assert values(results[0][2]) == ["1"]
    assert results[1] == results[0]


@with_session_pooling
async def test_session_ends_only_when_it_asks_for_an_unavailable_value(trio: ThreeNodeCluster) -> None:
    trio.run(SEQUENCES)
    nested, outdated, silent = [await trio.connect() for _ in range(3)]
    for client in (nested, outdated, silent):
        await client.send(INSERT)
    await trio.replace_connections()
    await outdated.send(INSERT)
    await silent.send(INSERT)
    await lose_connections(trio)
    for client, sql in ((nested, "insert into orders values (lastval())"), (outdated, "select lastval()")):
        response = await client.send(sql)
        assert sqlstates(response) == ["55000"]
        assert response[-1] == ("closed", None)
    assert values(await silent.send(INSERT, "select lastval()")) == ["6"]


@with_session_pooling
@pytest.mark.parametrize("limit", [0, 50], ids=["beyond the limit", "within it"])
async def test_saved_value_is_never_outdated(
    trio: ThreeNodeCluster, monkeypatch: pytest.MonkeyPatch, limit: int
) -> None:
    monkeypatch.setattr(sequence_values, "_SEQUENCES_MAX", limit)
    monkeypatch.setattr(sequence_values, "_SEQUENCES_MAX_IF_READ", limit)
    changes = {
        "select 1": ["1"],
        f"begin; {INSERT}; rollback": ["2"],
        f"{INSERT} returning 1 / (id - 2)": ["2"],
        "do $$ begin perform nextval('tickets'); end $$": ["500"],
        "select setval('orders_id_seq', 70, false)": ["1"],
        "select setval('orders_id_seq', 70)": [],  # a direct connection returns 70
        "do $$ begin discard sequences; end $$": [],
    }
    for change, expected in changes.items():
        trio.run(SEQUENCES)
        client = await trio.connect()
        await client.send(INSERT)
        await trio.replace_connections()
        await client.send(change)
        response = await client.send("select lastval()")
        if expected:
            assert values(response) == expected, change
        else:
            assert sqlstates(response) == ["55000"], change
            assert response[-1] == ("closed", None)


@with_session_pooling
async def test_exception_handler_cannot_hide_a_lost_value(trio: ThreeNodeCluster) -> None:
    handled = "begin perform last_id(); exception when others then null; end"
    trio.run(f"""{SEQUENCES};
        create function last_id() returns int8 language sql as 'select lastval()';
        create function audit() returns trigger language plpgsql as $$ begin {handled}; return new; end $$;
        create table lines (id int);
        create trigger audit before insert on lines for each row execute function audit()""")
    write = "insert into lines values (1)"
    try:
        for statement in (write, parse("", write) + execute("") + SYNC, "execute add", f"do $$ {handled} $$"):
            client = await trio.connect()
            await client.send(f"prepare add as {write}", INSERT)
            await until(lambda: all(session.move.prepare() for session in trio.proxy._sessions.values()))
            assert not sqlstates(await client.send(statement, "truncate lines"))  # it has not moved yet
            await trio.replace_connections()
            assert values(await client.send("select count(*) from lines")) == ["0"]
            response = await client.send(statement)
            assert sqlstates(response) == ["55000"], statement
            assert response[-1] == ("closed", None)
        unaffected = await trio.connect()
        await unaffected.send("select 1")
        await trio.replace_connections()
        assert values(await unaffected.send(write, "select count(*) from lines")) == ["1"]
    finally:
        trio.run("drop table lines; drop function audit, last_id")


@with_session_pooling
async def test_held_session_has_time_to_ask(trio: ThreeNodeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ProxyTimeouts, "sequence_grace_ms", 60_000)
    trio.run(SEQUENCES)
    client = await trio.connect()
    await client.send(INSERT, "select lastval()", INSERT)
    (session,) = trio.proxy._sessions.values()
    lease = await trio.cluster.dcs.grant_lease(60)
    request = HoldRequest(
        lease_id=lease.id,
        reason="test",
        database=None,
        drain_timeout_ms=60_000,
        max_duration_ms=60_000,
        exempt_application="none",
    )
    await trio.cluster.dcs.put(f"{KEYS.holds}{lease.id}", request.to_json(), lease)
    await until(lambda: session.is_held)
    assert session.has_open_transaction()
    assert values(await client.send("insert into orders values (-lastval()) returning id")) == ["-2"]
    held = asyncio.create_task(client.send(INSERT))
    await until(session.move.prepare)
    assert not held.done()
    assert session._move is not None
    await trio.cluster.dcs.revoke_lease(lease)
    assert not sqlstates(await held)
    assert session._move is None


@with_session_pooling
@pytest.mark.parametrize("statement", ["begin read only", "select 1"])
async def test_wait_for_a_standby_ends_while_the_values_are_saved(
    trio: ThreeNodeCluster, monkeypatch: pytest.MonkeyPatch, statement: str
) -> None:
    may_continue = asyncio.Event()
    prepared: list[RoutedWork | None] = []
    prepare = ReadRouter._prepare

    async def prepare_slowly(router: ReadRouter, work: RoutedWork) -> RoutedWork | None:
        prepared.append(await prepare(router, work))
        if prepared[-1] is not None:
            await may_continue.wait()
        return prepared[-1]

    trio.run(SEQUENCES)
    client = await trio.connect()
    await client.send(INSERT, "set holdfast.route = 'auto'")
    (session,) = trio.proxy._sessions.values()
    assert session.server is not None
    monkeypatch.setattr(ReadRouter, "_prepare", prepare_slowly)

    async def send_until_routed() -> None:
        while not any(prepared):  # at first, no standby connection may be ready
            assert not sqlstates(await client.send(statement))
            assert (await client.send("rollback"))[-1][0] == "Z"

    response = asyncio.create_task(send_until_routed())
    await until(lambda: any(prepared) or response.done())
    assert not response.done(), response.exception()
    session.server.pause_reading(True)
    assert not session.move.prepare()
    may_continue.set()
    await until(lambda: session.inspection is not None)
    assert session.link.routed is None
    session.server.pause_reading(False)
    await response
    await trio.replace_connections()
    assert values(await client.send("select lastval()")) == ["1"]


def build_switchover_hold() -> HoldRequest:
    return HoldRequest(0, "a switchover", None, None, drain_timeout_ms=5000, max_duration_ms=60_000, epoch=1)


@with_session_pooling
async def test_cancel_request_ends_a_wait_while_the_values_are_saved(trio: ThreeNodeCluster) -> None:
    trio.run(SEQUENCES)
    client = await trio.connect()
    await client.send(INSERT)
    (session,) = trio.proxy._sessions.values()
    async with publish_hold(trio.cluster.dcs, KEYS, replace(build_switchover_hold(), epoch=None), 60_000) as hold:
        await _wait_for_answers(hold)
        response = asyncio.create_task(client.send("select 1"))
        await until(lambda: session.phase is Phase.WAITING)
        assert not session.move.prepare()
        session.cancel()
        await until(response.done)
    assert sqlstates(await response) == ["57014"]


@with_session_pooling
async def test_read_on_a_standby_does_not_delay_a_move(trio: ThreeNodeCluster) -> None:
    client = await trio.connect()
    await client.send("set holdfast.route = 'auto'")
    (session,) = trio.proxy._sessions.values()
    has_run_on_fast_path = False
    while not has_run_on_fast_path:  # that needs a standby connection and a current catalog
        session.on_client_data(m.query("select 1"))
        has_run_on_fast_path = session.link.routed is not None and session.fast_path.has_batch
        assert not has_run_on_fast_path or session.move.prepare()
        assert await exchange(client, b"", 4) == [b"T", b"D", b"C", b"Z"]


async def test_client_that_does_not_read_a_complete_response_does_not_delay_a_move(trio: ThreeNodeCluster) -> None:
    client = await trio.connect()
    await client.send("select 1")
    (session,) = trio.proxy._sessions.values()
    session.on_client_backpressure(True)
    async with publish_hold(trio.cluster.dcs, KEYS, build_switchover_hold(), lease_ms=60_000) as hold:
        assert await _wait_for_answers(hold) == ()


async def test_refused_drain_names_a_session_that_the_server_shows_as_idle(trio: ThreeNodeCluster) -> None:
    async def list_backends() -> list[ClientBackend]:
        return []

    client = await trio.connect(application_name="report")
    await client.send("begin")
    (session,) = trio.proxy._sessions.values()
    session.on_client_backpressure(True)
    server = DrainedServer("n1", trio.cluster.dcs, KEYS, list_backends)
    with pytest.raises(DrainError, match=r"- report \(user trusted, backend \d+, not reading its results\)"):
        async with Drain(server, DrainOptions(), default_timeout_s=4).hold("a switchover", 1000, epoch=1):
            pass


async def test_hold_is_confirmed_after_a_preliminary_answer(trio: ThreeNodeCluster) -> None:
    client = await trio.connect()
    await client.send("begin")
    request = replace(build_switchover_hold(), drain_timeout_ms=50_000, report_after_ms=1)
    async with publish_hold(trio.cluster.dcs, KEYS, request, lease_ms=60_000) as hold:
        assert len(await _wait_for_answers(hold)) == 1
        await client.send("commit")
        await until(lambda: not trio.proxy._holds.unanswered)
        assert await _wait_for_answers(hold) == ()
        assert trio.proxy.databases.holds.requests


async def switch_over(pair: Pair) -> None:
    assert pair.cluster.state is not None
    await pair.cluster.write(replace(pair.cluster.state, switchover_target="n2"))
    await until(pair.proxy.routing.is_switchover_pending)
    await until(lambda: not any(session.inspection for session in pair.proxy._sessions.values()))
    await asyncio.to_thread(pair.n1.stop)
    await pair.cluster.open_epoch()
    await pair.promote()


async def test_last_insert_id_survives_a_switchover(pair: Pair) -> None:
    async with await pair.cluster.connect() as connection:
        await connection.execute("create table orders (id serial)")
        await connection.execute(b"insert into orders default values")
        await switch_over(pair)
        assert await fetch(connection, "select lastval()") == 1
        assert await fetch(connection, "select currval('orders_id_seq')") == 1
        assert await fetch(connection, "select nextval('orders_id_seq')") > 1


@pytest.mark.parametrize("pooling", ["session", "transaction"])
async def test_report_continues_through_promotion_and_cannot_write(pair: Pair, pooling: str) -> None:
    pair.proxy.apply_settings(pair.cluster.settings(pool_mode=pooling))
    write = b"update ledger set balance = 1"
    unlock = b"select set_config('default_transaction' || '_read_only', 'off', false);"
    hidden = (unlock + b"commit;", rb'set U&"transaction\005fread_only" = off;')
    prefixes = (b"", b"commit;", b"set transaction read write;", b"set transaction_read_only = off;", *hidden)
    report, pinned, *writers = [await pair.cluster.connect(read=True) for _ in range(2 + len(prefixes))]
    pipelined, caller = [await pair.cluster.connect(read=True) for _ in range(2)]
    for connection in (pinned, caller):
        await connection.execute("declare c cursor with hold for select 7")
    for connection in (report, pipelined, *writers):
        await connection.execute("begin isolation level repeatable read")
    pid = await fetch(report, "select pg_backend_pid() where pg_is_in_recovery()")
    await switch_over(pair)
    pair.n2.query("update ledger set balance = 5", "app")
    assert await fetch(report, "select array[pg_backend_pid(), balance] from ledger") == [pid, 0]
    await report.execute("commit")
    assert await fetch(report, "select pg_backend_pid()") != pid
    assert await fetch(pinned, "fetch c") == 7
    for connection, prefix in zip((report, pinned, *writers), (b"", b"", *prefixes), strict=True):
        with pytest.raises(psycopg.errors.ReadOnlySqlTransaction):
            await connection.execute(prefix + write)
        await connection.close()
    body = b"begin %b commit; %b; end" % (unlock.replace(b"select", b"perform"), write)
    with pytest.raises(psycopg.errors.ReadOnlySqlTransaction):
        await caller.execute(b"do $$ %b $$" % body)
    with suppress(psycopg.Error):
        async with pipelined.pipeline():
            for sql in (unlock, b"commit", write):
                await pipelined.execute(sql)
    await caller.close()
    await pipelined.close()
    async with await pair.cluster.connect() as connection:
        assert await fetch(connection, "select balance from ledger") == 5
