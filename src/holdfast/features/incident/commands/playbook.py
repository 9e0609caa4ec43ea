"""Text rendering of an incident's steps as a timeline."""

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from holdfast.cli.layout import get_width
from holdfast.core.model.formatting import format_duration

if TYPE_CHECKING:
    from holdfast.features.incident.playbook import StepStatus

WIDTH = 32
"""Width of the timeline in characters."""
_STATE_SYMBOLS = {"WAITING": "·", "RUNNING": "▸", "DONE": "✓", "NOT_NEEDED": "–", "NOT_DONE": "✗"}


def render_steps(steps: Sequence[StepStatus], now_ms: float) -> Iterator[str]:
    """Yield the lines of each step. Like the steps' times, ``now_ms`` is relative to the start of the incident."""
    from holdfast.features.incident.playbook import StepState

    times_ms = [ms for s in steps if s.step.letter != "R" for ms in (s.began_ms, s.ended_ms) if ms is not None]
    if any(s.state is StepState.RUNNING for s in steps):
        times_ms.append(round(now_ms))
    total_ms = max(times_ms, default=0) or 1
    for s in steps:
        bar = _render_bar(s, total_ms, now_ms)
        elapsed = "" if s.ended_ms is None or s.began_ms is None else format_duration(s.ended_ms - s.began_ms)
        message = f"{s.state.value}: {s.message}" if s.message else s.state.value
        timing = f"{_STATE_SYMBOLS[s.state.name]} {s.step.letter} {s.step.name:17} {bar} {elapsed:>9}"
        if get_width() >= 2 * len(timing):
            yield f"{timing}  {message}"
        else:
            yield timing.rstrip()
            yield f"    {message}"


def _render_bar(s: StepStatus, total_ms: int, now_ms: float) -> str:
    if s.began_ms is None:
        return " " * WIDTH
    ended_ms = now_ms if s.ended_ms is None else s.ended_ms
    first = min(WIDTH - 1, int(WIDTH * max(0, s.began_ms) / total_ms))
    last = min(WIDTH, max(first + 1, round(WIDTH * ended_ms / total_ms)))
    return " " * first + ("█" if s.ended_ms is not None else "▒") * (last - first) + " " * (WIDTH - last)
