"""The agent's side of `holdfast.ha.repair_ladder`: its evidence, its events and its alarm."""

import asyncio
from collections.abc import Awaitable, Callable

from holdfast.agent.dependencies import LocalServer
from holdfast.agent.feature_hooks import FeatureHooks
from holdfast.agent.findings import HealthFindings
from holdfast.agent.login_monitor import LoginMonitor
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.errors import CopyFailedError, HoldfastError, PostgresError, RecoveryError
from holdfast.core.model.node_health import NodeHealth
from holdfast.core.model.node_report import NodeReport
from holdfast.core.model.rehearsal import RehearsalKind
from holdfast.core.model.server_view import ServerStatus, ServerView, Upstream
from holdfast.dcs.event_log import EventLog
from holdfast.ha import actions as a
from holdfast.ha.observation import Observation
from holdfast.ha.repair_ladder import (
    REPAIR_EVENT,
    RepairEvidence,
    RepairLadder,
    RepairStep,
    reports_removed_wal,
)
from holdfast.postgres.session import DATABASE
from holdfast.system import schedule


class RepairMonitor:
    """The inputs and outputs of one node's `RepairLadder`. The HA loop carries out the steps."""

    def __init__(
        self,
        server: LocalServer,
        timeouts: Timeouts,
        ladder: RepairLadder,
        event_log: EventLog,
        findings: HealthFindings,
        observation: Callable[[], Observation | None],
        features: FeatureHooks,
        find_source: Callable[[], Upstream | None],
        check_clone: Callable[[], Awaitable[None]],
    ) -> None:
        self.logins = LoginMonitor(server, timeouts, observation, features)
        self._server = server
        self._ladder = ladder
        self._event_log = event_log
        self._findings = findings
        self._step: RepairStep | None = None
        self._reported: object = None
        self._timeouts = timeouts
        self._observation = observation
        self._features = features
        self._find_source = find_source
        self._check_clone = check_clone
        self._are_trials_due = asyncio.Event()
        self._is_replay_idle = False
        self._reaches_source: bool | None = None
        self._source_error: str | None = None

    async def run_trials(self) -> None:
        """While a standby may need a repair, examine its replay, and make the connection that it makes."""
        while True:
            await self._are_trials_due.wait()
            await schedule.delay(self._timeouts.probe_interval_ms / 1000)
            o = self._observation()
            if o is not None and self._ladder.needs_trials and o.leader_or_candidate != o.member:
                self._is_replay_idle = await self._server.is_replay_idle()
                self._source_error = await self._try_source(o)
                self._reaches_source = self._source_error is None
                if not self._reaches_source:  # the checks load the source, and the obstacle may stay for days
                    await schedule.delay(self._timeouts.hang_timeout_ms / 1000)
                continue
            self._are_trials_due.clear()
            self._is_replay_idle = False
            self._reaches_source = None

    async def _try_source(self, o: Observation) -> str | None:
        """Return why the standby could not stream from its source now, or None."""
        if (source := self._find_source()) is None:
            return "no node is known to have the WAL"
        try:
            async with asyncio.timeout(o.timeouts.rejoin_timeout_ms / 1000):
                await self._server.check_upstream(source, needs_slot=not (o.server.streaming or source.is_remote))
                # If a restart does not cure this database, the agent cannot run the standby until it is cloned.
                if DATABASE in self.logins.errors and o.server.streaming:
                    await self._check_clone()
        except TimeoutError:
            return f"{source.node} does not answer"
        except (HoldfastError, OSError) as error:
            return str(error)
        return None

    def collect_evidence(
        self, server: ServerView, health: NodeHealth, build_report: Callable[[], NodeReport]
    ) -> RepairEvidence:
        """Return the input of the ladder for this iteration. This performs no I/O."""
        is_stopped = server.status is ServerStatus.STOPPED
        if server.status is ServerStatus.ABSENT or (is_stopped and self._ladder.step is not None):
            self.logins.reset()
        if self._ladder.needs_trials:
            self._are_trials_due.set()
        codes = frozenset(finding.code for finding in self._findings.current)
        # Once the server is stopped for a step, it is too late for that check.
        rehearsals = build_report().rehearsals if self._ladder.symptom is not None and not is_stopped else None
        heartbeat = health.local_heartbeat if health.local_heartbeat.error else health.quorum_heartbeat
        self.logins.has_commit_error = heartbeat.error is not None
        return RepairEvidence(
            login_errors=dict(self.logins.errors),
            working_databases=self.logins.working_databases,
            accepts_other_logins=self.logins.accepts_other_logins,
            is_failover_lossless=self.logins.is_failover_lossless,
            heartbeat=heartbeat,
            finding_codes=codes,
            fails_only_for_agent=self.logins.errors.keys() == {DATABASE},
            has_clients=self.logins.has_clients,
            lacks_libraries=self._features.lacks_libraries(),
            is_replay_idle=self._is_replay_idle,
            reaches_source=self._reaches_source,
            source_error=self._source_error,
            is_wal_removed=any(map(reports_removed_wal, self._findings.current)),
            could_start=rehearsals is None or all(f.kind != RehearsalKind.START for f in rehearsals.failures),
        )

    def on_action_failed(self, kind: type[a.Action], error: Exception) -> None:
        if kind in (a.Clone, a.StageClone):
            self._ladder.on_clone_failed(str(error), has_copied=isinstance(error, CopyFailedError))
        elif isinstance(error, RecoveryError) or (kind is a.ReadEndOfWal and isinstance(error, PostgresError)):
            self._ladder.on_recovery_attempted()
        elif kind is a.StartPostgres:
            self._ladder.on_start_prevented()

    async def report(self, o: Observation) -> None:
        """Record the beginning of a step, and update the alarm."""
        ladder = self._ladder
        current = ladder.symptom, ladder.blocker, ladder.step, ladder.error
        if current == self._reported:
            return
        self._reported = current
        needs_log = ladder.symptom is not None and ladder.error is None
        logged_error = await self._server.find_server_error() if needs_log else None
        self._findings.replace("repair ladder", ladder.describe(o, logged_error))
        if ladder.step is not None and ladder.step is not self._step:
            error = ladder.error or logged_error or "the server log shows no error"
            self._event_log.record(
                REPAIR_EVENT, o.promised_epoch, step=ladder.step.value, symptom=ladder.report.symptom, error=error
            )
        self._step = ladder.step
