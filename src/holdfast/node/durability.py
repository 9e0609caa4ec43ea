"""Service that reports weakened durability in ``holdfast status`` and in the event log."""

from __future__ import annotations

import asyncio
import itertools

import structlog

from holdfast.model.errors import HoldfastError
from holdfast.model.timeouts import Timeouts
from holdfast.node.agent import Agent
from holdfast.postgres.durability import WEAKENING_CODES, DurabilityCheck
from holdfast.store.journal import Journal

log = structlog.get_logger(__name__)

_CHECKS_PER_FUNCTION_SCAN = 4
"""A scan costs a new connection."""


class DurabilityMonitor:
    """Runs a `DurabilityCheck` periodically. Each weakening is recorded once per epoch, for reports on lost commits."""

    def __init__(self, check: DurabilityCheck, agent: Agent, journal: Journal, timeouts: Timeouts) -> None:
        self._check = check
        self._agent = agent
        self._journal = journal
        self._timeouts = timeouts

    async def run(self) -> None:
        """Check until cancelled. The previous findings remain while the server cannot be inspected."""
        recorded: set[tuple[int, str]] = set()
        for number in itertools.count(1):
            await asyncio.sleep(self._timeouts.durability_interval_ms / 1000)
            try:
                findings = await self._check.inspect(scan_functions=number % _CHECKS_PER_FUNCTION_SCAN == 0)
            except (HoldfastError, OSError) as error:
                log.debug("could not inspect durability settings", error=str(error))
                continue
            self._agent.findings.replace("durability", findings)
            current = {(self._agent.control.epoch, f.message) for f in findings if f.code in WEAKENING_CODES}
            for epoch, message in sorted(current - recorded):
                self._journal.record("durability.weakened", epoch, reason=message)
            recorded = current
