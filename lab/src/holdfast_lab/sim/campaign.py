"""Parallel execution of many seeds. The results do not depend on the number of processes."""

import gc
import multiprocessing
import os
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial

import structlog

from holdfast_lab.sim.mutants import MUTANTS
from holdfast_lab.sim.plan import generate_plan
from holdfast_lab.sim.run import SimulationResult, run_simulation
from holdfast_lab.sim.wiring import ComponentFactory

_SEEDS_PER_CHUNK = 20


@dataclass(frozen=True, slots=True)
class SeedViolation:
    """Invariant violation found by one seed."""

    seed: int
    kind: str
    message: str


@dataclass(slots=True)
class CampaignStats:
    """Totals over many runs."""

    seeds: int = 0
    steps: int = 0
    failovers: int = 0
    writes: int = 0
    acknowledged: int = 0
    recovered: int = 0
    simulated_s: float = 0.0
    elapsed_s: float = 0.0
    violations: list[SeedViolation] = field(default_factory=list)

    @property
    def seeds_per_s(self) -> float:
        return self.seeds / self.elapsed_s if self.elapsed_s else 0.0

    def merge(self, other: CampaignStats) -> None:
        self.seeds += other.seeds
        self.steps += other.steps
        self.failovers += other.failovers
        self.writes += other.writes
        self.acknowledged += other.acknowledged
        self.recovered += other.recovered
        self.simulated_s += other.simulated_s
        self.violations.extend(other.violations)

    def add_result(self, result: SimulationResult) -> None:
        self.seeds += 1
        self.steps += result.steps
        self.failovers += result.failovers
        self.writes += result.writes
        self.acknowledged += result.acknowledged
        self.recovered += result.recovered
        self.simulated_s += result.simulated_ms / 1000
        if result.violation is not None:
            self.violations.append(SeedViolation(result.plan.seed, result.violation.kind, result.violation.message))


def create_factory(mutant: str | None) -> ComponentFactory:
    """Return the factory for a mutant, or for the unmodified agent if None. Raises `KeyError` for an unknown name."""
    return ComponentFactory() if mutant is None else MUTANTS[mutant]()


def silence_logs() -> None:
    """Suppress the agents' log output; the trace has the same information."""
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger("critical"), cache_logger_on_first_use=True)


def run_seeds(first: int, count: int, mutant: str | None = None) -> CampaignStats:
    stats = CampaignStats()
    for seed in range(first, first + count):
        stats.add_result(run_simulation(generate_plan(seed), create_factory(mutant)))
    return stats


def run_campaign(
    first: int, count: int, *, mutant: str | None = None, jobs: int | None = None
) -> Iterator[CampaignStats]:
    """Run `count` seeds and yield the running totals. `jobs` defaults to the number of available CPUs."""
    started_s = time.monotonic()
    total = CampaignStats()
    jobs = jobs if jobs is not None else len(os.sched_getaffinity(0))
    chunks = [
        (start, min(_SEEDS_PER_CHUNK, first + count - start)) for start in range(first, first + count, _SEEDS_PER_CHUNK)
    ]
    work = partial(_run_chunk, mutant=mutant)
    # Fork to avoid repeating imports. This is safe because there are no threads.
    with multiprocessing.get_context("fork").Pool(min(jobs, len(chunks)), _init_worker) as pool:
        for chunk_stats in pool.imap_unordered(work, chunks):
            total.merge(chunk_stats)
            total.elapsed_s = time.monotonic() - started_s
            yield total
    total.violations.sort(key=lambda violation: violation.seed)


def _init_worker() -> None:
    silence_logs()
    if hasattr(gc, "freeze"):  # not in PyPy
        gc.freeze()


def _run_chunk(chunk: tuple[int, int], mutant: str | None) -> CampaignStats:
    gc.disable()  # runs create reference cycles; collect them once per chunk
    try:
        return run_seeds(*chunk, mutant=mutant)
    finally:
        gc.enable()
        gc.collect()
