"""Diagnosis of a cluster that accepts no writes, for ``holdfast status``."""

from collections.abc import Collection, Mapping

from holdfast.core.model.cluster_state import EpochPhase, Member
from holdfast.core.model.node_report import NodeReport
from holdfast.core.model.server_view import ServerStatus
from holdfast.ha.failover_blockers import (
    DEGRADE_HINT,
    FailoverBlocker,
    describe_missing_member,
    explain_prevote_failure,
    format_restore_hint,
    has_alarm,
    is_rebuilding,
)
from holdfast.ha.failover_forecast import ClusterSnapshot, simulate_prevote


def find_cluster_blocker(snapshot: ClusterSnapshot) -> FailoverBlocker | None:
    """Return the reason for an outage that will not end without intervention, if one is known."""
    state = snapshot.cluster_state
    if state.phase is EpochPhase.STANDBY:
        return None  # no election is expected; the findings of the region tell what needs intervention
    leader = state.leader
    if leader is not None:
        leader_report = snapshot.reports.get(leader.node)
        if (
            leader_report is not None
            and leader_report.member == leader
            and leader_report.status is ServerStatus.PRIMARY
        ):
            return _find_sync_commit_blocker(snapshot, leader_report)
        if not _is_reported_failed(leader, snapshot):
            is_waiting = leader_report is not None and not leader_report.is_wal_verified and leader_report.position
            return _find_prevote_blocker(snapshot) if is_waiting else None
    subject = leader or state.candidate or state.committed.leader
    if snapshot.policy.paused:
        return FailoverBlocker(
            f"{subject.node} has failed, and the cluster is paused by policy", (), "`holdfast resume`"
        )
    if leader is not None:
        if snapshot.policy.needs_approval and not state.is_single_node:
            message = f"{subject.node} has failed, and the policy requires approval for a failover"
            return FailoverBlocker(message, (), "`holdfast failover approve`")
        majority_blocker = _find_majority_blocker(snapshot, leader)
        if majority_blocker is not None:
            prevote_blocker = _find_prevote_blocker(snapshot, majority_blocker.missing_nodes)
            return (
                majority_blocker
                if prevote_blocker is None
                else _merge_blockers(snapshot, majority_blocker, prevote_blocker)
            )
    if (
        state.phase is EpochPhase.PROMOTING
        and state.committed.epoch == 0
        and snapshot.reports.get(subject.node) is None
    ):
        message = f"{subject.node}, which is to be the first primary, does not answer"
        return FailoverBlocker(message, (subject.node,), format_restore_hint([subject.node]))
    return _find_prevote_blocker(snapshot)


def find_bootstrap_blocker(reports: Mapping[str, NodeReport | None]) -> FailoverBlocker | None:
    """Return a blocker if there is no cluster yet and an agent that might create it does not respond."""
    unresponsive = tuple(name for name, report in reports.items() if report is None)
    if not unresponsive or any(r is not None and r.promised_epoch for r in reports.values()):
        return None
    message = f"etcd has no cluster state, and there is no answer from {', '.join(unresponsive)}"
    return FailoverBlocker(
        message,
        unresponsive,
        f"{format_restore_hint(unresponsive)}, or start another with `holdfast run agent --bootstrap`",
    )


def _find_sync_commit_blocker(snapshot: ClusterSnapshot, leader_report: NodeReport) -> FailoverBlocker | None:
    quorum = snapshot.cluster_state.committed.quorum
    streaming = {r.member for r in leader_report.replicas if r.state == "streaming"}
    if len(quorum.members & streaming) >= quorum.num_sync:
        return None
    responding = _find_responding_nodes(snapshot)
    rebuilding = _find_rebuilding_nodes(snapshot)
    missing = {}
    rebuilt = set()
    for member in sorted(quorum.members - streaming):
        node = member.node
        report = snapshot.reports.get(member.node)
        if report is None or report.member is None or node in rebuilding:
            missing[node] = describe_missing_member(member, responding, rebuilding)
        elif report.member in quorum.members or has_alarm(report):
            missing[node] = f"{node} does not stream"
        else:
            missing[node] = f"{node} was rewound or cloned and is catching up"
            rebuilt.add(node)
    member_names = ", ".join(sorted(m.node for m in quorum.members))
    required = f"{quorum.num_sync} of {member_names}" if len(quorum.members) > 1 else member_names
    message = f"writes are blocked: {required} must confirm each commit: {', '.join(missing.values())}"
    hint = format_restore_hint(missing, rebuilding | rebuilt)
    may_degrade = snapshot.policy.allows_async_commit
    return FailoverBlocker(message, tuple(missing), hint if may_degrade else f"{hint}, or: {DEGRADE_HINT}")


def _is_reported_failed(leader: Member, snapshot: ClusterSnapshot) -> bool:
    statuses = [r.health_status for r in snapshot.reports.values() if r is not None and r.health_status is not None]
    return any(v.member == leader and v.requires_failover for v in statuses)


def _find_majority_blocker(snapshot: ClusterSnapshot, leader: Member) -> FailoverBlocker | None:
    voters = snapshot.cluster_state.voters
    majority = len(voters) // 2 + 1
    present = [name for name in voters if (report := snapshot.reports.get(name)) is not None and report.dcs_connected]
    leader_report = snapshot.reports.get(leader.node)
    if len(present) >= majority or (leader_report is not None and leader_report.member == leader):
        return None  # the primary's own agent needs no majority
    missing_nodes = tuple(name for name in voters if name not in present)
    message = (
        f"{majority} of {len(voters)} voters must agree that {leader.node} has failed, and {len(present)} can vote"
    )
    return FailoverBlocker(
        f"{message}: no vote from {', '.join(missing_nodes)}",
        missing_nodes,
        _format_voter_hint(snapshot, missing_nodes, majority - len(present)),
    )


def _format_voter_hint(snapshot: ClusterSnapshot, missing_nodes: Collection[str], needed: int) -> str:
    nodes = [name for name in missing_nodes if name not in snapshot.cluster_state.witnesses]
    rebuilding = _find_rebuilding_nodes(snapshot).intersection(nodes)
    witnesses = ", ".join(name for name in missing_nodes if name in snapshot.cluster_state.witnesses)
    if nodes and witnesses:
        conjunction = "or" if needed == 1 else "and"
        return f"{format_restore_hint(nodes, rebuilding)}, {conjunction} start the witness {witnesses} again"
    hint = format_restore_hint(nodes, rebuilding) if nodes else f"start the witness {witnesses} again"
    return f"{hint} (at least {needed} of them)" if needed < len(missing_nodes) else hint


def _find_prevote_blocker(snapshot: ClusterSnapshot, restored_nodes: Collection[str] = ()) -> FailoverBlocker | None:
    """Explain a failing pre-vote, assuming that ``restored_nodes`` have returned with their data."""
    committed = snapshot.cluster_state.committed
    committed_members = {
        m.node: m for m in (*sorted(committed.quorum.members), committed.leader) if m.node in restored_nodes
    }
    available, passes = simulate_prevote(snapshot, frozenset(committed_members.values()))
    if passes:
        return None
    responding = {**_find_responding_nodes(snapshot), **committed_members}
    rebuilding = _find_rebuilding_nodes(snapshot)
    unverified = [r.member for r in snapshot.reports.values() if r and r.member and not r.is_wal_verified]
    return explain_prevote_failure(
        snapshot.cluster_state, available, responding, rebuilding, snapshot.policy, unverified
    )


def _merge_blockers(snapshot: ClusterSnapshot, first: FailoverBlocker, second: FailoverBlocker) -> FailoverBlocker:
    missing_nodes = tuple(dict.fromkeys((*first.missing_nodes, *second.missing_nodes)))
    return FailoverBlocker(
        f"{first.message}; and {second.message}",
        missing_nodes,
        _format_voter_hint(snapshot, missing_nodes, len(missing_nodes)),
    )


def _find_responding_nodes(snapshot: ClusterSnapshot) -> dict[str, Member | None]:
    return {
        name: report.member
        for name, report in snapshot.reports.items()
        if report is not None and name in snapshot.cluster_state.data_nodes
    }


def _find_rebuilding_nodes(snapshot: ClusterSnapshot) -> set[str]:
    reports = map(snapshot.reports.get, snapshot.cluster_state.data_nodes)
    return {report.node for report in reports if report is not None and is_rebuilding(report)}
