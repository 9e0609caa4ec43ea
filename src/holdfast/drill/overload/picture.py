"""Both halves of a comparison over time, as lines in one picture: throughput above, the longest waits below."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from holdfast.core.words import duration
from holdfast.drill.overload.compare import BEFORE_S, SETTLED_S, Comparison
from holdfast.drill.overload.told import over_time

LEFT, WIDTH, HEIGHT = 60, 660, 150
"""Of one panel, in its own units; left of it is room for the scale."""


class Line(NamedTuple):
    """``parts`` are points of polylines: where nothing was answered there is a gap."""

    name: str
    mark: str
    """The class of its style."""
    parts: tuple[str, ...]


class Tick(NamedTuple):
    """A value at the side, or a moment below."""

    at: float
    label: str


class Panel(NamedTuple):
    """One quantity."""

    name: str
    lines: tuple[Line, ...]
    scale: tuple[Tick, ...]


class Picture(NamedTuple):
    """Panels below each other with the same time from left to right."""

    panels: tuple[Panel, ...]
    moments: tuple[Tick, ...]
    judged: tuple[float, float]
    """From where to where the figures are taken."""
    unit: str
    """What is counted."""
    rows: tuple[tuple[str, ...], ...]
    """The same as a table."""


def picture_of(found: Comparison) -> Picture:
    """Draw it."""
    from_s, to_s = -BEFORE_S, found.trouble.lasts_s
    off, on = (over_time(half, from_s, to_s) for half in (found.unprotected, found.protected))

    def x(at_s: float) -> float:
        return round(LEFT + WIDTH * (at_s - from_s) / (to_s - from_s), 1)

    most_tps = 1.15 * max([found.normal.tps, *off["tps"], *on["tps"]])
    waits_ms = [ms for ms in (*off["p99_ms"], *on["p99_ms"]) if ms] or [1.0]
    low, high = math.floor(math.log10(min(waits_ms))), math.ceil(math.log10(max(waits_ms)))
    high = max(high, low + 1)

    def by_tps(value: float) -> float:
        return float(HEIGHT * (1 - value / most_tps))

    def by_wait(ms: float) -> float:
        return float(HEIGHT * (1 - (math.log10(max(ms, 10**low)) - low) / (high - low)))

    def panel(name: str, key: str, y: Callable[[float], float], scale: Sequence[Tick]) -> Panel:
        halves = (("protection off", "off", off), ("protection on", "on", on))
        lines = [Line(says, mark, _parts(half["at_s"], half[key], x, y)) for says, mark, half in halves]
        return Panel(name, tuple(lines), tuple(scale))

    tps_scale = [Tick(round(by_tps(value), 1), f"{value:.0f}") for value in (0, found.normal.tps)]
    wait_scale = [Tick(round(by_wait(10**power), 1), duration(10**power)) for power in range(low, high + 1)]
    rows = zip(off["at_s"], off["tps"], on["tps"], off["p99_ms"], on["p99_ms"], strict=True)
    return Picture(
        (
            panel(f"{found.trouble.unit} a second", "tps", by_tps, tps_scale),
            panel("how long the slowest hundredth waited", "p99_ms", by_wait, wait_scale),
        ),
        tuple(Tick(x(at_s), f"{at_s} s") for at_s in range(0, int(to_s) + 1, 5)),
        (x(SETTLED_S), x(to_s)),
        found.trouble.unit,
        tuple(
            (f"{at_s:+.2f}", *("–" if value is None else f"{value:g}" for value in values)) for at_s, *values in rows
        ),
    )


def _parts(
    at_s: Sequence[float], values: Sequence[Any], x: Callable[[float], float], y: Callable[[float], float]
) -> tuple[str, ...]:
    parts: list[list[str]] = [[]]
    for at, value in zip(at_s, values, strict=True):
        if value is None:
            parts.append([])
        else:
            parts[-1].append(f"{x(at)},{y(value):.1f}")
    return tuple(" ".join(part) for part in parts if part)
