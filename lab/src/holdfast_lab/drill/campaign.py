"""Sequences of drill runs, each on a new cluster. An interrupted campaign can be resumed."""

import json
import tarfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path

import psycopg

from holdfast.core.model.errors import ConfigurationError
from holdfast.system.files import write_atomically
from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.hosts.cluster import host_cluster
from holdfast_lab.drill.observer import DrillObserver
from holdfast_lab.drill.options import DrillOptions
from holdfast_lab.drill.results.archive import ArchiveEntry, DrillArchive
from holdfast_lab.drill.runner import run_drill
from holdfast_lab.drill.scenario import Drill
from holdfast_lab.sandbox.cluster import StartupProgressCallback

OVERHEAD_S = 40.0
"""Estimated time per run for setup, recovery and checking, in addition to the drill's own delays."""


@dataclass(frozen=True, slots=True)
class PlannedRun:
    """One run of a campaign."""

    drill: Drill
    seed: int


def plan_runs(drills: Sequence[Drill], runs: int, seed: int) -> list[PlannedRun]:
    """Interleave the drills, so that an interrupted campaign has results for as many of them as possible."""
    return [PlannedRun(drill, seed + number) for number in range(runs) for drill in drills]


async def run_on_hosts(
    run: PlannedRun, options: DrillOptions, observer: DrillObserver, progress: StartupProgressCallback
) -> ArchiveEntry:
    """Run a drill on a new test bed. A fault that cannot be injected is recorded as not run."""
    started_at = f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ}"
    drill = run.drill
    try:
        cluster_context = host_cluster(
            nodes=drill.nodes,
            progress=progress,
            parameters=dict(drill.parameters),
            volumes=dict(drill.volumes),
            pooling=drill.pooling,
            separate_proxies=drill.separate_proxies,
            proxy_workers=drill.proxy_workers,
        )
        async with cluster_context as cluster:
            result = None
            try:
                result = await run_drill(drill, cluster, replace(options, seed=run.seed), observer)
            finally:
                if options.report_path is not None and (result is None or not result.passed):
                    path = archive_logs(cluster.collect_logs(), options.report_path)
                    progress(f"the logs of this run are in {path}")
    except FaultInjectionError as error:
        return ArchiveEntry(drill.name, run.seed, started_at, None, str(error))
    except psycopg.Error as error:  # a failed step must not abort the campaign
        reason = f"a database session of the drill failed: {type(error).__name__}: {str(error).strip()}"
        return ArchiveEntry(drill.name, run.seed, started_at, None, reason)
    return ArchiveEntry(drill.name, run.seed, started_at, result)


def archive_logs(root: Path, report_path: Path) -> Path:
    """Pack the cluster's log files into an archive next to the report and return its path."""
    archive_path = report_path.with_name(f"{report_path.stem}-logs.tar.gz")
    archive_path.parent.mkdir(parents=True, exist_ok=True)
    with tarfile.open(archive_path, "w:gz") as archive:
        for log in sorted({*root.glob("*/*.log"), *root.glob("*/*/*.log"), *root.glob("*/*/log/*.log")}):
            archive.add(log, log.relative_to(root), recursive=False)
    return archive_path


@dataclass(slots=True)
class Campaign:
    """Planned runs and their progress, which is saved in `state_path` until the last run finishes."""

    state_path: Path
    runs: list[PlannedRun]
    done: list[tuple[str, int]]

    @classmethod
    def resume(cls, state_path: Path, runs: list[PlannedRun], *, start_over: bool) -> Campaign:
        """Resume a campaign with the same planned runs, unless `start_over`. Raises `ConfigurationError`."""
        planned = [[run.drill.name, run.seed] for run in runs]
        done: list[tuple[str, int]] = []
        if not start_over:
            try:
                raw = json.loads(state_path.read_text())
                if raw["runs"] == planned:
                    done = [(str(name), int(seed)) for name, seed in raw["done"]]
            except FileNotFoundError:
                pass
            except (OSError, ValueError, KeyError, TypeError) as error:
                raise ConfigurationError(
                    f"could not read {state_path}: {error}. Remove the file, or use --no-resume"
                ) from error
        return cls(state_path, runs, done)

    @property
    def remaining(self) -> list[PlannedRun]:
        return [run for run in self.runs if (run.drill.name, run.seed) not in self.done]

    def mark_finished(self, run: PlannedRun) -> None:
        self.done.append((run.drill.name, run.seed))
        if not self.remaining:
            self.state_path.unlink(missing_ok=True)
            return
        self.state_path.parent.mkdir(parents=True, exist_ok=True)
        planned = [[run.drill.name, run.seed] for run in self.runs]
        write_atomically(
            self.state_path, json.dumps({"runs": planned, "done": self.done}) + "\n", None, 0o644, synced=True
        )

    def estimate_s(self, archive: Sequence[ArchiveEntry]) -> float:
        """Estimate the remaining time from each drill's last run, or from its delays if it has never run."""
        durations_s = {e.drill: e.result.duration_ms / 1000 + OVERHEAD_S / 2 for e in archive if e.result is not None}
        return sum(durations_s.get(run.drill.name, run.drill.min_duration_s + OVERHEAD_S) for run in self.remaining)


async def run_campaign(
    campaign: Campaign,
    archive: DrillArchive,
    make_options: Callable[[PlannedRun], DrillOptions],
    make_observer: Callable[[], DrillObserver],
    progress: StartupProgressCallback,
) -> list[ArchiveEntry]:
    """Execute the remaining runs in order, archiving each result as soon as it is known."""
    entries = []
    for run in campaign.remaining:
        number = len(campaign.done) + 1
        estimate_s = campaign.estimate_s(archive.read_entries())
        until = f"{datetime.fromtimestamp(time.time() + estimate_s):%H:%M}"
        progress(
            f"run {number} of {len(campaign.runs)}: {run.drill.name}, seed {run.seed} "
            f"(about {estimate_s / 60:.0f} min left, until {until})"
        )
        entry = await run_on_hosts(run, make_options(run), make_observer(), progress)
        archive.add(entry)
        entries.append(entry)
        campaign.mark_finished(run)
        if entry.not_run is not None:
            progress(f"{run.drill.name} was NOT RUN: {entry.not_run}")
    return entries
