"""One port of a proxy in simulated time, whose clients, servers and cluster do only what a test tells them.

The sessions, sockets, pools and admission control are real. Logins, catalogs and the agents are not.
"""

import asyncio
import math
import re
import socket
import time
from collections.abc import Callable, Coroutine, Iterator
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from holdfast.core.config.settings import DcsSettings, ListenerSettings, ProxySettings
from holdfast.core.model.cluster_state import ClusterState, EpochPhase, LeaderConfiguration, Member, Quorum
from holdfast.core.model.hold import HoldRequest
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.outcome import TransactionOutcome
from holdfast.core.model.quarantine import QuarantinedQuery, QuarantineState
from holdfast.core.model.role_version import UNKNOWN_ROLE_VERSION
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.startup import StartupMessage
from holdfast.core.sql.fingerprint import fingerprint
from holdfast.proxy.client import ProxyClient, create_session
from holdfast.proxy.endpoint.endpoint import Endpoint, EndpointKind
from holdfast.proxy.endpoint.login_throttle import LoginThrottle
from holdfast.proxy.net import syscalls
from holdfast.proxy.net.limits import WRITE_BUFFER_BYTES
from holdfast.proxy.net.reactor import IN, OUT, Socket, StreamProtocol
from holdfast.proxy.net.streams import SocketTransport
from holdfast.proxy.pool import server_connection
from holdfast.proxy.pool.server_connection import ServerConnection, ServerUnavailableError
from holdfast.proxy.pool.users import UserRegistry
from holdfast.proxy.protocol.effects import Effect
from holdfast.proxy.protocol.inspection import InspectionSteps
from holdfast.proxy.protocol.response_queue import CommitToken
from holdfast.proxy.reads.standby_selection import EpochLsn, StandbyEligibility
from holdfast.proxy.reads.standbys import ReadReplica
from holdfast.proxy.routing.router import Routing, ServerTarget
from holdfast.proxy.session.fast_path import FastPath
from holdfast.proxy.session.state_check import StateCheck
from holdfast_lab.sim.loop import SimulatedLoop
from tests.support.proxy.cluster import member
from tests.support.proxy.fake_backend import Backend, Sink

INSERT = "insert into t values (1)"
READ = "select 1"
FAILURE = "select 1/0"
PIN = "create temp table t ()"
LISTEN = "listen jobs"
STATE_QUERY = "show state"
"""What a state check runs."""
HOLD_TIMEOUT_S = 30
POOL_SIZE = 2
STANDBY = ServerTarget("n3", "n3", 5432, 1, False)
COPY = "copy t from stdin"
NOTIFICATION = m.message(m.NOTIFICATION, b"\0\0\0\1jobs\0\0")
SHUTDOWN = m.fatal("57P01", "the proxy is shutting down")
FLUSH = m.message(m.FLUSH)
SYNC = m.SYNC_MESSAGE
TERMINATED = m.fatal("57P01", "terminating connection due to administrator command").encode()

_START_S = 1000.0
"""The proxy uses a monotonic time of 0 for "never"."""
_PARAMETERS = {"x": "y", "server_encoding": "UTF8", "standard_conforming_strings": "on"}
_SETTINGS = {
    pooling: ProxySettings.model_validate(
        {
            "proxy": ListenerSettings(
                users_file=Path("unused"), write_port=1, read_port=2, pool_mode=pooling, default_pool_size=POOL_SIZE
            ),
            "dcs": DcsSettings(endpoints=("http://127.0.0.1:1",)),
            "timeouts": {"hold_timeout_ms": HOLD_TIMEOUT_S * 1000},
        }
    )
    for pooling in cast(tuple[Any, ...], ("session", "transaction"))
}
Requests = list[str | bytes]
"""Simple queries, and encoded messages."""


def in_modes(*modes: str) -> pytest.MarkDecorator:
    """Run a test with a `proxy` for each mode, which may have the words "pooled", "general" and "read-only"."""
    return pytest.mark.parametrize("proxy", modes, indirect=True)


pooled = in_modes("pooled")
in_both_pool_modes = in_modes("dedicated", "pooled")
on_both_paths = in_modes("fast", "general")
pooled_on_both_paths = in_modes("pooled fast", "pooled general")
on_general_path = in_modes("general", "pooled general")
in_all_modes = in_modes("fast", "general", "pooled fast", "pooled general")


def parse(sql: str, name: str = "") -> bytes:
    return m.parse(name.encode(), sql.encode() + bytes(3))


def bind(name: str = "", portal: str = "") -> bytes:
    return m.message(m.BIND, f"{portal}\0{name}\0".encode() + bytes(6))


def execute(portal: str = "", max_rows: int = 0) -> bytes:
    return m.message(m.EXECUTE, f"{portal}\0".encode() + max_rows.to_bytes(4))


def call(name: str = "") -> bytes:
    """Return the batch that runs a prepared statement."""
    return bind(name) + execute() + SYNC


def extended(sql: str, name: str = "") -> bytes:
    return parse(sql, name) + call(name)


def encode(request: str | bytes) -> bytes:
    return m.query(request) if isinstance(request, str) else request


def summarize(output: bytes) -> list[str]:
    """Return a word for each command tag, transaction status, error, notice, notification and parameter."""
    words = []
    start = 0
    while start < len(output):
        kind = output[start]
        end = start + 1 + int.from_bytes(output[start + 1 : start + 5])
        body = output[start + 5 : end]
        start = end
        if end > len(output):
            words.append("truncated")
        elif kind in (m.COMMAND_COMPLETE, m.READY_FOR_QUERY):
            words.append(body.rstrip(b"\0").split()[0].decode())
        elif kind in (m.ERROR, m.NOTICE):
            report = m.read_error_report(body)
            words.append(f"{report.severity}:{report.sqlstate}")
        elif kind == m.PARAMETER_STATUS:
            words.append("=".join(m.read_parameter_status(body)))
        elif kind == m.NOTIFICATION:
            words.append("notification")
    return words


class Wire:
    """A connection, which the proxy takes for a `socket.socket`."""

    family = socket.AF_UNIX

    def __init__(self, proxy: ScriptedProxy, protocol: StreamProtocol, received: bytearray) -> None:
        self.received = received
        """Everything that the proxy has sent to the peer."""
        self.unread = bytearray()
        """What the peer has sent, and the proxy has not read."""
        self.is_stalled = False
        """True while the peer accepts no data."""
        self.has_ended = False
        self.is_closed = False
        self.mask = 0
        self._proxy = proxy
        self._descriptor = len(proxy.wires)
        proxy.wires.append(self)
        self.socket = SocketTransport(cast(Any, proxy), cast(Any, self), protocol, WRITE_BUFFER_BYTES).socket

    def fileno(self) -> int:
        return self._descriptor

    def setsockopt(self, *arguments: object) -> None: ...

    def getpeername(self) -> tuple[str, int]:
        return "127.0.0.1", self._descriptor

    def close(self) -> None:
        self.is_closed = True

    def read(self) -> bytes:
        data = bytes(self.unread[: syscalls.READ_BYTES])
        del self.unread[: len(data)]
        return data

    def write(self, data: bytes) -> int:
        if self.is_stalled:
            return 0
        self.received += data
        self._proxy.wake()
        return len(data)

    def poll(self) -> None:
        events = self.mask & ((IN if self.unread or self.has_ended else 0) | (0 if self.is_stalled else OUT))
        if events:
            self.socket.on_ready(events)
            self._proxy.wake()


class Server(Backend):
    """A backend. It executes each message on arrival, and responds at once unless it is blocked."""

    def __init__(self, proxy: ScriptedProxy, target: ServerTarget) -> None:
        super().__init__(target, Sink(cast(Any, Wire)), _PARAMETERS)
        self.wire = Wire(proxy, self.connection, self.sink.written)
        self.is_blocked = False
        self.executed: list[str] = []
        """The statements, apart from commit tokens and those that the proxy marks as its own."""
        self._proxy = proxy
        self._sqlstate = b"22012"

    def poll(self) -> None:
        new = self.wire.received[self._read_offset :]
        if new and self._proxy.block_at is not None and self._proxy.block_at.encode() in new:
            self.is_blocked = True
        self.listen()
        if not (self.is_blocked or self.wire.has_ended):
            self.wire.unread += self.pending
            self.pending.clear()

    def send(self, data: bytes) -> None:
        self.wire.unread += data
        self._proxy.settle()

    def answer_part(self, end: int | bytes) -> None:
        """Send the pending response up to an offset, or up to the end of the given bytes."""
        data = bytes(self.pending[: end if isinstance(end, int) else self.pending.index(end) + len(end)])
        del self.pending[: len(data)]
        self.send(data)

    def end(self, last_output: bytes = b"") -> None:
        """Close the connection, without the pending response."""
        self.wire.has_ended = True
        self.send(last_output)

    def _queue_response(self, data: bytes) -> None:
        super()._queue_response(data.replace(b"C22012", b"C" + self._sqlstate))

    def _run(self, sql: bytes) -> bytes:
        text = sql.decode()
        node = self.connection.target.node
        if "pg_logical_emit_message" in text:
            return super()._run(sql)
        if raised := re.search(r"RAISE EXCEPTION.*'(\d\w{4})'", text, re.DOTALL):
            return self._raise(raised[1])
        if "/* holdfast */" in text:
            rows = next((rows for part, rows in self._proxy.own_results.items() if part in text), [])
            return b"".join(map(_encode_row, rows)) + m.message(m.COMMAND_COMPLETE, b"SET\0")
        self.executed.append(text)
        self._proxy.executed.append(f"{node}: {text}")
        if sqlstate := self._proxy.failures.get((node, text)):
            return self._raise(sqlstate)
        self._sqlstate = b"22012"
        if text.startswith("rollback to"):
            if f"savepoint {text.split()[-1]}" not in self.executed:
                return self._raise("3B001")
            self._status = m.IN_TRANSACTION
        output = super()._run(sql)
        if not text.startswith("set x"):
            output = output.removeprefix(m.parameter_status("x", "changed"))
        return self._proxy.alter_output(output)

    def _raise(self, sqlstate: str) -> bytes:
        self._sqlstate = sqlstate.encode()
        return super()._run(FAILURE.encode())


def _encode_row(values: list[bytes]) -> bytes:
    return m.message(m.DATA_ROW, len(values).to_bytes(2) + b"".join(len(v).to_bytes(4) + v for v in values))


class Client:
    """A client that has logged in. Its methods return what it has received since the last call, in words."""

    def __init__(self, proxy: ScriptedProxy, login: StartupMessage) -> None:
        self._proxy = proxy
        context = SimpleNamespace(login_throttle=LoginThrottle(), register_session=id, remove_client=id)
        self.protocol = ProxyClient(cast(Any, context), proxy.endpoint)
        self.protocol._task = cast(Any, "no login")
        self.wire = Wire(proxy, self.protocol, bytearray())
        self.session = create_session(self.protocol, proxy.endpoint, login, 7, b"key!", UNKNOWN_ROLE_VERSION)
        self.fallback_count = 0
        """The number of batches that have begun on the fast path, and ended on the general one."""
        self._seen_count = 0

    @property
    def server(self) -> Server:
        """The server to which the session is attached."""
        (server,) = (server for server in self._proxy.servers if server.connection is self.session.server)
        return server

    def read(self) -> str:
        self._proxy.settle()
        words = summarize(bytes(self.wire.received))
        if self.wire.is_closed:
            words.append("closed")
        elif words[-1:] == ["truncated"]:
            words.pop()
        new = words[self._seen_count :]
        self._seen_count = len(words)
        return " ".join(new)

    def run(self, *requests: str | bytes) -> str:
        """Send each request after the proxy and the servers have done all that they can."""
        for request in requests:
            self.wire.unread += encode(request)
            self._proxy.settle()
        return self.read()

    def start(self, *requests: str | bytes) -> str:
        """Run the requests, but block each server that receives a part of the last one."""
        earlier = self.run(*requests[:-1])
        self._proxy.block_at = ""
        last = self.run(requests[-1])
        self._proxy.block_at = None
        return f"{earlier} {last}".strip()

    def cancel(self) -> ServerConnection | None:
        server = self.session.cancel()
        self._proxy.settle()
        return server

    def end_input(self) -> str:
        self.wire.has_ended = True
        return self.read()

    def disconnect(self) -> None:
        self.protocol.abort()
        self._proxy.settle()


class _Routing(Routing):
    def _build_primary_target(self, state: ClusterState, member: Member | None) -> ServerTarget | None:
        return None if member is None else ServerTarget(member.node, member.node, 5432, state.epoch, True)


class ScriptedProxy:
    """The port, and the reactor of its sockets. n1 is the first primary, and n2 its successor."""

    def __init__(self, mode: str, monkeypatch: pytest.MonkeyPatch) -> None:
        self.loop = SimulatedLoop()  # type: ignore[abstract]
        self.wires: list[Wire] = []
        self.clients: list[Client] = []
        self.servers: list[Server] = []
        self.executed: list[str] = []
        """`Server.executed` of all servers, as "node: statement"."""
        self.block_at: str | None = None
        """A server that receives this text is blocked until `answer`."""
        self.failures: dict[tuple[str, str], str] = {}
        """The SQLSTATE with which a node answers a statement."""
        self.alter_output: Callable[[bytes], bytes] = bytes
        self.own_results: dict[str, list[list[bytes]]] = {}
        """The rows for the proxy's own queries that contain a text."""
        self.login_errors: dict[str, Exception] = {}
        self.login_s = 0.0
        self.clock_read_s = 0.0
        """The time that passes whenever the proxy reads the clock, as on a busy host."""
        self.checks_state = False
        """True if the session's state is read after each transaction on the general path."""
        self.effect = Effect.READS
        """The result of each catalog check."""
        self.outcome = TransactionOutcome.ABORTED
        """The result of each lookup, which waits for a running primary."""
        self.lookups: list[CommitToken] = []
        self.verifications: list[Callable[[bool], None]] | None = None
        """If it is a list, it collects the receivers of the results of commit verifications. Otherwise all succeed."""
        self.standby: ReadReplica | None = None
        self.canceled: list[ServerConnection] = []
        self._is_polling = False
        self._replace_environment(monkeypatch)
        if "general" in mode:
            monkeypatch.setattr(FastPath, "_check_fast_path_ready", lambda path: False)
        self.wait(_START_S)
        kind = EndpointKind.READ if "read-only" in mode else EndpointKind.WRITE
        settings = _SETTINGS["transaction" if "pooled" in mode else "session"]
        self.routing = _Routing("main")
        self.endpoint = Endpoint(kind, cast(Any, self), self.routing, UserRegistry.parse(""), settings)
        self.limiter = self.endpoint.admission.limiter
        self.stats = self.endpoint.databases.get("app").stats
        self._replace_agents()
        for source in (kind, f"standby {STANDBY.node}"):
            catalog = self.endpoint.databases.get_catalog("app", source)
            catalog.due_s = catalog.budget_available_s = math.inf
            catalog.is_loaded = True
        self.catalog = self.endpoint.databases.get_catalog("app", kind)
        self.promote("n1", 1)

    def _replace_environment(self, monkeypatch: pytest.MonkeyPatch) -> None:
        async def do_nothing(*arguments: object) -> None: ...

        async def fetch_no_defaults(server: ServerConnection) -> frozenset[Any]:
            return frozenset()

        def check_state(check: StateCheck, *arguments: object) -> InspectionSteps:
            if self.checks_state:
                yield m.query(STATE_QUERY), lambda row: None
            check._links.current.activity.clear()

        def fall_back(path: FastPath, original: Callable[[FastPath], None] = FastPath.fall_back) -> None:
            for client in self.clients:
                client.fallback_count += client.session.fast_path is path and path.has_batch
            original(path)

        async def cancel(endpoint: Endpoint, server: ServerConnection) -> None:
            self.canceled.append(server)

        monkeypatch.setattr(time, "monotonic", self._read_clock)
        monkeypatch.setattr(time, "time", lambda: 1_000_000 + self.loop.time())
        monkeypatch.setattr(syscalls, "monotonic", self._read_clock)
        monkeypatch.setattr(syscalls, "send", lambda descriptor, data: self.wires[descriptor].write(data))
        monkeypatch.setattr(syscalls, "receive", lambda descriptor: self.wires[descriptor].read())
        monkeypatch.setattr(server_connection, "_log_in", self._log_in)
        monkeypatch.setattr(Endpoint, "cancel", cancel)
        monkeypatch.setattr(FastPath, "fall_back", fall_back)
        monkeypatch.setattr(ServerConnection, "check", do_nothing)
        monkeypatch.setattr(ServerConnection, "identify_role", do_nothing)
        monkeypatch.setattr(ServerConnection, "fetch_role_defaults", fetch_no_defaults)
        monkeypatch.setattr(StateCheck, "_check_state", check_state)

    def _replace_agents(self) -> None:
        async def rate(*arguments: object) -> Effect:
            return self.effect

        async def resolve_outcome(token: CommitToken, timeout_ms: int) -> TransactionOutcome:
            self.lookups.append(token)
            while (primary := self.routing.get_primary()) is None or primary.node in self.login_errors:
                await self.routing.wait_changed()
            return self.outcome

        def verify(server: object, requirement: object, timeout_ms: int, on_result: Callable[[bool], None]) -> bool:
            if self.verifications is None:
                self.loop.call_soon(on_result, True)
            else:
                self.verifications.append(on_result)
            return True

        endpoint = self.endpoint
        vars(endpoint.replays.effects).update(rate=rate)
        vars(endpoint.commit_tracker).update(resolve_outcome=resolve_outcome, is_enabled=True)
        vars(endpoint.commit_verifier).update(verify=verify)
        vars(endpoint.replicas).update(set_sampler_login=lambda user, database: None)

    def _read_clock(self) -> float:
        self.loop._now += self.clock_read_s
        return self.loop.time()

    async def _log_in(
        self, reactor: object, target: ServerTarget, parameters: dict[str, str], *arguments: object
    ) -> ServerConnection:
        if self.login_s:
            await asyncio.sleep(self.login_s)
        if target.node in self.login_errors:
            raise self.login_errors[target.node]
        return self._open_server(target, parameters)

    def _open_server(self, target: ServerTarget, parameters: dict[str, str]) -> ServerConnection:
        self.servers.append(Server(self, target))
        server = self.servers[-1].connection
        server.user = parameters["user"]
        server.database = parameters["database"]
        server.default_isolation = b"read committed"
        server.role_defaults = frozenset()
        server.backend_state.application_name = parameters.get("application_name", "")
        server.backend_state.token_argument_count = 3
        return server

    # The reactor and the clock

    def watch_socket(self, descriptor: int, mask: int, sock: Socket) -> None:
        self.wires[descriptor].mask = mask
        self.wake()

    def wake(self) -> None:
        if not self._is_polling:
            self._is_polling = True
            self.loop.call_soon(self._poll)

    def _poll(self) -> None:
        self._is_polling = False
        if self.standby is not None:  # it has always replayed everything
            wal = self.endpoint.replicas.primary
            self.standby.sampler.position = EpochLsn(1, Lsn(100))
            wal.record_sample(wal.begin_sample(), 0.0, self.standby.sampler.position, 0.0)
        for server in self.servers:
            server.poll()
        for wire in self.wires:
            wire.poll()

    def settle(self) -> None:
        """Let everything happen that takes no time."""
        self.wait(0)

    def wait(self, duration_s: float) -> None:
        self.wake()
        self.loop.run_until(self.loop.time() + duration_s)
        asyncio._set_running_loop(self.loop)  # for the methods that a test calls

    def complete[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        task = self.loop.create_task(coroutine)
        self.settle()
        return task.result()

    # Clients and servers

    def connect(self, *, is_survivable: bool = False, **parameters: str) -> Client:
        """Log in. With session pooling, the client gets a server."""
        parameters = {"user": "app", "database": "app", **parameters}
        if is_survivable:
            parameters["holdfast.survivable_errors"] = "on"
        client = Client(self, StartupMessage(0, parameters, ()))
        session = client.session
        server = self.complete(self.endpoint.acquire(session.links)) if session.pool is None else None
        client.protocol._activate_session(session, server, _PARAMETERS)
        self.clients.append(client)
        return client

    def connect_routed(self, *, is_survivable: bool = False) -> Client:
        """Log in with ``route=auto``, and add an idle connection to the pool of a standby."""
        replicas = self.endpoint.replicas
        if self.standby is None:
            self.standby = ReadReplica(replicas, STANDBY)
            self.standby.sampler.target = STANDBY
            self.standby.sampler.connected_tick = next(replicas.ticks)
            self.standby.lag_state = StandbyEligibility(is_eligible=True, lag_ms=0.0, was_evaluated=True)
            replicas._members.append(self.standby)
        client = self.connect(is_survivable=is_survivable, **{"holdfast.route": "auto"})
        server = self._open_server(STANDBY, client.session.login.parameters)
        pool = self.standby.pools.get_pool(client.session.links.pool_key)
        pool.open_count += 1
        self.standby.pools._open_ticks[server] = next(replicas.ticks), next(replicas.ticks)
        self.standby.sampler.confirmed_tick = next(replicas.ticks)
        pool.add_connection(server)
        pool.put(server)
        client.run(INSERT)  # a new session counts as having written until a response has ended
        self.executed.clear()
        return client

    def occupy(self, count: int) -> list[Client]:
        """Open transactions, each of which has an admission permit and a connection."""
        clients = [self.connect() for _ in range(count)]
        for client in clients:
            assert client.run("begin") == "BEGIN T"
        self.executed.clear()
        return clients

    def answer(self) -> None:
        """Let all blocked servers respond."""
        self.block_at = None
        for server in self.servers:
            server.is_blocked = False
        self.settle()

    def list_open_servers(self) -> list[Server]:
        return [server for server in self.servers if not server.wire.is_closed]

    def take_executed(self) -> list[str]:
        executed = self.executed
        self.executed = []
        return executed

    # The cluster and the operator

    def reroute(self) -> None:
        self.routing.notify_changed()
        for client in self.clients:
            client.session.reroute()
        self.endpoint.orphans.reroute(self.endpoint.get_drop_reason)
        self.endpoint.pools.reroute()
        self.settle()

    def change_state(self, **changes: Any) -> None:
        assert self.routing.cluster_state is not None
        self.routing.cluster_state = replace(self.routing.cluster_state, **changes)
        self.reroute()

    def crash(self, node: str = "n1", last_output: bytes = b"") -> None:
        self.login_errors[node] = ServerUnavailableError("connection refused")
        for server in self.servers:
            if server.connection.target.node == node:
                server.wire.unread += last_output
                server.wire.has_ended = True
        self.settle()

    def promote(self, node: str = "n2", epoch: int = 2, *, num_sync: int = 1) -> None:
        self.login_errors.pop(node, None)
        leader = LeaderConfiguration(member(node), epoch, Quorum(frozenset((member("n3"),)), num_sync))
        voters = ("n1", "n2", "n3")
        self.routing.cluster_state = ClusterState(
            "main", "c" * 32, "1", epoch, EpochPhase.SERVING, None, voters, leader
        )
        self.reroute()

    def fail_over(self) -> None:
        """Crash n1, and promote n2 a second later. Forget what has been executed before."""
        self.executed.clear()
        self.crash()
        self.wait(1)
        self.promote()

    def announce_switchover(self) -> None:
        self.change_state(switchover_target="n2")

    def set_lease(self, *, is_valid: bool) -> None:
        self.endpoint.lease_deadline.expires_s = math.inf if is_valid else 0
        self.reroute()

    def set_policy(self, **changes: Any) -> None:
        policy = self.routing.policy.with_changes(
            {name: () if value == "" else value for name, value in changes.items()}
        )
        self.routing.policy = policy
        self.endpoint.admission.apply_policy(policy)
        self.endpoint.stale_cache.apply_policy(policy)
        for client in self.clients:
            client.session.apply_replay_policy()
        self.settle()

    def close_admission(self) -> None:
        self.limiter.limit = 0

    def open_admission(self) -> None:
        self.limiter.limit = None
        self.endpoint.admission._poll()
        self.settle()

    def expire_admission_waits(self) -> None:
        self.wait(self.endpoint.admission.queue_timeout_ms("normal") / 1000 + 1)
        self.endpoint.admission._poll()
        self.settle()

    def quarantine(self, sql: str, state: QuarantineState = QuarantineState.REFUSED) -> None:
        key, text = fingerprint(sql.encode())
        self.endpoint.quarantine.replace_queries([QuarantinedQuery(key, text, (1,), state, "", 1, 1, 0)])

    def hold(self) -> None:
        """Hold new transactions, as for a command."""
        self.endpoint.databases.holds.requests["key"] = HoldRequest(1, "a test", None, None, 1000, 1000)
        self._apply_holds()

    def release_hold(self) -> None:
        self.endpoint.databases.holds.release("key")
        self._apply_holds()

    def _apply_holds(self) -> None:
        for client in self.clients:
            client.session.apply_holds()
        self.settle()

    def count(self) -> dict[str, int]:
        """Return the nonzero counters of failed statements, and the results of replays."""
        counts: dict[str, Any] = {**self.endpoint.counters.status()}
        counts |= {result.value: count for result, count in self.endpoint.replays.results.items()}
        return {
            name: count
            for name, count in counts.items()
            if count and not name.startswith(("servers", "classes", "statements_held"))
        }

    def list_commit_responses(self) -> list[str]:
        """Return what the proxy has recorded about the clients of interrupted commits."""
        return [response.value for _, response in self.endpoint.interrupted_commits._pending]

    def list_leaks(self) -> list[str]:
        """End all sessions, and return what remains of them."""
        for client in self.clients:
            client.disconnect()
        for wire in self.wires:
            wire.is_stalled = False
        self.answer()
        endpoint = self.endpoint
        idle = [server for pool in endpoint.pools for server in pool.idle]
        if self.standby is not None:
            idle += self.standby.pools.list_idle()
            self.standby.sampler.close()
        self.settle()
        remains = {
            "admission permits": self.limiter.in_flight or self.limiter.waiting,
            "running statements": endpoint.throttle.counter.running_count,
            "quarantine permits": any(query["in_flight"] for query in endpoint.quarantine.status()),
            "held statements": endpoint.held_count,
            "orphans": len(endpoint.orphans),
            "replay memory": endpoint.replays.memory.used_bytes,
            "early logins": endpoint._early_logins,
            "pool slots": any(pool.waiting_count or pool.open_count != len(pool.idle) for pool in endpoint.pools),
            "connections": any(server.connection not in idle for server in self.list_open_servers()),
            "open transactions": any(server._status != m.IDLE for server in self.list_open_servers()),
            "standby reads": self.standby is not None and self.standby.active_reads,
        }
        leaks = [name for name, amount in remains.items() if amount]
        return leaks + [repr(task) for task in self.loop._tasks if not task.done() or task._log_traceback]


@pytest.fixture
def proxy(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[ScriptedProxy]:
    """Yield a port with session pooling, unless the test is marked with `in_modes`. No session may leave anything."""
    try:
        scripted = ScriptedProxy(getattr(request, "param", ""), monkeypatch)
        yield scripted
        leaks = scripted.list_leaks()
        assert not leaks, leaks
    finally:
        monkeypatch.undo()  # also those of the test, which may replace ours
        asyncio._set_running_loop(None)
