"""Quorum arithmetic, and the safe order of changes to the synchronous standbys (docs/internals/protocol.md).

Elections rely on the quorum in the DCS, but commits wait for the one in PostgreSQL, and the two cannot change together.
Every step therefore keeps this invariant: each acknowledged commit is on enough standbys to satisfy the quorum in the
DCS. A stronger quorum reaches the DCS last, once its standbys have the earlier WAL; a weaker one reaches it first.

Both quorums have the form ``ANY num_sync (members)`` (PostgreSQL manual, "Synchronous Replication").
"""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass

from holdfast.core.model.cluster_state import NO_QUORUM, LeaderConfiguration, Member, Quorum
from holdfast.core.model.lsn import Lsn


def default_num_sync(size: int) -> int:
    """Return half of ``size`` standbys, rounded up. Together with the primary, they are a majority of the nodes."""
    return (size + 1) // 2


def implies(stronger: Quorum, weaker: Quorum) -> bool:
    """Return whether every set of acknowledgements that satisfies ``stronger`` also satisfies ``weaker``."""
    return stronger.num_sync - len(stronger.members - weaker.members) >= weaker.num_sync


def is_flushed_by_quorum(quorum: Quorum, flush_lsns: Mapping[Member, Lsn], lsn: Lsn) -> bool:
    """Return whether ``num_sync`` members have flushed WAL up to ``lsn``. This always holds if ``num_sync`` is 0."""
    return sum(flush_lsns.get(member, Lsn(0)) >= lsn for member in quorum.members) >= quorum.num_sync


def has_enough_standbys(committed: LeaderConfiguration, participants: Collection[Member]) -> bool:
    """Return whether the participants intersect every set of standbys that could have confirmed a commit.

    One of them then has every acknowledged commit, and the others are too few to confirm another. With ``ANY 1`` of two
    standbys, both must take part; with ``ANY 2`` of three, two must.
    """
    return len(committed.quorum.members & frozenset(participants)) >= committed.quorum.participants_needed


def has_enough_participants(
    committed: LeaderConfiguration, participants: Collection[Member], unverified: Collection[Member] = ()
) -> bool:
    """Return whether the participants together have every acknowledged commit of which a copy remains.

    The disk of an ``unverified`` member may have gone back in time, so it counts only if no member is absent. With
    asynchronous replication no standby is required to have a commit, and there is nothing certain to wait for.
    """
    counted = frozenset(participants)
    is_complete = counted >= committed.quorum.members | {committed.leader}
    if committed.quorum.num_sync > 0 and not is_complete:
        counted = counted.difference(unverified)
    return committed.leader in counted or has_enough_standbys(committed, counted)


@dataclass(frozen=True, slots=True)
class PostgresQuorumStep:
    """A change of ``synchronous_standby_names``."""

    quorum: Quorum


@dataclass(frozen=True, slots=True)
class DcsQuorumStep:
    """A change of the quorum in the cluster state."""

    quorum: Quorum


QuorumStep = PostgresQuorumStep | DcsQuorumStep | None


def next_quorum_step(
    in_dcs: Quorum,
    in_postgres: Quorum,
    target: Quorum,
    flush_lsns: Mapping[Member, Lsn],
    quorum_applied_lsn: Lsn | None,
) -> QuorumStep:
    """Return the next safe step towards ``target``, or None if there is none yet.

    PostgreSQL's quorum always implies the one in the DCS. The latter becomes stricter only when the new quorum has
    flushed WAL up to ``quorum_applied_lsn``, read after PostgreSQL's setting took effect.
    """
    effective = target if target.num_sync > 0 else NO_QUORUM  # PostgreSQL cannot express ANY 0
    if in_postgres != effective and implies(effective, in_dcs):
        return PostgresQuorumStep(target)
    if in_dcs != target and implies(in_postgres, target):
        loosens = implies(in_dcs, target)
        if loosens or (quorum_applied_lsn is not None and is_flushed_by_quorum(target, flush_lsns, quorum_applied_lsn)):
            return DcsQuorumStep(target)
    return None


def compute_target_quorum(
    in_dcs: Quorum,
    streaming: frozenset[Member],
    leaving: frozenset[Member],
    num_sync_for: Callable[[int], int | None],
    may_degrade: bool,
) -> Quorum:
    """Return the next target, with one kind of change at a time: add members, remove members, adjust ``num_sync``.

    ``streaming`` members have caught up; ``leaving`` ones are unresponsive, replaced, not promotable or in the
    primary's zone. ``num_sync_for`` maps a member count to the policy's ``num_sync`` (None if too few). The last
    synchronous standby is never removed: commits block or, with ``may_degrade``, become asynchronous.
    """
    members = in_dcs.members
    num_sync = in_dcs.num_sync
    if num_sync_for(len(members)) == 0 and num_sync > 0:
        return Quorum(members, 0)
    joining = streaming - members - leaving
    if joining:
        return Quorum(members | joining, num_sync)
    remaining = members - leaving
    if remaining and remaining != members and (remaining & streaming or num_sync == 0):
        required = num_sync_for(len(remaining))
        if num_sync <= len(remaining) and (required is not None or num_sync == 0):
            return Quorum(remaining, num_sync)
        if required is not None:
            return Quorum(members, required)
    if may_degrade and members and members <= leaving:
        return Quorum(members, 0)
    goal = num_sync_for(len(members))
    if goal is not None and goal > num_sync:
        goal = max(num_sync, min(goal, len(members & streaming)))  # a higher value would only block commits
    return Quorum(members, num_sync if goal is None else goal)


@dataclass(frozen=True, slots=True)
class FaultTolerance:
    """Failures that the cluster can survive now without data loss or blocked writes."""

    survives_primary_loss: bool
    tolerated_standby_losses: int


def compute_fault_tolerance(
    quorum: Quorum, streaming: Collection[Member], *, may_degrade: bool = False
) -> FaultTolerance:
    """Return the tolerance of ``quorum`` alone. `holdfast.ha.fault_tolerance` adds etcd, the voters and the proxies.

    ``may_degrade`` is true if the policy lets a primary commit without a standby.
    """
    present = len(quorum.members & frozenset(streaming))
    # One standby is promoted, and another must confirm its barrier unless it may serve alone.
    survives_primary = quorum.num_sync >= 1 and present >= max(quorum.participants_needed, 1 if may_degrade else 2)
    return FaultTolerance(survives_primary, present if may_degrade else max(0, present - quorum.num_sync))
