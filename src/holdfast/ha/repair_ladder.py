"""The repair of a server that does not do its job while its peers do (docs/internals/repairs.md).

The *ladder* is the sequence of increasingly drastic steps for a `Symptom`. A standby is restarted, and cloned if it
still fails. A primary is stopped, which starts an ordinary failover, and is then treated like any standby.

A step needs positive evidence that the fault is in this server, and that the step can remove it without a loss.
Otherwise one of the `GUARDS` holds, and the symptom is only reported. One node is repaired at a time: the primary or
relay names it in its report, which gives that node the *turn*. `RepairLadder.observe` is the entry point.

The ladder only asks for a step. The election decides which node has every commit, and the state table whether a data
directory may be discarded, so no commit depends on this state, which is lost when the agent exits.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from enum import Enum, StrEnum
from typing import Final

from holdfast.core.model.cluster_state import ClusterState, NodeOperation
from holdfast.core.model.findings import UNLOGGED_TABLES, Finding
from holdfast.core.model.node_health import HeartbeatStats
from holdfast.core.model.repair import RepairReport, Symptom
from holdfast.core.model.server_view import ServerStatus
from holdfast.ha.cloning import may_switch
from holdfast.ha.discard_wal import is_removal_blocked, may_replace_data
from holdfast.ha.election import find_available_members, prevote_passes
from holdfast.ha.failover_blockers import is_rebuilding
from holdfast.ha.health_checks import HealthCondition
from holdfast.ha.health_evidence import max_report_age_ms
from holdfast.ha.observation import Observation
from holdfast.ha.region import get_fresh_report
from holdfast.ha.repair_backoff import ATTEMPTS_BEFORE_ALARM, describe_blocked_rebuild
from holdfast.ha.state_table import has_diverged

REPAIR_EVENT: Final = "repair.started"
_DAMAGE_CLASSES: Final = ("58", "XX")
"""System and internal errors. A commit that fails otherwise, as at wraparound, would fail on every node."""
_FILE_ERRORS: Final = ("22023", "3D000", "42501", "42809")
"""A login's errors for a wrong PG_VERSION, a missing directory, and a file's wrong permissions or type."""
STALLS: Final = (HealthCondition.WAL_RECEIVE_STALLED, HealthCondition.REPLAY_STALLED)
_HOST_FAULTS: Final = (
    HealthCondition.CONFIGURATION_INVALID,
    HealthCondition.DISK_FULL,
    HealthCondition.LOCALE_MISSING,
    HealthCondition.STORAGE_STALLED,
)
_MAX_PAUSE_DOUBLINGS: Final = 4
MAX_REPLACEMENTS: Final = 3
"""An election can choose a failing node again before it has been cloned."""
_NO_HEARTBEAT: Final = HeartbeatStats()


class RepairStep(StrEnum):
    """A step of the ladder."""

    RESTART = "restart"
    REPLACE = "replace"
    """Stop the primary, so that a failover replaces it."""
    CLONE = "clone"


class RepairBlocker(Enum):
    """The reason why a server is not repaired, as the end of a sentence."""

    PAUSED = "the cluster is paused until `holdfast resume`"
    SHARED = "no other node is known to be free of the fault"
    HOST = "the node has a fault of its configuration or its host, which must be corrected first"
    NO_SOURCE = "this node is not known to be able to stream from, or copy, a working primary"
    QUORUM = "the quorum cannot do without this standby"
    NO_FAILOVER = (
        "clients may still be served, and a failover needs the operator or could lose unlogged tables or slots"
    )
    ONLY_COPY = "its WAL cannot be read, and may have commits that the primary lacks"
    CLONE_FAILED = "a clone has failed"
    EXHAUSTED = "the previous repairs have not helped"


@dataclass(frozen=True, slots=True)
class RepairEvidence:
    """The outcomes that an agent has measured, apart from the `Observation`."""

    login_errors: Mapping[str, str] = field(default_factory=dict)
    """PostgreSQL's message for each database to which logins keep failing."""
    working_databases: tuple[str, ...] = ()
    accepts_other_logins: bool = True
    """False only if logins to every database fail."""
    fails_only_for_agent: bool = False
    """True if ``postgres`` is the only database in ``login_errors``."""
    has_clients: bool = True
    """False only if the primary is known to have no session of an application."""
    lacks_libraries: bool = False
    """True if a library is missing that the primary has, and that implements a function."""
    is_failover_lossless: bool = False
    """True if a promotion is known to keep the unlogged tables and the logical slots."""
    heartbeat: HeartbeatStats = _NO_HEARTBEAT
    finding_codes: frozenset[str] = frozenset()
    is_replay_idle: bool = False
    """True if the startup process was last seen to wait for WAL, or to be stuck. Any other state may be legitimate."""
    could_start: bool = True
    """False if the running server is known not to start again from the present files."""
    reaches_source: bool | None = None
    """The outcome of the agent's latest trial of the walreceiver's connection; None before the first."""
    source_error: str | None = None
    lacks_stream: bool = False
    """True if the standby does not stream, or only for moments, although its upstream runs."""
    is_wal_removed: bool = False
    """True if the upstream has answered that it no longer has the WAL which the standby requests."""


@dataclass(frozen=True, slots=True)
class RepairCase:
    """A symptom and its next step, which the guards examine."""

    o: Observation
    state: ClusterState
    evidence: RepairEvidence
    symptom: Symptom
    step: RepairStep
    is_step_spent: bool
    """True if the step has been taken as often as allowed since the server last worked for long."""
    has_clone_failed: bool
    is_source_proven: bool
    """True if no trial of the source has failed for as long as the symptom needs to be attributed to this server."""
    has_begun: bool
    """True if the step is already being carried out."""
    has_followed_leader: bool


def is_refusal(sqlstate: str) -> bool:
    """Return whether a login that has failed with ``sqlstate`` was merely refused, and is no evidence of damage.

    An unknown error counts as a refusal, because the owner of a database can cause some with ALTER DATABASE ... SET.
    """
    return not sqlstate.startswith(_DAMAGE_CLASSES + _FILE_ERRORS)


def reports_removed_wal(finding: Finding) -> bool:
    """Return whether ``finding`` quotes the error with which a walsender refuses a removed WAL segment."""
    return finding.code == HealthCondition.WAL_RECEIVE_STALLED and "has already been removed" in finding.detail


def list_peer_repairs(o: Observation) -> dict[str, RepairReport]:
    """Return the recent reports of the other data nodes, by name."""
    names = () if o.cluster_state is None else o.cluster_state.data_nodes
    reports = (get_fresh_report(o, name) for name in names if name != o.node)
    return {report.node: report.repair for report in reports if report is not None and report.repair is not None}


def _is_paused(case: RepairCase) -> bool:
    return case.o.policy.paused


def _is_shared(case: RepairCase) -> bool:
    """Return whether no peer proves that the fault is local. For a primary, it must be able to take over."""
    if case.has_begun:
        return False  # a stopped server has nothing to compare
    o = case.o
    peers = list_peer_repairs(o)
    if case.symptom is Symptom.STALL:
        standbys = [peer for name, peer in peers.items() if name != case.state.upstream_node]
        return bool(standbys) and all(peer.symptom == Symptom.STALL for peer in standbys)
    if case.step is RepairStep.REPLACE:
        streaming = {replica.member.node for replica in o.server.replicas if replica.state == "streaming"}
        peers = {name: peer for name, peer in peers.items() if name in streaming and o.policy.is_promotable(name)}
    if case.symptom is Symptom.LOGIN:
        return not any(name in case.evidence.login_errors for p in peers.values() for name in p.working_databases)
    if case.symptom is Symptom.COMMIT and case.step is RepairStep.REPLACE:
        return not _is_damage(case.evidence.heartbeat) or all(peer.symptom is not None for peer in peers.values())
    return False  # the primary runs with this WAL


def _is_damage(heartbeat: HeartbeatStats) -> bool:
    return (heartbeat.sqlstate or "").startswith(_DAMAGE_CLASSES)


def _has_host_fault(case: RepairCase) -> bool:
    would_stay_down = case.symptom is not Symptom.START and not case.evidence.could_start
    return would_stay_down or not case.evidence.finding_codes.isdisjoint(_HOST_FAULTS)


def _lacks_source(case: RepairCase) -> bool:
    """Return whether a stopped standby could not connect again, or a clone would copy a damaged server."""
    if case.step is RepairStep.REPLACE:
        return False
    if case.state.relay is not None and case.step is RepairStep.CLONE and not may_replace_data(case.o, case.state):
        return True
    source = list_peer_repairs(case.o).get(case.state.upstream_node or "")
    copies_damage = case.step is RepairStep.CLONE and source is not None and source.is_damaged
    if copies_damage or case.has_begun:  # the copy itself may use the last WAL senders
        return copies_damage
    is_independent = case.state.relay is not None and case.symptom not in (Symptom.STREAM, Symptom.STALL)
    return not (case.is_source_proven or is_independent)


def _is_needed_by_quorum(case: RepairCase) -> bool:
    """Return whether the step would stop the confirmation of commits, or discard a copy that the policy requires."""
    confirms_commits = case.o.server.streaming and case.symptom is not Symptom.STREAM
    confirms_commits &= HealthCondition.WAL_RECEIVE_STALLED not in case.evidence.finding_codes
    return (confirms_commits or case.step is RepairStep.CLONE) and is_removal_blocked(case.o, case.state)


def _may_serve(case: RepairCase) -> bool:
    """Return whether an application may still use the primary. A heartbeat's damage may be confined to its table."""
    return case.symptom is Symptom.COMMIT or case.evidence.accepts_other_logins or case.evidence.has_clients


def _risks_working_databases(case: RepairCase) -> bool:
    """Return whether the clients that are still served would lose data, or depend on another start of this primary."""
    evidence = case.evidence
    if case.step is not RepairStep.REPLACE or case.has_begun:
        return False
    if _may_serve(case) and (not evidence.is_failover_lossless or UNLOGGED_TABLES in evidence.finding_codes):
        return True
    if case.symptom is Symptom.COMMIT or not evidence.accepts_other_logins:
        return False
    if evidence.fails_only_for_agent:
        return True  # the applications gain nothing, and this node could not return without a clone
    o = case.o
    others = find_available_members(o, case.state, o.now_ms - max_report_age_ms(o.timeouts))
    others -= {case.state.committed.leader}
    return o.policy.needs_approval or not prevote_passes(o, case.state, others)


def _may_be_only_copy(case: RepairCase) -> bool:
    o = case.o
    stopped_ms = 0 if o.stopped_ms is None else o.now_ms - o.stopped_ms
    is_unreadable = o.stopped_end_of_wal is None and stopped_ms >= o.timeouts.rejoin_timeout_ms
    return is_unreadable and not case.has_followed_leader


def _is_exhausted(case: RepairCase) -> bool:
    # Only a promotion shows whether another node can commit, and one such trial is enough.
    was_tried = case.symptom is Symptom.COMMIT and any(p.was_replaced for p in list_peer_repairs(case.o).values())
    return case.is_step_spent or (was_tried and case.step is RepairStep.REPLACE)


def _awaits_other_rebuild(case: RepairCase) -> bool:
    """Return whether a clone must wait for one that needs no turn: a rejoin or `node reinit`."""
    if case.step is not RepairStep.CLONE or case.has_begun:
        return False
    if case.state.node_change is not None and case.state.node_change.operation is NodeOperation.REINIT:
        return True
    reports = (get_fresh_report(case.o, name) for name in case.state.data_nodes if name != case.o.node)
    return any(report is not None and is_rebuilding(report) for report in reports)


GUARDS: Final[Mapping[RepairBlocker, Callable[[RepairCase], bool]]] = {
    RepairBlocker.SHARED: _is_shared,
    RepairBlocker.PAUSED: _is_paused,
    RepairBlocker.HOST: _has_host_fault,
    RepairBlocker.NO_SOURCE: _lacks_source,
    RepairBlocker.QUORUM: _is_needed_by_quorum,
    RepairBlocker.NO_FAILOVER: _risks_working_databases,
    RepairBlocker.ONLY_COPY: _may_be_only_copy,
    RepairBlocker.CLONE_FAILED: lambda case: case.has_clone_failed,
    RepairBlocker.EXHAUSTED: _is_exhausted,
}
"""The conditions under which a symptom is only reported. The first that holds is shown."""


class RepairLadder:
    """The repairs of one node. Times are monotonic milliseconds."""

    def __init__(self) -> None:
        self.symptom: Symptom | None = None
        self.blocker: RepairBlocker | None = None
        self.step: RepairStep | None = None
        """The step that is being carried out."""
        self.report = RepairReport()
        self.needs_trials = False
        """True while the evidence must include the state of replay and a trial of the source."""
        self._evidence = RepairEvidence()
        self._source_failed_ms: int | None = None
        self._since_ms: dict[str, int] = {}
        self._taken: set[RepairStep] = set()
        """The steps since the server last worked for long."""
        self._replacements: list[Symptom | None] = []
        """The reasons for which the node has given up the primary role in that time."""
        self._commit_error: str | None = None
        """The error for which it was replaced. As a standby, it cannot show whether the restart has cured that."""
        self._relapses = 0
        self._is_rewound = False
        self._is_wal_removed = False
        """Kept until the standby streams or stops, because the evidence is absent while a walreceiver runs."""
        self._unfinished_starts = 0
        self._replay_lsn = 0
        self._failed_clones = 0
        self._clone_error: str | None = None
        self._has_copy_failed = False
        """True if that error was not found by a check, so that only a new source or the operator shows a change."""
        self._source: tuple[int, str | None] | None = None
        self._step_ms = 0
        """The last time at which a step was in progress."""
        self._is_repairing = False
        """True from the beginning of a step until its outcome is known."""
        self._turn: str | None = None
        self._followed_epoch: int | None = None

    def on_recovery_attempted(self) -> None:
        """Count a start that got as far as recovery, or a failure to read the end of WAL."""
        self._unfinished_starts += 1

    def on_start_prevented(self) -> None:
        """Forget the starts, because the settings, the host or the agent ended the last one. A clone would not help."""
        self._unfinished_starts = 0

    def on_rewound(self) -> None:
        """Record a rewind. If the standby does not work afterwards, the next step is a clone."""
        self._is_rewound = True
        self._forget_data_directory()

    def on_cloned(self) -> None:
        """Record that the data directory was replaced, whether for a repair or for another reason."""
        if self.step is RepairStep.CLONE:
            self._taken |= {RepairStep.RESTART, RepairStep.CLONE}
        self._is_rewound = False
        self._forget_failed_clones()
        self._commit_error = None
        self._forget_data_directory()

    def on_clone_failed(self, error: str, *, has_copied: bool = False) -> None:
        """End a clone for a repair, so that the server runs on its old files.

        A clone that a check has refused is tried again after a pause. One that ``has_copied`` data is not.
        """
        if self.step is RepairStep.CLONE:
            self.step = None
            self._failed_clones += 1
            self._clone_error = error
            self._has_copy_failed = has_copied

    def _forget_failed_clones(self) -> None:
        self._failed_clones = 0
        self._has_copy_failed = False

    def _forget_data_directory(self) -> None:
        self.step = None
        self._unfinished_starts = self._replay_lsn = 0
        self._since_ms.clear()

    @property
    def refuses_reads(self) -> bool:
        """True if clients are better served by another node."""
        is_failing = self.symptom in (Symptom.LOGIN, Symptom.STALL) and self.blocker is not RepairBlocker.SHARED
        return is_failing or self._evidence.lacks_libraries

    @property
    def _is_unfit(self) -> bool:
        evidence = self._evidence
        lacks_files = evidence.lacks_libraries or HealthCondition.LOCALE_MISSING in evidence.finding_codes
        return lacks_files or bool(evidence.login_errors) or self._commit_error is not None

    @property
    def error(self) -> str | None:
        """PostgreSQL's message for the symptom, unless only the server log has it."""
        if self.symptom is Symptom.COMMIT:
            return self._evidence.heartbeat.error or self._commit_error
        errors = self._evidence.login_errors.items()
        return next((f'Database "{name}": PostgreSQL: {message}' for name, message in errors), None)

    def observe(self, o: Observation, evidence: RepairEvidence) -> Observation:
        """Advance by one iteration of the HA loop, and return ``o`` with the requested step."""
        state = _get_stable_state(o)
        symptom = self._find_symptom(o, evidence)
        self._evidence = evidence
        self._track_upstream(o)
        self._track_step(o, state, symptom)
        if self.step is None:
            self.symptom = symptom
            self._track_outcome(o)
        case = self._build_case(o, state)
        self.blocker = None if case is None else next((b for b, holds in GUARDS.items() if holds(case)), None)
        is_due = case is not None and self.blocker is None and not _awaits_other_rebuild(case)
        if self.blocker is RepairBlocker.NO_SOURCE and evidence.reaches_source is None and self.step is None:
            self.blocker = None  # the first trial is still running
        if self.blocker is not None and not (o.rebuilding or self._is_copying(o)):
            self.on_clone_failed(self.blocker.value)
            self.step = None
            self._is_repairing = False
        self._assign_turn(o, state, wants_turn=is_due or self._is_repairing)
        # The wait outlasts any report that still shows an earlier turn.
        has_waited = self._has_lasted(o, "due", is_due, max_report_age_ms(o.timeouts))
        if case is not None and self.step is None and has_waited and self._has_turn(o, case.state):
            self._begin(case)
        self.report = self._build_report(is_due=is_due)
        if self._is_repairing or self.report.is_unfit:
            o = replace(o, is_repairing=self._is_repairing, is_unfit=self.report.is_unfit)
        if self.step is None:
            # Another start would hide the symptom before the turn can be granted.
            is_waiting = is_due and not self._has_lasted(o, "due", is_due, o.timeouts.rejoin_timeout_ms)
            return replace(o, needs_restart=True) if is_waiting and self.symptom is Symptom.START else o
        return replace(
            o,
            needs_restart=self.step is not RepairStep.CLONE,
            needs_reinit=self.step is RepairStep.CLONE,
            has_followed_leader=self._has_followed_leader(o),
        )

    def _is_copying(self, o: Observation) -> bool:
        """Return whether the copy beside the server is incomplete. It does no harm, so the guards decide afterwards."""
        return self.step is RepairStep.CLONE and not (may_switch(o) or o.policy.paused)

    def _begin(self, case: RepairCase) -> None:
        self.step = case.step
        self._step_ms = case.o.now_ms
        self._is_repairing = True
        if case.step is RepairStep.REPLACE:
            self._replacements.append(case.symptom)
            self._commit_error = self.error if case.symptom is Symptom.COMMIT else self._commit_error

    def _has_lasted(self, o: Observation, key: str, condition: bool, duration_ms: int) -> bool:
        """Record ``condition``, and return whether it has been true for ``duration_ms``."""
        if not condition:
            self._since_ms.pop(key, None)
            return False
        return o.now_ms - self._since_ms.setdefault(key, o.now_ms) >= duration_ms

    def _find_symptom(self, o: Observation, evidence: RepairEvidence) -> Symptom | None:
        limit_ms = o.timeouts.rejoin_timeout_ms
        has_replayed = (o.server.replay_lsn or 0) > self._replay_lsn
        self._replay_lsn = max(self._replay_lsn, o.server.replay_lsn or 0)
        self._is_rewound = (self._is_rewound or o.server.is_rewound) and not _is_working(o)
        if o.server.status in (ServerStatus.STANDBY, ServerStatus.PRIMARY):
            self._unfinished_starts = 0
        elif has_replayed:
            self._unfinished_starts = min(self._unfinished_starts, 1)
        has_stall = o.server.streaming and not has_replayed and not evidence.finding_codes.isdisjoint(STALLS)
        lacks_stream = evidence.lacks_stream and not has_replayed
        lacks_stream &= o.server.status is not ServerStatus.STOPPED
        self._is_wal_removed = lacks_stream and (self._is_wal_removed or evidence.is_wal_removed)
        self.needs_trials = has_stall or lacks_stream or self._unfinished_starts > 0 or self.symptom is not None
        is_waiting = self._awaits_wal(o, evidence)
        # A lack of CPU time explains a missing answer, but not a refusal.
        stream_limit_ms = limit_ms // o.slowdown if self._is_wal_removed else limit_ms
        is_start_overdue = self._has_lasted(o, "start", self._unfinished_starts > 0, limit_ms)
        has_tried = self._is_rewound or self._unfinished_starts >= ATTEMPTS_BEFORE_ALARM
        # A start in progress may be the one that succeeds.
        is_down = o.server.status is ServerStatus.STOPPED
        symptoms = {
            Symptom.LOGIN: bool(evidence.login_errors),
            Symptom.COMMIT: self._track_commits(o, evidence.heartbeat),
            Symptom.START: is_start_overdue and has_tried and is_down,
            Symptom.STREAM: self._has_lasted(o, "stream", lacks_stream and is_waiting, stream_limit_ms),
            Symptom.STALL: self._has_lasted(o, "stall", has_stall and is_waiting, limit_ms),
        }
        return next((symptom for symptom, is_present in symptoms.items() if is_present), None)

    def _awaits_wal(self, o: Observation, evidence: RepairEvidence) -> bool:
        """Return whether replay was recently idle. Between two attempts to connect, it works for a moment."""
        return not self._has_lasted(o, "occupied", not evidence.is_replay_idle, o.timeouts.hang_timeout_ms)

    def _is_source_proven(self, o: Observation) -> bool:
        if not self._evidence.reaches_source:
            return False
        if self.symptom not in (Symptom.STREAM, Symptom.STALL) or self._is_wal_removed:
            return True
        return self._source_failed_ms is None or o.now_ms - self._source_failed_ms >= o.timeouts.rejoin_timeout_ms

    def _track_commits(self, o: Observation, heartbeat: HeartbeatStats) -> bool:
        """Return whether commits keep failing, or did so on this former primary and do not on its successor."""
        has_committed = heartbeat.error is None and heartbeat.age_ms is not None
        is_leader = o.leader_or_candidate == o.member
        successor = None if is_leader or o.cluster_state is None else o.cluster_state.upstream_node
        report = list_peer_repairs(o).get(successor or "") if self._commit_error is not None else None
        if has_committed or (report is not None and report.symptom == Symptom.COMMIT):
            self._commit_error = None
        is_suspect = report is not None and not report.is_damaged
        return self._has_lasted(o, "commit", bool(heartbeat.error) or is_suspect, o.timeouts.hang_timeout_ms)

    def _track_step(self, o: Observation, state: ClusterState | None, symptom: Symptom | None) -> None:
        """End a step that is complete or no longer needed, or that a failover or the primary has made impossible."""
        is_kept = self.step is RepairStep.CLONE and state is not None and not may_replace_data(o, state)
        limit_ms = o.timeouts.standby_removal_timeout_ms + o.timeouts.rejoin_timeout_ms
        if self._has_lasted(o, "kept", is_kept and may_switch(o) and not o.rebuilding, limit_ms):
            self.on_clone_failed("the primary has not removed the standby from the quorum")
        is_cured = self._is_copying(o) and symptom is None and _is_working(o)
        if self._has_lasted(o, "needless", is_cured, o.timeouts.hang_timeout_ms):
            self.on_clone_failed("the server has worked again during the copy")
        if self.step is None:
            return
        self._step_ms = o.now_ms
        if self.step is not RepairStep.CLONE and o.server.status is ServerStatus.STOPPED:
            self._taken.add(RepairStep.RESTART)
            self.step = None
            self._since_ms.clear()
        elif state is None and not o.rebuilding:
            self.step = None

    def _track_outcome(self, o: Observation) -> None:
        """Return to the first step once the server has worked for a time that doubles with each relapse."""
        timeouts = o.timeouts
        works = self.symptom is None and _is_working(o) and self._evidence.finding_codes.isdisjoint(STALLS)
        is_overdue = o.now_ms - self._step_ms >= timeouts.rejoin_timeout_ms
        if self._has_lasted(o, "works", works, timeouts.hang_timeout_ms) or is_overdue:
            self._is_repairing = False
        if Symptom.COMMIT in self._replacements:
            works &= all(peer.symptom != Symptom.COMMIT for peer in list_peer_repairs(o).values())
        if self._has_lasted(o, "cured", works, timeouts.rejoin_timeout_ms << self._relapses):
            self._relapses += bool(self._taken)
            self._taken.clear()
            self._replacements.clear()
            self._forget_failed_clones()
        if self._has_lasted(o, "sound", works, timeouts.repair_memory_ms):
            self._relapses = 0

    def _build_case(self, o: Observation, state: ClusterState | None) -> RepairCase | None:
        if self.symptom is None or state is None or o.member is None:
            return None
        if state.leader == o.member:
            if o.server.status is not ServerStatus.PRIMARY:
                return None  # the voters replace a primary that is down or hung
            step = RepairStep.REPLACE
        elif self.symptom is Symptom.COMMIT and self._commit_error is None:
            return None
        elif (
            RepairStep.RESTART in self._taken
            or self._is_rewound
            or self._is_wal_removed
            or self.symptom is Symptom.START
        ):
            step = RepairStep.CLONE
        else:
            step = RepairStep.RESTART
        retry_ms = self._step_ms + (o.timeouts.rejoin_timeout_ms << min(self._failed_clones, _MAX_PAUSE_DOUBLINGS))
        is_deferred = self._has_copy_failed or (self._failed_clones > 0 and o.now_ms < retry_ms)
        is_spent = step in self._taken
        is_spent |= self.step is None and step is RepairStep.REPLACE and len(self._replacements) >= MAX_REPLACEMENTS
        return RepairCase(
            o=o,
            state=state,
            evidence=self._evidence,
            symptom=self.symptom,
            step=self.step or step,
            is_step_spent=is_spent,
            has_clone_failed=self.step is None and step is RepairStep.CLONE and is_deferred,
            is_source_proven=self._is_source_proven(o),
            has_begun=self.step is not None,
            has_followed_leader=self._has_followed_leader(o),
        )

    def _has_followed_leader(self, o: Observation) -> bool:
        return o.cluster_state is not None and o.cluster_state.epoch == self._followed_epoch

    def _track_upstream(self, o: Observation) -> None:
        if self._evidence.reaches_source is False:
            self._source_failed_ms = o.now_ms
        state = o.cluster_state
        if state is not None and self._source != (state.epoch, state.relay):
            self._source = state.epoch, state.relay
            self._forget_failed_clones()
        if o.policy.paused or o.has_foreign_wal or o.server.status is ServerStatus.PRIMARY:
            self._followed_epoch = None  # during a pause, the operator may replace the files
        elif o.server.streaming and o.server.position is not None and o.is_on_leader_history():
            self._followed_epoch = o.server.position.timeline

    def _assign_turn(self, o: Observation, state: ClusterState | None, *, wants_turn: bool) -> None:
        """On the primary or relay, choose the node to repair. It keeps the turn for as long as it asks for it."""
        if state is None or state.upstream_node != o.node:
            self._turn = None
            return
        oldest_ms = o.now_ms - o.timeouts.rejoin_timeout_ms
        reports = [p.report for p in o.peers.values() if p.report is not None and (p.responded_ms or 0) >= oldest_ms]
        requests = {r.node: r.repair.is_repairing for r in reports if r.repair is not None and r.repair.wants_turn}
        if wants_turn:
            requests[o.node] = self._is_repairing
        if self._turn not in requests:
            # A repair may have begun under the previous primary or agent.
            self._turn = min(requests, key=lambda name: (not requests[name], name != o.node, name), default=None)

    def _has_turn(self, o: Observation, state: ClusterState) -> bool:
        if any(peer.is_repairing for peer in list_peer_repairs(o).values()):
            return False
        if state.upstream_node == o.node:
            return self._turn == o.node
        upstream = get_fresh_report(o, state.upstream_node or "")
        return upstream is not None and (upstream.repair is None or upstream.repair.turn == o.node)

    def _build_report(self, *, is_due: bool) -> RepairReport:
        evidence = self._evidence
        return RepairReport(
            symptom=None if self.symptom is None else self.symptom.value,
            is_damaged=bool(evidence.login_errors) or _is_damage(evidence.heartbeat),
            is_unfit=self._is_unfit,
            failing_databases=tuple(evidence.login_errors),
            working_databases=evidence.working_databases,
            wants_turn=is_due or self._is_repairing,
            is_repairing=self._is_repairing,
            was_replaced=Symptom.COMMIT in self._replacements,
            turn=self._turn,
        )

    def describe(self, o: Observation, logged_error: str | None) -> Iterator[Finding]:
        """Yield the alarm for the symptom, unless another finding reports it and its repair can proceed."""
        if self.symptom is None:
            return
        if self.symptom is Symptom.START and self.blocker is not RepairBlocker.CLONE_FAILED:
            return  # see `ActionBackoff.describe`
        if self.symptom is Symptom.STREAM and self.blocker is RepairBlocker.QUORUM:
            yield describe_blocked_rebuild("It does not stream even after a restart")
        elif self.error is not None or self.blocker is not None:
            error = (self.error or logged_error or "The server log shows no error").rstrip(".")
            finding = HealthCondition.SERVER_FAILING.describe(f"{error}. The agent {self._describe_outlook(o)}.")
            yield replace(finding, message=_MESSAGES[self.symptom], hint=self._find_hint(o) or finding.hint)

    def _describe_outlook(self, o: Observation) -> str:
        if self.blocker is None and o.server.status is ServerStatus.UNRESPONSIVE:
            return "cannot examine the server"
        if self.blocker is None:
            return "repairs it in its turn"
        causes = {RepairBlocker.NO_SOURCE: self._evidence.source_error, RepairBlocker.CLONE_FAILED: self._clone_error}
        cause = causes.get(self.blocker)
        return f"leaves it, because {self.blocker.value}" + (f": {cause.rstrip('.')}" if cause else "")

    def _find_hint(self, o: Observation) -> str | None:
        if self.blocker is None:
            is_due = o.server.status is not ServerStatus.UNRESPONSIVE
            return "Follow the repair with `holdfast incident events`." if is_due else None
        if self.blocker in (RepairBlocker.HOST, RepairBlocker.NO_SOURCE):
            return "Run `holdfast check setup` on this host, and see the other findings of `holdfast status`."
        if self.blocker is RepairBlocker.NO_FAILOVER:
            return (
                f"Correct that error. If only a restart can, run `holdfast node restart {o.node}`, after which a "
                "failover follows only if the error remains. "
                "`holdfast switchover --force` moves the primary, and empties the unlogged tables."
            )
        if self.blocker is RepairBlocker.CLONE_FAILED and self._has_copy_failed:
            return (
                f"The agent makes no further copy. Once that error cannot recur, run `holdfast node reinit {o.node}`."
            )
        if self.blocker is RepairBlocker.CLONE_FAILED:
            return f"The agent checks again, with growing pauses. `holdfast node reinit {o.node} --dry-run` checks now."
        is_primary = o.server.status is ServerStatus.PRIMARY
        if self.symptom is Symptom.COMMIT and is_primary:
            return None
        restart = f"See the server log. `holdfast node restart {o.node}` restarts the server"
        return f"{restart}." if is_primary else f"{restart}, and `holdfast node reinit {o.node}` clones it."


_MESSAGES: Final = {
    Symptom.LOGIN: "new logins fail",
    Symptom.COMMIT: "commits fail when this server is the primary",
    Symptom.START: "the standby does not start",
    Symptom.STREAM: "the standby does not stream",
    Symptom.STALL: "the standby makes no progress",
}


def _is_working(o: Observation) -> bool:
    return o.server.status is ServerStatus.PRIMARY or o.has_streamed_wal


def _get_stable_state(o: Observation) -> ClusterState | None:
    """Return the cluster state, unless a failover, a switchover, a rewind or a removal takes precedence."""
    state = o.cluster_state
    if state is None or o.state_problem is not None or o.retiring_since_ms is not None:
        return None
    if state.upstream_node is None or state.switchover_target is not None:
        return None
    return None if has_diverged(o, state) else state
