"""Traffic chart of an incident: stacked step charts that share a time axis."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from holdfast.model.formatting import format_count, format_duration, pluralize
from holdfast.model.traffic_series import TrafficSeries

WIDTH, HEIGHT = 720, 72
"""Size of one panel in SVG user units."""


class ChartPanel(NamedTuple):
    """Chart of one quantity. ``points`` is the attribute of an SVG polygon."""

    name: str
    peak: str
    points: str
    alt_text: str
    css_class: str


class ChartMarker(NamedTuple):
    """Vertical line at a milestone. ``x`` is in SVG user units."""

    name: str
    x: float


class Chart(NamedTuple):
    """Panels, milestone markers and the labels of the time axis."""

    panels: tuple[ChartPanel, ...]
    markers: tuple[ChartMarker, ...]
    start_label: str
    end_label: str


def build_chart(series: TrafficSeries | None, began_at_ms: float, milestones: Mapping[str, int | None]) -> Chart | None:
    """Build the chart, or return None without data. ``milestones`` are offsets from ``began_at_ms`` (Unix time)."""
    if series is None or not series.done:
        return None
    per_s = [count * 1000 / series.step_ms for count in series.done]
    step = format_duration(series.step_ms)
    panels = [
        _build_panel("done", "completed statements and transactions", per_s, "per second"),
        _build_panel("held", "held statements", series.held, "at once"),
    ]
    if any(series.failed):
        unit = f"in {step}; {pluralize(sum(series.failed), 'statement')} in total"
        panels.append(_build_panel("failed", "failed statements", series.failed, unit))
    total_ms = series.step_ms * len(series.done)
    start_offset_ms = series.since_ms - began_at_ms
    markers = [
        ChartMarker(name, round(WIDTH * (offset_ms - start_offset_ms) / total_ms, 1))
        for name, offset_ms in milestones.items()
        if offset_ms is not None and 0 <= offset_ms - start_offset_ms <= total_ms
    ]
    return Chart(
        tuple(panels), tuple(markers), _format_offset(start_offset_ms), _format_offset(start_offset_ms + total_ms)
    )


def _format_offset(ms: float) -> str:
    return f"{format_duration(abs(ms))} {'before' if ms < 0 else 'after'}"


def _build_panel(css_class: str, name: str, values: Sequence[float], unit: str) -> ChartPanel:
    highest = max(values)
    width, scale = WIDTH / len(values), (HEIGHT - 4) / (highest or 1)
    corners = [(0.0, float(HEIGHT))]
    for n, value in enumerate(values):
        y = HEIGHT - value * scale
        corners += [(n * width, y), ((n + 1) * width, y)]
    corners.append((float(WIDTH), float(HEIGHT)))
    peak = f"at most {format_count(round(highest))} {unit}"
    zero_count = sum(value == 0 for value in values)
    alt_text = f"{name}: {peak}; zero in {zero_count} of {len(values)} intervals"
    return ChartPanel(name, peak, " ".join(f"{x:.1f},{y:.1f}" for x, y in corners), alt_text, css_class)
