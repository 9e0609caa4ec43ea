"""Variants of the product that leave one rule out each. The simulator must catch every one of them.

A rule is left out by putting something else in its place while a run lasts; the product itself carries no switches.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from holdfast.agent import observer
from holdfast.agent.persistent_state import IdGenerator
from holdfast.config.timeouts import Timeouts
from holdfast.ha import (
    candidate_selection,
    discard_wal,
    durability,
    election,
    quorum,
    rules,
    state_table,
    sync_standbys,
)
from holdfast.ha.failover_forecast import ClusterSnapshot
from holdfast.ha.observation import ClusterStateProblem, Observation
from holdfast.model.cluster_state import ClusterState, ClusterStateVersion, Member, Quorum
from holdfast.model.lsn import Lsn, WalPosition
from holdfast.model.node_report import NodeReport
from holdfast.model.server_view import ServerView, Upstream
from holdfast.sim import liveness
from holdfast.sim.data_directory import SimulatedDataDirectory, SimulatedWalRecord
from holdfast.sim.host import SequentialIdGenerator
from holdfast.sim.postgres import SimulatedPostgres
from holdfast.sim.replication import SimulatedWalReceiver, SimulatedWalSender
from holdfast.sim.server import SimulatedServer
from holdfast.sim.standby_names import NO_SYNC_STANDBYS
from holdfast.sim.wiring import ComponentFactory
from holdfast.sim.world import World


class Mutant(ComponentFactory):
    """A variant: what it puts in the place of what. Subclasses say which rule they leave out."""

    patches: tuple[tuple[Any, str, Any], ...] = ()

    @contextmanager
    def apply_patches(self) -> Iterator[None]:
        """See `ComponentFactory.apply_patches`."""
        originals = [(target, name, vars(target).get(name)) for target, name, _ in self.patches]
        for target, name, replacement in self.patches:
            setattr(target, name, replacement)
        try:
            yield
        finally:
            for target, name, original in originals:
                if original is None:
                    delattr(target, name)  # a name of Python's own
                else:
                    setattr(target, name, original)


# ---- safety ---------------------------------------------------------------------------------------------------


class NoQuorumIntersection(Mutant):
    """Recruit anybody instead of the committed leader or |S| - k + 1 members."""

    patches = (
        (candidate_selection, "standbys_suffice", lambda committed, recruits: bool(recruits)),
        (election, "recruits_suffice", lambda committed, recruits: True),
    )


class NoDetachBeforeElection(Mutant):
    """Report the position of a standby that still receives, and make it stop a moment later."""

    def create_server(self, postgres: SimulatedPostgres, timeouts: Timeouts) -> SimulatedServer:
        """See `ComponentFactory.create_server`."""
        return _UndetachedServer(postgres, timeouts)


class _UndetachedServer(SimulatedServer):
    async def stop_streaming(self) -> WalPosition:
        """The position, while log still comes in."""
        directory = await self._simulate_statement()
        postgres = self.postgres
        postgres.schedule(postgres.random.uniform(100, 400), postgres.follow, None, "")
        return directory.flushed_position()


class PromoteLeastWal(Mutant):
    """Promote the recruit with the least log instead of the most."""

    patches = ((candidate_selection, "max", min),)


def _accept_any_target(o: Observation, target: NodeReport) -> bool:
    return target.position is not None


class SwitchoverToLaggingStandby(Mutant):
    """Hand over to a standby that does not have all of the log yet."""

    patches = ((rules, "has_all_log", _accept_any_target),)


def _always_replicated(members: Quorum, flushed: object, lsn: Lsn) -> bool:
    return True


class NoBarrier(Mutant):
    """Commit the new configuration before its record is on k of its members."""

    patches = ((state_table, "covered", _always_replicated),)


class WritableOnPromotion(Mutant):
    """PostgreSQL acknowledges as soon as it is promoted."""

    def create_server(self, postgres: SimulatedPostgres, timeouts: Timeouts) -> SimulatedServer:
        """See `ComponentFactory.create_server`."""
        return _ImmediatelyWritableServer(postgres, timeouts)


class _ImmediatelyWritableServer(SimulatedServer):
    async def promote(self, epoch: int) -> None:
        """What is shown is the barrier; what is in force is nothing."""
        self.postgres.effective_sync_names = NO_SYNC_STANDBYS
        await super().promote(epoch)


_real_check_cluster_state = observer._check_cluster_state


_STALE_STATE_PROBLEMS = (ClusterStateProblem.OLDER_THAN_PROMISED_EPOCH, ClusterStateProblem.OLDER_THAN_SEEN)


def _ignore_stale_state(poll: observer.PollResult, newest: ClusterStateVersion) -> ClusterStateProblem | None:
    problem = _real_check_cluster_state(poll, newest)
    return None if problem in _STALE_STATE_PROBLEMS else problem


def _ignore_stale_generation(poll: observer.PollResult, newest: ClusterStateVersion) -> ClusterStateProblem | None:
    problem = _real_check_cluster_state(poll, newest)
    return None if problem is ClusterStateProblem.OLDER_THAN_SEEN else problem


class NoPromisedEpochCheck(Mutant):
    """Obey whatever the register says, also if it is older than what was promised."""

    patches = ((observer, "_trouble", _ignore_stale_state),)


class NoGenerationCheck(Mutant):
    """Obey a register that is older than one seen before, if its epoch is not."""

    patches = ((observer, "_trouble", _ignore_stale_generation),)


def _always_implies(stronger: Quorum, weaker: Quorum) -> bool:
    return True


class NoQuorumImplicationCheck(Mutant):
    """PostgreSQL's setting need not imply the register's."""

    patches = ((quorum, "implies", _always_implies),)


class NoCatchUpCheck(Mutant):
    """The register tightens before the log so far is on the members that it will name."""

    patches = ((quorum, "covered", _always_replicated),)


class NoReloadWait(Mutant):
    """The register tightens though the checkpointer may not have told anybody yet that there are names."""

    def create_server(self, postgres: SimulatedPostgres, timeouts: Timeouts) -> SimulatedServer:
        """See `ComponentFactory.create_server`."""
        return _InstantReloadServer(postgres, timeouts)


class _InstantReloadServer(SimulatedServer):
    async def poll(self) -> ServerView:
        """Names are in force as soon as they are there."""
        return replace(await super().poll(), standby_names_applied=True)


class NoIncarnations(Mutant):
    """A directory made anew is the former member: it streams under its name, also while it is half made."""

    def create_id_generator(self, world: World, node: str) -> IdGenerator:
        """See `ComponentFactory.create_id_generator`."""
        return _ConstantIdGenerator(world, node)

    def create_server(self, postgres: SimulatedPostgres, timeouts: Timeouts) -> SimulatedServer:
        """See `ComponentFactory.create_server`."""
        return _SameNameServer(postgres, timeouts)


class _ConstantIdGenerator(SequentialIdGenerator):
    def __init__(self, world: World, node: str) -> None:
        super().__init__(world)
        self._node = node

    def new_incarnation(self) -> str:
        """Always the same."""
        return f"{int(self._node[1:]):08x}"


class _SameNameServer(SimulatedServer):
    async def _copy(self, source_directory: SimulatedDataDirectory, source: Upstream, member: Member) -> None:
        """While the files travel, the log is streamed under the member's name, and what is flushed is reported."""
        upstream = self.postgres.servers[source.node]
        receiver = _CopyingReceiver(self.postgres, upstream, member.application_name)
        receiver.start(source_directory)
        try:
            await super()._copy(source_directory, source, member)
        finally:
            receiver.close()


class _CopyingReceiver(SimulatedWalReceiver):
    """Takes log into a directory that is no directory yet."""

    def start(self, source_directory: SimulatedDataDirectory) -> None:
        """Stream from what is there now."""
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
    """Give a log that does not fit up as soon as a candidate is promoted, whoever it is."""

    patches = ((state_table, "gives_up", _discard_for_any_candidate),)


class NoSlotExclusion(Mutant):
    """Members stream through no slot of their own: one that has connected again is counted twice."""

    patches = ((SimulatedPostgres, "lets_in", lambda server, host: True),)


class NoLeaseWait(Mutant):
    """Promote without a leader whose commits were local as soon as its lease is revoked, not when it is over."""

    patches = ((durability, "lease_is_over", durability.is_lease_revoked),)


def _always_holds_lease(o: Observation) -> bool:
    return True


class NoLease(Mutant):
    """Turn to local commits, and stay there, without the lease."""

    patches = ((sync_standbys, "holds_lease", _always_holds_lease), (state_table, "holds_lease", _always_holds_lease))


# ---- liveness -------------------------------------------------------------------------------------------------


class NoPreVote(Mutant):
    """Open an epoch without asking who could join it."""

    patches = ((election, "prevote_passes", lambda o, cluster_state, willing: True),)


def _constant_timeout_ms(o: Observation, cluster_state: ClusterState) -> int:
    return o.timeouts.election_timeout_ms


class NoBackoff(Mutant):
    """Each phase has the same time-out, however many epochs were replaced."""

    patches = ((election, "phase_timeout_ms", _constant_timeout_ms),)


def _leaves_only_if_superseded(o: Observation, member: Member) -> bool:
    return sync_standbys._is_superseded(o, member) or not o.policy.is_promotable(member.node)


class KeepUnresponsiveStandbys(Mutant):
    """A member that does not stream stays in S for ever."""

    patches = ((sync_standbys, "_is_leaving", _leaves_only_if_superseded),)


class NeverDiscardWal(Mutant):
    """Keep a log that does not fit until somebody serves, also if that is the last who could confirm it."""

    patches = ((state_table, "gives_up", lambda o, cluster_state: False),)


def _report_no_blocker(now: ClusterSnapshot) -> None:
    return None


class NoBlockerReport(Mutant):
    """Status does not say why writes wait."""

    patches = ((liveness, "impasse", _report_no_blocker),)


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
    "pre-vote": NoPreVote,
    "back-off": NoBackoff,
    "drop-silent": KeepUnresponsiveStandbys,
    "give-up": NeverDiscardWal,
    "say-why": NoBlockerReport,
}
"""What can be left out, by name; the safety rules have the names that the protocol's model gives them."""

MUTANT_DESCRIPTIONS = {name: (variant.__doc__ or "") for name, variant in MUTANTS.items()}
"""What each variant does instead."""
