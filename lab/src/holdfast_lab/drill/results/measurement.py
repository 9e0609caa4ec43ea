"""Measured values, their criteria, and the comparison with a control, for all drills.

A result has ``problems``, which fail the drill, and ``targets``, which are only reported.
"""

from dataclasses import dataclass, replace
from typing import Final, Literal

Kind = Literal["requirement", "target", "invariant", "note"]

STALL: Final = "longest write stall"
RECOVERY: Final = "wait for a healthy cluster"
"""Names of the targets that the drills of the catalogue have in common."""

_MIN_DIFFERENCE: Final = 0.1
"""Fraction of the larger of two values below which their difference counts as noise."""


@dataclass(frozen=True, slots=True)
class Measurement:
    """A measured value and its criterion. ``value`` is None if there was nothing to measure."""

    name: str
    kind: Kind
    value: float | None
    unit: str = ""
    at_most: float | None = None
    at_least: float | None = None
    control: float | None = None
    """The value in the control run, if there is one."""

    @property
    def met(self) -> bool:
        return self.kind == "note" if self.value is None else not self._compute_shortfall(self.value)

    def is_better_than(self, control: float | None) -> bool:
        """Return whether ``control`` misses the criterion, and this value is measurably better.

        It must remove at least half of the control's distance from the criterion, and differ by more than noise.
        A ``control`` of None had nothing to measure, for example because it never recovered.
        """
        if self.value is None or self.kind == "note":
            return False
        if control is None:
            return True
        shortfall = self._compute_shortfall(control)
        is_distinct = abs(self.value - control) >= _MIN_DIFFERENCE * max(self.value, control)
        return shortfall > 0 and is_distinct and self._compute_shortfall(self.value) <= shortfall / 2

    def _compute_shortfall(self, value: float) -> float:
        above = 0 if self.at_most is None else value - self.at_most
        below = 0 if self.at_least is None else self.at_least - value
        return max(above, below, 0)

    def with_prefix(self, prefix: str) -> Measurement:
        """Return a copy whose name begins with that of a trial or scenario, unless ``prefix`` is empty."""
        return replace(self, name=f"{prefix}: {self.name}") if prefix else self

    @property
    def text(self) -> str:
        return "no value" if self.value is None else self._format(self.value)

    @property
    def control_text(self) -> str:
        return "" if self.control is None else self._format(self.control)

    @property
    def criterion(self) -> str:
        if self.at_most == 0 or self.at_most == self.at_least is not None:
            return self._format(self.at_most or 0)
        limits = (("≥", self.at_least), ("≤", self.at_most))
        return ", ".join(f"{sign} {self._format(limit)}" for sign, limit in limits if limit is not None)

    @property
    def summary(self) -> str:
        """The value with its context, such as ``12 ms (control 90 ms; target ≤ 10 ms: missed)``."""
        if not self.criterion:
            return self.text
        control = "" if self.control is None else f"control {self.control_text}; "
        return f"{self.text} ({control}{self.kind} {self.criterion}: {'met' if self.met else 'missed'})"

    def _format(self, value: float) -> str:
        digits = f"{value:,.0f}" if abs(value) >= 1000 else f"{value:.4g}"
        return f"{digits} {self.unit}".strip()

    def __str__(self) -> str:
        return f"{self.name}: {self.summary}"


def make_target(
    name: str,
    value: float | None,
    unit: str,
    *,
    at_most: float | None = None,
    at_least: float | None = None,
    control: float | None = None,
) -> Measurement:
    """Return a measurement that may miss its limit without failing the drill. All numbers are in ``unit``."""
    return Measurement(name, "target", value, unit, at_most, at_least, control)
