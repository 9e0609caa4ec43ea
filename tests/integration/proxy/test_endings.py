"""A client that ends its input at any point of a pipeline gets what it would get on a direct connection."""

import contextlib
import random

import pytest

from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.pgwire import messages as m
from tests.support.proxy.cluster import until
from tests.support.proxy.differential import SYNC, Response, ThreeNodeCluster, execute, parse, servers, trio

__all__ = ["servers", "trio"]

pytestmark = pytest.mark.live

FLUSH = m.message(m.FLUSH)
INSERT = "insert into notes values (1)"
COPY = "copy notes from stdin"
ROW = m.message(m.COPY_DATA, b"2\n")
COPY_DONE = m.message(m.COPY_DONE)
PROBE = ("S", b"server_encoding\0UTF8\0")
ENDINGS = (m.TERMINATE_MESSAGE, b"", m.query(INSERT)[:-3], m.query(INSERT + " " * 100_000)[:-3])
BATCHES = (
    [m.query(INSERT)],
    [m.query("begin")],
    [m.query("commit")],
    [m.query("select 1 / 0")],
    [m.query("select set_config('work_' || 'mem', '5MB', false)")],
    [m.query(COPY), ROW, COPY_DONE],
    [parse("", INSERT), execute(""), SYNC],
    [parse("", INSERT), execute(""), FLUSH, execute(""), SYNC],
    [parse("", "commit"), execute(""), SYNC],
    [parse("", "select 1 / (random() * 0)::int"), execute(""), parse("", INSERT), execute(""), SYNC],
)


async def leave(trio: ThreeNodeCluster, port: int, messages: list[bytes], ending: bytes) -> tuple[Response, object]:
    """Return all responses to the messages, and the committed rows. Unless it is Terminate, EOF follows ``ending``."""
    primary = trio.servers[0]
    primary.query("drop table if exists notes; create table notes (n int)", "app")
    client = await trio.connect(port, application_name="leaving")
    client.writer.write(b"".join(messages) + ending)
    if ending != m.TERMINATE_MESSAGE:
        with contextlib.suppress(OSError):  # PostgreSQL closes the connection at once for a Query during COPY
            client.writer.write_eof()
    response: Response = []
    while ("closed", None) not in response:
        response += await client.read()
    client.writer.close()
    busy = "select pid from pg_stat_activity where application_name = 'leaving' and state <> 'idle'"
    await until(lambda: not primary.query(busy))
    response = [message for message in response if message != PROBE]
    return response[:-1], primary.query("select n from notes order by n", "app")


async def compare(trio: ThreeNodeCluster, messages: list[bytes], ending: bytes) -> None:
    expected, expected_rows = await leave(trio, trio.servers[0].port, messages, ending)
    response, rows = await leave(trio, 0, messages, ending)
    if ("G", b"\0\0\1\0\0") in expected and messages[-1] in (m.query(COPY), ROW):
        expected = [message for message in expected if message[0] != "E" or message[1]["C"][:2] != b"08"]
    assert rows == expected_rows, messages
    assert response[: len(expected)] == expected, messages
    # Whether PostgreSQL has sent the responses of an open batch depends on its buffer.
    assert "Z" not in [kind for kind, _ in response[len(expected) :]], messages


async def test_all_statements_before_terminate_are_executed_and_answered(trio: ThreeNodeCluster) -> None:
    response, rows = await leave(trio, 0, [m.query(INSERT)] * 50, m.TERMINATE_MESSAGE)
    assert response.count(("C", b"INSERT 0 1\0")) == 50
    assert rows == [(1,)] * 50


async def test_client_that_has_ended_its_input_gets_a_late_response(trio: ThreeNodeCluster) -> None:
    await compare(trio, [m.query("select pg_sleep(1.5)"), m.query(INSERT)], b"")


async def test_probe_does_not_divide_a_row_whose_end_is_withheld(
    trio: ThreeNodeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ProxyTimeouts, "closed_client_grace_ms", 0)
    monkeypatch.setattr(ProxyTimeouts, "closed_client_probe_interval_ms", 0)
    for size_bytes in range(300_000, 310_000, 1000):
        sql = f"select set_config('work_' || 'mem', '5MB', false), repeat('x', {size_bytes})"
        await compare(trio, [m.query(sql)], b"")


@pytest.mark.parametrize("seed", range(8))
async def test_input_that_ends_after_any_message_ends_like_a_direct_one(trio: ThreeNodeCluster, seed: int) -> None:
    batches = random.Random(seed).sample(BATCHES, 6)
    messages = [message for batch in batches for message in batch]
    for count in range(1, len(messages) + 1):
        await compare(trio, messages[:count], ENDINGS[seed % len(ENDINGS)])
