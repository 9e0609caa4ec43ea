"""The witness: a voter without PostgreSQL that takes part in failure detection and coordinates failovers.

Its loop is a reduced `holdfast.agent.ha_loop`: it calls `coordinate` but not `decide`, and stores nothing on disk.
"""

import asyncio
import contextlib
from collections.abc import Callable

import structlog

from holdfast.agent.coordinator import Coordinator
from holdfast.agent.dcs_cache import DcsCache
from holdfast.agent.feature_hooks import FeatureHooks
from holdfast.agent.fencing.command import FencingCommand
from holdfast.agent.findings import HealthFindings
from holdfast.agent.observation_builder import Observer, PollResult, find_leader_or_candidate
from holdfast.agent.operator_requests import ClusterControl
from holdfast.agent.peers import PeerMonitor, PrimaryProbe
from holdfast.agent.primary_status_events import HealthStatusRecorder
from holdfast.agent.probes import PeerClient, SessionProbe
from holdfast.agent.publisher import NodePublisher
from holdfast.agent.reporting import build_node_report
from holdfast.core.config.settings import NodeSettings, WitnessSettings
from holdfast.core.model.cluster_state import NO_INCARNATION, EpochPhase, Member, NodeRecord, NodeState
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import DcsUnavailableError, PostgresError, ProtocolViolationError, StoredStateError
from holdfast.core.model.event import Event
from holdfast.core.model.node_report import NodeReport
from holdfast.core.model.server_view import ABSENT_SERVER
from holdfast.dcs.event_log import EventLog
from holdfast.dcs.interface import Dcs
from holdfast.ha import actions as a
from holdfast.ha.durability import may_grant_lease
from holdfast.ha.election import coordinate
from holdfast.ha.growth import MemberAnnouncement
from holdfast.ha.membership import find_missing_membership
from holdfast.ha.observation import Observation
from holdfast.system import systemd
from holdfast.system.clock import monotonic_ms
from holdfast.system.services import OptionalServices

log = structlog.get_logger(__name__)


class Witness:
    """A witness process. It implements `ApiBackend`, which documents its queries."""

    def __init__(
        self,
        settings: WitnessSettings,
        dcs: Dcs,
        peer_client: PeerClient,
        sql_probe: SessionProbe,
        event_log: EventLog,
        extend_report: Callable[[NodeReport], NodeReport] = lambda report: report,
    ) -> None:
        name = settings.witness.name
        timeouts = settings.timeouts
        keys = DcsKeys(settings.cluster.name)
        self._name = name
        self._extend_report = extend_report
        self._settings = settings
        self._timeouts = timeouts
        self._wake = asyncio.Event()
        self._stopping = False
        self._observer = Observer(name, timeouts, settings.thresholds)
        self._dcs_cache = DcsCache(dcs, keys, self._wake.set, lambda: self._probe.probe_now())
        self._peers = PeerMonitor(name, timeouts, peer_client, lambda: self._dcs_cache.nodes, self._wake.set)
        self._probe = PrimaryProbe(sql_probe, timeouts)
        self._event_log = event_log
        self.services = OptionalServices(timeouts)
        self._publisher = NodePublisher(dcs, keys, timeouts)
        self._coordinator = Coordinator(dcs, self._dcs_cache, self._peers, keys, event_log)
        self._fencing = FencingCommand(
            settings.fencing, settings.cluster.name, name, dcs, event_log, timeouts.kill_timeout_ms
        )
        self._health_recorder = HealthStatusRecorder(event_log)
        self.control = ClusterControl(
            self,
            dcs,
            self._dcs_cache,
            keys,
            event_log,
            timeouts,
            lambda: self._last_observation,
            self.build_report,
            FeatureHooks(),
        )
        self.findings = HealthFindings(event_log, lambda: self.control.epoch)
        self._last_observation: Observation | None = None
        self._retry_after_ms = 0
        self._record = NodeRecord(Member(name, NO_INCARNATION), NodeState.WITNESS, 0, "", 0, settings.api.url)

    async def run(self) -> None:
        """Run until `stop`. Raises ConfigurationError if etcd refuses the first connection."""
        async with asyncio.TaskGroup() as group:
            helper_tasks = [
                group.create_task(self._dcs_cache.run()),
                group.create_task(self._peers.run()),
                group.create_task(self._probe.run(self._find_leader_record, self._wake.set)),
                group.create_task(self.services.run(self._event_log.run)),
                group.create_task(self._publisher.run()),
            ]
            try:
                await self._dcs_cache.wait_for_dcs(self._wake, lambda: self._stopping)
                systemd.set_status("connected to etcd")
                while not self._stopping:
                    await self._run_iteration()
                    await self._wait_for_next_iteration()
            finally:
                for helper in helper_tasks:
                    helper.cancel()
                await self._peers.close()
                await self._probe.close()
        await self._fencing.close()
        await self._event_log.flush()
        await self._publisher.withdraw()

    def stop(self) -> None:
        systemd.notify_stopping()
        self.leave()

    def leave(self) -> None:
        """Make `run` return, without telling the service manager that the process ends."""
        self._stopping = True
        self._wake.set()

    def reconfigure(self, settings: NodeSettings | WitnessSettings) -> None:
        """Use the fencing command of ``settings`` from now on."""
        self._fencing.settings = settings.fencing

    @property
    def dcs_cache(self) -> DcsCache:
        return self._dcs_cache

    async def _run_iteration(self) -> None:
        o = self._observer.observe(self._build_poll_result())
        self._last_observation = o
        self._probe.slowdown = o.slowdown
        self._peers.fast_polling = o.health_status is not None and o.health_status.is_unhealthy
        self._health_recorder.record(o.health_status)
        self._peers.on_assessment(o.health_status)
        self._publisher.publish(self._record, is_member=not o.is_outside_cluster)
        self.findings.replace("membership", find_missing_membership(o))
        self._coordinator.begin_iteration()
        try:
            coordination = coordinate(o)
        except ProtocolViolationError as violation:
            self._coordinator.alarm = str(violation)
            return
        self._coordinator.alarm = None
        if coordination is None or o.now_ms < self._retry_after_ms:
            return
        for action in coordination.actions:
            try:
                changed = await self._coordinator.execute(action, coordination.rule.id, o)
            except (DcsUnavailableError, StoredStateError) as error:
                log.warning("action.failed", action=type(action).__name__, error=str(error))
                self._retry_after_ms = monotonic_ms() + self._timeouts.min_retry_delay_ms
                return
            if changed and isinstance(action, a.OpenEpoch):
                self._fencing.on_epoch_opened(o)

    def _build_poll_result(self) -> PollResult:
        dcs_cache = self._dcs_cache
        return PollResult(
            now_ms=monotonic_ms(),
            server=ABSENT_SERVER,
            system_identifier=None,
            persistent_state=None,
            bootstrapping=False,
            rebuilding=False,
            cluster_state=dcs_cache.cluster_state,
            cluster_state_revision=dcs_cache.cluster_state_revision,
            unreadable=dcs_cache.parse_error is not None,
            policy_problem=dcs_cache.policy_problem,
            participants=dcs_cache.list_participants(),
            nodes=dcs_cache.nodes,
            peers=self._peers.states,
            probe=self._probe.result,
            proxies=tuple(dcs_cache.proxies.values()),
            proxy_epochs=dict(dcs_cache.proxy_epochs),
            policy=dcs_cache.policy,
            approved_epoch=dcs_cache.approved_epoch,
            lease=dcs_cache.lease,
            lease_renewed_ms=dcs_cache.lease_renewed_ms,
        )

    async def _wait_for_next_iteration(self) -> None:
        cluster_state = self._dcs_cache.cluster_state
        busy = cluster_state is not None and cluster_state.phase is EpochPhase.ELECTING
        tick_ms = self._timeouts.busy_loop_interval_ms if busy else self._timeouts.loop_interval_ms
        tick_ms = self._observer.limit_interval_ms(tick_ms, monotonic_ms())
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(tick_ms / 1000):
                await self._wake.wait()
        self._wake.clear()

    def _find_leader_record(self) -> NodeRecord | None:
        leader = find_leader_or_candidate(self._dcs_cache.cluster_state)
        o = self._last_observation
        # The primary's pg_hba.conf admits only members.
        if leader is None or (o is not None and o.is_outside_cluster):
            return None
        return self._dcs_cache.nodes.get(leader.node)

    def build_report(self) -> NodeReport:
        o = self._last_observation
        findings = self.findings.current
        report = build_node_report(
            self._name, o, None, self._dcs_cache, self._coordinator, None, None, findings=findings
        )
        return self._extend_report(report)

    def recent_events(self) -> tuple[Event, ...]:
        return tuple(self._event_log.recent)

    @property
    def observation(self) -> Observation | None:
        return self._last_observation

    def has_polled(self) -> bool:
        return self._last_observation is not None

    def serves_writes(self) -> bool:
        return False

    def serves_reads(self) -> bool:
        return False

    def fresh_for_ms(self) -> int:
        return 0

    def is_healthy(self) -> bool:
        return self._dcs_cache.connected and self._coordinator.alarm is None

    def is_ready(self) -> bool:
        return self.has_polled() and self.is_healthy()

    def receive_announcement(self, announcement: MemberAnnouncement) -> None:
        """Ignore it, because a witness acknowledges no commit."""

    def grant_lease(self, leader: Member, epoch: int, duration_ms: int) -> bool:
        """Grant a lease without recording it, because a witness never joins an election."""
        return self._last_observation is not None and may_grant_lease(self._last_observation, leader, epoch)

    async def count_free_replication(self) -> dict[str, int]:
        return {}

    async def checkpoint(self) -> None:
        raise PostgresError("a witness has no PostgreSQL")
