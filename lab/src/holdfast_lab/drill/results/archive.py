"""Archive of drill results: one JSON object per line, oldest first."""

import fcntl
import json
import os
import statistics
from collections.abc import Iterable
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError
from holdfast.core.model.formatting import format_count, format_duration
from holdfast_lab.drill.results.result import DrillResult

NOT_RUN = "not run"


@dataclass(frozen=True, slots=True)
class ArchiveEntry:
    """One run: its result, or in `not_run` the reason why the fault could not be injected."""

    drill: str
    seed: int
    started_at: str
    result: DrillResult | None
    not_run: str | None = None

    def to_json(self) -> str:
        data = {**asdict(self), "result": None if self.result is None else self.result.model_dump(mode="json")}
        return json.dumps(data)

    @classmethod
    def from_json(cls, line: str) -> ArchiveEntry:
        """Parse one line of the archive. Raises `ValueError`, `KeyError` or `TypeError` if it is malformed."""
        raw = json.loads(line)
        raw_result = raw["result"]
        result = None if raw_result is None else DrillResult.model_validate(raw_result)
        return cls(raw["drill"], int(raw["seed"]), raw["started_at"], result, raw["not_run"])

    def to_run_dict(self) -> dict[str, Any]:
        """Return the entry as it appears in the list of runs in JSON output."""
        if self.result is not None:
            return self.result.model_dump(mode="json")
        return {"drill": self.drill, "seed": self.seed, "passed": False, "injected": False, "not_run": self.not_run}


class DrillArchive:
    """Append-only file of `ArchiveEntry` lines."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def add(self, entry: ArchiveEntry) -> None:
        """Append an entry and sync the file. Raises `HostEnvironmentError`."""
        try:
            self.path.parent.mkdir(parents=True, exist_ok=True)
            with self.path.open("a", encoding="utf-8") as file:
                fcntl.flock(file, fcntl.LOCK_EX)
                file.write(entry.to_json() + "\n")
                file.flush()
                os.fsync(file.fileno())
        except OSError as error:
            raise HostEnvironmentError(f"could not write drill archive {self.path}: {error.strerror}") from error

    def read_entries(self) -> list[ArchiveEntry]:
        """Return all entries, oldest first.

        Raises `ConfigurationError` if the file is unreadable or in another format.
        """
        try:
            lines = self.path.read_text(encoding="utf-8").splitlines()
        except FileNotFoundError:
            return []
        except (OSError, UnicodeDecodeError) as error:
            raise ConfigurationError(f"could not read drill archive {self.path}: {error}") from error
        try:
            return [ArchiveEntry.from_json(line) for line in lines if line.strip()]
        except (ValueError, KeyError, TypeError) as error:
            raise ConfigurationError(
                f"could not read drill archive {self.path}: the file is damaged or was written by an earlier version "
                "of Holdfast. Move the file or delete it; the next drill starts a new archive"
            ) from error


@dataclass(frozen=True, slots=True)
class DrillSummary:
    """Aggregate of all runs of one drill with the same settings."""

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
    """Median duration of each failover phase."""


def summarize(entries: Iterable[ArchiveEntry]) -> list[DrillSummary]:
    """Return one summary per drill and settings hash, in order of first run."""
    groups: dict[tuple[str, str], list[ArchiveEntry]] = {}
    not_run: dict[str, int] = {}
    for entry in entries:
        if entry.result is None:
            not_run[entry.drill] = not_run.get(entry.drill, 0) + 1
        else:
            groups.setdefault((entry.drill, entry.result.settings), []).append(entry)
    rows = [_summarize_group(name, settings, group, not_run.pop(name, 0)) for (name, settings), group in groups.items()]
    return rows + [
        DrillSummary(name, "", 0, 0, count, None, None, None, None, None, 0, 0, {}) for name, count in not_run.items()
    ]


def _summarize_group(name: str, settings: str, group: list[ArchiveEntry], not_run: int) -> DrillSummary:
    results = [entry.result for entry in group if entry.result is not None]
    stalls = [result.rto_ms for result in results]

    def total(values: Iterable[int | None]) -> int | None:
        known = list(values)
        return None if None in known else sum(value for value in known if value is not None)

    phases = {
        phase: statistics.median(getattr(r.phases_ms, phase) for r in results)
        for phase, _ in results[0].phases_ms.in_order()
    }
    return DrillSummary(
        drill=name,
        settings=settings,
        runs=len(results),
        passed=sum(result.passed for result in results),
        not_run=not_run,
        median_stall_ms=statistics.median(stalls),
        worst_stall_ms=max(stalls),
        lost=total(result.writes.lost for result in results),
        duplicated=total(result.writes.duplicated for result in results),
        stale=total(result.stale_reads for result in results),
        errors=sum(result.writes.errors + result.writes.unknown for result in results),
        dropped=sum(result.connections.dropped for result in results),
        phases_ms=phases,
    )


HEADINGS = ("drill", "runs", "passed", "median", "worst", "lost", "dup.", "stale", "errors", "dropped")


def format_cells(row: DrillSummary) -> tuple[str, ...]:

    def known(value: int | None) -> str:
        return "?" if value is None else format_count(value)

    if not row.runs:
        return (row.drill, NOT_RUN, *("–",) * (len(HEADINGS) - 2))
    stalls = [format_duration(ms) for ms in (row.median_stall_ms, row.worst_stall_ms) if ms is not None]
    runs = f"{row.runs} (+{row.not_run} {NOT_RUN})" if row.not_run else str(row.runs)
    loss_cells = known(row.lost), known(row.duplicated), known(row.stale)
    cells = (*loss_cells, format_count(row.errors), format_count(row.dropped))
    return (row.drill, runs, str(row.passed), *stalls, *cells)


def format_table(rows: Iterable[DrillSummary]) -> list[str]:
    return _align([HEADINGS, *map(format_cells, rows)])


def format_phase_table(rows: Iterable[DrillSummary]) -> list[str]:
    """Format the median duration of each failover phase, per drill."""
    shown = [row for row in rows if any(row.phases_ms.values())]
    if not shown:
        return []
    names = list(shown[0].phases_ms)
    lines = [("failover phases", *names)]
    lines += [(row.drill, *(format_duration(row.phases_ms[name]) for name in names)) for row in shown]
    return _align(lines)


def _align(lines: list[tuple[str, ...]]) -> list[str]:
    """Align the first column left and the others right."""
    first_width, *widths = (max(map(len, column)) for column in zip(*lines, strict=True))
    return [
        "  ".join([first.ljust(first_width), *map(str.rjust, rest, widths, strict=False)]).rstrip()
        for first, *rest in lines
    ]
