"""Results of the shop's drills, and the rules by which a drill passes."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Literal

TRIALS = {"on-1": (True, 1), "on-10": (True, 10), "off-1": (False, 1), "off-10": (False, 10)}
"""Whether the protection is on, and the factor of the request rate, by the name of the trial."""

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
        digits = f"{value:,.0f}" if abs(value) >= 100 else f"{value:.2f}".rstrip("0").rstrip(".")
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
    duration_s: float = 0
    generator_delay_p99_ms: float | None = None
    error: str | None = None

    @property
    def protected(self) -> bool:
        return TRIALS[self.name][0]

    def missed(self, *kinds: Kind) -> list[Measurement]:
        return [m for m in self.measurements if m.kind in kinds and not m.met]


@dataclass(slots=True)
class DrillResult:
    """The trials of one drill."""

    name: str
    duty: str
    title: str
    fault: str
    switches: tuple[str, ...]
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
        if "off-10" in controls and not any(t.missed("requirement", "target") for t in controls.values()):
            problems.append("every criterion was also met with the protection off, so the drill shows nothing")
        return problems

    @property
    def missed_targets(self) -> list[str]:
        return self._list_missed("target")

    def _list_missed(self, *kinds: Kind) -> list[str]:
        return [f"{trial.name}: {m}" for trial in self.trials if trial.protected for m in trial.missed(*kinds)]

    def tabulate(self) -> list[tuple[Measurement, list[Measurement | None]]]:
        """Return a row per measurement: its criterion, and its values in the order of `COLUMNS`."""
        values = {(trial.name, m.name): m for trial in self.trials for m in trial.measurements}
        rows = {m.name: m for name in COLUMNS for (trial, _), m in values.items() if trial == name}
        return [(m, [values.get((trial, name)) for trial in COLUMNS]) for name, m in rows.items()]


COLUMNS = {"off-1": "Off, 1×", "on-1": "On, 1×", "off-10": "Off, 10×", "on-10": "On, 10×"}
