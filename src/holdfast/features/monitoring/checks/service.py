"""Agent service that runs the checks on a schedule, on the primary or on a standby region's relay.

The results never enter the node's report, so they affect neither the HA loop nor any operation.
"""

import asyncio
import json
import math
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Final

from aiohttp import web

from holdfast.api.collector import Collector, SectionSource
from holdfast.api.monitoring.exposition import render_metrics
from holdfast.api.service import AgentContext, ServiceRoute
from holdfast.core.model.components import LossForecast
from holdfast.core.model.finding_codes import Area
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.health_report import HealthReport
from holdfast.core.model.symptoms import encode_symptoms
from holdfast.core.model.topology import ClusterTopology
from holdfast.features.monitoring import routes
from holdfast.features.monitoring.checks.metrics import FINDING_METRICS, TOLERANCE_METRICS
from holdfast.features.monitoring.checks.rules import describe_missing_results, is_incident
from holdfast.features.monitoring.checks.types import (
    ScheduledResults,
)
from holdfast.features.monitoring.timeouts import SCHEDULED_CHECKS_TIMEOUT_S, SCHEDULED_CHECKS_WAIT_S
from holdfast.system import schedule
from holdfast.system.priority import low_priority

FINDINGS_INTERVAL_S = 60.0
"""Interval at which the primary's agent collects the findings for the metrics and the event log."""
SCHEDULED_CHECKS_DELAY_S = 300.0
"""Time before a new primary's first setup and tuning checks."""
SCHEDULED_CHECKS_INTERVAL_S = 3600.0


_EVENT_INTERVAL_S: Final = 600
"""Interval at which a lasting finding is recorded again, so that the period of an incident report includes it."""
_MAX_RECORDED: Final = 5
_DEFERRED: Final = "they are deferred during a lock queue or a shortage of disk space, memory or connections"


class CheckScheduler:
    """The schedule and its last results. ``is_paused`` defers the setup and tuning checks during a shortage."""

    def __init__(
        self,
        agent: AgentContext,
        get_topology: Callable[[], ClusterTopology],
        is_responsible: Callable[[], bool],
        is_paused: Callable[[], bool],
        collector: SectionSource,
    ) -> None:
        self._agent = agent
        self._get_topology = get_topology
        self._is_responsible = is_responsible
        self._is_paused = is_paused
        self._collector = collector
        self._checks: asyncio.Task[None] | None = None
        self._reset()

    def _reset(self) -> None:
        if self._checks is not None:
            self._checks.cancel()
        self._findings: tuple[Finding, ...] = ()
        self._losses: tuple[LossForecast, ...] = ()
        self._results = ScheduledResults()
        self._problem: str | None = None
        self._checked_s: float | None = None
        self._due_s = time.monotonic() + SCHEDULED_CHECKS_DELAY_S
        self._recorded_s: dict[str, float] = {}

    def render_metrics(self) -> bytes:
        is_responsible = self._is_responsible()
        findings = render_metrics(FINDING_METRICS, self._findings if is_responsible else ())
        return findings + render_metrics(TOLERANCE_METRICS, self._losses if is_responsible else ())

    async def run(self) -> None:
        try:
            async for _ in schedule.every(FINDINGS_INTERVAL_S):
                if not self._is_responsible():
                    self._reset()
                    continue
                await self._collect_findings()
                if time.monotonic() < self._due_s:
                    continue
                if self._is_paused() or any(map(is_incident, self._findings)):
                    self._problem = _DEFERRED
                else:
                    self._start_checks()
        finally:
            self._reset()
            await self._collector.close()

    async def _collect_findings(self) -> None:
        is_ok, value = await asyncio.shield(self._collector.request("findings", self._get_topology()))
        if not is_ok:  # the earlier findings remain, so that a failure ends no alert
            earlier = (finding for finding in self._findings if finding.code != "not_examined")
            self._findings = (*earlier, Finding("not_examined", Severity.UNKNOWN, json.loads(value)))
            return
        report = HealthReport.from_json(value)
        self._findings = report.findings
        self._losses = report.losses
        serious = [f for f in self._findings if f.is_serious and f.area is Area.NOW][:_MAX_RECORDED]
        now_s = time.monotonic()
        if any(now_s - self._recorded_s.get(f.code, -math.inf) >= _EVENT_INTERVAL_S for f in serious):
            self._recorded_s |= {finding.code: now_s for finding in serious}
            self._agent.event_log.record("health.observed", self._agent.epoch, symptoms=encode_symptoms(serious))

    def _start_checks(self) -> asyncio.Task[None]:
        if self._checks is None or self._checks.done():
            if self._problem == _DEFERRED:  # the incident is over, and a run can take many minutes
                self._problem = None
            self._checks = asyncio.create_task(self._run_checks())
        return self._checks

    async def _run_checks(self) -> None:
        started_s = time.monotonic()
        collector = Collector(
            self._agent.settings, "holdfast.features.monitoring.checks.collector", SCHEDULED_CHECKS_TIMEOUT_S
        )
        try:
            with low_priority():
                is_ok, value = await asyncio.shield(collector.request("scheduled", self._get_topology()))
        finally:
            await collector.close()  # releases the memory that the facts of all databases take
        if is_ok:
            self._results = ScheduledResults.from_json(value)
            self._checked_s = started_s
        self._problem = None if is_ok else json.loads(value)
        ended_s = time.monotonic()
        # Without results, the cluster does not count as healthy, so only a long run delays the next attempt.
        retry_s = 2 * (ended_s - started_s)
        self._due_s = ended_s + (SCHEDULED_CHECKS_INTERVAL_S if is_ok else retry_s)

    async def read_results(self, *, refresh: bool) -> ScheduledResults:
        """Return the last results, with a finding if a due run is missing. Concurrent refreshes share one run."""
        problem = self._problem
        pending = None
        if refresh and self._is_paused():
            problem = _DEFERRED
        elif refresh and self._is_responsible():
            _, pending = await asyncio.wait([self._start_checks()], timeout=SCHEDULED_CHECKS_WAIT_S)
            problem = "they are still running, and `holdfast status` will show it" if pending else self._problem
        missing = () if problem is None else (describe_missing_results(problem),)
        age_s = None if self._checked_s is None else time.monotonic() - self._checked_s
        return replace(
            self._results, findings=(*self._results.findings, *missing), age_s=age_s, is_running=bool(pending)
        )


def build_route(scheduler: CheckScheduler) -> ServiceRoute:
    """Return ``GET /checks``."""

    async def handle(request: web.Request) -> web.Response:
        results = await scheduler.read_results(refresh=request.query.get("refresh") == "true")
        return web.json_response(body=results.to_json())

    return routes.GET_CHECKS.bind(handle)
