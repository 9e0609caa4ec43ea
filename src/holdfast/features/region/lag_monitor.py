"""Service that measures the lag between the regions, and reports their findings."""

import time
from dataclasses import replace

import structlog

from holdfast.agent.ha_loop import Agent
from holdfast.core.model.errors import PostgresError
from holdfast.core.model.formatting import format_utc
from holdfast.core.model.node_report import NodeReport
from holdfast.core.model.region import REGION_SLOT_NODE
from holdfast.core.model.region_health import RegionHealth, RegionRole
from holdfast.core.model.server_view import ServerStatus
from holdfast.features.region.health_rules import RegionCondition, RegionSample, RegionTracker, describe_role
from holdfast.postgres.config import get_slot_name
from holdfast.postgres.instance import Instance
from holdfast.postgres.schema import NO_LOCK_WAIT, OWNERSHIP_CHECKS
from holdfast.system import pacing
from holdfast.system.clock import monotonic_ms

log = structlog.get_logger(__name__)

_QUERY = """
SELECT (1000 * extract(epoch FROM pg_last_xact_replay_timestamp()))::bigint,
       CASE WHEN NOT pg_is_in_recovery() THEN (pg_current_wal_flush_lsn() - '0/0')::bigint END,
       (flush_lsn - '0/0')::bigint, ceil(1000 * extract(epoch FROM flush_lag))::bigint,
       (wal_status IN ('unreserved', 'lost')) IS TRUE
  FROM (SELECT) one LEFT JOIN pg_replication_slots ON slot_name = %s LEFT JOIN pg_stat_replication ON pid = active_pid
"""
_HEARTBEAT_QUERY = "SELECT (1000 * extract(epoch FROM max(at)))::bigint FROM holdfast.heartbeat"


async def sample_region(instance: Instance) -> RegionSample:
    """Read the server's part of the replication between the regions. Raises `PostgresError`."""
    session = instance.get_session("activity", settings=NO_LOCK_WAIT)
    (row,) = await session.fetch(_QUERY, (get_slot_name(REGION_SLOT_NODE),))
    sample = RegionSample(*row)
    if sample.flush_lsn is None and sample.last_commit_ms is None:  # no commit has been replayed since the start
        await session.fetch(OWNERSHIP_CHECKS["heartbeat"])
        return RegionSample(*(await session.fetch(_HEARTBEAT_QUERY))[0])
    return sample


class RegionLagMonitor:
    """The source of `NodeReport.region`. It runs no SQL in a cluster without another region."""

    def __init__(self, agent: Agent, instance: Instance) -> None:
        self._agent = agent
        self._instance = instance
        self._tracker = RegionTracker()
        self._measured_ms = 0
        self._was_standby = False

    def extend_report(self, report: NodeReport) -> NodeReport:
        """Add the last measurement, without its figures if it is outdated."""
        o = self._agent.observation
        measured = self._agent.region.health
        if o is None or (health := describe_role(o, report.goal_state)) is None:
            return report
        is_recent = monotonic_ms() - self._measured_ms < 2 * o.timeouts.unreachable_timeout_ms
        return replace(report, region=measured if is_recent and _is_same_term(health, measured) else health)

    async def run(self) -> None:
        """Measure until cancelled."""
        while True:
            await pacing.pause(self._agent.settings.timeouts.heartbeat_interval_ms)
            self._measure(await self._sample())

    async def _sample(self) -> RegionSample:
        agent = self._agent
        o = self._agent.observation
        if o is not None and self._agent.region.health is not None:
            is_standby = (
                self._agent.region.health.role is RegionRole.STANDBY and o.server.status is ServerStatus.STANDBY
            )
            try:
                if is_standby or agent.serves_writes():
                    return await sample_region(self._instance)
            except PostgresError as error:
                log.debug("region_sample.failed", error=str(error))
        return RegionSample()

    def _measure(self, sample: RegionSample) -> None:
        agent = self._agent
        o = self._agent.observation
        now_ms = monotonic_ms()
        goal_state = agent.build_report().goal_state if o is not None and describe_role(o, "") else ""
        if o is None or (health := describe_role(o, goal_state)) is None:
            self._agent.region.health = None
            agent.findings.replace("region", ())
            return
        if not _is_same_term(health, self._agent.region.health):
            self._tracker = RegionTracker()
        if goal_state != RegionCondition.DIVERGED:  # its last commit is not one of the primary's
            health = self._tracker.measure(health, o, sample, now_ms, round(time.time() * 1000))
        self._agent.region.health = health
        self._measured_ms = now_ms
        agent.findings.replace(
            "region", self._tracker.check(health, o, goal_state, now_ms, agent.region.errors.values())
        )
        if self._was_standby and sample.flush_lsn is not None and sample.last_commit_ms is not None:
            # PostgreSQL keeps this time after a promotion. The outage of the incident is measured from it.
            at_ms = sample.last_commit_ms
            agent.event_log.record(
                "region.last_commit", agent.epoch, committed_ms=at_ms, committed_at=format_utc(at_ms)
            )
        self._was_standby = health.role is RegionRole.STANDBY or (self._was_standby and sample.flush_lsn is None)


def _is_same_term(health: RegionHealth, other: RegionHealth | None) -> bool:
    return other is not None and (health.role, health.term, health.peer) == (other.role, other.term, other.peer)
