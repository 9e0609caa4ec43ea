"""The standbys as a proxy sees them: how far each has replayed, whether it is read from, and who reads there.

One connection to each server asks for its position: now and then, and at once when somebody needs to know. What a
standby said holds for as long as it runs: one that was restarted may show less than before. So what was heard on one
connection is used for another only if both surely belong to one run of the server: the other one was opened after the
first, and the first has answered something that was asked after that.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, Final
from weakref import WeakSet

import structlog

from holdfast.config.policy import Policy
from holdfast.config.timeouts import ProxyTimeouts
from holdfast.model.lsn import Lsn
from holdfast.model.node_report import ProxyContactResult
from holdfast.model.session_options import build_parameters
from holdfast.proxy.net.reactor import Reactor
from holdfast.proxy.pool.pool import PoolKey, PoolLimits
from holdfast.proxy.pool.server_connection import (
    ServerConnection,
    ServerRefusedError,
    ServerUnavailableError,
    check_connection,
    log_in,
)
from holdfast.proxy.pool.users import UserRegistry
from holdfast.proxy.protocol.standby_read import StandbyResponse
from holdfast.proxy.reads.eligibility_cache import EligibilityCache
from holdfast.proxy.reads.freshness import (
    PrimaryWalTracker,
    ReadCandidate,
    ReadRoutingLimits,
    StandbyEligibility,
    WalGeometry,
    WalPosition,
    WriteMark,
    rank_standbys,
    update_eligibility,
)
from holdfast.proxy.reads.standby_pool import StandbyPools
from holdfast.proxy.routing.router import Routing, ServerTarget

log = structlog.get_logger(__name__)

_PRIMARY_LSN_SQL: Final = (
    "select pg_catalog.pg_current_wal_insert_lsn(), pg_catalog.pg_current_wal_flush_lsn(), "
    "pg_catalog.current_setting('wal_block_size'), "
    "pg_catalog.pg_size_bytes(pg_catalog.current_setting('wal_segment_size'))"
)
"""What is not flushed yet is in the first, too: a session may not wait for that (synchronous_commit)."""
_REPLAY_LSN_SQL: Final = "select pg_catalog.pg_last_wal_replay_lsn()"
_APPLICATION_NAME: Final = "holdfast reads"
_REMOVED_REASON: Final = "it is not read from any more"


@dataclass(slots=True)
class ReadCounters:
    """What became of reads that a standby could have answered, since the start."""

    on_standbys: int = 0
    on_primary_not_replayed: int = 0
    """No standby was known to show what the session had written, or what it waits for."""
    on_primary_no_standby: int = 0
    """No standby is near enough."""
    on_primary_busy: int = 0
    """No connection to a standby was ready."""
    retried_on_primary: int = 0
    """A standby could not answer it, or was lost; so the primary was asked."""
    waited: int = 0
    """Waited for a position that a token named,"""
    wait_timeouts: int = 0
    """and went to the primary."""
    samples: int = 0
    """Questions for a position, to all servers."""


class _LsnSampler:
    """One server, asked for its position on one connection after the other."""

    def __init__(self, replicas: ReadReplicaSet, target: ServerTarget) -> None:
        self.target = target
        self.replicas = replicas
        self.connected_tick = 0
        """When the connection of now was there."""
        self.confirmed_tick = 0
        """When the question was asked that it answered last."""
        self.position: WalPosition | None = None
        """A standby has replayed so far; None: it is not known of the run of now."""
        self.was_requested = False
        """Somebody needed to know what was asked last."""
        self.failures = 0
        """In a row."""
        self.is_down = False
        """The last one was no silence: the server has ended, or lets nobody in."""
        self._sample_requested = asyncio.Event()
        self._fast_poll_until_s = 0.0
        self.task = asyncio.create_task(self._run(), name=f"sample-{target.node}")

    def request_sample(self) -> None:
        """Somebody needs to know at once."""
        self._sample_requested.set()

    def start_fast_polling(self) -> None:
        """And again for a moment, until the standby shows what the primary has."""
        self._fast_poll_until_s = time.monotonic() + ProxyTimeouts().fast_poll_window_ms / 1000
        self._sample_requested.set()

    def close(self) -> None:
        """Ask no more."""
        self.task.cancel()

    async def _run(self) -> None:
        replicas, timeouts = self.replicas, ProxyTimeouts()
        while True:
            connection: ServerConnection | None = None
            try:
                connection = await replicas.connect(self.target, await replicas.wait_for_login_parameters())
                self.connected_tick = next(replicas.ticks)
                while True:
                    async with asyncio.timeout(timeouts.lsn_poll_timeout_ms / 1000):
                        await self._sample(connection)
                    await asyncio.sleep(timeouts.min_lsn_poll_interval_ms / 1000)
                    await self._wait_for_next_sample()
            except (ServerUnavailableError, ServerRefusedError, TimeoutError, ValueError, IndexError) as error:
                self.is_down = (
                    type(error) is ServerUnavailableError and error.outcome is not ProxyContactResult.UNRESPONSIVE
                )
                log.debug("sample.failed", node=self.target.node, reason=str(error) or "no answer in time")
            finally:
                if connection is not None:
                    connection.drop()
                self.position, self.connected_tick = None, 0
            self.failures += 1
            replicas.on_sample_failure(self)
            await asyncio.sleep(timeouts.lsn_poll_interval_ms / 1000)

    async def _sample(self, connection: ServerConnection) -> None:
        replicas, target = self.replicas, self.target
        self.was_requested = self._sample_requested.is_set()
        self._sample_requested.clear()
        request_tick, sent_ms = next(replicas.ticks), _now_ms()
        number = replicas.primary.begin_sample() if target.is_primary else 0
        replicas.counters.samples += 1
        rows = await connection.query(_PRIMARY_LSN_SQL if target.is_primary else _REPLAY_LSN_SQL)
        values = [b"" if value is None else value for value in rows[0]]
        position = WalPosition(target.epoch, Lsn.parse(values[0].decode()))
        if target.is_primary:
            flushed = Lsn.parse(values[1].decode())
            replicas.primary.geometry = WalGeometry(page_bytes=int(values[2]), segment_bytes=int(values[3]))
            replicas.primary.record_sample(number, sent_ms, position, _now_ms(), flushed)
        else:
            self.confirmed_tick, self.position = request_tick, position
        self.failures, self.is_down = 0, False
        replicas.on_sample(self)

    async def _wait_for_next_sample(self) -> None:
        """Until it is time to ask again."""
        newest, timeouts = self.replicas.primary.latest, ProxyTimeouts()
        is_behind = newest is not None and self.position is not None and self.position < newest
        is_fast_polling = is_behind and time.monotonic() < self._fast_poll_until_s
        with suppress(TimeoutError):
            async with asyncio.timeout(
                (timeouts.fast_poll_interval_ms if is_fast_polling else timeouts.lsn_poll_interval_ms) / 1000
            ):
                await self._sample_requested.wait()


class ReadReplica:
    """A standby, its standing, and the reads that it answers."""

    def __init__(self, replicas: ReadReplicaSet, target: ServerTarget) -> None:
        self.target = target
        self.since_ms = _now_ms()
        self.lag_state = StandbyEligibility()
        self.sampler = _LsnSampler(replicas, target)
        self.active_reads: dict[ServerConnection, StandbyResponse | None] = {}
        """Connections that answer a statement now, and the answers."""
        self.reads_served = 0
        self.pools = StandbyPools(
            self.sampler,
            replicas.limits,
            replicas.ticks,
            lambda parameters: replicas.connect(target, parameters),
            lambda: None if replicas.contains(self) else _REMOVED_REASON,
        )

    def acquire(self, key: PoolKey, application_name: str) -> ServerConnection | None:
        """A connection on which what the standby is known to show is shown; None: there is none, for now.

        Whoever has it attaches to it before anything is awaited, and gives it back.
        """
        server = self.pools.acquire(key, application_name)
        if server is not None:
            self.active_reads[server] = None
        return server

    def release(self, key: PoolKey, server: ServerConnection, *, is_reusable: bool) -> None:
        """The statement is over."""
        self.active_reads.pop(server, None)
        self.pools.release(key, server, is_reusable=is_reusable)

    def abort_pending_reads(self, reason: str) -> None:
        """Whoever has not got any of an answer asks elsewhere; if the standby is down, as one who has lost it."""
        for server, readback in list(self.active_reads.items()):
            if readback is None or not readback.is_partly_forwarded:
                if readback is not None and not self.sampler.is_down:
                    readback.reject()
                server.abort(reason)

    def retire(self) -> None:
        """Nobody begins to read here any more. What is answered goes elsewhere, or on if some of it was shown."""
        self.sampler.close()
        self.pools.close()
        self.abort_pending_reads(_REMOVED_REASON)

    def close(self) -> None:
        """Nothing is answered any more."""
        self.retire()
        for server in list(self.active_reads):
            server.abort(_REMOVED_REASON)


@dataclass(eq=False)
class ReadReplicaSet:
    """All standbys that may be read from, and the primary's position. Nobody is asked before the first `log_in_as`."""

    reactor: Reactor
    routing: Routing
    users: UserRegistry
    connect_timeout_ms: int = 1000
    limits: PoolLimits = field(default_factory=lambda: PoolLimits(20, 600, 3600, 0))
    on_change: Callable[[], None] = lambda: None
    """Called when a standby has left those that are read from, or has come back."""
    primary: PrimaryWalTracker = field(default_factory=PrimaryWalTracker)
    counters: ReadCounters = field(default_factory=ReadCounters)
    eligibility_cache: EligibilityCache = field(default_factory=EligibilityCache)
    ticks: Iterator[int] = field(default_factory=lambda: itertools.count(1))
    """What happens here, in order."""
    _members: list[ReadReplica] = field(default_factory=list)
    _primary_sampler: _LsnSampler | None = None
    _login: dict[str, str] = field(default_factory=dict)
    _has_login: asyncio.Event = field(default_factory=asyncio.Event)
    _connections_by_node: dict[str, WeakSet[ServerConnection]] = field(default_factory=dict)
    _sample_waiters: set[asyncio.Future[None]] = field(default_factory=set)
    _round_robin_index: int = 0

    @property
    def policy(self) -> Policy:
        """The one in force."""
        return self.routing.policy

    @property
    def bounds(self) -> ReadRoutingLimits:
        """By the policy."""
        policy = self.policy
        window_ms = policy.ramp_window_s * 1000 if policy.admission else 0
        return ReadRoutingLimits(
            policy.max_read_lag_ms, policy.standby_readmit_delay_ms, policy.ramp_start_percent, window_ms
        )

    def set_sampler_login(self, user: str, database: str) -> None:
        """A user who may log in: the servers are asked in his name."""
        self._login = {**build_parameters(), "user": user, "database": database, "application_name": _APPLICATION_NAME}
        if not self._has_login.is_set():
            self._has_login.set()
            self.reroute()

    async def wait_for_login_parameters(self) -> dict[str, str]:
        """What to log in with to ask for positions."""
        await self._has_login.wait()
        return self._login

    async def connect(self, target: ServerTarget, parameters: dict[str, str]) -> ServerConnection:
        """A connection that may be asked; raises ServerUnavailable or ServerRefused."""
        connection = await log_in(self.reactor, target, parameters, self.users, self.connect_timeout_ms)
        return await check_connection(connection, self.connect_timeout_ms)

    def reroute(self) -> None:
        """The routing has changed: other servers are asked, and read from."""
        if not self._has_login.is_set():
            return
        primary, standbys = self.routing.get_primary(), self.routing.list_standbys()
        if self._primary_sampler is not None and (primary is None or not primary.is_same(self._primary_sampler.target)):
            self._primary_sampler.close()
            self._primary_sampler = None
        if self._primary_sampler is None and primary is not None:
            self._primary_sampler = _LsnSampler(self, primary)
        removed = [r for r in self._members if not any(t.is_same(r.target) for t in standbys)]
        self._members = [r for r in self._members if r not in removed]
        for replica in removed:
            replica.retire()
        known = [r.target for r in self._members]
        self._members += [ReadReplica(self, t) for t in standbys if not any(t.is_same(k) for k in known)]

    def contains(self, replica: ReadReplica) -> bool:
        """Whether it may be read from."""
        return replica in self._members

    def close(self) -> None:
        """Ask nobody any more, and read nowhere."""
        self._has_login.clear()
        sampler, self._primary_sampler = self._primary_sampler, None
        if sampler is not None:
            sampler.close()
        members, self._members = self._members, []
        for replica in members:
            replica.close()

    async def run(self) -> None:
        """Look at the clock, for ever."""
        while True:
            await asyncio.sleep(1.0)
            for replica in self._members:
                replica.pools.expire()

    # what the samplers heard

    def on_sample(self, sampler: _LsnSampler) -> None:
        """A server has told its position."""
        if sampler.target.is_primary:
            if sampler.was_requested:
                for replica in self._members:
                    replica.sampler.start_fast_polling()
            self._wake()
            return
        if sampler.position is not None and self.primary.can_measure_lag(sampler.position):
            self._update_lag_state(sampler, self.primary.compute_lag_ms(sampler.position))
        self._wake()

    def _wake(self) -> None:
        waiting, self._sample_waiters = self._sample_waiters, set()
        for future in waiting:
            if not future.done():
                future.set_result(None)

    def on_sample_failure(self, sampler: _LsnSampler) -> None:
        """A server has not told its position in time, or is lost."""
        if sampler.target.is_primary:
            return
        self._update_lag_state(sampler, None)
        for replica in self._members:
            if replica.sampler is sampler and sampler.failures > 1:  # nor is a new connection answered
                replica.abort_pending_reads("the standby does not answer")

    def _update_lag_state(self, sampler: _LsnSampler, lag_ms: float | None) -> None:
        for replica in self._members:
            if replica.sampler is not sampler:
                continue
            previous, replica.lag_state = (
                replica.lag_state,
                update_eligibility(replica.lag_state, lag_ms, self.bounds, _now_ms()),
            )
            if previous.is_eligible != replica.lag_state.is_eligible and previous.was_evaluated:
                transition = "back" if replica.lag_state.is_eligible else "left"
                log.info(
                    f"replica.{transition}", node=replica.target.node, lag_ms=None if lag_ms is None else round(lag_ms)
                )
                self.on_change()
            if previous.is_eligible and sampler.position is not None and not replica.lag_state.is_eligible:
                replica.abort_pending_reads("the standby is behind")  # it may be waiting for a lock that replay holds

    # for sessions

    def mark_write(self) -> WriteMark:
        """The moment in which an answer of the primary has come; it is asked for its position now."""
        if self._primary_sampler is not None:
            self._primary_sampler.request_sample()
        return WriteMark(self.routing.epoch, self.primary.last_sample_number)

    def list_readable(self) -> list[ReadReplica]:
        """Those that are near enough to be read from, the best first."""
        self._round_robin_index += 1
        members = [r for r in self._members if r.lag_state.is_eligible and r.sampler.position is not None]
        now_ms = _now_ms()
        choices = [ReadCandidate(len(r.active_reads), r.lag_state.lag_ms or 0.0, now_ms - r.since_ms) for r in members]
        return [members[index] for index in rank_standbys(choices, self.bounds, self._round_robin_index)]

    def has_replayed_all(self, replica: ReadReplica, required_positions: Iterable[WalPosition]) -> bool:
        """Whether a standby is known to show all that; if not, it is asked how far it is."""
        position = replica.sampler.position
        if position is not None and all(self.primary.is_visible(required, position) for required in required_positions):
            return True
        replica.sampler.start_fast_polling()
        return False

    async def wait_for_sample(self) -> None:
        """Until a standby has told how far it is."""
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._sample_waiters.add(future)
        try:
            await future
        finally:
            self._sample_waiters.discard(future)

    # for the read-only port

    def order_by_load(self, targets: list[ServerTarget], round_robin_index: int) -> list[ServerTarget]:
        """Standbys in the order in which a new session tries them: by sessions there and by lag, equals in turn."""
        now_ms = _now_ms()
        known = {r.target.node: (r.lag_state.lag_ms or 0.0, now_ms - r.since_ms) for r in self._members}
        choices = [ReadCandidate(self._count_connections(t), *known.get(t.node, (0.0,))) for t in targets]
        return [targets[index] for index in rank_standbys(choices, self.bounds, round_robin_index)]

    def has_replayed(self, target: ServerTarget, position: WalPosition, after_tick: int = 0) -> bool:
        """Return whether a server is known to have a position; if not, ask it again.

        A restarted standby may have less than before, so only a sample taken after ``after_moment`` counts.
        """
        if target.is_primary:
            return target.epoch >= position.epoch
        for replica in self._members:
            if replica.target.node == target.node:
                if replica.sampler.confirmed_tick > after_tick:
                    return self.has_replayed_all(replica, [position])
                replica.sampler.request_sample()
        return False

    def is_behind(self, target: ServerTarget) -> bool:
        """Whether a standby is known to be further behind than it may be."""
        for replica in self._members:
            if replica.target.node == target.node:
                lag_state = replica.lag_state
                return lag_state.was_evaluated and not lag_state.is_eligible and replica.sampler.position is not None
        return False

    def register_connection(self, server: ServerConnection) -> None:
        """A session has this server, which counts if it is a standby's."""
        server.opened_tick = next(self.ticks)
        self._connections_by_node.setdefault(server.target.node, WeakSet()).add(server)

    def _count_connections(self, target: ServerTarget) -> int:
        return sum(not server.has_ended for server in self._connections_by_node.get(target.node, ()))

    # for people

    def iter_connections(self) -> Iterator[tuple[ServerConnection, bool]]:
        """The connections on which sessions of the writable port read, and whether each is idle."""
        for replica in self._members:
            yield from [(server, False) for server in replica.active_reads]
            yield from [(server, True) for server in replica.pools.list_idle()]

    def close_idle(self, should_close: Callable[[ServerConnection], bool]) -> None:
        """Close those of them that nobody uses."""
        for replica in self._members:
            replica.pools.close_idle(should_close)

    def status(self) -> dict[str, Any]:
        """For ``/status``."""
        return {
            **{name: getattr(self.counters, name) for name in ReadCounters.__slots__},
            "standbys": [
                {
                    "node": r.target.node,
                    "eligible": r.lag_state.is_eligible,
                    "lag_ms": None if r.lag_state.lag_ms is None else round(r.lag_state.lag_ms),
                    "replay_lsn": None if r.sampler.position is None else str(r.sampler.position),
                    "exclusions": r.lag_state.exclusion_count,
                    "reads": r.reads_served,
                    "connections": self._count_connections(r.target),
                }
                for r in self._members
            ],
        }


def _now_ms() -> float:
    return time.monotonic() * 1000
