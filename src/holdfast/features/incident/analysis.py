"""Incident analysis: the phases, client impact, data loss and possible causes of each failover.

Only the event log and the lost transaction reports are used, so the analysis can be repeated at any time.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from holdfast.accounting.attribution import Attribution, attribute_transactions
from holdfast.accounting.loss_proof import (
    assess_losses,
    compute_loss_window_ms,
    describe_lost_commits,
    find_durability_exceptions,
    remove_duplicates,
    was_synchronous,
)
from holdfast.cluster.failover_history import DEMOTION_KINDS, FailoverHistory, split_by_failover
from holdfast.core.config.policy import Policy
from holdfast.core.model.cluster_config import ConfigChange
from holdfast.core.model.dcs_keys import PROXY_SOURCE_PREFIX
from holdfast.core.model.event import Event
from holdfast.core.model.findings import Finding
from holdfast.core.model.formatting import format_count, format_duration, pluralize
from holdfast.core.model.lost_transactions import LostTransactionReport
from holdfast.core.model.traffic_series import TrafficSeries, merge_traffic_series
from holdfast.features.incident import slo_impact
from holdfast.features.incident.causes import Recommendation, build_recommendations, find_causes
from holdfast.features.incident.changes import RecentChange, list_recent_changes
from holdfast.features.incident.outage import LostProxy, Outage, OutageBasis, find_lost_proxies, measure_outage
from holdfast.features.incident.phases import (
    APPROVAL_DESCRIPTION,
    PHASE_DESCRIPTIONS,
    PHASES,
    compute_approval_wait_ms,
    compute_phase_durations,
)
from holdfast.features.incident.playbook import PlaybookContext, StepStatus, evaluate_playbook

_CAPTURE_EVENT_KINDS = ("capture.done", "capture.partial", "capture.failed", "snapshot.done")
_REPLAY_REASONS = {
    "mismatched": "gave different results when replayed",
    "abandoned": "did not complete the replay",
    "outcome_unknown": "may have committed",
    "no_failover": "ended without a change of primary",
    "durability": "ran without synchronous replication",
    "canceled": "had been canceled",
    "session_state": "had session state that cannot be restored",
    "statement": "had a statement that is never replayed",
    "lock": "may have held an explicit lock",
    "catalog": "may have acted outside the database",
    "partial_result": "had received part of a result",
    "suspected": "may have crashed the server",
    "already_replayed": "had been replayed before",
    "size": "exceeded the size limit",
    "duration": "exceeded the time limit",
    "memory": "exceeded the proxy's memory limit",
}
_REPORT_DELAY_MS = 10_000
"""Time after a failover within which a proxy normally reports the statements that it has held."""


@dataclass(frozen=True, slots=True)
class FailoverPhase:
    """Duration of one phase of a failover."""

    name: str
    ms: float
    description: str


@dataclass(frozen=True, slots=True)
class ClientImpact:
    """Client impact summed over all proxies. ``longest_ms`` is the longest wait of a single statement."""

    proxies: tuple[str, ...]
    held: int
    longest_ms: int
    refused: int
    unknown: int
    rolled_back: int
    classes: tuple[slo_impact.ClassImpact, ...] = ()
    traffic: TrafficSeries | None = None
    continued: int = 0
    """Interrupted transactions that were replayed, or whose commit turned out to have succeeded."""
    not_continued: dict[str, int] = field(default_factory=dict)
    """The other interrupted transactions, by the reasons in docs/internals/proxy.md."""


@dataclass(frozen=True, slots=True)
class Incident:
    """One failover or switchover. ``number`` is the epoch that ended it, or the latest epoch while it is ongoing."""

    number: int
    history: FailoverHistory
    phases: tuple[FailoverPhase, ...]
    impact: ClientImpact | None
    """None if no proxy has reported."""
    losses: slo_impact.DataLoss
    causes: tuple[Finding, ...]
    recommendations: tuple[Recommendation, ...]
    attribution: Attribution = field(default_factory=Attribution)
    """Clients whose transactions were interrupted."""
    evidence: tuple[str, ...] = ()
    """One sentence for each capture or volume snapshot of the failed node, including failed attempts."""
    steps: tuple[StepStatus, ...] = ()
    outage: Outage | None = None
    """None while the incident is ongoing."""
    changes: tuple[RecentChange, ...] = ()
    lost_proxies: tuple[LostProxy, ...] = ()

    @property
    def outage_ms(self) -> int | None:
        """The recovery time that is shown and compared with the objectives."""
        if self.outage is None or (self.outage.basis is OutageBasis.OTHER_REGION and self.outage.max_ms is None):
            return None
        return self.outage.ms

    @property
    def has_failure(self) -> bool:
        """False for a clean switchover, whose reports have no section on causes."""
        return not self.history.switchover or any(cause.is_serious for cause in self.causes)

    @property
    def summary(self) -> tuple[str, ...]:
        """Five lines: change of primary, duration, client impact, data loss and rejoin."""
        return (
            ("Game day: " if self.history.game_day else "") + _summarize_change(self.history),
            _summarize_duration(self),
            " ".join([_summarize_clients(self.impact), *map(_summarize_lost_proxy, self.lost_proxies)]),
            _summarize_loss(self.losses, self.history),
            _summarize_rejoin(self.history),
        )


def build_incidents(
    events: Sequence[Event],
    lost_reports: Sequence[LostTransactionReport] = (),
    unreachable: Sequence[str] = (),
    now_ms: float | None = None,
    config_history: Sequence[ConfigChange] = (),
    policy: Policy | None = None,
) -> tuple[Incident, ...]:
    """Return the incidents in the event log, oldest first.

    ``unreachable`` names the agents whose lost transaction reports could not be read. ``now_ms`` is Unix time and
    defaults to the time of the last event. ``config_history`` provides the values of changed PostgreSQL parameters.
    ``policy`` is the current policy, whose settings are not recommended again.
    """
    failovers = split_by_failover(events)
    now_ms = max((e.time_ms for e in events), default=0.0) if now_ms is None else now_ms
    ends = [*(history.began_at_ms for history, _ in failovers[1:]), now_ms]
    result = []
    for n, ((history, incident_events), end_ms) in enumerate(zip(failovers, ends, strict=False)):
        previous_epoch = failovers[n - 1][0].epoch if n else 1
        incident = _build_incident(history, incident_events, events, lost_reports, unreachable, previous_epoch, policy)
        context = PlaybookContext(
            history,
            incident_events,
            events,
            incident.losses.nothing_lost,
            incident.losses.transactions,
            end_ms,
            is_superseded=n + 1 < len(failovers) or any(e.kind in DEMOTION_KINDS for e in incident_events),
        )
        changes = list_recent_changes(history, events, config_history)
        result.append(replace(incident, steps=evaluate_playbook(context), changes=changes))
    return tuple(result)


def _build_incident(
    history: FailoverHistory,
    incident_events: Sequence[Event],
    events: Sequence[Event],
    lost_reports: Sequence[LostTransactionReport],
    unreachable: Sequence[str],
    previous_epoch: int,
    policy: Policy | None,
) -> Incident:
    phases = _build_phases(history, incident_events, previous_epoch)
    impact = _sum_client_impact(incident_events, previous_epoch)
    opened = {e.epoch for e in incident_events if e.kind in ("epoch.opened", "region.promoted")}
    losses = (
        _assess_data_loss(history, events, lost_reports, unreachable, opened)
        if history.former_region is None
        else _assess_region_loss(history, incident_events, opened)
    )
    earlier = [e for e in events if e.time_ms < history.began_at_ms]
    lost_proxies = find_lost_proxies(history, events)
    # A proxy that was cut off holds statements until its host returns.
    lost_sources = {PROXY_SOURCE_PREFIX + proxy.name for proxy in lost_proxies}
    longest_hold_ms = _find_longest_hold_ms(history, [e for e in incident_events if e.source not in lost_sources])
    causes = find_causes(history, incident_events, earlier)
    return Incident(
        number=history.epoch,
        history=history,
        phases=phases,
        impact=impact,
        losses=losses,
        outage=measure_outage(history, events, longest_hold_ms),
        lost_proxies=lost_proxies,
        causes=causes,
        recommendations=build_recommendations(
            history,
            incident_events,
            causes,
            refused=impact.refused if impact is not None else 0,
            unknown=impact.unknown if impact is not None else 0,
            policy=policy,
        ),
        attribution=attribute_transactions(incident_events),
        evidence=tuple(
            f"{line.source} {line.message}." for line in history.entries if line.kind in _CAPTURE_EVENT_KINDS
        ),
    )


def _find_longest_hold_ms(history: FailoverHistory, incident_events: Sequence[Event]) -> int:
    """Return the longest hold of a statement during the failover. Later holds are ignored."""
    serving_at_ms = history.began_at_ms + (history.serving_ms or 0)
    holds = [(e.time_ms, e.detail.get("longest_ms")) for e in incident_events if e.kind == "clients.held"]
    return max(
        (ms for at_ms, ms in holds if isinstance(ms, int) and at_ms - ms < serving_at_ms + _REPORT_DELAY_MS), default=0
    )


def _build_phases(
    history: FailoverHistory, incident_events: Sequence[Event], previous_epoch: int
) -> tuple[FailoverPhase, ...]:
    durations = compute_phase_durations(incident_events, began_at_ms=history.began_at_ms, epoch_before=previous_epoch)
    phases = [FailoverPhase(name, durations[name], PHASE_DESCRIPTIONS[name]) for name in PHASES if name != "reroute"]
    waited_ms = min(compute_approval_wait_ms(incident_events, epoch_before=previous_epoch), durations["detect"])
    if waited_ms:
        detect = replace(phases[0], ms=round(phases[0].ms - waited_ms, 3))
        phases[:1] = [detect, FailoverPhase("approve", round(waited_ms, 3), APPROVAL_DESCRIPTION)]
    return tuple(phases)


def _sum_client_impact(incident_events: Sequence[Event], previous_epoch: int) -> ClientImpact | None:
    # Include the previous epoch: a proxy may stop holding statements before the failover ends.
    held_events = [e for e in incident_events if e.kind == "clients.held" and e.epoch >= previous_epoch]
    if not held_events:
        return None

    def figures(name: str) -> list[int]:
        values = [e.detail.get(name) for e in held_events]
        return [int(value) for value in values if isinstance(value, int | float)]

    transactions: Counter[str] = Counter()
    for event in held_events:
        if isinstance(counts := event.detail.get("transactions"), dict):
            transactions.update({name: count for name, count in counts.items() if isinstance(count, int)})
    continued = transactions.pop("continued", 0)
    return ClientImpact(
        continued=continued,
        not_continued=dict(transactions.most_common()),
        proxies=tuple(sorted({e.source for e in held_events})),
        held=sum(figures("held")),
        longest_ms=max(figures("longest_ms"), default=0),
        refused=sum(figures("refused")),
        unknown=sum(figures("unknown")),
        rolled_back=sum(figures("rolled_back")),
        classes=slo_impact.sum_impact_by_class(e.detail.get("classes") for e in held_events),
        traffic=merge_traffic_series(
            c for e in held_events if (c := TrafficSeries.from_detail(e.detail.get("traffic"))) is not None
        ),
    )


def _assess_data_loss(
    history: FailoverHistory,
    events: Sequence[Event],
    lost_reports: Sequence[LostTransactionReport],
    unreachable: Sequence[str],
    opened: set[int],
) -> slo_impact.DataLoss:
    assessment = assess_losses(events, lost_reports, unreachable, max(opened), only_epochs=opened)
    replaced = [a for a in lost_reports if not opened.isdisjoint(a.superseding_epochs)]
    lost = [t for a in remove_duplicates(replaced) for t in a.client_transactions]
    # Under a quorum these are normally commits in flight, so the RPO is unknown rather than missed.
    local = [t for a in replaced if not was_synchronous(a, events) for t in a.possibly_acknowledged]
    committed_at = [t.committed_at for t in local]
    loss_window_ms = 0 if assessment.nothing_lost else compute_loss_window_ms(committed_at, history.began_at_ms)
    return slo_impact.DataLoss(
        assessment.nothing_lost, len(lost), assessment.doubts, loss_window_ms, assessment.responses
    )


def _assess_region_loss(
    history: FailoverHistory, incident_events: Sequence[Event], opened: set[int]
) -> slo_impact.DataLoss:
    """Assess the promotion of a region. Only a switchover proves anything, because the old primary's WAL is remote."""
    if history.switchover and history.serving_ms is not None and len(opened) == 1:
        doubts = tuple(find_durability_exceptions(incident_events, range(history.epoch)))  # unlogged tables
        return slo_impact.DataLoss(not doubts, 0, doubts, None if doubts else 0)
    cause = "the switchover was interrupted" if history.switchover else "replication between regions is asynchronous"
    hint = (
        f"once region {history.former_region} has rejoined, "
        "`holdfast incident lost show` there lists the lost transactions"
    )
    return slo_impact.DataLoss(False, 0, (f"{cause}; {hint}",))


def _summarize_change(history: FailoverHistory) -> str:
    if history.former_region is not None:
        change = "Switchover" if history.switchover else "Unplanned promotion"
        return (
            f"{change} from region {history.former_region} to {history.new_primary or 'a standby (not completed yet)'}."
        )
    if history.new_primary is None and history.was_region_fenced:
        return f"{history.old_primary or 'The primary'} failed, and the other region took over."
    old = history.old_primary or "the primary"
    if history.switchover:
        return f"Switchover from {old} to {history.new_primary or 'a standby (not completed yet)'}."
    if history.new_primary is None:
        return f"{old} failed, and no standby has been promoted yet."
    if history.new_primary == old:
        return f"{old} was temporarily unavailable and is the primary again."
    return f"{old} failed, and {history.new_primary} took over."


def _summarize_duration(incident: Incident) -> str:
    if incident.outage is None and incident.history.was_region_fenced:
        return "The region was fenced before it had a new primary; see the incidents of the other region."
    if incident.outage is None:
        return "The incident is ongoing: no primary accepts writes yet."
    return incident.outage.description


def _summarize_clients(impact: ClientImpact | None) -> str:
    if impact is None:
        return "Client impact is unknown: no proxy has reported held statements."
    text = f"{pluralize(impact.held, 'statement')} had to wait"
    if impact.held:
        text += f"{', the longest' if impact.held > 1 else ''} for {format_duration(impact.longest_ms)}"
    failed = [
        f"{format_count(count)} {singular if count == 1 else plural}"
        for count, singular, plural in (
            (impact.refused, "statement was refused", "statements were refused"),
            (impact.unknown, "commit had an unknown outcome", "commits had an unknown outcome"),
            (impact.rolled_back, "transaction was rolled back", "transactions were rolled back"),
        )
        if count
    ]
    return f"{text}; {', '.join(failed) or 'none failed'}.{_summarize_transactions(impact)}"


def _summarize_transactions(impact: ClientImpact) -> str:
    if not (impact.continued or impact.not_continued):
        return ""
    reasons = [f"{format_count(n)} {_REPLAY_REASONS.get(reason, reason)}" for reason, n in impact.not_continued.items()]
    text = f" {pluralize(impact.continued, 'interrupted transaction')} continued"
    return f"{text}; of the others, {', '.join(reasons)}." if reasons else f"{text}."


def _summarize_lost_proxy(proxy: LostProxy) -> str:
    text = f"Proxy {proxy.name} was lost with {pluralize(proxy.clients, 'client')}"
    return f"{text}, whose waits and errors may be missing from this report." if proxy.clients else f"{text}."


def _summarize_loss(losses: slo_impact.DataLoss, history: FailoverHistory) -> str:
    if history.former_region is not None and not history.switchover:
        return f"Acknowledged commits may have been lost: {losses.doubts[0]}."
    known = f"{describe_lost_commits(losses.responses)} " if losses.responses else ""
    if losses.nothing_lost and known:
        return f"{known}No acknowledged commit was lost: proved from the WAL of the former primary and the event log."
    if losses.nothing_lost:
        return "No acknowledged commit was lost: proved from the WAL of the former primary."
    return f"{known}It is unknown whether acknowledged commits were lost: {losses.doubts[0]}."


def _summarize_rejoin(history: FailoverHistory) -> str:
    if history.former_region is not None:
        return f"`holdfast region status` shows whether region {history.former_region} follows this one."
    if history.old_primary is None or history.new_primary in (None, history.old_primary):
        return "No former primary needs to rejoin."
    if history.rejoined_ms is None:
        return f"{history.old_primary} has not rejoined yet."
    return f"{history.old_primary} rejoined as a standby after {format_duration(history.rejoined_ms)}."


def describe_against_objectives(objectives: slo_impact.ServiceObjectives, incident: Incident) -> tuple[str, ...]:
    """Return sentences that compare the incident's outage and data loss with the objectives."""
    return slo_impact.describe_slo_impact(objectives, compute_incident_slo_impact(objectives, incident))


def compute_incident_slo_impact(objectives: slo_impact.ServiceObjectives, incident: Incident) -> slo_impact.SloImpact:
    classes = () if incident.impact is None else incident.impact.classes
    return slo_impact.compute_slo_impact(objectives, incident.outage_ms, incident.losses, classes)
