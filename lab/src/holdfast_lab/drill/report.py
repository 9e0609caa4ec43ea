"""HTML report of a drill: a single file that needs no network access."""

from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import NamedTuple

from holdfast import __version__
from holdfast.cluster.failover_history import format_event_with_kind
from holdfast.core.model.event import Event
from holdfast.core.model.formatting import format_count, format_duration
from holdfast.features.incident.phases import PHASE_DESCRIPTIONS
from holdfast.system.html.page import (
    compile_template,
    read_chart_script,
    read_resource,
    read_stylesheet,
    read_uplot_stylesheet,
    write_report_file,
)
from holdfast_lab.drill.overload.compare import LEAD_IN_S, OverloadComparison
from holdfast_lab.drill.overload.summary import build_time_series
from holdfast_lab.drill.results.result import CriticalClientStats, DrillResult, WriteStats
from holdfast_lab.drill.results.series import DrillChartData, DrillSeries
from holdfast_lab.drill.results.summary import format_headline, format_summary

EVENTS_BEFORE_MS = 2000.0
"""Time before the fault from which the timeline shows events."""


class _SummaryTile(NamedTuple):
    name: str
    value: str
    note: str


class _PhaseRow(NamedTuple):
    number: int
    name: str
    ms: float
    description: str


class _TimelineRow(NamedTuple):
    at_ms: float
    offset: str
    source: str
    message: str
    rule: str | None
    epoch: int | str
    highlighted: bool


def write_report(
    path: Path,
    result: DrillResult,
    samples: DrillChartData,
    events: Sequence[Event],
    comparison: OverloadComparison | None = None,
) -> None:
    """Write the report atomically. `events` may be in any order. Raises `HostEnvironmentError`."""
    write_report_file(path, render_report(result, samples, events, comparison))


def render_report(
    result: DrillResult, samples: DrillChartData, events: Sequence[Event], comparison: OverloadComparison | None = None
) -> str:
    phases = [_PhaseRow(i, n, ms, PHASE_DESCRIPTIONS[n]) for i, (n, ms) in enumerate(result.phases_ms.in_order(), 1)]
    total_ms = sum(phase.ms for phase in phases)
    overload, overload_data = (None, None) if comparison is None else _build_comparison(comparison)
    return compile_template(read_resource("holdfast_lab.drill", "assets", "report.html.j2")).render(
        r=result,
        version=__version__,
        headline=format_headline(result),
        summary=format_summary(result),
        tiles=_build_tiles(result),
        phases=phases,
        total_ms=total_ms,
        samples=samples,
        comparison=overload,
        detail_rows=_build_series_rows(samples.detail),
        chart_text=_describe_detail_chart(result, samples),
        overview_text=_describe_overview_chart(samples, _fault_label(result)),
        timeline=_build_timeline(result, samples, events, total_ms),
        figures=_build_figures(result),
        data=overload_data or _build_chart_data(result, samples, phases, total_ms),
        css=read_stylesheet(),
        js=read_chart_script("holdfast_lab.drill", "assets", "report.js"),
        fault_label=_fault_label(result),
        uplot_css=read_uplot_stylesheet(),
    )


def _fault_label(result: DrillResult) -> str:
    return "fault" if result.fault else "crash"


def _build_tiles(result: DrillResult) -> list[_SummaryTile]:
    if result.protected is not None and result.unprotected is not None:
        return _build_comparison_tiles(result.protected.critical, result.unprotected.critical, result.writes)
    writes = result.writes
    connections = result.connections
    lost = "unknown" if writes.lost is None else format_count(writes.lost)
    rejoin = "no" if result.rejoin_ms is None else format_duration(result.rejoin_ms)
    return [
        _SummaryTile("Longest stall", format_duration(result.rto_ms), "without an acknowledged write"),
        _SummaryTile("Acknowledged writes lost", lost, f"of {format_count(writes.acknowledged)}"),
        _SummaryTile(
            "Idle sessions dropped",
            format_count(connections.dropped_idle),
            f"of {format_count(connections.idle)}",
        ),
        _SummaryTile(
            "Cluster healthy again" if result.failovers == 0 else f"{result.old_primary} back as a standby",
            rejoin,
            "automatically" if result.rejoined else "see the problems above",
        ),
    ]


def _build_comparison_tiles(
    on: CriticalClientStats, off: CriticalClientStats, writes: WriteStats
) -> list[_SummaryTile]:
    lost = "unknown" if writes.lost is None else format_count(writes.lost)
    return [
        _SummaryTile("Throughput kept", f"{on.tps_ratio:.0%}", f"with protection off {off.tps_ratio:.0%}"),
        _SummaryTile("p99 latency", f"{on.p99_ratio:.1f} × normal", f"with protection off {off.p99_ratio:.1f} ×"),
        _SummaryTile("Stale reads", format_count(on.stale), f"with protection off {format_count(off.stale)}")
        if on.stale or off.stale
        else _SummaryTile(
            "Critical statements rejected", format_count(on.refused), f"with protection off {format_count(off.refused)}"
        ),
        _SummaryTile("Acknowledged writes lost", lost, f"of {format_count(writes.acknowledged)}"),
    ]


def _build_comparison(comparison: OverloadComparison) -> tuple[dict[str, object], dict[str, object]]:
    """Return the template variables and the chart data of an overload comparison."""
    from_s, to_s = comparison.scenario.get_window_s(protected=True)
    on = build_time_series(comparison.protected, -LEAD_IN_S, to_s)
    control = build_time_series(
        comparison.unprotected, -LEAD_IN_S, comparison.scenario.get_window_s(protected=False)[1]
    )
    off = {key: values + [None] * (len(on[key]) - len(values)) for key, values in control.items()} | {
        "at_s": on["at_s"]
    }
    columns = zip(off["at_s"], off["tps"], on["tps"], off["p99_ms"], on["p99_ms"], strict=True)
    rows = [(f"{at_s:+.2f}", *map(_format_cell, values)) for at_s, *values in columns]
    data: dict[str, object] = {"comparison": {"off": off, "on": on}, "phases": [], "shaded": (from_s, to_s)}
    return {"unit": comparison.scenario.unit, "rows": rows}, data


def _format_cell(value: float | None) -> str:
    return "–" if value is None else f"{value:g}"


def _build_series_rows(series: DrillSeries) -> list[tuple[str, ...]]:
    columns = (series.writes_per_s, series.reads_per_s, series.latency_p50_ms, series.latency_max_ms, series.failed)
    return [(f"{at_s:+.3f}", *map(_format_cell, values)) for at_s, *values in zip(series.at_s, *columns, strict=True)]


def _describe_detail_chart(result: DrillResult, samples: DrillChartData) -> str:
    detail = samples.detail
    before = [n for at_s, n in zip(detail.at_s, detail.writes_per_s, strict=True) if at_s < 0]
    baseline = sum(before) / len(before) if before else 0.0
    return (
        f"Two charts over time. Acknowledged writes run at about {baseline:.0f} per second, drop to zero "
        f"at the {_fault_label(result)}, and resume after {format_duration(result.rto_ms)}. "
        "Write latency peaks at the end of the stall. Numbered bands mark the failover phases listed above."
    )


def _describe_overview_chart(samples: DrillChartData, fault_label: str) -> str:
    overview = samples.overview
    return (
        f"Acknowledged writes per second from {overview.at_s[0]:.1f} s to {overview.at_s[-1]:.1f} s relative to the "
        f"{fault_label}. Markers show the {fault_label}, the promotion and the rejoin of the old primary."
    )


def _build_timeline(
    result: DrillResult, samples: DrillChartData, events: Sequence[Event], total_ms: float
) -> list[_TimelineRow]:
    fault_ms = samples.fault_at_ms

    def entry(
        at_ms: float, source: str, message: str, rule: str | None, epoch: int | str, highlighted: bool = False
    ) -> _TimelineRow:
        return _TimelineRow(at_ms, _format_offset(at_ms - fault_ms), source, message, rule, epoch, highlighted)

    since_ms = fault_ms - EVENTS_BEFORE_MS
    rows = [entry(e.at_ms, e.source, format_event_with_kind(e), e.rule, e.epoch) for e in events if e.at_ms >= since_ms]
    fault = result.fault or f"killed all PostgreSQL processes on {result.old_primary} (SIGKILL)"
    rows.append(entry(fault_ms, "drill", fault, None, "", True))
    if result.phases_ms.barrier or result.phases_ms.reroute:
        first = f"first write acknowledged by {result.new_primary}"
        rows.append(entry(fault_ms + total_ms, "clients", first, None, "", True))
    return sorted(rows, key=lambda e: (e.at_ms, not e.highlighted))


def _format_offset(ms: float) -> str:
    return f"{'−' if ms < 0 else '+'}{format_duration(abs(ms))}"


def _build_figures(result: DrillResult) -> list[list[tuple[str, str]]]:
    writes = result.writes
    reads = result.reads
    connections = result.connections
    cluster = result.cluster

    def known(value: int | None) -> str:
        return "unknown" if value is None else format_count(value)

    sqlstates = ", ".join(f"{name}: {count}" for name, count in writes.sqlstates.items()) or "none"
    agree = ", ".join(f"{node} {'yes' if same else 'NO'}" for node, same in result.standbys_consistent.items())
    return [
        [
            ("Longest stall", format_duration(result.rto_ms)),
            ("Availability", f"{100 * result.availability:.2f} %"),
            ("Writes acknowledged", format_count(writes.acknowledged)),
            ("… of these lost", known(writes.lost)),
            ("Duplicate rows", known(writes.duplicated)),
            ("Rows with wrong content", known(writes.altered)),
            ("Rows committed despite an error", known(writes.false_errors)),
            ("Writes that failed", format_count(writes.errors)),
            ("Writes with unknown outcome", format_count(writes.unknown)),
            ("… found committed", known(writes.unknown_committed)),
            ("Not acknowledged: in flight / later", f"{writes.failed_in_flight} / {writes.failed_later}"),
            ("Write errors by SQLSTATE", sqlstates),
        ],
        [
            ("Reads answered / failed", f"{format_count(reads.answered)} / {format_count(reads.errors)}"),
            ("Connections dropped: writers", f"{connections.dropped_writers} of {connections.clients}"),
            ("… readers", format_count(connections.dropped_readers)),
            ("… idle sessions", f"{connections.dropped_idle} of {connections.idle}"),
            ("Standbys match the primary", agree or "not compared"),
            ("Old and new primary", f"{result.old_primary} → {result.new_primary or 'none'}"),
            ("Old primary rejoined after", "never" if result.rejoin_ms is None else format_duration(result.rejoin_ms)),
            ("Cluster", f"{cluster.nodes} nodes, {cluster.durability}"),
            ("PostgreSQL, etcd", f"{cluster.postgresql}, {cluster.etcd}"),
            ("Load", f"{connections.clients} writers, {result.rate_per_s:g} writes/s"),
            ("Seed", str(result.seed)),
            ("Fault injection time", format_duration(result.injection_ms)),
            ("Drill duration", format_duration(result.duration_ms)),
        ],
    ]


def _build_chart_data(
    result: DrillResult, samples: DrillChartData, phases: list[_PhaseRow], total_ms: float
) -> dict[str, object]:
    bands: list[dict[str, object]] = []
    at_s = 0.0
    for phase in phases if total_ms > 0 else []:
        to_s = at_s + phase.ms / 1000
        bands.append({"number": phase.number, "name": phase.name, "ms": phase.ms, "from_s": at_s, "to_s": to_s})
        at_s = to_s
    marks: list[dict[str, object]] = [
        {"at_s": 0.0, "label": "fault" if result.fault else f"{result.old_primary} killed"}
    ]
    if result.new_primary is not None and total_ms > 0:
        marks.append({"at_s": total_ms / 1000, "label": f"{result.new_primary} writable"})
    if result.rejoin_ms is not None and result.new_primary != result.old_primary:
        marks.append({"at_s": result.rejoin_ms / 1000, "label": f"{result.old_primary} rejoined"})
    return {
        "detail": asdict(samples.detail),
        "overview": asdict(samples.overview),
        "phases": bands,
        "marks": marks,
        "shaded": samples.stall_s,
        "stall_text": f"no write acknowledged for {format_duration(result.rto_ms)}",
    }
