"""Possible causes of a failover, each with the evidence observed before it, and recommendations."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from pydantic import JsonValue

from holdfast.cluster.failover_history import FailoverHistory, format_policy_changes
from holdfast.core.config.policy import Durability, Policy, ThrottlingMode
from holdfast.core.model.cluster_state import Quorum
from holdfast.core.model.event import Event
from holdfast.core.model.findings import Finding, Severity, sort_findings
from holdfast.core.model.formatting import format_duration
from holdfast.core.model.node_report import HealthState
from holdfast.core.model.symptoms import parse_symptoms

RECENT_MS = 15 * 60 * 1000
"""Period before an incident in which symptoms and policy changes count as possible causes."""
INDEX_RECENT_MS = RECENT_MS + 3_600_000
"""The same period for index suggestions. An agent analyzes a statement only once an hour."""
CPU_PRESSURE_PERCENT = 60.0
IO_PRESSURE_PERCENT = 50.0
MEMORY_PRESSURE_PERCENT = 10.0
"""Thresholds for the 10-second "some" averages in /proc/pressure."""
SESSIONS_PERCENT = 90.0
_MAX_EVIDENCE = 6


@dataclass(frozen=True, slots=True)
class Recommendation:
    """Recommended action, with a ready-to-run command if there is one."""

    description: str
    command: str = ""


class _CauseTemplate(NamedTuple):
    code: str
    description: str
    hint: str
    drill: str


_CAUSES_BY_RULE = {
    "health.process-gone": _CauseTemplate(
        "dead",
        "PostgreSQL exited: it crashed, or was stopped by the OOM killer or an operator",
        "the end of the server log on {old}, and `journalctl -k` for killed processes",
        "primary-crash",
    ),
    "health.refused": _CauseTemplate(
        "dead",
        "PostgreSQL and the agent were down while the host responded: a reboot, or killed processes",
        "`last -x` and `journalctl -b -1` on {old}",
        "host-loss",
    ),
    "health.other-directory": _CauseTemplate(
        "dead", "the data directory was replaced", "recent changes to disks or directories on {old}", "lost-disk"
    ),
    "health.not-primary": _CauseTemplate(
        "dead",
        "PostgreSQL was restarted or shut down while its agent was not working",
        "the logs of the server and of the agent on {old}",
        "database-freeze",
    ),
    "health.unreachable": _CauseTemplate(
        "unreachable",
        "host, network or power failure: the node was unreachable on every path",
        "the console of {old}, its switch ports, and `journalctl -k -b -1` there",
        "power-loss",
    ),
    "health.disk-full": _CauseTemplate(
        "disk_full",
        "the disk was full",
        "WAL retained for a standby or a stuck archiver, temporary files, and data growth",
        "disk-full",
    ),
    "health.storage-stall": _CauseTemplate(
        "storage_stalled",
        "disk writes stalled",
        "`journalctl -k` on {old}, and the underlying storage (volume limits, failed paths)",
        "storage-stall",
    ),
    "health.no-commit": _CauseTemplate(
        "hung",
        "PostgreSQL completed no commits, with no sign of a storage problem",
        "the server log on {old}, for wait events",
        "database-freeze",
    ),
    "health.no-connection": _CauseTemplate(
        "hung",
        "PostgreSQL accepted no connections although the host responded",
        "the server log on {old}, and whether the postmaster was stopped or starved",
        "postmaster-freeze",
    ),
}
_GAME_DAY_CAUSE = Finding(
    "game_day",
    Severity.NOTICE,
    "a game day injected the fault on purpose",
    hint="See `holdfast cluster game-day history`.",
)
_DEGRADED_STATUSES = {HealthState.OVERLOADED.value, HealthState.REPLICATION_STALLED.value, HealthState.DISK_FULL.value}
"""Health states that need not trigger a failover but may explain a later one."""


def find_causes(
    history: FailoverHistory, incident_events: Sequence[Event], earlier_events: Sequence[Event]
) -> tuple[Finding, ...]:
    """Return the possible causes, most likely first.

    The cause of a game day is known, so it is the only one. A switchover has none, unless the primary failed in it.
    """
    if history.game_day:
        return (_GAME_DAY_CAUSE,)
    if history.former_region is not None:
        if history.switchover:
            return ()
        evidence = tuple(f"{e.source} {e.message}" for e in history.entries if e.kind == "region.promoted")
        cause = "an operator promoted this region"
        hint = f"See `holdfast incident events` in region {history.former_region}."
        return (Finding("region_promoted", Severity.NOTICE, cause, "\n".join(evidence), hint),)
    opened = [e for e in incident_events if e.kind == "epoch.opened"]
    health_events = [e for e in incident_events if e.kind == "health_status.changed" and e.time_ms <= opened[0].time_ms]
    failures = tuple(_find_health_causes(history, health_events))
    if history.switchover and (not failures or _was_shut_down_cleanly(history, incident_events)):
        return ()
    return (
        *failures,
        *_find_missing_indexes(history, (*earlier_events, *incident_events)),
        *_find_symptom_causes(history, (*earlier_events, *incident_events)),
        *_find_load_causes(health_events),
        *_find_prior_degradation(history, (*earlier_events, *incident_events), health_events),
        *_find_policy_changes(history, earlier_events),
    )


def _was_shut_down_cleanly(history: FailoverHistory, incident_events: Sequence[Event]) -> bool:
    """Return whether the old primary's agent stopped it in good order, which other voters can take for a failure."""
    serving_at_ms = history.began_at_ms + (history.serving_ms or RECENT_MS)
    stops = (e for e in incident_events if e.kind == "postgres.stopped" and e.source == history.old_primary)
    return any(e.time_ms <= serving_at_ms and not e.detail.get("immediate") for e in stops)


def _find_health_causes(history: FailoverHistory, health_events: Sequence[Event]) -> Iterator[Finding]:
    by_rule: dict[str, list[Event]] = {}
    for event in health_events:
        if event.rule in _CAUSES_BY_RULE and event.detail.get("about") == history.old_primary:
            by_rule.setdefault(event.rule, []).append(event)
    for rule, events in sorted(by_rule.items(), key=lambda item: -len(item[1])):
        reason = _CAUSES_BY_RULE[rule]
        evidence = tuple(f"{e.source}: {e.detail.get('evidence')}" for e in events)
        hint = f"Check {reason.hint.format(old=history.old_primary)}."
        yield Finding(
            reason.code, Severity.ALARM, reason.description, "\n".join(evidence), hint, history.old_primary or ""
        )


_SYMPTOM_DELAY_MS = 5000
"""Grace period: a diagnostic snapshot can take seconds and may be recorded after the failover has ended."""


def _find_symptom_causes(history: FailoverHistory, events: Sequence[Event]) -> Iterator[Finding]:
    """Yield the newest finding of each code and subject, with the others as evidence."""
    groups: dict[tuple[str, str], list[Finding]] = {}
    for finding in _collect_symptoms(history, events):
        groups.setdefault((finding.code, finding.subject), []).append(finding)
    causes = []
    for newest, *others in groups.values():
        evidence = [newest.detail, *(f"{f.detail}: {f.message}" for f in others if f.message != newest.message)]
        causes.append(replace(newest, detail="\n".join(evidence[:_MAX_EVIDENCE])))
    yield from sort_findings(causes)


def _collect_symptoms(history: FailoverHistory, events: Sequence[Event]) -> Iterator[Finding]:
    """Yield the findings that the old primary recorded until the failover ended, newest first."""
    since_ms = history.began_at_ms - RECENT_MS
    until_ms = history.began_at_ms + (history.serving_ms or RECENT_MS) + _SYMPTOM_DELAY_MS
    for event in reversed(events):
        # A periodic check during the failover shows its effects.
        is_earlier_check = event.kind == "health.observed" and event.time_ms < history.began_at_ms
        if (
            (is_earlier_check or event.kind == "primary.symptoms_detected")
            and event.source == history.old_primary
            and since_ms <= event.time_ms <= until_ms
        ):
            ago = _format_offset(history.began_at_ms - event.time_ms)
            for finding in parse_symptoms(event.detail.get("symptoms")):
                yield replace(finding, subject=finding.subject or event.source, detail=f"seen by {event.source}, {ago}")


def _list_index_suggestions(history: FailoverHistory, events: Sequence[Event]) -> list[Event]:
    """Return the old primary's last recent suggestion for each statement, newest first."""
    # An incident can begin with the overload, long before the primary fails.
    until_ms = (history.serving_ms or RECENT_MS) + _SYMPTOM_DELAY_MS
    newest: dict[str, Event] = {}
    for event in reversed(events):
        is_recent = -INDEX_RECENT_MS <= event.time_ms - history.began_at_ms <= until_ms
        if event.kind == "index.suggested" and event.source == history.old_primary and is_recent:
            newest.setdefault(str(event.detail.get("statement_id")), event)
    return list(newest.values())[:_MAX_EVIDENCE]


def _find_missing_indexes(history: FailoverHistory, events: Sequence[Event]) -> Iterator[Finding]:
    for event in _list_index_suggestions(history, events):
        detail = event.detail
        yield Finding(
            "missing_index",
            Severity.WARNING,
            f"a statement of {detail.get('user')} in {detail.get('database')} lacked an index on "
            f"{detail.get('index')}: {detail.get('statement')}",
            f"seen by {event.source}, {_format_offset(history.began_at_ms - event.time_ms)}; "
            f"the index would make it {detail.get('gain')} times cheaper ({detail.get('how')})",
            f"Write the migration with `holdfast check index migration {detail.get('statement_id')}`.",
            event.source,
        )


def _format_offset(ms: float) -> str:
    return f"{format_duration(ms)} before" if ms > 0 else f"{format_duration(-ms)} after the incident began"


_PRESSURES = (
    (
        "cpu_saturated",
        "cpu_waits_percent",
        CPU_PRESSURE_PERCENT,
        "CPU pressure was high",
        "`ps` and pg_stat_statements",
    ),
    (
        "io_saturated",
        "io_waits_percent",
        IO_PRESSURE_PERCENT,
        "I/O pressure was high",
        "`iostat -x`, checkpoints and vacuum",
    ),
    (
        "memory_low",
        "memory_waits_percent",
        MEMORY_PRESSURE_PERCENT,
        "memory pressure was high",
        "`free`, work_mem and swap",
    ),
    (
        "connections_exhausted",
        "sessions_percent",
        SESSIONS_PERCENT,
        "nearly all connections were in use",
        "application pool sizes",
    ),
)


def _find_load_causes(checks: Sequence[Event]) -> Iterator[Finding]:
    for code, name, limit, description, hint in _PRESSURES:
        matching = [(e, reading) for e in checks for reading in _get_readings(e) if _get_metric(reading, name) >= limit]
        if matching:
            event, reading = max(matching, key=lambda pair: _get_metric(pair[1], name))
            yield Finding(
                code, Severity.WARNING, description, f"{event.source}: {reading.get('message')}", f"Check {hint}."
            )


def _find_prior_degradation(
    history: FailoverHistory, events: Sequence[Event], health_events: Sequence[Event]
) -> Iterator[Finding]:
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
        yield Finding(
            "primary_degraded", Severity.WARNING, "the primary was degraded before it failed", "\n".join(evidence)
        )


def _find_policy_changes(history: FailoverHistory, earlier_events: Sequence[Event]) -> Iterator[Finding]:
    evidence: list[str] = []
    for event in earlier_events:
        if event.kind == "policy.changed" and history.began_at_ms - event.time_ms <= RECENT_MS:
            changes = event.detail.get("changes")
            text = format_policy_changes(changes) if isinstance(changes, dict) else str(changes)
            text += f", by {event.detail['author']}" if "author" in event.detail else ""
            ago = format_duration(history.began_at_ms - event.time_ms)
            evidence.append(f"{ago} before: {text}")
    if evidence:
        yield Finding(
            "policy_changed",
            Severity.NOTICE,
            "the policy was changed shortly before",
            "\n".join(evidence[-_MAX_EVIDENCE:]),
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


_OVERLOAD_SYMPTOMS = {"long_query", "identical_queries", "full_scan"}


def _recommend_for_load(
    history: FailoverHistory, events: Sequence[Event], policy: Policy | None
) -> Iterator[Recommendation]:
    if history.game_day:
        return
    codes = {finding.code for finding in _collect_symptoms(history, events)}
    statuses = {e.detail.get("state") for e in events if _is_recent_health_event(history, e)}
    if codes & _OVERLOAD_SYMPTOMS or HealthState.OVERLOADED.value in statuses:
        yield Recommendation(
            "The primary was overloaded: make sure that all clients connect through a proxy, which can throttle them",
            _format_policy_command(policy, admission=True, throttling=ThrottlingMode.ON),
        )
    if "lock_holder" in codes:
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
    yield Recommendation(
        "Rehearse this failure on a test machine with pg-holdfast-lab", f"holdfast lab drill run {drill}"
    )
