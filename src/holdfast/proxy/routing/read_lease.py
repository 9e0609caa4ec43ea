"""The lease under which the proxy may return the primary's results (docs/internals/protocol.md, "Reads").

A frozen primary that resumes after a failover would return stale data. Each proxy therefore keeps a leased DCS record
with the epoch that it has applied, and a new primary waits until every record shows the new epoch or has expired. While
the DCS is unavailable, the lease is extended only for as long as the primary's agent can guarantee that no other
primary is serving. The other region's candidate does not see these records, so in a standby region only the agent
extends the lease.

The proxy on the primary's host is lost together with the primary. It uses a lease that expires while that failure is
being detected, unless its renewals are too slow for one. A proxy whose lease keeps lapsing, or stays lapsed while its
renewals fail, requests a longer one, for which a candidate then waits.

A renewal proves nothing until a linearizable read has followed it, because a deposed etcd leader can still answer it.
A proxy without clients returns no results, and defers that read until a client logs in.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import math
from collections.abc import Callable
from dataclasses import dataclass

import structlog

from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.deadline import Backoff
from holdfast.core.model.errors import DcsUnavailableError
from holdfast.dcs.interface import Dcs, DcsLease, KeyPut
from holdfast.proxy.routing.agent_requests import REQUEST_ERRORS
from holdfast.proxy.routing.route_cache import LeaseDeadline
from holdfast.proxy.routing.router import Routing
from holdfast.system import schedule
from holdfast.system.waiting import Wait

log = structlog.get_logger(__name__)

CLOCK_DRIFT_FACTOR = 0.98
"""Safety factor for durations measured by another host's clock."""
_RENEWAL_FRACTION = 0.25
"""Pause between two renewals, relative to the TTL."""
_UNUSED_RENEWAL_FRACTION = 0.42
"""The same while a lapse would delay no client. It ends before the primary's agent would be asked."""
_MIN_PAUSE_FRACTION = 0.02
"""Shortest pause between two requests to the primary's agent, relative to ``read_lease_ms``."""
_MAX_DEFERRAL_S = 30
"""Interval of reads without clients. They keep the etcd token valid, and reveal a member without a quorum."""
_LAPSES_BEFORE_LONG_LEASE = 4
"""Consecutive signs that the lease is too short. A single outage or suspension causes up to three."""


@dataclass(slots=True)
class _EpochRecord:
    """A DCS lease and its key. A key is never reused, because a delayed write could attach it to a former lease."""

    key: str
    lease: DcsLease
    requested_ttl_s: int
    """The DCS may have granted more."""
    epoch: int = -1


class ReadLease:
    """Holder of the proxy's epoch record and of the resulting deadline."""

    def __init__(
        self,
        name: str,
        cluster: str,
        dcs: Dcs,
        routing: Routing,
        timeouts: Timeouts,
        apply_change: Callable[[KeyPut], None],
        on_valid: Callable[[], None],
        clock: Callable[[], float] | None = None,
        *,
        host: str,
        has_clients: Callable[[], bool] = lambda: True,
    ) -> None:
        """Create the lease. ``name`` is unique to the process; ``apply_change`` must take effect before it returns.

        ``host`` is the proxy's address, in the form in which a node on the same host publishes its own.

        ``apply_change`` receives the cluster state that a renewal has read. ``on_valid`` is called when an expired
        lease becomes valid. ``clock`` replaces the monotonic clock, and returns seconds.
        """
        self.deadline = LeaseDeadline(-math.inf, clock)
        """Time until which no newer primary can be serving. Call `discard_unconfirmed` before a new client uses it."""
        self._confirmed_until_s = -math.inf
        """The part of the deadline that rests on no deferred read."""
        self._read_due_s = -math.inf
        self._is_read_deferred = False
        self._renewal_lock = asyncio.Lock()
        self._keys = DcsKeys(cluster)
        self._name = name
        self._host = host
        self._has_clients = has_clients
        self._dcs = dcs
        self._routing = routing
        self._timeouts = timeouts
        self._apply_change = apply_change
        self._on_valid = on_valid
        self._record: _EpochRecord | None = None
        self._replaced: _EpochRecord | None = None
        """The previous record, on which the deadline may rest until the current one has been renewed."""
        self._slow_until_s = -math.inf
        self._long_until_s = -math.inf
        self._renewed_until_s = math.inf
        """Expiry according to the last renewal in the DCS."""
        self._lapses = 0
        self._agent_timeout = Backoff(timeouts.read_lease_ms / 1000)
        """A late response extends nothing, but further requests would only delay a slow agent more."""

    @property
    def lapse_ms(self) -> int | None:
        """Time since the lease expired, or None if it is valid or has never been."""
        remaining_s = self._remaining_s
        if remaining_s > 0 or math.isinf(remaining_s):
            return None
        return round(-1000 * remaining_s)

    async def confirm(self) -> None:
        """Perform the read that was deferred while there were no clients. Call this before a client logs in.

        If the DCS does not answer in time, the deadline is shortened to its confirmed part, and no error is raised.
        """
        if self._confirmed_until_s < self.deadline.expires_s:
            with contextlib.suppress(DcsUnavailableError, TimeoutError):
                async with Wait.fixed(2 * self._timeouts.dcs_hedge_delay_ms / 1000), self._renewal_lock:
                    if self._confirmed_until_s < self.deadline.expires_s:
                        started_s = self.deadline.now_s()
                        await self._rely_on(await self._renew(), started_s)
            self.discard_unconfirmed()

    def discard_unconfirmed(self) -> None:
        """Shorten the deadline to the part that a read has confirmed. No read is deferred while there are clients."""
        self.deadline.expires_s = min(self.deadline.expires_s, self._confirmed_until_s)

    async def run(self) -> None:
        """Renew the lease through the DCS, or through the primary's agent if that fails, until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._run_renewals())
            group.create_task(self._run_primary_fallback())

    async def _run_renewals(self) -> None:
        """Renew periodically, and immediately when a new epoch starts."""
        timeout = Backoff(self._timeouts.proxy_lease_s / 2, max_factor=4)
        due_s = self.deadline.now_s()
        while True:
            started_s = self.deadline.now_s()
            try:
                limit_s = self._long_ttl_s if self._needs_long_lease else timeout.current_s
                async with Wait.fixed(limit_s), self._renewal_lock:
                    record = await self._renew()
                    await self._rely_on(record, started_s)
            except (DcsUnavailableError, TimeoutError) as error:
                if isinstance(error, TimeoutError):
                    timeout.record_timeout(timeout.current_s)
                # A DCS that keeps electing leaders completes too few renewals to show that the lease is too short.
                if self._needs_long_lease or (self.lapse_ms or 0) / 1000 > self._long_ttl_s / 2:
                    self._prefer_long_lease()
                log.debug("read_lease.dcs_unavailable", error=str(error))
                await schedule.back_off(self._timeouts.dcs_retry_interval_ms / 1000)
                continue
            now_s = self.deadline.now_s()
            timeout.record_response(now_s - started_s)
            if self._needs_long_lease and now_s - due_s > self._timeouts.proxy_lease_s / 4:
                self._prefer_long_lease()
            if now_s - due_s > self._timeouts.short_proxy_lease_s / 3:
                self._slow_until_s = now_s + self._timeouts.slow_renewal_period_s
            interval_s = record.lease.ttl_s * (_RENEWAL_FRACTION if self._has_clients() else _UNUSED_RENEWAL_FRACTION)
            due_s = now_s
            if now_s - started_s > record.lease.ttl_s * _RENEWAL_FRACTION:
                continue  # after a pause, an equally slow renewal could end too late
            due_s += interval_s
            try:
                async with asyncio.timeout(interval_s):
                    while self._routing.local_epoch <= record.epoch:
                        await self._routing.wait_changed()
            except TimeoutError:
                pass

    @property
    def _long_ttl_s(self) -> int:
        return self._timeouts.long_proxy_lease_factor * self._timeouts.proxy_lease_s

    @property
    def _needs_long_lease(self) -> bool:
        return self.deadline.now_s() < self._long_until_s

    def _prefer_long_lease(self) -> None:
        self._long_until_s = self.deadline.now_s() + 2 * self._long_ttl_s

    def _record_lapse(self) -> None:
        self._lapses += 1
        if self._lapses >= _LAPSES_BEFORE_LONG_LEASE:
            self._prefer_long_lease()

    def _choose_ttl_s(self) -> int:
        if self._record is not None and (self._replaced is not None or self._routing.get_primary() is None):
            return self._record.requested_ttl_s  # one change at a time, and none that would delay a failover
        if self._needs_long_lease:
            return self._long_ttl_s
        if self._routing.is_lost_with_primary(self._host) and self.deadline.now_s() >= self._slow_until_s:
            return self._timeouts.short_proxy_lease_s
        return self._timeouts.proxy_lease_s

    async def _rely_on(self, record: _EpochRecord, started_s: float) -> None:
        """Extend the deadline after a renewal that began at ``started_s``, and give up the previous record."""
        expires_s = started_s + CLOCK_DRIFT_FACTOR * record.lease.ttl_s
        if self.deadline.now_s() > self._renewed_until_s:
            self._record_lapse()
        else:
            self._lapses = 0
        self._renewed_until_s = expires_s
        if not self._routing.is_standby_region:
            self._extend_deadline(expires_s, is_confirmed=not self._is_read_deferred)
        if self._replaced is not None:
            lease = self._replaced.lease
            self._replaced = None
            self.deadline.expires_s = min(self.deadline.expires_s, expires_s)
            await self._dcs.revoke_lease(lease)

    async def _run_primary_fallback(self) -> None:
        lease_s = self._timeouts.read_lease_ms / 1000
        request_s = 0.0
        while True:
            pause_s = max(lease_s * _MIN_PAUSE_FRACTION, lease_s / 4 - request_s)
            if self._routing.is_standby_region:  # a response takes long, and every lapse would hold clients
                pause_s = min(pause_s, max(lease_s * _MIN_PAUSE_FRACTION, self._remaining_s - lease_s / 2))
            await schedule.delay(pause_s)
            ttl_s = self._timeouts.proxy_lease_s if self._record is None else self._record.lease.ttl_s
            started_s = self.deadline.now_s()
            if self._routing.is_standby_region or self._remaining_s < ttl_s / 2:
                await self._renew_from_primary()
            request_s = self.deadline.now_s() - started_s

    @property
    def _remaining_s(self) -> float:
        return self.deadline.expires_s - self.deadline.now_s()

    def _extend_deadline(self, expires_s: float, *, is_confirmed: bool = True) -> None:
        was_valid = self.deadline.is_valid()
        proven_s = min(self._confirmed_until_s, self.deadline.expires_s)  # the deadline may have been shortened
        self._confirmed_until_s = max(proven_s, expires_s) if is_confirmed else proven_s
        self.deadline.expires_s = max(self.deadline.expires_s, expires_s)
        if not was_valid and self.deadline.is_valid():
            self._on_valid()

    async def close(self) -> None:
        """Revoke the lease, so that a new primary does not wait for a stopped proxy."""
        for record in filter(None, (self._record, self._replaced)):
            try:
                async with asyncio.timeout(self._timeouts.dcs_request_timeout_ms / 1000):
                    await self._dcs.revoke_lease(record.lease)
            except (DcsUnavailableError, TimeoutError) as error:
                log.debug("read_lease.revoke_failed", error=str(error))

    async def _renew(self) -> _EpochRecord:
        """Renew the record before reading the cluster state, so that the leader of any later epoch waits for it."""
        ttl_s = self._choose_ttl_s()
        if self._record is not None and self._record.requested_ttl_s != ttl_s:
            self._replaced = self._record
            self._record = None
        if self._record is not None and not await self._dcs.keep_alive(self._record.lease):
            self._record = None
            self._slow_until_s = self.deadline.now_s() + self._timeouts.slow_renewal_period_s
            self._record_lapse()
            ttl_s = self._choose_ttl_s()
        if self._record is None:
            lease = await self._dcs.grant_lease(ttl_s)
            self._record = _EpochRecord(f"{self._keys.proxy_epoch(self._name)}/{lease.id:x}", lease, ttl_s)
        record = self._record
        is_settled = record.epoch >= self._routing.local_epoch and self._replaced is None and self.deadline.is_valid()
        if is_settled and not self._has_clients() and self.deadline.now_s() < self._read_due_s:
            self._is_read_deferred = True
            return record
        if self._is_read_deferred:
            # A deposed member may have answered until the record expired. The read finds one that has a quorum.
            await self._read_cluster_state()
            self._is_read_deferred = False
            return await self._renew()
        if record.epoch < 0:  # also after an attempt that timed out between the two requests
            await self._dcs.put(record.key, b"0", record.lease)
            record.epoch = 0
        await self._read_cluster_state()
        if (epoch := self._routing.local_epoch) > record.epoch:
            await self._dcs.put(record.key, str(epoch).encode(), record.lease)
            record.epoch = epoch
        return record

    async def _read_cluster_state(self) -> None:
        entry = await self._dcs.get(self._keys.cluster_state)
        if entry is not None:
            self._apply_change(KeyPut(entry))
        self._read_due_s = self.deadline.now_s() + _MAX_DEFERRAL_S

    async def _renew_from_primary(self) -> None:
        """Extend the deadline by the time for which the primary's quorum or lease rules out another primary."""
        primary = self._routing.get_primary()
        if primary is None and self._routing.is_standby_region:
            primary = self._routing.get_candidate()  # its agent can answer before its cluster state arrives here
        if primary is None:
            return
        started_s = self.deadline.now_s()
        try:
            async with Wait(self._agent_timeout):
                response = await self._routing.agents.request(primary.api_url, "/fresh")
            body = json.loads(response.body)
            if primary.is_remote:
                self._routing.remote_round_trips_s.append(self.deadline.now_s() - started_s)
            if body["epoch"] == primary.epoch and self._routing.find_change_of_primary(primary) is None:
                self._extend_deadline(started_s + CLOCK_DRIFT_FACTOR * int(body["fresh_for_ms"]) / 1000)
        except (*REQUEST_ERRORS, KeyError, TypeError) as error:
            log.debug("read_lease.unconfirmed", error=str(error))
