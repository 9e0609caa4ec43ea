"""Execution of the HA loop's actions. Long actions run as background jobs, one at a time.

`holdfast.ha.actions` describes each action, and `ActionExecutor.HANDLERS` names its handler. A handler returns False if
it has nothing to do yet, and the rules then choose the action again. The handler of a long action returns once it has
started the job, so that the HA loop keeps running. Only `StageClone` can run beside another job.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import replace
from functools import partial
from typing import ClassVar

import structlog

from holdfast.agent.cloner import Cloner
from holdfast.agent.coordinator import ActionHandlers, Coordinator
from holdfast.agent.dcs_cache import DcsCache
from holdfast.agent.dependencies import LocalServer
from holdfast.agent.feature_hooks import FeatureHooks
from holdfast.agent.membership import delete_node_records
from holdfast.agent.observation_builder import Observer
from holdfast.agent.peers import PeerMonitor
from holdfast.agent.persistent_state import IdGenerator, PersistentState, PersistentStateStore
from holdfast.agent.proxy_tracker import find_last_contact_ms
from holdfast.core.config.settings import NodeSettings
from holdfast.core.model.capture import CaptureTrigger
from holdfast.core.model.cluster_state import (
    NO_QUORUM,
    ClusterState,
    ElectionParticipant,
    EpochPhase,
    LeaderConfiguration,
    Member,
    Quorum,
)
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import DcsUnavailableError, HoldfastError, PostgresError
from holdfast.core.model.lost_transactions import LostTransactionReport, WalAnalysisFailure
from holdfast.core.model.lsn import WalPosition
from holdfast.core.model.server_view import Upstream
from holdfast.dcs.event_log import EventLog
from holdfast.dcs.interface import ABSENT_REVISION, Dcs
from holdfast.ha import actions as a
from holdfast.ha.cloning import is_clone_wanted
from holdfast.ha.observation import Observation
from holdfast.ha.rules import find_clone_source
from holdfast.ha.switchover import is_switching_away
from holdfast.system import schedule
from holdfast.system.clock import monotonic_ms
from holdfast.system.tasks import cancel_and_wait
from holdfast.system.waiting import Wait

log = structlog.get_logger(__name__)


class ActionExecutor(Coordinator):
    """The action handlers of a data node.

    Besides the errors of a `Coordinator`, `execute` raises `PostgresError`, `ConfigurationError`,
    `HostEnvironmentError` and `OSError`. The error of a background job is not raised, but added to ``finished_jobs``.
    ``on_done`` is called when a job ends.
    """

    def __init__(
        self,
        settings: NodeSettings,
        server: LocalServer,
        dcs: Dcs,
        dcs_cache: DcsCache,
        peers: PeerMonitor,
        state_store: PersistentStateStore,
        id_generator: IdGenerator,
        observer: Observer,
        event_log: EventLog,
        on_done: Callable[[], None],
        features: FeatureHooks,
        is_remote_hold_pending: Callable[[], bool],
        find_demotion_blocker: Callable[[], Awaitable[str | None]],
    ) -> None:
        self._settings = settings
        self._timeouts = settings.timeouts
        self._node = settings.node.name
        super().__init__(dcs, dcs_cache, peers, DcsKeys(settings.cluster.name), event_log)
        self._server = server
        self._state_store = state_store
        self._id_generator = id_generator
        self._observer = observer
        self._features = features
        self._on_done = on_done
        self._job: asyncio.Task[None] | None = None
        self._detached_position: WalPosition | None = None
        """The end of WAL at which the standby stopped streaming, which it publishes in the election."""
        self._cleanup_task: asyncio.Task[None] | None = None
        self._lost_proxies_task: asyncio.Task[None] | None = None
        self._last_contact_ms: int | None = None
        """The time at which this node lost its primary, as of the last election that it joined."""
        self._in_doubt_swap: tuple[ClusterState, int] | None = None
        """A quorum update whose compare-and-swap got no response, and the revision that it expected."""
        self._start_count = 0
        self._promoting: tuple[int, int] | None = None
        """The epoch of the last promotion request, and ``_start_count`` at that time."""
        self._is_remote_hold_pending = is_remote_hold_pending
        self._find_demotion_blocker = find_demotion_blocker
        self.cloner = Cloner(server, self._report_progress)
        self._logged_step = ""
        self._is_staging = False
        self._staged_source: tuple[int, str | None] | None = None
        """The epoch and the upstream from which the cloner's copy is."""
        self.rebuilding = False
        """True while a job creates or replaces the data directory."""
        self.bootstrapping = False
        """True while this node may create the cluster."""
        self.finished_jobs: list[tuple[type[a.Action], BaseException | None]] = []
        """Finished jobs and their errors, until the HA loop collects them."""

    @property
    def in_doubt(self) -> bool:
        """True if the DCS may hold a different quorum than the cached cluster state."""
        return self._in_doubt_swap is not None

    def observe(self, o: Observation) -> None:
        """End the doubt about a quorum update once the cluster state shows it, or has changed without it."""
        state = o.cluster_state if o.state_problem is None else None
        if self._in_doubt_swap is not None and state is not None and state.version >= self._in_doubt_swap[0].version:
            self._in_doubt_swap = None
        is_usable = self._has_same_source() and is_clone_wanted(o)
        if self.cloner.is_active and not (is_usable or self.rebuilding):
            self.cloner.discard()

    def _has_same_source(self) -> bool:
        state = self._dcs_cache.cluster_state
        return state is not None and self._staged_source == (state.epoch, state.upstream_node)

    @property
    def has_staged_clone(self) -> bool:
        """True if a complete copy of the current upstream, from this epoch, waits beside the data directory."""
        return self.cloner.is_staged and self._has_same_source()

    @property
    def busy(self) -> bool:
        """True while a background job runs."""
        return self._job is not None and not self._job.done()

    async def cancel_job(self) -> None:
        """Cancel the running job and wait for it. An interrupted job leaves the data directory marked incomplete."""
        await cancel_and_wait(self._job)

    def _start_job(
        self, action: a.Action, work: Coroutine[None, None, None], *, rebuilding: bool, completes: bool = True
    ) -> bool:
        """Run ``work`` in the background unless a job is running. ``completes`` is false for a preparatory job."""
        if self.busy:
            work.close()
            return False
        self.rebuilding = rebuilding
        self._job = asyncio.create_task(work)
        self._job.add_done_callback(partial(self._on_job_done, type(action), completes))
        return True

    def _on_job_done(self, kind: type[a.Action], completes: bool, job: asyncio.Task[None]) -> None:
        if job is self._job:  # the next job can start before this callback runs
            self.rebuilding = False
            self.progress = None
        if not job.cancelled() and (job.exception() is not None or completes):
            self.finished_jobs.append((kind, job.exception()))
        self._on_done()

    def _report_progress(self, step: str, fraction: float | None) -> None:
        if self.progress is None or step != self._logged_step:
            self._logged_step = step
            log.info("job.step", step=step)
        self.progress = step if fraction is None else f"{step} {fraction:.0%}"

    async def _initialize(self, action: a.Initialize, rule: str, o: Observation) -> bool:
        async def work() -> None:
            await self._server.initialize()
            incarnation = self._id_generator.new_incarnation()
            await self._state_store.save(
                PersistentState(self._settings.cluster.name, self._id_generator.new_cluster_id(), 0, incarnation)
            )
            await self._server.set_incarnation(incarnation)

        return self._start_job(action, work(), rebuilding=True)

    async def _read_end_of_wal(self, action: a.ReadEndOfWal, rule: str, o: Observation) -> bool:
        return self._start_job(action, self._inspect_stopped_server(rule, o), rebuilding=False)

    async def _inspect_stopped_server(self, rule: str, o: Observation) -> None:
        """Find the end of WAL and, in a switchover, check the slots and unlogged rows, which can no longer change."""
        is_switching = is_switching_away(o)
        blocker = await self._find_demotion_blocker() if is_switching else None
        if blocker is not None:
            is_regional = o.region is not None and o.region.is_switching
            kind = "region.switchover_aborted" if is_regional else "switchover.aborted"
            self._event_log.record(kind, o.promised_epoch, rule, reason=blocker)
        self._observer.may_demote = is_switching and blocker is None
        self._observer.local_wal_end = await self._server.find_end_of_wal()

    async def _rewind(self, action: a.Rewind, rule: str, o: Observation) -> bool:
        """Start pg_rewind once a capture is no longer due. If it fails, the same job clones the source instead."""
        source = self._find_upstream(action.source)
        wal_end = o.stopped_end_of_wal
        if source is None or wal_end is None or self.cloner.is_active:
            return False
        if not await self._ensure_captured(action, CaptureTrigger.REWIND, rule, o):
            return False

        async def work() -> None:
            self._event_log.record("rewind.started", o.promised_epoch, rule, source=source.node, end=str(wal_end.lsn))
            incarnation = self._id_generator.new_incarnation()
            await self._state_store.set_incarnation(incarnation, replaces=o.member.incarnation if o.member else None)
            try:
                self._record_lost_transactions(
                    await self._server.rewind(source, wal_end, self._report_progress), o.promised_epoch, rule
                )
            except PostgresError as error:
                self._event_log.record("rewind.failed", o.promised_epoch, rule, reason=str(error))
                await self.restore_incarnation()
                await self._clone_from(source, rule)
                return
            await self._server.set_incarnation(incarnation)
            await self._state_store.set_incarnation(incarnation)
            self._features.capture.reset()
            self._observer.on_rewound()
            self._event_log.record("rewind.done", o.promised_epoch, rule, incarnation=incarnation)

        return self._start_job(action, work(), rebuilding=True)

    def _record_lost_transactions(
        self, report: LostTransactionReport | WalAnalysisFailure | None, epoch: int, rule: str
    ) -> None:
        if isinstance(report, WalAnalysisFailure):
            self._event_log.record("wal.analysis_failed", epoch, rule, reason=report.reason)
        elif report is not None:
            self._event_log.record(
                "wal.analyzed",
                epoch,
                rule,
                transactions=len(report.client_transactions),
                lost_bytes=report.lost_bytes,
                divergence_lsn=str(report.divergence_lsn),
                evidence=report.evidence_dir,
            )
            if report.salvage is not None:
                salvage = report.salvage
                kind = "rows.salvaged" if salvage.is_complete else "rows.partially_salvaged"
                missing = "; ".join(salvage.notes)
                self._event_log.record(
                    kind, epoch, rule, rows=salvage.rows, duration_ms=salvage.duration_ms, missing=missing
                )

    async def _clone(self, action: a.Clone, rule: str, o: Observation) -> bool:
        source = self._find_upstream(action.source)
        if source is None or (self.cloner.is_active and not self.cloner.is_staged):
            return False
        if not await self._ensure_captured(action, CaptureTrigger.CLONE, rule, o):
            return False
        return self._start_job(action, self._clone_from(source, rule), rebuilding=True)

    async def _stage_clone(self, action: a.StageClone, rule: str, o: Observation) -> bool:
        source = self._find_upstream(action.source)
        state = o.cluster_state
        # A failure that the HA loop has yet to collect must not be followed by another copy.
        if source is None or state is None or self._is_staging or self.finished_jobs:
            return False

        def on_ended(task: asyncio.Task[None]) -> None:
            self._is_staging = False
            self.progress = None
            self._on_job_done(a.StageClone, False, task)

        self._is_staging = True
        self._staged_source = state.epoch, state.upstream_node
        record = partial(self._event_log.record, "clone.staging", state.epoch, rule, source=source.node)
        self.cloner.stage(source, record, self._on_done).add_done_callback(on_ended)
        return True

    async def _cancel_reinit(self, action: a.CancelReinit, rule: str, o: Observation) -> bool:
        if o.cluster_state is None:
            return False
        return await self._swap_cluster_state(o, o.cluster_state.with_node_change(None), "reinit.cancelled", rule)

    def find_source(self, o: Observation | None) -> Upstream | None:
        """Return the server that a clone would copy now, if there is one."""
        source = None if o is None or o.cluster_state is None else find_clone_source(o, o.cluster_state)
        return None if source is None else self._find_upstream(source)

    async def _ensure_captured(self, action: a.Action, trigger: CaptureTrigger, rule: str, o: Observation) -> bool:
        """Return True if no capture is due; otherwise start one. The node can still join elections meanwhile."""
        if not self._features.capture.is_due(trigger, o):
            return True
        if self._features.capture.is_snapshot_due(o):
            self._features.capture.start_snapshot(o, rule)
        if self._features.capture.waits_for_snapshot(o, rule):
            return False
        if self._features.capture.delays_clients(o):
            await self.cancel_job()
        self._start_job(
            action,
            self._features.capture.capture(trigger, o, rule, self._report_progress),
            rebuilding=False,
            completes=False,
        )
        return False

    async def _clone_from(self, source: Upstream, rule: str) -> None:
        cluster_state = self._dcs_cache.cluster_state
        if cluster_state is None:
            return
        if not self.cloner.is_staged:
            await self.cloner.check(source)
        incarnation = self._id_generator.new_incarnation()
        previous = self._state_store.current
        epoch = previous.epoch if previous else 0
        name = self._settings.cluster.name
        state = PersistentState(name, cluster_state.cluster_id, max(epoch, cluster_state.epoch), incarnation)
        state = replace(state, membership=cluster_state.membership)  # the role of the region must never be unknown
        await self._state_store.save(replace(state, replaced_incarnation=previous.incarnation if previous else None))
        self._event_log.record("clone.started", cluster_state.epoch, rule, source=source.node)
        try:
            await self.cloner.clone(source, Member(self._node, incarnation))
        except HoldfastError:
            await self.restore_incarnation()
            raise
        await self._server.set_incarnation(incarnation)
        await self._state_store.set_incarnation(incarnation)
        self._observer.on_cloned()
        self._features.capture.reset()
        self._event_log.record("clone.done", cluster_state.epoch, rule, source=source.node, incarnation=incarnation)

    async def restore_incarnation(self) -> bool:
        """Keep the identity of a data directory that a clone or rewind has left untouched; return whether it has.

        Under a new incarnation, the directory would be taken for the clone that the operator has asked for, and its WAL
        would be missing from an election if the source has failed.
        """
        replaced = self._state_store.current.replaced_incarnation if self._state_store.current else None
        if replaced is None or self._server.get_system_identifier() is None:
            return False
        is_untouched = replaced == self._server.read_incarnation()
        if is_untouched:
            await self._state_store.set_incarnation(replaced)
        return is_untouched

    async def _assign_new_incarnation(self) -> str:
        incarnation = self._id_generator.new_incarnation()
        await self._state_store.set_incarnation(incarnation)
        return incarnation

    async def _start(self, action: a.StartPostgres, rule: str, o: Observation) -> bool:
        if self._features.capture.is_snapshot_due(o) and await self._server.is_crashed_primary():
            self._features.capture.start_snapshot(o, rule)
        if self._features.capture.waits_for_snapshot(o, rule):
            return False
        follows = action.standby and o.leader_or_candidate != o.member
        if (
            follows
            and self._features.capture.is_due(CaptureTrigger.START, o)
            and await self._server.is_crashed_primary()
        ):
            await self._ensure_captured(action, CaptureTrigger.START, rule, o)
            return False
        if self._features.capture.in_progress:  # clients wait for this start
            await self.cancel_job()
        await self._server.start(standby=action.standby)
        self.on_server_started()
        self._event_log.record("postgres.started", o.promised_epoch, rule, standby=action.standby)
        return True

    def on_server_started(self) -> None:
        """Discard what was known about the stopped data directory."""
        self.cloner.discard()  # a start removes the staged files
        self._observer.on_started()
        self._features.capture.reset()
        self._start_count += 1

    async def _stop(self, action: a.StopPostgres, rule: str, o: Observation) -> bool:
        if action.immediate:
            await self.cancel_job()
            await self._server.stop("immediate", self._timeouts.fence_timeout_ms)
        else:
            await self._server.stop("fast", self._timeouts.stop_timeout_ms)
        self._event_log.record("postgres.stopped", o.promised_epoch, rule, immediate=action.immediate)
        return True

    async def _stop_for_repair(self, action: a.StopForRepair, rule: str, o: Observation) -> bool:
        await self._server.stop("fast", self._timeouts.hang_timeout_ms)
        self._event_log.record("postgres.stopped", o.promised_epoch, rule, immediate=False)
        return True

    async def _kill(self, action: a.KillPostgres, rule: str, o: Observation) -> bool:
        await self.cancel_job()
        await self._server.kill()
        self._observer.ladder.on_start_prevented()
        self._event_log.record("postgres.killed", o.promised_epoch, rule)
        return True

    async def _stop_for_switchover(self, action: a.StopForSwitchover, rule: str, o: Observation) -> bool:
        """Start the job that waits briefly for active transactions, stops the primary and reads its end of WAL."""
        started_ms = monotonic_ms()

        def report() -> None:  # the voters do not cancel the switchover while this text changes
            self.progress = f"writing the shutdown checkpoint for {(monotonic_ms() - started_ms) // 1000} s"

        async def work() -> None:
            poll_s = self._timeouts.busy_loop_interval_ms / 1000
            wait = Wait.fixed(self._timeouts.switchover_drain_timeout_ms / 1000, poll_s=poll_s)
            quiet_from_ms = 0
            while not wait.has_expired():
                now_ms = monotonic_ms()
                if self._is_remote_hold_pending():  # statements from the other region are invisible while in transit
                    quiet_from_ms = now_ms + self._timeouts.remote_hold_margin_ms
                elif now_ms >= quiet_from_ms and await self._server.count_active_transactions() == 0:
                    break
                await wait.pause()
            await self._server.terminate_logical_walsenders()
            await self._server.stop_writing(self._timeouts.switchover_stop_timeout_ms, report)
            self._event_log.record("postgres.stopped", o.promised_epoch, rule, immediate=False)
            await self._inspect_stopped_server(rule, o)

        return self._start_job(action, work(), rebuilding=False)

    async def _persist_promised_epoch(self, action: a.PersistPromisedEpoch, rule: str, o: Observation) -> bool:
        if self._state_store.current is None and o.cluster_state is not None:
            await self._state_store.save(
                PersistentState(self._settings.cluster.name, o.cluster_state.cluster_id, action.epoch, None)
            )
        await self._state_store.advance_epoch(action.epoch)
        return True

    async def _persist_state_version(self, action: a.PersistStateVersion, rule: str, o: Observation) -> bool:
        await self._state_store.advance_version(action.version, o.membership)
        return True

    async def _persist_verification(self, action: a.PersistVerification, rule: str, o: Observation) -> bool:
        if (saved := self._state_store.current) is not None:
            await self._state_store.save(replace(saved, verified_postmaster=action.postmaster_id))
        return True

    async def _reject_wal(self, action: a.RejectWal, rule: str, o: Observation) -> bool:
        """Kill a primary that has lost WAL, and give its data directory a new incarnation."""
        await self._kill(a.KillPostgres(), rule, o)
        self._observer.wal_verifier.distrust()
        await self._server.mark_foreign_wal()
        await self._server.set_incarnation(await self._assign_new_incarnation())
        evidence = ", ".join(o.standbys_ahead) or "its leader lease"
        reason = f"the primary's disk has gone back in time: its WAL is behind {evidence}"
        self._event_log.record("alarm", o.promised_epoch, rule, reason=reason)
        return True

    async def _detach(self, action: a.Detach, rule: str, o: Observation) -> bool:
        self._detached_position = await self._server.stop_streaming()
        return True

    async def _join_election(self, action: a.JoinElection, rule: str, o: Observation) -> bool:
        """Publish this node's end of WAL in the DCS. The rules have stopped or detached the server before."""
        position = o.stopped_end_of_wal if o.stopped_end_of_wal is not None else self._detached_position
        if position is None or o.member is None:
            raise PostgresError("could not join the election: the end of local WAL is unknown")
        history = await self._server.read_timeline_history(position.timeline)
        replayed_lsn = o.server.replay_lsn or position.lsn
        last_receive_ms = o.stopped_ms if o.stopped_end_of_wal is not None else self._server.last_receive_ms
        receive_age_ms = 0 if last_receive_ms is None else max(0, monotonic_ms() - last_receive_ms)
        self._last_contact_ms = find_last_contact_ms(o, monotonic_ms() - receive_age_ms)
        ready_slots = await self._features.count_ready_slots()
        participant = ElectionParticipant(
            o.member, action.epoch, position, history, replayed_lsn, receive_age_ms, o.is_wal_verified, ready_slots
        )
        timestamp = self._event_log.take_timestamp()
        key = self._keys.participant(action.epoch, self._node)
        await self._dcs.put(key, participant.to_json())
        self._dcs_cache.add_participant(key, participant)
        self._event_log.record(
            "election.joined",
            action.epoch,
            rule,
            timestamp=timestamp,
            node=self._node,
            timeline=position.timeline,
            position=str(position.lsn),
        )
        return True

    async def _follow(self, action: a.Follow, rule: str, o: Observation) -> bool:
        upstream = self._find_upstream(action.member)
        if upstream is None or o.member is None:
            return False
        await self._server.follow(upstream, o.member)
        epoch = o.cluster_state.epoch if o.cluster_state is not None else o.promised_epoch
        self._event_log.record("upstream.set", epoch, rule, upstream=action.member.node)
        return True

    async def _promote(self, action: a.Promote, rule: str, o: Observation) -> bool:
        # Repeated in every iteration until done, which also terminates sessions that block replay.
        await self._server.promote(action.epoch)
        already_requested = self._promoting == (action.epoch, self._start_count)
        self._promoting = (action.epoch, self._start_count)
        return not already_requested

    async def _write_barrier_record(self, action: a.WriteBarrier, rule: str, o: Observation) -> bool:
        """Write a WAL record, and remember the LSN that the quorum must flush before commits are acknowledged."""
        if o.cluster_state is not None and o.cluster_state.phase is EpochPhase.PROMOTING:
            self._event_log.record("primary.promoted", action.epoch, rule)
        record = await self._server.write_epoch_record(action.epoch)
        self._observer.barrier_lsn = max(record, await self._server.read_flush_lsn())
        return True

    async def _update_postgres_quorum(self, action: a.ApplyPostgresQuorum, rule: str, o: Observation) -> bool:
        """Set synchronous_standby_names, unless it is unknown which quorum the DCS has: then only find that out."""
        if self._in_doubt_swap is not None:
            await self._resolve_in_doubt_swap(self._in_doubt_swap)
            return True
        await self._set_quorum(action.quorum, rule, o)
        return True

    async def _set_quorum(self, quorum: Quorum, rule: str, o: Observation) -> None:
        try:
            await self._server.set_quorum(quorum)
            # Waiting commits are released only by a standby's next reply, so generate WAL to cause one.
            await self._server.write_heartbeat(o.promised_epoch, 2 * self._timeouts.heartbeat_interval_ms)
        finally:
            self._observer.on_quorum_configured()
        self._event_log.record("quorum.postgres", o.promised_epoch, rule, quorum=str(quorum))

    async def _resolve_in_doubt_swap(self, swap: tuple[ClusterState, int]) -> None:
        """Repeat a compare-and-swap whose response was lost.

        Whether or not this succeeds, the cluster state is then past the expected revision, so the original request can
        no longer take effect.
        """
        new_state, expected_revision = swap
        revision = await self._dcs.compare_and_swap(self._keys.cluster_state, new_state.to_json(), expected_revision)
        if revision is not None:
            self._dcs_cache.update_cluster_state(new_state, revision)
        else:
            await self._reload_cluster_state()
        self._in_doubt_swap = None

    async def _write_first_entries(self, entries: tuple[tuple[str, str], ...]) -> None:
        """Write restored values before the cluster state, so that no agent or proxy ever acts on the defaults."""
        if not entries:
            return
        existing = {entry.key: entry.value for entry in (await self._dcs.list(self._keys.prefix)).entries}
        if self._keys.cluster_state in existing:
            return
        for name, value in entries:
            if existing.get(self._keys.prefix + name) != value.encode():
                await self._dcs.put(self._keys.prefix + name, value.encode())
        if policy := await self._dcs.get(self._keys.policy):
            self._dcs_cache.update_policy(policy)

    async def _create_cluster_state(self, action: a.CreateClusterState, rule: str, o: Observation) -> bool:
        system_id = self._server.get_system_identifier()
        saved = self._state_store.current
        if o.member is None or saved is None or system_id is None:
            raise PostgresError("could not read the new data directory")
        await self._write_first_entries(saved.first_entries)
        witnesses = self._settings.cluster.witnesses
        voters = (*(self._settings.cluster.nodes or (self._node,)), *witnesses)
        initial = LeaderConfiguration(o.member, 0, NO_QUORUM)
        name = self._settings.cluster.name
        cluster_id = saved.cluster_id
        epoch = saved.first_epoch
        new_state = ClusterState(
            name, cluster_id, system_id, epoch, EpochPhase.PROMOTING, o.member, voters, initial, witnesses=witnesses
        )
        new_state = replace(new_state, may_serve_alone=self._settings.cluster.nodes == (self._node,))
        timestamp = self._event_log.take_timestamp()
        revision = await self._dcs.compare_and_swap(self._keys.cluster_state, new_state.to_json(), ABSENT_REVISION)
        self.bootstrapping = False
        if revision is not None:
            await self._state_store.advance_epoch(epoch)
            self._dcs_cache.update_cluster_state(new_state, revision)
            self._event_log.record("cluster.created", epoch, rule, timestamp=timestamp, node=self._node)
        return True

    async def _commit_configuration(self, action: a.CommitConfiguration, rule: str, o: Observation) -> bool:
        """End the promotion: record this node as the leader in the DCS, and then apply a synchronous quorum."""
        if o.cluster_state is not None and o.member is not None:
            new_state = o.cluster_state.with_leader(o.member, action.quorum)
            if not await self._swap_cluster_state(
                o, new_state, "epoch.serving", rule, leader=self._node, quorum=str(action.quorum)
            ):
                return False
            past_epochs = range(o.cluster_state.committed.epoch, new_state.epoch)
            self._cleanup_task = asyncio.create_task(self._delete_election_records(past_epochs))
            if self._dcs_cache.proxy_addresses and (since_ms := self._last_contact_ms) is not None:
                self._lost_proxies_task = asyncio.create_task(self._record_lost_proxies(new_state.epoch, since_ms))
            if action.quorum.num_sync:  # asynchronous replication requires the lease first
                await self._set_quorum(action.quorum, rule, o)
        return True

    async def _record_lost_proxies(self, epoch: int, since_ms: int) -> None:
        """Record the proxies that were lost since ``since_ms``, once every other one has applied ``epoch``."""
        cache = self._dcs_cache
        delay_s = self._timeouts.event_flush_delay_ms / 1000
        await Wait(None, poll_s=delay_s).until(lambda: all(applied >= epoch for applied in cache.proxy_epochs.values()))
        # If the time of the last contact was unknown, it is that of the election, which follows the detection.
        lost = cache.proxy_tracker.list_lost(since_ms - 2 * self._timeouts.unreachable_timeout_ms)
        if not lost:
            return
        await schedule.delay(delay_s)  # clients connect first
        committed_ms = await self._server.read_last_replayed_commit_ms()
        for proxy in lost:
            self._event_log.record(
                "proxy.lost", epoch, proxy=proxy.process_name, clients=proxy.clients, committed_ms=committed_ms
            )

    async def _delete_election_records(self, epochs: range) -> None:
        """Delete the participant records of past epochs, after a delay so that clients resume first."""
        await schedule.delay(self._timeouts.max_event_flush_delay_ms / 1000)
        for epoch in epochs:
            try:
                await self._dcs.delete_prefix(self._keys.participants(epoch))
            except DcsUnavailableError as error:
                log.debug("election.cleanup_failed", epoch=epoch, error=str(error))

    async def _update_dcs_quorum(self, action: a.ApplyDcsQuorum, rule: str, o: Observation) -> bool:
        """Write the quorum to the cluster state. If the request raises, the update stays `in_doubt`."""
        if o.cluster_state is None:
            return False
        new_state = o.cluster_state.with_quorum(action.quorum)
        self._in_doubt_swap = new_state, o.cluster_state_revision
        swapped = await self._swap_cluster_state(o, new_state, "quorum.dcs", rule, quorum=str(action.quorum))
        self._in_doubt_swap = None
        return swapped

    async def _complete_node_change(self, action: a.CompleteNodeChange, rule: str, o: Observation) -> bool:
        if o.cluster_state is None or (change := o.cluster_state.node_change) is None:
            return False
        new_state = o.cluster_state.complete_node_change()
        detail = {"operation": change.operation.value, "node": change.node}
        return await self._swap_cluster_state(o, new_state, "membership.changed", rule, **detail)

    async def _delete_node_records(self, action: a.DeleteNodeRecords, rule: str, o: Observation) -> bool:
        await delete_node_records(self._dcs, self._keys, action.node, o.cluster_state_revision)
        return False  # the watch wakes the HA loop once the cache shows the result

    async def _raise_alarm(self, action: a.RaiseAlarm, rule: str, o: Observation) -> bool:
        if self.alarm != action.reason:
            self.alarm = action.reason
            self._event_log.record("alarm", o.promised_epoch, rule, reason=action.reason)
        return True

    def _find_upstream(self, member: Member | Upstream) -> Upstream | None:
        if isinstance(member, Upstream):
            return member
        record = self._dcs_cache.nodes.get(member.node)
        return None if record is None else Upstream.from_record(record)

    HANDLERS: ClassVar[ActionHandlers] = {
        **Coordinator.HANDLERS,
        a.Initialize: _initialize,
        a.CreateClusterState: _create_cluster_state,
        a.PersistPromisedEpoch: _persist_promised_epoch,
        a.PersistStateVersion: _persist_state_version,
        a.PersistVerification: _persist_verification,
        a.RejectWal: _reject_wal,
        a.Detach: _detach,
        a.JoinElection: _join_election,
        a.StartPostgres: _start,
        a.StopPostgres: _stop,
        a.StopForRepair: _stop_for_repair,
        a.KillPostgres: _kill,
        a.Follow: _follow,
        a.Promote: _promote,
        a.WriteBarrier: _write_barrier_record,
        a.CommitConfiguration: _commit_configuration,
        a.ApplyPostgresQuorum: _update_postgres_quorum,
        a.ApplyDcsQuorum: _update_dcs_quorum,
        a.CompleteNodeChange: _complete_node_change,
        a.DeleteNodeRecords: _delete_node_records,
        a.ReadEndOfWal: _read_end_of_wal,
        a.Rewind: _rewind,
        a.Clone: _clone,
        a.StageClone: _stage_clone,
        a.CancelReinit: _cancel_reinit,
        a.StopForSwitchover: _stop_for_switchover,
        a.RaiseAlarm: _raise_alarm,
    }
