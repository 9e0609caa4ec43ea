"""Why it may have happened, with the evidence for it, and what would make the next time better.

Candidates, not verdicts: the evidence is what observers saw before the primary was lost, and it is shown beside each.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from pydantic import JsonValue

from holdfast.forensics.capture.symptoms import SymptomKind, parse_symptoms
from holdfast.incident.failover_history import FailoverHistory, format_policy_changes
from holdfast.model.cluster_state import Quorum
from holdfast.model.event import Event
from holdfast.model.formatting import format_duration
from holdfast.model.node_report import HealthState

RECENT_MS = 15 * 60 * 1000
"""A change of settings counts as a candidate for this long."""
CPU_PRESSURE_PERCENT, IO_PRESSURE_PERCENT, MEMORY_PRESSURE_PERCENT = 60.0, 50.0, 10.0
"""Of ten seconds, in which something waited (/proc/pressure, "some"): from here on it is worth a look."""
SESSIONS_PERCENT = 90.0
_MAX_EVIDENCE = 6


@dataclass(frozen=True, slots=True)
class PossibleCause:
    """One thing that may have caused it. ``evidence`` says who saw what; ``look_at`` is where to find out more."""

    description: str
    evidence: tuple[str, ...]
    hint: str = ""


@dataclass(frozen=True, slots=True)
class Recommendation:
    """Something to change or to prove; ``command`` can be typed as it stands, if there is one."""

    description: str
    command: str = ""


class _CauseTemplate(NamedTuple):
    description: str
    hint: str
    drill: str


_CAUSES_BY_RULE = {
    "health.process-gone": _CauseTemplate(
        "its PostgreSQL ended: a crash, the kernel's out-of-memory killer, or a person",
        "the end of PostgreSQL's log on {old}, and `journalctl -k` there for killed processes",
        "primary-crash",
    ),
    "health.refused": _CauseTemplate(
        "its PostgreSQL and its agent were gone while the host was there: a reboot, or processes that were ended",
        "`last -x` and `journalctl -b -1` on {old}",
        "host-loss",
    ),
    "health.other-directory": _CauseTemplate(
        "its data directory was replaced by another one", "who changed disks or directories on {old}", "lost-disk"
    ),
    "health.unreachable": _CauseTemplate(
        "its host, its network or its power failed: nothing was heard of it on any path",
        "the console of {old}, its switch ports, and `journalctl -k -b -1` there",
        "power-loss",
    ),
    "health.disk-full": _CauseTemplate(
        "there was no room left on its disk",
        "what grew there: log kept for a standby or an archive that is stuck, temporary files, data",
        "disk-full",
    ),
    "health.storage-stall": _CauseTemplate(
        "its disk took no more writes",
        "`journalctl -k` on {old} for its device, and the storage below it (limits of a volume, a path that failed)",
        "storage-stall",
    ),
    "health.no-commit": _CauseTemplate(
        "its PostgreSQL committed nothing, and its disk was not seen to be why",
        "what PostgreSQL's processes on {old} waited for, in its log",
        "database-freeze",
    ),
    "health.no-connection": _CauseTemplate(
        "its PostgreSQL let nobody in any more, though its host answered",
        "PostgreSQL's log on {old}; a stopped or starved postmaster",
        "postmaster-freeze",
    ),
}
_DEGRADED_STATUSES = {HealthState.OVERLOADED.value, HealthState.REPLICATION_STALLED.value, HealthState.DISK_FULL.value}
"""Verdicts that open no epoch, or need not, and may tell why a later one did."""


def find_causes(
    history: FailoverHistory, incident_events: Sequence[Event], earlier_events: Sequence[Event]
) -> tuple[PossibleCause, ...]:
    """Candidates, the likeliest first; ``own`` is the incident's part of the journal, ``before`` what precedes it."""
    opened = [e for e in incident_events if e.kind == "epoch.opened"]
    health_events = [e for e in incident_events if e.kind == "health_status.changed" and e.time_ms <= opened[0].time_ms]
    return (
        *_find_switchover_cause(history, incident_events),
        *_find_health_causes(history, health_events),
        *_find_symptom_causes(history, (*earlier_events, *incident_events)),
        *_find_load_causes(health_events),
        *_find_prior_degradation(history, (*earlier_events, *incident_events), health_events),
        *_find_policy_changes(history, earlier_events),
    )


def _find_switchover_cause(history: FailoverHistory, incident_events: Sequence[Event]) -> Iterator[PossibleCause]:
    if history.switchover:
        begun = next(e for e in incident_events if e.kind == "switchover.started")
        yield PossibleCause(
            "it was asked for", (f"{begun.source} was told to hand over to {begun.detail.get('target')}",)
        )


def _find_health_causes(history: FailoverHistory, health_events: Sequence[Event]) -> Iterator[PossibleCause]:
    by_rule: dict[str, list[Event]] = {}
    for event in health_events:
        if event.rule in _CAUSES_BY_RULE and event.detail.get("about") == history.old_primary:
            by_rule.setdefault(event.rule, []).append(event)
    for rule, events in sorted(by_rule.items(), key=lambda item: -len(item[1])):
        reason = _CAUSES_BY_RULE[rule]
        evidence = tuple(f"{e.source}: {e.detail.get('evidence')}" for e in events)
        yield PossibleCause(reason.description, evidence, reason.hint.format(old=history.old_primary))


_CAUSES_BY_SYMPTOM: dict[str, tuple[str, str]] = {
    SymptomKind.LOCKS.value: (
        "sessions waited for each other's locks",
        "what that session does between its statements; idle_in_transaction_session_timeout and lock_timeout",
    ),
    SymptomKind.LONG_QUERY.value: ("statements ran for long", "`EXPLAIN` of them on {new}, and pg_stat_statements"),
    SymptomKind.IDENTICAL_QUERIES.value: (
        "most of what was under way was one statement",
        "`EXPLAIN` of it on {new}; who sends it, and whether all of them at once",
    ),
    SymptomKind.FULL_SCAN.value: (
        "a large table was read from end to end: an index may be missing",
        "`EXPLAIN` on {new} of the statements that name it",
    ),
    SymptomKind.CHECKPOINT.value: (
        "a checkpoint kept the disk busy",
        "the lines of log_checkpoints in its log; max_wal_size and checkpoint_completion_target",
    ),
    SymptomKind.MEMORY.value: ("memory ran out", "`free`, work_mem times sessions, swap, the limit of its cgroup"),
    SymptomKind.PENDING_RESTART.value: (
        "settings wait for a restart: they are in force since, if it came back",
        "pg_settings where pending_restart, and who changed them",
    ),
}
"""What a sign of `core.symptoms` may mean, and where to look."""


_SYMPTOM_DELAY_MS = 5000
"""What a server in trouble shows takes seconds to ask for, and another one may serve before it is in the journal."""


def _find_symptom_causes(history: FailoverHistory, events: Sequence[Event]) -> Iterator[PossibleCause]:
    """What the old primary noted of itself when its trouble began."""
    evidence: dict[str, dict[str, None]] = {}
    for symptom_kind, text in _collect_symptoms(history, events):
        evidence.setdefault(symptom_kind, {})[text] = None
    for symptom_kind, (description, hint) in _CAUSES_BY_SYMPTOM.items():
        if symptom_kind in evidence:
            yield PossibleCause(
                description,
                tuple(evidence[symptom_kind])[:_MAX_EVIDENCE],
                hint.format(new=history.new_primary or "a standby"),
            )


def _collect_symptoms(history: FailoverHistory, events: Sequence[Event]) -> Iterator[tuple[str, str]]:
    """Signs with who saw what and when, of the old primary, until another one served."""
    since_ms = history.began_at_ms - RECENT_MS
    until_ms = history.began_at_ms + (history.serving_ms or RECENT_MS) + _SYMPTOM_DELAY_MS
    for event in events:
        if (
            event.kind == "primary.symptoms_detected"
            and event.source == history.old_primary
            and since_ms <= event.time_ms <= until_ms
        ):
            ago = _format_offset(history.began_at_ms - event.time_ms)
            for symptom_kind, message in parse_symptoms(event.detail.get("symptoms")):
                yield symptom_kind, f"{event.source}, {ago}: {message}"


def _format_offset(ms: float) -> str:
    return f"{format_duration(ms)} before" if ms > 0 else f"{format_duration(-ms)} after the first sign"


_PRESSURES = (
    ("cpu_waits_percent", CPU_PRESSURE_PERCENT, "the processor was short", "what ran there: `ps`, pg_stat_statements"),
    ("io_waits_percent", IO_PRESSURE_PERCENT, "the disk was busy", "`iostat -x`, checkpoints and vacuum in the log"),
    ("memory_waits_percent", MEMORY_PRESSURE_PERCENT, "memory was short", "`free`, work_mem times sessions, swap"),
    ("overload_sessions_percent", SESSIONS_PERCENT, "nearly all sessions were taken", "pools of the applications"),
)


def _find_load_causes(health_events: Sequence[Event]) -> Iterator[PossibleCause]:
    for name, limit, description, hint in _PRESSURES:
        matching = [
            (e, reading) for e in health_events for reading in _get_readings(e) if _get_metric(reading, name) >= limit
        ]
        if matching:
            event, reading = max(matching, key=lambda pair: _get_metric(pair[1], name))
            yield PossibleCause(description, (f"{event.source}: {reading.get('message')}",), hint)


def _find_prior_degradation(
    history: FailoverHistory, events: Sequence[Event], health_events: Sequence[Event]
) -> Iterator[PossibleCause]:
    since_ms, until_ms = (
        history.began_at_ms - RECENT_MS,
        max((e.time_ms for e in health_events), default=history.began_at_ms),
    )
    matching = [
        e
        for e in events
        if e.kind == "health_status.changed"
        and since_ms <= e.time_ms <= until_ms
        and e.detail.get("state") in _DEGRADED_STATUSES
        and e.detail.get("about") == history.old_primary
        and e.rule not in {a.rule for a in health_events if a.rule in _CAUSES_BY_RULE}
    ]
    if matching:
        evidence = tuple(
            f"{e.source}, {format_duration(max(0.0, history.began_at_ms - e.time_ms))} before: {e.detail.get('evidence')}"
            for e in matching[-3:]
        )
        yield PossibleCause("it was not well before it was lost", evidence, "what began at that time")


def _find_policy_changes(history: FailoverHistory, earlier_events: Sequence[Event]) -> Iterator[PossibleCause]:
    evidence: list[str] = []
    for event in earlier_events:
        if event.kind == "policy.changed" and history.began_at_ms - event.time_ms <= RECENT_MS:
            changes = event.detail.get("changes")
            text = format_policy_changes(changes) if isinstance(changes, dict) else str(changes)
            text += f", by {event.detail['author']}" if "author" in event.detail else ""
            ago = format_duration(history.began_at_ms - event.time_ms)
            evidence.append(f"{ago} before: {text}")
    if evidence:
        yield PossibleCause(
            "the policy was changed shortly before", tuple(evidence[-_MAX_EVIDENCE:]), "`holdfast events`"
        )


def _get_readings(event: Event) -> list[Mapping[str, JsonValue]]:
    readings = event.detail.get("readings")
    return [r for r in readings if isinstance(r, dict)] if isinstance(readings, list) else []


def _get_metric(reading: Mapping[str, JsonValue], name: str) -> float:
    metrics = reading.get("measurements")
    value = metrics.get(name) if isinstance(metrics, dict) else None
    return float(value) if isinstance(value, int | float) else 0.0


# ---- what to change -----------------------------------------------------------------------------------------------


def build_recommendations(
    history: FailoverHistory,
    incident_events: Sequence[Event],
    earlier_events: Sequence[Event] = (),
    *,
    refused: int,
    unknown: int = 0,
) -> tuple[Recommendation, ...]:
    """What would make the next time better.

    ``refused`` statements waited in vain, of ``unknown`` ones their clients do not know what became.
    """
    return (
        *_recommend_for_durability(incident_events),
        *_recommend_for_clients(refused, unknown),
        *_recommend_for_load(history, (*earlier_events, *incident_events)),
        *_recommend_for_standbys(history, incident_events),
        *_recommend_drill(history, incident_events),
    )


def _recommend_for_durability(incident_events: Sequence[Event]) -> Iterator[Recommendation]:
    opened = [Quorum.parse(str(e.detail.get("quorum", ""))) for e in incident_events if e.kind == "epoch.opened"]
    if any(quorum is not None and quorum.num_sync == 0 for quorum in opened):
        yield Recommendation(
            "Commits were local, so that what was acknowledged last could be lost: let a standby confirm them",
            "holdfast policy set durability=strict",
        )


def _recommend_for_clients(refused: int, unknown: int) -> Iterator[Recommendation]:
    if refused:
        yield Recommendation(
            "Statements were refused that could have waited: raise `timeouts.hold_timeout_ms` of the proxies"
        )
    if unknown:
        yield Recommendation(
            "Clients were not told what became of their commits: let the proxies find out for them, if they do not yet",
            "holdfast policy set commit_tracking=true",
        )


_OVERLOAD_SYMPTOMS = {SymptomKind.LONG_QUERY.value, SymptomKind.IDENTICAL_QUERIES.value, SymptomKind.FULL_SCAN.value}


def _recommend_for_load(history: FailoverHistory, events: Sequence[Event]) -> Iterator[Recommendation]:
    symptom_kinds = {symptom_kind for symptom_kind, _ in _collect_symptoms(history, events)}
    statuses = {e.detail.get("state") for e in events if _is_recent_health_event(history, e)}
    if symptom_kinds & _OVERLOAD_SYMPTOMS or HealthState.OVERLOADED.value in statuses:
        yield Recommendation(
            "More came at once than the server bears: let the proxies find how much that is, if they do not yet",
            "holdfast policy set adaptive_concurrency=true",
        )
    if SymptomKind.LOCKS.value in symptom_kinds:
        yield Recommendation(
            "A session kept locks that others waited for: set `idle_in_transaction_session_timeout` and `lock_timeout` "
            "for its role (ALTER ROLE … SET)"
        )


def _is_recent_health_event(history: FailoverHistory, event: Event) -> bool:
    is_about_old = event.kind == "health_status.changed" and event.detail.get("about") == history.old_primary
    return is_about_old and history.began_at_ms - event.time_ms <= RECENT_MS


def _recommend_for_standbys(history: FailoverHistory, incident_events: Sequence[Event]) -> Iterator[Recommendation]:
    kinds = {e.kind for e in incident_events}
    if "rewind.failed" in kinds:
        yield Recommendation(
            "The old primary could not be rewound and was copied anew: keep more log (`wal_keep_size` in "
            "`postgres.parameters`)"
        )
    if (
        history.old_primary is not None
        and history.new_primary not in (None, history.old_primary)
        and history.rejoined_ms is None
    ):
        yield Recommendation(
            f"{history.old_primary} is not back: until it is, there is one standby less", "holdfast status"
        )
    served = [Quorum.parse(str(e.detail.get("quorum", ""))) for e in incident_events if e.kind == "epoch.serving"]
    if (
        served
        and served[-1] is not None
        and 0 < len(served[-1].members) == served[-1].num_sync
        and not history.rejoined_ms
    ):
        yield Recommendation("No standby could be spared afterwards: have one more of them", "holdfast check failover")


def _recommend_drill(history: FailoverHistory, incident_events: Sequence[Event]) -> Iterator[Recommendation]:
    if history.switchover:
        return
    rules = [e.rule for e in incident_events if e.kind == "health_status.changed" and e.rule in _CAUSES_BY_RULE]
    drill = _CAUSES_BY_RULE[rules[0]].drill if rules and rules[0] is not None else "primary-crash"
    yield Recommendation(
        "Prove that it goes as well the next time, on a cluster of its own", f"holdfast drill run {drill}"
    )
