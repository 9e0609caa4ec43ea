"""How the leader keeps (S, k) true to who streams (docs/protocol.md, "Changing S and k")."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, StrEnum, auto
from functools import partial

from holdfast.config.policy import Durability
from holdfast.ha.actions import Action, ApplyDcsQuorum, ApplyPostgresQuorum
from holdfast.ha.durability import commits_asynchronously, compute_num_sync, holds_lease, is_async
from holdfast.ha.observation import Observation
from holdfast.ha.quorum import DcsQuorumStep, PostgresQuorumStep, compute_target_quorum, implies, next_quorum_step
from holdfast.model.cluster_state import BARRIER_NAME, NO_QUORUM, ClusterState, EpochPhase, Member, Quorum
from holdfast.model.server_view import ServerStatus

CATCH_UP_BYTES = 16 * 1024 * 1024
"""A standby within one log segment of the leader has caught up: it will confirm commits without delay."""


class MembershipRule(StrEnum):
    """Why (S, k) is changed."""

    RESTORE = "quorum.restore"
    """PostgreSQL has a setting that is none of ours: put the committed one back."""
    POSTGRES_FIRST = "quorum.postgres-first"
    """Tightening: PostgreSQL asks for it before the register promises it."""
    DCS = "quorum.dcs"
    """PostgreSQL's setting implies it, and if it tightens, the log so far is flushed accordingly."""
    LEASE_FIRST = "quorum.lease-first"
    """Commits are to become local: nothing turns to k = 0 before the leader has the lease."""


_RULES = {PostgresQuorumStep: MembershipRule.POSTGRES_FIRST, DcsQuorumStep: MembershipRule.DCS}


@dataclass(frozen=True, slots=True)
class MembershipChange:
    """One legal step; no actions while it has to wait."""

    rule: MembershipRule
    actions: tuple[Action, ...]


def plan_membership_change(o: Observation, cluster_state: ClusterState) -> MembershipChange | None:
    """The next step for a leader, or None."""
    in_dcs = cluster_state.committed.quorum
    if BARRIER_NAME in (o.server.synchronous_standby_names or ""):
        # Closed: PostgreSQL implies everything, so the register may loosen. It may be what opens us: a member more, or
        # fewer confirmations than there are members left.
        target = _compute_target_quorum(o, cluster_state)
        loosens = target != in_dcs and implies(in_dcs, target)
        return _build_change(o, DcsQuorumStep(target), MembershipRule.DCS) if loosens else None
    in_postgres = parse_effective_quorum(o.server.synchronous_standby_names)
    if in_postgres is None:
        return _build_change(o, PostgresQuorumStep(in_dcs), MembershipRule.RESTORE)
    step = next_quorum_step(
        in_dcs, in_postgres, _compute_target_quorum(o, cluster_state), o.flush_lsns, o.quorum_applied_lsn
    )
    return None if step is None else _build_change(o, step, _RULES[type(step)])


class LeaseAction(Enum):
    """What an agent does about the lease, and about the guard that ends the server together with it."""

    RENEW = auto()
    """This leader acknowledges alone, or is about to."""
    UNCHANGED = auto()
    """It does not answer, and may acknowledge as soon as it does: what was done for its lease is still done."""
    RENEW_BY_GRANTS = auto()
    """It has no register to obey, but others may have one, and replace it: only their word lengthens its lease."""
    LET_EXPIRE = auto()
    """It leads no more: the guard stays until the server has ended."""
    RELEASE = auto()
    """Its commits wait for others: neither lease nor guard is needed."""


def decide_lease_action(o: Observation, *, is_leader: bool, in_doubt: bool) -> LeaseAction:
    """``leads``: whether this node's duty is that of a serving leader; ``in_doubt``: a swap to k = 0 may have been."""
    cluster_state, status = o.cluster_state, o.server.status
    if cluster_state is None or o.state_problem is not None:
        return LeaseAction.RENEW_BY_GRANTS
    if not is_leader or cluster_state.phase is not EpochPhase.SERVING:
        return LeaseAction.LET_EXPIRE
    if status is ServerStatus.UNRESPONSIVE:
        return LeaseAction.UNCHANGED
    if status is ServerStatus.STARTING and o.policy.paused and commits_asynchronously(o):
        return LeaseAction.RENEW  # started by the operator, so no barrier holds its commits back
    if status is not ServerStatus.PRIMARY:
        return LeaseAction.LET_EXPIRE
    needs_lease = in_doubt or commits_asynchronously(o) or is_async(_compute_target_quorum(o, cluster_state))
    return LeaseAction.RENEW if needs_lease else LeaseAction.RELEASE


def _compute_target_quorum(o: Observation, cluster_state: ClusterState) -> Quorum:
    members = cluster_state.committed.quorum.members
    leaving = frozenset(m for m in members | find_caught_up_members(o, cluster_state) if _is_leaving(o, m))
    may_degrade = o.policy.durability is Durability.DEGRADING
    count = partial(compute_num_sync, o.policy)
    return compute_target_quorum(
        cluster_state.committed.quorum, find_caught_up_members(o, cluster_state), leaving, count, may_degrade
    )


def _is_leaving(o: Observation, member: Member) -> bool:
    idle_ms = o.now_ms - o.last_streamed_ms.get(member, o.now_ms)
    return (
        idle_ms >= o.timeouts.standby_removal_timeout_ms
        or _is_superseded(o, member)
        or not o.policy.is_promotable(member.node)
    )


def _build_change(o: Observation, step: PostgresQuorumStep | DcsQuorumStep, rule: MembershipRule) -> MembershipChange:
    if is_async(step.quorum) and not holds_lease(o):
        return MembershipChange(MembershipRule.LEASE_FIRST, ())
    action = ApplyPostgresQuorum(step.quorum) if isinstance(step, PostgresQuorumStep) else ApplyDcsQuorum(step.quorum)
    return MembershipChange(rule, (action,))


def parse_effective_quorum(standby_names: str | None) -> Quorum | None:
    """The quorum that PostgreSQL asks for now; None if the setting is none of ours."""
    if standby_names == "":
        return NO_QUORUM
    return Quorum.parse(standby_names or "")


def find_caught_up_members(o: Observation, cluster_state: ClusterState) -> frozenset[Member]:
    """Members that stream close behind, and new ones whose agents have promised this epoch and have log of it."""
    local_position = o.server.position
    near = {
        r.member
        for r in o.server.replicas
        if r.state == "streaming" and r.flush_lsn is not None and local_position is not None
        and local_position.lsn - r.flush_lsn <= CATCH_UP_BYTES
    }  # fmt: skip
    return frozenset(
        m for m in near if m in cluster_state.committed.quorum.members or _has_promised_epoch(o, m, cluster_state)
    )


def _has_promised_epoch(o: Observation, member: Member, cluster_state: ClusterState) -> bool:
    peer = o.peers.get(member.node)
    report = peer.report if peer is not None else None
    return (
        member.node in cluster_state.voters
        and report is not None
        and report.member == member
        and report.promised_epoch == cluster_state.epoch
        and o.has_wal_of_epoch(member)
    )


def _is_superseded(o: Observation, member: Member) -> bool:
    peer = o.peers.get(member.node)
    report = peer.report if peer is not None else None
    return report is not None and report.member is not None and report.member != member
