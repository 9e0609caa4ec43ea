"""The input of shedding and of the ramp from the DCS: promotions, and the operator's requests."""

from __future__ import annotations

import asyncio
import math
import time

import structlog

from holdfast.core.config.timeouts import ProxyTimeouts, Timeouts
from holdfast.core.model.cluster_state import EpochPhase
from holdfast.core.model.dcs_keys import DcsKeys, split_scope
from holdfast.core.model.errors import DcsUnavailableError, StoredStateError
from holdfast.core.model.ramp import RampAction, RampRequest
from holdfast.dcs.event_order import find_scope
from holdfast.dcs.interface import ALL_EVENTS, Dcs, DcsEntry, KeyPut, WatchEvent, WatchResync
from holdfast.proxy.admission.admission import Admission
from holdfast.proxy.admission.failover_progress import FailoverProgress, find_failover_progress
from holdfast.proxy.routing.router import Routing
from holdfast.system import schedule

log = structlog.get_logger(__name__)

_LOOKUP_ATTEMPTS = 5
"""The events of a failover reach the DCS shortly after its cluster state."""


class RampControl:
    """Driver of the read-write port's `Admission`. ``source`` is the proxy's name in events."""

    def __init__(self, admission: Admission, routing: Routing, dcs: Dcs, keys: DcsKeys, source: str) -> None:
        self._admission = admission
        self._routing = routing
        self._dcs = dcs
        self._request_key = keys.ramp_request
        self._source = source
        self._request: RampRequest | None = None
        self._committed_epoch: int | None = None
        self._failover_epoch = 0
        self._outdated_until_s = -math.inf
        self._needs_lookup = asyncio.Event()

    def apply_dcs_change(self, change: WatchEvent) -> None:
        """Apply a request, and notice an outage of the DCS. Call this before the routing receives ``change``."""
        if (self._routing.dcs_outage_ms or 0) > ProxyTimeouts.late_failover_ms:
            self._outdated_until_s = time.monotonic() + ProxyTimeouts.late_failover_ms / 1000
        if isinstance(change, KeyPut) and change.entry.key == self._request_key:
            self._read_request(change.entry)
            self._apply_request()
        elif isinstance(change, WatchResync):
            for entry in change.snapshot.entries:
                if entry.key == self._request_key:
                    self._read_request(entry)
                    self._apply_request(may_be_duplicate=True)

    def follow_routing(self) -> None:
        """Respond to a new primary. Only a failover deposes the former one, so planned work starts no minimum time."""
        state = self._routing.primary_state
        if state is None:
            return
        known_epoch = self._committed_epoch
        self._committed_epoch = state.committed.epoch
        if state.phase is not EpochPhase.SERVING or state.epoch == self._admission.epoch:
            return
        self._failover_epoch = max((deposed.epoch for deposed in state.deposed_leaders), default=0)
        failover = None
        if known_epoch is None or time.monotonic() < self._outdated_until_s:
            self._needs_lookup.set()
        elif self._failover_epoch > known_epoch:
            failover = FailoverProgress(self._failover_epoch)
        self._admission.on_primary_serving(state.epoch, state is not self._routing.cluster_state, failover)
        self._apply_request(may_be_duplicate=True)

    async def run(self) -> None:
        """Join the response to each failover that this process did not see in time, until cancelled."""
        while True:
            await self._needs_lookup.wait()
            self._needs_lookup.clear()
            attempts = 0
            while attempts < _LOOKUP_ATTEMPTS:
                try:
                    if await self._try_join():
                        break
                    attempts += 1
                except DcsUnavailableError as error:
                    log.debug("ramp.lookup_failed", reason=str(error))
                await schedule.back_off(Timeouts.max_event_flush_delay_ms / 1000)

    async def _try_join(self) -> bool:
        """Return False if the event log may not have the failover yet. Raises `DcsUnavailableError`."""
        policy = self._routing.policy
        duration_ms = 1000 * max(policy.shed_min_duration_s, policy.ramp_min_duration_s)
        if not duration_ms:
            return True
        events = await self._dcs.read_events()
        if events and self._dcs.clock.wall_ms - events[0].time_ms < duration_ms:
            events = await self._dcs.read_events(ALL_EVENTS)
        trusted = [event for event in events if find_scope(event) in ("", split_scope(self._source)[0])]
        progress = find_failover_progress(trusted, self._failover_epoch, self._source, self._dcs.clock.wall_ms)
        if progress is None:
            return self._failover_epoch != self._admission.epoch
        if (
            self._admission.failover_epoch < progress.epoch <= self._admission.epoch
            and not self._routing.is_standby_region
        ):
            self._admission.on_failover(progress)
            self._apply_request(may_be_duplicate=True)
        return True

    def _read_request(self, entry: DcsEntry) -> None:
        self._request = None
        try:
            self._request = RampRequest.from_json(entry.value)
        except StoredStateError as error:
            log.error("dcs.unreadable", key=entry.key, error=str(error))

    def _apply_request(self, *, may_be_duplicate: bool = False) -> None:
        request = self._request
        if request is None or (may_be_duplicate and request.action is RampAction.FASTER):
            return
        if self._admission.is_controlled_by(request.epoch):
            self._admission.apply_ramp_request(request.action)
