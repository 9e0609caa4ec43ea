"""Mutants: variants of the agent that each omit one protocol rule. The simulator must detect all of them.

A mutant patches functions for the duration of a run, so production code needs no test switches.
"""

import builtins
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from holdfast.agent import observation_builder, repair_monitor
from holdfast.agent.observation_builder import Observer
from holdfast.agent.persistent_state import IdGenerator
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.cluster_state import ClusterState, ClusterStateVersion, Member, Quorum
from holdfast.core.model.lsn import Lsn, WalPosition
from holdfast.core.model.node_report import NodeReport
from holdfast.core.model.server_view import ServerView, Upstream
from holdfast.ha import (
    candidate_selection,
    cloning,
    discard_wal,
    durability,
    election,
    membership,
    quorum,
    repair_ladder,
    rules,
    state_table,
    sync_standbys,
    wal_verification,
)
from holdfast.ha.failover_forecast import ClusterSnapshot
from holdfast.ha.observation import ClusterStateProblem, Observation
from holdfast.ha.repair_ladder import RepairBlocker, RepairLadder
from holdfast_lab.sim import liveness
from holdfast_lab.sim.data_directory import SimulatedDataDirectory, SimulatedWalRecord
from holdfast_lab.sim.environment import Environment
from holdfast_lab.sim.postgres import SimulatedPostgres, SimulatedWalReceiver, SimulatedWalSender
from holdfast_lab.sim.server import SimulatedServer
from holdfast_lab.sim.standby_names import NO_SYNC_STANDBYS
from holdfast_lab.sim.wiring import ComponentFactory, SequentialIdGenerator


class Mutant(ComponentFactory):
    """Base class of mutants. `patches` lists (object, attribute name, replacement)."""

    patches: tuple[tuple[Any, str, Any], ...] = ()

    @contextmanager
    def apply_patches(self) -> Iterator[None]:
        originals = [(target, name, vars(target).get(name)) for target, name, _ in self.patches]
        for target, name, _ in self.patches:
            if not hasattr(target, name) and not hasattr(builtins, name):
                raise AttributeError(f"{type(self).__name__} patches {name}, which {target.__name__} does not define")
        for target, name, replacement in self.patches:
            setattr(target, name, replacement)
        try:
            yield
        finally:
            for target, name, original in originals:
                if original is None:
                    delattr(target, name)  # the patch shadowed a builtin
                else:
                    setattr(target, name, original)


class NoQuorumIntersection(Mutant):
    """Accept any election participants instead of the committed leader or all but num_sync - 1 synchronous standbys."""

    patches = (
        (candidate_selection, "has_enough_standbys", lambda committed, participants: bool(participants)),
        (election, "has_enough_participants", lambda committed, participants, unverified: True),
    )


class NoDetachBeforeElection(Mutant):
    """Report a standby's end of WAL before it stops streaming."""

    def create_server(self, postgres: SimulatedPostgres, timeouts: Timeouts) -> SimulatedServer:
        return _UndetachedServer(postgres, timeouts)


class _UndetachedServer(SimulatedServer):
    async def stop_streaming(self) -> WalPosition:
        directory = await self._simulate_statement()
        postgres = self.postgres
        postgres.schedule(postgres.random.uniform(100, 400), postgres.follow, None, "")
        return directory.flushed_position()


class PromoteLeastWal(Mutant):
    """Promote the election participant with the least WAL instead of the most."""

    patches = ((candidate_selection, "max", min),)


def _accept_any_target(o: Observation, target: NodeReport) -> bool:
    return target.position is not None


class SwitchoverToLaggingStandby(Mutant):
    """Switch over to a standby that has not received all WAL."""

    patches = ((rules, "has_all_wal", _accept_any_target),)


def _always_replicated(members: Quorum, flushed: object, lsn: Lsn) -> bool:
    return True


class NoBarrier(Mutant):
    """Commit the new quorum before num_sync of its members have flushed the barrier record."""

    patches = ((state_table, "is_flushed_by_quorum", _always_replicated),)


class WritableOnPromotion(Mutant):
    """Acknowledge commits immediately after promotion."""

    def create_server(self, postgres: SimulatedPostgres, timeouts: Timeouts) -> SimulatedServer:
        return _ImmediatelyWritableServer(postgres, timeouts)


class _ImmediatelyWritableServer(SimulatedServer):
    async def promote(self, epoch: int) -> None:
        """Report the barrier as set without enforcing it."""
        self.postgres.effective_sync_names = NO_SYNC_STANDBYS
        await super().promote(epoch)


_real_check_cluster_state = observation_builder._check_cluster_state


_STALE_STATE_PROBLEMS = (ClusterStateProblem.OLDER_THAN_PROMISED_EPOCH, ClusterStateProblem.OLDER_THAN_SEEN)


def _ignore_stale_state(
    poll: observation_builder.PollResult, newest: ClusterStateVersion
) -> ClusterStateProblem | None:
    problem = _real_check_cluster_state(poll, newest)
    return None if problem in _STALE_STATE_PROBLEMS else problem


def _ignore_stale_generation(
    poll: observation_builder.PollResult, newest: ClusterStateVersion
) -> ClusterStateProblem | None:
    problem = _real_check_cluster_state(poll, newest)
    return None if problem is ClusterStateProblem.OLDER_THAN_SEEN else problem


class NoPromisedEpochCheck(Mutant):
    """Follow a cluster state that is older than the promised epoch."""

    patches = ((observation_builder, "_check_cluster_state", _ignore_stale_state),)


class NoGenerationCheck(Mutant):
    """Follow a cluster state that is older than one already seen in the same epoch."""

    patches = ((observation_builder, "_check_cluster_state", _ignore_stale_generation),)


def _always_implies(stronger: Quorum, weaker: Quorum) -> bool:
    return True


class NoQuorumImplicationCheck(Mutant):
    """Allow a synchronous_standby_names that is weaker than the quorum in the cluster state."""

    patches = ((quorum, "implies", _always_implies),)


class NoCatchUpCheck(Mutant):
    """Strengthen the quorum in the cluster state before its members have caught up."""

    patches = ((quorum, "is_flushed_by_quorum", _always_replicated),)


class NoReloadWait(Mutant):
    """Strengthen the quorum in the cluster state before the checkpointer applies synchronous_standby_names."""

    def create_server(self, postgres: SimulatedPostgres, timeouts: Timeouts) -> SimulatedServer:
        return _InstantReloadServer(postgres, timeouts)


class _InstantReloadServer(SimulatedServer):
    async def poll(self) -> ServerView:
        return replace(await super().poll(), standby_names_applied=True)


class NoIncarnations(Mutant):
    """Let a reinitialized data directory stream under the former member's name, even during the base backup."""

    def create_id_generator(self, env: Environment, node: str) -> IdGenerator:
        return _ConstantIdGenerator(env, node)

    def create_server(self, postgres: SimulatedPostgres, timeouts: Timeouts) -> SimulatedServer:
        return _SameNameServer(postgres, timeouts)


class _ConstantIdGenerator(SequentialIdGenerator):
    def __init__(self, env: Environment, node: str) -> None:
        super().__init__(env)
        self._node = node

    def new_incarnation(self) -> str:
        return f"{int(self._node[1:]):08x}"


class _SameNameServer(SimulatedServer):
    async def _copy(self, source_directory: SimulatedDataDirectory, source: Upstream, member: Member) -> None:
        """Stream WAL under the member's name and report flush positions during the base backup."""
        upstream = self.postgres.servers[source.node]
        receiver = _CopyingReceiver(self.postgres, upstream, member.application_name)
        receiver.start(source_directory)
        try:
            await super()._copy(source_directory, source, member)
        finally:
            receiver.close()


class _CopyingReceiver(SimulatedWalReceiver):
    """WAL receiver of a base backup in progress."""

    def start(self, source_directory: SimulatedDataDirectory) -> None:
        self.streaming = True
        self.sender = sender = SimulatedWalSender(self.upstream, self, self.name, source_directory.flushed_count)
        self.upstream.walsenders.append(sender)

    def _write(self, sender: SimulatedWalSender, records: list[SimulatedWalRecord]) -> None:
        if self.is_open:
            sender.to_upstream.send(self._deliver_feedback, sender, records[-1].end)


def _discard_for_any_candidate(o: Observation, cluster_state: ClusterState) -> bool:
    return (
        cluster_state.candidate is not None
        and discard_wal.get_promoted_report(o, cluster_state, cluster_state.candidate) is not None
    )


class DiscardWalForAnyCandidate(Mutant):
    """Discard divergent WAL as soon as any candidate is promoted."""

    patches = ((state_table, "should_discard_wal", _discard_for_any_candidate),)


class NoSlotExclusion(Mutant):
    """Stream without a replication slot per member, so that a standby that reconnects is counted twice."""

    patches = ((SimulatedPostgres, "is_slot_available", lambda server, host: True),)


class NoLeaseWait(Mutant):
    """Replace an asynchronously replicating leader when its lease is revoked, without waiting for it to expire."""

    patches = ((durability, "is_lease_expired", durability.is_lease_revoked),)


def _always_holds_lease(o: Observation) -> bool:
    return True


class NoLease(Mutant):
    """Switch to asynchronous replication and remain there without holding the lease."""

    patches = ((sync_standbys, "holds_lease", _always_holds_lease), (state_table, "holds_lease", _always_holds_lease))


class NoPreVote(Mutant):
    """Start an election without a pre-vote."""

    patches = ((election, "prevote_passes", lambda o, cluster_state, willing: True),)


def _constant_timeout_ms(o: Observation, cluster_state: ClusterState) -> int:
    return o.timeouts.election_timeout_ms


class NoBackoff(Mutant):
    """Use the same election timeout regardless of how many elections have failed."""

    patches = ((election, "phase_timeout_ms", _constant_timeout_ms),)


def _leaves_only_if_superseded(o: Observation, member: Member) -> bool:
    return sync_standbys._is_superseded(o, member) or not o.policy.is_promotable(member.node)


class KeepUnresponsiveStandbys(Mutant):
    """Never remove a standby that stopped streaming from the synchronous standbys."""

    patches = ((sync_standbys, "_is_leaving", _leaves_only_if_superseded),)


class NeverDiscardWal(Mutant):
    """Keep divergent WAL until a primary is writable, even if no other standby can confirm the barrier."""

    patches = ((state_table, "should_discard_wal", lambda o, cluster_state: False),)


def _report_no_blocker(now: ClusterSnapshot) -> None:
    return None


class NoBlockerReport(Mutant):
    """Omit the reason for blocked writes from the status."""

    patches = ((liveness, "find_cluster_blocker", _report_no_blocker),)


class RemoveVoterFirst(Mutant):
    """Remove a node from the voters while it is still in the quorum."""

    patches = ((membership, "is_in_quorum", lambda o, cluster_state, node: False),)


class NoMembershipCheck(Mutant):
    """Let a node that is not a voter follow the primary and join elections."""

    patches = ((Observation, "is_outside_cluster", False),)


class TrustRestartedPrimary(Mutant):
    """Restart a primary without comparing its WAL with that of the standbys."""

    patches = ((wal_verification, "_has_most_wal", lambda o, cluster_state: True),)


class TrustRestartedStandby(Mutant):
    """Let a restarted standby vouch for a candidate before it has caught up."""

    patches = ((wal_verification.WalVerifier, "_has_caught_up", lambda self, o, cluster_state, leader: True),)


class TrustRestartedCandidate(Mutant):
    """Promote a restarted node in an epoch that it had joined before the restart."""

    patches = ((wal_verification, "_find_last_old_epoch", lambda o: o.cluster_state.committed.epoch),)


def _omit_guard(omitted: RepairBlocker) -> tuple[Any, str, Any]:
    guards = {blocker: guard for blocker, guard in repair_ladder.GUARDS.items() if blocker is not omitted}
    return repair_ladder, "GUARDS", guards


class NoRepair(Mutant):
    """Leave a server alone that does not do its job."""

    patches = ((RepairLadder, "_has_turn", lambda self, o, state: False),)


class ConcurrentRepairs(Mutant):
    """Repair a server without waiting for its turn."""

    patches = ((RepairLadder, "_has_turn", lambda self, o, state: True),)


class RepairWhilePaused(Mutant):
    """Begin a repair while the cluster is paused."""

    patches = (_omit_guard(RepairBlocker.PAUSED),)


class RepairSharedFault(Mutant):
    """Repair a server although every node has its fault."""

    patches = (_omit_guard(RepairBlocker.SHARED),)


class RepairOverload(Mutant):
    """Take a full connection limit for a fault of the server."""

    patches = ((repair_ladder, "is_refusal", lambda sqlstate: False),)


class RepairWithoutSource(Mutant):
    """Restart or clone a standby that cannot log in to the primary."""

    patches = (_omit_guard(RepairBlocker.NO_SOURCE),)


class RepairOnFaultyHost(Mutant):
    """Repair a server whose disk is full."""

    patches = (_omit_guard(RepairBlocker.HOST),)


class CloneForSettings(Mutant):
    """Clone a standby whose postmaster rejects its settings."""

    patches = ((RepairLadder, "on_start_prevented", RepairLadder.on_recovery_attempted),)


class RepairLastStandby(Mutant):
    """Stop the only standby that confirms commits."""

    patches = (_omit_guard(RepairBlocker.QUORUM),)


class CloneQuorumMember(Mutant):
    """Clone a failing standby while the quorum still counts on its copy of the commits."""

    patches = ((state_table, "may_replace_data", lambda o, state: True),)


class CloneUnreadableWal(Mutant):
    """Clone a former primary whose WAL cannot be read, and may have diverged."""

    patches = ((RepairLadder, "_has_followed_leader", lambda self, o: True),)


class StopNeededPrimary(Mutant):
    """Stop a primary for one damaged database, although the other nodes cannot take over."""

    patches = (_omit_guard(RepairBlocker.NO_FAILOVER),)


class CloneBesideRebuild(Mutant):
    """Clone a standby while another is cloned outside the ladder."""

    patches = ((repair_ladder, "_awaits_other_rebuild", lambda case: False),)


class RepairHeldStandby(Mutant):
    """Repair a standby whose replay is paused, delayed or busy."""

    patches = ((RepairLadder, "_awaits_wal", lambda self, o, evidence: True),)


class RepairUnprovenSource(Mutant):
    """Repair a standby without trying its connection, which the primary refuses."""

    patches = ((RepairLadder, "_is_source_proven", lambda self, o: True),)


class RestartWithoutFallback(Mutant):
    """Restart a standby whose database ``postgres`` is damaged, although no clone could follow."""

    patches = ((repair_monitor, "DATABASE", ""),)


class ReplaceServingPrimary(Mutant):
    """Replace a primary whose applications still work, although its unlogged rows are lost."""

    patches = ((repair_ladder, "_may_serve", lambda case: False),)


class ReplaceDespiteSessions(Mutant):
    """Take a primary for unused once all logins fail."""

    patches = ((repair_ladder, "_may_serve", lambda case: case.evidence.accepts_other_logins),)


class StopWithoutRestart(Mutant):
    """Stop a server that is known not to start again."""

    patches = (_omit_guard(RepairBlocker.HOST),)


class CloneWithoutResources(Mutant):
    """Begin a copy without checking the space and the WAL senders."""

    patches = ((cloning, "find_clone_obstacle", lambda source, resources: None),)


class StopBeforeCopy(Mutant):
    """Stop a working standby before its copy is complete."""

    patches = ((state_table, "may_switch", lambda o: True),)


class RepeatFailedCopy(Mutant):
    """Repeat a copy that has failed, although nothing has changed."""

    patches = (_omit_guard(RepairBlocker.CLONE_FAILED),)


class KeepFailedReinit(Mutant):
    """Keep the operator's request for a clone after it has failed."""

    patches = ((Observer, "on_clone_failed", lambda self, now_ms: None),)


class EndlessRepairs(Mutant):
    """Repeat a clone or a failover that has not helped."""

    patches = (_omit_guard(RepairBlocker.EXHAUSTED),)


MUTANTS: dict[str, Callable[[], Mutant]] = {
    "intersect": NoQuorumIntersection,
    "revoke-first": NoDetachBeforeElection,
    "best-log": PromoteLeastWal,
    "successor": SwitchoverToLaggingStandby,
    "barrier": NoBarrier,
    "closed-until-serving": WritableOnPromotion,
    "promise": NoPromisedEpochCheck,
    "generation": NoGenerationCheck,
    "implied": NoQuorumImplicationCheck,
    "caught-up": NoCatchUpCheck,
    "names-taken": NoReloadWait,
    "incarnation": NoIncarnations,
    "log-kept": DiscardWalForAnyCandidate,
    "slot": NoSlotExclusion,
    "lease": NoLeaseWait,
    "lease-first": NoLease,
    "quorum-first": RemoveVoterFirst,
    "voters-only": NoMembershipCheck,
    "verify-primary": TrustRestartedPrimary,
    "verify-participant": TrustRestartedStandby,
    "verify-candidate": TrustRestartedCandidate,
    "pre-vote": NoPreVote,
    "back-off": NoBackoff,
    "drop-unresponsive": KeepUnresponsiveStandbys,
    "discard-wal": NeverDiscardWal,
    "report-blocker": NoBlockerReport,
    "repair": NoRepair,
    "repair-turn": ConcurrentRepairs,
    "repair-paused": RepairWhilePaused,
    "repair-shared": RepairSharedFault,
    "repair-overload": RepairOverload,
    "repair-source": RepairWithoutSource,
    "repair-host": RepairOnFaultyHost,
    "repair-settings": CloneForSettings,
    "repair-quorum": RepairLastStandby,
    "repair-copy": CloneQuorumMember,
    "repair-unread": CloneUnreadableWal,
    "repair-partial": StopNeededPrimary,
    "repair-rebuild": CloneBesideRebuild,
    "repair-held": RepairHeldStandby,
    "repair-once": EndlessRepairs,
    "repair-trial": RepairUnprovenSource,
    "repair-lockout": RestartWithoutFallback,
    "repair-serving": ReplaceServingPrimary,
    "repair-sessions": ReplaceDespiteSessions,
    "repair-restart": StopWithoutRestart,
    "repair-resources": CloneWithoutResources,
    "repair-staging": StopBeforeCopy,
    "repair-repeat": RepeatFailedCopy,
    "repair-cancel": KeepFailedReinit,
}
"""Mutants by the name of the omitted rule. Safety rules have the same names as in the protocol model."""

MUTANT_DESCRIPTIONS = {name: (variant.__doc__ or "") for name, variant in MUTANTS.items()}
