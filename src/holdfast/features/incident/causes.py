"""Causes of a failover, and recommendations.

A cause needs evidence that a quiet day lacks (docs/internals/incident-analysis.md). The timeline and the list of
changes have the other observations.
"""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from holdfast.cluster.failover_history import FailoverHistory, format_event
from holdfast.core.config.policy import Durability, Policy, ThrottlingMode
from holdfast.core.model.cluster_state import Quorum
from holdfast.core.model.event import Event
from holdfast.core.model.findings import Finding, Severity, sort_findings
from holdfast.core.model.formatting import format_duration
from holdfast.core.model.node_report import HealthState
from holdfast.core.model.symptoms import parse_symptoms

RECENT_MS = 15 * 60 * 1000
"""Period before an incident in which a symptom can be a cause."""
INDEX_RECENT_MS = RECENT_MS + 3_600_000
"""The same period for index suggestions during an overload. An agent analyzes a statement only once an hour."""
LASTING_OVERLOAD_MS = 60_000
"""Shortest overload that is a cause. The end of a single slow commit is recorded up to 30 s late."""
_MAX_EVIDENCE = 6
_CRASH_AFTER_KILL_MS = 10_000
"""Time within which the exit of a server is attributed to the kill of one of its processes."""
_SYMPTOM_DELAY_MS = 5000
"""Grace period: a diagnostic snapshot can take seconds and may be recorded after the failover has ended."""

_STORAGE_FAILURES = ("disk_full", "storage_stalled")
"""Failures that are measured directly, and that make a server hang or exit in turn."""
_LOAD_FAILURES = ("hung", "storage_stalled")
"""Failures that load can explain."""
_MEMORY_SYMPTOMS = ("memory_low", "large_backend")
_ARCHIVER_SYMPTOMS = ("archiver_failing", "archiver_stalled")
_LOAD_SYMPTOMS = (
    "lock_holder",
    "long_query",
    "identical_queries",
    "full_scan",
    "connections_exhausted",
    "checkpoint",
    "io_saturated",
)
"""Symptoms that any hang produces by itself, so that they need an earlier overload."""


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
        "PostgreSQL exited: it crashed, or was killed or stopped",
        "the end of the server log on {old}, `journalctl -k` for the OOM killer, and the agent's log for lease.ended",
        "primary-crash",
    ),
    "health.refused": _CauseTemplate(
        "dead",
        "PostgreSQL and the agent were down while the host responded: a reboot, or killed processes",
        "`last -x` and `journalctl -b -1` on {old}",
        "host-loss",
    ),
    "health.server-refused": _CauseTemplate(
        "dead",
        "PostgreSQL was down and its agent did not respond, while the host was reachable",
        "the logs of the server and of the agent on {old}, and `journalctl -k` for killed processes",
        "agent-freeze-crash",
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


def find_causes(
    history: FailoverHistory, incident_events: Sequence[Event], earlier_events: Sequence[Event]
) -> tuple[Finding, ...]:
    """Return the failure that the voters observed, followed by the conditions that can explain it.

    The cause of a game day is known, so it is the only one. A switchover has none.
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
    votes = _select_votes(history, incident_events)
    if not votes or history.switchover:
        return ()
    failure = _describe_failure(votes)
    until_ms = history.began_at_ms + (history.serving_ms or RECENT_MS) + _SYMPTOM_DELAY_MS
    events = [e for e in (*earlier_events, *incident_events) if e.time_ms <= until_ms]
    failure = _find_killed_walsenders(votes[0], events) or failure
    symptoms = list(_collect_symptoms(history, events))
    codes = _ARCHIVER_SYMPTOMS if failure.code == "disk_full" else _MEMORY_SYMPTOMS
    causes = [failure, *_merge_symptoms([f for f in symptoms if f.is_serious], codes)]
    if failure.code in _LOAD_FAILURES:
        overload = _find_lasting_overload(votes[0], events)
        causes += _find_missing_indexes(history, events, is_overloaded=overload is not None)
        if overload is not None:
            causes += [overload, *_merge_symptoms(symptoms, _LOAD_SYMPTOMS)]
    return tuple(causes)


def _select_votes(history: FailoverHistory, incident_events: Sequence[Event]) -> list[Event]:
    """Return the votes before the election that describe the failure best. All have the same rule."""
    opened_at_ms = next((e.time_ms for e in incident_events if e.kind == "epoch.opened"), 0)
    by_rule: dict[str, list[Event]] = {}
    for event in incident_events:
        is_vote = event.kind == "health_status.changed" and event.detail.get("about") == history.old_primary
        if is_vote and event.rule in _CAUSES_BY_RULE and event.time_ms <= opened_at_ms:
            by_rule.setdefault(event.rule, []).append(event)

    def rank(rule: str) -> tuple[bool, int]:
        return _CAUSES_BY_RULE[rule].code in _STORAGE_FAILURES, len({vote.source for vote in by_rule[rule]})

    # Among equals, the earliest rule wins: an agent kills a server that hangs.
    return by_rule[max(by_rule, key=rank)] if by_rule else []


def _describe_failure(votes: Sequence[Event]) -> Finding:
    template = _CAUSES_BY_RULE[str(votes[0].rule)]
    node = str(votes[0].detail.get("about"))
    evidence = "\n".join(f"{e.source}: {e.detail.get('evidence')}" for e in votes)
    hint = f"Check {template.hint.format(old=node)}."
    return Finding(template.code, Severity.ALARM, template.description, evidence, hint, node)


def _find_killed_walsenders(vote: Event, events: Sequence[Event]) -> Finding | None:
    """Return the failure if the server has exited, according to ``vote``, because its agent killed a WAL sender."""
    node = str(vote.detail.get("about"))
    kills = [e for e in events if e.kind == "walsender.killed" and e.source == node and e.epoch == vote.epoch]
    kills = [e for e in kills if 0 <= vote.time_ms - e.time_ms <= _CRASH_AFTER_KILL_MS]
    if vote.rule != "health.process-gone" or not kills:
        return None
    message = "WAL senders hung while commits were waiting for them, so the agent killed them, which ends PostgreSQL"
    evidence = "\n".join(f"{node}: {format_event(event)}" for event in kills)
    hint = f"Check whether these processes on {node} were stopped by a signal, or waited for the disk."
    return Finding("hung", Severity.ALARM, message, evidence, hint, node)


def _find_lasting_overload(vote: Event, events: Sequence[Event]) -> Finding | None:
    """Return the overload that lasted until the first ``vote`` against the primary."""
    last_by_voter = {
        e.source: e
        for e in events
        if e.kind == "health_status.changed"
        and e.epoch == vote.epoch
        and e.time_ms <= vote.time_ms
        and e.rule not in _CAUSES_BY_RULE
    }
    evidence = [
        f"{e.source}, from {format_duration(vote.time_ms - e.time_ms)} before the failure: {e.detail.get('evidence')}"
        for e in last_by_voter.values()
        if e.detail.get("state") == HealthState.OVERLOADED.value and vote.time_ms - e.time_ms >= LASTING_OVERLOAD_MS
    ]
    # A voter that restarts does not record the end of an overload.
    if len(evidence) < 2:
        return None
    message = "the primary had been overloaded for a minute or more when it failed"
    return Finding("primary_degraded", Severity.WARNING, message, "\n".join(evidence))


def _merge_symptoms(symptoms: Sequence[Finding], codes: Collection[str]) -> Iterator[Finding]:
    """Yield the newest symptom with each of the ``codes``, with the others as evidence."""
    groups: dict[str, list[Finding]] = {}
    for finding in symptoms:
        if finding.code in codes:
            groups.setdefault(finding.code, []).append(finding)
    causes = []
    for newest, *others in groups.values():
        evidence = [newest.detail, *(f"{f.detail}: {f.message}" for f in others if f.message != newest.message)]
        causes.append(replace(newest, detail="\n".join(evidence[:_MAX_EVIDENCE])))
    yield from sort_findings(causes)


def _collect_symptoms(history: FailoverHistory, events: Sequence[Event]) -> Iterator[Finding]:
    """Yield the recent findings of the old primary about itself, newest first."""
    for event in reversed(events):
        # A periodic check during the failover shows its effects.
        is_earlier_check = event.kind == "health.observed" and event.time_ms < history.began_at_ms
        if (
            (is_earlier_check or event.kind == "primary.symptoms_detected")
            and event.source == history.old_primary
            and history.began_at_ms - event.time_ms <= RECENT_MS
        ):
            ago = _format_offset(history.began_at_ms - event.time_ms)
            for finding in parse_symptoms(event.detail.get("symptoms")):
                if finding.subject in ("", event.source):
                    yield replace(finding, subject=event.source, detail=f"seen by {event.source}, {ago}")


def _find_missing_indexes(
    history: FailoverHistory, events: Sequence[Event], *, is_overloaded: bool
) -> Iterator[Finding]:
    """Yield the recent suggestions, newest first. Without an overload, only a statement's first one counts."""
    suggestions = [e for e in events if e.kind == "index.suggested"]
    # An agent repeats its suggestion every hour for a statement that is part of the usual load.
    ordered = suggestions if is_overloaded else reversed(suggestions)
    by_statement = {str(e.detail.get("statement_id")): e for e in ordered}
    since_ms = history.began_at_ms - (INDEX_RECENT_MS if is_overloaded else RECENT_MS)
    recent = [e for e in by_statement.values() if e.source == history.old_primary and e.time_ms >= since_ms]
    for event in sorted(recent, key=lambda e: -e.time_ms)[:_MAX_EVIDENCE]:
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


def build_recommendations(
    history: FailoverHistory,
    incident_events: Sequence[Event],
    causes: Sequence[Finding],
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
        *_recommend_for_load({cause.code for cause in causes}, policy),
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


def _recommend_for_load(codes: Collection[str], policy: Policy | None) -> Iterator[Recommendation]:
    if "primary_degraded" in codes:
        yield Recommendation(
            "The primary was overloaded: make sure that all clients connect through a proxy, which can throttle them",
            _format_policy_command(policy, admission=True, throttling=ThrottlingMode.ON),
        )
    if "lock_holder" in codes:
        yield Recommendation(
            "A session held locks that blocked others: set `idle_in_transaction_session_timeout` and `lock_timeout` "
            "for its role (ALTER ROLE … SET)"
        )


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
    votes = _select_votes(history, incident_events)
    default = "primary-crash" if history.former_region is None else "region-loss"
    drill = _CAUSES_BY_RULE[str(votes[0].rule)].drill if votes else default
    yield Recommendation(
        "Rehearse this failure on a test machine with pg-holdfast-lab", f"holdfast lab drill run {drill}"
    )
