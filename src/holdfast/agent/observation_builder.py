"""Construction of an `Observation` from one poll and the history of earlier polls.

The rules of `holdfast.ha` have no clock, and most have no memory. The `Observer` therefore remembers since when each
condition has held, and puts those times into the observation. It also makes this voter's assessment of the primary, and
checks whether the cluster state can be trusted. Points in time are milliseconds on this process's monotonic clock.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from holdfast.agent.persistent_state import PersistentState
from holdfast.core.config.policy import DEFAULT_POLICY, Policy
from holdfast.core.config.thresholds import Thresholds
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.cluster_state import (
    ClusterState,
    ClusterStateVersion,
    ElectionParticipant,
    EpochPhase,
    Member,
    Membership,
    NodeRecord,
)
from holdfast.core.model.lease import LeaseRecord
from holdfast.core.model.lsn import Lsn, WalPosition
from holdfast.core.model.node_health import NodeHealth
from holdfast.core.model.node_report import HealthStatus, ProxyHealthReport
from holdfast.core.model.region import RemoteView
from holdfast.core.model.server_view import ServerStatus, ServerView, Upstream
from holdfast.ha.election import find_best_candidate, is_leader_suspected
from holdfast.ha.failure_detection import (
    any_standby_has_free_space,
    assess_local,
    assess_peer,
    find_unreachable_time_ms,
)
from holdfast.ha.growth import MemberAnnouncement, predates_growth
from holdfast.ha.health_evidence import HealthEvidence, SqlProbeState, max_report_age_ms
from holdfast.ha.manual_failover import check_forced_epoch
from holdfast.ha.observation import ClusterStateProblem, Observation, PeerState
from holdfast.ha.region import find_remote_primary, is_relay_failed, select_relay_upstream
from holdfast.ha.repair_ladder import RepairEvidence, RepairLadder
from holdfast.ha.slowdown import find_slowdown, scale_timeouts
from holdfast.ha.wal_verification import WalVerifier

MAX_TIMEOUT_DOUBLINGS: Final = 5
"""Limit on the doublings of the time for which the local server may be unresponsive."""


@dataclass(frozen=True, slots=True)
class PollResult:
    """The state of the server, the DCS and the peers at one moment.

    Most fields become the field of `Observation` that has the same name.
    """

    now_ms: int
    server: ServerView
    system_identifier: str | None
    """That of the local data directory; None if there is none, or while it is being replaced or upgraded."""
    persistent_state: PersistentState | None
    bootstrapping: bool
    """True if this node may create the cluster."""
    rebuilding: bool
    cluster_state: ClusterState | None
    cluster_state_revision: int
    unreadable: bool
    """True if the DCS has a cluster state that cannot be parsed."""
    participants: tuple[ElectionParticipant, ...]
    nodes: dict[str, NodeRecord]
    peers: dict[str, PeerState]
    probe: SqlProbeState
    """The results of the SQL probes of the primary, if that is another node."""
    health: NodeHealth | None = None
    """The measurements of the local node; None on a witness."""
    proxies: tuple[ProxyHealthReport, ...] = ()
    proxy_epochs: Mapping[str, int] = field(default_factory=dict)
    policy: Policy = DEFAULT_POLICY
    approved_epoch: int | None = None
    lease: LeaseRecord | None = None
    lease_renewed_ms: int | None = None
    leased_until_ms: int | None = None
    lease_granted_until_ms: int | None = None
    addressed_nodes: frozenset[str] = frozenset()
    progress: str | None = None
    """The step of this agent's background job."""
    remote: RemoteView | None = None
    policy_problem: ClusterStateProblem | None = None
    repair_evidence: RepairEvidence = field(default_factory=RepairEvidence)
    is_upgrading: bool = False
    has_staged_clone: bool = False


@dataclass(slots=True)
class Observer:
    """The state kept between polls. It is lost when the process exits, so safety must not depend on it.

    The HA loop calls `observe`. The `ActionExecutor` reports the results of actions through the public fields and the
    methods ``on_*``.
    """

    node: str
    timeouts: Timeouts
    thresholds: Thresholds = field(default_factory=Thresholds)
    local_wal_end: WalPosition | None = None
    """The end of the stopped server's WAL, once it has been read."""
    may_demote: bool = False
    """True if the primary was stopped for a switchover, and a check has found no reason to abort that."""
    barrier_lsn: Lsn | None = None
    """The LSN that the quorum must flush before the newly promoted server acknowledges commits."""
    wal_verifier: WalVerifier = field(default_factory=WalVerifier)
    ladder: RepairLadder = field(default_factory=RepairLadder)
    announcement: MemberAnnouncement | None = None
    _slowdown: int = 1
    _unreachable_at_ms: int | None = None
    _synchronous_names: str | None = None
    _settled_lsn: Lsn | None = None
    """The primary's end of WAL when its current synchronous_standby_names was first seen to apply."""
    _seen_alive: bool = False
    _lacks_stream: bool = False
    """True if the standby has an upstream from which it should stream, but does not."""
    _stream_start: tuple[str | None, WalPosition | None] = None, None
    """The standby's upstream, and its end of WAL when it last did not stream from it."""
    _stopped_ms: int | None = None
    _unresponsive_since_ms: int | None = None
    _unresponsive_stops: int = 0
    """Times that the server was stopped while unresponsive; reset once it has responded for long enough."""
    _responsive_since_ms: int | None = None
    _last_poll_ms: int | None = None
    _awake_since_ms: int = 0
    """The time before which a missing response is no evidence against the primary."""
    _streaming_since_ms: int | None = None
    _newest_state_version: ClusterStateVersion = (0, 0)
    _membership: Membership | None = None
    _retiring_since_ms: int | None = None
    _reinit_failed_ms: int | None = None
    _phase: tuple[int, EpochPhase, str | None] | None = None
    _phase_since_ms: int = 0
    _progress_ms: int = 0
    """The time of the last sign of progress in the current phase, from which its timeout counts."""
    _progress_key: object = None
    _candidate_states: set[str] = field(default_factory=set)
    _candidate_replay_lsn: int = 0
    _electable_since_ms: int | None = None
    _suspected_since_ms: int | None = None
    _last_failover_ms: int | None = None
    _is_paused: bool = False
    _is_upgrading: bool = False
    _pause_ended_ms: int | None = None
    _last_streamed_ms: dict[Member, int] = field(default_factory=dict)

    def on_rewound(self) -> None:
        self.local_wal_end = None
        self.ladder.on_rewound()
        self.wal_verifier.trust()

    def on_started(self) -> None:
        """Discard the positions that were determined before the server started."""
        self.local_wal_end = None
        self.barrier_lsn = None
        self._settled_lsn = None
        self._lacks_stream = False
        self.ladder.on_recovery_attempted()

    def on_cloned(self) -> None:
        self.wal_verifier.trust()
        self.local_wal_end = None
        self._lacks_stream = False
        self.ladder.on_cloned()

    def on_clone_failed(self, now_ms: int) -> None:
        self._reinit_failed_ms = now_ms

    @property
    def has_resumed_streaming(self) -> bool:
        """True if the standby streams, and is not merely repeating a request for WAL that has been removed."""
        return self._streaming_since_ms is not None and not self._lacks_stream

    def on_quorum_configured(self) -> None:
        """Note a change of synchronous_standby_names. The old value may release commits until the new one applies."""
        self._settled_lsn = None

    def observe(self, poll: PollResult) -> Observation:
        """Update the history with ``poll`` and return the observation."""
        self._track_suspension(poll.now_ms)
        if poll.cluster_state is not None and self.node not in poll.cluster_state.voters:
            self._awake_since_ms = poll.now_ms  # only members probe the primary
        self._slowdown = find_slowdown(poll.health, poll.peers.values(), poll.now_ms, self.timeouts)
        self._track_server(poll)
        self._track_phase(poll)
        self._track_upgrade(poll)
        upstream = self._find_region_upstream(poll)
        self._track_streaming(poll, upstream)
        member = self._local_member(poll)
        saved = poll.persistent_state
        state_problem = self._validate_cluster_state(poll)
        self._track_retirement(poll, member)
        o = Observation(
            now_ms=poll.now_ms,
            node=self.node,
            timeouts=scale_timeouts(self.timeouts, self._slowdown),
            slowdown=self._slowdown,
            member=member,
            promised_epoch=saved.epoch if saved else 0,
            cluster_id=saved.cluster_id if saved else None,
            persisted_version=(saved.epoch, saved.generation) if saved else (0, 0),
            server=poll.server,
            rebuilding=poll.rebuilding,
            stopped_end_of_wal=self.local_wal_end,
            may_demote=self.may_demote,
            stopped_ms=self._stopped_ms,
            seen_alive=self._seen_alive,
            unresponsive_since_ms=self._unresponsive_since_ms,
            max_unresponsive_ms=self._unresponsive_timeout_ms,
            leader_address=_find_leader_address(poll) if upstream is None else upstream.address,
            barrier_lsn=self.barrier_lsn,
            quorum_applied_lsn=self._settled_lsn,
            bootstrap_requested=poll.bootstrapping,
            cluster_state=poll.cluster_state,
            cluster_state_revision=poll.cluster_state_revision,
            state_problem=state_problem,
            participants=poll.participants,
            phase_since_ms=self._phase_since_ms,
            progress_ms=self._progress_ms,
            last_failover_ms=self._last_failover_ms,
            pause_ended_ms=self._pause_ended_ms,
            peers=poll.peers,
            health_status=self._assess_leader_health(poll, member),
            last_streamed_ms=self._last_streamed_ms,
            proxy_epochs=poll.proxy_epochs,
            policy=poll.policy,
            approved_epoch=poll.approved_epoch,
            lease=poll.lease,
            lease_renewed_ms=poll.lease_renewed_ms,
            leased_until_ms=poll.leased_until_ms,
            lease_granted_until_ms=poll.lease_granted_until_ms,
            membership=self._membership or (saved.membership if saved else None),
            addressed_nodes=poll.addressed_nodes,
            retiring_since_ms=self._retiring_since_ms,
            reinit_failed_ms=self._reinit_failed_ms,
            has_staged_clone=poll.has_staged_clone,
            upstream=upstream,
            has_streamed_wal=poll.server.streaming and poll.server.position != self._stream_start[1],
            remote=poll.remote,
            is_upgrading=poll.is_upgrading,
        )
        o = self._add_onset_times(self.wal_verifier.observe(o))
        return self.ladder.observe(o, replace(poll.repair_evidence, lacks_stream=self._lacks_stream))

    def _validate_cluster_state(self, poll: PollResult) -> ClusterStateProblem | None:
        """Return why the cluster state or the policy cannot be trusted, or None. Remember a valid state's version."""
        problem = _check_cluster_state(poll, self._newest_state_version)
        saved = poll.persistent_state
        seen = self._membership or (saved.membership if saved else None)
        problem = check_forced_epoch(poll.cluster_state, problem, seen, poll.peers.values())
        if problem is None and predates_growth(self.node, poll.cluster_state, self.announcement):
            problem = ClusterStateProblem.PREDATES_GROWTH
        if problem is None and poll.cluster_state is not None:
            self._newest_state_version = poll.cluster_state.version
            if self._membership is None or self._membership.version != self._newest_state_version:
                self._membership = poll.cluster_state.membership
        return problem or poll.policy_problem

    def _track_retirement(self, poll: PollResult, member: Member | None) -> None:
        state = poll.cluster_state
        is_retiring = state is not None and (self.node not in state.voters or state.is_retiring(member))
        self._retiring_since_ms = (self._retiring_since_ms or poll.now_ms) if is_retiring else None
        if not is_retiring or self._phase_since_ms == poll.now_ms:
            self._reinit_failed_ms = None

    def _track_upgrade(self, poll: PollResult) -> None:
        if self._is_upgrading and not poll.is_upgrading:
            self.local_wal_end = None  # it may be that of the other version
        self._is_upgrading = poll.is_upgrading
        state = poll.cluster_state
        if state is not None and state.upgrade is not None:
            # The time for which the server was stopped on purpose is no evidence against it once it starts.
            leader = poll.peers.get(state.committed.leader.node, PeerState())
            self._awake_since_ms = max(self._awake_since_ms, leader.responded_ms or 0)

    def _track_suspension(self, now_ms: int) -> None:
        """Detect a suspension of this process, during which missing responses are no evidence against peers."""
        limit_ms = self._slowdown * self.timeouts.unreachable_timeout_ms
        if self._last_poll_ms is not None and now_ms - self._last_poll_ms >= limit_ms:
            self._awake_since_ms = now_ms
        self._last_poll_ms = now_ms

    def _local_member(self, poll: PollResult) -> Member | None:
        saved = poll.persistent_state
        if saved is None or saved.incarnation is None or poll.server.status is ServerStatus.ABSENT:
            return None
        return Member(self.node, saved.incarnation)

    @property
    def _unresponsive_timeout_ms(self) -> int:
        """The hang timeout, doubled after each kill for unresponsiveness because the standby may only be slow."""
        return self.timeouts.hang_timeout_ms << min(self._unresponsive_stops, MAX_TIMEOUT_DOUBLINGS)

    def _track_responsiveness(self, status: ServerStatus, now_ms: int) -> None:
        if status is ServerStatus.STOPPED and self._unresponsive_since_ms is not None:
            self._unresponsive_stops += 1
        unresponsive = status is ServerStatus.UNRESPONSIVE
        responsive = status in (ServerStatus.PRIMARY, ServerStatus.STANDBY)
        self._unresponsive_since_ms = (self._unresponsive_since_ms or now_ms) if unresponsive else None
        self._responsive_since_ms = since_ms = (self._responsive_since_ms or now_ms) if responsive else None
        if since_ms is not None and now_ms - since_ms >= self._unresponsive_timeout_ms:
            self._unresponsive_stops = 0

    def _track_server(self, poll: PollResult) -> None:
        status = poll.server.status
        now_ms = poll.now_ms
        stopped = status is ServerStatus.STOPPED
        self._stopped_ms = (self._stopped_ms or now_ms) if stopped else None
        if poll.server.is_exiting:  # a switchover's target can still receive WAL
            self._stopped_ms = now_ms
        self._track_responsiveness(status, now_ms)
        if not stopped:
            self.local_wal_end = None
        self._seen_alive |= status in (ServerStatus.PRIMARY, ServerStatus.STANDBY)
        if status is not ServerStatus.PRIMARY:
            if status is not ServerStatus.UNRESPONSIVE:
                self.barrier_lsn = None
                self._settled_lsn = None
            self._last_streamed_ms.clear()
            return
        for replica in poll.server.replicas:
            if replica.state == "streaming":
                self._last_streamed_ms[replica.member] = now_ms
        if poll.cluster_state is not None:
            for member in poll.cluster_state.committed.quorum.members:
                self._last_streamed_ms.setdefault(member, now_ms)
        if poll.server.synchronous_standby_names != self._synchronous_names:
            # The value may have been changed externally, or by a request whose response was lost.
            self._synchronous_names = poll.server.synchronous_standby_names
            self.on_quorum_configured()
        if self._settled_lsn is None and poll.server.standby_names_applied:
            self._settled_lsn = poll.server.position.lsn if poll.server.position else None

    def _track_phase(self, poll: PollResult) -> None:
        """Record when the epoch's phase began, and when an election, promotion or switchover last made progress."""
        if self._is_paused and not poll.policy.paused:
            self._pause_ended_ms = poll.now_ms
            self.local_wal_end = None  # the operator may have replaced the files
        self._is_paused = poll.policy.paused
        cluster_state = poll.cluster_state
        # A change of relay opens no epoch, but the new relay must not inherit the suspicion of the old one.
        phase = None if cluster_state is None else (cluster_state.epoch, cluster_state.phase, cluster_state.relay)
        if phase != self._phase:
            if cluster_state is not None and self._phase is not None and cluster_state.phase is EpochPhase.SERVING:
                self._last_failover_ms = poll.now_ms
            self._phase = phase
            self._phase_since_ms = poll.now_ms
            self._electable_since_ms = self._suspected_since_ms = None
            self._candidate_states = set()
            self._candidate_replay_lsn = 0
        if (progress := _candidate_progress(poll)) is not None:
            # Only new states and new WAL are progress, or a candidate in a crash loop would never time out.
            self._candidate_states.add(progress[0])
            self._candidate_replay_lsn = max(self._candidate_replay_lsn, progress[1] or 0)
        revoked = poll.lease is not None and poll.lease.revoked
        switchover = cluster_state.switchover_target if cluster_state else None
        progress_key = (
            phase,
            switchover,
            _shutdown_progress(poll),
            len(poll.participants),
            revoked,
            len(self._candidate_states),
            self._candidate_replay_lsn,
        )
        if progress_key != self._progress_key or self._awaits_long_read_lease(poll):
            self._progress_key = progress_key
            self._progress_ms = poll.now_ms

    def _awaits_long_read_lease(self, poll: PollResult) -> bool:
        """Return whether a proxy's long lease is running out. Any other candidate would have to wait for it too."""
        state = poll.cluster_state
        if state is None or state.phase is not EpochPhase.PROMOTING:
            return False
        lease_ms = 1000 * self.timeouts.proxy_lease_s
        is_possible = lease_ms < poll.now_ms - self._phase_since_ms <= self.timeouts.long_proxy_lease_factor * lease_ms
        return is_possible and any(epoch < state.epoch for epoch in poll.proxy_epochs.values())

    def _find_region_upstream(self, poll: PollResult) -> Upstream | None:
        """Return the server from which this node of a standby region must stream; None in any other cluster."""
        state = poll.cluster_state
        if state is None or state.region is None or state.relay is None:
            return None
        local = {name: Upstream.from_record(r) for name, r in poll.nodes.items()}
        if state.relay != self.node:
            return local.get(state.relay)
        addresses = {upstream.address for upstream in local.values()}
        return select_relay_upstream(state.region, poll.remote, poll.server, addresses, poll.now_ms)

    def _should_stream_in_region(self, poll: PollResult, state: ClusterState) -> bool:
        """Return whether the upstream has WAL for this node. Only a request makes a relay give up its own data."""
        if state.relay == self.node:
            return bool(state.region and state.region.may_rewind and find_remote_primary(state.region, poll.remote))
        peer = poll.peers.get(state.relay or "")
        position = poll.server.position
        report = peer.report if peer is not None and self._is_peer_responsive(peer, poll.now_ms) else None
        return bool(report and report.streaming and report.position and position and report.position >= position)

    def _track_streaming(self, poll: PollResult, upstream: Upstream | None) -> None:
        previous_upstream, previous_end = self._stream_start
        if not poll.server.streaming or poll.server.upstream_host != previous_upstream:
            self._stream_start = poll.server.upstream_host, poll.server.position
        self._streaming_since_ms = (self._streaming_since_ms or poll.now_ms) if poll.server.streaming else None
        if self._streaming_since_ms is not None:
            # A walreceiver reports streaming for a moment before it learns that the WAL has been removed.
            has_lasted = poll.now_ms - self._streaming_since_ms >= self.timeouts.stable_streaming_ms
            if has_lasted or poll.server.position != previous_end:
                self._lacks_stream = False
        elif poll.server.status is ServerStatus.STANDBY and upstream is not None and poll.cluster_state is not None:
            is_due = poll.server.upstream_host is not None and self._should_stream_in_region(poll, poll.cluster_state)
            is_due = is_due and poll.server.position == previous_end  # it may be replaying the archive
            self._lacks_stream = is_due
        elif poll.server.status is ServerStatus.STANDBY:
            leader = find_leader_or_candidate(poll.cluster_state)
            peer = poll.peers.get(leader.node) if leader is not None else None
            is_primary = (
                peer is not None and peer.seen_primary_ms is not None and peer.seen_primary_ms == peer.responded_ms
            )
            is_primary = is_primary and self._is_peer_responsive(peer, poll.now_ms)
            attached = (
                is_primary
                and poll.server.upstream_host is not None
                and poll.server.upstream_host == _find_leader_address(poll)
            )
            self._lacks_stream = attached

    def _is_peer_responsive(self, peer: PeerState | None, now_ms: int) -> bool:
        """Return whether the peer's last report is recent enough to describe its current state."""
        fresh_ms = self._slowdown * max_report_age_ms(self.timeouts)
        return peer is not None and peer.responded_ms is not None and now_ms - peer.responded_ms <= fresh_ms

    def _assess_leader_health(self, poll: PollResult, member: Member | None) -> HealthStatus | None:
        """Return this voter's assessment of the primary or candidate, which is its vote; None if there is neither."""
        leader = find_leader_or_candidate(poll.cluster_state)
        if leader is None or poll.cluster_state is None:
            return None
        epoch = poll.cluster_state.epoch
        agent = poll.peers.get(leader.node, PeerState())
        slowdown = find_slowdown(poll.health, [agent], poll.now_ms, self.timeouts)  # a third node explains no delay
        evidence = HealthEvidence(
            now_ms=poll.now_ms,
            since_ms=self._phase_since_ms,
            timeouts=scale_timeouts(self.timeouts, slowdown),
            thresholds=self.thresholds,
            agent=agent,
            sql=poll.probe,
            local_health=poll.health,
            proxies=tuple(p for p in poll.proxies if (p.node, p.epoch) == (leader.node, epoch)),
            standby_has_free_space=self._standby_has_free_space(poll, leader),
            is_candidate=poll.cluster_state.phase is EpochPhase.PROMOTING,
            resumed_ms=self._awake_since_ms,
        )
        if leader.node == self.node:
            status = poll.server.status if member == leader else ServerStatus.ABSENT
            switching_over = poll.cluster_state.switchover_target is not None
            return assess_local(leader, epoch, status, self._seen_alive, evidence, in_switchover=switching_over)
        self._unreachable_at_ms = find_unreachable_time_ms(evidence)
        return assess_peer(leader, epoch, evidence)

    def limit_interval_ms(self, interval_ms: int, now_ms: int) -> int:
        """Return ``interval_ms``, or the shorter time after which a silent primary will count as unreachable."""
        if self._unreachable_at_ms is None or self._unreachable_at_ms <= (self._last_poll_ms or 0):
            return interval_ms
        return max(1, min(interval_ms, self._unreachable_at_ms - now_ms + 1))

    def _standby_has_free_space(self, poll: PollResult, leader: Member) -> bool:
        """Return whether a streaming standby has free space on a disk that it does not share with ``leader``."""
        health = {name: p.report.health for name, p in poll.peers.items() if p.report is not None}
        health[self.node] = poll.health
        following = {name for name, p in poll.peers.items() if p.report is not None and p.report.streaming}
        if poll.server.streaming:
            following.add(self.node)
        others = [health[name] for name in following if name != leader.node]
        return any_standby_has_free_space(health.get(leader.node), others, self.thresholds)

    def _add_onset_times(self, o: Observation) -> Observation:
        """Add the times since which the primary has been suspected, and since which a candidate has existed."""
        if o.cluster_state is not None:
            if is_leader_suspected(o, o.cluster_state) or self._is_failover_stalled(o):
                self._suspected_since_ms = self._suspected_since_ms or o.now_ms
            else:
                self._suspected_since_ms = None
            if o.cluster_state.phase is EpochPhase.ELECTING and find_best_candidate(o, o.cluster_state) is not None:
                self._electable_since_ms = self._electable_since_ms or o.now_ms
        if self._electable_since_ms is None and self._suspected_since_ms is None:
            return o
        return replace(
            o, candidate_ready_since_ms=self._electable_since_ms, suspected_since_ms=self._suspected_since_ms
        )

    def _is_failover_stalled(self, o: Observation) -> bool:
        if o.cluster_state is None or o.cluster_state.phase is EpochPhase.SERVING:
            return False
        if o.cluster_state.phase is EpochPhase.STANDBY:
            return is_relay_failed(o, o.cluster_state)
        return o.now_ms - o.progress_ms >= min(o.timeouts.election_timeout_ms, o.timeouts.promotion_timeout_ms)


def find_leader_or_candidate(cluster_state: ClusterState | None) -> Member | None:
    """Return the candidate during a promotion, and otherwise the serving primary, if there is one."""
    if cluster_state is None:
        return None
    return cluster_state.candidate if cluster_state.phase is EpochPhase.PROMOTING else cluster_state.leader


def _find_leader_address(poll: PollResult) -> str | None:
    leader = find_leader_or_candidate(poll.cluster_state)
    record = poll.nodes.get(leader.node) if leader is not None else None
    return None if record is None else Upstream.from_record(record).address


def _shutdown_progress(poll: PollResult) -> str | None:
    """Return what the primary's agent last reported about a long shutdown checkpoint in a switchover."""
    state = poll.cluster_state
    if state is None or state.switchover_target is None or state.leader is None:
        return None
    if state.leader.node not in poll.peers:
        return poll.progress
    report = poll.peers[state.leader.node].report
    return None if report is None else report.progress


def _candidate_progress(poll: PollResult) -> tuple[str, Lsn | None] | None:
    """Return the candidate's state and replay LSN, or None outside a promotion."""
    state = poll.cluster_state
    if state is None or state.phase is not EpochPhase.PROMOTING or state.candidate is None:
        return None
    peer = poll.peers.get(state.candidate.node)
    if peer is None or peer.report is None:
        return (poll.server.status, poll.server.replay_lsn)
    return (peer.report.observed_state, peer.report.replay_lsn)


def _check_cluster_state(poll: PollResult, newest: ClusterStateVersion) -> ClusterStateProblem | None:
    """Return why the cluster state cannot be trusted, if so. ``newest`` is the highest version accepted so far."""
    persistent_state = poll.persistent_state
    cluster_state = poll.cluster_state
    if poll.unreadable:
        return ClusterStateProblem.UNREADABLE
    if cluster_state is None:
        if poll.bootstrapping:
            return None
        if persistent_state is not None and persistent_state.epoch > 0:
            return ClusterStateProblem.MISSING
        return ClusterStateProblem.UNKNOWN_DATA_DIRECTORY if poll.system_identifier is not None else None
    if persistent_state is not None and persistent_state.cluster_id != cluster_state.cluster_id:
        return ClusterStateProblem.FOREIGN
    if poll.system_identifier is not None and poll.system_identifier != cluster_state.system_identifier:
        return ClusterStateProblem.SYSTEM_ID_MISMATCH
    if persistent_state is not None and persistent_state.epoch > cluster_state.epoch:
        return ClusterStateProblem.OLDER_THAN_PROMISED_EPOCH
    persisted = (persistent_state.epoch, persistent_state.generation) if persistent_state is not None else newest
    return ClusterStateProblem.OLDER_THAN_SEEN if cluster_state.version < max(newest, persisted) else None
