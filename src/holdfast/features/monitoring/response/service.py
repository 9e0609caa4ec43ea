"""Agent service that watches disks, memory and lag, takes the automatic actions, and serves the evidence."""

import asyncio
import math
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final

import structlog
from aiohttp import web

from holdfast.api.monitoring.exposition import render_metrics
from holdfast.api.service import AgentContext, ServiceRoute
from holdfast.core.model.client_sessions import ActiveSession
from holdfast.core.model.errors import PostgresError
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.first_response import IncidentKind, WriteRestriction
from holdfast.core.model.formatting import format_bytes
from holdfast.core.model.node_report import NodeReport
from holdfast.core.model.server_rules import MemoryState
from holdfast.core.sql.fingerprint import has_data_statement
from holdfast.core.sql.space_usage import frees_space
from holdfast.features.monitoring import routes
from holdfast.features.monitoring.response import disk_rules, queries
from holdfast.features.monitoring.response.lag_rules import TOO_SLOW, LagController, StandbyPosition
from holdfast.features.monitoring.response.metrics import RESPONSE_METRICS
from holdfast.features.monitoring.response.types import NodeEvidence, SpaceUsage
from holdfast.features.monitoring.response.usage import UsageHistory
from holdfast.features.monitoring.response.volumes import VolumeMaintenance
from holdfast.features.monitoring.timeouts import RESPONSE_INTERVAL_MS
from holdfast.features.monitoring.workload.resource_usage import measure_temp_files
from holdfast.features.monitoring.workload.session_labels import describe_session
from holdfast.ha.health_checks import find_finding
from holdfast.ha.observation import Observation
from holdfast.postgres.client_sessions import list_client_sessions, stop_statement
from holdfast.postgres.instance import Instance
from holdfast.system import schedule
from holdfast.system.disk import DiskTimeoutError

log = structlog.get_logger(__name__)

EVIDENCE_SHARING_S = 2.0
"""Age up to which a running sample of a server also answers later requests."""
MIN_RESPONSE_INTERVAL_MS = 250
"""Replaces `RESPONSE_INTERVAL_MS` when a volume has little free space."""


_FASTEST_BYTES_PER_S: Final = 1024**3
"""Rate of writes for which the interval between checks is short enough."""
_WAL_SAMPLE_S = 10
_RECENT_WAL_SAMPLES = 6
_WAL_SAMPLES = 96
_MIN_REMOVABLE_BYTES: Final = 32 * 1024**2
_LONG_WRITE_MS: Final = 1000


class FirstResponder:
    """The first response on one node. Its actions need no SQL while the volumes and the memory suffice."""

    def __init__(
        self,
        agent: AgentContext,
        instance: Instance,
        observe: Callable[[], Observation | None],
        build_report: Callable[[], NodeReport],
        report_findings: Callable[[Iterable[Finding]], None],
    ) -> None:
        self._agent = agent
        self._instance = instance
        self._observe = observe
        self._build_report = build_report
        self._report_findings = report_findings
        self._volumes: dict[str, disk_rules.VolumeMonitor] = {}
        self._space: SpaceUsage | None = None
        self._memory: MemoryState | None = None
        self._lag = LagController(agent.settings.timeouts.max_catch_up_ms / 1000)
        self._wal_positions: deque[tuple[float, int]] = deque(maxlen=_WAL_SAMPLES)
        self._actions: dict[str, str] = {}
        """The reason for each action in effect, by rule."""
        self._restriction: WriteRestriction | None = None
        self._usage = UsageHistory(instance)
        self._maintenance = VolumeMaintenance(agent)
        self._collection: asyncio.Task[NodeEvidence] | None = None
        self._collection_started_s = 0.0

    def get_write_restriction(self) -> WriteRestriction | None:
        return self._restriction

    def pauses_background_work(self) -> bool:
        return any(rule.endswith(".pause-background") for rule in self._actions)

    def render_metrics(self) -> bytes:
        return render_metrics(RESPONSE_METRICS, self._summarize())

    async def run(self) -> None:
        try:
            async with asyncio.TaskGroup() as group:  # a slow server must not delay the restriction of writes
                group.create_task(self._examine_server())
                group.create_task(self._free_wal())
                group.create_task(self._usage.run())
                group.create_task(self._maintenance.run())
                async for _ in schedule.every(self._choose_interval_s, immediately=True):
                    await self._check()
        finally:
            self._restriction = None
            self._record_changes({})

    def _choose_interval_s(self) -> float:
        free_bytes = min((v.state.free_bytes for v in self._volumes.values() if v.state), default=math.inf)
        interval_ms = 1000 * free_bytes / (2 * _FASTEST_BYTES_PER_S)
        return max(MIN_RESPONSE_INTERVAL_MS, min(RESPONSE_INTERVAL_MS, interval_ms)) / 1000

    async def _check(self) -> None:
        instance = self._instance
        now_s = time.monotonic()
        try:
            samples = await instance.run_disk_io("free space", partial(queries.read_volumes, instance.layout))
        except DiskTimeoutError:  # an overloaded disk must not lift a restriction
            samples = [volume.state for volume in self._volumes.values() if volume.state is not None]
        except OSError:  # the node is being cloned
            samples = []
        self._volumes = {
            s.name: self._volumes.get(s.name) or disk_rules.VolumeMonitor(self._agent.settings.thresholds)
            for s in samples
        }
        report = self._build_report()
        for sample in samples:
            self._volumes[sample.name].update(now_s, sample, None if report.position is None else report.position.lsn)
        self._memory = queries.read_memory(instance.postmaster_pid)
        self._track_lag(now_s, report)
        actions = dict(self._decide(report))
        restrictions = [restriction for _, restriction in actions.values() if restriction is not None]
        self._restriction = max(restrictions, key=lambda r: r.slowdown or math.inf, default=None)
        self._record_changes({rule: reason for rule, (reason, _) in actions.items()})
        self._report_findings(self._list_findings())

    def _track_lag(self, now_s: float, report: NodeReport) -> None:
        o = self._observe()
        policy = self._agent.policy
        if o is None or report.position is None or not self._agent.serves_writes():
            self._lag.reset()
            self._wal_positions.clear()
            return
        if not self._wal_positions or now_s - self._wal_positions[-1][0] >= _WAL_SAMPLE_S:
            self._wal_positions.append((now_s, report.position.lsn))
        standbys = {
            name: StandbyPosition(r.replay_lsn, {finding.code for finding in r.findings})
            for name, peer in o.peers.items()
            if (r := peer.report) and r.streaming and r.replay_lsn is not None and policy.is_promotable(name)
        }
        if policy.responds_to(IncidentKind.RISING_LAG):
            self._lag.update(now_s, report.position.lsn, standbys)
        else:
            self._lag.reset()

    def _decide(self, report: NodeReport) -> Iterator[tuple[str, tuple[str, WriteRestriction | None]]]:
        """Yield the rule of each action that should be in effect, with its reason and its restriction of writes."""
        policy = self._agent.policy
        for volume, problem in self._list_shortages() if policy.responds_to(IncidentKind.DISK_EXHAUSTION) else ():
            if volume.pauses_background_work:
                yield "disk.pause-background", (problem.message, None)
            if volume.write_reserves < disk_rules.LOW:
                yield "disk.free-wal", (problem.message, None)
            if self._agent.serves_writes() and (restriction := volume.find_restriction()) is not None:
                yield f"disk.{'delay' if restriction.slowdown else 'reject'}-writes", (problem.message, restriction)
        if (restriction := self._lag.restriction) is not None:
            yield "lag.delay-writes", (restriction.reason, restriction)
        if policy.responds_to(IncidentKind.RISING_LAG) and (finding := find_finding(report, TOO_SLOW)) is not None:
            yield "lag.pause-background", (finding.message, None)
        if policy.responds_to(IncidentKind.MEMORY_AND_CONNECTIONS) and self._memory and self._memory.is_low:
            reason = f"{format_bytes(self._memory.available_bytes)} of memory are available"
            yield "memory.pause-background", (reason, None)

    def _list_shortages(self) -> Iterator[tuple[disk_rules.VolumeMonitor, Finding]]:
        for volume in sorted(self._volumes.values(), key=lambda volume: -volume.reserves):  # the worst comes last
            if volume.state is not None and volume.needs_attention:
                has_wal = volume.state.name == "wal" or "wal" not in self._volumes
                yield (
                    volume,
                    disk_rules.diagnose_volume(self._instance.node, volume.state, self._space, has_wal=has_wal),
                )

    def _list_findings(self) -> Iterator[Finding]:
        yield from self._maintenance.findings.values()
        yield from self._maintenance.hook_findings
        for volume, problem in self._list_shortages():
            detail = f"{problem.message[0].upper()}{problem.message[1:]}."
            if volume.is_rejecting and "disk.reject-writes" in self._actions:
                message = "writes are rejected because a volume is nearly full"
                yield Finding("writes_restricted", Severity.ALARM, message, detail, problem.hint)
            else:
                yield Finding("disk_filling", Severity.WARNING, "a volume is filling", detail, problem.hint)

    def _record_changes(self, actions: dict[str, str]) -> None:
        before = self._actions
        self._actions = actions
        agent = self._agent
        for rule in sorted(before.keys() - actions.keys()):
            agent.event_log.record("response.ended", agent.epoch, rule, action=rule)
        for rule in sorted(actions.keys() - before.keys()):
            agent.event_log.record("response.started", agent.epoch, rule, action=rule, message=actions[rule])

    async def _examine_server(self) -> None:
        """During a shortage, keep its cause up to date, and stop the statements that would make the server fail."""
        while True:
            is_filling = "disk.free-wal" in self._actions or any(v.full_in_s for v in self._summarize().volumes)
            await schedule.delay(self._choose_interval_s() if is_filling else RESPONSE_INTERVAL_MS / 1000)
            is_short = any(volume.needs_attention for volume in self._volumes.values())
            if not is_short:
                self._space = None
            try:
                temp_sizes = await self._measure_temp_files() if is_short else {}
                if self._agent.enforces_limits() and not self._agent.policy.paused:
                    await self._stop_statements(temp_sizes)
                if is_short:
                    session = self._instance.get_session("maintenance")
                    self._space = await queries.read_space_usage(session, sum(temp_sizes.values()))
            except (PostgresError, OSError) as error:
                log.debug("response.poll_failed", error=str(error))

    async def _measure_temp_files(self) -> Mapping[int, int]:
        with suppress(PostgresError, OSError):
            scan = partial(measure_temp_files, self._instance.layout.data_dir)
            return await self._instance.run_disk_io("temporary file usage", scan)
        return {}

    async def _stop_statements(self, temp_sizes: Mapping[int, int]) -> None:
        """Stop sessions that bypass the proxies, or whose statements began before the restriction."""
        memory = self._memory
        volumes = self._volumes.values() if "disk.pause-background" in self._actions else ()
        largest_bytes = max(temp_sizes.values(), default=0)
        stops_for_disk = any(volume.must_stop(is_writing=True, temp_bytes=largest_bytes) for volume in volumes)
        large_pid = 0
        if "memory.pause-background" in self._actions and memory and 5 * memory.largest_bytes >= memory.total_bytes:
            large_pid = memory.largest_pid
        for session in await list_client_sessions(self._instance) if stops_for_disk or large_pid else ():
            if not session.is_active or session.is_waiting_for_standbys:
                continue
            sql = session.query.encode(errors="replace")
            temp_bytes = temp_sizes.get(session.id[0], 0)
            is_writing = session.has_written and session.elapsed_ms >= _LONG_WRITE_MS
            fills_disk = any(volume.must_stop(is_writing=is_writing, temp_bytes=temp_bytes) for volume in volumes)
            if session.id[0] == large_pid:
                await self._stop(session, "memory.stop-statement")
            elif fills_disk and has_data_statement(sql) and not frees_space(sql):
                await self._stop(session, "disk.stop-statement")

    async def _stop(self, session: ActiveSession, rule: str) -> None:
        # A cancellation could interrupt a commit's wait for the standbys, which would then be acknowledged.
        if await stop_statement(self._instance, session.id, terminate=session.has_written):
            label = describe_session(session.user, session.database, session.application_name, session.query)
            self._agent.event_log.record("response.stopped", self._agent.epoch, rule, session=label)

    async def _free_wal(self) -> None:
        """While space is low, return unneeded WAL to the file system. PostgreSQL decides which WAL that is."""
        instance = self._instance
        configuration = self._instance.configuration
        is_reload_pending = False
        async for _ in schedule.every(RESPONSE_INTERVAL_MS / 1000):
            is_low = "disk.free-wal" in self._actions
            # A full volume could take neither the configuration file nor the checkpoint.
            is_full = any(volume.reserves == 0 for volume in self._volumes.values())
            if is_full or self._agent.policy.paused or not self._agent.enforces_limits():
                continue
            if configuration.recycles_wal == is_low or is_reload_pending:
                configuration.recycles_wal = not is_low
                is_reload_pending = True
                try:
                    await instance.apply_config()
                    is_reload_pending = False
                except PostgresError as error:  # the checkpoint helps without it
                    log.warning("response.wal_not_freed", error=str(error))
            try:
                if is_low and self._space and disk_rules.count_removable_bytes(self._space) >= _MIN_REMOVABLE_BYTES:
                    await self._checkpoint()
            except PostgresError as error:
                log.warning("response.wal_not_freed", error=str(error))

    async def _checkpoint(self) -> None:
        if not self._agent.serves_writes():  # a standby's restartpoints depend on the primary's checkpoints
            return
        session = self._instance.new_session()
        try:
            await session.fetch("CHECKPOINT", deadline_ms=self._instance.timeouts.start_timeout_ms)
        finally:
            await session.close()
        self._space = await queries.read_space_usage(self._instance.get_session("maintenance"), temp_bytes=0)

    def _summarize(self) -> NodeEvidence:
        volumes = tuple(volume.state for volume in self._volumes.values() if volume.state is not None)
        positions = self._wal_positions
        rates = None
        if len(positions) > 2 * _RECENT_WAL_SAMPLES:
            first_s, first = positions[0]
            then_s, then = positions[-1 - _RECENT_WAL_SAMPLES]
            rates = (positions[-1][1] - then) / (positions[-1][0] - then_s), (then - first) / (then_s - first_s)
        return NodeEvidence(volumes, self._memory, wal_bytes_per_s=rates, actions=tuple(self._actions))

    async def collect_evidence(self) -> NodeEvidence:
        """Sample the server. Concurrent requests share one connection and one result."""
        if self._collection is not None and time.monotonic() - self._collection_started_s > EVIDENCE_SHARING_S:
            await asyncio.wait([self._collection])  # its samples may precede the incident that has delayed it
        if self._collection is None or self._collection.done():
            self._collection_started_s = time.monotonic()
            self._collection = asyncio.create_task(self._collect())
        return await asyncio.shield(self._collection)

    async def _collect(self) -> NodeEvidence:
        try:
            temp_bytes = sum((await self._measure_temp_files()).values())
            server = await queries.sample_server(self._instance, temp_bytes, self._usage)
        except (PostgresError, OSError) as error:
            return replace(self._summarize(), server_error=str(error))
        return replace(self._summarize(), server=server)


def build_route(responder: FirstResponder) -> ServiceRoute:
    """Return ``GET /evidence``."""

    async def handle(request: web.Request) -> web.Response:
        return web.json_response(body=(await responder.collect_evidence()).to_json())

    return routes.GET_EVIDENCE.bind(handle)
