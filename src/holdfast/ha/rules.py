"""The rules of the leadership table: what each is for, and what it asks for. Which one applies is in `leadership`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from holdfast.ha.actions import (
    Action,
    ApplyPostgresQuorum,
    CancelSwitchover,
    Clone,
    CommitConfiguration,
    CreateClusterState,
    Detach,
    Follow,
    Initialize,
    JoinElection,
    KillPostgres,
    OpenSwitchoverEpoch,
    PersistPromisedEpoch,
    PersistStateVersion,
    PollPeers,
    Promote,
    RaiseAlarm,
    ReadEndOfWal,
    Rewind,
    StartPostgres,
    StopForSwitchover,
    StopPostgres,
    WriteBarrier,
)
from holdfast.ha.durability import compute_num_sync
from holdfast.ha.observation import Observation
from holdfast.ha.quorum import has_enough_participants
from holdfast.ha.read_fencing import have_old_read_leases_expired
from holdfast.model.cluster_state import ClusterState, EpochPhase, Member, Quorum
from holdfast.model.errors import ProtocolViolationError
from holdfast.model.lsn import is_on_history
from holdfast.model.node_report import NodeReport
from holdfast.model.server_view import ServerStatus


@dataclass(frozen=True, slots=True)
class NodeRule:
    """One row of the table: a stable id, what it is for, the actions it asks for, and where they may take the epoch."""

    id: str
    description: str
    build_actions: Callable[[Observation], tuple[Action, ...]]
    next_phase: EpochPhase | None = None


def _require_cluster_state(o: Observation) -> ClusterState:
    if o.cluster_state is None:
        raise ProtocolViolationError("a rule that needs the register fired without one")
    return o.cluster_state


def _require_leader(o: Observation) -> Member:
    if o.leader_or_candidate is None:
        raise ProtocolViolationError("a rule that follows fired while nobody leads")
    return o.leader_or_candidate


def _promise_epoch(o: Observation) -> tuple[Action, ...]:
    epoch = _require_cluster_state(o).epoch
    return (PersistPromisedEpoch(epoch),) if o.promised_epoch < epoch else ()


def _is_leader_change_recent(o: Observation) -> bool:
    """Whether clients are only just going on with a new leader: what nobody waits for would take from them."""
    return o.last_failover_ms is not None and o.now_ms - o.last_failover_ms < o.timeouts.heartbeat_interval_ms


def _persist_state_version(o: Observation) -> tuple[Action, ...]:
    """Once it is quiet: nobody waits for this write, and until it is done the running agent remembers by itself."""
    cluster_state = _require_cluster_state(o)
    is_quiet = (
        cluster_state.phase is EpochPhase.SERVING
        and cluster_state.switchover_target is None
        and not _is_leader_change_recent(o)
    )
    return (
        (PersistStateVersion(cluster_state.version),)
        if o.persisted_version < cluster_state.version and is_quiet
        else ()
    )


def expected_quorum(o: Observation) -> Quorum | None:
    """The quorum that this candidate is to commit, or None if too few could confirm a commit."""
    streaming = frozenset(r.member for r in o.server.replicas if r.state == "streaming")
    return None if o.member is None else planned_quorum(o, _require_cluster_state(o), o.member, streaming)


def planned_quorum(
    o: Observation, cluster_state: ClusterState, candidate: Member, streaming: frozenset[Member]
) -> Quorum | None:
    """What a candidate is to commit, given who streams from it; None if too few could confirm a commit.

    Everybody promotable who joined the epoch and can follow, and every such voter that streams log of the epoch.
    """
    leader_history = o.get_leader_history()
    joined = {
        r.member
        for r in o.participants
        if leader_history is not None and r.member != candidate and is_on_history(r.position, *leader_history)
    }
    followers = {m for m in streaming if m.node in cluster_state.voters and o.has_wal_of_epoch(m)}
    by_node = {
        m.node: m for m in (*sorted(joined), *sorted(followers))
    }  # a directory made anew replaces the one that joined
    members = frozenset(m for m in by_node.values() if m.node != candidate.node and o.policy.is_promotable(m.node))
    num_sync = compute_num_sync(o.policy, len(members))
    return None if num_sync is None else Quorum(members, num_sync)


def _poll_again(o: Observation) -> tuple[Action, ...]:
    """Each answer wakes the agent: without a pause it would ask as fast as the network allows."""
    polled_ms = max((p.polled_ms or 0 for p in o.peers.values()), default=0)
    return (PollPeers(),) if o.now_ms - polled_ms >= o.timeouts.busy_loop_interval_ms else ()


def _wait_for_quorum(o: Observation) -> tuple[Action, ...]:
    """Who streams and has not joined confirms nothing before it has said that its log fits: ask it."""
    cluster_state = _require_cluster_state(o)
    joined = {r.member for r in o.participants}
    streaming = {
        r.member for r in o.server.replicas if r.state == "streaming" and r.member.node in cluster_state.voters
    }
    return _poll_again(o) if any(not o.has_wal_of_epoch(m) for m in streaming - joined) else ()


def _commit_configuration(o: Observation) -> tuple[Action, ...]:
    quorum = expected_quorum(o)
    if quorum is None:
        raise ProtocolViolationError("a barrier was passed without a quorum")
    can_commit = _is_old_leader_deposed(o) and have_old_read_leases_expired(o, _require_cluster_state(o))
    return (CommitConfiguration(quorum),) if can_commit else _poll_again(o)


def _restart(o: Observation) -> tuple[Action, ...]:
    grace_ms = o.timeouts.leader_restart_grace_ms if o.seen_alive else 0
    if o.stopped_ms is not None and o.now_ms - o.stopped_ms < grace_ms:
        return ()
    return (StartPostgres(standby=False),)


def _start_candidate(o: Observation) -> tuple[Action, ...]:
    promoted_before = (
        o.stopped_end_of_wal is not None and o.stopped_end_of_wal.timeline == _require_cluster_state(o).epoch
    )
    return (StartPostgres(standby=not promoted_before),)


def _promote(o: Observation) -> tuple[Action, ...]:
    cluster_state, position = _require_cluster_state(o), o.server.position
    if position is not None and position.timeline >= cluster_state.epoch:
        return (
            StopPostgres(immediate=False),
        )  # it was promoted before and came back as a standby: start it as what it is
    return (*_promise_epoch(o), Promote(cluster_state.epoch))


def _promote_switchover_target(o: Observation) -> tuple[Action, ...]:
    """Nobody can send it log any more: what recruits do to be sure of that has been done by the one that stopped."""
    return _promote(o) if _require_cluster_state(o).is_switchover_promotion else (Detach(),)


def _is_old_leader_deposed(o: Observation) -> bool:
    """Whether the former leader can lead no more: it, or enough of its quorum, has promised the epoch.

    Where the candidate was chosen among recruits they had done so before.
    """
    cluster_state = _require_cluster_state(o)
    promised = {
        p.report.member
        for p in o.peers.values()
        if p.report is not None and p.report.member is not None and p.report.promised_epoch >= cluster_state.epoch
    }
    own = {o.member} if o.member is not None else set()
    return not cluster_state.is_switchover_promotion or has_enough_participants(cluster_state.committed, promised | own)


def _write_barrier(o: Observation) -> tuple[Action, ...]:
    cluster_state, position = _require_cluster_state(o), o.server.position
    if position is not None and position.timeline != cluster_state.epoch:
        return (
            StopPostgres(immediate=True),
        )  # promoted for an epoch that was replaced meanwhile: begin anew, as a standby
    return (WriteBarrier(cluster_state.epoch), PollPeers())


def has_all_wal(o: Observation, successor: NodeReport) -> bool:
    """Whether a node has all of the log of this stopped leader, the shutdown checkpoint included."""
    position, end = successor.position, o.stopped_end_of_wal
    if position is None or end is None:
        return False
    return position.timeline == end.timeline and position.lsn >= end.lsn


def _complete_switchover(o: Observation) -> tuple[Action, ...]:
    target = o.peers.get(_require_cluster_state(o).switchover_target or "")
    report = target.report if target is not None else None
    if report is not None and report.member is not None and has_all_wal(o, report):
        return (OpenSwitchoverEpoch(report.member),)
    if o.now_ms - (o.stopped_ms or o.now_ms) > o.timeouts.switchover_drain_timeout_ms:
        # Given up only once it runs again: until then the voters know that it was stopped on purpose.
        return (StartPostgres(standby=False),)
    return (PollPeers(),)


def _clone(o: Observation) -> tuple[Action, ...]:
    cluster_state = _require_cluster_state(o)
    promoting_ms = o.now_ms - o.phase_since_ms if cluster_state.phase is EpochPhase.PROMOTING else None
    if (
        promoting_ms is not None
        and cluster_state.committed.quorum.members
        and promoting_ms < o.timeouts.election_timeout_ms
    ):
        return ()  # the failover comes first, unless it waits for just this copy
    source = o.peers.get(_require_leader(o).node)
    if source is None or source.report is None or source.report.status is not ServerStatus.PRIMARY:
        return ()
    return (*_promise_epoch(o), Clone(_require_leader(o)))


def _kill_unresponsive(o: Observation) -> tuple[Action, ...]:
    return (KillPostgres(), *_promise_epoch(o))


def _kill_after_timeout(o: Observation) -> tuple[Action, ...]:
    if o.unresponsive_since_ms is None or o.now_ms - o.unresponsive_since_ms < max(
        o.timeouts.hang_timeout_ms, o.max_unresponsive_ms
    ):
        return ()
    return _kill_unresponsive(o)


def _start_following(o: Observation) -> tuple[Action, ...]:
    """Who has handed over is in no hurry if others can confirm the barrier, and nobody is when they have done so."""
    cluster_state = _require_cluster_state(o)
    if cluster_state.phase is EpochPhase.SERVING and _is_leader_change_recent(o):
        return _promise_epoch(o)
    if cluster_state.is_switchover_promotion and o.member == cluster_state.committed.leader:
        others = cluster_state.committed.quorum.members - {cluster_state.candidate}
        grace_ms = 2 * o.timeouts.election_grace_ms
        if len(others) >= max(1, cluster_state.committed.quorum.num_sync) and o.now_ms - o.phase_since_ms < grace_ms:
            return _promise_epoch(o)
    return (*_promise_epoch(o), StartPostgres(standby=True))


def _rejoin(o: Observation) -> tuple[Action, ...]:
    source = _require_leader(o)
    if o.needs_reinit:
        return (*_promise_epoch(o), Clone(source))
    return (*_promise_epoch(o), StartPostgres(standby=True) if o.is_on_leader_history() else Rewind(source))


def _stop_unusable(o: Observation) -> tuple[Action, ...]:
    """Stop cleanly, unless the server may be a primary beside another one."""
    is_standby = o.server.status in (ServerStatus.STANDBY, ServerStatus.STARTING)
    return (StopPostgres(immediate=not is_standby and _require_cluster_state(o).leader != o.member),)


def _no_action(o: Observation) -> tuple[Action, ...]:
    return ()


def _raise_alarm(o: Observation) -> tuple[Action, ...]:
    alarm = RaiseAlarm(o.state_problem.description if o.state_problem else "the register is not to be obeyed")
    is_wal_end_unknown = o.server.status is ServerStatus.STOPPED and o.stopped_end_of_wal is None
    return (alarm, ReadEndOfWal()) if is_wal_end_unknown else (alarm,)  # whoever recovers the register has to know


def _join(o: Observation) -> tuple[Action, ...]:
    return (*_promise_epoch(o), Detach(), JoinElection(_require_cluster_state(o).epoch))


def _join_stopped(o: Observation) -> tuple[Action, ...]:
    return (*_promise_epoch(o), JoinElection(_require_cluster_state(o).epoch))


_ALL = (
    NodeRule("bootstrap.initdb", "make the first data directory", lambda o: (Initialize(),)),
    NodeRule(
        "bootstrap.cluster-state",
        "create the register: epoch 1, promoting this node",
        lambda o: (CreateClusterState(),),
        EpochPhase.PROMOTING,
    ),
    NodeRule("wait.cluster-state", "a new node waits for a cluster to be created", _no_action),
    NodeRule(
        "alarm.raise",
        "a register that must not be obeyed: touch nothing, tell people",
        _raise_alarm,
    ),
    NodeRule("wait.busy", "something is under way that must end first", _no_action),
    NodeRule("wait.evidence", "not enough is known yet", _no_action),
    NodeRule("wal.read-end", "read where the log of the stopped directory ends", lambda o: (ReadEndOfWal(),)),
    NodeRule("election.no-data", "a node without data has nothing to offer an epoch", _no_action),
    NodeRule(
        "election.promise-first",
        "promise, so that the old leader is never followed again; then look at the log",
        lambda o: (*_promise_epoch(o), ReadEndOfWal()),
    ),
    NodeRule("election.detach", "promise, stop following, prove it, and only then report the position", _join),
    NodeRule("election.stopped", "a stopped directory streams from nobody: promise and report", _join_stopped),
    NodeRule(
        "election.fence",
        "the old leader joins by stopping at once",
        lambda o: (StopPostgres(immediate=True), *_promise_epoch(o)),
    ),
    NodeRule(
        "election.unresponsive",
        "what does not answer is killed: only then is its log known to stand still",
        _kill_unresponsive,
    ),
    NodeRule("election.wait", "joined; the choice is another's", _no_action),
    NodeRule("election.detach-again", "joined, and yet it follows somebody: stop that", lambda o: (Detach(),)),
    NodeRule("promote.start", "the candidate stopped: start it as what it was", _start_candidate),
    NodeRule("promote.promote", "leave recovery on the timeline of the epoch, closed by the barrier", _promote),
    NodeRule(
        "promote.switchover-target",
        "the same, with all of the log of a leader that has stopped for it",
        _promote_switchover_target,
    ),
    NodeRule(
        "barrier.write",
        "write the epoch's record, on its timeline only; meanwhile ask whether the old leader is stopped",
        _write_barrier,
    ),
    NodeRule("barrier.wait", "wait until the quorum has flushed the record", _wait_for_quorum),
    NodeRule(
        "barrier.commit",
        "the record is on the quorum, and nobody reads from the old leader: commit the new configuration",
        _commit_configuration,
        EpochPhase.SERVING,
    ),
    NodeRule("promote.unresponsive", "the candidate does not answer: the phase's time-out decides", _no_action),
    NodeRule("follow.start", "start as a standby of nobody, unless that would hold a switchover up", _start_following),
    NodeRule(
        "follow.attach",
        "stream from the one that the register names",
        lambda o: (*_promise_epoch(o), Follow(_require_leader(o))),
    ),
    NodeRule("follow.steady", "streams from the one that the register names", _persist_state_version),
    NodeRule(
        "follow.fence",
        "another leads: stop being a primary, at once",
        lambda o: (StopPostgres(immediate=True), *_promise_epoch(o)),
    ),
    NodeRule("follow.clone", "copy the leader's data", _clone),
    NodeRule("follow.unresponsive", "a server that no longer answers is killed and started again", _kill_after_timeout),
    NodeRule("serve.restart", "the leader's server died: others take over, or it restarts, closed", _restart),
    NodeRule(
        "serve.write-barrier",
        "after a start, write a marker",
        lambda o: (WriteBarrier(_require_cluster_state(o).epoch),),
    ),
    NodeRule("serve.wait", "closed until the marker is on the committed quorum", _no_action),
    NodeRule(
        "serve.enable-writes",
        "the configuration is committed and the marker on its quorum: acknowledge",
        lambda o: (ApplyPostgresQuorum(_require_cluster_state(o).committed.quorum),),
    ),
    NodeRule("serve.steady", "leads", _persist_state_version),
    NodeRule("serve.unresponsive", "the leader's server does not answer: the observers' verdict decides", _no_action),
    NodeRule("lease.await", "commits would be local: opens only with the lease", _no_action),
    NodeRule(
        "lease.lost",
        "acknowledges alone and holds no lease any more: killed before anybody else may take over",
        lambda o: (KillPostgres(),),
    ),
    NodeRule(
        "lease.grant-wait", "has promised a leader cut off from the store to join no epoch for a moment", _no_action
    ),
    NodeRule("pause.observe", "paused by policy: look on, touch nothing", _no_action),
    NodeRule("switchover.stop", "drain, then stop fast while the target streams", lambda o: (StopForSwitchover(),)),
    NodeRule(
        "switchover.open-epoch",
        "open the epoch and name the target its candidate, once it has the shutdown checkpoint; else go on",
        _complete_switchover,
        EpochPhase.PROMOTING,
    ),
    NodeRule("switchover.cancel", "the hand-over cannot go on: lead again", lambda o: (CancelSwitchover(),)),
    NodeRule("rejoin.wait", "the log goes beyond the fork; wait until nobody counts on this directory", _no_action),
    NodeRule(
        "rejoin.stop",
        "the log goes beyond the fork: stop before it is taken back",
        lambda o: (*_promise_epoch(o), StopPostgres(immediate=False)),
    ),
    NodeRule("rejoin.rewind", "take the log beyond the fork back; clone what a rewind did not mend", _rejoin),
    NodeRule("external.stop", "stop a server that runs in the wrong role or with unusable parameters", _stop_unusable),
    NodeRule("external.abstain", "a standby that was promoted outside Holdfast takes no part in elections", _no_action),
)

NODE_RULES = {rule.id: rule for rule in _ALL}
