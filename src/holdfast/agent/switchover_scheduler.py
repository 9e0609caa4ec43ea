"""Scheduled switchovers, which the primary's agent starts when they are due."""

import time
from collections.abc import Callable

import structlog

from holdfast.agent.dcs_cache import DcsCache
from holdfast.agent.operator_requests import ClusterControl
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import DcsUnavailableError
from holdfast.core.model.scheduled_switchover import PlannedSwitchover
from holdfast.dcs.event_log import EventLog
from holdfast.dcs.interface import Dcs
from holdfast.system import pacing

log = structlog.get_logger(__name__)


class SwitchoverScheduler:
    """The timer. It deletes the schedule from the DCS first, so that a switchover is attempted at most once."""

    def __init__(
        self,
        dcs: Dcs,
        dcs_cache: DcsCache,
        keys: DcsKeys,
        timeouts: Timeouts,
        control: ClusterControl,
        event_log: EventLog,
        is_leader: Callable[[], bool],
        wall_ms: Callable[[], float] = lambda: time.time() * 1000,
    ) -> None:
        self._dcs = dcs
        self._dcs_cache = dcs_cache
        self._keys = keys
        self._timeouts = timeouts
        self._control = control
        self._event_log = event_log
        self._is_leader = is_leader
        self._wall_ms = wall_ms

    async def run(self) -> None:
        unconfirmed: PlannedSwitchover | None = None
        while True:
            sleep = pacing.pause if self._dcs_cache.scheduled_switchover is None else pacing.tick
            await sleep(self._timeouts.loop_interval_ms)
            plan = self._dcs_cache.scheduled_switchover
            if unconfirmed is not None and plan is None:
                self._record("switchover.missed", unconfirmed, "the DCS was unavailable at the scheduled time")
            unconfirmed = None
            if plan is not None and self._is_leader() and self._wall_ms() >= plan.at_ms:
                try:
                    await self._start_switchover(plan)
                except DcsUnavailableError as error:
                    log.warning("switchover.delayed", error=str(error))
                    unconfirmed = plan

    async def _start_switchover(self, plan: PlannedSwitchover) -> None:
        late_ms = round(self._wall_ms() - plan.at_ms)
        await self._dcs.delete(self._keys.planned_switchover)
        self._dcs_cache.scheduled_switchover = None
        if late_ms > self._timeouts.max_switchover_delay_ms:
            self._record("switchover.missed", plan, f"it was due {late_ms // 1000} s ago, when there was no primary")
            return
        for line in await self._control.describe_sessions(changes_primary=True):  # no command shows them
            log.warning("switchover.session_affected", session=line)
        started, message = await self._control.switchover(
            plan.target, force=plan.force, lose_slots=plan.lose_slots, drain=plan.drain
        )
        if not started:
            self._record("switchover.refused", plan, message)

    def _record(self, kind: str, plan: PlannedSwitchover, reason: str) -> None:
        cluster_state = self._dcs_cache.cluster_state
        self._event_log.record(
            kind, cluster_state.epoch if cluster_state else 0, None, target=plan.target or "any", reason=reason
        )
