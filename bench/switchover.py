"""Benchmark of the write stall during a switchover, compared with a manual switchover of plain PostgreSQL.

    python bench/switchover.py [--rounds 10] [--output FILE]

Creates a temporary cluster with writers and idle sessions on the proxy, and switches over repeatedly. Reports how long
no write was acknowledged, divided into phases according to the event log. Each round also measures a baseline: `pg_ctl
stop -m fast` on an idle primary followed by `pg_ctl promote -w` on its standby, with no safety checks.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

import psycopg
from rich.console import Console
from rich.table import Table

from holdfast.model.event import Event
from holdfast.ops.switchover import switch_over
from holdfast.sandbox.cluster import LocalCluster
from holdfast.sandbox.ports import iter_free_ports
from holdfast.sandbox.startup import temporary_cluster
from holdfast.system.account import resolve_os_user

PHASE_END_EVENTS = {
    "drain and stop": "postgres.stopped",
    "open epoch": "epoch.opened",
    "election": "candidate.chosen",
    "promote": "primary.promoted",
    "barrier": "epoch.serving",
}
"""Phases of a switchover in order, each with the event that ends it."""
LAST_PHASE = "first write"
START_EVENT = "switchover.started"

SwitchoverRound = dict[str, Any]


class SwitchoverLoad:
    """Rate-limited writers and idle sessions. Records the time of each acknowledged write."""

    def __init__(self, cluster: LocalCluster, writers: int, idle: int, rate: float) -> None:
        self._dsn = cluster.write_dsn
        self._writers, self._idle = writers, idle
        self._pause_s = writers / rate
        self.acknowledged_ms: list[float] = []
        self.errors: list[str] = []

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        async with contextlib.AsyncExitStack() as stack:
            sessions = [await self._open_session(stack) for _ in range(self._writers + self._idle)]
            await sessions[0].execute("CREATE TABLE IF NOT EXISTS written (at timestamptz DEFAULT now())")
            tasks = [asyncio.create_task(self._write(session)) for session in sessions[: self._writers]]
            try:
                yield
            finally:
                for task in tasks:
                    task.cancel()
                await asyncio.gather(*tasks, return_exceptions=True)

    async def _open_session(self, stack: contextlib.AsyncExitStack) -> psycopg.AsyncConnection:
        return await stack.enter_async_context(await psycopg.AsyncConnection.connect(self._dsn, autocommit=True))

    async def _write(self, session: psycopg.AsyncConnection) -> None:
        while True:
            try:
                await session.execute("INSERT INTO written DEFAULT VALUES")
                self.acknowledged_ms.append(time.time() * 1000)
            except psycopg.Error as error:
                self.errors.append(str(error).strip())
                return
            await asyncio.sleep(self._pause_s)


def compute_phases(events: Sequence[Event], acknowledged_ms: Sequence[float], epoch: int) -> dict[str, float]:
    """Return the milliseconds spent in each phase of the switchover to ``epoch``; 0 if its event is missing."""
    started = max(e.at_ms for e in events if e.kind == START_EVENT)
    reached, phases = started, {}
    for phase, kind in PHASE_END_EVENTS.items():
        times_ms = [e.at_ms for e in events if e.kind == kind and e.at_ms >= started and e.epoch in (epoch - 1, epoch)]
        ended = max(reached, min(times_ms, default=reached))
        phases[phase], reached = ended - reached, ended
    phases[LAST_PHASE] = max(0.0, min((ms for ms in acknowledged_ms if ms > reached), default=reached) - reached)
    return phases


def longest_gap_ms(acknowledged_ms: Sequence[float], since_ms: float) -> float:
    """Return the longest interval between acknowledged writes."""
    seen = sorted(ms for ms in acknowledged_ms if ms >= since_ms)
    return max((b - a for a, b in pairwise(seen)), default=0.0)


class BareSwitchover:
    """The baseline: a primary and a standby that are managed with pg_ctl only."""

    def __init__(self, programs: Path, scratch: Path) -> None:
        self._programs, self._scratch = programs, scratch
        self._primary, self._standby = scratch / "primary", scratch / "standby"
        self._user = resolve_os_user(None)
        if self._user is not None:
            os.chown(scratch, self._user.uid, self._user.gid)

    def measure_ms(self) -> float:
        """Create both servers, then time the shutdown and the promotion."""
        for directory in (self._primary, self._standby):
            shutil.rmtree(directory, ignore_errors=True)
        spare = iter_free_ports(os.getpid())
        ports = next(spare), next(spare)
        self._run("initdb", "-D", str(self._primary), "-U", "postgres", "-A", "trust", "-N")
        self._start(self._primary, ports[0])
        address = ("-h", "127.0.0.1", "-p", str(ports[0]), "-U", "postgres")
        self._run("pg_basebackup", "-D", str(self._standby), *address, "-R", "-X", "stream", "-c", "fast")
        self._start(self._standby, ports[1])
        try:
            began = time.monotonic()
            self._run("pg_ctl", "stop", "-m", "fast", "-w", "-D", str(self._primary))
            self._run("pg_ctl", "promote", "-w", "-D", str(self._standby))
            return (time.monotonic() - began) * 1000
        finally:
            self._run("pg_ctl", "stop", "-m", "immediate", "-D", str(self._standby))

    def _start(self, directory: Path, port: int) -> None:
        options = f"-p {port} -c listen_addresses=127.0.0.1 -c unix_socket_directories={self._scratch}"
        log = str(self._scratch / f"{directory.name}.log")
        self._run("pg_ctl", "start", "-w", "-D", str(directory), "-o", options, "-l", log)

    def _run(self, program: str, *arguments: str) -> None:
        account: dict[str, Any] = {}
        if self._user is not None:
            account = {"user": self._user.uid, "group": self._user.gid, "extra_groups": []}
        result = subprocess.run(
            [str(self._programs / program), *arguments],
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            text=True,
            check=False,
            cwd=self._scratch,
            **account,
        )
        if result.returncode != 0:
            raise SystemExit(f"{program} failed: {result.stderr.strip()}")


async def measure(
    cluster: LocalCluster, load: SwitchoverLoad, baseline: BareSwitchover, rounds: int, console: Console
) -> list[dict[str, Any]]:
    results: list[dict[str, Any]] = []
    for number in range(1, rounds + 1):
        if not await cluster.wait_until_healthy(60):
            raise SystemExit("the cluster was not healthy within 60 s")
        baseline_ms = await asyncio.to_thread(baseline.measure_ms)
        async with load.running():
            await asyncio.sleep(2)
            since_ms = time.time() * 1000
            await switch_over(cluster, None)
            await asyncio.sleep(1)
        cluster_state = await cluster.read_cluster_state()
        if cluster_state is None:
            raise SystemExit("the DCS has no cluster state")
        phases = compute_phases(await cluster.events(), load.acknowledged_ms, cluster_state.epoch)
        stall_ms = longest_gap_ms(load.acknowledged_ms, since_ms)
        results.append(
            {"stall_ms": stall_ms, "baseline_ms": baseline_ms, "ratio": stall_ms / baseline_ms, "phases_ms": phases}
        )
        console.print(f"  round {number} of {rounds}: {stall_ms:.0f} ms, baseline {baseline_ms:.0f} ms")
    return results


def print_results(results: Sequence[SwitchoverRound], errors: Sequence[str], console: Console) -> None:
    table = Table(title=f"{len(results)} switchovers", caption="milliseconds")
    for heading in ("", "median", "min", "max"):
        table.add_column(heading, justify="left" if not heading else "right")

    def row(name: str, values: Sequence[float], digits: int = 0) -> None:
        figures = (statistics.median(values), min(values), max(values))
        table.add_row(name, *(f"{figure:.{digits}f}" for figure in figures))

    row("no write acknowledged", [r["stall_ms"] for r in results])
    for phase in (*PHASE_END_EVENTS, LAST_PHASE):
        row(f"  {phase}", [r["phases_ms"][phase] for r in results])
    row("baseline: pg_ctl stop and promote", [r["baseline_ms"] for r in results])
    row("ratio to the baseline", [r["ratio"] for r in results], 2)
    console.print(table)
    console.print(f"client errors: {len(errors)}" + (f" ({errors[0]})" if errors else ""))


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=10, help="[10]")
    parser.add_argument("--writers", type=int, default=8, help="[8]")
    parser.add_argument("--idle", type=int, default=100, help="idle sessions [100]")
    parser.add_argument("--rate", type=float, default=400.0, help="total writes per second [400]")
    parser.add_argument("--output", type=Path, help="write the results to this file as JSON")
    options = parser.parse_args()
    console = Console(stderr=True)
    with tempfile.TemporaryDirectory(prefix="holdfast-bench-") as scratch:
        async with temporary_cluster(nodes=3, progress=lambda step: console.print(f"  {step}")) as cluster:
            load = SwitchoverLoad(cluster, options.writers, options.idle, options.rate)
            baseline = BareSwitchover(Path(cluster.file.postgresql.path), Path(scratch))
            results = await measure(cluster, load, baseline, options.rounds, console)
    print_results(results, load.errors, Console())
    if options.output:
        options.output.write_text(json.dumps({"rounds": results, "errors": load.errors}, indent=2))
    sys.exit(1 if load.errors else 0)


if __name__ == "__main__":
    asyncio.run(main())
