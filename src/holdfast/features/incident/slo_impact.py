"""Impact of an incident on the service level objectives (RTO, RPO, availability), overall and per traffic class."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final

from pydantic import JsonValue

from holdfast.api.monitoring.error_budget import DAY_MS
from holdfast.core.model.client_response import ClientResponse
from holdfast.core.model.formatting import format_count, format_duration

CLASS_TABLE_HEADER: Final = ("class", "held", "refused", "failed", "longest wait", "error budget used")
_COUNTER_NAMES: Final = frozenset(("held", "refused", "unknown", "rolled_back", "longest_ms"))


@dataclass(frozen=True, slots=True)
class ClassImpact:
    """Impact on one traffic class. ``longest_ms`` is the longest wait of a single statement."""

    name: str
    held: int = 0
    refused: int = 0
    unknown: int = 0
    rolled_back: int = 0
    longest_ms: int = 0

    @property
    def failed(self) -> int:
        return self.unknown + self.rolled_back


@dataclass(frozen=True, slots=True)
class DataLoss:
    """Data loss of an incident.

    ``nothing_lost`` means it is proved that no acknowledged commit was lost; otherwise ``doubts`` gives the reasons.
    ``transactions`` counts the lost client transactions, whether acknowledged or not. ``loss_window_ms`` is the
    age of the oldest one at the start of the incident, or None if unknown.
    """

    nothing_lost: bool
    transactions: int
    doubts: tuple[str, ...] = ()
    loss_window_ms: int | None = None
    responses: dict[ClientResponse, int] = field(default_factory=dict)
    """Number of ``transactions`` by the response that their clients received."""

    @property
    def possibly_acknowledged(self) -> int:
        return self.transactions - sum(n for response, n in self.responses.items() if response.is_unacknowledged)


@dataclass(frozen=True, slots=True)
class ServiceObjectives:
    """Objectives from the policy; None if not set.

    ``rto_ms`` limits the outage and ``rpo_ms`` the loss window. Both count against ``availability_percent``, whose
    remainder over ``window_days`` is the error budget.
    """

    rto_ms: int | None = None
    availability_percent: float | None = None
    rpo_ms: int | None = None
    window_days: int = 30


@dataclass(frozen=True, slots=True)
class ClassSloImpact:
    """Result for one traffic class. ``budget_percent`` is its longest wait relative to the error budget."""

    name: str
    rto_met: bool | None
    budget_percent: float | None


@dataclass(frozen=True, slots=True)
class SloImpact:
    """Achieved RTO and RPO. A field is None if its objective is not set or its value is unknown.

    Percentages refer to ``budget_ms``. The loss window counts in addition to the outage, because the writes
    acknowledged during it no longer exist.
    """

    outage_ms: int | None
    rto_met: bool | None
    loss_window_ms: int | None
    rpo_met: bool | None
    budget_ms: float | None
    outage_percent: float | None
    loss_percent: float | None
    classes: tuple[ClassSloImpact, ...] = ()


def sum_impact_by_class(reports: Iterable[JsonValue]) -> tuple[ClassImpact, ...]:
    """Sum the ``classes`` details of ``clients.held`` events by class, skipping malformed entries."""
    totals: dict[str, ClassImpact] = {}
    for classes in reports:
        for name, counters in classes.items() if isinstance(classes, dict) else ():
            if not isinstance(counters, dict):
                continue
            values = {k: int(v) for k, v in counters.items() if k in _COUNTER_NAMES and isinstance(v, int | float)}
            current = ClassImpact(name, **values)
            total = totals.get(name, ClassImpact(name))
            totals[name] = ClassImpact(
                name,
                total.held + current.held,
                total.refused + current.refused,
                total.unknown + current.unknown,
                total.rolled_back + current.rolled_back,
                max(total.longest_ms, current.longest_ms),
            )
    return tuple(totals[name] for name in sorted(totals))


def compute_slo_impact(
    objectives: ServiceObjectives, outage_ms: int | None, losses: DataLoss, classes: Sequence[ClassImpact] = ()
) -> SloImpact:
    availability = objectives.availability_percent
    budget_ms = None if availability is None else objectives.window_days * DAY_MS * (100 - availability) / 100
    return SloImpact(
        outage_ms,
        _is_within(outage_ms, objectives.rto_ms),
        losses.loss_window_ms,
        _is_within(losses.loss_window_ms, objectives.rpo_ms),
        budget_ms,
        _compute_budget_percent(outage_ms, budget_ms),
        _compute_budget_percent(losses.loss_window_ms, budget_ms),
        tuple(
            ClassSloImpact(
                c.name, _is_within(c.longest_ms, objectives.rto_ms), _compute_budget_percent(c.longest_ms, budget_ms)
            )
            for c in classes
        ),
    )


def _is_within(ms: int | None, max_ms: int | None) -> bool | None:
    return None if ms is None or max_ms is None else ms <= max_ms


def _compute_budget_percent(ms: int | None, budget_ms: float | None) -> float | None:
    return None if ms is None or budget_ms is None else round(100 * ms / budget_ms, 3)


def describe_slo_impact(objectives: ServiceObjectives, impact: SloImpact) -> tuple[str, ...]:
    """Return one sentence for each objective that is set and can be evaluated."""
    lines = []
    if impact.rto_met is not None and impact.outage_ms is not None and objectives.rto_ms is not None:
        outage = format_duration(impact.outage_ms)
        limit = format_duration(objectives.rto_ms)
        lines.append(f"RTO {_format_met(impact.rto_met)}: the outage was {outage}, the objective is {limit}.")
    if objectives.rpo_ms is not None and impact.outage_ms is not None:
        lines.append(_describe_loss(objectives.rpo_ms, impact))
    if objectives.availability_percent is not None and impact.budget_ms is not None and impact.outage_ms is not None:
        usage = f"the outage used {impact.outage_percent:.1f} %"
        if impact.loss_window_ms:
            usage += f", and the loss window {impact.loss_percent:.1f} %"
        budget = format_duration(impact.budget_ms)
        days = objectives.window_days
        lines.append(f"The {days}-day error budget at {objectives.availability_percent:g} % is {budget}; {usage}.")
    return tuple(lines)


def _describe_loss(max_ms: int, impact: SloImpact) -> str:
    objective = f"the objective is {format_duration(max_ms) if max_ms else 'no loss'}"
    if impact.loss_window_ms is None:
        return f"RPO unknown: the loss window could not be determined, {objective}."
    if impact.loss_window_ms == 0:
        return f"RPO met: no acknowledged commit was lost, {objective}."
    window = format_duration(impact.loss_window_ms)
    return f"RPO {_format_met(bool(impact.rpo_met))}: the loss window was {window}, {objective}."


def _format_met(met: bool) -> str:
    return "met" if met else "missed"


def build_class_rows(classes: Sequence[ClassImpact], impact: SloImpact) -> list[tuple[str, str, str, str, str, str]]:
    """Return one table row per class, with the columns of `CLASS_TABLE_HEADER`."""
    costs = {item.name: item for item in impact.classes}
    return [
        (
            c.name,
            format_count(c.held),
            format_count(c.refused),
            format_count(c.failed),
            format_duration(c.longest_ms) + ("" if costs[c.name].rto_met is not False else " (missed)"),
            "–" if (percent := costs[c.name].budget_percent) is None else f"{percent:.1f} %",
        )
        for c in classes
    ]
