"""What an incident cost: its stall and its loss against what was promised, and for each class of sessions. Pure."""

from __future__ import annotations

import calendar
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from pydantic import JsonValue

from holdfast.model.formatting import format_count, format_duration

MONTH_MS: Final = 30 * 24 * 3600 * 1000
"""What an availability objective is counted over."""
CLASS_TABLE_HEADER: Final = ("class", "held", "refused", "failed", "longest wait", "of the error budget")
_COMMIT_TIMESTAMP: Final = re.compile(r"\A(\d+)-(\d\d)-(\d\d) (\d\d):(\d\d):(\d\d)(\.\d+)? UTC\Z")
_COUNTER_NAMES: Final = frozenset(("held", "refused", "unknown", "rolled_back", "longest_ms"))


@dataclass(frozen=True, slots=True)
class ClassImpact:
    """What the sessions of one class of traffic met at the proxies; ``longest_ms``: the longest wait of a statement."""

    name: str
    held: int = 0
    refused: int = 0
    unknown: int = 0
    rolled_back: int = 0
    longest_ms: int = 0

    @property
    def failed(self) -> int:
        """Statements and transactions that were cut off."""
        return self.unknown + self.rolled_back


@dataclass(frozen=True, slots=True)
class DataLoss:
    """``proved``: nothing that was acknowledged is lost; else ``doubts`` say why that is not proved.

    ``transactions``: how many the lists name, whose clients may have been told of them. ``reach_ms``: how long before
    the first sign the oldest of them was committed; None if that is not known.
    """

    nothing_lost: bool
    transactions: int
    doubts: tuple[str, ...] = ()
    loss_window_ms: int | None = None


@dataclass(frozen=True, slots=True)
class ServiceObjectives:
    """What was promised; None: nothing.

    ``rto_ms``: no stall is longer. ``rpo_ms``: what is lost reaches no further back. ``availability_percent``: the
    share of each 30 days without a stall and without writes that are lost afterwards; what it leaves is the budget.
    """

    rto_ms: int | None = None
    availability_percent: float | None = None
    rpo_ms: int | None = None


@dataclass(frozen=True, slots=True)
class ClassSloImpact:
    """``budget_percent``: the part of the budget that the longest wait of the class took; None without a budget."""

    name: str
    rto_met: bool | None
    budget_percent: float | None


@dataclass(frozen=True, slots=True)
class SloImpact:
    """Kept or not is None where nothing was promised, or it is not known; percentages are parts of ``budget_ms``.

    The stall is counted once, and the time whose writes are lost on top: they were acknowledged, and are not there.
    """

    stall_ms: int | None
    rto_met: bool | None
    loss_window_ms: int | None
    rpo_met: bool | None
    budget_ms: float | None
    stall_percent: float | None
    loss_percent: float | None
    classes: tuple[ClassSloImpact, ...] = ()


def sum_impact_by_class(reports: Iterable[JsonValue]) -> tuple[ClassImpact, ...]:
    """The sum of what the proxies told of each class, by its name; what is no such account is passed over."""
    totals: dict[str, ClassImpact] = {}
    for classes in reports:
        for name, counters in classes.items() if isinstance(classes, dict) else ():
            if not isinstance(counters, dict):
                continue
            values = {k: int(v) for k, v in counters.items() if k in _COUNTER_NAMES and isinstance(v, int | float)}
            current, total = ClassImpact(name, **values), totals.get(name, ClassImpact(name))
            totals[name] = ClassImpact(
                name,
                total.held + current.held,
                total.refused + current.refused,
                total.unknown + current.unknown,
                total.rolled_back + current.rolled_back,
                max(total.longest_ms, current.longest_ms),
            )
    return tuple(totals[name] for name in sorted(totals))


def compute_loss_window_ms(committed_at: Sequence[str], onset_ms: float) -> int | None:
    """How long before the first sign the oldest of the lost commits was; None if there is none, or one cannot be read.

    ``committed_at`` are times as PostgreSQL wrote them, ``first_sign_ms`` is Unix time. One that is later than the
    first sign (clocks differ, and a cut-off primary goes on) reaches back by a millisecond: it is lost nevertheless.
    """
    times_ms = [_parse_unix_ms(text) for text in committed_at]
    known = [ms for ms in times_ms if ms is not None]
    return max(1, round(onset_ms - min(known))) if known and len(known) == len(times_ms) else None


def _parse_unix_ms(text: str) -> float | None:
    match = _COMMIT_TIMESTAMP.match(text)
    if match is None:
        return None
    return 1000 * (calendar.timegm(tuple(map(int, match.groups()[:6]))) + float(match[7] or 0))


def compute_slo_impact(
    objectives: ServiceObjectives, stall_ms: int | None, losses: DataLoss, classes: Sequence[ClassImpact] = ()
) -> SloImpact:
    """What an incident took of what was promised."""
    availability = objectives.availability_percent
    budget_ms = None if availability is None else MONTH_MS * (100 - availability) / 100
    return SloImpact(
        stall_ms,
        _is_within(stall_ms, objectives.rto_ms),
        losses.loss_window_ms,
        _is_within(losses.loss_window_ms, objectives.rpo_ms),
        budget_ms,
        _compute_budget_percent(stall_ms, budget_ms),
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
    """The same for people: a line for each objective that there is and that something is known of."""
    lines = []
    if impact.rto_met is not None and impact.stall_ms is not None and objectives.rto_ms is not None:
        limit = format_duration(objectives.rto_ms)
        lines.append(
            f"A stall of {format_duration(impact.stall_ms)} against at most {limit}: {_format_met(impact.rto_met)}."
        )
    if objectives.rpo_ms is not None and impact.stall_ms is not None:
        lines.append(_describe_loss(objectives.rpo_ms, impact))
    if objectives.availability_percent is not None and impact.budget_ms is not None and impact.stall_ms is not None:
        usage = f"this took {impact.stall_percent:.1f} % of it"
        if impact.loss_window_ms:
            usage += f", and the time whose writes are lost {impact.loss_percent:.1f} %"
        budget = format_duration(impact.budget_ms)
        lines.append(f"{objectives.availability_percent:g} % of 30 days leave {budget} a month; {usage}.")
    return tuple(lines)


def _describe_loss(max_ms: int, impact: SloImpact) -> str:
    objective_text = f"at most {format_duration(max_ms)}" if max_ms else "nothing"
    if impact.loss_window_ms is None:
        return f"How far back what is lost reaches is not known; promised was {objective_text}."
    if impact.loss_window_ms == 0:
        return f"Nothing that was acknowledged is lost, against {objective_text}: kept."
    window = format_duration(impact.loss_window_ms)
    return f"What is lost reaches {window} back, against {objective_text}: {_format_met(bool(impact.rpo_met))}."


def _format_met(met: bool) -> str:
    return "kept" if met else "missed"


def build_class_rows(classes: Sequence[ClassImpact], impact: SloImpact) -> list[tuple[str, str, str, str, str, str]]:
    """A table of what each class met, under CLASS_HEAD."""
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
