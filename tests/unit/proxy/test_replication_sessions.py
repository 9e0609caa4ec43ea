"""Replication connections against docs/internals/replication-connections.md, with a scripted agent and walsender."""

import asyncio
import time
from dataclasses import replace
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock, Mock

import aiohttp
import pytest

from holdfast.core.model.cluster_state import Member, Quorum, Region
from holdfast.core.model.lsn import Lsn, WalPosition
from holdfast.core.model.region import REGION_APPLICATION_NAME
from holdfast.core.model.replication_progress import QuorumProgress
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.frames import BUFFERED_BYTES_MAX
from holdfast.core.pgwire.replication import COPY_BOTH, build_keepalive
from holdfast.core.pgwire.startup import StartupMessage
from holdfast.proxy.pool.server_connection import ServerRefusedError
from holdfast.proxy.replication import sampler, session
from holdfast.proxy.replication.session import ReplicationSession
from tests.support.proxy.simulated_proxy import SimulatedProxy, sim

__all__ = ["sim"]

START = m.message(COPY_BOTH, b"\0\0\0")
CHANGE = m.message(m.COPY_DATA, b"w" + bytes(94))
LARGE_CHANGE = m.message(m.COPY_DATA, b"w" + bytes(BUFFERED_BYTES_MAX))
REGION = Region(0, 0, "west", "d" * 32, ("http://west",))
SYNCHRONOUS = Quorum(frozenset((Member("n2", "00000001"),)), 1)


class Agent:
    """The primary's agent, and the HTTP session and WebSocket that lead to it."""

    def __init__(self) -> None:
        self.flush_lsn = self.quorum_lsn = 100
        self.epoch = 1
        self.delay_s = 0.001
        self.response = ""
        """Text that replaces the positions."""
        self.close_code: int | None = None
        self.error: Exception | None = None
        self.urls: list[str] = []
        self.slots: list[str] = []
        """The slot of each request."""

    async def ws_connect(self, url: str, headers: object) -> Agent:
        self.urls.append(url)
        if self.error is not None:
            raise self.error
        return self

    async def send_bytes(self, data: bytes) -> None:
        self.slots.append(data.decode())

    async def receive(self) -> SimpleNamespace:
        progress = QuorumProgress(epoch=self.epoch, flush_lsn=self.flush_lsn, quorum_lsn=self.quorum_lsn)
        await asyncio.sleep(self.delay_s)
        kind = aiohttp.WSMsgType.TEXT if self.close_code is None else aiohttp.WSMsgType.CLOSE
        return SimpleNamespace(type=kind, data=self.response or progress.model_dump_json(), extra="")

    async def close(self) -> None: ...


@pytest.fixture
def agent(sim: SimulatedProxy, monkeypatch: pytest.MonkeyPatch) -> Agent:
    agent = Agent()
    monkeypatch.setattr(sampler, "create_session", lambda *arguments: agent)
    monkeypatch.setattr(session, "REPLICATION_HELD_BYTES_MAX", 16 * len(CHANGE))
    sim.change_timeouts(hold_timeout_ms=2000)
    return agent


def build_login(mode: str = "database", application: str = "") -> StartupMessage:
    return StartupMessage(
        0, {"user": "app", "database": "app", "replication": mode, "application_name": application}, ()
    )


class Consumer:
    """A client that has logged in. `walsender` is the transport of its server."""

    def __init__(self, sim: SimulatedProxy, application: str = "") -> None:
        self.sim = sim
        self.is_paused = self.is_closed = False
        self.output = b""
        self.walsender = Mock(spec=asyncio.Transport)
        self.walsender.is_closing.return_value = False
        login = build_login(application=application)
        self.server = sim.run(sim.proxy.replication.connect(login))
        self.server._transport = self.walsender
        self.session = ReplicationSession(sim.proxy.replication, cast(Any, self), self.server, login, 7, b"key!")
        sim.proxy.replication.start(self.session)

    def write(self, data: bytes) -> None:
        if not self.is_closed:
            self.output += data

    def close(self, report: m.ErrorReport | None = None) -> None:
        self.write(b"" if report is None else report.encode())
        self.is_closed = True

    def abort(self) -> None:
        self.is_closed = True

    def pause_reading(self, pause: bool) -> None:
        self.is_paused = pause

    def read(self, data: bytes = b"", duration_s: float = 0.1) -> str:
        """Let the walsender send ``data``, and return the types of the messages that the client gets."""
        if data:
            self.session.on_server_data(data)
        self.sim.advance(duration_s)
        words = []
        while self.output:
            end = 1 + int.from_bytes(self.output[1:5])
            message, self.output = self.output[:end], self.output[end:]
            if message[0] == m.ERROR:
                report = m.read_error_report(message[5:])
                words.append(f"{report.severity}:{report.sqlstate}")
            else:
                words.append(chr(message[5 if message[0] == m.COPY_DATA else 0]))
        return " ".join(words + ["closed"] * self.is_closed)

    @property
    def forwarded(self) -> bytes:
        return b"".join(call.args[0] for call in self.walsender.write.call_args_list)

    @property
    def is_reading(self) -> bool:
        calls: list[str] = [name for name, _, _ in self.walsender.method_calls if "reading" in name]
        return calls[-1] == "resume_reading"


def refuse_handshake(status: int) -> Exception:
    return aiohttp.WSServerHandshakeError(Mock(), (), status=status)


@pytest.mark.parametrize(
    ("fault", "wait_s"),
    [
        ({"quorum_lsn": 99}, 2),
        ({"epoch": 2}, 2),
        ({"epoch": 0}, 2),
        ({"response": "{"}, 2),
        ({"close_code": 4421}, 2),
        ({"close_code": 4401}, 0),
        ({"error": refuse_handshake(404)}, 0),
        ({"error": refuse_handshake(503)}, 2),
        ({"error": ConnectionRefusedError()}, 2),
        ({"error": aiohttp.ServerDisconnectedError()}, 2),
    ],
)
def test_login_is_refused_without_the_quorum(
    sim: SimulatedProxy, agent: Agent, fault: dict[str, object], wait_s: int
) -> None:
    vars(agent).update(fault)
    with pytest.raises(ServerRefusedError) as refusal:
        Consumer(sim)
    assert (refusal.value.report.sqlstate, sim.n1.open_backends) == ("57P03", [])
    assert wait_s <= time.monotonic() - 1000 < wait_s + 0.3


def test_login_waits_for_the_first_flush_lsn_as_long_as_the_quorum_advances(sim: SimulatedProxy, agent: Agent) -> None:
    agent.quorum_lsn = 97
    for step in (1, 2, 3):
        sim.after(1.5 * step, lambda: vars(agent).update(quorum_lsn=agent.quorum_lsn + 1, flush_lsn=200))
    Consumer(sim)
    assert 4.5 <= time.monotonic() - 1000 < 4.8
    assert (len(sim.n1.backends), len(agent.urls)) == (1, 1)


@pytest.mark.parametrize("quorum_lsn", [99, 100])
@pytest.mark.parametrize("event", ["loss", "switchover", "failover"])
def test_waiting_login_replaces_its_walsender(sim: SimulatedProxy, agent: Agent, event: str, quorum_lsn: int) -> None:
    agent.quorum_lsn = quorum_lsn
    agent.delay_s = 0.2
    login = asyncio.create_task(sim.proxy.replication.connect(build_login()))
    sim.advance(0.1)
    agent.quorum_lsn = 100
    if event == "loss":
        sim.n1.terminate_backends()
    elif event == "switchover":
        sim.change_state(switchover_target="n2")
        sim.after(0.5, lambda: sim.change_state(switchover_target=None))
    else:
        sim.promote(sim.n2)
        agent.epoch = 2
    sim.advance(1)
    assert sim.n1.backends[0].is_closing()
    assert (login.result().is_open, login.result().target.epoch) == (True, agent.epoch)
    assert ("n2" in agent.urls[-1]) is (event == "failover")


def test_only_asynchronous_replication_causes_a_warning(sim: SimulatedProxy, agent: Agent) -> None:
    assert m.read_error_report(Consumer(sim).server.login_notices[5:]).sqlstate == "01000"
    sim.change_state(committed=replace(sim.state.committed, quorum=SYNCHRONOUS))
    assert Consumer(sim).server.login_notices == b""


def test_output_is_held_within_bounds_while_keepalives_continue(sim: SimulatedProxy, agent: Agent) -> None:
    consumer = Consumer(sim)
    assert consumer.read(duration_s=1.1) == ""
    assert consumer.read(START + CHANGE) == "W w"
    agent.flush_lsn = 101
    agent.delay_s = 0.1
    assert (consumer.read(15 * CHANGE, 2), consumer.is_reading) == ("k k", True)
    assert (consumer.read(CHANGE, 0.25), consumer.is_reading) == ("", False)
    assert sim.proxy.replication.status() == {"connections": 1, "held_bytes": 1600, "held_ms": pytest.approx(2250)}
    agent.quorum_lsn = 101
    assert (consumer.read(duration_s=0.3), consumer.is_reading) == (" ".join("w" * 16), True)
    assert sim.proxy.replication.status() == {"connections": 1, "held_bytes": 0, "held_ms": 0}
    agent.slots.clear()
    consumer.session.on_client_backpressure(True)
    assert (consumer.read(duration_s=2), consumer.is_reading, agent.slots) == ("", False, [])
    consumer.session.on_server_backpressure(True)
    assert consumer.is_paused
    consumer.session.on_client_lost()
    assert list(sim.proxy.replication) == []
    assert (consumer.read(), consumer.walsender.abort.called) == ("closed", True)
    assert sim.proxy.replication.status() == {"connections": 0, "held_bytes": 0, "held_ms": 0}


def test_nothing_is_inserted_into_a_partly_delivered_message(sim: SimulatedProxy, agent: Agent) -> None:
    consumer = Consumer(sim)
    consumer.session.on_server_data(START + LARGE_CHANGE[:-1])
    sim.advance(2)
    sim.promote(sim.n2)
    assert (consumer.output, consumer.is_closed) == (START + LARGE_CHANGE[:-1], True)


@pytest.mark.parametrize(
    ("application", "changes", "interval_ms"),
    [("", 1, 3), (REGION_APPLICATION_NAME, 1, 20), (REGION_APPLICATION_NAME, 2, 3)],
)
def test_relay_samples_less_often_unless_it_has_a_backlog(
    sim: SimulatedProxy, agent: Agent, application: str, changes: int, interval_ms: int
) -> None:
    consumer = Consumer(sim, application)
    agent.flush_lsn = 101
    consumer.read(START + changes * CHANGE, 0.0305)
    agent.slots.clear()
    sim.advance(0.06)
    assert len(agent.slots) == 60 // interval_ms


def test_concurrent_callers_share_a_request_that_began_after_them(sim: SimulatedProxy, agent: Agent) -> None:
    first = asyncio.create_task(sim.proxy.replication.sampler.sample())
    sim.advance(0)
    agent.flush_lsn = 200
    later = [asyncio.create_task(sim.proxy.replication.sampler.sample()) for _ in range(3)]
    sim.advance(1)
    assert ([task.result().flush_lsn for task in (first, *later)], len(agent.slots)) == ([100, 200, 200, 200], 2)


def test_slow_agent_is_awaited_only_while_its_server_is_the_primary(sim: SimulatedProxy, agent: Agent) -> None:
    agent.delay_s = 100
    sample = asyncio.create_task(sim.proxy.replication.sampler.sample())
    sim.advance(3)
    sim.promote(sim.n2)
    sim.advance(0.9)
    assert not sample.done()
    sim.advance(0.2)
    assert isinstance(sample.exception(), sampler.QuorumLsnError)


@pytest.mark.parametrize(("lsn", "expected"), [(0, ""), (101, ""), (102, "ERROR:55000 Z closed")])
def test_logical_start_is_announced_and_must_not_be_ahead_of_the_wal(
    sim: SimulatedProxy, agent: Agent, lsn: int, expected: str
) -> None:
    consumer = Consumer(sim)
    request = m.query(f"START_REPLICATION SLOT feed LOGICAL {Lsn(lsn)}") + m.message(m.COPY_DATA, b"r")
    consumer.session.on_client_data(request)
    assert (consumer.forwarded, consumer.is_paused) == (b"", True)
    assert (consumer.read(), consumer.forwarded) == (expected, b"" if expected else request)
    if not expected:
        consumer.session.on_client_data(m.message(m.COPY_DONE))
        assert (consumer.read(START + CHANGE), consumer.is_paused) == ("W w", False)
        assert consumer.forwarded == request + m.message(m.COPY_DONE)
        assert agent.slots == ["", "feed", ""]


def test_all_output_of_a_slot_creation_waits_for_the_record_of_the_slot(sim: SimulatedProxy, agent: Agent) -> None:
    consumer = Consumer(sim)
    consumer.session.on_client_data(m.query("CREATE_REPLICATION_SLOT feed LOGICAL pgoutput"))
    assert [consumer.read(m.message(kind, b"\0\0")) for kind in b"TC"] == ["T", "C"]
    assert agent.slots == ["", "feed", "feed"]


@pytest.mark.parametrize(
    ("event", "held", "expected"),
    [
        ("failover", CHANGE, "FATAL:57P01"),
        ("switchover", CHANGE, "FATAL:57P01"),
        ("loss", CHANGE, "FATAL:08006"),
        ("loss", m.error("XX000", "failed").encode(), "ERROR:XX000 FATAL:08006"),
        ("loss", m.fatal("57P02", "crash").encode(), "FATAL:57P02"),
        ("loss", CHANGE + m.fatal("57P02", "crash").encode(), "FATAL:57P02"),
        ("invalid input", CHANGE, "FATAL:08P01"),
        ("invalid output", CHANGE, "FATAL:08006"),
        ("shutdown", CHANGE, "FATAL:08006"),
        ("lease", CHANGE, "k k FATAL:08006"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_end_of_a_stream_discards_the_held_output(
    sim: SimulatedProxy, agent: Agent, event: str, held: bytes, expected: str
) -> None:
    consumer = Consumer(sim)
    assert consumer.read(START) == "W"
    consumer.session.on_server_data(held)
    match event:
        case "failover":
            sim.promote(sim.n2)
        case "switchover":
            sim.change_state(switchover_target="n2")
        case "loss":
            consumer.server.abort("reset")
        case "invalid input":
            consumer.session.on_client_data(b"Q\0\0\0\0")
        case "invalid output":
            consumer.session.on_server_data(b"d\0\0\0\0")
        case "shutdown":
            agent.close_code = 4421
        case _:
            sim.set_lease_valid(False)
    assert (consumer.read(duration_s=2.5), consumer.walsender.abort.called) == (f"{expected} closed", True)


def test_cancel_request_needs_the_process_id_and_the_secret(
    sim: SimulatedProxy, agent: Agent, monkeypatch: pytest.MonkeyPatch
) -> None:
    consumer = Consumer(sim)
    cancel = AsyncMock()
    monkeypatch.setattr(type(sim.endpoint), "cancel", cancel)
    for key in ((6, b"key!"), (8, b"key!"), (7, b"else"), (7, b"key!")):
        assert sim.proxy.replication.has_cancel_key(*key) is (key == (7, b"key!"))
        sim.run(sim.proxy.replication.cancel(*key))
    cancel.assert_awaited_once_with(consumer.server)


def demote(sim: SimulatedProxy) -> None:
    sim.state = sim.state.demote_region(replace(REGION, term=1, final_position=WalPosition(1, Lsn(200))))
    sim.change_state()


@pytest.mark.parametrize("last", [build_keepalive(200, 0), 15 * CHANGE], ids=["keepalive", "full"])
@pytest.mark.parametrize("is_demoted", [True, False])
def test_relay_gets_the_last_wal_only_if_the_region_is_demoted(
    sim: SimulatedProxy, agent: Agent, last: bytes, is_demoted: bool
) -> None:
    relay = Consumer(sim, REGION_APPLICATION_NAME)
    other = Consumer(sim)
    assert relay.read(START + build_keepalive(100, 0)) == "W k"
    sim.change_state(switchover_target="n1", region=replace(REGION, is_switching=True))
    agent.close_code = 4421
    assert other.read() == "FATAL:57P01 closed"
    assert (relay.read(CHANGE), relay.walsender.abort.called) == ("", False)
    assert (relay.read(last), relay.walsender.abort.called) == ("", True)
    if is_demoted:
        demote(sim)
        sim.change_state()
        assert relay.read() == f"w {'k' if len(last) < 100 else ' '.join('w' * 15)} FATAL:57P01"
    else:
        sim.change_state(switchover_target=None, region=REGION)
        assert relay.read() == "FATAL:57P01 closed"


def test_relay_gets_no_held_output_from_a_demotion_that_it_has_not_seen_begin(
    sim: SimulatedProxy, agent: Agent
) -> None:
    relay = Consumer(sim, REGION_APPLICATION_NAME)
    relay.session.on_server_data(START + CHANGE)
    demote(sim)
    assert relay.read() == "W FATAL:57P01 closed"
    with pytest.raises(ServerRefusedError) as refusal:
        sim.run(sim.proxy.replication.connect(build_login("true")))
    assert refusal.value.report.sqlstate == "57P03"
