"""Results of the shop's drills, and the rules by which a drill passes."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal, NamedTuple, get_args

TRIALS = {"on-1": (True, 1), "on-10": (True, 10), "off-1": (False, 1), "off-10": (False, 10)}
"""The state of the protection and the factor of the request rate, by the name of the trial."""
COLUMNS = {"off-1": "Off, 1×", "on-1": "On, 1×", "off-10": "Off, 10×", "on-10": "On, 10×"}

Kind = Literal["requirement", "target", "invariant", "note"]


@dataclass(frozen=True, slots=True)
class Measurement:
    """A measured value and its criterion. ``value`` is None if there was nothing to measure."""

    name: str
    kind: Kind
    value: float | None
    unit: str = ""
    at_most: float | None = None
    at_least: float | None = None

    @property
    def met(self) -> bool:
        if self.value is None:
            return self.kind == "note"
        too_high = self.at_most is not None and self.value > self.at_most
        return not too_high and (self.at_least is None or self.value >= self.at_least)

    @property
    def text(self) -> str:
        return "no value" if self.value is None else self._format(self.value)

    @property
    def criterion(self) -> str:
        if self.at_most == 0 or self.at_most == self.at_least is not None:
            return self._format(self.at_most or 0)
        limits = (("≥", self.at_least), ("≤", self.at_most))
        return ", ".join(f"{sign} {self._format(limit)}" for sign, limit in limits if limit is not None)

    def _format(self, value: float) -> str:
        digits = f"{value:,.0f}" if abs(value) >= 1000 else f"{value:.4g}"
        return f"{digits} {self.unit}".strip()

    def __str__(self) -> str:
        return f"{self.name}: {self.text}" + (f" ({self.kind}: {self.criterion})" if self.criterion else "")


@dataclass(slots=True)
class TrialResult:
    """The measurements of one trial. ``error`` says why the trial is not valid."""

    name: str
    measurements: list[Measurement] = field(default_factory=list)
    acknowledged: int = 0
    lost: int = 0
    responses: dict[str, int] = field(default_factory=dict)
    """The number of responses by status and, for a failure, its cause."""
    duration_s: float = 0
    generator_delay_p99_ms: float | None = None
    error: str | None = None

    @property
    def protected(self) -> bool:
        return TRIALS[self.name][0]

    def missed(self, *kinds: Kind) -> list[Measurement]:
        return [m for m in self.measurements if m.kind in kinds and not m.met]


class Row(NamedTuple):
    """A row of a result table. Each cell has a text, and is marked True unless it misses the criterion."""

    name: str
    criterion: str
    cells: list[tuple[str, bool]]


@dataclass(slots=True)
class DrillResult:
    """The trials of one drill."""

    name: str
    title: str
    fault: str
    switches: tuple[str, ...]
    started_at: str
    postgresql: str
    cpus: int
    trials: list[TrialResult] = field(default_factory=list)

    @property
    def problems(self) -> list[str]:
        """The reasons for which the drill fails."""
        problems = [f"{trial.name}: {trial.error}" for trial in self.trials if trial.error]
        problems += self._list_missed("requirement", "invariant")
        controls = {trial.name: trial for trial in self.trials if not trial.protected and not trial.error}
        # Some faults do harm only under the higher load.
        if "off-10" in controls and not any(t.missed("requirement", "invariant", "target") for t in controls.values()):
            problems.append("every criterion was also met with the protection off, so the drill shows nothing")
        return problems

    @property
    def missed_targets(self) -> list[str]:
        return self._list_missed("target")

    def _list_missed(self, *kinds: Kind) -> list[str]:
        return [f"{trial.name}: {m}" for trial in self.trials if trial.protected for m in trial.missed(*kinds)]

    @property
    def status(self) -> str:
        return "failed" if self.problems else "passed, but missed a target" if self.missed_targets else "passed"

    @property
    def conditions(self) -> str:
        """A sentence about the machine and the load generator."""
        text = f"Measured on {self.started_at[:10]} with PostgreSQL {self.postgresql} on {self.cpus} CPU cores."
        delays_ms = [t.generator_delay_p99_ms for t in self.trials if t.generator_delay_p99_ms is not None]
        if delays_ms:
            text += f" The load generator sent 99 % of the requests within {max(delays_ms):.0f} ms of their schedule."
        return text

    @property
    def columns(self) -> list[str]:
        """The names of the trials that ran, with each control before its protected trial."""
        return [name for name in COLUMNS if any(trial.name == name for trial in self.trials)]

    def tabulate(self) -> list[Row]:
        """Return a row for each measurement. A criterion that differs between trials is shown with each value."""
        by_name: dict[str, dict[str, Measurement]] = {}
        has_orders = any(trial.acknowledged or trial.missed("invariant") for trial in self.trials)
        for kind in get_args(Kind):
            for trial in self.trials:
                for measurement in trial.measurements:
                    if measurement.kind == kind and (has_orders or kind != "invariant"):
                        by_name.setdefault(measurement.name, {})[trial.name] = measurement
        rows = []
        for name, values in by_name.items():
            criteria = {m.criterion for m in values.values()}
            is_common = len(criteria) == 1
            criterion = criteria.pop() if is_common else "per trial"
            if any(m.kind == "target" for m in values.values()):
                criterion += " (target)"
            cells = {
                trial: (m.text if is_common or not m.criterion else f"{m.text} ({m.criterion})", m.met)
                for trial, m in values.items()
            }
            rows.append(Row(name, criterion, [cells.get(trial, ("–", True)) for trial in self.columns]))
        return rows
