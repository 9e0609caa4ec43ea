"""Quorum arithmetic: which recruits suffice, what a flush covers, and how (S, k) may change (docs/protocol.md)."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass

from holdfast.model.cluster_state import NO_QUORUM, LeaderConfiguration, Member, Quorum
from holdfast.model.lsn import Lsn


def default_num_sync(size: int) -> int:
    """How many of ``size`` members confirm a commit unless policy says otherwise: half, rounded up."""
    return (size + 1) // 2


def implies(stronger: Quorum, weaker: Quorum) -> bool:
    """Whether whatever satisfies ``stronger`` has at least ``weaker.k`` acknowledgements from ``weaker.members``."""
    return stronger.num_sync - len(stronger.members - weaker.members) >= weaker.num_sync


def is_flushed_by_quorum(quorum: Quorum, flush_lsns: Mapping[Member, Lsn], lsn: Lsn) -> bool:
    """Whether ``k`` of the members have flushed their log up to ``lsn``."""
    return sum(flush_lsns.get(member, Lsn(0)) >= lsn for member in quorum.members) >= quorum.num_sync


def has_enough_standbys(committed: LeaderConfiguration, participants: Collection[Member]) -> bool:
    """Whether the recruits among the members intersect every set that could have acknowledged a commit."""
    return len(committed.quorum.members & frozenset(participants)) >= committed.quorum.participants_needed


def has_enough_participants(committed: LeaderConfiguration, participants: Collection[Member]) -> bool:
    """Whether an epoch may choose: the committed leader, or enough of its members, have joined."""
    return committed.leader in participants or has_enough_standbys(committed, participants)


@dataclass(frozen=True, slots=True)
class PostgresQuorumStep:
    """Tell PostgreSQL first."""

    quorum: Quorum


@dataclass(frozen=True, slots=True)
class DcsQuorumStep:
    """Tell the register."""

    quorum: Quorum


QuorumStep = PostgresQuorumStep | DcsQuorumStep | None


def next_quorum_step(
    in_dcs: Quorum,
    in_postgres: Quorum,
    target: Quorum,
    flush_lsns: Mapping[Member, Lsn],
    quorum_applied_lsn: Lsn | None,
) -> QuorumStep:
    """The next legal move towards ``wanted``, or None: nothing to do, or not yet.

    PostgreSQL's setting always implies the register's, and the register tightens only when the log so far
    (``settled_lsn``: taken after PostgreSQL's setting took effect) is flushed by ``k`` of the members it will name.
    """
    effective = target if target.num_sync > 0 else NO_QUORUM  # PostgreSQL has no way to spell a quorum of none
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
    """What the leader should work towards, one kind of change at a time: take in, then drop, then adjust ``k``.

    ``streaming`` have caught up and may be taken in; ``leaving`` are silent for too long, replaced or not wanted.
    ``confirmations`` says what ``k`` policy asks of a size (None: too few). The last member that confirms is never
    dropped: then writes wait, or, if they ``may_degrade``, commits become local and the members are kept.
    """
    members, num_sync = in_dcs.members, in_dcs.num_sync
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
        goal = max(num_sync, min(goal, len(members & streaming)))  # what nobody confirms would only make writes wait
    return Quorum(members, num_sync if goal is None else goal)


@dataclass(frozen=True, slots=True)
class FaultTolerance:
    """Which losses the cluster survives right now without losing a row or blocking."""

    survives_primary_loss: bool
    tolerated_standby_losses: int
    """How many members may be lost, the primary staying, before writes wait."""


def compute_fault_tolerance(
    quorum: Quorum, streaming: Collection[Member], *, may_degrade: bool = False
) -> FaultTolerance:
    """What may be lost now, given the members that stream; ``may_degrade``: without any, commits are local."""
    present = len(quorum.members & frozenset(streaming))
    # After the primary's loss one of the present is promoted and another must confirm its barrier.
    survives_primary = quorum.num_sync >= 1 and present >= max(quorum.participants_needed, 2)
    return FaultTolerance(survives_primary, present if may_degrade else max(0, present - quorum.num_sync))
