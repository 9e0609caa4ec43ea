"""The decision whether a cancel request for a possible commit is sent."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from unittest.mock import AsyncMock, Mock

import pytest

from holdfast.core.model.backend_waits import BackendWait, BackendWaits, classify_wait
from holdfast.core.model.errors import ProtocolViolationError
from holdfast.proxy import cancellation
from holdfast.proxy.cancellation import BackendWaitSampler, decide_cancel
from holdfast.proxy.pool.server_connection import ServerUnavailableError
from tests.support.proxy.simulated_proxy import FLUSH, SimulatedProxy, extended, sim

__all__ = ["sim"]

INSERT = "insert into t values (1)"

RUNNING = ("", "")
LOCK = ("Lock", "transactionid")
STANDBYS = ("IPC", "SyncRep")


@pytest.mark.parametrize(
    ("events", "expected"),
    [
        ([LOCK], True),
        ([RUNNING], None),
        ([RUNNING, RUNNING], True),
        ([RUNNING, ("IO", "DataFileRead")], True),
        ([RUNNING, ("IO", "WALSync")], None),
        ([RUNNING, ("IO", "WalSync")], None),
        ([RUNNING, ("LWLock", "SyncRep")], None),
        ([("LWLock", "WALWrite")] * 10, None),
        ([RUNNING, STANDBYS], None),
        ([STANDBYS, LOCK], True),
        ([STANDBYS] * 3, None),
        ([STANDBYS] * 4, False),
    ],
)
def test_request_is_sent_only_before_the_commit_record(events: list[tuple[str, str]], expected: bool | None) -> None:
    assert decide_cancel([classify_wait(*event) for event in events]) is expected


@pytest.mark.parametrize(
    ("sql", "agent", "server", "is_sent", "delay_ms"),
    [
        (INSERT, BackendWait.BLOCKED, None, True, 0),
        (INSERT, BackendWait.OTHER, None, True, 50),
        (INSERT, BackendWait.REPLICATION, None, False, 150),
        (INSERT, BackendWait.WAL, None, False, 2050),
        (INSERT, None, (b"client backend", b"Lock", b"tuple"), True, 1000),
        (INSERT, None, (b"client backend", None, None), True, 1050),
        (INSERT, None, (b"client backend", b"IPC", b"SyncRep"), False, 1150),
        (INSERT, None, (None, None, None), False, 1000),
        (INSERT, None, ServerUnavailableError("refused"), False, 1000),
        (INSERT, None, ProtocolViolationError("invalid"), False, 1000),
        (INSERT, None, TimeoutError(), False, 1000),
        ("select 1", None, None, True, 1000),
        ("select 1 /* open batch */", None, TimeoutError(), False, 1000),
        ("begin; select 1", None, None, True, 0),
    ],
)
def test_backend_is_asked_through_its_agent_or_else_its_server(
    sim: SimulatedProxy,
    monkeypatch: pytest.MonkeyPatch,
    sql: str,
    agent: BackendWait | None,
    server: tuple[bytes | None, ...] | Exception | None,
    is_sent: bool,
    delay_ms: int,
) -> None:
    async def fetch(*arguments: object, rates_token: bool) -> bytes:
        if agent is None:
            await asyncio.Event().wait()
        return BackendWaits.model_validate({"waits": {101: agent}}).model_dump_json().encode()

    async def send(endpoint: object, connection: object, approve: Callable[[], Awaitable[bool]]) -> bool:
        return await approve()

    *earlier, statement = sql.split("; ")
    client = sim.connect()
    client.ask_each("show a", *earlier)
    sim.n1.delays_s[statement] = 2.025
    client.send(extended(statement) + FLUSH if "open batch" in sql else statement)
    sim.advance(0.01)
    connection = client.backend.connection
    observer = Mock(query=AsyncMock(return_value=[server]))
    log_in = AsyncMock(return_value=observer, side_effect=server if isinstance(server, Exception) else None)
    monkeypatch.setattr(cancellation, "log_in", log_in)
    monkeypatch.setattr(type(sim.endpoint), "cancel", send)
    monkeypatch.setattr(sim.proxy.routing.agents, "fetch", fetch)
    started_s = time.monotonic()
    sim.run(sim.proxy._cancel(client.session.process_id, client.session.cancel_key))
    assert sim.endpoint.counters.cancels == is_sent
    assert (time.monotonic() - started_s) * 1000 == pytest.approx(delay_ms, abs=6)
    assert (connection.pending_cancels, connection.has_unconfirmed_cancel) == (0, False)
    assert (connection.cancelled_s == time.monotonic(), observer.close.called) == (is_sent, isinstance(server, tuple))


def test_sample_is_shared_only_by_earlier_callers_on_the_same_server(
    sim: SimulatedProxy, monkeypatch: pytest.MonkeyPatch
) -> None:
    urls: list[str] = []

    async def fetch(url: str, path: str, rates_token: bool) -> bytes:
        urls.append(url)
        await asyncio.sleep(0.1)
        return b'{"waits": {}}'

    monkeypatch.setattr(sim.proxy.routing.agents, "fetch", fetch)
    sampler = BackendWaitSampler(sim.proxy.routing)
    first, second = (Mock(target=Mock(api_url=url)) for url in "ab")
    samples = [asyncio.create_task(sampler.sample(server)) for server in (first, first, first, second)]
    sim.advance(1)
    assert (urls, {sample.result() for sample in samples}) == (["a", "a", "b"], {BackendWait.OTHER})


@pytest.mark.parametrize(("connect_s", "is_sent"), [(1.5, True), (2.5, False)])
def test_request_applies_to_the_statements_that_were_pending_at_its_arrival(
    sim: SimulatedProxy, monkeypatch: pytest.MonkeyPatch, connect_s: float, is_sent: bool
) -> None:
    async def send(endpoint: object, connection: object, approve: Callable[[], Awaitable[bool]]) -> bool:
        await asyncio.sleep(connect_s)
        await approve()
        return False  # the server does not confirm it

    monkeypatch.setattr(type(sim.endpoint), "cancel", send)
    client = sim.connect()
    client.ask("begin")
    sim.n1.delays_s["select"] = 1
    client.send("select 1", "select 2")
    sim.after(0.5, lambda: client.send("select 3"))
    sim.run(sim.proxy._cancel(client.session.process_id, client.session.cancel_key))
    assert (sim.endpoint.counters.cancels, client.backend.connection.has_unconfirmed_cancel) == (is_sent, is_sent)
