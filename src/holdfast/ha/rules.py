"""Rules for a single node and their actions. `state_table` selects the rule that applies.

Start with the list of rules at the end of the module. A rule returns the next actions only, and none while it has to
wait. In a failover, the rules apply in this order:

1. ``election.*``: each node stores the new epoch, stops streaming or stops its primary, and publishes its end of WAL.
2. ``promote.*``: the candidate leaves recovery with the barrier set, while the others follow it (``follow.*``).
3. ``barrier.*``: it writes a record, waits until its quorum has flushed that, and records itself as the primary.
4. ``serve.enable-writes``: it replaces the barrier with the quorum, and commits are acknowledged again.
5. ``rejoin.*``: a node whose WAL has diverged is rewound or cloned.
"""

from collections.abc import Callable
from dataclasses import dataclass

from holdfast.core.model.cluster_state import ClusterState, EpochPhase, Member, Quorum
from holdfast.core.model.errors import ProtocolViolationError
from holdfast.core.model.lsn import is_on_history
from holdfast.core.model.node_report import NodeReport
from holdfast.core.model.server_view import ServerStatus, Upstream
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
    RejectWal,
    Rewind,
    StartPostgres,
    StopForRepair,
    StopForSwitchover,
    StopPostgres,
    WriteBarrier,
)
from holdfast.ha.durability import compute_num_sync
from holdfast.ha.observation import FENCING_PROBLEMS, Observation
from holdfast.ha.quorum import has_enough_participants
from holdfast.ha.read_fencing import have_old_read_leases_expired
from holdfast.ha.region import (
    build_demotion,
    build_remote_upstream,
    find_remote_primary,
    get_following_relay,
)
from holdfast.ha.zones import ZoneRule


@dataclass(frozen=True, slots=True)
class NodeRule:
    """A rule with a stable id; ``next_phase`` is the phase to which its actions may move the epoch."""

    id: str
    description: str
    build_actions: Callable[[Observation], tuple[Action, ...]]
    next_phase: EpochPhase | None = None


def _require_cluster_state(o: Observation) -> ClusterState:
    if o.cluster_state is None:
        raise ProtocolViolationError("a rule that needs the cluster state fired without one")
    return o.cluster_state


def _require_leader(o: Observation) -> Member:
    if o.leader_or_candidate is None:
        raise ProtocolViolationError("a standby rule fired without a primary or candidate")
    return o.leader_or_candidate


def _promise_epoch(o: Observation) -> tuple[Action, ...]:
    """Store the present epoch unless that has been done. The node then never follows an earlier primary again."""
    epoch = _require_cluster_state(o).epoch
    return (PersistPromisedEpoch(epoch),) if o.promised_epoch < epoch else ()


def _is_leader_change_recent(o: Observation) -> bool:
    """Return whether clients are just resuming on a new primary, so that optional work should wait."""
    return o.last_failover_ms is not None and o.now_ms - o.last_failover_ms < o.timeouts.heartbeat_interval_ms


def _persist_state_version(o: Observation) -> tuple[Action, ...]:
    """Defer this write until the cluster is stable; the running agent keeps the version in memory."""
    state = _require_cluster_state(o)
    is_quiet = state.phase is EpochPhase.SERVING and state.switchover_target is None and not _is_leader_change_recent(o)
    is_due = o.persisted_version < state.version and (is_quiet or state.phase is EpochPhase.STANDBY)
    return (PersistStateVersion(state.version),) if is_due and o.cluster_id is not None else ()


def expected_quorum(o: Observation) -> Quorum | None:
    """Return `planned_quorum` for this node as the candidate."""
    streaming = frozenset(r.member for r in o.server.replicas if r.state == "streaming")
    return None if o.member is None else planned_quorum(o, _require_cluster_state(o), o.member, streaming)


def planned_quorum(
    o: Observation, state: ClusterState, candidate: Member, streaming: frozenset[Member]
) -> Quorum | None:
    """Return the quorum for a candidate to commit, or None if too few standbys could confirm a commit.

    It has the promotable participants that have not diverged, and the promotable voters that stream WAL of this epoch,
    as far as their zones allow.
    """
    leader_history = o.get_leader_history()
    joined = {
        r.member
        for r in o.participants
        if leader_history is not None and r.member != candidate and is_on_history(r.position, *leader_history)
    }
    followers = {m for m in streaming if m.node in state.voters and o.has_wal_of_epoch(m)}
    # A new data directory replaces the one with which its node joined.
    by_node = {m.node: m for m in (*sorted(joined), *sorted(followers))}
    promotable = (m for m in by_node.values() if m.node != candidate.node and o.policy.is_promotable(m.node))
    members = ZoneRule(o.policy, state.data_nodes).select(candidate.node, promotable)
    if state.may_serve_alone and candidate == state.committed.leader:
        return Quorum(members, 0)  # the primary raises it once a standby has caught up
    num_sync = compute_num_sync(o.policy, len(members))
    return None if num_sync is None else Quorum(members, num_sync)


def _poll_again(o: Observation) -> tuple[Action, ...]:
    """Poll at a limited rate, because every response wakes the HA loop."""
    polled_ms = max((p.polled_ms or 0 for p in o.peers.values()), default=0)
    return (PollPeers(),) if o.now_ms - polled_ms >= o.timeouts.busy_loop_interval_ms else ()


def _wait_for_quorum(o: Observation) -> tuple[Action, ...]:
    """Poll streaming standbys that did not join; they count only after reporting WAL of this epoch."""
    state = _require_cluster_state(o)
    joined = {r.member for r in o.participants}
    streaming = {r.member for r in o.server.replicas if r.state == "streaming" and r.member.node in state.voters}
    return _poll_again(o) if any(not o.has_wal_of_epoch(m) for m in streaming - joined) else ()


def _commit_configuration(o: Observation) -> tuple[Action, ...]:
    """Record the candidate as the primary, once the former one can neither commit nor serve reads through a proxy."""
    quorum = expected_quorum(o)
    if quorum is None:
        raise ProtocolViolationError("a barrier was passed without a quorum")
    can_commit = _is_old_leader_deposed(o) and have_old_read_leases_expired(o, _require_cluster_state(o))
    return (CommitConfiguration(quorum),) if can_commit else _poll_again(o)


def _restart(o: Observation) -> tuple[Action, ...]:
    """Start the stopped primary again, after a delay in which the voters may open an election instead."""
    grace_ms = o.timeouts.leader_restart_grace_ms if o.seen_alive else 0
    if not o.seen_alive and _require_cluster_state(o).has_sole_copy:
        # Members that this disk predates need one poll to fail, and one more to announce themselves (`ha.growth`).
        grace_ms = 2 * (o.timeouts.heartbeat_interval_ms + o.timeouts.peer_timeout_ms)
    if o.stopped_ms is not None and o.now_ms - o.stopped_ms < grace_ms:
        return ()
    return _start_primary(o)


def _start_primary(o: Observation) -> tuple[Action, ...]:
    """Start in the current epoch, which is not promised yet if a major upgrade has opened it."""
    return (*_promise_epoch(o), StartPostgres(standby=False))


def _start_candidate(o: Observation) -> tuple[Action, ...]:
    promoted_before = (
        o.stopped_end_of_wal is not None and o.stopped_end_of_wal.timeline == _require_cluster_state(o).epoch
    )
    return (StartPostgres(standby=not promoted_before),)


def _promote(o: Observation) -> tuple[Action, ...]:
    state = _require_cluster_state(o)
    position = o.server.position
    if position is not None and position.timeline >= state.epoch and not o.server.is_promoting:
        # It was promoted earlier but restarted as a standby; restart it as a primary.
        return (StopPostgres(immediate=False),)
    return (*_promise_epoch(o), Promote(state.epoch))


def _promote_switchover_target(o: Observation) -> tuple[Action, ...]:
    """Promote without detaching if the former primary stopped for a switchover and so can send no more WAL."""
    return _promote(o) if _require_cluster_state(o).is_switchover_promotion else (Detach(),)


def _is_old_leader_deposed(o: Observation) -> bool:
    """Return whether the former primary, or enough of its quorum, has promised the epoch. An election implies this."""
    state = _require_cluster_state(o)
    promised = {
        p.report.member
        for p in o.peers.values()
        if p.report is not None and p.report.member is not None and p.report.promised_epoch >= state.epoch
    }
    own = {o.member} if o.member is not None else set()
    return not state.is_switchover_promotion or has_enough_participants(state.committed, promised | own)


def _write_barrier(o: Observation) -> tuple[Action, ...]:
    state = _require_cluster_state(o)
    position = o.server.position
    if position is not None and position.timeline != state.epoch:
        # It was promoted for an epoch that has been replaced, and must restart as a standby.
        return (StopPostgres(immediate=True),)
    return (WriteBarrier(state.epoch), PollPeers())


def has_all_wal(o: Observation, successor: NodeReport) -> bool:
    """Return whether a node has all WAL of this stopped primary, including the shutdown checkpoint."""
    position = successor.position
    end = o.stopped_end_of_wal
    if position is None or end is None:
        return False
    return position.timeline == end.timeline and position.lsn >= end.lsn


def _complete_switchover(o: Observation) -> tuple[Action, ...]:
    """Name the target once it has all WAL of this stopped primary. If that takes too long, start the primary again."""
    state = _require_cluster_state(o)
    if not o.may_demote:
        return _start_primary(o)
    if state.is_region_switchover and (demotion := build_demotion(o, state)) is not None:
        return (demotion,)
    if state.switchover_target == o.node and not state.is_region_switchover:  # a planned restart
        return _start_primary(o)
    target = o.peers.get(state.switchover_target or "")
    report = target.report if target is not None else None
    # An unverified target is not promoted. It needs this agent's report, and the agent may exit after the switchover.
    successor = report if report is not None and report.is_wal_verified else None
    if successor is not None and successor.member is not None and has_all_wal(o, successor):
        return (OpenSwitchoverEpoch(successor.member),)
    if o.now_ms - (o.stopped_ms or o.now_ms) > o.timeouts.switchover_drain_timeout_ms:
        # Restart before cancelling, so that the voters do not take the stopped server for a failure.
        return (StartPostgres(standby=False),)
    return (PollPeers(),)


def _clone(o: Observation) -> tuple[Action, ...]:
    state = _require_cluster_state(o)
    promoting_ms = o.now_ms - o.phase_since_ms if state.phase is EpochPhase.PROMOTING else None
    if promoting_ms is not None and state.committed.quorum.members and promoting_ms < o.timeouts.election_timeout_ms:
        return ()  # delay the clone during a failover, unless the failover needs it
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
    """Start as a standby, after a short delay if the start would slow a switchover or the clients' resumption."""
    state = _require_cluster_state(o)
    if state.phase is EpochPhase.SERVING and _is_leader_change_recent(o):
        return _promise_epoch(o)
    if state.is_switchover_promotion and o.member == state.committed.leader:
        target = _require_leader(o)
        others = ZoneRule(o.policy, state.data_nodes).select(target.node, state.committed.quorum.members - {target})
        grace_ms = 2 * o.timeouts.election_grace_ms
        if len(others) >= max(1, state.committed.quorum.num_sync) and o.now_ms - o.phase_since_ms < grace_ms:
            return _promise_epoch(o)
    return (*_promise_epoch(o), StartPostgres(standby=True))


def _rejoin(o: Observation) -> tuple[Action, ...]:
    return (*_promise_epoch(o), Rewind(_require_leader(o)))


def _stop_for_repair(o: Observation) -> tuple[Action, ...]:
    """Stop the server. A clean shutdown of a standby would overwrite the pages that a capture keeps."""
    return (StopForRepair() if o.leader_or_candidate == o.member else StopPostgres(immediate=True),)


def _stop_unusable(o: Observation) -> tuple[Action, ...]:
    """Stop cleanly, unless the server may be a primary beside another one."""
    is_standby = o.server.status in (ServerStatus.STANDBY, ServerStatus.STARTING)
    return (StopPostgres(immediate=not is_standby and _require_cluster_state(o).leader != o.member),)


def _stop_retired(o: Observation) -> tuple[Action, ...]:
    """Stop the server. A standby first gives the proxies time to move their sessions."""
    is_standby = o.server.status is ServerStatus.STANDBY
    if is_standby and o.now_ms - (o.retiring_since_ms or 0) < o.timeouts.switchover_drain_timeout_ms:
        return ()
    # A clean shutdown would overwrite the row versions that a capture keeps.
    return (StopPostgres(immediate=not (is_standby and o.is_outside_cluster)),)


def find_clone_source(o: Observation, state: ClusterState) -> Member | Upstream | None:
    """Return the server to copy. In a standby region, only the relay copies data from the other region."""
    if state.relay is None:
        return o.leader_or_candidate
    if state.relay != o.node:
        return o.upstream if get_following_relay(o, state) is not None else None
    primary = find_remote_primary(state.region, o.remote)
    return build_remote_upstream(state.region, primary) if state.region and primary else None


def _clone_in_region(o: Observation) -> tuple[Action, ...]:
    source = find_clone_source(o, _require_cluster_state(o))
    return () if source is None else (Clone(source),)


def _attach_in_region(o: Observation) -> tuple[Action, ...]:
    if o.upstream is not None:
        return (Follow(o.upstream),)
    return _persist_state_version(o) if o.server.upstream_host is None else (Detach(),)


def _rejoin_region(o: Observation) -> tuple[Action, ...]:
    """Rewind to the other region's primary; pg_rewind cannot use a standby as its source."""
    region = _require_cluster_state(o).region
    primary = find_remote_primary(region, o.remote)
    return (Rewind(build_remote_upstream(region, primary)),) if region and primary else ()


def _wait_in_region(o: Observation) -> tuple[Action, ...]:
    return _persist_state_version(o) if o.cluster_state is not None and o.state_problem is None else _raise_alarm(o)


def _observe_paused(o: Observation) -> tuple[Action, ...]:
    """Store a pairing even now, so that a rebuilt cluster state has it."""
    return () if o.region is None else _persist_state_version(o)


def _wait_for_upgrade(o: Observation) -> tuple[Action, ...]:
    """Store the version of the upgrade's state, so that an earlier one is never taken for its abandonment."""
    state = _require_cluster_state(o)
    return (PersistStateVersion(state.version),) if state.is_converting and o.persisted_version < state.version else ()


def _reinit(o: Observation) -> tuple[Action, ...]:
    """Clone the upstream. The capture needs the end of WAL, which a damaged data directory may never yield."""
    if o.stopped_end_of_wal is None and o.now_ms - (o.stopped_ms or o.now_ms) < o.timeouts.rejoin_timeout_ms:
        return (ReadEndOfWal(),)
    return _clone_in_region(o) if _require_cluster_state(o).relay else (*_promise_epoch(o), Clone(_require_leader(o)))


def _read_end_for_repair(o: Observation) -> tuple[Action, ...]:
    """Read the end of WAL. WAL that cannot be read is discarded only if it is known to have come from this primary."""
    return _reinit(o) if o.has_followed_leader else (ReadEndOfWal(),)


def _no_action(o: Observation) -> tuple[Action, ...]:
    return ()


def _raise_alarm(o: Observation) -> tuple[Action, ...]:
    """Report the invalid cluster state. Stop the server only if it may be a primary beside another one."""
    alarm = RaiseAlarm(o.state_problem.description if o.state_problem else "the cluster state is not valid")
    may_be_primary = o.server.status in (ServerStatus.PRIMARY, ServerStatus.UNRESPONSIVE)
    if o.state_problem in FENCING_PROBLEMS and may_be_primary:
        return (StopPostgres(immediate=True), alarm)
    is_wal_end_unknown = o.server.status is ServerStatus.STOPPED and o.stopped_end_of_wal is None
    return (
        (alarm, ReadEndOfWal()) if is_wal_end_unknown else (alarm,)
    )  # `holdfast cluster dcs rebuild` needs the end of WAL


def _join(o: Observation) -> tuple[Action, ...]:
    return (*_promise_epoch(o), Detach(), JoinElection(_require_cluster_state(o).epoch))


def _join_stopped(o: Observation) -> tuple[Action, ...]:
    return (*_promise_epoch(o), JoinElection(_require_cluster_state(o).epoch))


_ALL = (
    NodeRule("bootstrap.initdb", "create the first data directory", lambda o: (Initialize(),)),
    NodeRule(
        "bootstrap.cluster-state",
        "create the cluster state with this node as the candidate of the first epoch",
        lambda o: (CreateClusterState(),),
        EpochPhase.PROMOTING,
    ),
    NodeRule("wait.cluster-state", "wait for the cluster to be created", _no_action),
    NodeRule(
        "alarm.raise", "the cluster state is not valid: raise an alarm; stop only a superseded primary", _raise_alarm
    ),
    NodeRule("wait.busy", "wait for the running operation to finish", _no_action),
    NodeRule("wait.evidence", "wait until it is known whether the local WAL has diverged", _no_action),
    NodeRule("wal.read-end", "read the end of WAL of the stopped server", lambda o: (ReadEndOfWal(),)),
    NodeRule("election.no-data", "a node without data does not join the election", _no_action),
    NodeRule(
        "election.promise-first",
        "promise the epoch, which rules out following the old primary, then read the end of WAL",
        lambda o: (*_promise_epoch(o), ReadEndOfWal()),
    ),
    NodeRule("election.detach", "promise the epoch, stop streaming, then publish the end of WAL", _join),
    NodeRule("election.stopped", "promise the epoch and publish the stopped server's end of WAL", _join_stopped),
    NodeRule(
        "election.fence",
        "stop the old primary immediately, then promise the epoch",
        lambda o: (StopPostgres(immediate=True), *_promise_epoch(o)),
    ),
    NodeRule("election.unresponsive", "kill an unresponsive server so that its WAL cannot advance", _kill_unresponsive),
    NodeRule("election.wait", "wait for a candidate to be chosen", _no_action),
    NodeRule("election.detach-again", "stop streaming from an upstream that is not allowed", lambda o: (Detach(),)),
    NodeRule("promote.start", "restart the stopped candidate in its previous role", _start_candidate),
    NodeRule("promote.promote", "promote to the epoch's timeline, with the barrier blocking commits", _promote),
    NodeRule("promote.switchover-target", "promote the target of a switchover", _promote_switchover_target),
    NodeRule("barrier.write", "write the barrier record and check whether the old primary has stopped", _write_barrier),
    NodeRule("barrier.wait", "wait until the quorum has flushed the barrier record", _wait_for_quorum),
    NodeRule(
        "barrier.commit",
        "record the new primary in the cluster state once no proxy can read from the old one",
        _commit_configuration,
        EpochPhase.SERVING,
    ),
    NodeRule("promote.unresponsive", "the candidate does not respond: wait for the promotion timeout", _no_action),
    NodeRule("follow.start", "start as a standby, unless that would delay a switchover", _start_following),
    NodeRule("follow.attach", "stream from the primary", lambda o: (*_promise_epoch(o), Follow(_require_leader(o)))),
    NodeRule("follow.steady", "continue streaming from the primary", _persist_state_version),
    NodeRule(
        "follow.fence",
        "another node is the primary: stop this one immediately",
        lambda o: (StopPostgres(immediate=True), *_promise_epoch(o)),
    ),
    NodeRule("follow.clone", "take a base backup of the primary", _clone),
    NodeRule("follow.unresponsive", "kill and restart an unresponsive standby", _kill_after_timeout),
    NodeRule(
        "serve.restart", "restart the crashed primary with the barrier set, unless a standby takes over", _restart
    ),
    NodeRule(
        "serve.write-barrier",
        "write a barrier record after a restart",
        lambda o: (WriteBarrier(_require_cluster_state(o).epoch),),
    ),
    NodeRule("serve.wait", "block commits until the quorum has flushed the barrier record", _no_action),
    NodeRule(
        "serve.enable-writes",
        "replace the barrier with the quorum, which enables commits",
        lambda o: (ApplyPostgresQuorum(_require_cluster_state(o).committed.quorum),),
    ),
    NodeRule("serve.steady", "continue as the primary", _persist_state_version),
    NodeRule("serve.unresponsive", "the primary does not respond: leave the decision to the voters", _no_action),
    NodeRule("verify.wait", "do not lead until the local WAL has been compared with that of other nodes", _no_action),
    NodeRule("verify.reject", "the primary has lost WAL: stop it, to be cloned", lambda o: (RejectWal(),)),
    NodeRule("lease.await", "wait for the lease before enabling asynchronous commits", _no_action),
    NodeRule("lease.lost", "kill an asynchronous primary whose lease is expiring", lambda o: (KillPostgres(),)),
    NodeRule("lease.grant-wait", "join no election until the lease granted to the primary expires", _no_action),
    NodeRule("pause.observe", "the cluster is paused: change nothing", _observe_paused),
    NodeRule("switchover.stop", "drain transactions, then shut down the primary", lambda o: (StopForSwitchover(),)),
    NodeRule(
        "switchover.open-epoch",
        "switch over to the target or the other region once the WAL is replicated; on timeout, restart the primary",
        _complete_switchover,
        EpochPhase.PROMOTING,
    ),
    NodeRule("switchover.cancel", "cancel the switchover and remain the primary", lambda o: (CancelSwitchover(),)),
    NodeRule("upgrade.wait", "leave the server and its data directory to the major upgrade", _wait_for_upgrade),
    NodeRule("rejoin.wait", "the WAL has diverged: wait until the quorum no longer needs this node", _no_action),
    NodeRule(
        "rejoin.stop",
        "the WAL has diverged: stop the server before rewinding it",
        # A clean shutdown would flush the divergent pages, and salvage could no longer read the old row versions.
        lambda o: (*_promise_epoch(o), StopPostgres(immediate=True)),
    ),
    NodeRule("rejoin.rewind", "run pg_rewind, or clone the primary if that fails", _rejoin),
    NodeRule("membership.stop", "stop the server of a node that was removed or is to be cloned again", _stop_retired),
    # It stores the removal, so that a rebuilt cluster state does not list this node again.
    NodeRule("membership.wait", "the node is not a member: wait for `holdfast node add`", _persist_state_version),
    NodeRule("region.clone", "take a base backup of the relay or, on the relay, of the primary", _clone_in_region),
    NodeRule("region.start", "start as a standby of the other region", lambda o: (StartPostgres(standby=True),)),
    NodeRule(
        "region.attach",
        "stream from the relay or, on the relay, from a proxy of the other region",
        _attach_in_region,
    ),
    NodeRule("region.steady", "continue as a standby of the other region", _persist_state_version),
    NodeRule(
        "region.stop", "the other region has the primary: stop at once", lambda o: (StopPostgres(immediate=True),)
    ),
    NodeRule("region.wait", "leave the data unchanged until `holdfast region rejoin`", _wait_in_region),
    NodeRule("region.rewind", "run pg_rewind against the other region, or clone if that fails", _rejoin_region),
    NodeRule("reinit.clone", "take a capture, then replace the data directory as the operator asked", _reinit),
    NodeRule("repair.stop", "stop a server that does not do its job while its peers do", _stop_for_repair),
    NodeRule("repair.wait", "leave the standby stopped until it may be cloned", _no_action),
    NodeRule("repair.clone", "a restart has not helped: take a capture, then clone the standby", _reinit),
    NodeRule("repair.read-end", "read the end of WAL; clone without it only a known standby", _read_end_for_repair),
    NodeRule("external.stop", "stop a server that runs in the wrong role or with unusable parameters", _stop_unusable),
    NodeRule("external.abstain", "a standby that was promoted outside Holdfast takes no part in elections", _no_action),
)

NODE_RULES = {rule.id: rule for rule in _ALL}
"""The rules by id. Events name the id of the rule that caused them."""
