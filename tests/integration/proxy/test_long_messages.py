"""Messages that the session sees only as stand-ins have the effects that they have on a direct connection."""

import pytest

from holdfast.core.pgwire import messages as m
from holdfast.core.sql.script import StatementFacts
from holdfast.proxy.protocol.long_messages import LONG_MESSAGE_BYTES
from holdfast.proxy.session.session import Session
from tests.support.proxy.cluster import until
from tests.support.proxy.differential import (
    SYNC,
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

TEXT = "0123456789" * 30_000
INSERT = "insert into notes (n, temp) values " + ",".join(f"({n},'row {n}')" for n in range(20_000))
SELECT = f"select md5('{TEXT}' || $1)"
COUNT = "select count(*), sum(n) from notes"
MANY_TYPES = m.parse(b"", b"select $1\0" + (30_000).to_bytes(2) + (25).to_bytes(4) * 30_000)
REPEATS = b"".join(execute("s", f"{n:04}") for n in range(5000))
COPY = (
    parse("", "copy notes (n) from stdin")
    + execute("")
    + SYNC
    + m.message(m.COPY_DATA, b"1\n")
    + m.message(m.COPY_DONE)
)
MD5_OID = 2311
CALL = m.message(m.FUNCTION_CALL, MD5_OID.to_bytes(4) + b"\0\0\0\1" + len(TEXT).to_bytes(4) + TEXT.encode() + bytes(2))
SCRIPTS: dict[str, list[bytes | str]] = {
    "insert": [INSERT, COUNT],
    "rollback": ["begin", INSERT, "rollback", COUNT],
    "script": [f"begin; {INSERT}; {INSERT}; commit", COUNT],
    "error position": [INSERT + ", oops", COUNT],
    "parameter": [parse("", "select md5($1)") + execute("", TEXT) + execute("", "a") + SYNC],
    "named parameter": [parse("s", "select md5($1)") + SYNC, execute("s", TEXT) + SYNC, execute("s", TEXT[1:]) + SYNC],
    "unnamed": [parse("", SELECT) + SYNC, execute("", "a") + SYNC, execute("", TEXT) + SYNC],
    "duplicate": [parse("s", SELECT) + SYNC, parse("s", SELECT + "||'x'") + SYNC, execute("s", "a") + SYNC],
    "skipped": [parse("", "oops") + parse("s", SELECT) + execute("s", TEXT) + SYNC, "select 1"],
    "many types": [MANY_TYPES + execute("", *["a"] * 30_000) + SYNC],
    "repeats": [parse("s", "insert into notes values ($1) returning n") + SYNC, REPEATS + SYNC, COUNT],
    "failed repeat": [parse("s", "insert into notes values (1 / ($1 - 70))") + REPEATS + SYNC, COUNT],
    "repeats and COPY": [parse("s", "select $1") + REPEATS[: len(execute("s", "1000")) * 4095] + COPY + SYNC, COUNT],
    "function call": [CALL],
    "long error": [f"select '{TEXT}'::int", "select 1"],
    "long fatal error": ["set exit_on_error = on", f"select '{TEXT}'::int"],
    "skipped Parse": [parse("", "oops") + parse("s", INSERT) + SYNC, execute("s") + SYNC, COUNT],
    "skipped Close": [
        parse("s", SELECT) + SYNC,
        parse("", "oops") + m.close_statement(b"s") + SYNC,
        execute("s", "a") + SYNC,
    ],
    "long notices": [
        "do $$ begin raise notice '%', repeat('a', 300000); raise notice '%', repeat('b', 300000); end $$"
    ],
    "setting": [f"{INSERT}; set app.name = 'mine'", "show app.name"],
    "long setting": ["select length(set_config('app.' || 'a', repeat('a', 300000), false))", "show app.a"],
    "temporary table": [f"select '{TEXT}' as a into temp kept", "select length(a) from kept"],
}


def get_session(trio: ThreeNodeCluster) -> Session:
    (session,) = trio.proxy._sessions.values()
    return session


@pytest.mark.parametrize("is_pipelined", [False, True], ids=["stepwise", "pipelined"])
async def test_responses_equal_those_of_a_direct_connection(trio: ThreeNodeCluster, is_pipelined: bool) -> None:
    await compare_scripts(trio, is_pipelined=is_pipelined)


async def compare_scripts(trio: ThreeNodeCluster, *, is_pipelined: bool) -> None:
    for name, batches in SCRIPTS.items():
        results = []
        for port in (trio.servers[0].port, 0):
            trio.servers[0].query("drop table if exists notes; create table notes (n int, temp text)", "app")
            client = await trio.connect(port)
            steps = [batches] if is_pipelined else [[batch] for batch in batches]
            results.append([await client.send(*step) for step in steps])
            client.writer.close()
        is_equal = results[0] == results[1]  # pytest would take minutes to show the difference
        assert is_equal, (name, str(results[1])[:1000])


async def test_long_text_is_neither_analyzed_nor_kept(trio: ThreeNodeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    sizes = []
    initialize = StatementFacts.__init__

    def record_size(self: StatementFacts, sql: bytes) -> None:
        sizes.append(len(sql))
        initialize(self, sql)

    monkeypatch.setattr(StatementFacts, "__init__", record_size)
    trio.run("drop table if exists notes; create table notes (n int, temp text)")
    client = await trio.connect()
    assert not sqlstates(await client.send(INSERT, parse("", "select length($1)") + execute("", TEXT) + SYNC))
    assert max(sizes) == LONG_MESSAGE_BYTES
    assert get_session(trio).exchange.state.long_requests is None
    assert not get_session(trio).exchange.state.pins


async def test_long_statement_is_prepared_on_the_next_connection_until_it_is_closed(trio: ThreeNodeCluster) -> None:
    client = await trio.connect()
    await client.send(parse("s", SELECT) + SYNC)
    expected = values(await client.send(execute("s", "a") + SYNC))
    await trio.replace_connections()
    assert values(await client.send(execute("s", "a") + SYNC)) == expected
    await client.send(m.close_statement(b"s") + SYNC)
    assert get_session(trio).exchange.state.long_requests is None


async def test_message_that_is_half_received_survives_a_change_of_connection(trio: ThreeNodeCluster) -> None:
    client = await trio.connect()
    query = m.query(f"select length('{TEXT}')")
    client.writer.write(query[:100_000])
    await until(lambda: get_session(trio).exchange.state.long_requests is not None)
    await trio.replace_connections()
    assert values(await client.send(query[100_000:])) == [str(len(TEXT))]


@pytest.mark.parametrize(
    "effect", ["set app.name = 'mine'", "select set_config('app.name', 'mine', false)", "select set_name()"]
)
async def test_setting_at_the_end_of_a_long_text_reaches_no_other_client(trio: ThreeNodeCluster, effect: str) -> None:
    body = "begin set app.name = 'mine'; end"
    trio.run(f"create or replace function set_name() returns void language plpgsql as $$ {body} $$")
    read = "select coalesce(current_setting('app.name', true), '')"
    client = await trio.connect()
    assert not sqlstates(await client.send(f"select length('{TEXT}'); {effect}"))
    assert values(await (await trio.connect()).send(read)) == [""]
    await trio.replace_connections()
    assert values(await client.send(read)) == ["mine"]


async def test_client_that_reads_nothing_cannot_fill_the_proxy_with_its_own_responses(trio: ThreeNodeCluster) -> None:
    client = await trio.connect()
    transport = get_session(trio).client.transport
    assert transport is not None
    client.writer.write(SYNC * 4_000_000)
    await until(lambda: not transport.is_reading())
    assert transport.get_write_buffer_size() < 1_000_000
    client.writer.transport.abort()
