"""Execution of the holds that commands request through the DCS. See docs/internals/procedures.md."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection, Iterable
from contextlib import suppress

import structlog

from holdfast.core.config.timeouts import DrainTimeouts, ProcedureTimeouts
from holdfast.core.model.dcs_keys import DcsKeys, split_scope
from holdfast.core.model.drain import SHORT_WORK_MS
from holdfast.core.model.errors import DcsUnavailableError, StoredStateError
from holdfast.core.model.hold import HoldAcknowledgement, HoldRequest
from holdfast.dcs.interface import Dcs, DcsEntry, DcsLease, KeyDeleted, KeyPut, WatchEvent, WatchResync
from holdfast.proxy.endpoint.endpoint import Endpoint
from holdfast.proxy.pool.active_holds import matches_session
from holdfast.proxy.pool.server_connection import open_backends
from holdfast.proxy.session.listen import list_fatal_pins
from holdfast.proxy.session.session import Session
from holdfast.system.clock import monotonic_ms
from holdfast.system.tasks import cancel_and_wait
from holdfast.system.waiting import Wait

log = structlog.get_logger(__name__)

_TIMEOUTS = ProcedureTimeouts()


class _ReplaySelector:
    """The choice of the transactions that a hold stops for a replay. A replay can fail, so most are awaited first."""

    def __init__(self, request: HoldRequest) -> None:
        self._request = request
        self._pids = set(request.replay_pids or ())
        self._started_ms = monotonic_ms()
        self._next_attempt_ms = 0

    async def stop_replayable(self, sessions: Iterable[Session]) -> None:
        if self._request.replay_pids is None or monotonic_ms() < self._next_attempt_ms:
            return
        for session in filter(self._is_due, sessions):
            session.move.awaits_replay = await session.move.can_replay()
        self._next_attempt_ms = monotonic_ms() + DrainTimeouts().sample_interval_ms

    def _is_due(self, session: Session) -> bool:
        record = session.exchange.record
        if session.server is None or record is None or session.move.awaits_replay:
            return False
        # A few more statements would rule out the replay. A short transaction is more likely to end first.
        if record.is_half_full(started_before_s=time.monotonic() - SHORT_WORK_MS / 1000):
            return True
        held_ms = monotonic_ms() - self._started_ms
        return session.server.process_id in self._pids or held_ms >= (self._request.report_after_ms or 0)


class HoldExecutor:
    """The proxy's side of `hold_clients`. ``name`` is that of the process's read lease."""

    def __init__(self, name: str, dcs: Dcs, keys: DcsKeys, endpoint: Endpoint, sessions: Collection[Session]) -> None:
        self._name = name
        self._dcs = dcs
        self._keys = keys
        self._endpoint = endpoint
        self._sessions = sessions
        self._holds = endpoint.databases.holds
        self._is_withdrawn: dict[str, asyncio.Event] = {}
        self.unanswered: set[str] = set()
        """The keys of the requests whose commands wait for this process."""
        self._tasks: set[asyncio.Task[None]] = set()

    def apply(self, change: WatchEvent) -> None:
        match change:
            case KeyPut(entry):
                self._begin(entry)
            case KeyDeleted(key) if key in self._is_withdrawn:
                self._withdraw(key)
            case WatchResync(snapshot):
                for key in self._is_withdrawn.keys() - {entry.key for entry in snapshot.entries}:
                    self._withdraw(key)
                for entry in snapshot.entries:
                    self._begin(entry)

    def follow_routing(self) -> None:
        """End the holds that a switchover or a failover has superseded. Their requester may have failed."""
        routing = self._endpoint.routing
        for key, request in list(self._holds.requests.items()):
            if request.epoch is not None and (routing.epoch > request.epoch or routing.is_switchover_pending()):
                if request.replay_pids is not None and routing.epoch == request.epoch:
                    for session in list(self._sessions):
                        session.move.release_transaction()
                self._release(key, "the primary is changing")

    async def close(self) -> None:
        await cancel_and_wait(*self._tasks)

    def _begin(self, entry: DcsEntry) -> None:
        key = entry.key
        if not key.startswith(self._keys.holds) or key in self._is_withdrawn:
            return
        try:
            request = HoldRequest.from_json(entry.value)
        except StoredStateError as error:
            log.error("dcs.unreadable", key=key, error=str(error))
            return
        log.info("hold.started", reason=request.reason, database=request.database)
        self._holds.requests[key] = request
        if request.reprepare:
            self._holds.result_changes[key] = request
        self._update_sessions()
        self._is_withdrawn[key] = asyncio.Event()
        self.unanswered.add(key)
        task = asyncio.create_task(self._serve(key, request, self._is_withdrawn[key]))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _withdraw(self, key: str) -> None:
        self._is_withdrawn.pop(key).set()
        self._release(key, "the command has ended it")

    def _release(self, key: str, cause: str) -> None:
        if key in self._holds.requests:
            log.info("hold.released", reason=self._holds.requests[key].reason, cause=cause)
            self._holds.release(key)
            self._update_sessions()

    def _update_sessions(self) -> None:
        for session in list(self._sessions):
            session.apply_holds()

    async def _serve(self, key: str, request: HoldRequest, is_withdrawn: asyncio.Event) -> None:
        # The timer does not depend on the DCS, which may be the reason why the command has not ended the hold.
        loop = asyncio.get_running_loop()
        timer = loop.call_later(request.max_duration_ms / 1000, self._release, key, "it has expired")
        try:
            replays = _ReplaySelector(request)
            blockers = await self._drain(key, request, request.report_after_ms or request.drain_timeout_ms, replays)
            if blockers and request.report_after_ms:
                await self._acknowledge(request, blockers)
                blockers = await self._drain(key, request, request.drain_timeout_ms - request.report_after_ms, replays)
            if blockers:
                self._release(key, "transactions are still open")
            await self._acknowledge(request, blockers)
            self.unanswered.discard(key)
            await is_withdrawn.wait()
            if request.reprepare:
                await self._wait_for_standbys()
                self._update_sessions()
        finally:
            timer.cancel()
            self._holds.result_changes.pop(key, None)

    async def _list_replayable(self, request: HoldRequest) -> tuple[int, ...]:
        """Return `HoldAcknowledgement.replayable_pids`. A survey only asks, and stops no session."""
        if request.replay_pids is None:
            return ()
        surveyed = set(request.replay_pids if request.surveyed_node is not None else ())
        pids = []
        for session in list(self._sessions):
            server = session.server
            if server is None or session.endpoint is not self._endpoint:
                continue
            if session.move.awaits_replay or (server.process_id in surveyed and await session.move.can_replay()):
                pids.append(server.process_id)
        return tuple(pids)

    async def _acknowledge(self, request: HoldRequest, blockers: list[str]) -> None:
        lease = DcsLease(request.lease_id, 0)  # so that the acknowledgement is deleted with the request
        backends = None if request.surveyed_node is None else self._survey(request.surveyed_node)
        answer = HoldAcknowledgement(
            tuple(sorted(set(blockers))[:5]), backends, await self._list_replayable(request)
        ).to_json()
        with suppress(DcsUnavailableError):
            if split_scope(self._name)[0]:  # etcd would refuse a lease that has the answers of other proxies
                lease = await self._dcs.grant_lease(request.max_duration_ms // 1000 + 1)
            await self._dcs.put(self._keys.hold_acknowledgement(request.lease_id, self._name), answer, lease)

    async def _drain(self, key: str, request: HoldRequest, timeout_ms: int, replays: _ReplaySelector) -> list[str]:
        """Wait for the open transactions, and describe those that remain."""
        wait = Wait.fixed(timeout_ms / 1000, poll_s=DrainTimeouts().hold_poll_s)
        sessions = [s for s in self._sessions if s.endpoint is self._endpoint and matches_session(request, s.login)]
        while True:
            await replays.stop_replayable(sessions)
            sessions = [session for session in sessions if _is_unfinished(session, request)]
            orphans = [s for s in self._endpoint.orphans.list_servers() if request.database in (None, s.database)]
            if not (sessions or orphans) or wait.has_expired() or key not in self._holds.requests:
                disconnected = [f"a disconnected client (backend {server.process_id})" for server in orphans]
                return [*map(_describe_session, sessions), *disconnected]
            await wait.pause()

    def _survey(self, node: str) -> dict[int, tuple[str, ...]] | None:
        """Return `HoldAcknowledgement.backends`, or None if the node is unknown."""
        address = self._endpoint.routing.get_server_address(node)
        if address is None:
            return None
        backends: dict[int, tuple[str, ...]] = dict.fromkeys(open_backends.get(address, {}).values(), ())
        for session in list(self._sessions):
            session.move.end_idle_batch()  # the server shows it as a running transaction
            if session.server is not None and session.server.target.node == node:
                backends[session.server.process_id] = tuple(list_fatal_pins(session.exchange, session.links))
        return backends

    async def _wait_for_standbys(self) -> None:
        """Wait until the standbys that serve reads have replayed the WAL that the primary has now."""
        replicas = self._endpoint.replicas
        mark = replicas.mark_write()
        with suppress(TimeoutError):
            async with asyncio.timeout(_TIMEOUTS.standby_replay_timeout_ms / 1000):
                while not replicas.is_replayed_by_all(mark):
                    await replicas.wait_for_sample()


def _is_unfinished(session: Session, request: HoldRequest) -> bool:
    if request.epoch is not None:  # the primary is about to stop
        return not (session.move.awaits_replay or session.move.prepare())
    if request.database is None:  # not a migration, which may change a result between its Describe and its Bind
        session.move.end_idle_batch()
    return session.has_open_transaction()


def _describe_session(session: Session) -> str:
    login = session.login
    application = login.parameters.get("application_name") or "an application without a name"
    backend = "" if session.server is None else f", backend {session.server.process_id}"
    backlog = ", not reading its results" if session.links.is_client_backlogged else ""
    return f"{application} (user {login.user}{backend}{backlog})"
