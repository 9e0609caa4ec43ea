"""The leader lease, which a primary needs for asynchronous replication (docs/concepts/fencing.md).

The primary renews the lease in the DCS. If the DCS does not respond, it asks every other voter for a *grant* instead: a
promise to join no election for a time. `LeaseKeeper` is the primary's side of this, and `LeaseGrant` a voter's. Each
renewal arms the lease watchdog, a separate process that kills PostgreSQL at the deadline even if the agent has died. It
is unrelated to the kernel watchdog. Deadlines are milliseconds on the monotonic clock.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

import structlog

from holdfast.agent.dcs_cache import DcsCache
from holdfast.agent.dependencies import ServerLifecycle
from holdfast.agent.peers import PeerMonitor
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.cluster_state import Member
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import DcsUnavailableError, PostgresError
from holdfast.core.model.lease import LeaseRecord
from holdfast.core.model.lsn import Lsn
from holdfast.dcs.interface import Dcs, DcsEntry
from holdfast.ha.durability import lease_duration_ms, may_acquire_lease, may_have_granted_lease
from holdfast.system.clock import monotonic_ms
from holdfast.system.waiting import Wait

log = structlog.get_logger(__name__)


@dataclass(frozen=True, slots=True)
class LeaseHolder:
    """A leader, its epoch, its current end of WAL, and the voters that could replace it."""

    leader: Member
    epoch: int
    lsn: Lsn | None
    voters: tuple[str, ...]


class LeaseGrant:
    """This node's commitment to the leader to join no election for a limited time."""

    def __init__(self, node: str, dcs_cache: DcsCache, timeouts: Timeouts) -> None:
        self._node = node
        self._dcs_cache = dcs_cache
        self._timeouts = timeouts
        self._started_ms = self._granted_until_ms = monotonic_ms()
        self._was_outside_cluster = False

    def grant(self, duration_ms: int) -> None:
        """Make the grant last at least ``duration_ms`` from now, and at least the local ``leader_lease_ms``."""
        until_ms = monotonic_ms() + max(duration_ms, self._timeouts.leader_lease_ms)
        self._granted_until_ms = max(self._granted_until_ms, until_ms)

    def expires_at_ms(self) -> int:
        """Return the expiry of the grant, including one that a previous agent process may have made.

        A new voter makes the same assumption, because the primary may hold grants for which it was not asked.
        """
        state = self._dcs_cache.cluster_state
        if self._was_outside_cluster:
            self._started_ms = monotonic_ms()
        self._was_outside_cluster = state is not None and self._node not in state.voters
        if not may_have_granted_lease(self._node, self._dcs_cache.cluster_state, self._dcs_cache.lease):
            return self._granted_until_ms
        return max(self._granted_until_ms, self._started_ms + lease_duration_ms(self._dcs_cache.lease, self._timeouts))


class LeaseKeeper:
    """The task that acquires and renews the lease. A renewal counts only after the lease watchdog is armed."""

    def __init__(
        self,
        server: ServerLifecycle,
        dcs: Dcs,
        dcs_cache: DcsCache,
        keys: DcsKeys,
        timeouts: Timeouts,
        peers: PeerMonitor,
        on_change: Callable[[], None],
    ) -> None:
        self._server = server
        self._dcs = dcs
        self._dcs_cache = dcs_cache
        self._keys = keys
        self._timeouts = timeouts
        self._peers = peers
        self._on_change = on_change
        self._desired_holder: LeaseHolder | None = None
        self._is_needed = True
        """True if the server may acknowledge commits without a standby; the watchdog must then stay armed."""
        self._trusts_dcs = True
        self._duration_ms = timeouts.leader_lease_ms
        """Duration of a renewal in the DCS."""
        self._wake = asyncio.Event()
        self._extending = asyncio.Lock()
        """Of two concurrent renewals one loses the compare-and-swap, and `acquire` would return without a lease."""
        self._current_holder: tuple[Member, int] | None = None
        self._expires_at_ms: int | None = None
        self._inherited_lease: tuple[int, str] | None = None
        """The deadline and holder that a previous agent process left in the watchdog."""

    def expires_at_ms(self, leader: Member, epoch: int) -> int | None:
        """Return when this leader's lease expires, less the margin for killing the server; None if it has none."""
        if self._inherited_lease is not None and self._inherited_lease[1] == _format_holder(leader, epoch):
            return self._inherited_lease[0]
        return self._expires_at_ms if self._current_holder == (leader, epoch) else None

    async def adopt(self) -> None:
        """Take over the lease that a previous agent process held for the running server."""
        self._inherited_lease = await self._server.read_watchdog_deadline()

    def set_desired_holder(self, holder: LeaseHolder | None) -> None:
        """Keep renewing the lease for ``holder``. With None, let it expire, so that the watchdog kills the server."""
        self._is_needed = self._trusts_dcs = True
        previous = self._desired_holder
        self._desired_holder = holder
        if (previous and _holder_key(previous)) != (holder and _holder_key(holder)):
            self._wake.set()

    def distrust_dcs(self) -> None:
        """Renew only by grants until the next `set_desired_holder`, because other nodes may use a different DCS."""
        self._trusts_dcs = False

    def release(self) -> None:
        """Give up the lease and disarm the watchdog, because all commits now wait for standbys."""
        if self._desired_holder is not None:
            self._wake.set()
        self._desired_holder = None
        self._is_needed = False

    def on_server_started(self) -> None:
        """Forget the lease that was held, because the watchdog is not yet armed for the new postmaster."""
        self._current_holder = self._expires_at_ms = self._inherited_lease = None
        self._wake.set()

    async def acquire(self, holder: LeaseHolder) -> None:
        """Try to take the lease before returning, and keep it from then on."""
        async with self._extending:
            await self._extend(holder)
        self.set_desired_holder(holder)

    async def prolong(self) -> bool:
        """Make renewals last ``agent_restart_lease_ms`` until `end_prolongation`, and wait for the first such one.

        Return False if the lease is needed, but no such renewal has succeeded within ``leader_lease_ms``.
        """
        self._duration_ms = max(self._timeouts.leader_lease_ms, self._timeouts.agent_restart_lease_ms)
        wait = Wait.fixed(self._timeouts.leader_lease_ms / 1000, poll_s=self._timeouts.busy_loop_interval_ms / 1000)
        self._wake.set()
        while (holder := self._desired_holder) is not None and self._remaining_ms(holder) < self._duration_ms // 2:
            if not await wait.pause():
                return False
        return True

    def end_prolongation(self) -> None:
        self._duration_ms = self._timeouts.leader_lease_ms

    async def run(self) -> None:
        """Renew the lease every heartbeat interval, or disarm the watchdog after `release`, until cancelled."""
        started_ms = monotonic_ms()
        while True:
            try:  # a slow renewal has used part of the lease, so the interval counts from its start
                async with asyncio.timeout((started_ms + self._timeouts.heartbeat_interval_ms - monotonic_ms()) / 1000):
                    await self._wake.wait()
            except TimeoutError:
                pass
            self._wake.clear()
            started_ms = monotonic_ms()
            if self._desired_holder is None:
                if not self._is_needed and (self._current_holder is not None or self._inherited_lease is not None):
                    await self._release_watchdog()
                continue
            before_ms = self._expires_at_ms
            async with self._extending:
                if self._desired_holder is not None:
                    await self._extend(self._desired_holder)
            if before_ms is None and self._expires_at_ms is not None:
                self._on_change()

    async def _release_watchdog(self) -> None:
        self._current_holder = self._expires_at_ms = self._inherited_lease = None
        await self._server.disarm_watchdog()

    async def _extend(self, holder: LeaseHolder) -> None:
        """Try to renew the lease and arm the watchdog. After a failure, the previous deadline stands."""
        if self.expires_at_ms(*_holder_key(holder)) is None:
            try:  # on a busy host, starting a process would use up the first lease
                await self._server.start_watchdog()
            except (PostgresError, OSError) as error:
                log.warning("lease.watchdog_failed", error=str(error))
                return
        until_ms = await (self._renew_by_any_means(holder) if self._trusts_dcs else self._renew_by_grants(holder))
        if until_ms is None:
            return
        try:
            await self._server.arm_watchdog(until_ms, _format_holder(*_holder_key(holder)))
        except (PostgresError, OSError) as error:
            log.warning("lease.watchdog_failed", error=str(error))
            return
        self._current_holder = _holder_key(holder)
        self._expires_at_ms = until_ms
        self._inherited_lease = None

    def _remaining_ms(self, holder: LeaseHolder) -> int:
        return (self.expires_at_ms(*_holder_key(holder)) or 0) - monotonic_ms()

    async def _renew_by_any_means(self, holder: LeaseHolder) -> int | None:
        """Return the deadline from the first renewal that succeeds, or None.

        A slow request to the DCS is not abandoned. It is the best chance after a failover, when the lost primary
        cannot grant the lease. A second one may reach another member; compare-and-swap orders the two.
        """
        patience_s = 2 * self._timeouts.heartbeat_interval_ms / 1000
        duration_ms = self._duration_ms  # the second request must not record a shorter lease than the first
        first = asyncio.create_task(self._renew_in_dcs(holder, duration_ms))
        attempts = [first]
        try:
            await asyncio.wait(attempts, timeout=patience_s)
            if first.done() and not isinstance(first.exception(), DcsUnavailableError):
                return first.result()
            log.warning("lease.dcs_unavailable", error=str(first.exception()) if first.done() else "no response yet")
            attempts.append(asyncio.create_task(self._renew_by_grants(holder)))
            if not first.done() and self._trusts_dcs and self._is_desired(holder):
                attempts.append(asyncio.create_task(self._renew_in_dcs(holder, duration_ms)))
            return await _wait_for_first_deadline(attempts, patience_s)
        finally:
            for attempt in attempts:
                if not attempt.cancel() and not attempt.cancelled():
                    attempt.exception()  # otherwise asyncio would log it

    def _is_desired(self, holder: LeaseHolder) -> bool:
        return self._desired_holder is not None and _holder_key(self._desired_holder) == _holder_key(holder)

    async def _renew_by_grants(self, holder: LeaseHolder) -> int | None:
        """Return the new deadline, or None. Grants can extend a lease that the DCS gave, but not start one."""
        until_ms = monotonic_ms() + self._timeouts.leader_lease_ms - self._timeouts.lease_margin_ms
        voters = (self._desired_holder or holder).voters  # a node may have been added meanwhile
        if self._remaining_ms(holder) > 0 and await self._peers.request_lease_grants(voters, *_holder_key(holder)):
            return until_ms
        return None

    async def _renew_in_dcs(self, holder: LeaseHolder, duration_ms: int) -> int | None:
        """Return the new deadline, which counts from before the request, or None. Raises `DcsUnavailableError`."""
        until_ms = monotonic_ms() + duration_ms - self._timeouts.lease_margin_ms
        return until_ms if await self._renew(holder, duration_ms) else None

    async def _renew(self, holder: LeaseHolder, duration_ms: int) -> bool:
        """Write the lease record by compare-and-swap, and return whether that has succeeded."""
        record = self._dcs_cache.lease
        revision = self._dcs_cache.lease_revision
        if not may_acquire_lease(record, holder.epoch):
            return False
        # The watchdog may still have a later deadline from a previous agent process with a longer lease setting.
        length_ms = max(duration_ms, self._remaining_ms(holder) + self._timeouts.lease_margin_ms)
        new = LeaseRecord(holder.leader, holder.epoch, holder.lsn, duration_ms=length_ms)
        new_revision = await self._dcs.compare_and_swap(self._keys.lease, new.to_json(), revision)
        if new_revision is not None:
            self._dcs_cache.update_lease(DcsEntry(self._keys.lease, new.to_json(), new_revision))
            return True
        entry = await self._dcs.get(self._keys.lease)
        if entry is None:
            self._dcs_cache.clear_lease()
        else:
            self._dcs_cache.update_lease(entry)
        self._wake.set()
        return False


async def _wait_for_first_deadline(attempts: list[asyncio.Task[int | None]], timeout_s: float) -> int | None:
    """Return the first result other than None, unless all attempts fail or time out."""
    pending = set(attempts)
    with suppress(TimeoutError):
        async with Wait.fixed(timeout_s):
            while pending:
                done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
                for attempt in done:
                    with suppress(DcsUnavailableError):
                        if (until_ms := attempt.result()) is not None:
                            return until_ms
    return None


def _holder_key(holder: LeaseHolder) -> tuple[Member, int]:
    return holder.leader, holder.epoch


def _format_holder(leader: Member, epoch: int) -> str:
    return f"{leader} {epoch}"
