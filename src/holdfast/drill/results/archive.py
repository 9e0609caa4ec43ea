"""What drills found, kept: one line of JSON each, oldest first."""

from __future__ import annotations

import fcntl
import json
import os
from collections.abc import Iterable
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from holdfast.drill.results.result import DrillResult
from holdfast.model.errors import ConfigurationError, HostEnvironmentError
from holdfast.model.formatting import format_count, format_duration

NOT_RUN = "not run"


@dataclass(frozen=True, slots=True)
class ArchiveEntry:
    """One run: its result, or why the fault could not be injected."""

    drill: str
    seed: int
    started_at: str
    result: DrillResult | None
    not_run: str | None = None

    def to_json(self) -> str:
        """One line."""
        data = {**asdict(self), "result": None if self.result is None else self.result.model_dump(mode="json")}
        return json.dumps(data)

    @classmethod
    def from_json(cls, line: str) -> ArchiveEntry:
        """Read the stored form; raises ValueError, KeyError, TypeError."""
        raw = json.loads(line)
        raw_result = raw["result"]
        result = None if raw_result is None else DrillResult.model_validate(raw_result)
        return cls(raw["drill"], int(raw["seed"]), raw["started_at"], result, raw["not_run"])

    def to_run_dict(self) -> dict[str, Any]:
        """For the list of runs in a JSON file."""
        if self.result is not None:
            return self.result.model_dump(mode="json")
        return {"drill": self.drill, "seed": self.seed, "passed": False, "injected": False, "not_run": self.not_run}


class DrillArchive:
    """A file of entries."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def add(self, entry: ArchiveEntry) -> None:
        """Append one; raises EnvironmentFault."""
        try:
            self.path.parent.mkdir(parents=True, exist_ok=True)
            with self.path.open("a", encoding="utf-8") as file:
                fcntl.flock(file, fcntl.LOCK_EX)
                file.write(entry.to_json() + "\n")
                file.flush()
                os.fsync(file.fileno())
        except OSError as error:
            raise HostEnvironmentError(
                f"the drill's history cannot be written to {self.path}: {error.strerror}"
            ) from error

    def read_entries(self) -> list[ArchiveEntry]:
        """All of them, oldest first; raises ConfigurationError if the file is none of ours."""
        try:
            lines = self.path.read_text(encoding="utf-8").splitlines()
        except FileNotFoundError:
            return []
        except (OSError, UnicodeDecodeError) as error:
            raise ConfigurationError(f"--report: {self.path} cannot be read: {error}") from error
        try:
            return [ArchiveEntry.from_json(line) for line in lines if line.strip()]
        except (ValueError, KeyError, TypeError) as error:
            raise ConfigurationError(
                f"{self.path} is no history of drills that this version can read ({error}): move it away"
            ) from error


@dataclass(frozen=True, slots=True)
class DrillSummary:
    """What all runs of one drill under the same settings found."""

    drill: str
    settings: str
    runs: int
    passed: int
    not_run: int
    median_stall_ms: float | None
    worst_stall_ms: float | None
    lost: int | None
    duplicated: int | None
    stale: int | None
    errors: int
    dropped: int
    phases_ms: dict[str, float]
    """The median of each part."""


def summarize(entries: Iterable[ArchiveEntry]) -> list[DrillSummary]:
    """One row for each drill and settings, in the order of their first run."""
    groups: dict[tuple[str, str], list[ArchiveEntry]] = {}
    not_run_counts: dict[str, int] = {}
    for entry in entries:
        if entry.result is None:
            not_run_counts[entry.drill] = not_run_counts.get(entry.drill, 0) + 1
        else:
            groups.setdefault((entry.drill, entry.result.settings), []).append(entry)
    rows = [
        _summarize_group(name, settings, group, not_run_counts.pop(name, 0))
        for (name, settings), group in groups.items()
    ]
    return rows + [
        DrillSummary(name, "", 0, 0, count, None, None, None, None, None, 0, 0, {})
        for name, count in not_run_counts.items()
    ]


def _summarize_group(name: str, settings: str, group: list[ArchiveEntry], not_run: int) -> DrillSummary:
    results = [entry.result for entry in group if entry.result is not None]
    stalls = [result.rto_ms for result in results]

    def total(values: Iterable[int | None]) -> int | None:
        known = list(values)
        return None if None in known else sum(value for value in known if value is not None)

    phases = {
        phase: _median([dict(r.phases_ms.in_order())[phase] for r in results]) for phase, _ in _get_phases(results)
    }
    return DrillSummary(
        drill=name,
        settings=settings,
        runs=len(results),
        passed=sum(result.passed for result in results),
        not_run=not_run,
        median_stall_ms=_median(stalls),
        worst_stall_ms=max(stalls),
        lost=total(result.writes.lost for result in results),
        duplicated=total(result.writes.duplicated for result in results),
        stale=total(result.stale_reads for result in results),
        errors=sum(result.writes.errors + result.writes.unknown for result in results),
        dropped=sum(result.connections.dropped for result in results),
        phases_ms=phases,
    )


def _get_phases(results: list[DrillResult]) -> list[tuple[str, float]]:
    return results[0].phases_ms.in_order()


def _median(values: list[float]) -> float:
    ordered = sorted(values)
    middle = len(ordered) // 2
    return ordered[middle] if len(ordered) % 2 else (ordered[middle - 1] + ordered[middle]) / 2


HEADINGS = ("drill", "runs", "passed", "median", "worst", "lost", "dup.", "stale", "errors", "dropped")


def format_cells(row: DrillSummary) -> tuple[str, ...]:
    """A row of the table, as text."""

    def known(value: int | None) -> str:
        return "?" if value is None else format_count(value)

    if not row.runs:
        return (row.drill, NOT_RUN, *("–",) * (len(HEADINGS) - 2))
    stalls = [format_duration(ms) for ms in (row.median_stall_ms, row.worst_stall_ms) if ms is not None]
    runs = f"{row.runs} (+{row.not_run} {NOT_RUN})" if row.not_run else str(row.runs)
    counts = (
        known(row.lost),
        known(row.duplicated),
        known(row.stale),
        format_count(row.errors),
        format_count(row.dropped),
    )
    return (row.drill, runs, str(row.passed), *stalls, *counts)


def format_table(rows: Iterable[DrillSummary]) -> list[str]:
    """The table's lines for a terminal of 80 columns or more."""
    lines = [HEADINGS, *map(format_cells, rows)]
    widths = [max(len(line[i]) for line in lines) for i in range(len(HEADINGS))]

    def line_of(line: tuple[str, ...]) -> str:
        first, *rest = zip(line, widths, strict=True)
        return "  ".join([first[0].ljust(first[1]), *(text.rjust(width) for text, width in rest)]).rstrip()

    return [line_of(line) for line in lines]


def format_phase_table(rows: Iterable[DrillSummary]) -> list[str]:
    """Where the time of each failover went: medians of the parts."""
    shown = [row for row in rows if any(row.phases_ms.values())]
    if not shown:
        return []
    names = list(shown[0].phases_ms)
    lines = [("where the time went", *names)]
    lines += [(row.drill, *(format_duration(row.phases_ms[name]) for name in names)) for row in shown]
    widths = [max(len(line[i]) for line in lines) for i in range(len(names) + 1)]
    return [
        "  ".join([line[0].ljust(widths[0]), *(t.rjust(w) for t, w in zip(line[1:], widths[1:], strict=True))])
        for line in lines
    ]
