"""The proxy's reading of SQL with each client encoding and string syntax, checked against PostgreSQL."""

import asyncio
import random
import socket
from collections import Counter
from contextlib import AsyncExitStack

import psycopg
import pytest

from holdfast.core.pgwire import messages as m
from holdfast.core.sql.script import analyze
from tests.integration.proxy.test_admission import set_policy
from tests.integration.proxy.test_connection_loss_outcomes import exchange
from tests.integration.proxy.test_transaction_replay import WAITING_SESSIONS, enable_replay, get_results
from tests.support.proxy.cluster import Cluster, Pair, fetch, until
from tests.support.proxy.fixtures import with_oldest_and_newest
from tests.support.proxy.servers import Server

pytestmark = pytest.mark.live

CHARACTERS = {
    "UTF8": ("表".encode(), "é".encode()),
    "LATIN1": (b"\xe9",),
    "SJIS": (b"\x95\\", b"\x81[", b"\xb1", b"\x81_"),
    "SHIFT_JIS_2004": (b"\x95\\", b"\xb1", b"\x81_"),
    "BIG5": (b"\xb3\\", b"\xa4["),
    "GBK": (b"\x81\\", b"\xb1]"),
    "GB18030": (b"\x81\\", b"\x810\x840"),
    "UHC": (b"\x81E", b"\xb0\xa1"),
    "JOHAB": (b"\xd9\\", b"\xd9;", b"\xd0\xa1"),
}
PIECES = (b"\\", b"\\'", b"''", b"'\n'", b"; select ", b" --", b"' --")
QUOTINGS = (b"'%b'", b"E'%b'", b"N'%b'", b"$a$%b$a$", b'1 "%b"', b"1 a%b", b"1 /*%b*/")
COMMITTING = (
    ("client_encoding = utf8", "'x'; commit"),
    ("standard_conforming_strings = off", r"'O\'Neil'; commit"),
    ("client_encoding = sjis", "E'表'; commit"),
    ("client_encoding = big5", "E'許'; commit --'\n"),
    ("standard_conforming_strings = off", r"'\' --'; commit" + "\n"),
    ("client_encoding = utf8", "begin atomic from (select 1 as begin) t; commit"),
)
"""A setting, and the rest of a query that begins with SELECT."""


@with_oldest_and_newest
def test_known_text_has_the_statements_that_the_server_executes(shared_primary: Server) -> None:
    rng = random.Random(1)
    counts: Counter[bool] = Counter()
    with socket.create_connection(("127.0.0.1", shared_primary.port), timeout=60) as server:
        exchange(server, m.startup_message({"user": "trusted", "database": "app"}))
        exchange(server, m.query("set backslash_quote = on; set escape_string_warning = off"))
        for encoding, characters in CHARACTERS.items():
            for value in ("on", "off"):
                settings = f"set client_encoding = {encoding}; set standard_conforming_strings = {value}"
                assert exchange(server, m.query(settings))[0][0] != m.ERROR
                for _ in range(150):
                    contents = [b"".join(rng.choices(PIECES + characters * 2, k=rng.randint(1, 3))) for _ in range(2)]
                    sql = b";".join(b"select " + rng.choice(QUOTINGS) % content for content in contents)
                    kinds = [message[0] for message in exchange(server, m.query(sql))]
                    if m.ERROR in kinds:
                        continue
                    facts = analyze(sql)
                    counts[facts.is_known] += 1
                    if facts.is_known:
                        assert len(facts.statements) == kinds.count(m.COMMAND_COMPLETE), (settings, sql)
    assert counts[True] > 1000
    assert counts[False] > 0


@pytest.mark.parametrize("has_replay", [False, True])
async def test_commit_inside_a_lost_query_is_neither_denied_nor_repeated(pair: Pair, has_replay: bool) -> None:
    await enable_replay(pair, "session")
    if not has_replay:
        await set_policy(pair.cluster, transaction_replay="off")
    async with AsyncExitStack() as stack:
        locking = pair.n1.session("app")
        stack.callback(locking.close)
        locking.execute("begin; lock table counter in exclusive mode")
        queries = []
        for number, (setting, rest) in enumerate(COMMITTING):
            connection = await pair.cluster.connect()
            stack.push_async_callback(connection.close)
            # A warning would make the server send its command tags early.
            await connection.execute(f"set escape_string_warning = off; set {setting}")
            await connection.execute("begin")
            sql = f"insert into blocked values ({number}); select {rest}; update counter set n = 1"
            queries.append(asyncio.create_task(connection.execute(sql)))
        await until(lambda: pair.n1.query(WAITING_SESSIONS) == [(len(COMMITTING),)])
        await until(lambda: pair.n2.query("select to_regclass('blocked') is not null", "app") == [(True,)])
        await until(lambda: len(pair.n2.query("table blocked", "app")) == len(COMMITTING))
        await asyncio.to_thread(pair.n1.kill)
        await asyncio.to_thread(pair.n2.promote)
        await pair.cluster.serve(pair.n2, 2)
        results = await asyncio.gather(*queries, return_exceptions=True)
    assert [getattr(result, "sqlstate", None) for result in results] == ["08007"] * len(COMMITTING)
    assert len(pair.n2.query("table blocked", "app")) == len(COMMITTING)
    assert get_results(pair) == ({"outcome_unknown": len(COMMITTING)} if has_replay else {})


async def test_statement_is_not_prepared_again_with_another_syntax(cluster: Cluster, shared_primary: Server) -> None:
    await cluster.serve(shared_primary, 1)
    await cluster.start(pool_mode="transaction")
    async with await cluster.connect() as connection:
        connection.prepare_threshold = 0
        sql = r"select 'a\\b'"
        assert await fetch(connection, sql) == r"a\\b"
        await connection.execute("set standard_conforming_strings = off")
        with pytest.raises(psycopg.errors.FeatureNotSupported, match="cached plan"):
            await fetch(connection, sql)
        await connection.execute("set standard_conforming_strings = on")
        assert await fetch(connection, sql) == r"a\\b"


@pytest.mark.parametrize(
    "sql",
    [
        r"select 'a\'; set my.a = 'x\y'; --''",
        "select 'a\\' --'\n, set_config('my.a', E'x\\\\y', false)",
        r"""select U&"set\005fconfig"('my.a', 'x\y', false)""",
        r"""set U&"my.\0061" = 'x\y'""",
        r"select set_config('my.a', U&'x\005cy', false)",
    ],
)
async def test_setting_in_unusual_text_stays_with_its_session(
    cluster: Cluster, shared_primary: Server, sql: str
) -> None:
    await cluster.serve(shared_primary, 1)
    await cluster.start(pool_mode="transaction")
    async with await cluster.connect() as owner, await cluster.connect() as other:
        await owner.execute(sql)
        assert not await fetch(other, "select current_setting('my.a', true)")
        assert await fetch(owner, "select current_setting('my.a')") == r"x\y"
