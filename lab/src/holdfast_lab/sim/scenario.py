"""Scenario files: a fault script and the expected trace.

A file has comment lines starting with ``#``, the script (``nodes 3``, ``seed 1``, ``at 1500 kill-postgres n1 for
500``), a line of dashes, and the expected events. These omit times and LSNs, so a scenario fixes only their order.
"""

import re
from dataclasses import dataclass
from pathlib import Path

from holdfast_lab.sim.faults import Fault
from holdfast_lab.sim.plan import FaultPlan
from holdfast_lab.sim.run import SimulationResult, run_simulation

_SEPARATOR = "-" * 20
_IGNORED_DETAIL_KEYS = frozenset({"position", "end", "evidence", "reason", "retry_in_ms", "error"})
_IGNORED_EVENT_KINDS = frozenset({"health_status.changed", "action.failed"})


@dataclass(frozen=True, slots=True)
class SimulationScenario:
    """Contents of a scenario file."""

    title: tuple[str, ...]
    plan: FaultPlan
    expected: tuple[str, ...]

    @classmethod
    def read(cls, path: Path) -> SimulationScenario:
        """Parse a scenario file. Raises `ValueError` for an invalid line."""
        text, _, expected = path.read_text().partition(_SEPARATOR + "\n")
        title: list[str] = []
        faults: list[Fault] = []
        numbers = {"nodes": 3, "witnesses": 0, "seed": 1}
        for line in text.splitlines():
            keyword, _, rest = line.partition(" ")
            if line.startswith("#"):
                title.append(line)
            elif keyword in numbers:
                numbers[keyword] = int(rest)
            elif line.strip():
                faults.append(Fault.parse(line))
        plan = FaultPlan(numbers["seed"], numbers["nodes"], tuple(faults), witnesses=numbers["witnesses"])
        return cls(tuple(title), plan, tuple(expected.splitlines()))

    def write(self, path: Path, actual: tuple[str, ...]) -> None:
        """Rewrite the file with `actual` as the expected trace."""
        witnesses = [f"witnesses {self.plan.witnesses}"] if self.plan.witnesses else []
        script = [f"nodes {self.plan.nodes}", *witnesses, f"seed {self.plan.seed}", *map(str, self.plan.faults)]
        path.write_text("\n".join((*self.title, "", *script, _SEPARATOR, *actual)) + "\n")

    def run(self) -> tuple[SimulationResult, tuple[str, ...]]:
        """Run the scenario and return the result and its formatted trace."""
        result = run_simulation(self.plan)
        return result, tuple(format_trace(result))


def format_trace(result: SimulationResult) -> list[str]:
    """Format the trace without times, LSNs and reasons, collapsing consecutive duplicates."""
    lines: list[str] = []
    for entry in result.trace:
        kind = entry.message.split(" ", 1)[0]
        if kind in _IGNORED_EVENT_KINDS:
            continue
        detail = " ".join(
            f"{k}={v}" for k, v in entry.detail.items() if v is not None and k not in _IGNORED_DETAIL_KEYS
        )
        line = re.sub(r"\s+$", "", f"{entry.source:6}  {entry.message}  {detail}")
        if not lines or lines[-1] != line:
            lines.append(line)
    return lines
