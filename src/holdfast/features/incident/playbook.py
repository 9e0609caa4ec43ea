"""Incident response playbook, and the status of each step according to the event log.

The letters of the steps spell FAILOVER. Each step ends with evidence or with the reason why it was not done.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum

from pydantic import JsonValue

from holdfast.cluster.failover_history import FailoverHistory
from holdfast.core.model.event import Event
from holdfast.core.model.formatting import format_count, format_duration, pluralize

PROXY_REPORT_TIMEOUT_MS = 60_000
"""Time after writes resume beyond which no further proxy report is expected."""


@dataclass(frozen=True, slots=True)
class PlaybookStep:
    """Step that starts when those in ``depends_on`` have finished. ``proves`` states what its evidence shows."""

    letter: str
    name: str
    description: str
    depends_on: tuple[str, ...]
    proves: str


STEPS = (
    PlaybookStep("F", "failover", "open an epoch and promote a standby", (), "exactly one node accepts writes"),
    PlaybookStep("A", "pools shed", "close connections to the old primary, hold clients", (), "client impact"),
    PlaybookStep("I", "isolate", "cut the old primary off from standbys and clients", (), "it acknowledges no commits"),
    PlaybookStep("L", "load shed", "admit only part of the normal load", ("F",), "the new primary is not overloaded"),
    PlaybookStep("O", "offline snapshot", "capture the old primary before changing it", ("I",), "its state at failure"),
    PlaybookStep("V", "verify data", "list lost transactions and compare nodes", ("F", "O"), "extent of data loss"),
    PlaybookStep("E", "ease traffic back", "raise the limit gradually", ("L",), "the new primary carries the load"),
    PlaybookStep("R", "report", "write the incident report", ("F", "A", "V", "E"), "recommended changes"),
)


class StepState(StrEnum):
    """State of a playbook step."""

    WAITING = "waiting"
    RUNNING = "running"
    DONE = "done"
    NOT_NEEDED = "not needed"
    NOT_DONE = "not done"


class SkipReason(StrEnum):
    """Reason why a step was not done, as shown in reports."""

    PLANNED = "planned switchover: no node failed"
    SAME_LEADER = "the same node is the primary again"
    OTHER_REGION = (
        "the old primary is in the other region: see `holdfast incident events` and `holdfast incident lost show` there"
    )
    NO_PROXY_REPORT = "no proxy reported held statements"
    NO_RAMP = "no proxy limited the load"
    RAMP_NOT_NEEDED = "no ramp was needed"
    REJOINED_WITHOUT_CAPTURE = "the node rejoined without a capture (capture_timeout_s is 0, or it was needed urgently)"
    SUPERSEDED = "unfinished when the primary changed again"
    NO_RAMP_END = "a proxy stopped reporting before its ramp ended"
    FAILED = "the attempt failed"
    NO_REPORT = "no report has been written: run `holdfast incident report`"


@dataclass(frozen=True, slots=True)
class FailoverEvidence:
    """New primary and the time until it accepted writes."""

    leader: str
    epoch: int
    after_ms: int

    @property
    def message(self) -> str:
        return f"{self.leader} is the primary in epoch {self.epoch}, {format_duration(self.after_ms)} into the incident"


@dataclass(frozen=True, slots=True)
class HoldEvidence:
    """Held and failed statements, summed over all proxies."""

    proxies: tuple[str, ...]
    held: int
    failed: int
    longest_ms: int

    @property
    def message(self) -> str:
        failed = f"{format_count(self.failed)} failed" if self.failed else "none failed"
        return f"{pluralize(self.held, 'statement')} waited, at most {format_duration(self.longest_ms)}; {failed}"


@dataclass(frozen=True, slots=True)
class IsolationEvidence:
    """Measures taken against the old primary.

    ``detached`` names the standbys that stopped streaming from it, and ``blocked`` the peers that it rejects.
    ``fenced`` and ``command`` are the results of the fencing and network isolation commands. ``lifted`` is the reason
    why the isolation ended.
    """

    detached: tuple[str, ...]
    stopped: bool
    lease_revoked: bool
    fenced: str | None
    blocked: str | None = None
    command: str | None = None
    failed: tuple[str, ...] = ()
    lifted: str | None = None

    @property
    def message(self) -> str:
        parts = [f"{', '.join(self.detached)} stopped streaming from it"] if self.detached else []
        parts += ["it was stopped"] if self.stopped else []
        parts += ["its lease is revoked"] if self.lease_revoked else []
        parts += [f"fencing: {self.fenced}"] if self.fenced is not None else []
        parts += [f"blocked: {self.blocked}"] if self.blocked is not None else []
        parts += [f"network isolation: {self.command}"] if self.command is not None else []
        parts += [f"failed: {what}" for what in self.failed]
        parts += [f"lifted: {self.lifted}"] if self.lifted is not None else []
        return "; ".join(parts) or "the cluster state names another leader"


@dataclass(frozen=True, slots=True)
class LoadShedEvidence:
    """Initial concurrency limit of the ramp, or 0, and the shedding, whose figures are known once it has ended."""

    proxies: tuple[str, ...]
    limit: int
    percent: int
    shed_classes: str = ""
    shed_ms: int | None = None
    rejected: int = 0

    @property
    def message(self) -> str:
        parts = []
        if self.shed_ms is not None:
            rejected = pluralize(self.rejected, "statement")
            parts.append(f"shed {self.shed_classes} for {format_duration(self.shed_ms)} ({rejected})")
        elif self.shed_classes:
            parts.append(f"began to shed {self.shed_classes}")
        if self.limit:
            limit = pluralize(self.limit, "concurrent statement")
            parts.append(f"initial limit of {limit} (ramp at {self.percent} %)")
        return "; ".join(parts)


@dataclass(frozen=True, slots=True)
class CaptureEvidence:
    """Location and size of the old primary's capture."""

    directory: str
    files: int
    size_bytes: int
    missing: str

    @property
    def message(self) -> str:
        suffix = f"; missing: {self.missing}" if self.missing else ""
        return f"{pluralize(self.files, 'file')}, {format_count(self.size_bytes)} bytes, in {self.directory}{suffix}"


@dataclass(frozen=True, slots=True)
class SnapshotEvidence:
    """Output of the command that took the old primary's volume snapshot."""

    outcome: str

    @property
    def message(self) -> str:
        return f"volume snapshot: {self.outcome}"


@dataclass(frozen=True, slots=True)
class VerificationEvidence:
    """Extent of the data loss."""

    nothing_lost: bool
    transactions: int
    lost_bytes: int
    divergence_lsn: str | None
    rows: int

    @property
    def message(self) -> str:
        lost = "no acknowledged commit was lost (proved)"
        if not (self.nothing_lost or self.transactions):
            lost = "unknown whether acknowledged commits were lost: see `holdfast incident lost show`"
        elif not self.nothing_lost:
            lost = f"{pluralize(self.transactions, 'transaction')} lost, {pluralize(self.rows, 'row')} salvaged"
        wal = (
            f"; {format_count(self.lost_bytes)} bytes of WAL after {self.divergence_lsn}"
            if self.divergence_lsn is not None
            else ""
        )
        return lost + wal


@dataclass(frozen=True, slots=True)
class RampEvidence:
    """Length of the completed ramp."""

    steps: int
    duration_ms: int

    @property
    def message(self) -> str:
        return f"limit removed after {format_duration(self.duration_ms)}, in {pluralize(self.steps + 1, 'step')}"


@dataclass(frozen=True, slots=True)
class ReportEvidence:
    """Author and files of the incident report."""

    author: str
    files: tuple[str, ...]

    @property
    def message(self) -> str:
        return f"written by {self.author}: {', '.join(self.files)}"


StepEvidence = (
    FailoverEvidence
    | HoldEvidence
    | IsolationEvidence
    | LoadShedEvidence
    | CaptureEvidence
    | SnapshotEvidence
    | VerificationEvidence
    | RampEvidence
    | ReportEvidence
)


@dataclass(frozen=True, slots=True)
class StepStatus:
    """Status of one step. Times are in milliseconds after the start of the incident.

    ``waits_for`` lists unfinished prerequisites. ``note`` adds detail to the state or ``skip_reason``.
    """

    step: PlaybookStep
    state: StepState
    began_ms: int | None = None
    ended_ms: int | None = None
    evidence: StepEvidence | None = None
    skip_reason: SkipReason | None = None
    note: str = ""
    waits_for: tuple[str, ...] = ()

    @property
    def is_finished(self) -> bool:
        return self.state in (StepState.DONE, StepState.NOT_NEEDED, StepState.NOT_DONE)

    @property
    def message(self) -> str:
        if self.evidence is not None:
            return self.evidence.message
        if self.waits_for:
            return f"waits for {' and '.join(self.waits_for)}"
        return ": ".join(
            text for text in (self.skip_reason.value if self.skip_reason is not None else "", self.note) if text
        )


@dataclass(frozen=True, slots=True)
class PlaybookContext:
    """Inputs for evaluating the steps. ``incident_events`` is in causal order; ``now_ms`` is Unix time."""

    history: FailoverHistory
    incident_events: Sequence[Event]
    events: Sequence[Event]
    nothing_lost: bool
    transactions: int
    now_ms: float
    is_superseded: bool = False
    """True if later events belong to another incident or region, so that no step can advance."""

    def find_events(self, *kinds: str, source: str | None = None) -> list[Event]:
        """Return the incident's events of the given kinds since the election began."""
        opened_ms = self.history.began_at_ms + (self.history.opened_ms or 0)
        since_ms = opened_ms - 1
        return [
            e for e in self.incident_events if e.kind in kinds and e.time_ms >= since_ms and source in (None, e.source)
        ]

    def get_offset_ms(self, event: Event) -> int:
        return round(event.time_ms) - round(self.history.began_at_ms)

    @property
    def is_settled(self) -> bool:
        """True once the proxies have had time to report."""
        served_ms = self.history.serving_ms
        if self.is_superseded:
            return True
        return served_ms is not None and self.now_ms - self.history.began_at_ms - served_ms > PROXY_REPORT_TIMEOUT_MS


def evaluate_playbook(context: PlaybookContext) -> tuple[StepStatus, ...]:
    """Return the status of every step, in the order of `STEPS`."""
    statuses: dict[str, StepStatus] = {}
    for step in STEPS:
        waits_for = tuple(letter for letter in step.depends_on if not statuses[letter].is_finished)
        if context.history.former_region is not None and step.letter in "IOV":
            status = StepStatus(step, StepState.NOT_DONE, skip_reason=SkipReason.OTHER_REGION)
        else:
            status = _EVALUATORS[step.letter](context, step, waits_for, statuses)
        if context.is_superseded and not status.is_finished:
            note = "see `holdfast incident lost show`" if step.letter == "V" else ""
            status = StepStatus(step, StepState.NOT_DONE, skip_reason=SkipReason.SUPERSEDED, note=note)
        if status.state is StepState.NOT_DONE and _is_optional(status, context):
            status = replace(status, state=StepState.NOT_NEEDED)
        statuses[step.letter] = status
    return tuple(statuses.values())


def _is_optional(status: StepStatus, context: PlaybookContext) -> bool:
    """Return whether the omission of a step is normal, because no node has failed."""
    if not context.history.switchover or context.history.serving_ms is None:
        return False
    if status.step.letter == "V" and not context.nothing_lost:
        return False
    return status.skip_reason not in (SkipReason.FAILED, SkipReason.NO_RAMP_END)


StepStatuses = dict[str, StepStatus]


def _evaluate_failover(
    context: PlaybookContext, step: PlaybookStep, waits_for: tuple[str, ...], statuses: StepStatuses
) -> StepStatus:
    history = context.history
    if history.serving_ms is not None:
        evidence = FailoverEvidence(history.new_primary or "?", history.epoch, history.serving_ms)
        return StepStatus(step, StepState.DONE, 0, history.serving_ms, evidence)
    waiting = context.find_events("waiting", "alarm")
    return StepStatus(step, StepState.RUNNING, 0, note=str(waiting[-1].detail.get("reason")) if waiting else "")


def _evaluate_hold(
    context: PlaybookContext, step: PlaybookStep, waits_for: tuple[str, ...], statuses: StepStatuses
) -> StepStatus:
    began_ms = context.history.opened_ms
    held_events = [event for event in context.incident_events if event.kind == "clients.held"]
    if held_events:
        failed = sum(_get_int_detail(e, name) for e in held_events for name in ("refused", "unknown", "rolled_back"))
        longest_ms = max(_get_int_detail(e, "longest_ms") for e in held_events)
        evidence = HoldEvidence(
            _list_sources(held_events), sum(_get_int_detail(e, "held") for e in held_events), failed, longest_ms
        )
        ended_ms = max(began_ms or 0, context.get_offset_ms(held_events[-1]))
        return StepStatus(step, StepState.DONE, began_ms, ended_ms, evidence)
    if context.is_settled:
        return StepStatus(step, StepState.NOT_DONE, skip_reason=SkipReason.NO_PROXY_REPORT)
    return StepStatus(step, StepState.RUNNING, began_ms)


def _evaluate_isolation(
    context: PlaybookContext, step: PlaybookStep, waits_for: tuple[str, ...], statuses: StepStatuses
) -> StepStatus:
    history = context.history
    ended_ms = history.chosen_ms if history.chosen_ms is not None else history.serving_ms
    if ended_ms is None:
        return StepStatus(step, StepState.RUNNING, history.opened_ms)
    detached = tuple(s for s in _list_sources(context.find_events("election.joined")) if s != history.old_primary)
    kinds = ("postgres.stopped", "postgres.killed")
    stops = [e for e in context.incident_events if e.kind in kinds and e.source == history.old_primary]
    fences = [e for e in context.find_events("fence.done") if e.detail.get("node") == history.old_primary]
    evidence = IsolationEvidence(
        detached,
        bool(stops),
        bool(context.find_events("lease.revoked")),
        str(fences[-1].detail.get("outcome")) if fences else None,
        *_describe_isolation(context, history.old_primary),
    )
    return StepStatus(step, StepState.DONE, history.opened_ms, ended_ms, evidence)


def _describe_isolation(
    context: PlaybookContext, old_primary: str | None
) -> tuple[str | None, str | None, tuple[str, ...], str | None]:
    """Return the ``blocked``, ``command``, ``failed`` and ``lifted`` fields of `IsolationEvidence`."""
    events = context.find_events("isolation.started", "isolation.lifted", source=old_primary)
    begun = [e for e in events if e.kind == "isolation.started"]
    measures = dict.fromkeys(m for e in begun for m in str(e.detail.get("measures")).split(", "))
    blocked = f"{begun[-1].detail.get('blocked')} (by {', '.join(measures)})" if begun else None
    commands = [e for e in context.find_events("isolation.command") if e.detail.get("node") == old_primary]
    begin_outcomes = [str(e.detail.get("outcome")) for e in commands if e.detail.get("operation") == "begin"]
    failures = context.find_events("isolation.failed", source=old_primary)
    failed = dict.fromkeys(f"{e.detail.get('measure')} ({e.detail.get('reason')})" for e in failures)
    lift_outcomes = [str(e.detail.get("outcome")) for e in commands if e.detail.get("operation") == "lift"]
    lifted = [str(events[-1].detail.get("reason"))] if events and events[-1].kind == "isolation.lifted" else []
    lifted += [f"network isolation, {lift_outcomes[-1]}"] if lift_outcomes else []
    return blocked, begin_outcomes[-1] if begin_outcomes else None, tuple(failed), ", ".join(lifted) or None


def _evaluate_load_shed(
    context: PlaybookContext, step: PlaybookStep, waits_for: tuple[str, ...], statuses: StepStatuses
) -> StepStatus:
    if begun := context.find_events("ramp.started", "shed.started"):
        ramp = (context.find_events("ramp.started") or begun)[0]
        shed = context.find_events("shed.started")
        ended = [
            e for e in context.find_events("shed.ended") if e.detail.get("failover_epoch") == context.history.epoch
        ]
        evidence = LoadShedEvidence(
            _list_sources(begun),
            _get_int_detail(ramp, "limit"),
            _get_int_detail(ramp, "percent"),
            shed_classes=str(shed[0].detail.get("classes")) if shed else "",
            shed_ms=max((_get_int_detail(e, "duration_ms") for e in ended), default=None),
            rejected=sum(_get_int_detail(e, "rejected") for e in ended),
        )
        return StepStatus(step, StepState.DONE, statuses["F"].ended_ms, context.get_offset_ms(begun[0]), evidence)
    if waits_for:
        return StepStatus(step, StepState.WAITING, waits_for=waits_for)
    status = _explain_missing_ramp(context, step)
    if context.is_settled or status.state is StepState.NOT_NEEDED:
        return status
    return StepStatus(step, StepState.RUNNING, statuses["F"].ended_ms)


def _explain_missing_ramp(context: PlaybookContext, step: PlaybookStep) -> StepStatus:
    """Return "not needed" only on evidence, which an idle proxy cannot give for one that has held clients."""
    skipped = context.find_events("ramp.skipped")
    if not skipped or set(_list_sources(context.find_events("clients.held"))) - set(_list_sources(skipped)):
        return StepStatus(step, StepState.NOT_DONE, skip_reason=SkipReason.NO_RAMP)
    busiest = max(skipped, key=lambda event: _get_int_detail(event, "baseline"))
    reason = str(busiest.detail.get("reason"))
    return StepStatus(step, StepState.NOT_NEEDED, skip_reason=SkipReason.RAMP_NOT_NEEDED, note=reason)


def _evaluate_capture(
    context: PlaybookContext, step: PlaybookStep, waits_for: tuple[str, ...], statuses: StepStatuses
) -> StepStatus:
    history = context.history
    if history.switchover:
        return StepStatus(step, StepState.NOT_DONE, skip_reason=SkipReason.PLANNED)
    captures = context.find_events("capture.done", "capture.partial", "capture.failed", source=history.old_primary)
    if captures:
        last = captures[-1]
        ended_ms = context.get_offset_ms(captures[-1])
        began_ms = max(statuses["I"].began_ms or 0, ended_ms - _get_int_detail(last, "duration_ms"))
        if last.kind == "capture.failed":
            reason = str(last.detail.get("reason"))
            return StepStatus(step, StepState.NOT_DONE, None, ended_ms, skip_reason=SkipReason.FAILED, note=reason)
        detail = last.detail
        directory = str(detail.get("directory"))
        missing = str(detail.get("missing") or "")
        evidence = CaptureEvidence(directory, _get_int_detail(last, "files"), _get_int_detail(last, "bytes"), missing)
        return StepStatus(step, StepState.DONE, began_ms, ended_ms, evidence)
    for event in context.find_events("snapshot.done", source=history.old_primary):
        if event.detail.get("ok"):
            ended_ms = context.get_offset_ms(event)
            began_ms = ended_ms - _get_int_detail(event, "duration_ms")
            snapshot = SnapshotEvidence(str(event.detail.get("outcome")))
            return StepStatus(step, StepState.DONE, began_ms, ended_ms, snapshot)
    if history.rejoined_ms is not None:
        return StepStatus(step, StepState.NOT_DONE, skip_reason=SkipReason.REJOINED_WITHOUT_CAPTURE)
    if history.old_primary is None or history.new_primary == history.old_primary:
        return StepStatus(step, StepState.NOT_DONE, skip_reason=SkipReason.SAME_LEADER)
    if waits_for:
        return StepStatus(step, StepState.WAITING, waits_for=waits_for)
    events = context.find_events(*_AGENT_EVENT_KINDS, source=history.old_primary)
    agent_events = [e for e in events if e.time_ms > context.history.began_at_ms]
    if not agent_events:
        return StepStatus(step, StepState.WAITING, note=f"no events from {history.old_primary} since the failure")
    return StepStatus(step, StepState.RUNNING, context.get_offset_ms(agent_events[0]))


def _evaluate_verification(
    context: PlaybookContext, step: PlaybookStep, waits_for: tuple[str, ...], statuses: StepStatuses
) -> StepStatus:
    history = context.history
    if not history.switchover and history.new_primary is not None and history.new_primary == history.old_primary:
        return StepStatus(step, StepState.NOT_DONE, skip_reason=SkipReason.SAME_LEADER)
    unlisted = context.find_events("wal.analysis_failed", source=history.old_primary)
    listed = context.find_events("wal.analyzed", source=history.old_primary)
    if unlisted and not listed:
        return StepStatus(
            step, StepState.NOT_DONE, skip_reason=SkipReason.FAILED, note=str(unlisted[-1].detail.get("reason"))
        )
    if waits_for:
        return StepStatus(step, StepState.WAITING, waits_for=waits_for)
    began_ms = max(statuses[letter].ended_ms or 0 for letter in step.depends_on)
    if history.rejoined_ms is None:
        return StepStatus(step, StepState.RUNNING, began_ms, note=f"{history.old_primary} has not rejoined yet")
    rows = context.find_events("rows.salvaged", "rows.partially_salvaged", source=history.old_primary)
    ended_ms = max(history.rejoined_ms, *(context.get_offset_ms(e) for e in (*listed, *rows)), began_ms)
    evidence = VerificationEvidence(
        context.nothing_lost,
        context.transactions,
        _get_int_detail(listed[-1], "lost_bytes") if listed else 0,
        str(listed[-1].detail.get("divergence_lsn")) if listed else None,
        sum(_get_int_detail(e, "rows") for e in rows),
    )
    return StepStatus(step, StepState.DONE, began_ms, ended_ms, evidence)


def _evaluate_ramp(
    context: PlaybookContext, step: PlaybookStep, waits_for: tuple[str, ...], statuses: StepStatuses
) -> StepStatus:
    if waits_for:
        return StepStatus(step, StepState.WAITING, waits_for=waits_for)
    begun = context.find_events("ramp.started")
    if not begun:
        return _explain_missing_ramp(context, step)
    ended = context.find_events("ramp.ended")
    steps = context.find_events("ramp.step")
    began_ms = context.get_offset_ms(begun[0])
    if set(_list_sources(begun)) <= set(_list_sources(ended)):
        step_count = max(Counter(event.source for event in steps).values(), default=0)  # each process has its own
        evidence = RampEvidence(step_count, max(_get_int_detail(e, "duration_ms") for e in ended))
        return StepStatus(step, StepState.DONE, began_ms, context.get_offset_ms(ended[-1]), evidence)
    silence_ms = context.now_ms - max(e.time_ms for e in (*begun, *steps))
    # No step lasts longer than the window or the minimum duration, unless the operator holds it.
    step_max_s = max(_get_int_detail(begun[-1], name) for name in ("window_s", "min_duration_s"))
    is_overdue = silence_ms > 1000 * step_max_s + PROXY_REPORT_TIMEOUT_MS
    if is_overdue and not context.find_events("ramp.requested"):
        return StepStatus(step, StepState.NOT_DONE, skip_reason=SkipReason.NO_RAMP_END)
    percent = _get_int_detail((steps or begun)[-1], "percent")
    return StepStatus(step, StepState.RUNNING, began_ms, note=f"ramp at {percent} %")


def _evaluate_report(
    context: PlaybookContext, step: PlaybookStep, waits_for: tuple[str, ...], statuses: StepStatuses
) -> StepStatus:
    written = [
        e for e in context.events if e.kind == "incident.reported" and e.detail.get("incident") == context.history.epoch
    ]
    if written:
        files = written[-1].detail.get("files")
        paths = tuple(map(str, files)) if isinstance(files, list) else ()
        ended_ms = context.get_offset_ms(written[-1])
        return StepStatus(
            step, StepState.DONE, ended_ms, ended_ms, ReportEvidence(str(written[-1].detail.get("author")), paths)
        )
    if waits_for:
        return StepStatus(step, StepState.WAITING, waits_for=waits_for)
    return StepStatus(step, StepState.NOT_DONE, skip_reason=SkipReason.NO_REPORT)


_AGENT_EVENT_KINDS = ("postgres.stopped", "postgres.killed", "postgres.started", "health_status.changed", "waiting")
_EVALUATORS: dict[str, Callable[[PlaybookContext, PlaybookStep, tuple[str, ...], StepStatuses], StepStatus]] = {
    "F": _evaluate_failover,
    "A": _evaluate_hold,
    "I": _evaluate_isolation,
    "L": _evaluate_load_shed,
    "O": _evaluate_capture,
    "V": _evaluate_verification,
    "E": _evaluate_ramp,
    "R": _evaluate_report,
}


def _get_int_detail(event: Event, name: str) -> int:
    value: JsonValue = event.detail.get(name)
    return int(value) if isinstance(value, int | float) else 0


def _list_sources(events: Sequence[Event]) -> tuple[str, ...]:
    return tuple(sorted({event.source for event in events}))
