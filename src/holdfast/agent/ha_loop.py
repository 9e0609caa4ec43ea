"""The agent's HA loop: observe, decide, execute, record. It runs after each relevant event and on a timer.

These invariants hold:

- Every decision of an iteration is made by the pure package `ha`, from one `Observation`. An iteration that has changed
  something is followed by another at once, which observes the result.
- The observation may be outdated. The cluster state therefore changes only by compare-and-swap.
- An agent may be killed between any two actions. Its successor derives the next step from the server, the DCS and the
  state file.
- A state for which there is no rule fences the server.

Start reading at `Agent._run_iteration`. Each iteration makes two decisions: `decide` says what this node must do with
its own server, and `coordinate` says whether this voter must change the cluster state, for example to open an epoch.
No single function performs a failover: it is the result of many iterations on several nodes.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from dataclasses import replace

import structlog

from holdfast.agent.action_executor import ActionExecutor
from holdfast.agent.dcs_cache import DcsCache
from holdfast.agent.dependencies import AgentDependencies
from holdfast.agent.fencing.command import FencingCommand
from holdfast.agent.fencing.isolation import NodeIsolation
from holdfast.agent.fencing.lease import LeaseGrant, LeaseHolder, LeaseKeeper
from holdfast.agent.fencing.watchdog import Watchdog
from holdfast.agent.findings import HealthFindings
from holdfast.agent.health_monitor import HealthMonitor
from holdfast.agent.hooks import RoleChangeHooks
from holdfast.agent.observation_builder import Observer, PollResult, find_leader_or_candidate
from holdfast.agent.operator_requests import ClusterControl
from holdfast.agent.peers import PeerMonitor, PrimaryProbe
from holdfast.agent.poll_interval import needs_fast_polling
from holdfast.agent.primary_status_events import HealthStatusRecorder
from holdfast.agent.publisher import NodePublisher
from holdfast.agent.region import RegionMonitor
from holdfast.agent.repair_monitor import RepairMonitor
from holdfast.agent.reporting import build_node_record, build_node_report
from holdfast.agent.slots import SlotManager
from holdfast.agent.switchover_scheduler import SwitchoverScheduler
from holdfast.core.config.policy import Policy
from holdfast.core.config.settings import NodeSettings, WitnessSettings
from holdfast.core.model import errors
from holdfast.core.model.cluster_state import EpochPhase, Member, NodeRecord
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.drain import UNCONDITIONAL_DRAIN
from holdfast.core.model.event import Event
from holdfast.core.model.node_health import NodeHealth
from holdfast.core.model.node_report import NodeReport
from holdfast.core.model.server_view import ABSENT_SERVER, ServerStatus, ServerView
from holdfast.ha import actions as a
from holdfast.ha.cloning import STAGING_RULE, plan_staging
from holdfast.ha.durability import may_grant_lease, needs_lease
from holdfast.ha.election import CoordinationDecision, coordinate, switchover_timeout_ms
from holdfast.ha.growth import MemberAnnouncement, build_announcement, predates_growth
from holdfast.ha.idle import IdleDetector, has_settled
from holdfast.ha.membership import COMPLETION_RULE, find_missing_membership, plan_completion
from holdfast.ha.observation import Observation
from holdfast.ha.read_fencing import compute_read_lease_ms
from holdfast.ha.region import find_remote_primary, is_on_remote_history
from holdfast.ha.repair_backoff import ActionBackoff, find_blocked_rebuild, find_external_changes
from holdfast.ha.repair_ladder import RepairEvidence
from holdfast.ha.restart_order import is_standby_ready
from holdfast.ha.state_table import GoalState, NodeDecision, ObservedState, decide
from holdfast.ha.switchover import is_switchover_worth_retrying
from holdfast.ha.sync_standbys import LeaseAction, decide_lease_action, plan_membership_change
from holdfast.system import pacing, schedule, systemd, virtual_address
from holdfast.system.clock import monotonic_ms
from holdfast.system.services import OptionalServices
from holdfast.system.waiting import Wait

log = structlog.get_logger(__name__)


_BACKGROUND_ACTIONS = (a.Initialize, a.ReadEndOfWal, a.Rewind, a.Clone, a.StageClone, a.StopForSwitchover)
"""Actions that run as background jobs; `ActionExecutor.finished_jobs` has their results."""
_STABLE_PHASES = (EpochPhase.SERVING, EpochPhase.STANDBY)
_LEADER_GOALS = (GoalState.LEAD, GoalState.LEASE_EXPIRED, GoalState.SWITCHOVER, GoalState.UPGRADE, GoalState.PAUSED)


class Agent:
    """The agent of one data node. Call `prepare` and then `run`.

    It implements `AgentContext` for the services and `ApiBackend` for the HTTP API, and those protocols document its
    queries. With ``bootstrap``, a node that has never joined a cluster may create one if the DCS has no cluster state.
    """

    def __init__(self, settings: NodeSettings, dependencies: AgentDependencies, *, bootstrap: bool) -> None:
        name = settings.node.name
        timeouts = settings.timeouts
        server = dependencies.server
        dcs = dependencies.dcs
        event_log = dependencies.event_log
        self.settings = settings
        self._timeouts = timeouts
        self._server = server
        self.dcs = dcs
        self._wake = asyncio.Event()
        """Set to end the wait for the next iteration."""
        self._stopping = self._is_leaving = False
        cluster = settings.cluster.name
        keys = DcsKeys(cluster)
        self._state_store = dependencies.state_store
        self._id_generator = dependencies.id_generator
        self._observer = Observer(name, timeouts, settings.thresholds)
        self.pacer = pacing.Pacer(self._check_now)
        """Slows periodic work down while the cluster is idle."""
        self._idle_detector = IdleDetector()
        self._dcs_cache = DcsCache(dcs, keys, self._on_dcs_change, lambda: self._probe.probe_now())
        peer_client = dependencies.peer_client
        self._peers = PeerMonitor(name, timeouts, peer_client, lambda: self._dcs_cache.nodes, self._on_peer_polled)
        self._peers.build_announcement = lambda report: build_announcement(self._last_observation, report)
        self._probe = PrimaryProbe(dependencies.sql_probe, timeouts)
        self._health_monitor = HealthMonitor(server, timeouts, self.serves_writes, lambda: self.epoch)
        self.event_log = event_log
        self.findings = HealthFindings(event_log, lambda: self.epoch)
        self.services = OptionalServices(timeouts, lambda failed: self.findings.replace("services", failed))
        self._publisher = NodePublisher(dcs, keys, timeouts)
        self._features = features = dependencies.features
        self.region = RegionMonitor(dcs, self._dcs_cache, keys, timeouts, dependencies.region_client, self._wake.set)
        self.control = ClusterControl(
            server,
            dcs,
            self._dcs_cache,
            keys,
            event_log,
            timeouts,
            lambda: self._last_observation,
            self.build_report,
            features,
        )
        self._executor = ActionExecutor(
            settings,
            server,
            dcs,
            self._dcs_cache,
            self._peers,
            self._state_store,
            self._id_generator,
            self._observer,
            self.event_log,
            self._wake.set,
            features,
            self.region.is_hold_pending,
            self.control.find_demotion_blocker,
        )
        self._executor.bootstrapping = bootstrap
        self.control.check_clone = self._check_clone
        self._lease_keeper = LeaseKeeper(server, dcs, self._dcs_cache, keys, timeouts, self._peers, self._wake.set)
        self._switchover_scheduler = SwitchoverScheduler(
            dcs, self._dcs_cache, keys, timeouts, self.control, event_log, self.serves_writes
        )
        self._hooks = RoleChangeHooks(settings.hooks, cluster, name, event_log, timeouts.kill_timeout_ms)
        self._fencing = FencingCommand(settings.fencing, cluster, name, dcs, event_log, timeouts.kill_timeout_ms)
        self._isolation = NodeIsolation(settings, dependencies.access_control, dcs, event_log, self._wake.set)
        self._watchdog = Watchdog(settings.fencing, settings.node.state_dir, lambda: self._runs_primary)
        self._lease_grant = LeaseGrant(name, self._dcs_cache, timeouts)
        self._last_observation: Observation | None = None
        self._decision: NodeDecision | None = None
        self._last_logged_rule: str | None = None
        self._health_recorder = HealthStatusRecorder(event_log)
        self._backoff = ActionBackoff(timeouts)
        self._repairs = RepairMonitor(
            server,
            timeouts,
            self._observer.ladder,
            event_log,
            self.findings,
            lambda: self._last_observation,
            dependencies.features,
            lambda: self._executor.find_source(self._last_observation),
            self._check_clone,
        )
        self._reported_alarm: object = None
        self._directory_unverified = False  # the operator may have replaced it since its incarnation was compared
        self._ever_started = self._runs_primary = self._has_joined_before = False
        self.retries_first_start = False  # instead of exiting, if the settings or the host prevent it
        self._streaming_from: Member | None = None
        self._exit_watch: asyncio.Task[None] | None = None
        self._slot_manager = SlotManager(server, timeouts, self._peers, event_log, lambda: self._last_observation)

    async def prepare(self) -> None:
        """Load saved state and adopt a running server. Raises ConfigurationError or HostEnvironmentError."""
        self._watchdog.check()
        self._state_store.load(self.settings.cluster.name)
        self._ever_started = await self._server.adopt()
        await self._lease_keeper.adopt()
        await self._isolation.prepare()
        persistent_state = self._state_store.current
        if persistent_state is not None:
            self._executor.bootstrapping = self._executor.bootstrapping and persistent_state.epoch == 0
            self._has_joined_before = persistent_state.epoch > 0
        if self._server.get_system_identifier() is not None and not self._incarnation_matches():
            await self._assign_incarnation()
        if self._is_verification_stored():
            self._observer.wal_verifier.trust()
        self._runs_primary = self._watchdog.adopt() and self._ever_started

    async def run(self) -> None:
        """Run the HA loop and its helper tasks until `stop` or `leave`.

        The first iteration waits for the DCS. A failed action is recorded and retried, except that a faulty set-up ends
        the loop until PostgreSQL has run once (`_is_fatal`). Errors of the loop and its tasks are raised in an
        `ExceptionGroup`.
        """
        pacing.current_pacer.set(self.pacer)
        async with asyncio.TaskGroup() as group:
            repairs = self._repairs.logins.run, self._repairs.run_trials
            tasks = (
                self._dcs_cache.run,
                self._peers.run,
                self.event_log.run,
                self._publisher.run,
                self._health_monitor.run,
                self._lease_keeper.run,
                self._switchover_scheduler.run,
                self._hooks.run,
                self._watchdog.run,
                self._slot_manager.run,
                *repairs,
            )
            optional = self.event_log.run, self._switchover_scheduler.run, self._hooks.run, *repairs
            helper_tasks = [group.create_task(self.services.run(run) if run in optional else run()) for run in tasks]
            helper_tasks.append(group.create_task(self._probe.run(self._find_probe_target, self._wake.set)))
            try:
                await self._dcs_cache.wait_for_dcs(self._wake, lambda: self._stopping)
                if not self._ever_started:  # a running server is not kept waiting for its agent
                    await self.region.poll_once()
                self._watchdog.on_dcs_connected()
                self._watchdog.follow_cpu_waits()
                while not self._stopping:
                    await self._run_iteration()
                    self._watchdog.on_iteration_done()
                    await self._wait_for_next_iteration()
            finally:
                self.pacer.resume()
                for helper in helper_tasks:
                    helper.cancel()
                if self._exit_watch is not None:
                    self._exit_watch.cancel()
                await self.region.close()
                await self._peers.close()
                await self._probe.close()
        await self._shut_down()

    def stop(self) -> None:
        """Make `run` stop PostgreSQL, unless the cluster is paused, and return."""
        systemd.notify_stopping()
        self._stopping = True
        self._is_leaving = False
        self._wake.set()

    def wake(self) -> None:
        """Run the next iteration of the HA loop without delay."""
        self._wake.set()

    def leave(self) -> None:
        """Make `run` return, leaving PostgreSQL, the watchdogs and the node's record to the next agent."""
        self._stopping = self._is_leaving = True
        self._wake.set()

    def reconfigure(self, settings: NodeSettings | WitnessSettings) -> None:
        """Use the fencing command and the hooks of ``settings`` from now on."""
        assert isinstance(settings, NodeSettings)
        self._fencing.settings = settings.fencing
        self._hooks.settings = settings.hooks

    @contextlib.asynccontextmanager
    async def prolong_lease(self) -> AsyncIterator[None]:
        """Make a leader lease outlast a restart of the agent, for a `leave` in the block. Raises `HoldfastError`."""
        try:
            if not await self._lease_keeper.prolong():
                raise errors.HoldfastError("could not prolong the leader lease: check etcd with `holdfast check setup`")
            yield
        finally:
            if not self._is_leaving:
                self._lease_keeper.end_prolongation()

    async def switch_over_for_shutdown(self, *, force: bool) -> None:
        """Start a switchover if this is the primary and a standby is eligible, and wait until it ends.

        ``force`` accepts the loss of unlogged rows and logical slots. Raises `TimeoutError` if the switchover outlasts
        the time after which the voters may cancel it.
        """
        o = self._last_observation
        interval_s = self._timeouts.busy_loop_interval_ms / 1000
        if o is None or o.cluster_state is None or o.cluster_state.committed.leader != o.member:
            return
        if o.cluster_state.phase is EpochPhase.STANDBY:
            return
        await self._start_shutdown_switchover(force=force)
        wait = Wait.fixed(switchover_timeout_ms(o) / 1000, poll_s=interval_s)
        if not await wait.until(lambda: not self._is_switching_over() or self.policy.paused):
            raise TimeoutError

    def _is_switching_over(self) -> bool:
        state = self._dcs_cache.cluster_state
        return state is not None and state.switchover_target is not None

    async def _start_shutdown_switchover(self, *, force: bool) -> None:
        """Request a switchover, and repeat that while the agents may be changing to another member of etcd."""
        wait = Wait(self._timeouts.shutdown_dcs_timeout_ms / 1000, poll_s=self._timeouts.min_retry_delay_ms / 1000)
        limit_s = max(1, self._timeouts.shutdown_switchover_timeout_ms // 4000)  # the checkpoints need the rest
        drain = replace(UNCONDITIONAL_DRAIN, timeout_s=min(self.policy.drain_timeout_s, limit_s))
        while self.serves_writes() and not self._is_switching_over():
            previous = self._last_observation
            self._wake.set()  # the standbys may just have stopped, as when a whole cluster is shut down
            iteration = Wait(None, poll_s=self._timeouts.busy_loop_interval_ms / 1000)
            while (o := self._last_observation) is previous or o is None:
                await iteration.pause()
            started = False
            message = "etcd is unavailable"
            if self._dcs_cache.connected:
                loss = await self.control.describe_unlogged_loss() if force else None
                started, message = await self.control.switchover(
                    None, self.control.select_shutdown_target, force=force, lose_slots=force, drain=drain
                )
                if started and loss is not None:
                    self.event_log.record("switchover.forced", self.epoch, reason=loss)
            if started or wait.has_expired() or not is_switchover_worth_retrying(o):
                log.info("shutdown.switchover" if started else "shutdown.no_switchover", reason=message)
                return
            self._peers.poll_all()
            await wait.pause()

    async def _shut_down(self) -> None:
        await self._executor.cancel_job()
        self._executor.cloner.discard()
        self.event_log.record("agent.stopped", self.epoch)
        lease_task = asyncio.create_task(self._lease_keeper.run())  # a clean stop may take longer than a lease
        watchdog_task = asyncio.create_task(self._watchdog.run())
        is_leaving = self._is_leaving
        try:
            # without a DCS snapshot, the cluster may be paused
            if not is_leaving and self._dcs_cache.synced.is_set() and not self._dcs_cache.policy.paused:
                keep_alive = self._watchdog.on_iteration_done
                await self._server.stop("fast", self._timeouts.stop_timeout_ms, on_progress=keep_alive)
            if not is_leaving:
                self._watchdog.close()
        finally:
            lease_task.cancel()
            watchdog_task.cancel()
            await self._fencing.close()
            await self._isolation.close()
            await self._features.capture.close()
            await self.event_log.flush()
            if not is_leaving:
                await self._publisher.withdraw()
            await self._executor.cloner.close()
            await self._server.close()

    async def _observe(self) -> Observation:
        """Poll the local server, and combine the result with the cached state of the DCS and the peers."""
        self._collect_job_results()
        if self._dcs_cache.cluster_state is not None:
            self._executor.bootstrapping = False  # a later loss of the DCS must not create a second cluster
        if self._needs_incarnation():
            await self._assign_incarnation()
        is_upgrading = self._features.is_upgrading()
        server = await (self._poll_during_upgrade() if is_upgrading else self._poll_server())
        if not is_upgrading and await self._reassign_incarnation_if_replaced():
            server = await self._poll_server()
        health = self._get_health()
        evidence = self._repairs.collect_evidence(server, health, self.build_report)
        poll = self._build_poll_result(server, health, evidence)
        if is_upgrading or self._features.is_upgrading():  # the cluster state may have either system identifier
            poll = replace(poll, is_upgrading=True, system_identifier=None, progress=self._features.describe_upgrade())
        o = self._observer.observe(poll)
        if virtual_address.is_holder(self._dcs_cache.proxy_addresses.values()):
            o = replace(o, has_virtual_address=True)
        self._last_observation = o
        self.region.observe(o)
        self._probe.slowdown = o.slowdown
        self._probe.has_clients = any(peer.report and peer.report.has_clients for peer in o.peers.values())
        self._peers.fast_polling = o.health_status is not None and o.health_status.is_unhealthy
        self._peers.fast_polling |= not o.is_wal_verified and o.position is not None
        return o

    def _get_health(self) -> NodeHealth:
        health = self._health_monitor.get_health()
        error = next(iter(self._repairs.logins.errors.values()), None)
        return health if error is None else replace(health, login_error=error)

    async def _run_iteration(self) -> None:
        """Observe, decide, act on the server and on the cluster state, and publish the result."""
        o = await self._observe()
        try:
            decision = decide(o)
            coordination = coordinate(o)
        except errors.ProtocolViolationError as violation:
            await self._fence(o, violation)
            return
        await self._announce_decision(decision, o)
        acted = await self._execute_decision(decision, o)
        if coordination is not None:
            acted |= await self._execute_coordination(coordination, o)
        acted |= await self._maintain_cluster(decision, o, has_acted=acted)
        if acted:
            self._wake.set()
        await self._publish_state(decision, o)

    async def _announce_decision(self, decision: NodeDecision, o: Observation) -> None:
        """Record the decision, and pass the observation to the components that follow it."""
        self._decision = decision
        self._features.on_state_changed()
        if o.cluster_state is not None and o.cluster_state.region is not None:
            self._health_monitor.start_first_heartbeats()
        self._backoff.observe(o, decision)
        self._record_decision(decision, o)
        await self._repairs.report(o)
        self._update_pace(decision, o)
        self._health_recorder.record(o.health_status)
        self._peers.on_assessment(o.health_status)
        self._features.capture.observe(o)
        self._isolation.observe(o)
        self._fencing.observe(o)
        self._update_role(o)
        systemd.set_status(f"PostgreSQL: {o.server.status.value}; epoch {self.epoch}; {decision.rule.id}")

    async def _execute_decision(self, decision: NodeDecision, o: Observation) -> bool:
        """Act on the local server, and return whether anything changed."""
        if o.state_problem is None:
            self._executor.alarm = None
        self._executor.observe(o)
        self._executor.begin_iteration()
        if o.region is not None:  # the other region's slot must reserve WAL before a promotion starts a checkpoint
            await self._slot_manager.ensure(o)
        acted = await self._execute_actions(decision.actions, decision.rule.id, o)
        return acted or await self._execute_actions(plan_staging(o), STAGING_RULE, o)

    async def _execute_coordination(self, coordination: CoordinationDecision, o: Observation) -> bool:
        """Act as a voter, and return whether anything changed."""
        acted = await self._execute_actions(coordination.actions, coordination.rule.id, o)
        self._log_coordination(coordination)
        if acted and any(isinstance(action, a.OpenEpoch) for action in coordination.actions):
            self._fencing.on_epoch_opened(o)
        return acted

    async def _maintain_cluster(self, decision: NodeDecision, o: Observation, *, has_acted: bool) -> bool:
        """Maintain the quorum, the lease and the members, and return whether this iteration has changed anything."""
        acted = has_acted
        has_barrier = decision.observed_state in (ObservedState.WRITABLE, ObservedState.BARRIER_WRITTEN)
        is_leader = decision.goal_state is GoalState.LEAD and has_barrier
        if is_leader and o.cluster_state is not None:
            change = plan_membership_change(o, o.cluster_state)
            if change is not None:
                acted |= await self._execute_actions(change.actions, change.rule.value, o)
        self._manage_lease(decision, o)  # before a node is admitted, so that it is asked for lease grants
        if (is_leader or decision.goal_state is GoalState.RELAY) and o.cluster_state is not None and not acted:
            acted = await self._execute_actions(plan_completion(o, o.cluster_state), COMPLETION_RULE, o)
        return acted

    async def _publish_state(self, decision: NodeDecision, o: Observation) -> None:
        """Publish the node's record, then update its slots and stored state."""
        epoch = self.epoch if o.cluster_state is None or not o.cluster_state.relay else o.cluster_state.committed.epoch
        epoch = epoch if self.serves_writes() or self.serves_reads() else 0
        self._publisher.publish(build_node_record(self.settings, o, epoch), is_member=not o.is_outside_cluster)
        await self._slot_manager.ensure(o)
        await self._store_verification(o, decision.rule.id)
        await self._report_repairs(o)

    def _update_pace(self, decision: NodeDecision, o: Observation) -> None:
        """Tell the pacer whether the cluster is idle, so that periodic work may run less often."""
        is_unchanged = self._idle_detector.observe(o, decision.rule.id, self.findings.current)
        self.pacer.has_clients = self._idle_detector.has_clients
        # The memory limit of a query on probation needs frequent samples from its first moment.
        if not is_unchanged or not self._dcs_cache.connected or self._dcs_cache.quarantined_queries:
            self.pacer.resume()
        elif has_settled(o, self.pacer.disturbed_ms):
            self.pacer.confirm_idle(self._idle_interval_ms + self._timeouts.loop_interval_ms)

    @property
    def _idle_interval_ms(self) -> int:
        """The interval of the HA loop while idle. A standby also examines each report of the primary as it arrives."""
        timeouts = self._timeouts
        interval_ms = timeouts.heartbeat_interval_ms * (1 if self._runs_primary else 2)
        limit_ms = timeouts.unreachable_timeout_ms * 2 // 3  # a longer pause could be taken for a suspension
        return max(timeouts.loop_interval_ms, min(interval_ms, limit_ms, timeouts.max_idle_loop_interval_ms))

    def _check_now(self) -> None:
        """Gather the evidence that was omitted while the cluster was idle."""
        self._probe.probe_now()
        self._peers.poll_all()
        self._wake.set()

    def _on_dcs_change(self) -> None:
        self._features.on_state_changed()
        self.pacer.resume()
        self._wake.set()

    def _on_peer_polled(self) -> None:
        o = self._last_observation
        if o is None or not self.pacer.is_idle or not self._idle_detector.are_peers_unchanged(o):
            self._wake.set()

    def _is_verification_stored(self) -> bool:
        """Return whether the state file says that the running postmaster's WAL was verified."""
        saved = self._state_store.current
        postmaster_id = self._server.get_postmaster_id()
        return saved is not None and postmaster_id is not None and saved.verified_postmaster == postmaster_id

    async def _store_verification(self, o: Observation, rule: str) -> None:
        """Store that the WAL is verified (`holdfast.ha.wal_verification`), so that a restarted agent knows it."""
        postmaster_id = self._server.get_postmaster_id()
        if postmaster_id is None or o.server.position is None or self._is_verification_stored():
            return
        if o.is_wal_verified:
            await self._execute_actions((a.PersistVerification(postmaster_id),), rule, o)

    async def _execute_actions(self, actions: tuple[a.Action, ...], rule: str, o: Observation) -> bool:
        """Execute ``actions`` in order, and return whether one has changed something.

        An action may depend on the earlier ones, so the rest is skipped after one that fails or is still waiting for
        its retry. ``rule`` is the ID of the rule that chose them, for the event log.
        """
        acted = False
        for action in actions:
            kind = type(action)
            if not self._backoff.admit(kind, o.now_ms):
                break
            try:
                changed = await self._executor.execute(action, rule, o)
            except (errors.ConfigurationError, errors.HostEnvironmentError) as error:
                if self._is_fatal(kind, error):
                    raise
                self._record_failure(kind, rule, error)
                break
            except (errors.DcsUnavailableError, errors.PostgresError, errors.StoredStateError, OSError) as error:
                self._record_failure(kind, rule, error)
                break
            if changed and kind not in _BACKGROUND_ACTIONS:
                self._backoff.record_success(kind)
            self._ever_started |= isinstance(action, a.StartPostgres)
            if isinstance(action, a.StartPostgres):
                self._slot_manager.on_server_started()
                self._lease_keeper.on_server_started()
            acted |= changed and not isinstance(action, (a.PollPeers, a.ReportWait, a.RaiseAlarm))
        return acted

    def _is_fatal(self, kind: type[a.Action], error: BaseException) -> bool:
        """Return whether ``error`` shows a faulty set-up, which the agent reports by exiting."""
        if self._ever_started or (self.retries_first_start and kind is a.StartPostgres):
            return False
        if isinstance(error, errors.HostEnvironmentError):
            return not self._has_joined_before  # the cluster needs a member's vote, WAL position and alarm
        return isinstance(error, errors.ConfigurationError)

    def _record_failure(self, kind: type[a.Action], rule: str, error: errors.HoldfastError | OSError) -> None:
        """Delay the next attempt of the action, and record an event unless this failure is already reported."""
        self._repairs.on_action_failed(kind, error)
        if kind in (a.Clone, a.StageClone):
            self._observer.on_clone_failed(monotonic_ms())
        is_reported = self._backoff.is_reported(kind, str(error))
        cause = None if isinstance(error, errors.DcsUnavailableError) else str(error)  # etcd has an alarm of its own
        # After a copy beside the running server, the ladder or the operator decides on the next one.
        has_copied = isinstance(error, errors.CopyFailedError) and kind is not a.StageClone
        delay_ms = self._backoff.record_failure(kind, monotonic_ms(), cause, has_copied=has_copied)
        if not is_reported:
            self.event_log.record(
                "action.failed", self.epoch, rule, action=kind.__name__, error=str(error), retry_in_ms=delay_ms
            )

    def _collect_job_results(self) -> None:
        """Account for the background jobs that have ended. A fatal or unexpected error of a job is raised."""
        finished = self._executor.finished_jobs
        self._executor.finished_jobs = []
        for kind, failure in finished:
            if failure is None:
                self._backoff.record_success(kind)
                continue
            if self._is_fatal(kind, failure) or not isinstance(failure, (errors.HoldfastError, OSError)):
                raise failure
            self._record_failure(kind, self._last_logged_rule or "", failure)

    async def _report_repairs(self, o: Observation) -> None:
        self.findings.replace("external changes", find_external_changes(o))
        self.findings.replace("membership", find_missing_membership(o))
        self.findings.replace("rebuild", find_blocked_rebuild(o))
        alarm = self._backoff.alarm
        if alarm != self._reported_alarm:
            self._reported_alarm = alarm
            findings = [] if alarm is None else [self._backoff.describe(await self._server.find_server_error())]
            self.findings.replace("repairs", findings)

    async def _fence(self, o: Observation, violation: errors.ProtocolViolationError) -> None:
        """Raise an alarm, and stop the server immediately if it may be a primary."""
        if self._executor.alarm != str(violation):
            self._executor.alarm = str(violation)
            self.event_log.record("violation", o.promised_epoch, None, reason=str(violation))
        if o.server.status in (ServerStatus.PRIMARY, ServerStatus.UNRESPONSIVE):
            await self._server.stop("immediate", self._timeouts.fence_timeout_ms)

    def _incarnation_matches(self) -> bool:
        """Return whether the persistent state belongs to the current data directory."""
        persistent_state = self._state_store.current
        if persistent_state is None or persistent_state.incarnation is None:
            return False
        return persistent_state.incarnation == self._server.read_incarnation()

    def _needs_incarnation(self) -> bool:
        persistent_state = self._state_store.current
        if persistent_state is None or persistent_state.incarnation is not None or self._executor.busy:
            return False
        return self._server.get_system_identifier() is not None

    async def _assign_incarnation(self) -> None:
        """Make an unknown data directory a new member. Stop it first, so that it cannot stream under the old name."""
        await self._server.stop("fast", self._timeouts.stop_timeout_ms)
        if self._state_store.current is not None and not await self._executor.restore_incarnation():
            incarnation = self._id_generator.new_incarnation()
            await self._state_store.set_incarnation(incarnation)
            await self._server.set_incarnation(incarnation)

    async def _poll_server(self) -> ServerView:
        """Return the server's state. While a job replaces the data directory, the server counts as absent."""
        if self._executor.rebuilding:
            return ABSENT_SERVER
        view = await self._server.poll()
        if view.status is ServerStatus.STOPPED and await self._server.adopt():
            await self._take_over_server()
            view = await self._server.poll()
        self._health_monitor.observe(view)
        return view

    async def _poll_during_upgrade(self) -> ServerView:
        """Poll without inspecting the data directory, which is incomplete at times, or adopting pg_upgrade's server."""
        is_running = self._server.get_postmaster_id() is not None
        view = await self._server.poll() if is_running else ServerView(ServerStatus.STOPPED)
        self._health_monitor.observe(view)
        return view

    async def _take_over_server(self) -> None:
        """Manage a postmaster that the operator or a service manager has started; the rules then keep or stop it."""
        await self._executor.cancel_job()
        self._executor.on_server_started()
        self._observer.wal_verifier.distrust()
        self._slot_manager.on_server_started()
        self._lease_keeper.on_server_started()
        self._ever_started = self._directory_unverified = True
        self.event_log.record("postgres.adopted", self.epoch)
        o = self._last_observation
        if o is None or o.member is None or o.cluster_state is None or o.cluster_state.leader != o.member:
            return
        # Without a lease, an asynchronous primary would be killed.
        if o.policy.paused and o.state_problem is None and needs_lease(o):
            await self._lease_keeper.acquire(
                LeaseHolder(o.member, o.cluster_state.epoch, None, o.cluster_state.lease_grantors)
            )

    async def _reassign_incarnation_if_replaced(self) -> bool:
        """Make a data directory that the operator has replaced a new member; return whether there was one."""
        if self._dcs_cache.policy.paused:
            self._directory_unverified = True
        elif self._directory_unverified and not self._executor.busy:
            self._directory_unverified = False
            if self._server.get_system_identifier() is not None and not self._incarnation_matches():
                await self._assign_incarnation()
                return True
        return False

    def _build_poll_result(self, server: ServerView, health: NodeHealth, evidence: RepairEvidence) -> PollResult:
        return PollResult(
            now_ms=monotonic_ms(),
            server=server,
            system_identifier=self._server.get_system_identifier() if not self._executor.rebuilding else None,
            persistent_state=self._state_store.current,
            bootstrapping=self._executor.bootstrapping,
            rebuilding=self._executor.rebuilding,
            cluster_state=self._dcs_cache.cluster_state,
            cluster_state_revision=self._dcs_cache.cluster_state_revision,
            unreadable=self._dcs_cache.parse_error is not None,
            policy_problem=self._dcs_cache.policy_problem,
            participants=self._dcs_cache.list_participants(),
            nodes=self._dcs_cache.nodes,
            peers=self._peers.states,
            probe=self._probe.result,
            health=health,
            repair_evidence=evidence,
            proxies=tuple(self._dcs_cache.proxies.values()),
            proxy_epochs=dict(self._dcs_cache.proxy_epochs),
            policy=self._dcs_cache.policy,
            approved_epoch=self._dcs_cache.approved_epoch,
            lease=self._dcs_cache.lease,
            lease_renewed_ms=self._dcs_cache.lease_renewed_ms,
            leased_until_ms=self._leased_until_ms(),
            lease_granted_until_ms=self._lease_grant.expires_at_ms(),
            addressed_nodes=self._dcs_cache.addressed_nodes,
            progress=self._executor.progress,
            remote=self.region.view,
            has_staged_clone=self._executor.has_staged_clone,
        )

    def _manage_lease(self, decision: NodeDecision, o: Observation) -> None:
        """Tell the `LeaseKeeper`, which works in the background, what to do with the leader lease."""
        is_leader = decision.goal_state in _LEADER_GOALS and o.leader_or_candidate == o.member
        lease_action = decide_lease_action(o, is_leader=is_leader, in_doubt=self._executor.in_doubt)
        if lease_action is LeaseAction.RENEW and o.member is not None and o.cluster_state is not None:
            lsn = o.server.position.lsn if o.server.position else None
            self._lease_keeper.set_desired_holder(
                LeaseHolder(o.member, o.cluster_state.epoch, lsn, o.cluster_state.lease_grantors)
            )
        elif lease_action is LeaseAction.RENEW_BY_GRANTS:
            self._lease_keeper.distrust_dcs()
        elif lease_action is LeaseAction.LET_EXPIRE:
            self._lease_keeper.set_desired_holder(None)
        elif lease_action is LeaseAction.RELEASE:
            self._lease_keeper.release()

    def _leased_until_ms(self) -> int | None:
        """Return the lease expiry. This must work before the first poll, or the agent would kill an adopted primary."""
        cluster_state = self._dcs_cache.cluster_state
        persistent_state = self._state_store.current
        if cluster_state is None or persistent_state is None or persistent_state.incarnation is None:
            return None
        return self._lease_keeper.expires_at_ms(
            Member(self.settings.node.name, persistent_state.incarnation), cluster_state.epoch
        )

    def receive_announcement(self, announcement: MemberAnnouncement) -> None:
        if predates_growth(self.settings.node.name, self._dcs_cache.cluster_state, announcement):
            self._observer.announcement = announcement
            self._wake.set()

    def grant_lease(self, leader: Member, epoch: int, duration_ms: int) -> bool:
        o = self._last_observation
        if o is None or not may_grant_lease(o, leader, epoch) or self._dcs_cache.cluster_state != o.cluster_state:
            return False
        self._lease_grant.grant(duration_ms)
        return True

    async def _check_clone(self) -> None:
        """Raise `HoldfastError` if a clone could not succeed now. Do nothing without a source, or during a copy."""
        source = self._executor.find_source(self._last_observation)
        if source is not None and not (self._executor.cloner.is_active or self._executor.rebuilding):
            await self._executor.cloner.check(source)

    def _find_probe_target(self) -> NodeRecord | None:
        leader = find_leader_or_candidate(self._dcs_cache.cluster_state)
        o = self._last_observation
        # The primary's pg_hba.conf admits only members.
        if leader is None or leader.node == self.settings.node.name or (o is not None and o.is_outside_cluster):
            return None
        return self._dcs_cache.nodes.get(leader.node)

    async def _wait_for_next_iteration(self) -> None:
        """Wait for a wake-up, the postmaster's exit or the loop interval."""
        busy = not self._executor.busy and needs_fast_polling(self._last_observation, self._decision)
        tick_ms = self._timeouts.busy_loop_interval_ms if busy else self._timeouts.loop_interval_ms
        if self.pacer.is_idle:
            tick_ms = self.pacer.find_tick_ms(self._idle_interval_ms) - monotonic_ms()
        o = self._last_observation
        running = o is not None and o.server.status not in (ServerStatus.STOPPED, ServerStatus.ABSENT)
        if running and (self._exit_watch is None or self._exit_watch.done()):
            self._exit_watch = asyncio.create_task(self._wake_at_exit())
        tick_ms = self._observer.limit_interval_ms(tick_ms, monotonic_ms())
        timer = asyncio.get_running_loop().call_later(tick_ms / 1000, self._wake.set)
        try:
            if self._wake.is_set():
                await schedule.yield_now()  # yield to other tasks
            await self._wake.wait()
        finally:
            timer.cancel()
        self._wake.clear()

    async def _wake_at_exit(self) -> None:
        await self._server.exited.wait()
        self._wake.set()

    def _record_decision(self, decision: NodeDecision, o: Observation) -> None:
        """Log a change of the rule, and record ``node.rejoined`` when the standby begins to follow a leader."""
        if decision.rule.id != self._last_logged_rule:
            self._last_logged_rule = decision.rule.id
            log.info(
                "rule",
                rule=decision.rule.id,
                observed_state=decision.observed_state,
                goal_state=decision.goal_state,
                epoch=o.promised_epoch,
            )
        attached = decision.observed_state is ObservedState.ATTACHED and self._observer.has_resumed_streaming
        is_following = decision.goal_state in (GoalState.FOLLOW, GoalState.RELAY, GoalState.FOLLOW_RELAY)
        if attached and is_following and o.cluster_state and self._streaming_from != o.cluster_state.committed.leader:
            self._streaming_from = leader = o.cluster_state.committed.leader
            self.event_log.record("node.rejoined", self.epoch, decision.rule.id, upstream=(o.upstream or leader).node)
        elif not attached and decision.observed_state is not ObservedState.UNRESPONSIVE:
            self._streaming_from = None

    def _update_role(self, o: Observation) -> None:
        """Report the role to the hooks. An unresponsive or starting server keeps its previous role."""
        status = o.server.status
        if status is not ServerStatus.UNRESPONSIVE:
            self._runs_primary = status is ServerStatus.PRIMARY
        if self.serves_writes():
            self._hooks.set_role("primary", self.epoch)
        elif status is ServerStatus.STANDBY:
            self._hooks.set_role("standby", self.epoch)
        elif status in (ServerStatus.STOPPED, ServerStatus.ABSENT):
            self._hooks.set_role("stopped", self.epoch)

    def _log_coordination(self, coordination: CoordinationDecision) -> None:
        if coordination.actions:
            log.info("rule", rule=coordination.rule.id, phase=coordination.phase, trigger=coordination.trigger)

    @property
    def epoch(self) -> int:
        return self.control.epoch

    @property
    def promised_epoch(self) -> int:
        """The epoch that is stored on disk, or 0 for a new node."""
        persistent_state = self._state_store.current
        return 0 if persistent_state is None else persistent_state.epoch

    @property
    def policy(self) -> Policy:
        return self._dcs_cache.policy

    @property
    def dcs_cache(self) -> DcsCache:
        return self._dcs_cache

    def find_leader_record(self) -> NodeRecord | None:
        return self.control.find_leader_record()

    def find_remote_primary(self) -> NodeRecord | None:
        """Return the addresses of the other region's primary, if this is a standby region and they are known."""
        o = self._last_observation
        return None if o is None or o.region is None or o.region.is_primary else find_remote_primary(o.region, o.remote)

    def recent_events(self) -> tuple[Event, ...]:
        return tuple(self.event_log.recent)

    @property
    def observation(self) -> Observation | None:
        return self._last_observation

    def has_polled(self) -> bool:
        return self._last_observation is not None

    def serves_writes(self) -> bool:
        return self._is_in_state(ObservedState.WRITABLE, GoalState.LEAD) or self._is_paused_as(
            ObservedState.WRITABLE, is_leader=True
        )

    def serves_reads(self) -> bool:
        o = self._last_observation
        decision = self._decision
        if (
            o is None
            or o.retiring_since_ms is not None
            or self._features.is_draining()
            or self._isolation.blocks_clients
            or self._observer.ladder.refuses_reads
        ):
            return False
        if decision is not None and o.cluster_state is not None and o.cluster_state.phase is EpochPhase.STANDBY:
            # A standby region also serves reads while the other one is unreachable.
            is_following = decision.goal_state in (GoalState.RELAY, GoalState.FOLLOW_RELAY, GoalState.PAUSED)
            return is_following and o.server.status is ServerStatus.STANDBY and is_on_remote_history(o) is not False
        return o.server.streaming and (
            self._is_in_state(ObservedState.ATTACHED, GoalState.FOLLOW)
            or self._is_paused_as(ObservedState.ATTACHED, is_leader=False)
        )

    @property
    def is_policy_current(self) -> bool:
        o = self._last_observation
        if o is None or o.cluster_state is None or o.state_problem is not None:
            return False
        return o.policy is self.policy  # otherwise, the DCS has changed since its state was validated

    def enforces_limits(self) -> bool:
        o = self._last_observation
        if o is None or o.cluster_state is None or o.cluster_state.phase not in _STABLE_PHASES:
            return False
        return self.serves_writes() or o.server.status is ServerStatus.STANDBY

    def fresh_for_ms(self) -> int:
        if self._last_observation is None or not self.serves_writes():
            return 0
        self._health_monitor.renew_quorum_heartbeat()
        lease_left_ms = (self._leased_until_ms() or 0) - monotonic_ms()
        return compute_read_lease_ms(
            self._last_observation, lease_left_ms, self._health_monitor.get_health().quorum_heartbeat
        )

    def is_healthy(self) -> bool:
        status = self._last_observation.server.status if self._last_observation is not None else ServerStatus.ABSENT
        return status in (ServerStatus.PRIMARY, ServerStatus.STANDBY) and self._executor.alarm is None

    def is_ready(self) -> bool:
        o = self._last_observation
        if o is None or self._stopping:
            return False
        if self.policy.paused:  # a member that is stopped now would be neither replaced nor started again
            return False
        return self.serves_writes() or (self.serves_reads() and is_standby_ready(o, self.build_report()))

    def _is_paused_as(self, observed_state: ObservedState, *, is_leader: bool) -> bool:
        """Return whether the cluster is paused and this node has its assigned role, and so keeps serving clients."""
        o = self._last_observation
        if o is None or o.cluster_state is None or o.cluster_state.phase is not EpochPhase.SERVING:
            return False
        return (
            self._is_in_state(observed_state, GoalState.PAUSED)
            and o.leader_or_candidate is not None
            and (o.leader_or_candidate == o.member) is is_leader
        )

    def _is_in_state(self, observed: ObservedState, goal: GoalState) -> bool:
        decision = self._decision
        return decision is not None and decision.observed_state is observed and decision.goal_state is goal

    def build_report(self) -> NodeReport:
        health = self._get_health()
        identifier = self._server.get_system_identifier()
        report = build_node_report(
            self.settings.node.name,
            self._last_observation,
            self._decision,
            self._dcs_cache,
            self._executor,
            health,
            identifier,
            self._isolation.description,
            self.findings.current,
        )
        report = self._features.extend_report(report)
        return replace(
            report,
            progress=self._features.describe_upgrade() or report.progress,
            pending_restart=self._features.list_pending_restart(),
            disk_low_bytes=self.settings.thresholds.disk_low_bytes,
            repair=self._observer.ladder.report,
            is_idle=self.pacer.is_idle,
            has_clients=self.pacer.has_clients,
        )
