"""Both halves of a comparison over time, as lines in one picture: throughput above, the longest waits below."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from holdfast.drill.overload.compare import LEAD_IN_S, SETTLE_S, OverloadComparison
from holdfast.drill.overload.summary import build_time_series
from holdfast.model.formatting import format_duration

LEFT, WIDTH, HEIGHT = 60, 660, 150
"""Of one panel, in its own units; left of it is room for the scale."""


class OverloadChartLine(NamedTuple):
    """``parts`` are points of polylines: where nothing was answered there is a gap."""

    name: str
    css_class: str
    """The class of its style."""
    segments: tuple[str, ...]


class OverloadChartTick(NamedTuple):
    """A value at the side, or a moment below."""

    at: float
    label: str


class OverloadChartPanel(NamedTuple):
    """One quantity."""

    name: str
    lines: tuple[OverloadChartLine, ...]
    scale: tuple[OverloadChartTick, ...]


class OverloadChart(NamedTuple):
    """Panels below each other with the same time from left to right."""

    panels: tuple[OverloadChartPanel, ...]
    time_ticks: tuple[OverloadChartTick, ...]
    measured_range: tuple[float, float]
    """From where to where the figures are taken."""
    unit: str
    """What is counted."""
    rows: tuple[tuple[str, ...], ...]
    """The same as a table."""


def build_overload_chart(comparison: OverloadComparison) -> OverloadChart:
    """Draw it."""
    from_s, to_s = -LEAD_IN_S, comparison.scenario.duration_s
    off, on = (build_time_series(trial, from_s, to_s) for trial in (comparison.unprotected, comparison.protected))

    def x(at_s: float) -> float:
        return round(LEFT + WIDTH * (at_s - from_s) / (to_s - from_s), 1)

    max_tps = 1.15 * max([comparison.baseline.tps, *off["tps"], *on["tps"]])
    waits_ms = [ms for ms in (*off["p99_ms"], *on["p99_ms"]) if ms] or [1.0]
    low, high = math.floor(math.log10(min(waits_ms))), math.ceil(math.log10(max(waits_ms)))
    high = max(high, low + 1)

    def by_tps(value: float) -> float:
        return float(HEIGHT * (1 - value / max_tps))

    def by_wait(ms: float) -> float:
        return float(HEIGHT * (1 - (math.log10(max(ms, 10**low)) - low) / (high - low)))

    def panel(
        name: str, key: str, y: Callable[[float], float], scale: Sequence[OverloadChartTick]
    ) -> OverloadChartPanel:
        trials = (("protection off", "off", off), ("protection on", "on", on))
        lines = [
            OverloadChartLine(label, css_class, _build_segments(trial["at_s"], trial[key], x, y))
            for label, css_class, trial in trials
        ]
        return OverloadChartPanel(name, tuple(lines), tuple(scale))

    tps_scale = [OverloadChartTick(round(by_tps(value), 1), f"{value:.0f}") for value in (0, comparison.baseline.tps)]
    wait_scale = [
        OverloadChartTick(round(by_wait(10**power), 1), format_duration(10**power)) for power in range(low, high + 1)
    ]
    rows = zip(off["at_s"], off["tps"], on["tps"], off["p99_ms"], on["p99_ms"], strict=True)
    return OverloadChart(
        (
            panel(f"{comparison.scenario.unit} a second", "tps", by_tps, tps_scale),
            panel("how long the slowest hundredth waited", "p99_ms", by_wait, wait_scale),
        ),
        tuple(OverloadChartTick(x(at_s), f"{at_s} s") for at_s in range(0, int(to_s) + 1, 5)),
        (x(SETTLE_S), x(to_s)),
        comparison.scenario.unit,
        tuple(
            (f"{at_s:+.2f}", *("–" if value is None else f"{value:g}" for value in values)) for at_s, *values in rows
        ),
    )


def _build_segments(
    at_s: Sequence[float], values: Sequence[Any], x: Callable[[float], float], y: Callable[[float], float]
) -> tuple[str, ...]:
    segments: list[list[str]] = [[]]
    for at, value in zip(at_s, values, strict=True):
        if value is None:
            segments.append([])
        else:
            segments[-1].append(f"{x(at)},{y(value):.1f}")
    return tuple(" ".join(segment) for segment in segments if segment)
