"""Possible causes of a failover, each with the evidence observed before it, and recommendations."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from pydantic import JsonValue

from holdfast.core.config.policy import Durability, Policy, ThrottlingMode
from holdfast.core.model.cluster_state import Quorum
from holdfast.core.model.event import Event
from holdfast.core.model.formatting import format_duration
from holdfast.core.model.node_report import HealthState
from holdfast.incident.failover_history import FailoverHistory, format_policy_changes
from holdfast.incident.forensics.capture.symptoms import SymptomKind, parse_symptoms

RECENT_MS = 15 * 60 * 1000
"""Period before an incident in which symptoms and policy changes count as possible causes."""
CPU_PRESSURE_PERCENT = 60.0
IO_PRESSURE_PERCENT = 50.0
MEMORY_PRESSURE_PERCENT = 10.0
"""Thresholds for the 10-second "some" averages in /proc/pressure."""
SESSIONS_PERCENT = 90.0
_MAX_EVIDENCE = 6


@dataclass(frozen=True, slots=True)
class PossibleCause:
    """Possible cause of an incident. ``hint`` tells the operator what to check."""

    description: str
    evidence: tuple[str, ...]
    hint: str = ""


@dataclass(frozen=True, slots=True)
class Recommendation:
    """Recommended action, with a ready-to-run command if there is one."""

    description: str
    command: str = ""


class _CauseTemplate(NamedTuple):
    description: str
    hint: str
    drill: str


_CAUSES_BY_RULE = {
    "health.process-gone": _CauseTemplate(
        "PostgreSQL exited: it crashed, or was stopped by the OOM killer or an operator",
        "the end of the server log on {old}, and `journalctl -k` for killed processes",
        "primary-crash",
    ),
    "health.refused": _CauseTemplate(
        "PostgreSQL and the agent were down while the host responded: a reboot, or killed processes",
        "`last -x` and `journalctl -b -1` on {old}",
        "host-loss",
    ),
    "health.other-directory": _CauseTemplate(
        "the data directory was replaced", "recent changes to disks or directories on {old}", "lost-disk"
    ),
    "health.not-primary": _CauseTemplate(
        "PostgreSQL was restarted or shut down while its agent was not working",
        "the logs of the server and of the agent on {old}",
        "database-freeze",
    ),
    "health.unreachable": _CauseTemplate(
        "host, network or power failure: the node was unreachable on every path",
        "the console of {old}, its switch ports, and `journalctl -k -b -1` there",
        "power-loss",
    ),
    "health.disk-full": _CauseTemplate(
        "the disk was full",
        "WAL retained for a standby or a stuck archiver, temporary files, and data growth",
        "disk-full",
    ),
    "health.storage-stall": _CauseTemplate(
        "disk writes stalled",
        "`journalctl -k` on {old}, and the underlying storage (volume limits, failed paths)",
        "storage-stall",
    ),
    "health.no-commit": _CauseTemplate(
        "PostgreSQL completed no commits, with no sign of a storage problem",
        "the server log on {old}, for wait events",
        "database-freeze",
    ),
    "health.no-connection": _CauseTemplate(
        "PostgreSQL accepted no connections although the host responded",
        "the server log on {old}, and whether the postmaster was stopped or starved",
        "postmaster-freeze",
    ),
}
_GAME_DAY_CAUSE = PossibleCause("a game day injected the fault on purpose", (), "`holdfast cluster game-day history`")
_DEGRADED_STATUSES = {HealthState.OVERLOADED.value, HealthState.REPLICATION_STALLED.value, HealthState.DISK_FULL.value}
"""Health states that need not trigger a failover but may explain a later one."""


def find_causes(
    history: FailoverHistory, incident_events: Sequence[Event], earlier_events: Sequence[Event]
) -> tuple[PossibleCause, ...]:
    """Return the possible causes, most likely first. The cause of a game day is known, so it is the only one."""
    if history.game_day:
        return (_GAME_DAY_CAUSE,)
    if history.former_region is not None:
        evidence = tuple(f"{e.source} {e.message}" for e in history.entries if e.kind == "region.promoted")
        cause = "a region switchover was requested" if history.switchover else "an operator promoted this region"
        return (PossibleCause(cause, evidence, f"`holdfast incident events` in region {history.former_region}"),)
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
        evidence = f"{begun.source} was asked to switch over to {begun.detail.get('target')}"
        yield PossibleCause("a switchover was requested", (evidence,))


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
        "sessions were blocked by locks",
        "the blocking session's transaction, idle_in_transaction_session_timeout and lock_timeout",
    ),
    SymptomKind.LONG_QUERY.value: (
        "long-running statements",
        "their `EXPLAIN` output on {new}, and pg_stat_statements",
    ),
    SymptomKind.IDENTICAL_QUERIES.value: (
        "most active sessions ran the same statement",
        "its `EXPLAIN` output on {new}, and which clients send it concurrently",
    ),
    SymptomKind.FULL_SCAN.value: (
        "a large table was scanned sequentially: an index may be missing",
        "`EXPLAIN` output on {new} for the statements that use the table",
    ),
    SymptomKind.CHECKPOINT.value: (
        "a checkpoint kept the disk busy",
        "log_checkpoints output, max_wal_size and checkpoint_completion_target",
    ),
    SymptomKind.MEMORY.value: ("memory ran out", "`free`, work_mem times sessions, swap, the limit of the cgroup"),
    SymptomKind.PENDING_RESTART.value: (
        "changed settings were pending a restart, and take effect when the node restarts",
        "pending_restart in pg_settings, and the origin of the change",
    ),
}
"""Description and hint for each kind of symptom."""


_SYMPTOM_DELAY_MS = 5000
"""Grace period: a diagnostic snapshot can take seconds and may be recorded after the failover has ended."""


def _find_symptom_causes(history: FailoverHistory, events: Sequence[Event]) -> Iterator[PossibleCause]:
    evidence: dict[str, dict[str, None]] = {}
    for symptom_kind, text in _collect_symptoms(history, events):
        evidence.setdefault(symptom_kind, {})[text] = None
    for symptom_kind, (description, hint) in _CAUSES_BY_SYMPTOM.items():
        if symptom_kind in evidence:
            advice = hint.format(new=history.new_primary or "a standby")
            yield PossibleCause(description, tuple(evidence[symptom_kind])[:_MAX_EVIDENCE], advice)


def _collect_symptoms(history: FailoverHistory, events: Sequence[Event]) -> Iterator[tuple[str, str]]:
    """Yield the kind and text of each symptom that the old primary recorded until the failover ended."""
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
    return f"{format_duration(ms)} before" if ms > 0 else f"{format_duration(-ms)} after the incident began"


_PRESSURES = (
    ("cpu_waits_percent", CPU_PRESSURE_PERCENT, "CPU pressure was high", "`ps` and pg_stat_statements"),
    ("io_waits_percent", IO_PRESSURE_PERCENT, "I/O pressure was high", "`iostat -x`, checkpoints and vacuum"),
    ("memory_waits_percent", MEMORY_PRESSURE_PERCENT, "memory pressure was high", "`free`, work_mem and swap"),
    ("sessions_percent", SESSIONS_PERCENT, "nearly all connections were in use", "application pool sizes"),
)


def _find_load_causes(checks: Sequence[Event]) -> Iterator[PossibleCause]:
    for name, limit, description, hint in _PRESSURES:
        matching = [(e, reading) for e in checks for reading in _get_readings(e) if _get_metric(reading, name) >= limit]
        if matching:
            event, reading = max(matching, key=lambda pair: _get_metric(pair[1], name))
            yield PossibleCause(description, (f"{event.source}: {reading.get('message')}",), hint)


def _find_prior_degradation(
    history: FailoverHistory, events: Sequence[Event], health_events: Sequence[Event]
) -> Iterator[PossibleCause]:
    since_ms = history.began_at_ms - RECENT_MS
    until_ms = max((e.time_ms for e in health_events), default=history.began_at_ms)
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
            f"{e.source}, {format_duration(max(0.0, history.began_at_ms - e.time_ms))} before: "
            f"{e.detail.get('evidence')}"
            for e in matching[-3:]
        )
        yield PossibleCause("the primary was degraded before it failed", evidence, "what changed at that time")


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
            "the policy was changed shortly before", tuple(evidence[-_MAX_EVIDENCE:]), "`holdfast incident events`"
        )


def _get_readings(event: Event) -> list[Mapping[str, JsonValue]]:
    readings = event.detail.get("readings")
    return [r for r in readings if isinstance(r, dict)] if isinstance(readings, list) else []


def _get_metric(reading: Mapping[str, JsonValue], name: str) -> float:
    metrics = reading.get("measurements")
    value = metrics.get(name) if isinstance(metrics, dict) else None
    return float(value) if isinstance(value, int | float) else 0.0


def build_recommendations(
    history: FailoverHistory,
    incident_events: Sequence[Event],
    earlier_events: Sequence[Event] = (),
    *,
    refused: int,
    unknown: int = 0,
    policy: Policy | None = None,
) -> tuple[Recommendation, ...]:
    """Return recommendations. ``refused`` and ``unknown`` count refused statements and in-doubt commits.

    No setting is recommended that the current ``policy`` already has. It is None if it could not be read.
    """
    return (
        *_recommend_for_durability(incident_events, policy),
        *_recommend_for_clients(refused, unknown, policy),
        *_recommend_for_load(history, (*earlier_events, *incident_events), policy),
        *_recommend_for_standbys(history, incident_events),
        *_recommend_drill(history, incident_events),
    )


def _format_policy_command(policy: Policy | None, **settings: bool | str) -> str:
    """Return the command that applies those ``settings`` that are not in effect, or "" if all are."""
    missing = [f"{k}={str(v).lower()}" for k, v in settings.items() if policy is None or getattr(policy, k) != v]
    return f"holdfast config policy set {' '.join(missing)}" if missing else ""


def _recommend_for_durability(incident_events: Sequence[Event], policy: Policy | None) -> Iterator[Recommendation]:
    opened = [Quorum.parse(str(e.detail.get("quorum", ""))) for e in incident_events if e.kind == "epoch.opened"]
    command = _format_policy_command(policy, durability=Durability.STRICT)
    if command and any(quorum is not None and quorum.num_sync == 0 for quorum in opened):
        yield Recommendation(
            "Replication was asynchronous, so acknowledged commits could be lost: require a synchronous standby",
            command,
        )


def _recommend_for_clients(refused: int, unknown: int, policy: Policy | None) -> Iterator[Recommendation]:
    if refused:
        yield Recommendation(
            "Statements were refused during the failover: raise `timeouts.hold_timeout_ms` on the proxies"
        )
    if unknown:
        yield Recommendation(
            "Some commits had an unknown outcome: commit tracking needs `proxy.agent_token_file` on the proxies, "
            "and does not cover every kind of statement",
            _format_policy_command(policy, commit_tracking=True),
        )


_OVERLOAD_SYMPTOMS = {SymptomKind.LONG_QUERY.value, SymptomKind.IDENTICAL_QUERIES.value, SymptomKind.FULL_SCAN.value}


def _recommend_for_load(
    history: FailoverHistory, events: Sequence[Event], policy: Policy | None
) -> Iterator[Recommendation]:
    if history.game_day:
        return
    symptom_kinds = {symptom_kind for symptom_kind, _ in _collect_symptoms(history, events)}
    statuses = {e.detail.get("state") for e in events if _is_recent_health_event(history, e)}
    if symptom_kinds & _OVERLOAD_SYMPTOMS or HealthState.OVERLOADED.value in statuses:
        yield Recommendation(
            "The primary was overloaded: make sure that all clients connect through a proxy, which can throttle them",
            _format_policy_command(policy, admission=True, throttling=ThrottlingMode.ON),
        )
    if SymptomKind.LOCKS.value in symptom_kinds:
        yield Recommendation(
            "A session held locks that blocked others: set `idle_in_transaction_session_timeout` and `lock_timeout` "
            "for its role (ALTER ROLE … SET)"
        )


def _is_recent_health_event(history: FailoverHistory, event: Event) -> bool:
    is_about_old = event.kind == "health_status.changed" and event.detail.get("about") == history.old_primary
    return is_about_old and history.began_at_ms - event.time_ms <= RECENT_MS


def _recommend_for_standbys(history: FailoverHistory, incident_events: Sequence[Event]) -> Iterator[Recommendation]:
    kinds = {e.kind for e in incident_events}
    if "rewind.failed" in kinds:
        yield Recommendation(
            "The old primary could not be rewound and was cloned: retain more WAL (`wal_keep_size` in "
            "`postgres.parameters`)"
        )
    if (
        history.old_primary is not None
        and history.new_primary not in (None, history.old_primary)
        and history.rejoined_ms is None
    ):
        yield Recommendation(
            f"{history.old_primary} has not rejoined, so the cluster has one standby fewer", "holdfast status"
        )
    served = [Quorum.parse(str(e.detail.get("quorum", ""))) for e in incident_events if e.kind == "epoch.serving"]
    if (
        served
        and served[-1] is not None
        and 0 < len(served[-1].members) == served[-1].num_sync
        and not history.rejoined_ms
    ):
        yield Recommendation("Commits need every remaining standby: add another standby", "holdfast check failover")


def _recommend_drill(history: FailoverHistory, incident_events: Sequence[Event]) -> Iterator[Recommendation]:
    if history.switchover or history.game_day:
        return
    rules = [e.rule for e in incident_events if e.kind == "health_status.changed" and e.rule in _CAUSES_BY_RULE]
    default = "primary-crash" if history.former_region is None else "region-loss"
    drill = _CAUSES_BY_RULE[rules[0]].drill if rules and rules[0] is not None else default
    yield Recommendation("Rehearse this failure on a separate test cluster", f"holdfast lab drill run {drill}")
