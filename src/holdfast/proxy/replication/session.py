"""A replication connection: one client and one walsender on the primary, which end together."""

from __future__ import annotations

import asyncio
import hmac
import time
from collections.abc import Iterator
from dataclasses import replace
from typing import Final

import structlog

from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.config.traffic_classes import DEFAULT_CLASS
from holdfast.core.model.errors import ProtocolViolationError
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.proxy_status import ReplicationStatus
from holdfast.core.model.region import REGION_APPLICATION_NAME
from holdfast.core.model.replication_progress import QuorumProgress
from holdfast.core.model.role_version import RoleVersion
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.frames import HEADER_BYTES, FrameDecoder
from holdfast.core.pgwire.replication import (
    ReplicationMode,
    build_keepalive,
    get_replication_mode,
    read_logical_slot_name,
    read_logical_start_lsn,
)
from holdfast.core.pgwire.startup import StartupMessage
from holdfast.proxy.endpoint.endpoint import Endpoint
from holdfast.proxy.net.limits import REPLICATION_HELD_BYTES_MAX
from holdfast.proxy.pool.server_connection import ServerConnection, ServerRefusedError
from holdfast.proxy.protocol.session_state import ReplayStep
from holdfast.proxy.replication.output_queue import OutputQueue
from holdfast.proxy.replication.sampler import QuorumLsnError, QuorumLsnSampler
from holdfast.proxy.session.client_connection import ClientConnection
from holdfast.system import schedule
from holdfast.system.tasks import cancel_and_wait
from holdfast.system.waiting import Wait

log = structlog.get_logger(__name__)

_RESUME_HINT: Final = "Connect again, and resume from the last stored position."
_ASYNCHRONOUS_WARNING: Final = m.ErrorReport(
    "WARNING",
    "01000",
    "replication to the standbys is asynchronous",
    "A failover can discard changes that this connection has received.",
    "Run `holdfast status`. The guarantee needs a synchronous standby, which durability=strict enforces.",
)
_NO_QUORUM_ERROR: Final = m.fatal(
    "57P03",
    "cannot accept a replication connection because the synchronous standbys are not confirming WAL",
    hint="Run `holdfast status`, and connect again.",
)
_STANDBY_REGION_ERROR: Final = m.fatal(
    "57P03", "a standby region does not accept physical replication connections", hint="Connect to the other region."
)
"""Otherwise the relay of a region that has just been promoted could stream from its own primary."""


class _WalsenderRequester:
    """The `ServerRequester` of a replication login, which has no pool and no state to restore."""

    server = pool = None
    traffic_class = DEFAULT_CLASS
    routes_reads = False

    def __init__(self, login: StartupMessage) -> None:
        self.server_parameters = login.parameters

    def accept_role(self, version: RoleVersion) -> None: ...

    def get_replay_steps(self, server: ServerConnection) -> list[ReplayStep]:
        return []

    def mark_stale(self, names: set[bytes]) -> None: ...

    def on_hold_started(self) -> None: ...


class ReplicationSessions:
    """The replication connections of the read-write port."""

    def __init__(self, endpoint: Endpoint) -> None:
        self.endpoint = endpoint
        self.sampler = QuorumLsnSampler(endpoint.routing)
        self._tasks: dict[ReplicationSession, asyncio.Task[None]] = {}

    def __iter__(self) -> Iterator[ReplicationSession]:
        return iter([session for session in self._tasks if not session.has_ended])

    async def connect(self, login: StartupMessage) -> ServerConnection:
        """Log in to a walsender, and wait until its output can be delivered. Raises as `Endpoint.acquire` does.

        pg_recvlogical and pg_receivewal repeat a failed login, but exit if one of their first queries fails
        (GetConnection in streamutil.c). Any wait that can end in an error must therefore precede the login.
        """
        wait = Wait(self.endpoint.settings.timeouts.hold_timeout_ms / 1000, poll_s=ProxyTimeouts.reconnect_range_s)
        while True:
            server = await self._log_in(login)
            try:
                if await self._wait_until_deliverable(server, wait):
                    break
            except BaseException:
                server.close()
                raise
            server.close()
        state = self.endpoint.routing.primary_state
        if state is not None and state.committed.quorum.num_sync == 0:
            server.login_notices += _ASYNCHRONOUS_WARNING.encode(m.NOTICE)
        return server

    async def _log_in(self, login: StartupMessage) -> ServerConnection:
        routing = self.endpoint.routing
        is_physical = get_replication_mode(login.parameters) is ReplicationMode.PHYSICAL
        if is_physical and routing.is_standby_region:
            raise ServerRefusedError(_STANDBY_REGION_ERROR)
        server = await self.endpoint.acquire(_WalsenderRequester(login), is_login=True)
        if is_physical and server.target.is_remote:  # the region was demoted during the wait
            server.close()
            raise ServerRefusedError(_STANDBY_REGION_ERROR)
        return server

    async def _wait_until_deliverable(self, server: ServerConnection, wait: Wait) -> bool:
        """Wait until the quorum has the server's present WAL. Return False if the connection must be replaced.

        Raises `ServerRefusedError` if ``wait`` expires because the quorum LSN does not advance.
        """
        first: QuorumProgress | None = None
        last: QuorumProgress | None = None
        while True:
            try:
                progress = await self.sample(server)
            except QuorumLsnError as error:
                text = "cannot accept a replication connection because the quorum LSN is unknown"
                refusal = m.fatal("57P03", text, detail=str(error), hint=error.hint)
                if error.is_misconfiguration:
                    raise ServerRefusedError(refusal) from None
            else:
                first = first or progress
                if progress.quorum_lsn >= first.flush_lsn:
                    return self._is_current(server)
                if last is not None and progress.quorum_lsn > last.quorum_lsn:
                    wait.restart()
                last = progress
                refusal = _NO_QUORUM_ERROR
            if not await wait.pause():
                raise ServerRefusedError(refusal)
            if not self._is_current(server):
                return False

    def _is_current(self, server: ServerConnection) -> bool:
        if not server.is_open or self.endpoint.routing.is_switchover_pending():
            return False
        return self.endpoint.get_drop_reason(server) is None

    async def sample(self, server: ServerConnection, slot: str = "") -> QuorumProgress:
        """Return a new sample that is valid for ``server``, once any ``slot`` is recorded. Raises `QuorumLsnError`."""
        if slot:
            sampler = QuorumLsnSampler(self.endpoint.routing, slot)  # other connections must not wait for the DCS
            try:
                progress = await sampler.sample()
            finally:
                await sampler.close()
        else:
            progress = await self.sampler.sample()
        if progress.epoch != server.target.epoch or self.endpoint.must_withhold(server):
            raise QuorumLsnError(f"{server.target.node} may no longer be the primary.")
        return progress

    def start(self, session: ReplicationSession) -> None:
        task = self._tasks[session] = session.start()
        task.add_done_callback(lambda _: self._tasks.pop(session))

    def reroute(self) -> None:
        """End the connections to a former primary, and to one whose shutdown their walsenders would delay."""
        for session in self:
            if session.continue_through_demotion():
                continue
            reason = self.endpoint.get_drop_reason(session.server)
            if reason is None and (self.endpoint.routing.is_switchover_pending() or session.is_demoting):
                reason = "a switchover has started"
            if reason is not None:
                text = f"terminating replication connection because {reason}"
                session.terminate(m.fatal("57P01", text, hint=_RESUME_HINT))

    def has_cancel_key(self, process_id: int, secret: bytes) -> bool:
        return any(s.process_id == process_id and hmac.compare_digest(s.cancel_key, secret) for s in self)

    async def cancel(self, process_id: int, secret: bytes) -> None:
        """Forward a cancel request if it has the key of a replication connection."""
        for session in self:
            if session.process_id == process_id and hmac.compare_digest(session.cancel_key, secret):
                await self.endpoint.cancel(session.server)

    def status(self) -> ReplicationStatus:
        sessions = list(self)
        now_s = time.monotonic()
        return {
            "connections": len(sessions),
            "held_bytes": sum(session.queue.held_bytes for session in sessions),
            "held_ms": max((1000 * (now_s - (session.waiting_since_s or now_s)) for session in sessions), default=0),
        }

    async def close(self) -> None:
        await cancel_and_wait(*self._tasks.values())
        await self.sampler.close()


class ReplicationSession:
    """Relay between a client and a walsender. The server's output passes through an `OutputQueue`."""

    def __init__(
        self,
        sessions: ReplicationSessions,
        client: ClientConnection,
        server: ServerConnection,
        login: StartupMessage,
        process_id: int,
        cancel_key: bytes,
    ) -> None:
        self._sessions = sessions
        self._endpoint = sessions.endpoint
        self._client = client
        self.server = server
        self.login = login
        self.process_id = process_id
        self.cancel_key = cancel_key
        self.queue = OutputQueue()
        self.has_ended = False
        self.is_demoting = False
        """True if the client is the other region's relay, and waits for the last WAL of a region switchover."""
        self._decoder = FrameDecoder(frozenset((m.COPY_DATA, m.QUERY)), joins_runs=False)
        self._start_lsn = 0
        """Position of a logical START_REPLICATION that waits in ``_deferred`` until it has been checked."""
        self._deferred = b""
        self._pending_slot = ""
        """The logical slot of the current command. Unless it is recorded, a failover would lose it without an alarm."""
        self._is_client_backlogged = self._is_server_backlogged = False
        self._has_work = asyncio.Event()
        self._task: asyncio.Task[None] | None = None

    @property
    def waiting_since_s(self) -> float | None:
        return self.queue.held_since_s

    @property
    def _is_relay(self) -> bool:
        return self.login.parameters.get("application_name") == REGION_APPLICATION_NAME

    def start(self) -> asyncio.Task[None]:
        """Begin to relay, and return the task that runs until the session ends."""
        self.server.attach(self)
        self._task = asyncio.create_task(self._run())
        return self._task

    def continue_through_demotion(self) -> bool:
        """Return whether a region switchover keeps this connection open; deliver the rest once the quorum has it."""
        routing = self._endpoint.routing
        epoch = self.server.target.epoch
        state = routing.cluster_state
        if state is None or state.epoch != epoch or not self._is_relay:
            return False
        if state.is_region_switchover:
            if not self.is_demoting:
                self.is_demoting = True
                self.queue.is_reply_requested = False
                self._update_reading()
            return True
        if not (self.is_demoting and routing.is_demoting):
            return False
        self.server.drop()
        self._deliver(self.queue.release_all())
        if self.queue.fatal_error is None and not self.queue.is_inside_message:
            # The client then disconnects. Closing the socket here could reset it while WAL is still in transit.
            self.on_server_data(m.fatal("57P01", "the region has been demoted").encode())
        return not self.queue.is_inside_message

    def on_client_data(self, data: bytes) -> None:
        try:
            buffer, frames = self._decoder.feed(data)
        except ProtocolViolationError as violation:
            self.terminate(m.fatal("08P01", str(violation)))
            return
        for kind, start, end in frames:
            if kind == m.QUERY:
                query = buffer[start + HEADER_BYTES : end]
                self._pending_slot = read_logical_slot_name(query)
                if (lsn := read_logical_start_lsn(query)) is not None:
                    # 0/0 waits too, because the agent must expect the stream.
                    self._start_lsn = max(self._start_lsn, lsn, 1)
                    self._has_work.set()
            if self._start_lsn:
                self._deferred += buffer[start:end]
            else:
                self.server.write(buffer[start:end])
        self._update_reading()

    def on_server_data(self, data: bytes) -> None:
        try:
            self._deliver(self.queue.receive(data, time.monotonic()))
        except ProtocolViolationError as violation:
            self.server.abort(str(violation))
        if self.queue.held_bytes:
            self._has_work.set()

    def on_client_lost(self) -> None:
        self.terminate(None)

    def on_server_lost(self, server: ServerConnection, reason: str) -> None:
        if self.is_demoting:
            return
        text = f"terminating replication connection because the connection to {server.target.node} was lost"
        report = self.queue.fatal_error or m.fatal("08006", text, detail=reason, hint=_RESUME_HINT)
        self.terminate(None if self.queue.fatal_error and not self.queue.held_bytes else report)

    def on_client_backpressure(self, is_backlogged: bool) -> None:
        self._is_client_backlogged = is_backlogged
        self._update_reading()

    def on_server_backpressure(self, is_backlogged: bool) -> None:
        self._is_server_backlogged = is_backlogged
        self._update_reading()

    def terminate(self, report: m.ErrorReport | None) -> None:
        """Close both connections and discard the held output, without waiting for a client that does not read."""
        if self.has_ended:
            return
        self.has_ended = True
        if self._task is not None:
            self._task.cancel()
        self.server.drop()
        self._client.close(None if self.queue.is_inside_message else report)
        self._client.abort()
        if report is not None:
            user = self.login.user
            discarded_bytes = self.queue.held_bytes
            log.info("replication.terminated", user=user, reason=report.text, discarded_bytes=discarded_bytes)

    def _fail(self, report: m.ErrorReport) -> None:
        """End the running command and the session. libpq's PQexec would report only the disconnection after FATAL."""
        if not (self.queue.delivered.is_streaming or self.queue.is_inside_message):
            self._client.write(replace(report, severity="ERROR").encode() + m.ready_for_query(m.IDLE))
            self._client.close()
        self.terminate(report)

    def _deliver(self, data: bytes) -> None:
        if data:
            self._client.write(data)
        self._update_reading()

    def _update_reading(self) -> None:
        is_full = self._is_client_backlogged or self.queue.held_bytes >= REPLICATION_HELD_BYTES_MAX
        if self.is_demoting and (is_full or self.queue.is_reply_requested):
            self.server.drop()  # the shutdown would wait for a confirmation of the held WAL (WalSndDone in walsender.c)
        self.server.pause_reading(is_full)
        self._client.pause_reading(self._is_server_backlogged or bool(self._start_lsn))

    def _choose_interval_ms(self, backlog_bytes: int) -> int:
        """Return the interval between samples. A long one must neither limit throughput nor delay a switchover."""
        if self._is_relay and not self.is_demoting and backlog_bytes < REPLICATION_HELD_BYTES_MAX // 8:
            return ProxyTimeouts.relay_quorum_lsn_interval_ms
        return ProxyTimeouts.quorum_lsn_interval_ms

    async def _run(self) -> None:
        keepalives = asyncio.create_task(self._send_keepalives())
        backlog_bytes = 0
        try:
            while True:
                await self._has_work.wait()
                await self._sessions.sampler.pace(self._choose_interval_ms(backlog_bytes))
                self.queue.seal()
                start_lsn = self._start_lsn
                progress = await self._sample()
                backlog_bytes = self.queue.held_bytes
                self._deliver(self.queue.release(progress))
                if start_lsn:
                    self._check_start(progress.flush_lsn)
                if not (self.queue.held_bytes or self._start_lsn):
                    self._has_work.clear()
        except QuorumLsnError as error:
            if self.is_demoting:
                await asyncio.Future()  # the server is stopping, and the cluster state decides
            text = "terminating replication connection because the quorum LSN is unknown"
            self._fail(m.fatal("08006", text, detail=str(error), hint=error.hint))
        finally:
            keepalives.cancel()
            self.terminate(None)

    async def _sample(self) -> QuorumProgress:
        """Return a sample of this connection's server. Raises `QuorumLsnError` after ``hold_timeout_ms``."""
        wait = Wait(self._endpoint.settings.timeouts.hold_timeout_ms / 1000, poll_s=ProxyTimeouts.reconnect_range_s)
        slot = self._pending_slot
        if self._start_lsn or self.queue.delivered.is_streaming:  # during a creation, the slot may not exist yet
            self._pending_slot = ""
        while True:
            try:
                return await self._sessions.sample(self.server, slot)
            except QuorumLsnError as error:
                if error.is_permanent or not await wait.pause():
                    raise

    def _check_start(self, flush_lsn: int) -> None:
        """Forward START_REPLICATION, unless the server would silently skip the commits up to its position."""
        if self._start_lsn > flush_lsn + 1:  # some clients resume one byte after their position
            text = f"requested starting point {Lsn(self._start_lsn)} is ahead of the primary's WAL ({Lsn(flush_lsn)})"
            detail = "The client has received changes that a failover discarded, or that came from another cluster."
            hint = "See `holdfast incident lost show`. Create a new slot, and copy the data to the client again."
            self._fail(m.fatal("55000", text, detail=detail, hint=hint))
            return
        self.server.write(self._deferred)
        self._start_lsn = 0
        self._deferred = b""
        self._update_reading()

    async def _send_keepalives(self) -> None:
        """Request replies, which keep both ends from timing out during a hold and show that the client is reading."""
        async for _ in schedule.every(ProxyTimeouts.replication_keepalive_interval_ms / 1000):
            state = self.queue.delivered
            if state.is_streaming and not (self.queue.is_inside_message or self._is_client_backlogged):
                self._client.write(build_keepalive(state.keepalive_lsn, time.time()))
