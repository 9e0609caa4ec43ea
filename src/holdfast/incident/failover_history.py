"""What happened in each change of leadership, told from the journal: who saw what, who did what, by which rule."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from pydantic import JsonValue

from holdfast.dcs.hlc import sort_causally
from holdfast.forensics.capture.symptoms import parse_symptoms
from holdfast.ha.rule_tables import describe_rule
from holdfast.model.event import Event
from holdfast.model.node_report import HealthState

MAX_ONSET_LOOKBACK_MS = 600_000
"""How long before an epoch was opened a verdict or a hand-over may have begun and still belong to it."""

_HEALTHY = {HealthState.HEALTHY.value, HealthState.UNKNOWN.value}


@dataclass(frozen=True, slots=True)
class HistoryEntry:
    """One thing that happened. ``offset_ms`` counts from the first line; ``why`` is what its rule is for."""

    at_ms: float
    offset_ms: int
    source: str
    kind: str
    message: str
    rule: str | None
    rule_description: str | None
    evidence: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class FailoverHistory:
    """One change of leadership. Times are milliseconds after its first sign; None: it has not come to that."""

    switchover: bool
    epoch: int
    old_primary: str | None
    new_primary: str | None
    began_at_ms: float
    opened_ms: int | None
    chosen_ms: int | None
    promoted_ms: int | None
    serving_ms: int | None
    rejoined_ms: int | None
    entries: tuple[HistoryEntry, ...] = field(default=())

    @property
    def headline(self) -> str:
        """The story in one sentence."""
        what = "switchover" if self.switchover else "failover"
        if self.new_primary is None or self.serving_ms is None:
            return f"A {what} away from {self.old_primary or 'a lost primary'} has not ended yet (epoch {self.epoch})."
        took = f"{self.serving_ms} ms after its first sign"
        return f"The last {what}: {self.new_primary} took over from {self.old_primary or '?'} in epoch {self.epoch}, {took}."


def find_last_failover(events: Sequence[Event]) -> FailoverHistory | None:
    """The last change of leadership in a journal (oldest first); None if there has been none."""
    failovers = find_failovers(events)
    return failovers[-1] if failovers else None


def find_failovers(events: Sequence[Event]) -> tuple[FailoverHistory, ...]:
    """Every change of leadership in a journal, oldest first."""
    return tuple(history for history, _ in split_by_failover(events))


def split_by_failover(events: Sequence[Event]) -> tuple[tuple[FailoverHistory, tuple[Event, ...]], ...]:
    """The stories, each with its part of the journal: from its first sign until that of the next."""
    ordered = sort_causally(events)
    starts = list(_find_failover_starts(ordered))
    ends = [*(onset for _, _, onset in starts[1:]), len(ordered)][: len(starts)]
    result = []
    for (previous_serving, opened, onset), end in zip(starts, ends, strict=True):
        relevant = [e for i, e in enumerate(ordered[onset:end], onset) if _is_relevant(e, before_election=i < opened)]
        result.append((_build_history(relevant, previous_serving), tuple(ordered[onset:end])))
    return tuple(result)


def _find_failover_starts(ordered: Sequence[Event]) -> Iterator[tuple[Event | None, int, int]]:
    """Of each change: who served before, where an epoch was opened for it, and where its first sign is.

    An epoch that had to be replaced before it served belongs to the change that it began.
    """
    previous_serving: Event | None = None
    start, is_open = 0, False
    for i, event in enumerate(ordered):
        if event.kind in ("epoch.serving", "cluster.created"):
            previous_serving, start, is_open = event, i + 1, False
        elif event.kind == "epoch.opened" and not is_open:
            is_open = True
            yield previous_serving, i, _find_onset(ordered, start, i)


def _find_onset(events: Sequence[Event], start: int, opened: int) -> int:
    """The first sign: where the row of doubts began that ended in the opening; else the opening itself."""
    onset, max_lookback_ms = opened, float(MAX_ONSET_LOOKBACK_MS)
    for i in range(opened - 1, start - 1, -1):
        event = events[i]
        if events[opened].time_ms - event.time_ms > max_lookback_ms or event.kind == "node.rejoined":
            break
        if event.kind == "failover.approved":
            max_lookback_ms = math.inf  # a person may take any time
        if event.kind == "health_status.changed" and event.detail.get("verdict") in _HEALTHY:
            break
        if event.kind in ("health_status.changed", "switchover.started"):
            onset = i
    return onset


_PRE_ELECTION_KINDS = (
    "health_status.changed",
    "switchover.started",
    "failover.approved",
    "postgres.stopped",
    "postgres.killed",
)


def _is_relevant(event: Event, *, before_election: bool) -> bool:
    if before_election:
        return event.kind in _PRE_ELECTION_KINDS
    if event.kind == "health_status.changed" and event.detail.get("verdict") in _HEALTHY:
        return False
    return event.kind in _FAILOVER_TEMPLATES


def _build_history(events: Sequence[Event], previous_serving: Event | None) -> FailoverHistory:
    began_at_ms = events[0].time_ms
    opened = next(e for e in events if e.kind == "epoch.opened")
    served = next((e for e in events if e.kind == "epoch.serving" and e.time_ms >= opened.time_ms), None)
    old_primary = (
        str(previous_serving.detail.get("leader") or previous_serving.detail.get("node") or previous_serving.source)
        if previous_serving is not None
        else None
    )

    def offset(kind: str, source: str | None = None) -> int | None:
        matching = [e for e in events if e.kind == kind and source in (None, e.source) and e.time_ms >= opened.time_ms]
        return None if not matching else round(matching[0].time_ms - began_at_ms)

    return FailoverHistory(
        switchover=any(e.kind == "switchover.started" for e in events if e.time_ms <= opened.time_ms),
        epoch=served.epoch if served is not None else max(e.epoch for e in events),
        old_primary=old_primary,
        new_primary=str(served.detail.get("leader") or served.source) if served is not None else None,
        began_at_ms=began_at_ms,
        opened_ms=offset("epoch.opened"),
        chosen_ms=offset("candidate.chosen"),
        promoted_ms=offset("primary.promoted"),
        serving_ms=None if served is None else round(served.time_ms - began_at_ms),
        rejoined_ms=offset("node.rejoined", old_primary) if old_primary is not None else None,
        entries=tuple(_build_entry(e, began_at_ms) for e in events),
    )


def _build_entry(event: Event, began_at_ms: float) -> HistoryEntry:
    readings = event.detail.get("readings")
    evidence = map(_format_reading, readings) if isinstance(readings, list) else ()
    return HistoryEntry(
        at_ms=event.time_ms,
        offset_ms=round(event.time_ms - began_at_ms),
        source=event.source,
        kind=event.kind,
        message=format_event(event),
        rule=event.rule,
        rule_description=describe_rule(event.rule) if event.rule is not None else None,
        evidence=(*evidence, *(message for _, message in parse_symptoms(event.detail.get("symptoms")))),
    )


def format_event(event: Event) -> str:
    """An entry of the journal as a sentence without its subject; of a kind that has none, its details."""
    fields = _TemplateFields(event)
    template = _FAILOVER_TEMPLATES.get(event.kind) or _OTHER_TEMPLATES.get(event.kind)
    if template is not None:
        return template.format_map(fields)
    excluded = ("author", "address", "origin", "readings", "symptoms", "traffic")
    text = ", ".join(f"{name} {value}" for name, value in event.detail.items() if name not in excluded)
    return f"{text}{fields['by_whom']}".strip()


def format_event_with_kind(event: Event) -> str:
    """The same, where nothing else names the kind."""
    text = format_event(event)
    if event.kind in _FAILOVER_TEMPLATES or event.kind in _OTHER_TEMPLATES:
        return text
    return f"{event.kind}: {text}" if text else event.kind


def _format_reading(reading: JsonValue) -> str:
    if not isinstance(reading, dict):
        return str(reading)
    age = reading.get("age_ms")
    when = "" if age is None else f" ({age} ms before)"
    return f"{reading.get('source')}: {reading.get('message')}{when}"


def format_policy_changes(changes: Mapping[str, JsonValue], prefix: str = "") -> str:
    """A change of the policy: ``durability = degrading, nodes.n2.priority = 10``."""
    parts = []
    for name, value in changes.items():
        if isinstance(value, dict):
            parts.append(format_policy_changes(value, f"{prefix}{name}."))
        else:
            parts.append(f"{prefix}{name} = {_format_setting(value)}")
    return ", ".join(parts)


def _format_setting(value: JsonValue) -> str:
    """As people set it."""
    if isinstance(value, bool):
        return str(value).lower()
    return "unset" if value is None else str(value)


class _TemplateFields(dict[str, str]):
    """What an entry of the journal has, for the sentences below; what it lacks reads as "?"."""

    def __init__(self, event: Event) -> None:
        super().__init__({k: str(v) for k, v in event.detail.items() if not isinstance(v, list | dict)})
        self["epoch"] = str(event.epoch)
        self["started_as"] = "a standby" if event.detail.get("standby") else "a primary, closed"
        origin = f", from {self['origin']}" if "origin" in self else ""
        self["by_whom"] = f" by {self['author']}{origin} ({self['address']})" if "author" in self else ""
        waited = f"; {self['waiting']} waited for its locks, first {self['longest_blocked']}"
        self["who_waited"] = waited if "longest_blocked" in self else ""
        changes = event.detail.get("changes")
        self["changed"] = format_policy_changes(changes) if isinstance(changes, dict) else "?"
        self["how"] = "at once (fenced)" if event.detail.get("immediate") else "in good order"

    def __missing__(self, key: str) -> str:
        return "?"


_FAILOVER_TEMPLATES = {
    "health_status.changed": "holds {about} for {verdict}: {evidence}",
    "primary.symptoms_detected": "noted what its PostgreSQL did, because {why}",
    "switchover.started": "was asked to hand over to {target}{by_whom}",
    "policy.changed": "was given another policy{by_whom}: {changed}",
    "switchover.cancelled": "gave the hand-over up",
    "epoch.opened": "opened epoch {epoch}: {reason}",
    "election.joined": "joined epoch {epoch}, following nobody; its log ends at {position} of timeline {timeline}",
    "candidate.chosen": "chose {candidate}: {reason}",
    "primary.promoted": "has left recovery on timeline {epoch}; it acknowledges nothing yet",
    "epoch.serving": "passed the barrier and serves: commits need {quorum}",
    "postgres.stopped": "stopped its PostgreSQL {how}",
    "postgres.killed": "killed its PostgreSQL",
    "postgres.started": "started its PostgreSQL as {started_as}",
    "postgres.adopted": "adopted a PostgreSQL server that was started outside Holdfast",
    "upstream.set": "follows {upstream}",
    "rewind.started": "takes back its log beyond the fork (it ended at {end}), with {source} as the source",
    "rewind.failed": "could not rewind: {reason}",
    "rewind.done": "has rewound its directory, and is the new member {incarnation}",
    "clone.started": "copies the data of {source}",
    "clone.done": "has a copy of {source}'s data, and is the new member {incarnation}",
    "walsender.ended": "ended a broken connection of {node}, which kept it from connecting again",
    "objects.restored": "restored {objects}",
    "role.restored": "gave {role} the password of its file again: somebody had changed it, or its right to log in",
    "walsender.killed": "killed a connection of {node} that stood still, while every commit waited for standbys",
    "node.rejoined": "is back: it streams from {upstream}",
    "clients.held": "had {held} statements wait, the longest for {longest_ms} ms; {refused} of them were refused, "
    "{unknown} have an unknown outcome, and {undone} transactions were undone",
    "crash.attributed": "attributes the crash to a backend: {evidence}",
    "quarantine.added": "suspects {suspect} of it, in flight in {sessions} sessions, for {ran_ms} ms at most "
    "({standing} from now on): {statement}",
    "quarantine.released": "lets everybody run {suspect} again: {statement}",
    "quarantine.reviewed": "passes a word on suspect {suspect} on{by_whom}: {verdict}",
    "breaker.opened": "only probes {node} now: {failures} connections in a row came to nothing",
    "breaker.closed": "uses {node} again, after {duration_ms} ms",
    "pool.nearly-full": "has had {percent} % of the {places} connections of {user} in {database} in use for ten "
    "seconds ({port} port); {waiting} sessions wait for one",
    "pool.recovered": "has connections of {user} in {database} to spare again ({port} port)",
    "outcomes.unknown": "names the clients of transactions that their server took with it: {unknown} with an unknown "
    "outcome, {undone} undone",
    "session.cancelled": "cancelled a statement of {user} in {database}, after {spent_ms} ms: {statement}{who_waited}",
    "session.ended": "ended a session of {user} in {database}, after {spent_ms} ms; its last statement: {statement}"
    "{who_waited}",
    "session.timed-out": "gave up a session of {user} in {database} that its server had not stopped, after {spent_ms} "
    "ms; its statement: {statement}",
    "index.suggested": "misses an index on {index}, with which {statement_id} of {user} in {database} would cost "
    "{gain} times less ({how}): {statement}",
    "index.built": "built {name}, an index on {index}, in {duration_ms} ms{by_whom}",
    "index.failed": "did not build an index on {index}{by_whom}: {reason}",
    "session.deadlock": "says who was in a deadlock: {user} in {database} lost ({statement}), and the others went on "
    "({others})",
    "ramp.started": "lets {limit} statements in at once, {percent} % of the usual {usual}: the new primary is cold",
    "ramp.step": "lets {limit} statements in at once, {percent} % of the usual {usual}; {waited} had to wait before",
    "ramp.ended": "lets everybody in again, after {duration_ms} ms",
    "cache.warmed": "had {warm_blocks} of the {hot_blocks} blocks in its cache that had been hot before, and read "
    "{read_blocks} of the others in {duration_ms} ms",
    "cache.cold": "cannot keep its cache warm: {reason}",
    "ramp.requested": "passes an order for the ramp on{by_whom}: {order}",
    "wal.analyzed": "found {transactions} transactions ({lost_bytes} bytes) in its log beyond the fork at {fork}",
    "capture.done": "was captured before it was touched: {files} files, {bytes} bytes, in {duration_ms} ms ({directory})",
    "capture.partial": "was captured before it was touched, and not all of it: {files} files, {bytes} bytes, in "
    "{duration_ms} ms ({directory}); missing is {missing}",
    "capture.failed": "could not be captured before it was touched: {reason}",
    "capture.sent": "sent its capture to {to}: {files} files in {duration_ms} ms",
    "capture.upload_failed": "could not send its capture to {to}, and tries again later: {reason}",
    "snapshot.done": "ran the command for a snapshot of its volume: {outcome}",
    "durability.weakened": "found weakened durability: {reason}",
    "wal.analysis_failed": "could not list what lies in its log beyond the fork: {reason}",
    "rows.salvaged": "read {rows} rows of lost transactions",
    "rows.partially_salvaged": "read {rows} rows of lost transactions, and not all: {missing}",
    "failover.approved": "has a person's approval for the failover{by_whom}",
    "isolation.started": "let {kept_out} into its PostgreSQL no more, by {measures}",
    "isolation.lifted": "lets others in again ({measures}): {reason}",
    "isolation.failed": "could not {order} its isolation by {measure}: {reason}",
    "isolation.command": "ran the command to {order} the isolation of {node}: {outcome}",
    "fence.done": "ran the fencing command against {node}: {outcome}",
    "parity.checked": "compared what standbys have with the primary's{by_whom}: {outcome}",
    "incident.reported": "wrote the report of incident {incident}{by_whom}",
    "cluster.started": "started the cluster{by_whom}",
    "cluster.stopped": "stopped the cluster{by_whom}",
    "hook.done": "ran the hook for {role}: {outcome}",
    "alarm": "raises an alarm: {reason}",
    "violation": "met what no rule covers, and fenced itself: {reason}",
}
"""What each kind of entry means, to somebody who has not read the protocol. Kinds that are not here are left out."""
_OTHER_TEMPLATES = {
    "waiting": "waits: {reason}",
    "cluster.created": "made the cluster, with {node} as its first primary",
    "switchover.scheduled": "was told to plan a hand-over to {target}{by_whom}",
    "switchover.unscheduled": "gave the planned hand-over up{by_whom}",
    "switchover.missed": "did not hand over as planned: {reason}",
    "switchover.refused": "did not hand over as planned: {reason}",
    "quorum.dcs": "put into the register that commits need {quorum}",
    "lease.revoked": "took back the lease of {holder}",
    "quorum.postgres": "waits for {quorum} before it acknowledges",
    "agent.stopped": "stopped",
}
"""The same of entries that are part of no story, for those who read the whole journal."""
