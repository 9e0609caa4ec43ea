"""Results of the shop's drills, and the rules by which a drill passes."""

from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from typing import NamedTuple, get_args

from holdfast_lab.drill.results.measurement import Kind, Measurement

TRIALS = {"on-1": (True, 1), "on-10": (True, 10), "off-1": (False, 1), "off-10": (False, 10)}
"""The state of the protection and the factor of the request rate, by the name of the trial."""
COLUMNS = {"off-1": "Off, 1×", "on-1": "On, 1×", "off-10": "Off, 10×", "on-10": "On, 10×"}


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

    @property
    def factor(self) -> int:
        return TRIALS[self.name][1]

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
    machine: str = ""
    """A description of the machine and its other load, which is added when the result is stored."""

    @property
    def problems(self) -> list[str]:
        """The reasons for which the drill fails."""
        problems = [f"{trial.name}: {trial.error}" for trial in self.trials if trial.error]
        problems += self._list_missed("requirement", "invariant")
        # Some faults do harm only under the higher load.
        is_comparable = {"on-10", "off-10"} <= {trial.name for trial in self.trials if not trial.error}
        if is_comparable and not any(off and on.is_better_than(off.value) for on, off in self._pair_with_controls()):
            problems.append("no result was measurably better with the protection on, so the drill shows nothing")
        return problems

    def _pair_with_controls(self) -> Iterator[tuple[Measurement, Measurement | None]]:
        """Yield each measurement with protection on, and that of the valid control at the same rate."""
        valid = [trial for trial in self.trials if not trial.error]
        controls = {(t.factor, m.name): m for t in valid if not t.protected for m in t.measurements}
        for trial in valid:
            if trial.protected:
                for measurement in trial.measurements:
                    yield measurement.with_prefix(trial.name), controls.get((trial.factor, measurement.name))

    @property
    def targets(self) -> list[Measurement]:
        """The targets of the trials with protection on, with the values of their controls."""
        pairs = self._pair_with_controls()
        return [replace(on, control=off.value if off else None) for on, off in pairs if on.kind == "target"]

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
        if self.machine:
            text += f" Machine: {self.machine}."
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
