"""Service that reports weakened durability in ``holdfast status`` and in the event log."""

import itertools

import structlog

from holdfast.agent.ha_loop import Agent
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.cluster_state import REGION_COUNT
from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.findings import UNLOGGED_TABLES, WEAKENING_CODES
from holdfast.core.model.server_view import ServerStatus
from holdfast.dcs.event_log import EventLog
from holdfast.postgres.durability import DurabilityCheck
from holdfast.system import pacing

log = structlog.get_logger(__name__)

_CHECKS_PER_FUNCTION_SCAN = 4
"""A scan costs a new connection."""
_CHECKS_AFTER_PROMOTION = 30
"""Unlogged tables that are found this early in an epoch may be from the previous one, whose primary missed them."""


class DurabilityMonitor:
    """A periodic `DurabilityCheck`. Each weakening is recorded once per epoch, for reports on lost commits."""

    def __init__(self, check: DurabilityCheck, agent: Agent, event_log: EventLog, timeouts: Timeouts) -> None:
        self._check = check
        self._agent = agent
        self._event_log = event_log
        self._timeouts = timeouts

    async def run(self) -> None:
        """Check until cancelled. The previous findings remain while the server cannot be inspected."""
        recorded: set[tuple[int, str, str]] = set()
        epoch = remaining_checks = 0
        for number in itertools.count(1):
            is_scan_due = await self._pause() or number % _CHECKS_PER_FUNCTION_SCAN == 0
            if not pacing.is_unused():
                self._check.outdate_scans()
            try:
                findings = await self._check.inspect(scan_functions=is_scan_due)
            except (HoldfastError, OSError) as error:
                log.debug("could not inspect durability settings", error=str(error))
                continue
            self._agent.findings.replace("durability", findings)
            if epoch != self._agent.control.epoch:
                epoch = self._agent.control.epoch
                remaining_checks = _CHECKS_AFTER_PROMOTION
            current = {(epoch, f.code, f.message) for f in findings if f.code in WEAKENING_CODES}
            if epoch > 1 and remaining_checks > 0:
                # The period must outlast the election, the promotion, and the first scan of every database.
                if self._is_primary() and not self._check.has_new_databases:
                    remaining_checks -= 1
                state = self._agent.control.cluster_state
                previous = range(max(1, epoch - (REGION_COUNT if state and state.region else 1)), epoch)
                current |= {(e, f.code, f.message) for e in previous for f in findings if f.code == UNLOGGED_TABLES}
            for affected, code, message in sorted(current - recorded):
                self._event_log.record("durability.weakened", affected, code=code, reason=message)
            recorded = current

    def _is_primary(self) -> bool:
        o = self._agent.observation
        return o is not None and o.server.status is ServerStatus.PRIMARY

    async def _pause(self) -> bool:
        """Wait for the next check, and return whether it has to scan a database.

        Rescanning hundreds of databases takes many minutes, so without clients the checks in between are omitted.
        """
        interval_ms = self._timeouts.durability_check_interval_ms
        if self._check.has_new_databases or not pacing.is_unused():  # a client can weaken durability at any time
            await pacing.tick(interval_ms)
        elif self._check.has_outdated_scans:
            await pacing.pause(interval_ms, _CHECKS_PER_FUNCTION_SCAN * interval_ms)
            return pacing.is_unused()
        else:
            await pacing.pause(interval_ms)
        return False
