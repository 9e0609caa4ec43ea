"""Selection of the node to promote among the participants of an election (docs/internals/protocol.md).

A participant is safe to promote in each of these cases, which `ChoiceReason` names:

- It has the most WAL, and so many members of the quorum have joined that one of them has confirmed each commit.
- The former primary has joined, and the participant has at least as much WAL, or is that primary.
- Replication was asynchronous, the former primary is fenced, and the loss is within the policy's limit.

The policy's priorities and zones, and all other preferences, only choose among the safe participants.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from enum import StrEnum

from holdfast.core.config.policy import DEFAULT_POLICY, Policy
from holdfast.core.model.cluster_state import ElectionParticipant, LeaderConfiguration, Member, NodeChange
from holdfast.core.model.lsn import Lsn, TimelineSwitch, WalPosition, is_on_history
from holdfast.ha.durability import WalLossLimit
from holdfast.ha.quorum import has_enough_participants, has_enough_standbys


class ChoiceReason(StrEnum):
    """Reason why a candidate is safe to promote."""

    MOST_WAL = "enough standbys joined the election, and this one has the most WAL"
    HAS_ALL_LEADER_WAL = "the former primary joined the election, and this node has all of its WAL"
    FORMER_LEADER = "only the former primary is known to have every acknowledged commit"
    FORCED = "the operator has forced a failover to this node"
    SWITCHOVER_TARGET = "the primary has stopped, and this node has all of its WAL"
    WITHIN_LAG = "replication was asynchronous, the former primary is fenced, and lag is within max_failover_lag_bytes"


@dataclass(frozen=True, slots=True)
class CandidateChoice:
    """A candidate and why it may be promoted."""

    candidate: Member
    reason: ChoiceReason


@dataclass(frozen=True, slots=True)
class SelectionCriteria:
    """The inputs of the choice other than the participants and the committed configuration."""

    preferred: str | None = None
    """The target of a switchover or of a manual failover. It breaks ties before the policy's node tags do."""
    allow_former_leader: bool = False
    """True once the standbys have had ``leader_restart_grace_ms`` to produce a candidate."""
    leader_failed: bool = False
    """True after repeated elections, from which the former primary is taken to be unable to complete a promotion."""
    policy: Policy = DEFAULT_POLICY
    loss_limit: WalLossLimit | None = None
    """Set once the lease of a failed asynchronous primary has expired, so that it need not join."""
    failed_candidates: tuple[Member, ...] = ()
    """Earlier candidates of this failover, the most recent last."""
    node_change: NodeChange | None = None
    """The pending change. A member that it retires loses every tie."""
    virtual_address_holders: frozenset[str] = frozenset()
    """Avoided among equals: the loss of a host with the primary and the address disconnects every client."""
    unfit_nodes: frozenset[str] = frozenset()
    """The nodes on which queries or logins would fail, for example for lack of a library. Others are preferred."""


def choose_candidate(
    committed: LeaderConfiguration, participants: Sequence[ElectionParticipant], criteria: SelectionCriteria
) -> CandidateChoice | None:
    """Return the candidate, or None while no participant can be promoted safely.

    A candidate that has failed is chosen again only if no other qualifies; if all have failed, they take turns.
    """
    choice = _choose_among(committed, participants, criteria)
    if choice is not None and choice.candidate.node in criteria.unfit_nodes:
        choice = _replace_unfit(choice, committed, participants, criteria)
    if choice is None or choice.candidate not in criteria.failed_candidates:
        return choice
    for oldest in range(criteria.failed_candidates.index(choice.candidate) + 1):
        other = _choose_among(
            committed, participants, replace(criteria, allow_former_leader=True), criteria.failed_candidates[oldest:]
        )
        if other is not None:
            return other
    return choice


def _replace_unfit(
    choice: CandidateChoice,
    committed: LeaderConfiguration,
    participants: Sequence[ElectionParticipant],
    criteria: SelectionCriteria,
) -> CandidateChoice:
    """Return another candidate, unless that loses commits or slots. A missing package can be installed later."""
    by_member = {r.member: r for r in participants}
    avoided = (*(member for member in by_member if member.node in criteria.unfit_nodes), *criteria.failed_candidates)
    other = _choose_among(committed, participants, replace(criteria, allow_former_leader=True), avoided)
    if other is None or other.reason is ChoiceReason.FORMER_LEADER:
        return other or choice
    unfit = by_member[choice.candidate]
    fit = by_member[other.candidate]
    loses_commits = committed.quorum.num_sync == 0 and fit.position < unfit.position
    return choice if loses_commits or fit.ready_slots < unfit.ready_slots else other


def _choose_among(
    committed: LeaderConfiguration,
    participants: Sequence[ElectionParticipant],
    criteria: SelectionCriteria,
    excluded: Sequence[Member] = (),
) -> CandidateChoice | None:
    """Return the best safe candidate that is not ``excluded``.

    The failed primary is the last resort, because the cause may recur. With equal WAL, the node that has replayed more
    is promoted sooner.
    """
    others = [r for r in participants if r.member != committed.leader]
    eligible = [r for r in others if criteria.policy.is_promotable(r.member.node) and r.member not in excluded]
    best = max(eligible, key=lambda r: _rank(r, committed, criteria), default=None)
    if best is not None:
        # An excluded standby with more WAL counts as absent. If the rest suffice, that WAL was never acknowledged.
        others = [r for r in others if r.member not in excluded or r.position <= best.position]
    newest = max((r.position for r in others), default=None)
    former_leader = next((r for r in participants if r.member == committed.leader), None)
    reason = None
    if best is not None and best.position == newest and has_enough_standbys(committed, [r.member for r in others]):
        reason = ChoiceReason.MOST_WAL
    elif best is not None and former_leader is not None and best.position >= former_leader.position:
        reason = ChoiceReason.HAS_ALL_LEADER_WAL
    if best is not None and not _is_vouched_for(best, committed, participants):
        reason = None
    allows_async = criteria.policy.allows_async_commit
    if best is not None and reason is not None and (allows_async or _has_follower(best, participants, criteria.policy)):
        return CandidateChoice(best.member, reason)
    if best is not None and _is_within_lag(best, former_leader, committed, criteria):
        return CandidateChoice(best.member, ChoiceReason.WITHIN_LAG)
    # The best standby is safe, but no node could confirm its barrier. All of them can follow the former primary.
    needs_former_leader = (
        reason is not None and former_leader is not None and _has_follower(former_leader, participants, criteria.policy)
    )
    if (
        former_leader is not None
        and former_leader.member not in excluded
        and _is_vouched_for(former_leader, committed, participants)
        and (criteria.allow_former_leader or committed.quorum.num_sync == 0 or needs_former_leader)
    ):
        return CandidateChoice(former_leader.member, ChoiceReason.FORMER_LEADER)
    if best is not None and reason is not None and criteria.allow_former_leader and not excluded:
        return CandidateChoice(best.member, reason)
    return None


def _is_vouched_for(
    candidate: ElectionParticipant, committed: LeaderConfiguration, participants: Sequence[ElectionParticipant]
) -> bool:
    """Return whether the candidate has every acknowledged commit even if the unverified participants have lost WAL.

    See `holdfast.ha.wal_verification` for the way in which a participant becomes unverified.
    """
    unverified = [r.member for r in participants if not r.is_wal_verified]
    not_ahead = [r.member for r in participants if r.position <= candidate.position]
    return not unverified or has_enough_participants(committed, not_ahead, unverified)


def is_within_loss_limit(position: WalPosition, loss_limit: WalLossLimit) -> bool:
    """Return whether ``position`` is on the failed primary's timeline, and lags by no more than the limit."""
    missing_bytes = loss_limit.leader_lsn - position.lsn
    return position.timeline == loss_limit.timeline and missing_bytes <= loss_limit.max_failover_lag_bytes


def _is_within_lag(
    best: ElectionParticipant,
    former_leader: ElectionParticipant | None,
    committed: LeaderConfiguration,
    criteria: SelectionCriteria,
) -> bool:
    """Return whether replication was asynchronous, and the promotion of ``best`` would lose an acceptable amount."""
    if committed.quorum.num_sync > 0:
        return False
    if former_leader is None:
        return criteria.loss_limit is not None and is_within_loss_limit(best.position, criteria.loss_limit)
    # It has joined, so it is fenced and its end of WAL is known. It is preferred unless its promotion has failed.
    loss_limit = WalLossLimit(
        former_leader.position.timeline, former_leader.position.lsn, criteria.policy.max_failover_lag_bytes
    )
    return criteria.leader_failed and is_within_loss_limit(best.position, loss_limit)


def _has_follower(candidate: ElectionParticipant, participants: Sequence[ElectionParticipant], policy: Policy) -> bool:
    """Return whether another participant can confirm the candidate's barrier without a rewind."""
    branch = TimelineSwitch(candidate.position.timeline, candidate.position.lsn)
    history = (*candidate.history, branch)
    confirming = (r for r in participants if r is not candidate and policy.is_promotable(r.member.node))
    return any(is_on_history(r.position, candidate.epoch, history) for r in confirming)


def _rank(
    r: ElectionParticipant, committed: LeaderConfiguration, criteria: SelectionCriteria
) -> tuple[WalPosition, bool, bool, int, int, bool, Lsn, bool, Member]:
    """Return the sort key of a participant, which is highest for the best. All but the WAL position only break ties."""
    tags = criteria.policy.get_tags(r.member.node)
    same_zone = bool(tags.zone) and tags.zone == criteria.policy.get_tags(committed.leader.node).zone
    stays = criteria.node_change is None or not criteria.node_change.retires(r.member)
    is_preferred = r.member.node == criteria.preferred
    lacks_address = r.member.node not in criteria.virtual_address_holders
    return (
        r.position,
        stays,
        is_preferred,
        r.ready_slots,
        tags.priority,
        same_zone,
        r.replayed_lsn,
        lacks_address,
        r.member,
    )
