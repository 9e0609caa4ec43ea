"""Verification that a data directory has not gone back in time (docs/internals/protocol.md, "Verified WAL").

A disk snapshot restores the incarnation together with the data, so nothing on the disk reveals it. A node's WAL is
therefore *unverified* whenever its server has been stopped without the agent watching, until a comparison with other
nodes shows that it has every acknowledged commit that it once had. An unverified node does not start as the primary,
and counts in an election only if no member is absent (`holdfast.ha.quorum.has_enough_participants`).
"""

from dataclasses import replace

from holdfast.core.model.cluster_state import ClusterState, EpochPhase, Member
from holdfast.core.model.lsn import WalPosition
from holdfast.core.model.node_report import HealthState, NodeReport
from holdfast.core.model.server_view import ServerStatus
from holdfast.ha.observation import Observation
from holdfast.ha.quorum import has_enough_participants

_ATTACHED = "attached"
_NO_USABLE_WAL = ("absent", "foreign-wal")
"""Values of `ObservedState`."""
PARTIAL_RECORD_BYTES = 1024 * 1024
"""Allowance for a flush LSN inside a record that a crash has left incomplete."""


class WalVerifier:
    """The verification state of one node. It begins unverified, so losing it is safe."""

    def __init__(self) -> None:
        self._is_verified = False
        self._since_ms: int | None = None
        """Time of the first observation as an unverified node."""
        self._last_old_epoch = 0
        """The newest epoch in which the node can have acted before that time."""
        self._first_positions: dict[str, WalPosition] = {}
        """The first position that each peer has reported since that time."""
        self._target: WalPosition | None = None
        """A position that the verified primary has had since that time."""
        self._highest_lsn = 0
        self._replayed: dict[str, WalPosition] = {}
        """The standbys' replay positions in the previous observation."""
        self._responding: frozenset[Member] = frozenset()
        self._responding_since_ms = 0

    def trust(self) -> None:
        """Note that the data directory is a new member, or that its server has run since it was verified."""
        self._is_verified = True
        self._highest_lsn = 0

    def distrust(self) -> None:
        """Note that the data directory may have been replaced by an earlier state of itself."""
        self._is_verified = False
        self._highest_lsn = 0
        self._since_ms = None
        self._target = None
        self._first_positions.clear()

    def observe(self, o: Observation) -> Observation:
        """Return ``o`` with ``is_wal_verified`` and ``standbys_ahead`` set. Call it for every observation.

        If this node is a stopped primary that cannot verify its WAL without an election, the result assesses it as
        dead.
        """
        if self._may_have_gone_back(o):
            self.distrust()
        if (end := o.get_end_of_wal()) is not None:
            self._highest_lsn = max(self._highest_lsn, end.lsn)
        if self._since_ms is None:
            self._since_ms = o.now_ms
            self._last_old_epoch = _find_last_old_epoch(o)
        ahead = self._find_standbys_ahead(o)
        state = o.cluster_state if o.state_problem is None else None
        if not self._is_verified and state is not None and o.member is not None and not ahead:
            self._is_verified = self._verify(o, state)
        if self._is_verified and not ahead:
            return o
        o = replace(o, is_wal_verified=self._is_verified, standbys_ahead=ahead)
        reason = None if state is None else self._find_election_reason(o, state)
        if reason is None or o.health_status is None:
            return o
        failed = replace(o.health_status, state=HealthState.DEAD, reason=reason, rule="health.process-gone")
        return replace(o, health_status=failed)

    def _may_have_gone_back(self, o: Observation) -> bool:
        if o.rebuilding:
            return False
        if o.server.status is ServerStatus.ABSENT:
            return True
        if o.server.status is ServerStatus.STOPPED and o.policy.paused:
            return True
        return o.position is not None and o.position.lsn < self._highest_lsn

    def _find_standbys_ahead(self, o: Observation) -> tuple[str, ...]:
        """Compare a running primary with reports that are older than its own position, so that it must be ahead."""
        earlier = self._replayed
        self._replayed = {}
        if o.cluster_state is None or o.member is None or o.cluster_state.leader != o.member:
            return ()
        for name, report in _list_reports(o, o.cluster_state, 0).items():
            if report.observed_state == _ATTACHED and report.position and report.replay_lsn:
                self._replayed[name] = WalPosition(report.position.timeline, report.replay_lsn)
        own = o.server.position
        if o.server.status is not ServerStatus.PRIMARY or own is None:
            return ()
        epoch = o.cluster_state.epoch
        return tuple(name for name, position in earlier.items() if position.timeline == epoch and position > own)

    def _verify(self, o: Observation, state: ClusterState) -> bool:
        if state.committed.epoch == 0 or state.phase is EpochPhase.STANDBY:
            return True  # no commit relies on any node of this cluster
        if state.committed.epoch > self._last_old_epoch:
            return True  # the present configuration relies on nothing that the node confirmed earlier
        if state.candidate == o.member and state.epoch > self._last_old_epoch and not state.is_switchover_promotion:
            return True  # it was elected with its present WAL
        reports = _list_reports(o, state, self._since_ms or 0)
        for name, report in reports.items():
            if report.position is not None:
                self._first_positions.setdefault(name, report.position)
        if state.committed.leader != o.member:
            return self._has_caught_up(o, state, reports.get(state.committed.leader.node))
        if state.candidate is not None or o.position is None or o.position.timeline != state.committed.epoch:
            return False
        if o.server.status is ServerStatus.PRIMARY:
            return state.leader is not None and self._is_followed(state, reports)
        return _has_most_wal(o, state)  # also in an election, which a node without usable WAL never joins

    def _has_caught_up(self, o: Observation, state: ClusterState, leader: NodeReport | None) -> bool:
        """Return whether this standby has all WAL that its verified primary had after the doubt arose."""
        if state.candidate == o.member and not state.is_switchover_promotion:
            return False  # it may already have been promoted in this epoch
        if state.candidate == o.member and state.epoch <= self._last_old_epoch:
            return False
        if self._target is not None and self._target.timeline < state.committed.epoch:
            self._target = None  # it is from the former primary, whose timeline this node may have left
        if self._target is None and leader and leader.member == state.committed.leader and leader.is_wal_verified:
            # A report can describe an old poll. A position that has changed, or can no longer change, is current.
            has_changed = leader.position != self._first_positions.get(leader.node)
            if has_changed or leader.status is ServerStatus.STOPPED:
                self._target = leader.position
        if self._target is None or o.position is None or o.has_foreign_wal:
            return False
        return o.position.timeline == self._target.timeline and o.position >= self._target

    def _is_followed(self, state: ClusterState, reports: dict[str, NodeReport]) -> bool:
        """Return whether enough standbys have replayed new WAL of this running primary, which so continues theirs."""
        following = {}
        for name, report in reports.items():
            first = self._first_positions.get(name)
            if report.streaming and first is not None and (report.replay_lsn or 0) > first.lsn:
                following[name] = report.member
        quorum = state.committed.quorum
        # A discarded data directory never follows, and only a verified primary removes it from the quorum.
        replaced = {m for m in quorum.members if following.get(m.node, m) != m}
        remaining = {m for m in quorum.members - replaced if not state.is_retiring(m)}
        return len(remaining.intersection(following.values())) >= min(quorum.participants_needed, len(remaining))

    def _find_election_reason(self, o: Observation, state: ClusterState) -> str | None:
        """Return why a stopped, unverified primary gives up restarting in its epoch; None while it does not."""
        end = o.stopped_end_of_wal
        if end is None or o.member is None or state.leader != o.member:
            return None
        if end.timeline != state.epoch:
            return f"its WAL ends on timeline {end.timeline} instead of {state.epoch}; was its disk restored?"
        reports = _list_reports(o, state, o.stopped_ms or 0)
        for name, report in reports.items():
            if report.position is not None and report.position > end:
                return f"its WAL ends at {end.lsn}, but {name} has WAL up to {report.position.lsn}"
        responding = frozenset(r.member for r in reports.values() if r.member and r.position) | {o.member}
        if responding != self._responding:
            self._responding = responding
            self._responding_since_ms = o.now_ms
        if o.now_ms - self._responding_since_ms < o.timeouts.hang_timeout_ms:
            return None  # the other hosts may be starting too
        if not has_enough_participants(state.committed, responding, o.unverified_members):
            return None
        return "it has restarted, and could not compare its WAL with that of every standby"


def is_rolled_back_primary(o: Observation) -> bool:
    """Return whether this primary is known to lack WAL that it had, so that it must not serve or be elected.

    One standby does not outweigh a verified primary, because that standby may be the one that was tampered with.
    """
    if o.is_wal_verified:
        return len(o.standbys_ahead) > 1
    return bool(o.standbys_ahead) or _is_behind_own_lease(o)


def _is_behind_own_lease(o: Observation) -> bool:
    """Return whether an asynchronous primary has lost more WAL than the policy allows a failover to lose."""
    state = o.cluster_state
    if state is None or state.committed.leader != o.member or state.forced_candidate is not None:
        return False
    if state.committed.quorum.num_sync > 0 or not state.committed.quorum.members:
        return False
    if o.lease is None or o.lease.holder != o.member or o.lease.lsn is None or o.position is None:
        return False
    return o.lease.lsn - o.position.lsn > max(o.policy.max_failover_lag_bytes, PARTIAL_RECORD_BYTES)


def _find_last_old_epoch(o: Observation) -> int:
    state = o.cluster_state
    if state is None:
        return o.promised_epoch
    has_joined = any(r.member.node == o.node for r in o.participants)
    if state.phase is EpochPhase.ELECTING and not has_joined:
        return state.epoch - 1
    return max(state.epoch, o.promised_epoch)


def _list_reports(o: Observation, state: ClusterState, since_ms: int) -> dict[str, NodeReport]:
    return {
        name: peer.report
        for name, peer in sorted(o.peers.items())
        if name in state.data_nodes and peer.report is not None and (peer.responded_ms or 0) > since_ms
    }


def _has_most_wal(o: Observation, state: ClusterState) -> bool:
    """Return whether no node has more WAL than this stopped primary.

    Every node must answer, not only a quorum. The primary would continue its timeline, so the divergence of a node
    with more WAL could not be detected later. A node without usable WAL proves nothing: its volume may only be
    unmounted. At least one standby must therefore have been compared, unless commits rely on none.
    """
    end = o.stopped_end_of_wal
    if end is None or o.policy.paused:
        return False
    reports = _list_reports(o, state, o.stopped_ms or 0)
    is_compared = any(r.observed_state not in _NO_USABLE_WAL for r in reports.values())
    if state.committed.quorum.num_sync > 0 and not is_compared:
        return False
    return all(_has_no_wal_beyond(reports.get(name), end) for name in state.data_nodes if name != o.node)


def _has_no_wal_beyond(report: NodeReport | None, end: WalPosition) -> bool:
    if report is None or report.streaming:
        return False
    if report.observed_state in _NO_USABLE_WAL:
        return True
    return report.position is not None and report.position <= end
