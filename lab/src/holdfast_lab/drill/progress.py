"""Terminal output of a drill: a live display, or plain lines for files, pipes and ``--plain``.

No information is conveyed by color alone.
"""

import itertools
from collections import deque
from dataclasses import dataclass, field
from typing import IO

from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

from holdfast.core.model.event import Event
from holdfast.core.model.formatting import format_count, format_duration
from holdfast.features.incident.phases import PHASES, find_phase_end_times
from holdfast_lab.drill.load.workload import WorkloadCounters
from holdfast_lab.drill.observer import DrillObserver, DrillPlan, DrillStage
from holdfast_lab.drill.results.result import DrillResult
from holdfast_lab.drill.results.summary import format_brief_summary, format_figures, format_headline

SPARKLINE_CHARS = "▁▂▃▄▅▆▇█"
SPARKLINE_SAMPLES = 40
"""Four seconds of samples, which fit on an 80-column line."""

RATE_SAMPLES = 3
"""Samples over which the displayed rate is averaged: enough to be readable, yet show a stall at once."""

PLAIN_INTERVAL_MS = 1000.0

PHASE_MESSAGES = {
    "detect": "failure detected, election started",
    "elect": "enough standbys have stopped streaming from the old primary",
    "choose": "standby with the most WAL selected",
    "promote": "candidate promoted",
    "barrier": "barrier replicated, new primary writable",
    "reroute": "first write acknowledged",
}


def make_observer(*, plain: bool, err: bool = False, brief: bool = False) -> DrillObserver:
    """Create the display on standard output, or on standard error if `err` is set.

    With `brief`, it ends with a few sentences instead of the table of figures.
    """
    return make_console_observer(Console(stderr=err), plain=plain, brief=brief)


def make_console_observer(console: Console, *, plain: bool, brief: bool = False) -> DrillObserver:
    if plain or not console.is_terminal or console.is_dumb_terminal:
        return PlainProgress(console.file, brief=brief)
    return LiveProgress(console, brief=brief)


@dataclass
class _ProgressState:
    plan: DrillPlan | None = None
    fault_at_ms: float | None = None
    marks: dict[str, float] = field(default_factory=dict)
    events: list[Event] = field(default_factory=list)
    epoch_before: int = 0
    fault: str = ""

    def record(self, event: Event) -> list[tuple[str, float]]:
        """Record an event and return the phases that it completes, with their end in milliseconds after the fault."""
        self.events.append(event)
        fault_at_ms = self.fault_at_ms
        if fault_at_ms is None:
            return []
        marks = find_phase_end_times(self.events, epoch_before=self.epoch_before)
        new = [name for name in PHASES if name in marks and name not in self.marks and self._is_final(name, marks)]
        for name in new:
            self.marks[name] = max(0.0, marks[name] - fault_at_ms)
        return [(name, self.marks[name]) for name in new]

    @staticmethod
    def _is_final(name: str, marks: dict[str, float]) -> bool:
        # Each new participant moves the end of the election phase until a candidate is chosen.
        return name != "elect" or "choose" in marks

    def record_first_write(self, at_ms: float) -> float:
        """Record the first write on the new primary and return its time in milliseconds after the fault."""
        self.marks["reroute"] = max(0.0, at_ms - (self.fault_at_ms or at_ms))
        return self.marks["reroute"]


class PlainProgress:
    """Display that prints one line per stage or phase, and the counters once per second."""

    def __init__(self, stream: IO[str], *, brief: bool = False) -> None:
        self._stream = stream
        self._brief = brief
        self._state = _ProgressState()
        self._printed_ms = 0.0
        self._previous: WorkloadCounters | None = None

    def _print(self, text: str) -> None:
        print(text, file=self._stream, flush=True)

    def on_start(self, plan: DrillPlan) -> None:
        self._state.plan = plan
        for line in _format_plan(plan):
            self._print(line)

    def on_stage(self, stage: DrillStage, detail: str = "") -> None:
        self._print(f"{stage.value}{f': {detail}' if detail else ''}")

    def on_fault(self, at_ms: float, detail: str, epoch_before: int) -> None:
        self._state.fault_at_ms = at_ms
        self._state.epoch_before = epoch_before
        self._state.fault = detail
        self._print(f"   +0 ms  {detail}")

    def on_event(self, event: Event) -> None:
        for name, after_ms in self._state.record(event):
            self._print_phase(name, after_ms)

    def on_first_write(self, at_ms: float) -> None:
        self._print_phase("reroute", self._state.record_first_write(at_ms))

    def _print_phase(self, name: str, after_ms: float) -> None:
        self._print(f"{'+' + format_duration(after_ms):>8}  {name}: {PHASE_MESSAGES[name]}")

    def on_sample(self, counters: WorkloadCounters) -> None:
        if counters.at_ms - self._printed_ms < PLAIN_INTERVAL_MS:
            return
        rate = _rate(self._previous, counters)
        self._printed_ms = counters.at_ms
        self._previous = counters
        self._print(
            f"          {format_count(counters.acknowledged)} writes acknowledged ({rate:.0f}/s), "
            f"{counters.errors} errors, {counters.unknown} unknown, {counters.dropped} connections dropped"
        )

    def on_end(self, result: DrillResult) -> None:
        self._print("")
        self._print(f"{'PASSED' if result.passed else 'FAILED'}: {format_headline(result)}")
        for problem in result.problems:
            self._print(f"  problem: {problem}")
        if self._brief:
            for line in format_brief_summary(result):
                self._print(f"  {line}")
            return
        rows = format_figures(result)
        width = max(len(name) for name, _ in rows)
        for name, value in rows:
            self._print(f"  {name:<{width}}  {value}")

    def close(self) -> None: ...


class LiveProgress:
    """Display that updates the stage, the failover phases and the write rate in place."""

    def __init__(self, console: Console, *, brief: bool = False) -> None:
        self._console = console
        self._brief = brief
        self._state = _ProgressState()
        self._stage = DrillStage.WAITING
        self._detail = ""
        self._samples: deque[WorkloadCounters] = deque(maxlen=SPARKLINE_SAMPLES + RATE_SAMPLES)
        self._live: Live | None = None

    def on_start(self, plan: DrillPlan) -> None:
        self._state.plan = plan
        title, *rest = _format_plan(plan)
        self._console.print(Text(title, style="bold"))
        for line in rest:
            self._console.print(Text(line, style="dim"))
        # A refresh thread would compete with the clients, so draw from the event loop.
        self._live = Live(self._render(), console=self._console, auto_refresh=False)
        self._live.start()

    def on_stage(self, stage: DrillStage, detail: str = "") -> None:
        self._stage = stage
        self._detail = detail
        if self._live is None:
            self._console.print(Text(f"{stage.value}…", style="dim"))
        self._draw()

    def on_fault(self, at_ms: float, detail: str, epoch_before: int) -> None:
        self._state.fault_at_ms = at_ms
        self._state.epoch_before = epoch_before
        self._state.fault = detail
        self._detail = detail
        self._draw()

    def on_event(self, event: Event) -> None:
        if self._state.record(event):
            self._draw()

    def on_sample(self, counters: WorkloadCounters) -> None:
        self._samples.append(counters)
        self._draw()

    def on_first_write(self, at_ms: float) -> None:
        self._state.record_first_write(at_ms)
        self._draw()

    def on_end(self, result: DrillResult) -> None:
        self.on_stage(DrillStage.DONE)
        self.close()
        self._console.print(_render_result(result, brief=self._brief))

    def close(self) -> None:
        live = self._live
        self._live = None
        if live is not None:
            live.stop()

    def _draw(self) -> None:
        if self._live is not None:
            self._live.update(self._render(), refresh=True)

    def _render(self) -> RenderableType:
        lines: list[RenderableType] = [Text.assemble("\n▸ ", (self._stage.value, "bold"), self._render_detail())]
        if self._samples:
            lines.append(self._render_writes())
        if self._state.fault_at_ms is not None:
            lines.append(self._render_phases())
        return Group(*lines)

    def _render_detail(self) -> tuple[str, str]:
        return (f"  {self._detail}" if self._detail else "", "dim")

    def _render_writes(self) -> Text:
        samples = list(self._samples)
        newest = samples[-1]
        rate = _rate(samples[max(0, len(samples) - 1 - RATE_SAMPLES)], newest)
        line = Text("  ")
        line.append(_sparkline(samples), style="cyan")
        line.append(f"  {rate:4.0f}/s", style="bold")
        line.append(f"\n  {format_count(newest.acknowledged)} writes acknowledged")
        error_counts = {"errors": newest.errors, "unknown": newest.unknown, "dropped": newest.dropped}
        for name, count in error_counts.items():
            line.append(f"   {count} {name}", style="yellow" if count else "dim")
        return line

    def _render_phases(self) -> Table:
        table = Table.grid(padding=(0, 2))
        table.add_column(width=2, justify="right")
        table.add_column(width=10, justify="right")
        table.add_column()
        table.add_column()
        table.add_row("✗", "+0 ms", "fault", Text(self._state.fault, "dim"))
        for name in PHASES:
            after_ms = self._state.marks.get(name)
            if after_ms is None:
                table.add_row(Text("·", "dim"), "", Text(name, "dim"), "")
            else:
                mark = Text("✓", "green")
                table.add_row(
                    mark, Text(f"+{format_duration(after_ms)}", "bold"), name, Text(PHASE_MESSAGES[name], "dim")
                )
        return table


def _format_plan(plan: DrillPlan) -> list[str]:
    lines = [
        f"Drill {plan.drill}: {plan.title[0].lower()}{plan.title[1:]}",
        f"  cluster {plan.cluster}: {', '.join(plan.nodes)}; primary {plan.primary}; durability {plan.durability}",
        f"  load: {plan.writers} writers ({plan.rate_per_s:g} writes/s), {plan.readers} readers, "
        f"{plan.idle} idle sessions; seed {plan.seed}",
    ]
    if plan.variants:
        lines.append(f"  stress conditions: {', '.join(plan.variants)}")
    return lines


def _rate(earlier: WorkloadCounters | None, later: WorkloadCounters) -> float:
    if earlier is None or later.at_ms <= earlier.at_ms:
        return 0.0
    return 1000 * (later.acknowledged - earlier.acknowledged) / (later.at_ms - earlier.at_ms)


def _sparkline(samples: list[WorkloadCounters]) -> str:
    rates = [_rate(a, b) for a, b in itertools.pairwise(samples)][-SPARKLINE_SAMPLES:]
    top = max(rates, default=0.0)
    if top <= 0:
        return " " * SPARKLINE_SAMPLES
    last = len(SPARKLINE_CHARS) - 1
    return "".join(SPARKLINE_CHARS[round(last * rate / top)] if rate else " " for rate in rates).rjust(
        SPARKLINE_SAMPLES
    )


def _render_result(result: DrillResult, *, brief: bool) -> RenderableType:
    status, style = ("✓ Passed", "bold green") if result.passed else ("✗ Failed", "bold red")
    parts: list[RenderableType] = [Text.assemble("\n", (status, style), "  ", (format_headline(result), "bold"))]
    parts += [Text(f"  ✗ {problem}", style="red") for problem in result.problems]
    if brief:
        return Group(*parts, *(Text(f"  {line}") for line in format_brief_summary(result)))
    table = Table.grid(padding=(0, 3))
    table.add_column(style="dim")
    table.add_column()
    for name, value in format_figures(result):
        table.add_row(f"  {name}", value)
    return Group(*parts, Text(""), table)
