"""The standbys that serve reads: their replay positions, eligibility and connections.

One connection per server samples its LSN, periodically and on demand. A restarted standby may have replayed less than
before, so a sample applies to another connection only if both belong to the same incarnation: the other was opened
after the sampling connection, which has since completed a newer sample. Ticks order these events.

The sampling connection is normally the agent's. The lag limit must also hold while an agent is unavailable, so the
proxy then logs in itself, with a client's credentials.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Final, cast
from weakref import WeakSet

import structlog

from holdfast.core.config.policy import Policy
from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.node_report import ProxyContactResult
from holdfast.core.model.proxy_status import ReadCounterStatus, ReadStatus
from holdfast.core.model.session_options import build_parameters
from holdfast.core.model.wal_sample import WalSample
from holdfast.proxy.clock import clock_ms
from holdfast.proxy.net.reactor import Reactor
from holdfast.proxy.pool.catalog import CatalogCache
from holdfast.proxy.pool.login_timeouts import LoginTimeouts
from holdfast.proxy.pool.pool import Pool, PoolLimits
from holdfast.proxy.pool.reclaim import ConnectionReclaimer
from holdfast.proxy.pool.server_connection import (
    ServerConnection,
    ServerFullError,
    ServerRefusedError,
    ServerUnavailableError,
    check_connection,
    log_in,
    record_role_defaults,
    record_role_version,
)
from holdfast.proxy.pool.users import ServerCredentials, UserRegistry
from holdfast.proxy.protocol.session_state import SessionState
from holdfast.proxy.reads import standby_selection
from holdfast.proxy.reads.canary import CanaryTraffic
from holdfast.proxy.reads.eligibility_cache import EligibilityCache
from holdfast.proxy.reads.standby_pool import StandbyPools
from holdfast.proxy.reads.wal_sources import AgentSampleError, AgentWalSource, is_port_reachable, query_wal_sample
from holdfast.proxy.routing.router import Routing, ServerTarget
from holdfast.system import pacing, schedule

log = structlog.get_logger(__name__)

_APPLICATION_NAME: Final = "holdfast reads"
_UNRESPONSIVE_FAILURES: Final = 5
"""Consecutive failed samples, about eight seconds, after which a standby's transactions are aborted."""
_SAMPLING_ERRORS: Final = (
    AgentSampleError,
    ServerUnavailableError,
    ServerRefusedError,
    TimeoutError,
    ValueError,
    IndexError,
)
_REMOVED_REASON: Final = "the standby no longer serves reads"


@dataclass(slots=True)
class ReadCounters:
    """Cumulative counts of reads that were eligible for a standby, by where and why they ran."""

    on_standbys: int = 0
    on_primary_not_replayed: int = 0
    """No standby was known to have replayed the position that the session requires."""
    on_primary_no_standby: int = 0
    """No standby was within the lag limit."""
    on_primary_busy: int = 0
    """No standby connection was idle."""
    retried_on_primary: int = 0
    """The read failed on a standby."""
    waited: int = 0
    """Reads that waited for a standby to reach a token's position."""
    wait_timeouts: int = 0
    samples: int = 0
    """LSN queries sent to all servers."""


class _LsnSampler:
    """Task that samples one server's LSN and reconnects after failures. It implements `StandbyIncarnation`."""

    def __init__(self, replicas: ReadReplicaSet, target: ServerTarget) -> None:
        self.target = target
        self.replicas = replicas
        self.connected_tick = 0
        self.confirmed_tick = 0
        self.position: standby_selection.EpochLsn | None = None
        """A standby's replay position, or None if it is unknown for the current incarnation."""
        self.was_requested = False
        """True if the last sample was taken on demand."""
        self.failures = 0
        self.is_down = False
        """True if the last failure was a refused or closed connection rather than a timeout."""
        self._sample_requested = asyncio.Event()
        self._fast_poll_until_s = 0.0
        self.task = asyncio.create_task(self._run(), name=f"sample-{target.node}")

    def request_sample(self) -> None:
        self._sample_requested.set()

    def start_fast_polling(self) -> None:
        """Sample now, then at short intervals until the standby catches up or the polling window ends."""
        self._fast_poll_until_s = time.monotonic() + ProxyTimeouts.fast_poll_window_ms / 1000
        self._sample_requested.set()

    def close(self) -> None:
        self.task.cancel()

    async def _run(self) -> None:
        await self.replicas.wait_for_login_parameters()
        while True:
            try:
                # After a failure, only the server itself can show whether it or its agent is at fault.
                if self.failures % 2 == 0:
                    await self._follow_agent()
                await self._follow_server()
                continue
            except _SAMPLING_ERRORS as error:
                self.is_down = (
                    type(error) is ServerUnavailableError and error.outcome is not ProxyContactResult.UNRESPONSIVE
                )
                log.debug("lsn_sample.failed", node=self.target.node, reason=str(error) or "timed out")
            self.position = None
            self.failures += 1
            self.replicas.on_sample_failure(self)
            await schedule.back_off(ProxyTimeouts.lsn_poll_interval_ms / 1000)

    async def _follow_agent(self) -> None:
        """Sample through the agent until that fails. Return if it or a standby is unreachable from the start."""
        async with aclosing(AgentWalSource(self.replicas.routing, self.target)) as agent:
            if not await agent.connect():
                return
            if self.target.is_primary:
                await self._follow(agent.sample, lambda: True)
            elif await is_port_reachable(self.target):
                port_loss = asyncio.create_task(self._wait_for_port_loss())
                try:
                    await self._follow(agent.sample, lambda: not port_loss.done())
                finally:
                    port_loss.cancel()
                raise AgentSampleError("the agent responds, but its server's port does not")

    async def _wait_for_port_loss(self) -> None:
        """Return when a read is slow because the standby is unreachable, although its agent may not be."""
        earlier: set[RoutedWork] = set()
        async for _ in schedule.every(ProxyTimeouts.lsn_poll_timeout_ms / 2000):
            current = self.replicas.list_active_reads(self)
            if earlier & current and not await is_port_reachable(self.target):
                return
            earlier = current

    async def _follow_server(self) -> None:
        """Sample as a client's user until the agent returns, or only once if that database has no client."""
        replicas = self.replicas
        login = await replicas.wait_for_login_parameters()
        connection = await replicas.connect(self.target, login)
        agent_return = asyncio.create_task(self._wait_for_agent())
        try:
            await self._follow(
                partial(query_wal_sample, connection),
                lambda: not agent_return.done() and replicas.has_reader_in(login["database"]),
            )
            connection.close()
        except BaseException:
            connection.drop()
            raise
        finally:
            agent_return.cancel()
        if not agent_return.done():
            await replicas.wait_for_reader()

    async def _wait_for_agent(self) -> None:
        async for _ in schedule.every(ProxyTimeouts.lsn_agent_retry_interval_ms / 1000):
            async with aclosing(AgentWalSource(self.replicas.routing, self.target)) as agent:
                if await agent.connect():
                    return

    async def _follow(self, read: Callable[[], Awaitable[WalSample]], should_continue: Callable[[], bool]) -> None:
        """Take samples from a source that has just connected, at least one."""
        self.connected_tick = next(self.replicas.ticks)
        try:
            while True:
                async with asyncio.timeout(ProxyTimeouts.lsn_poll_timeout_ms / 1000):
                    await self._sample(read)
                if not should_continue():
                    return
                await self._wait_for_next_sample()
        except BaseException:
            self.position = None
            raise
        finally:
            self.connected_tick = 0

    async def _sample(self, read: Callable[[], Awaitable[WalSample]]) -> None:
        replicas = self.replicas
        target = self.target
        self.was_requested = self._sample_requested.is_set()
        self._sample_requested.clear()
        request_tick = next(replicas.ticks)
        sent_ms = clock_ms()
        number = replicas.primary.begin_sample() if target.is_primary else 0
        replicas.counters.samples += 1
        sample = await read()
        position = standby_selection.EpochLsn(target.epoch, Lsn(sample.lsn))
        if target.is_primary:
            replicas.primary.geometry = standby_selection.WalGeometry(sample.page_bytes, sample.segment_bytes)
            replicas.primary.record_sample(number, sent_ms, position, clock_ms(), Lsn(sample.flush_lsn))
        else:
            self.confirmed_tick = request_tick
            self.position = position
        self.failures = 0
        self.is_down = False
        replicas.on_sample(self)

    async def _wait_for_next_sample(self) -> None:
        await schedule.delay(ProxyTimeouts.min_lsn_poll_interval_ms / 1000)
        newest = self.replicas.primary.latest
        is_behind = newest is not None and self.position is not None and self.position < newest
        is_fast_polling = is_behind and time.monotonic() < self._fast_poll_until_s
        with suppress(TimeoutError):
            async with asyncio.timeout(
                (ProxyTimeouts.fast_poll_interval_ms if is_fast_polling else ProxyTimeouts.lsn_poll_interval_ms) / 1000
            ):
                await self._sample_requested.wait()


class RoutedWork:
    """A single read or a read-only transaction of the read-write port, on a connection from a standby's ``pool``."""

    __slots__ = (
        *("catalog", "is_abandoned", "is_withheld", "pool", "replica", "reported_parameters", "server", "sqlstate"),
        "text",
    )

    def __init__(
        self, replica: ReadReplica, pool: Pool, server: ServerConnection, catalog: CatalogCache, text: bytes
    ) -> None:
        self.replica = replica
        self.pool = pool
        self.server = server
        self.catalog = catalog
        self.text = text
        """The statement of a single read; empty for a transaction."""
        self.is_withheld = bool(text)
        """True while the client has received nothing, so that the primary can answer instead."""
        self.is_abandoned = False
        """True if the proxy has closed the connection to a standby that has not crashed."""
        self.sqlstate = ""
        self.reported_parameters: dict[str, str] = {}
        """The parameters that the client had been sent when the work began."""
        replica.active_reads[server] = self

    def has_changed_parameters(self, reported: dict[str, str]) -> bool:
        """Return whether a single read, which must change no setting, has made the standby report one."""
        return bool(self.text) and reported is not self.reported_parameters

    def end(self) -> None:
        """Stop counting the work. The caller disposes of the connection."""
        self.replica.active_reads.pop(self.server, None)

    def give_back(self) -> None:
        """Return the connection to its pool unused."""
        self.end()
        self.pool.put(self.server)


class ReadReplica:
    """A standby with its lag state, connection pools and active reads."""

    def __init__(self, replicas: ReadReplicaSet, target: ServerTarget) -> None:
        self.target = target
        self.since_ms = clock_ms()
        self.lag_state = standby_selection.StandbyEligibility()
        self.sampler = _LsnSampler(replicas, target)
        self.active_reads: dict[ServerConnection, RoutedWork] = {}
        self.reads_served = 0
        self.pools = StandbyPools(
            self.sampler,
            replicas.limits,
            replicas.ticks,
            lambda parameters: replicas.connect(target, parameters, is_shared=True),
            lambda: None if replicas.contains(self) else _REMOVED_REASON,
            on_open=replicas.reclaimer.register,
        )

    def abort_pending_reads(self, reason: str) -> None:
        """Abort the reads that have forwarded nothing, so that they are retried.

        Report a loss if the standby is down. A transaction cannot be retried, so it continues if the standby responds.
        """
        is_unresponsive = self.sampler.failures >= _UNRESPONSIVE_FAILURES
        for server, work in list(self.active_reads.items()):
            if work.is_withheld or (is_unresponsive and not work.text):
                work.is_abandoned = work.is_withheld and not self.sampler.is_down
                server.abort(reason)

    def retire(self) -> None:
        """Stop new reads and abort pending ones. Reads that have forwarded part of a response continue."""
        self.sampler.close()
        self.pools.close()
        self.abort_pending_reads(_REMOVED_REASON)

    def close(self) -> None:
        self.retire()
        for server in list(self.active_reads):
            server.abort(_REMOVED_REASON)


@dataclass(eq=False)
class ReadReplicaSet:
    """The readable standbys and the primary's WAL position. Sampling starts at the first `set_sampler_login`."""

    reactor: Reactor
    routing: Routing
    users: UserRegistry
    login_timeouts: LoginTimeouts = field(default_factory=lambda: LoginTimeouts(1000))
    limits: PoolLimits = field(default_factory=lambda: PoolLimits(20, 600, 3600, 0))
    on_change: Callable[[], None] = lambda: None
    """Callback for the exclusion or readmission of a standby."""
    reclaimer: ConnectionReclaimer = field(default_factory=ConnectionReclaimer)
    list_readers: Callable[[], Iterable[tuple[str, str]]] = tuple
    """Source of the user and the database of each session that may use a standby."""
    primary: standby_selection.PrimaryWalTracker = field(default_factory=standby_selection.PrimaryWalTracker)
    counters: ReadCounters = field(default_factory=ReadCounters)
    eligibility_cache: EligibilityCache = field(default_factory=EligibilityCache)
    ticks: Iterator[int] = field(default_factory=lambda: itertools.count(1))
    """Logical clock that orders connections and samples."""
    parked: WeakSet[ServerConnection] = field(default_factory=WeakSet)
    """Dedicated connections that their sessions have set aside, mostly to use a standby. Some may be closed."""
    canary: CanaryTraffic | None = None
    _members: list[ReadReplica] = field(default_factory=list)
    _primary_sampler: _LsnSampler | None = None
    _login: dict[str, str] = field(default_factory=dict)
    _credentials: ServerCredentials | None = None
    """A reference that keeps `_login` usable after its clients have left. None for LDAP."""
    _is_login_refused: bool = False
    _reader_databases: set[str] = field(default_factory=set)
    _readers_due_s: float = 0.0
    """Monotonic time at which `_reader_databases` is outdated."""
    _reader_arrived: asyncio.Event = field(default_factory=asyncio.Event)
    _has_login: asyncio.Event = field(default_factory=asyncio.Event)
    _connections_by_node: dict[str, WeakSet[ServerConnection]] = field(default_factory=dict)
    _sample_waiters: set[asyncio.Future[None]] = field(default_factory=set)
    _round_robin_index: int = 0
    _move_mark: standby_selection.WriteMark | None = None
    _move_position: standby_selection.EpochLsn | None = None
    """A position that covers the writes that clients have made in another cluster, once `_move_mark` is sampled."""
    _other_epoch: int = 0

    @property
    def policy(self) -> Policy:
        return self.routing.policy

    @property
    def bounds(self) -> standby_selection.ReadRoutingLimits:
        policy = self.policy
        window_ms = policy.ramp_window_s * 1000 if policy.admission else 0
        return standby_selection.ReadRoutingLimits(
            policy.max_read_lag_ms, policy.standby_readmit_delay_ms, policy.ramp_start_percent, window_ms
        )

    def set_sampler_login(self, user: str, database: str) -> None:
        """Set the user and database for sampling connections, taken from a client's login."""
        credentials = self.users.get_credentials({"user": user, "database": database})
        if credentials.ldap_password and self._credentials is not None and not self._is_login_refused:
            return  # the reads of other users must not depend on the directory
        self._credentials = None if credentials.ldap_password else credentials
        self._is_login_refused = False
        self._login = {**build_parameters(), "user": user, "database": database, "application_name": _APPLICATION_NAME}
        self._reader_databases.add(database)  # the session may not be listed until its login is complete
        self._reader_arrived.set()
        if not self._has_login.is_set():
            self._readers_due_s = time.monotonic() + ProxyTimeouts.reader_check_interval_ms / 1000
            self._has_login.set()
            self.reroute()

    def has_reader_in(self, database: str) -> bool:
        """Return whether the database has recently had a session that may use a standby."""
        now_s = time.monotonic()
        if now_s >= self._readers_due_s:
            self._readers_due_s = now_s + ProxyTimeouts.reader_check_interval_ms / 1000
            self._reader_databases = {name for _, name in self.list_readers()}
        return database in self._reader_databases

    async def wait_for_reader(self) -> None:
        """Adopt the login of a remaining session, or wait for a new one until the next sample is due."""
        self._reader_arrived.clear()
        if (reader := next(iter(self.list_readers()), None)) is not None:
            self.set_sampler_login(*reader)
        with suppress(TimeoutError):
            async with asyncio.timeout(ProxyTimeouts.reader_check_interval_ms / 1000):
                await self._reader_arrived.wait()

    async def wait_for_login_parameters(self) -> dict[str, str]:
        await self._has_login.wait()
        return self._login

    async def connect(
        self, target: ServerTarget, parameters: dict[str, str], *, is_shared: bool = False
    ) -> ServerConnection:
        """Log in and check the server's role. Raises `ServerUnavailableError` or `ServerRefusedError`."""
        with self.login_timeouts.attempt(target, parameters) as timeout_ms:
            try:
                connection = await log_in(self.reactor, target, parameters, self.users, timeout_ms)
            except ServerFullError as error:
                is_sampler = parameters.get("application_name") == _APPLICATION_NAME  # no read is routed without it
                self.reclaimer.request(error, held=1 if is_sampler else None)
                raise
            except ServerRefusedError:
                if parameters is self._login:
                    self._is_login_refused = True
                raise
            await check_connection(connection, timeout_ms)
            if is_shared:
                await record_role_version(connection, timeout_ms)
                await record_role_defaults(connection, timeout_ms)
            return connection

    def reroute(self) -> None:
        """Update the samplers and members after a routing change."""
        if not self._has_login.is_set():
            return
        primary = self.routing.get_primary()
        standbys = self.routing.list_standbys()
        if self._primary_sampler is not None and (primary is None or not primary.is_same(self._primary_sampler.target)):
            self._primary_sampler.close()
            self._primary_sampler = None
        if self._primary_sampler is None and primary is not None:
            if (latest := self.primary.latest) is not None and latest.epoch > primary.epoch:  # of a deposed region
                self.primary = standby_selection.PrimaryWalTracker(self.primary.last_sample_number)
            self._primary_sampler = _LsnSampler(self, primary)
        for server in list(self.parked):
            if self.routing.find_change_of_primary(server.target) or self.routing.is_switchover_pending():
                server.close()
        removed = [r for r in self._members if not any(t.is_same(r.target) for t in standbys)]
        self._members = [r for r in self._members if r not in removed]
        for replica in removed:
            replica.retire()
        known = [r.target for r in self._members]
        self._members += [ReadReplica(self, t) for t in standbys if not any(t.is_same(k) for k in known)]

    def park(self, server: ServerConnection, state: SessionState) -> None:
        """Set aside a connection that has the session ``state``, until `Endpoint.resume`. Roll back its transaction."""
        server.begin_rollback()
        server.pause_reading(False)
        server.backend_state.settings = dict(state.settings)
        server.parked_statements = dict(state.prepared)
        self.parked.add(server)

    @property
    def may_serve_reads(self) -> bool:
        """True if a standby is within the lag limit, or has yet to be sampled."""
        return any(
            r.lag_state.is_eligible or not (r.lag_state.was_evaluated or r.sampler.failures) for r in self._members
        )

    def list_active_reads(self, sampler: _LsnSampler) -> set[RoutedWork]:
        return {work for r in self._members if r.sampler is sampler for work in r.active_reads.values()}

    def contains(self, replica: ReadReplica) -> bool:
        return replica in self._members

    def close(self) -> None:
        self._has_login.clear()
        self._credentials = None
        sampler = self._primary_sampler
        self._primary_sampler = None
        if sampler is not None:
            sampler.close()
        members = self._members
        self._members = []
        for replica in members:
            replica.close()

    async def run(self) -> None:
        """Expire idle connections until cancelled."""
        async for _ in schedule.every(1.0):
            await pacing.wait_if_idle()
            for replica in self._members:
                replica.pools.expire()

    def on_sample(self, sampler: _LsnSampler) -> None:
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
        waiting = self._sample_waiters
        self._sample_waiters = set()
        for future in waiting:
            if not future.done():
                future.set_result(None)

    def on_sample_failure(self, sampler: _LsnSampler) -> None:
        if sampler.target.is_primary:
            return
        self._update_lag_state(sampler, None)
        for replica in self._members:
            if replica.sampler is sampler and sampler.failures > 1:  # reconnecting has failed too
                replica.abort_pending_reads("the standby is not responding")

    def _update_lag_state(self, sampler: _LsnSampler, lag_ms: float | None) -> None:
        for replica in self._members:
            if replica.sampler is not sampler:
                continue
            previous = replica.lag_state
            replica.lag_state = standby_selection.update_eligibility(previous, lag_ms, self.bounds, clock_ms())
            if previous.is_eligible != replica.lag_state.is_eligible and previous.was_evaluated:
                transition = "readmitted" if replica.lag_state.is_eligible else "excluded"
                log.info(
                    f"standby.{transition}", node=replica.target.node, lag_ms=None if lag_ms is None else round(lag_ms)
                )
                self.on_change()
            if previous.is_eligible and sampler.position is not None and not replica.lag_state.is_eligible:
                # A read may be waiting for a lock that WAL replay holds.
                replica.abort_pending_reads("the standby is behind")

    def mark_write(self) -> standby_selection.WriteMark:
        """Return the mark for a write whose response has just arrived, and request a sample that covers it."""
        if self._primary_sampler is not None:
            self._primary_sampler.request_sample()
        return standby_selection.WriteMark(self.routing.epoch, self.primary.last_sample_number)

    def mark_cluster_change(self, other_epoch: int) -> None:
        """Record that clients may have tokens from another cluster, which has reached ``other_epoch``.

        Such a token cannot be recognized, but everything that it covers has reached this cluster's primary by now.
        """
        self._move_mark = self.mark_write()
        self._other_epoch = max(self._other_epoch, other_epoch)

    def list_readable(self) -> list[ReadReplica]:
        """Return the standbys within the lag limit, best first."""
        self._round_robin_index += 1
        members = [r for r in self._members if r.lag_state.is_eligible and r.sampler.position is not None]
        now_ms = clock_ms()
        choices = [
            standby_selection.ReadCandidate(len(r.active_reads), r.lag_state.lag_ms or 0.0, now_ms - r.since_ms)
            for r in members
        ]
        ranked = [members[i] for i in standby_selection.rank_standbys(choices, self.bounds, self._round_robin_index)]
        if self.canary is None:
            return ranked
        others = [r for r in ranked if r.target.node != self.canary.route.node]
        return [r for r in ranked if r not in others] + others if self.canary.takes_read() else others

    def has_replayed_all(self, replica: ReadReplica, required_positions: Iterable[standby_selection.EpochLsn]) -> bool:
        """Return whether a standby is known to have replayed all the positions; if not, start fast polling."""
        position = replica.sampler.position
        if self._move_mark is not None:
            self._move_position = self.primary.find_covering_position(self._move_mark)
            if self._move_position is None:
                self.mark_write()
                return False
            self._move_mark = None
        if self._move_position is not None:
            required_positions = (*required_positions, self._move_position)
        if position is not None and all(self.primary.is_visible(required, position) for required in required_positions):
            return True
        replica.sampler.start_fast_polling()
        return False

    def is_replayed_by_all(self, mark: standby_selection.WriteMark) -> bool:
        """Return whether every standby has replayed the writes before ``mark``, or is excluded because of its lag."""
        position = self.primary.find_covering_position(mark)
        return all(
            self.is_behind(replica.target) or (position is not None and self.has_replayed_all(replica, [position]))
            for replica in self._members
        )

    async def wait_for_sample(self) -> None:
        """Wait for the next successful sample of any server."""
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._sample_waiters.add(future)
        try:
            await future
        finally:
            self._sample_waiters.discard(future)

    def order_by_load(self, targets: list[ServerTarget], round_robin_index: int) -> list[ServerTarget]:
        """Order standbys for a new session on the read-only port, by connection count and lag."""
        now_ms = clock_ms()
        known = {r.target.node: (r.lag_state.lag_ms or 0.0, now_ms - r.since_ms) for r in self._members}
        choices = [
            standby_selection.ReadCandidate(self._count_connections(t), *known.get(t.node, (0.0,))) for t in targets
        ]
        ranked = [targets[index] for index in standby_selection.rank_standbys(choices, self.bounds, round_robin_index)]
        canary = self.canary
        return ranked if canary is None else sorted(ranked, key=lambda target: target.node != canary.route.node)

    def exceeds_canary_share(self, target: ServerTarget) -> bool:
        """Return whether ``target`` is a canary that has its share of the read-only port's connections."""
        if self.canary is None or target.node != self.canary.route.node:
            return False
        return not self.canary.takes_connection(self.list_port_connections())

    def list_port_connections(self) -> list[ServerConnection]:
        """Return the read-only port's connections to standbys, except those that are about to be closed."""
        servers = itertools.chain.from_iterable(self._connections_by_node.values())
        return [s for s in servers if s.is_open and not (s.target.is_primary or s.is_outdated)]

    def is_eligible(self, node: str) -> bool:
        return any(r.target.node == node and r.lag_state.is_eligible for r in self._members)

    def has_replayed(self, target: ServerTarget, position: standby_selection.EpochLsn, after_tick: int = 0) -> bool:
        """Return whether a server is known to have a position; if not, ask it again.

        A restarted standby may have less than before, so only a sample taken after ``after_tick`` counts.
        """
        if target.is_primary:
            return max(target.epoch, self._other_epoch) >= position.epoch
        for replica in self._members:
            if replica.target.node == target.node:
                if replica.sampler.confirmed_tick > after_tick:
                    return self.has_replayed_all(replica, [position])
                replica.sampler.request_sample()
        return False

    def is_behind(self, target: ServerTarget) -> bool:
        """Return whether a responsive standby is excluded because of its lag."""
        for replica in self._members:
            if replica.target.node == target.node:
                lag_state = replica.lag_state
                return lag_state.was_evaluated and not lag_state.is_eligible and replica.sampler.position is not None
        return False

    def register_connection(self, server: ServerConnection) -> None:
        """Count an endpoint's new connection toward its server's load."""
        server.opened_tick = next(self.ticks)
        self._connections_by_node.setdefault(server.target.node, WeakSet()).add(server)

    def _count_connections(self, target: ServerTarget) -> int:
        return sum(not server.has_ended for server in self._connections_by_node.get(target.node, ()))

    def list_idle(self) -> list[ServerConnection]:
        """Return the parked connections, and those in the standbys' pools."""
        pooled = [server for replica in self._members for server in replica.pools.list_idle()]
        return [server for server in self.parked if server.is_open] + pooled

    def close_idle(self, should_close: Callable[[ServerConnection], bool]) -> None:
        for server in filter(should_close, list(self.parked)):
            server.close()
        for replica in self._members:
            replica.pools.close_idle(should_close)

    def status(self) -> ReadStatus:
        return {
            **cast(ReadCounterStatus, {name: getattr(self.counters, name) for name in ReadCounters.__slots__}),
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
