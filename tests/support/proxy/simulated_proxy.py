"""The real proxy between simulated clients, servers and agents, on a simulated clock.

Tests are synchronous: the event loop runs only inside `SimulatedProxy.advance` and while a client waits.
"""

import asyncio
import itertools
import math
import time
from collections.abc import Callable, Coroutine, Iterator
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from holdfast.core.config.settings import DcsSettings, ListenerSettings, ProxySettings
from holdfast.core.model.catalog_version import CATALOG_RELEASE_PATH, CATALOG_VERSION_PATH, CatalogVersion
from holdfast.core.model.cluster_state import (
    NO_QUORUM,
    ClusterState,
    EpochPhase,
    LeaderConfiguration,
    Member,
    NodeRecord,
    NodeState,
)
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.quarantine import QuarantinedQuery, QuarantineState
from holdfast.core.model.replication_progress import ReplicationProgress
from holdfast.core.model.wal_sample import WalSample
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.frames import HEADER_BYTES, FrameDecoder
from holdfast.core.pgwire.startup import StartupMessage
from holdfast.core.sql.fingerprint import fingerprint
from holdfast.dcs.interface import DcsEntry, KeyDeleted, KeyPut
from holdfast.proxy.client import ProxyClient
from holdfast.proxy.endpoint.effect_checker import EffectChecker
from holdfast.proxy.endpoint.endpoint import EndpointKind
from holdfast.proxy.net import syscalls
from holdfast.proxy.pool import server_connection
from holdfast.proxy.pool.server_connection import ServerConnection, ServerUnavailableError
from holdfast.proxy.pool.users import UserRegistry
from holdfast.proxy.protocol.effects import Effect
from holdfast.proxy.reads import standbys
from holdfast.proxy.reads.standby_pool import StandbyPools
from holdfast.proxy.routing.agent_requests import AgentResponse
from holdfast.proxy.routing.router import Routing, ServerTarget
from holdfast.proxy.run import Proxy
from holdfast.proxy.session.session import Session
from holdfast.system.security.tokens import Tokens
from holdfast_lab.memory_dcs import MemoryDcs
from holdfast_lab.sim.loop import SimulatedLoop
from tests.support.proxy.simulated_server import ROUND_TRIP_S, SimulatedBackend, SimulatedServer

KEYS = DcsKeys("main")
SURVIVABLE = "-c holdfast.survivable_errors=on"
AUTO = "-c holdfast.route=auto"
POOLED = "pooled"
"""The database that has transaction pooling."""
SYNC = m.SYNC_MESSAGE
FLUSH = m.message(m.FLUSH)
EXECUTE = m.message(m.EXECUTE, bytes(5))
DESCRIBE_PORTAL = m.message(m.DESCRIBE, b"P\0")

_START_S = 1000.0
_SETTINGS = ProxySettings(
    proxy=ListenerSettings(
        users_file=Path("unused"), write_port=1, read_port=2, pool_mode_overrides={f"@{POOLED}": "transaction"}
    ),
    dcs=DcsSettings(endpoints=("http://127.0.0.1:1",)),
)

both_pool_modes = pytest.mark.parametrize("database", ["app", POOLED])


def parse(sql: str, name: str = "") -> bytes:
    return m.parse(name.encode(), sql.encode() + b"\0\0\0")


def bind(name: str = "", *values: bytes | None, is_binary: bool = False) -> bytes:
    encoded = b"".join(b"\xff" * 4 if value is None else len(value).to_bytes(4) + value for value in values)
    formats = b"\0\1\0\1" if is_binary else b"\0\0"
    return m.message(m.BIND, b"\0%b\0\0\0%b%b%b" % (name.encode(), len(values).to_bytes(2), encoded, formats))


def extended(sql: str, *values: bytes | None) -> bytes:
    """Return Parse, Bind and Execute, without a Sync."""
    return parse(sql) + bind("", *values) + EXECUTE


def run_prepared(name: str) -> bytes:
    return bind(name) + EXECUTE + SYNC


def call_function(oid: int) -> bytes:
    return m.message(m.FUNCTION_CALL, oid.to_bytes(4) + bytes(6))


def about_ms(expected_ms: float, *, tolerance_ms: float = 15) -> object:
    """Match a duration that exceeds the expected one by a few round trips at most."""
    return pytest.approx(expected_ms + tolerance_ms / 2, abs=tolerance_ms / 2 + 0.001)


class SimulatedClient(asyncio.Transport):
    """A client that has logged in, and the proxy's transport to it."""

    def __init__(self, proxy: SimulatedProxy, kind: EndpointKind, parameters: dict[str, str]) -> None:
        super().__init__()
        self.messages: list[tuple[int, bytes]] = []
        """The last result of `receive`."""
        self.elapsed_ms = 0.0
        """The time from the last `send` to the last output."""
        self.status = m.IDLE
        self._proxy = proxy
        self._decoder = FrameDecoder()
        self._received: list[tuple[int, bytes]] = []
        self._unanswered_count = 0
        self._sent_s = 0.0
        self._is_closed = self._is_waiting = False
        self.protocol = ProxyClient(proxy.proxy, proxy.proxy.endpoints[kind])
        self.protocol._transport = self
        proxy.run(self.protocol._start_session(StartupMessage(0, parameters, ())))
        self._received.clear()
        assert isinstance(self.protocol.session, Session)
        self.session = self.protocol.session

    @property
    def kinds(self) -> str:
        return "".join(chr(kind) for kind, _ in self.messages)

    @property
    def backend(self) -> SimulatedBackend:
        server = self.session.server
        assert server is not None
        assert isinstance(server.transport, SimulatedBackend)
        return server.transport

    def send(self, *requests: str | bytes) -> None:
        """Send messages in one piece. A string is a simple query."""
        data = b"".join(m.query(request) if isinstance(request, str) else request for request in requests)
        kinds = [kind for kind, _, _ in FrameDecoder().feed(data)[1]]
        self._unanswered_count += sum(kind in (m.QUERY, m.SYNC, m.FUNCTION_CALL) for kind in kinds)
        self._sent_s = time.monotonic()
        self.protocol.data_received(data)

    def receive(self, timeout_s: float = 60) -> str:
        """Wait for the responses, and return their values and SQLSTATEs, followed by ``closed`` or ``waiting``."""
        if self._unanswered_count and not self._is_closed:
            self._is_waiting = True
            self._proxy.advance(timeout_s)
            self._is_waiting = False
        self.messages, self._received = self._received, []
        words = []
        for kind, body in self.messages:
            if kind == m.DATA_ROW:
                words.append((m.read_data_row(body)[0] or b"").decode())
            elif kind in (m.ERROR, m.NOTICE):
                words.append(m.read_error_report(body).sqlstate)
        return " ".join(words + (["closed"] if self._is_closed else ["waiting"] * bool(self._unanswered_count)))

    def ask(self, *requests: str | bytes, timeout_s: float = 60) -> str:
        self.send(*requests)
        return self.receive(timeout_s)

    def ask_each(self, *requests: str | bytes) -> str:
        """Wait for each response before the next request, and return all results."""
        return " ".join(filter(None, (self.ask(request) for request in requests if not self._is_closed)))

    def has_waited(self, server: SimulatedServer, sql: str, duration_ms: int) -> bool:
        """Return whether the proxy sent a statement exactly that long after the last `send`."""
        return (server.sent_s[sql] - self._sent_s) * 1000 == pytest.approx(duration_ms, abs=0.01)

    def write(self, data: bytes | bytearray | memoryview[Any]) -> None:
        buffer, frames = self._decoder.feed(bytes(data))
        self.elapsed_ms = (time.monotonic() - self._sent_s) * 1000
        for kind, start, end in frames:
            self._received.append((kind, buffer[start + HEADER_BYTES : end]))
            if kind == m.READY_FOR_QUERY:
                self.status = buffer[end - 1]
                self._unanswered_count = max(0, self._unanswered_count - 1)
        self._proxy.loop.stopping |= self._is_waiting and not self._unanswered_count

    def is_closing(self) -> bool:
        return self._is_closed

    def close(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            self._proxy.loop.call_soon(self.protocol.connection_lost, None)
            self._proxy.loop.stopping |= self._is_waiting

    def abort(self) -> None:
        self.close()


@dataclass
class SimulatedAgents:
    """The answers of all agents to the proxy's requests."""

    catalog: CatalogVersion = field(default_factory=CatalogVersion)
    progress: ReplicationProgress | None = None
    delay_s: float = ROUND_TRIP_S
    releases: list[str] = field(default_factory=list)
    """The node and the database of each request to leave a database."""

    async def request(self, api_url: str, path: str, body: bytes | None = None) -> AgentResponse:
        await asyncio.sleep(self.delay_s)
        if path.startswith(CATALOG_RELEASE_PATH):
            self.releases.append(f"{api_url.removeprefix('http://')}/{path.partition('=')[2]}")
        answer = self.catalog if path.startswith(CATALOG_VERSION_PATH) else self.progress
        return AgentResponse(503, b"") if answer is None else AgentResponse(200, answer.model_dump_json().encode())


class _WalSource:
    """The replacement of `AgentWalSource`."""

    def __init__(self, proxy: SimulatedProxy, routing: Routing, target: ServerTarget) -> None:
        self._server = proxy.servers[target.node]

    async def connect(self) -> bool:
        return True

    async def sample(self) -> WalSample:
        server = self._server
        await asyncio.sleep(server.sample_s)
        if server.upstream is not None:
            return WalSample(server.replayed_lsn)
        return WalSample(server.inserted_lsn, server.flushed_lsn, 8192, 1 << 24)

    async def aclose(self) -> None:
        """Do nothing."""


class SimulatedProxy:
    """A proxy for the primary ``n1`` and the standby ``n2``. The standby ``n3`` joins with `publish`."""

    def __init__(self, loop: SimulatedLoop) -> None:
        self.loop = loop
        self.functions: dict[str, str] = {}
        self.n1 = SimulatedServer("n1", 1, self.functions)
        self.n2 = SimulatedServer("n2", 2, self.functions, self.n1)
        self.n3 = SimulatedServer("n3", 3, self.functions, self.n1)
        self.servers = {server.name: server for server in (self.n1, self.n2, self.n3)}
        self.agents = SimulatedAgents()
        self.effect = Effect.READS
        """The result of every check before work is repeated."""
        self.proxy = Proxy(_SETTINGS, MemoryDcs("main"), UserRegistry.parse(""))
        self.endpoint = self.proxy.endpoints[EndpointKind.WRITE]
        self.proxy.replicas.limits = replace(self.proxy.replicas.limits, size=1)
        self.proxy.routing.open_socket = None
        self.proxy.routing.agents.token.tokens = Tokens("reader")
        self.proxy.routing.agents.request = self.agents.request  # type: ignore[method-assign,assignment]
        self.proxy._read_lease.discard_unconfirmed = lambda: None  # type: ignore[method-assign]
        self.endpoint.lease_deadline.expires_s = math.inf
        self._revisions = itertools.count(1)
        leader = LeaderConfiguration(Member("n1", "00000001"), 1, NO_QUORUM)
        self.state = ClusterState("main", "c" * 32, "1", 1, EpochPhase.SERVING, None, tuple(self.servers), leader)
        self.publish(self.n1, self.n2)
        self.change_state()

    async def log_in(
        self, reactor: object, target: ServerTarget, parameters: dict[str, str], *more: object
    ) -> ServerConnection:
        server = self.servers[target.node]
        await asyncio.sleep(server.login_s)
        if not server.accepts_logins:
            raise ServerUnavailableError("connection refused")
        connection = ServerConnection(target)
        connection.user = parameters["user"]
        connection.database = parameters["database"]
        connection.backend_state.application_name = parameters.get("application_name", "")
        SimulatedBackend(server, connection, parameters)
        return connection

    async def rate_effect(self, *arguments: object) -> Effect:
        return self.effect

    def connect(
        self, *options: str, database: str = "app", user: str = "app", application: str = "", is_read_port: bool = False
    ) -> SimulatedClient:
        parameters = {"user": user, "database": database, "application_name": application, "options": " ".join(options)}
        return SimulatedClient(self, EndpointKind.READ if is_read_port else EndpointKind.WRITE, parameters)

    def connect_reader(self, *options: str, database: str = "app", application: str = "") -> SimulatedClient:
        """Connect a session with read routing, for which the standby has an idle connection and a current sample."""
        client = self.connect(*options, database=database, application=application)
        client.ask_each("begin read only", "commit")
        self.advance(0.02)
        self.take_read_counts()
        return client

    def connect_report(self, *options: str, **settings: object) -> SimulatedClient:
        """Do the same for the class ``background``, which prefers standbys and has these further settings."""
        self.change_policy(
            classes={"background": {"application_names": ["reports"], "prefer_standbys": True, **settings}}
        )
        return self.connect_reader(*options, application="reports")

    def take_read_counts(self) -> dict[str, int]:
        """Return the counters of read routing that have risen since the last call."""
        counters, self.proxy.replicas.counters = self.proxy.replicas.counters, standbys.ReadCounters()
        return {name: count for name, count in asdict(counters).items() if count and name != "samples"}

    def shed(self) -> None:
        """Shed the class ``background``, as after a failover."""
        self.change_policy(shed_min_duration_s=300)
        now_ms = self.loop.time() * 1000
        self.endpoint.admission.shedding.start(self.proxy.routing.policy, 1, now_ms, now_ms)
        self.endpoint.admission.on_shedding()

    def advance(self, duration_s: float) -> None:
        self.loop.stopping = False
        try:
            self.loop.run_until(self.loop.time() + duration_s)
        finally:
            asyncio.events._set_running_loop(self.loop)

    def after(self, delay_s: float, action: Callable[[], object]) -> None:
        self.loop.call_later(delay_s, action)

    def start(self, coroutine: Coroutine[Any, Any, Any]) -> None:
        """Run a background task, whose failure fails the test."""
        self.loop.create_task(coroutine).add_done_callback(lambda task: task.cancelled() or task.result())

    def run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        task = self.loop.create_task(coroutine)
        task.add_done_callback(lambda _: setattr(self.loop, "stopping", True))
        self.advance(60)
        return task.result()

    def put(self, key: str, value: bytes | None) -> None:
        """Write or delete a key of the DCS."""
        revision = next(self._revisions)
        change = KeyDeleted(key, revision) if value is None else KeyPut(DcsEntry(key, value, revision))
        self.proxy._apply_dcs_change(change)

    def publish(self, *servers: SimulatedServer) -> None:
        for server in servers:
            state = NodeState.PRIMARY if server.upstream is None else NodeState.STANDBY
            member = Member(server.name, "00000001")
            record = NodeRecord(member, state, self.state.epoch, "127.0.0.1", server.port, f"http://{server.name}")
            self.put(KEYS.node(server.name), record.to_json())

    def change_state(self, **changes: Any) -> None:
        self.state = replace(self.state, **changes)
        self.put(KEYS.cluster_state, self.state.to_json())

    def change_policy(self, **changes: Any) -> None:
        self.put(KEYS.policy, self.proxy.routing.policy.with_changes(changes).to_json())

    def change_timeouts(self, **changes: int) -> None:
        settings = self.proxy.settings
        self.proxy.settings = settings.model_copy(update={"timeouts": settings.timeouts.model_copy(update=changes)})
        for endpoint in self.proxy.endpoints.values():
            endpoint.configure(self.proxy.settings)

    def set_lease_valid(self, is_valid: bool) -> None:
        self.endpoint.lease_deadline.expires_s = math.inf if is_valid else -math.inf
        self.proxy._refresh_routing()

    def promote(self, server: SimulatedServer) -> None:
        """Let a standby replace the primary in the next epoch."""
        server.inserted_lsn = server.flushed_lsn = server.replayed_lsn
        server.upstream = None
        self.state = self.state.open_epoch().with_leader(Member(server.name, "00000001"), NO_QUORUM)
        self.publish(server)
        self.change_state()

    def quarantine(self, sql: str, state: QuarantineState = QuarantineState.REFUSED) -> None:
        key, text = fingerprint(sql.encode())
        self.proxy.quarantine.replace_queries([QuarantinedQuery(key, text, (1,), state, "quarantine.crashed", 1, 1, 0)])


async def _is_reachable(target: ServerTarget) -> bool:
    return True


@pytest.fixture
def sim(monkeypatch: pytest.MonkeyPatch) -> Iterator[SimulatedProxy]:
    loop = SimulatedLoop()  # type: ignore[abstract]  # sockets, signals and processes are not simulated
    loop.run_until(_START_S)  # the proxy takes a time of 0 for none
    asyncio.events._set_running_loop(loop)
    try:
        monkeypatch.setattr(time, "monotonic", loop.time)
        monkeypatch.setattr(syscalls, "monotonic", loop.time)
        monkeypatch.setattr(standbys, "StandbyPools", partial(StandbyPools, clock=loop.time))
        monkeypatch.setattr(standbys, "is_port_reachable", _is_reachable)
        proxy = SimulatedProxy(loop)
        monkeypatch.setattr(standbys, "AgentWalSource", partial(_WalSource, proxy))
        monkeypatch.setattr(server_connection, "_log_in", proxy.log_in)
        monkeypatch.setattr(EffectChecker, "rate", proxy.rate_effect)
        yield proxy
        proxy.proxy._reactor.close()
        loop.shut_down()
    finally:
        monkeypatch.undo()  # with a separate context, undoing a test's later patch would bring ours back
        asyncio.events._set_running_loop(None)
