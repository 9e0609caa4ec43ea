"""Maintenance of the synchronous standbys and the leader lease by the primary (docs/internals/protocol.md).

The primary derives a target quorum from the policy and from the standbys that stream, and approaches it by the steps of
`holdfast.ha.quorum`. "Membership" in this module is that of the quorum; `holdfast.ha.membership` changes the voters.
"""

from dataclasses import dataclass
from enum import Enum, StrEnum, auto
from functools import partial

from holdfast.core.config.policy import Durability
from holdfast.core.model.cluster_state import BARRIER_NAME, NO_QUORUM, ClusterState, EpochPhase, Member, Quorum
from holdfast.core.model.server_view import ServerStatus
from holdfast.ha.actions import Action, ApplyDcsQuorum, ApplyPostgresQuorum
from holdfast.ha.durability import commits_asynchronously, compute_num_sync, holds_lease, is_async
from holdfast.ha.observation import Observation
from holdfast.ha.quorum import DcsQuorumStep, PostgresQuorumStep, compute_target_quorum, implies, next_quorum_step
from holdfast.ha.zones import ZoneRule

CATCH_UP_BYTES = 16 * 1024 * 1024
"""Lag within which a standby can confirm commits without delay."""


class MembershipRule(StrEnum):
    """Reason for a step of a quorum change."""

    RESTORE = "quorum.restore"
    """``synchronous_standby_names`` was changed externally: restore the committed quorum."""
    POSTGRES_FIRST = "quorum.postgres-first"
    """A stricter quorum takes effect in PostgreSQL before it is recorded in the DCS."""
    DCS = "quorum.dcs"
    """PostgreSQL's quorum implies the new one, which has also flushed all earlier WAL if it is stricter."""
    LEASE_FIRST = "quorum.lease-first"
    """Replication becomes asynchronous only after the primary has acquired the lease."""


_RULES = {PostgresQuorumStep: MembershipRule.POSTGRES_FIRST, DcsQuorumStep: MembershipRule.DCS}


@dataclass(frozen=True, slots=True)
class MembershipChange:
    """One step of a quorum change; without actions while it has to wait."""

    rule: MembershipRule
    actions: tuple[Action, ...]


def plan_membership_change(o: Observation, state: ClusterState) -> MembershipChange | None:
    """Return the primary's next step towards the target quorum; None if it is reached, or no step is safe yet."""
    in_dcs = state.committed.quorum
    if BARRIER_NAME in (o.server.synchronous_standby_names or ""):
        # The barrier implies every quorum, so the one in the DCS may be relaxed. That may be what lets the barrier be
        # confirmed.
        target = _compute_target_quorum(o, state)
        loosens = target != in_dcs and implies(in_dcs, target)
        return _build_change(o, DcsQuorumStep(target), MembershipRule.DCS) if loosens else None
    in_postgres = parse_effective_quorum(o.server.synchronous_standby_names)
    if in_postgres is None:
        return _build_change(o, PostgresQuorumStep(in_dcs), MembershipRule.RESTORE)
    step = next_quorum_step(in_dcs, in_postgres, _compute_target_quorum(o, state), o.flush_lsns, o.quorum_applied_lsn)
    return None if step is None else _build_change(o, step, _RULES[type(step)])


class LeaseAction(Enum):
    """Treatment of the leader lease and of the watchdog that kills the server when it expires."""

    RENEW = auto()
    """The primary commits asynchronously, or is about to."""
    UNCHANGED = auto()
    """The server is unresponsive but may resume committing, so the previous action continues."""
    RENEW_BY_GRANTS = auto()
    """This agent has no valid cluster state, but others may; only their grants can extend the lease."""
    LET_EXPIRE = auto()
    """The node is no longer the primary. The watchdog stays until the server has stopped."""
    RELEASE = auto()
    """Replication is synchronous, or no other node can be elected."""


def decide_lease_action(o: Observation, *, is_leader: bool, in_doubt: bool) -> LeaseAction:
    """Decide on the lease. ``in_doubt`` means that a write of an asynchronous quorum to the DCS may have succeeded."""
    state = o.cluster_state
    status = o.server.status
    if state is None or o.state_problem is not None:
        return LeaseAction.RENEW_BY_GRANTS
    if state.has_sole_copy:
        return LeaseAction.RELEASE
    if not is_leader or state.phase is not EpochPhase.SERVING:
        return LeaseAction.LET_EXPIRE
    if status is ServerStatus.UNRESPONSIVE:
        return LeaseAction.UNCHANGED
    if status is ServerStatus.STARTING and o.policy.paused and commits_asynchronously(o):
        return LeaseAction.RENEW  # started by the operator, so no barrier holds its commits back
    if status is not ServerStatus.PRIMARY:
        return LeaseAction.LET_EXPIRE
    needs_lease = in_doubt or commits_asynchronously(o) or is_async(_compute_target_quorum(o, state))
    return LeaseAction.RENEW if needs_lease else LeaseAction.RELEASE


def _compute_target_quorum(o: Observation, state: ClusterState) -> Quorum:
    if not o.is_wal_verified and not is_async(state.committed.quorum):
        return state.committed.quorum  # a standby that does not stream may have commits that this primary has lost
    caught_up = find_caught_up_members(o, state)
    known = state.committed.quorum.members | caught_up
    available = {m for m in known if not _is_leaving(o, m)}
    select = partial(ZoneRule(o.policy, state.data_nodes).select, state.committed.leader.node)
    policy = o.policy
    if state.has_sole_copy and policy.durability is Durability.ASYNCHRONOUS:
        # Failovers become possible only with the first synchronous standby. The policy applies from then on.
        policy = policy.model_copy(update={"durability": Durability.DEGRADING})
    count = partial(compute_num_sync, policy)
    staying = select(m for m in available if not state.is_retiring(m))
    if count(len(staying)) is None:  # other standbys have failed since the request, so the retiring member must wait
        staying |= select(available & state.committed.quorum.members)
    may_degrade = policy.durability is Durability.DEGRADING
    return compute_target_quorum(state.committed.quorum, caught_up, known - staying, count, may_degrade)


def _is_leaving(o: Observation, member: Member) -> bool:
    idle_ms = o.now_ms - o.last_streamed_ms.get(member, o.now_ms)
    return (
        idle_ms >= o.timeouts.standby_removal_timeout_ms
        or _is_superseded(o, member)
        or not o.policy.is_promotable(member.node)
    )


def _build_change(o: Observation, step: PostgresQuorumStep | DcsQuorumStep, rule: MembershipRule) -> MembershipChange:
    has_sole_copy = o.cluster_state is not None and o.cluster_state.has_sole_copy
    if is_async(step.quorum) and not (has_sole_copy or holds_lease(o)):
        return MembershipChange(MembershipRule.LEASE_FIRST, ())
    action = ApplyPostgresQuorum(step.quorum) if isinstance(step, PostgresQuorumStep) else ApplyDcsQuorum(step.quorum)
    return MembershipChange(rule, (action,))


def parse_effective_quorum(standby_names: str | None) -> Quorum | None:
    """Return the quorum in effect in PostgreSQL; None if Holdfast did not write the setting."""
    if standby_names == "":
        return NO_QUORUM
    return Quorum.parse(standby_names or "")


def find_caught_up_members(o: Observation, state: ClusterState) -> frozenset[Member]:
    """Return the caught-up standbys that are in the quorum, or have promised this epoch and have WAL of it."""
    local_position = o.server.position
    near = {
        r.member
        for r in o.server.replicas
        if r.state == "streaming"
        and r.flush_lsn is not None
        and local_position is not None
        and local_position.lsn - r.flush_lsn <= CATCH_UP_BYTES
    }
    return frozenset(m for m in near if m in state.committed.quorum.members or _has_promised_epoch(o, m, state))


def _has_promised_epoch(o: Observation, member: Member, state: ClusterState) -> bool:
    peer = o.peers.get(member.node)
    report = peer.report if peer is not None else None
    return (
        member.node in state.voters
        and report is not None
        and report.member == member
        and report.promised_epoch == state.epoch
        and o.has_wal_of_epoch(member)
        and (report.is_wal_verified or not o.is_wal_verified)
    )


def _is_superseded(o: Observation, member: Member) -> bool:
    peer = o.peers.get(member.node)
    report = peer.report if peer is not None else None
    return report is not None and report.member is not None and report.member != member
