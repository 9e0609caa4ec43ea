"""Reconstruction of failovers and switchovers from the event log, and the text of each kind of event."""

import math
import re
from bisect import insort
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace

from pydantic import JsonValue

from holdfast.cluster.rule_descriptions import describe_rule
from holdfast.core.model.event import Event
from holdfast.core.model.node_report import HealthState
from holdfast.core.model.symptoms import parse_symptoms
from holdfast.dcs.hlc import sort_causally

MAX_ONSET_LOOKBACK_MS = 600_000
"""Maximum time by which a health status change or switchover request may precede the election that it caused."""

_COUNTED_NOUN = re.compile(r"\{(\w+)\} (?:statement|transaction|file|row|byte|client)s\b")
_FAILURE_MARGIN_MS = 30_000
"""Time before and after a failover in which waits and errors of clients count as its effects."""
_SWITCHOVER_MARGIN_MS = 2000
"""The same after a switchover. It is shorter, because the old primary has closed all its connections."""
_IMPACT_KINDS = ("clients.held", "outcomes.unknown")
_SWITCHOVER_KINDS = ("switchover.started", "switchover.cancelled")
_OPENING_KINDS = ("epoch.opened", "region.promoted")
DEMOTION_KINDS = ("region.demoted", "region.fenced")
_HEALTHY = {HealthState.HEALTHY.value, HealthState.UNKNOWN.value}


@dataclass(frozen=True, slots=True)
class HistoryEntry:
    """One event of a failover. ``offset_ms`` is relative to the first entry."""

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
    """One failover or switchover. Milestones are in milliseconds after ``began_at_ms``, or None if not reached.

    ``began_at_ms`` is the Unix time of its first event. The milestones are the opening of the epoch, the choice of the
    candidate, its promotion, the moment from which it accepts writes, and the return of the old primary as a standby.
    """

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
    game_day: bool = False
    """True if a game day caused it."""
    former_region: str | None = None
    """The region that had the old primary, if this region was promoted. Its events are in its own event log."""

    @property
    def was_region_fenced(self) -> bool:
        return any(entry.kind == "region.fenced" for entry in self.entries)


def find_last_failover(events: Sequence[Event]) -> FailoverHistory | None:
    failovers = find_failovers(events)
    return failovers[-1] if failovers else None


def find_failovers(events: Sequence[Event]) -> tuple[FailoverHistory, ...]:
    """Return all failovers and switchovers, oldest first."""
    return tuple(history for history, _ in split_by_failover(events))


def split_by_failover(events: Sequence[Event]) -> tuple[tuple[FailoverHistory, tuple[Event, ...]], ...]:
    """Return each failover with all events from its start until the start of the next one, or the region's demotion.

    The proxies' reports of client impact are the exception: each goes to the failover that caused it, if any.
    """
    ordered = list(_add_missing_openings(sort_causally(events)))
    starts = list(_find_failover_starts(ordered))
    ends = [*(onset for _, _, onset in starts[1:]), len(ordered)][: len(starts)]
    histories = []
    indexes = []
    for (previous_serving, opened, onset), next_onset in zip(starts, ends, strict=True):
        end = next((i + 1 for i in range(opened, next_onset) if ordered[i].kind in DEMOTION_KINDS), next_onset)
        own = [i for i in range(onset, end) if ordered[i].kind not in _IMPACT_KINDS]
        relevant = [ordered[i] for i in own if _is_relevant(ordered[i], before_election=i < opened)]
        history = _build_history(relevant, previous_serving)
        histories.append(replace(history, game_day=_is_game_day_running(ordered, opened)))
        indexes.append(own)
    for index, number in _assign_impact_reports(ordered, histories):
        insort(indexes[number], index)
    result = []
    for history, own, (_, opened, _) in zip(histories, indexes, starts, strict=True):
        relevant = [ordered[i] for i in own if _is_relevant(ordered[i], before_election=i < opened)]
        entries = tuple(_build_entry(event, history.began_at_ms) for event in relevant)
        result.append((replace(history, entries=entries), tuple(ordered[i] for i in own)))
    return tuple(result)


def _assign_impact_reports(ordered: Sequence[Event], histories: Sequence[FailoverHistory]) -> Iterator[tuple[int, int]]:
    """Yield the index of each report of client impact that a failover explains, and the index of that failover."""
    last_counts: dict[str, Event] = {}
    for index, event in enumerate(ordered):
        if event.kind not in _IMPACT_KINDS:
            continue
        if event.kind == "clients.held":
            last_counts[event.source] = event
        # A list of interrupted transactions follows the report that counts them.
        number = _find_cause_of_impact(last_counts.get(event.source, event), histories)
        if number is not None:
            yield index, number


def _find_cause_of_impact(report: Event, histories: Sequence[FailoverHistory]) -> int | None:
    for number, history in enumerate(histories):
        if history.epoch == report.detail.get("resumed_epoch"):
            return number
    following = sum(history.began_at_ms <= report.time_ms for history in histories)
    delay_ms = _measure_impact_delay_ms(report, histories[following - 1]) if following else math.inf
    follows_switchover = following > 0 and histories[following - 1].switchover
    if delay_ms > 0 and following < len(histories) and not histories[following].switchover:
        # Clients notice a crash before the agents record it.
        lead_ms = histories[following].began_at_ms - report.time_ms
        if lead_ms <= _FAILURE_MARGIN_MS and (follows_switchover or lead_ms < delay_ms):
            return following
    margin_ms = _SWITCHOVER_MARGIN_MS if follows_switchover else _FAILURE_MARGIN_MS
    return following - 1 if delay_ms <= margin_ms else None


def _measure_impact_delay_ms(report: Event, history: FailoverHistory) -> float:
    """Return the time from the end of a failover until the reported impact began; at most 0 if they overlap."""
    if history.serving_ms is None or report.epoch < history.epoch:
        return 0
    duration_ms = report.detail.get("duration_ms", report.detail.get("longest_ms"))
    began_at_ms = report.time_ms - (duration_ms if isinstance(duration_ms, int) else 0)
    return began_at_ms - history.began_at_ms - history.serving_ms


def _is_game_day_running(ordered: Sequence[Event], index: int) -> bool:
    """Return whether a game day was started under the primary that served before ``index``, and has not ended."""
    earlier = (ordered[i] for i in reversed(range(index)))
    kinds = ("epoch.serving", "game_day.started", "game_day.failed", "game_day.cancelled")
    return next((event.kind for event in earlier if event.kind in kinds), None) == "game_day.started"


def _add_missing_openings(ordered: Sequence[Event]) -> Iterator[Event]:
    """Insert ``epoch.opened`` before the first vote of an election that lacks it.

    The agent that opened the epoch cannot record that if it has lost etcd's response, or has failed itself.
    """
    explained = {e.epoch for e in ordered if e.kind in (*_OPENING_KINDS, "cluster.created", "upgrade.committed")}
    serving_epoch = math.inf
    for event in ordered:
        if event.kind == "epoch.serving":
            serving_epoch = event.epoch
        elif event.kind in DEMOTION_KINDS:
            serving_epoch = math.inf
        elif event.kind == "election.joined" and event.epoch > serving_epoch and event.epoch not in explained:
            explained.add(event.epoch)
            yield replace(event, source="an agent", kind="epoch.opened", rule=None, detail={"reason": "not recorded"})
        yield event


def _find_failover_starts(ordered: Sequence[Event]) -> Iterator[tuple[Event | None, int, int]]:
    """Yield, per failover, the previous primary's event and the indexes of ``epoch.opened`` and of the onset.

    An epoch that was superseded before it accepted writes does not start another failover.
    """
    previous_serving: Event | None = None
    start = 0
    is_open = False
    for i, event in enumerate(ordered):
        if event.kind in ("epoch.serving", "cluster.created"):
            previous_serving = event
            start = i + 1
            is_open = False
        elif event.kind in DEMOTION_KINDS:
            previous_serving = None
            start = i + 1
            is_open = False
        elif event.kind in _OPENING_KINDS and not is_open:
            is_open = True
            yield previous_serving, i, _find_onset(ordered, start, i)


def _find_onset(events: Sequence[Event], start: int, opened: int) -> int:
    """Return the index at which the run of unhealthy statuses before the election began, or else ``opened``."""
    onset = opened
    max_lookback_ms = float(MAX_ONSET_LOOKBACK_MS)
    recovered_voters = set()
    is_cancelled = False
    for i in range(opened - 1, start - 1, -1):
        event = events[i]
        is_vote = event.kind == "health_status.changed"
        is_recovery = is_vote and event.detail.get("state") in _HEALTHY
        if events[opened].time_ms - event.time_ms > max_lookback_ms:
            break
        if onset != opened and (is_recovery or event.kind == "node.rejoined"):
            break
        if is_recovery:  # between the other voters' statuses and the election
            recovered_voters.add(event.source)
        elif event.kind == "failover.approved":
            max_lookback_ms = math.inf  # manual approval has no time limit
        elif event.kind == "switchover.cancelled":
            is_cancelled = True
        is_request = event.kind == "switchover.started" and not is_cancelled
        if is_request or (is_vote and event.source not in recovered_voters):
            onset = i
    return onset


_PRE_ELECTION_KINDS = (
    "health_status.changed",
    *_SWITCHOVER_KINDS,
    "failover.approved",
    "postgres.stopped",
    "repair.started",
    "postgres.killed",
)


def _is_relevant(event: Event, *, before_election: bool) -> bool:
    if before_election:
        return event.kind in _PRE_ELECTION_KINDS
    if event.kind == "health_status.changed" and event.detail.get("state") in _HEALTHY:
        return False
    return event.kind in _FAILOVER_TEMPLATES


def _build_history(events: Sequence[Event], previous_serving: Event | None) -> FailoverHistory:
    began_at_ms = events[0].time_ms
    opened = next(e for e in events if e.kind in _OPENING_KINDS)
    promotion = next((e for e in events if e.kind == "region.promoted"), None)
    requests = [e.kind for e in events if e.kind in _SWITCHOVER_KINDS and e.time_ms <= opened.time_ms]
    served = next((e for e in events if e.kind == "epoch.serving" and e.time_ms >= opened.time_ms), None)
    old_primary = (
        str(previous_serving.detail.get("leader") or previous_serving.detail.get("node") or previous_serving.source)
        if previous_serving is not None
        else None
    )

    # A primary can fail after it has begun a switchover. The voters can also take its clean shutdown for a failure.
    stops = [e for e in events if e.kind == "postgres.stopped" and e.source == old_primary]
    is_clean = any(not e.detail.get("immediate") and (served is None or e.time_ms <= served.time_ms) for e in stops)
    is_switchover = requests[-1:] == ["switchover.started"] and (is_clean or opened.rule != "epoch.leader-failed")
    if promotion is not None:
        is_switchover = promotion.detail.get("fencing") == ""

    def offset(kind: str, source: str | None = None) -> int | None:
        matching = [e for e in events if e.kind == kind and source in (None, e.source) and e.time_ms >= opened.time_ms]
        return None if not matching else _compute_offset_ms(matching[0], began_at_ms)

    return FailoverHistory(
        switchover=is_switchover,
        epoch=served.epoch if served is not None else max(e.epoch for e in events),
        old_primary=old_primary,
        new_primary=str(served.detail.get("leader") or served.source) if served is not None else None,
        began_at_ms=began_at_ms,
        opened_ms=offset(opened.kind),
        chosen_ms=offset("candidate.chosen"),
        promoted_ms=offset("primary.promoted"),
        serving_ms=None if served is None else _compute_offset_ms(served, began_at_ms),
        rejoined_ms=offset("node.rejoined", old_primary) if old_primary is not None else None,
        former_region=None if promotion is None else str(promotion.detail.get("peer")),
    )


def _compute_offset_ms(event: Event, began_at_ms: float) -> int:
    # Nodes store their events independently, so the onset can still move. Rounding each time before the subtraction
    # keeps the interval between two steps independent of it.
    return round(event.time_ms) - round(began_at_ms)


def _build_entry(event: Event, began_at_ms: float) -> HistoryEntry:
    readings = event.detail.get("readings")
    evidence = map(_format_reading, readings) if isinstance(readings, list) else ()
    return HistoryEntry(
        at_ms=event.time_ms,
        offset_ms=_compute_offset_ms(event, began_at_ms),
        source=event.source,
        kind=event.kind,
        message=format_event(event),
        rule=event.rule,
        rule_description=describe_rule(event.rule) if event.rule is not None else None,
        evidence=(*evidence, *(finding.message for finding in parse_symptoms(event.detail.get("symptoms")))),
    )


def format_event(event: Event) -> str:
    """Return the event as a sentence whose implied subject is its source. Unknown kinds list their details."""
    fields = _TemplateFields(event)
    template = _FAILOVER_TEMPLATES.get(event.kind) or _OTHER_TEMPLATES.get(event.kind)
    if event.kind == "writes.resumed" and "before_ms" not in event.detail:
        template = "acknowledged its first commit {after_ms} ms after it saw the new primary"
    if template is not None:
        template = _COUNTED_NOUN.sub(lambda match: match[0][:-1] if fields[match[1]] == "1" else match[0], template)
        return template.format_map(fields)
    excluded = ("author", "address", "origin", "readings", "symptoms", "traffic")
    text = ", ".join(f"{name} {value}" for name, value in event.detail.items() if name not in excluded)
    return f"{text}{fields['requested_by']}".strip()


def format_event_with_kind(event: Event) -> str:
    """Format the event like `format_event`, but prefix kinds that have no template with their name."""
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


def format_policy_changes(changes: Mapping[str, JsonValue]) -> str:
    """Format a policy change, such as ``durability = degrading, nodes.n2.priority = 10``."""
    return ", ".join(f"{name} = {value}" for name, value in flatten_settings(changes))


def flatten_settings(settings: Mapping[str, JsonValue], prefix: str = "") -> Iterator[tuple[str, str]]:
    """Yield the dotted name and the formatted value of each nested setting."""
    for name, value in settings.items():
        if isinstance(value, dict):
            yield from flatten_settings(value, f"{prefix}{name}.")
        else:
            yield f"{prefix}{name}", _format_setting(value)


def _format_setting(value: JsonValue) -> str:
    if isinstance(value, bool):
        return str(value).lower()
    return "unset" if value is None else str(value)


class _TemplateFields(dict[str, str]):
    """Event details and derived values for the templates below. A missing field is rendered as "?"."""

    def __init__(self, event: Event) -> None:
        super().__init__({k: str(v) for k, v in event.detail.items() if not isinstance(v, list | dict)})
        self["epoch"] = str(event.epoch)
        self["started_as"] = "a standby" if event.detail.get("standby") else "a primary, not yet writable"
        origin = f", from {self['origin']}" if "origin" in self else ""
        self["requested_by"] = f" by {self['author']}{origin} ({self['address']})" if "author" in self else ""
        blocked = f"; {self['waiting']} waited for its locks, longest: {self['longest_blocked']}"
        self["blocked_sessions"] = blocked if "longest_blocked" in self else ""
        changes = event.detail.get("changes")
        self["changed"] = format_policy_changes(changes) if isinstance(changes, dict) else "?"
        self["promotion"] = (
            f"without a switchover (fencing: {self['fencing']})" if self["fencing"] else "by a switchover"
        )
        self["shutdown_mode"] = "immediate shutdown, fenced" if event.detail.get("immediate") else "clean shutdown"

    def __missing__(self, key: str) -> str:
        return "?"


_FAILOVER_TEMPLATES = {
    "health_status.changed": "considers {about} {state}: {evidence}",
    "health.observed": "found serious problems in its periodic check",
    "primary.symptoms_detected": "recorded a diagnostic snapshot of PostgreSQL because {reason}",
    "switchover.started": "was asked to switch over to {target}{requested_by}",
    "policy.changed": "received a policy change{requested_by}: {changed}",
    "membership.requested": "was asked to {operation} {node}{requested_by}",
    "membership.changed": "completed the request to {operation} {node}",
    "config.changed": "stored version {version} of the PostgreSQL configuration{requested_by}: {names}",
    "roles.changed": "created or altered roles{requested_by}: {names}",
    "database.changed": "created or altered the database {name}{requested_by}",
    "canary.started": "applied the change of {subject} as a canary",
    "canary.kept": "kept the change of {subject}: {reason}",
    "canary.rolled_back": "rolled back the change of {subject}: {reason}",
    "canary.excluded": "could not roll back the change of {subject}, and was excluded from reads: {reason}",
    "config.restored": "restored version {version} of the PostgreSQL configuration in the DCS from its own copy",
    "restart.requested": "requested a restart of {node} ({method}){requested_by}",
    "restart.refused": "left PostgreSQL running during its restart, because a failover could lose data: {reason}",
    "procedure.started": "started {title}{requested_by}",
    "procedure.failed": "stopped {title} after an error in {step}",
    "procedure.forgotten": "removed the record of {title}{requested_by}",
    "procedure.aborted": "aborted {title}{requested_by}",
    "procedure.finished": "completed {title}{requested_by}",
    "switchover.aborted": "aborted the switchover: {reason}",
    "switchover.forced": "forced a switchover in order to stop, which empties {reason}",
    "switchover.cancelled": "cancelled the switchover",
    "epoch.opened": "opened epoch {epoch}: {reason}",
    "region.promoted": "chose {candidate} to take over from region {peer} in epoch {epoch}, {promotion}{requested_by}",
    "region.last_commit": "was promoted with the commits that the other region made until {committed_at}",
    "region.switchover_started": "was asked to switch over to region {peer}{requested_by}",
    "region.switchover_aborted": "aborted the region switchover: {reason}",
    "region.demoted": "made this region the standby of region {peer}",
    "region.fenced": "fenced this region in favor of region {peer}{requested_by}",
    "election.joined": "joined the election for epoch {epoch}; its WAL ends at {position} on timeline {timeline}",
    "candidate.chosen": "chose {candidate}: {reason}",
    "primary.promoted": "was promoted on timeline {epoch}; commits are not acknowledged yet",
    "epoch.serving": "passed the barrier and accepts writes; commits need {quorum}",
    "postgres.stopped": "stopped PostgreSQL ({shutdown_mode})",
    "repair.started": "began to {step} its server ({symptom} failure): {error}",
    "postgres.killed": "killed PostgreSQL",
    "postgres.started": "started PostgreSQL as {started_as}",
    "postgres.adopted": "adopted a PostgreSQL server that was started outside Holdfast",
    "upstream.set": "follows {upstream}",
    "rewind.started": "started pg_rewind from {source}; local WAL ended at {end}",
    "rewind.failed": "could not rewind: {reason}",
    "rewind.done": "finished pg_rewind; new incarnation {incarnation}",
    "clone.staging": "started copying {source} beside its present files",
    "reinit.cancelled": "cancelled its reinitialization, which has failed",
    "clone.started": "started cloning {source}",
    "clone.done": "finished cloning {source}; new incarnation {incarnation}",
    "walsender.ended": "terminated a stale WAL sender that prevented {node} from reconnecting",
    "objects.restored": "restored {objects}",
    "role.restored": "restored role {role} from its password file: its password or LOGIN attribute had been changed",
    "walsender.killed": "killed the stalled WAL sender of {node} while commits were waiting for standbys",
    "node.rejoined": "rejoined and streams from {upstream}",
    "clients.held": "held {held} statements for up to {longest_ms} ms, and counted {refused} statements as "
    "refused, {unknown} with an unknown outcome, and {rolled_back} transactions as rolled back",
    "writes.resumed": "acknowledged its last commit {before_ms} ms before it saw the new primary, and the next "
    "{after_ms} ms afterwards",
    "proxy.lost": "found that the lease of proxy {proxy} had expired; it had {clients} clients",
    "crash.attributed": "attributed the crash to a backend: {evidence}",
    "quarantine.added": "quarantined query {query} ({state}), which was running in {sessions} sessions for up to "
    "{runtime_ms} ms at the crash: {statement}",
    "quarantine.refused": "refused query {query}, which was on probation: {evidence}",
    "quarantine.released": "released query {query} from quarantine: {statement}",
    "quarantine.reviewed": "received a review of quarantined query {query}{requested_by}: {decision}",
    "breaker.opened": "opened the circuit breaker for {node} after {failures} consecutive connection failures",
    "breaker.closed": "closed the circuit breaker for {node} after {duration_ms} ms",
    "pool.nearly-full": "has used {percent} % of the {size} pool connections of {user} in {database} for ten "
    "seconds ({port} port); {waiting} sessions are waiting",
    "pool.recovered": "has free pool connections for {user} in {database} again ({port} port)",
    "outcomes.unknown": "reported transactions that lost their server connection: {unknown} with an unknown outcome, "
    "{rolled_back} rolled back",
    "session.cancelled": "cancelled a statement of {user} in {database} after {elapsed_ms} ms: {statement}"
    "{blocked_sessions}",
    "session.ended": "terminated a session of {user} in {database} after {elapsed_ms} ms; last statement: {statement}"
    "{blocked_sessions}",
    "session.stop-requested": "was asked{requested_by} to {action} session {session} of {user} in {database} "
    "({outcome}); statement: {statement}",
    "session.timed-out": "closed a session of {user} in {database} after {elapsed_ms} ms because the server had not "
    "stopped it; statement: {statement}",
    "index.suggested": "suggested an index on {index}, which would make {statement_id} of {user} in {database} "
    "{gain} times cheaper ({how}): {statement}",
    "index.built": "built index {name} on {index} in {duration_ms} ms{requested_by}",
    "index.failed": "could not build an index on {index}{requested_by}: {reason}",
    "events.limited": "stores only some events of the kind {limited_kind}, which are too frequent; its log has all",
    "shed.started": "began to shed the work of {classes}, until {min_duration_s} s after the failover",
    "shed.ended": "stopped shedding after {duration_ms} ms and {rejected} rejected statements",
    "ramp.started": "started the ramp at {percent} %: at most {limit} concurrent statements (baseline {baseline})",
    "ramp.step": "set the ramp to {percent} %: at most {limit} concurrent statements (baseline {baseline}); "
    "{queued} were queued in the previous step",
    "throttle.started": "found that {subject} needs throttling (throttling={mode})",
    "throttle.ended": "found that {subject} no longer needs throttling",
    "response.started": "began the automatic action {action}: {message}",
    "response.ended": "ended the automatic action {action}",
    "response.stopped": "stopped a statement of {session}",
    "ramp.ended": "ended the ramp after {duration_ms} ms",
    "backup.done": "took the {type} backup {label} of {bytes} bytes in {duration_ms} ms",
    "backup.failed": "could not finish the {job}: {reason}",
    "backup.verified": "restored and checked backup {label} in {duration_ms} ms",
    "backup.damaged": "found that backup {label} fails its test restore: {reason}",
    "backup.expired": "removed the expired backups {labels}",
    "backup.marked": "created the restore point {name} at {lsn}",
    "archive.fallback_started": "cannot stream, and replays the other region's archive from segment {segment} on",
    "archive.fetched": "archived WAL segment {segment} from another node's copy",
    "archive.gap": "could not archive the WAL from segment {segment} on, which no node has: a new backup is needed",
    "archive.queued": "queued the former primary's WAL segments {first} to {last} for archive_command",
    "archive.incomplete": "lacks WAL segments from {first} to {last}, which archive_command may not have archived",
    "archive.skipped": "stopped offering {file} to archive_command, which refused it twice while accepting other "
    "files: check that the archive has it",
    "upgrade.started": "holds the clients for an upgrade in place to PostgreSQL {major}{requested_by}",
    "upgrade.committed": "installs the committed upgrade to PostgreSQL {major}",
    "upgrade.abandoned": "abandoned the upgrade, and returns to the old version: {reason}",
    "upgrade.switched": "made cluster {active} the writable one{requested_by}",
    "upgrade.switch_ended": "ends an interrupted cutover or rollback; cluster {active} is writable",
    "slots.restart": "restarts its standby to load logical slots: {slots}",
    "slots.gap_cleared": "cleared the gap of logical slot {slot}{requested_by}",
    "ramp.requested": "received a ramp request{requested_by}: {action}",
    "wal.analyzed": "found {transactions} transactions ({lost_bytes} bytes of WAL) after the divergence point "
    "{divergence_lsn}",
    "capture.done": "took a capture: {files} files, {bytes} bytes, in {duration_ms} ms ({directory})",
    "capture.partial": "took a partial capture: {files} files, {bytes} bytes, in {duration_ms} ms ({directory}); "
    "missing: {missing}",
    "capture.failed": "could not take a capture: {reason}",
    "capture.sent": "uploaded its capture to {target}: {files} files in {duration_ms} ms",
    "capture.upload_failed": "could not upload its capture to {target} and will retry: {reason}",
    "snapshot.removed": "removed the snapshot {snapshot}, because {reason}",
    "snapshot.done": "ran the volume snapshot command: {outcome}",
    "durability.weakened": "found weakened durability: {reason}",
    "wal.analysis_failed": "could not analyze its divergent WAL: {reason}",
    "table.rescued": "copied {rows} rows of a rescued table into {copy}",
    "rows.salvaged": "salvaged {rows} rows of lost transactions",
    "rows.partially_salvaged": "salvaged {rows} rows of lost transactions; missing: {missing}",
    "failover.approved": "received approval for the failover{requested_by}",
    "isolation.started": "blocked connections to PostgreSQL from {blocked}, using {measures}",
    "isolation.lifted": "lifted its isolation ({measures}): {reason}",
    "isolation.failed": "could not {operation} its isolation using {measure}: {reason}",
    "isolation.command": "ran the command to {operation} the isolation of {node}: {outcome}",
    "fence.done": "ran the fencing command against {node}: {outcome}",
    "incident.reported": "wrote the report of incident {incident}{requested_by}",
    "cluster.started": "started the cluster{requested_by}",
    "cluster.stopped": "stopped the cluster{requested_by}",
    "hook.done": "ran the hook for {role}: {outcome}",
    "alarm": "raised an alarm: {reason}",
    "violation": "reached a state that no rule covers and fenced itself: {reason}",
}
"""Message templates by event kind. Only these kinds appear in a failover history."""
_OTHER_TEMPLATES = {
    "waiting": "is waiting: {reason}",
    "cluster.created": "created the cluster with {node} as the primary",
    "region.added": "added the standby region {peer}{requested_by}",
    "region.removed": "removed the standby region {peer}{requested_by}",
    "region.rejoin_requested": "was asked to rejoin as the standby of region {peer}{requested_by}",
    "region.relay_changed": "recorded {relay} as the relay, which streams from the other region",
    "switchover.scheduled": "was asked to schedule a switchover to {target}{requested_by}",
    "switchover.unscheduled": "cancelled the scheduled switchover{requested_by}",
    "switchover.missed": "missed the scheduled switchover: {reason}",
    "switchover.refused": "refused the scheduled switchover: {reason}",
    "game_day.started": "started a game day with a {fault}{requested_by} (trigger: {trigger})",
    "game_day.passed": "recorded that the game day passed, with an RTO of {rto_ms} ms",
    "game_day.failed": "recorded that the game day failed: {reason}",
    "game_day.refused": "refused a game day with a {fault}{requested_by}: {reason}",
    "game_day.cancelled": "cancelled the game day before injecting the fault: {reason}",
    "game_day.missed": "missed the scheduled game day: {reason}",
    "quorum.dcs": "recorded in the cluster state that commits need {quorum}",
    "lease.revoked": "revoked the lease of {holder}",
    "quorum.postgres": "configured PostgreSQL to wait for {quorum} at commit",
    "subscription.changed": "set synchronous_commit = on for subscription {subscription} in database {database}",
    "ramp.skipped": "needed no ramp: {reason}",
    "agent.installed": "started, and has not joined a cluster yet",
    "proxy.sessions_ended": "ended the sessions of the lost proxy at {address} ({sessions})",
    "commits.interrupted": "recorded the commits of epoch {commit_epoch} that it did not acknowledge",
    "outcomes.answered": "reported transactions of epoch {commit_epoch} as absent",
    "agent.stopped": "stopped",
}
"""Message templates of the kinds that appear only in the full event log."""
