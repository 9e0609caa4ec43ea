"""Benchmark of the effect of a diagnostic capture on write latency and agent memory.

    python bench/capture.py [--data-gib 0.0625] [--wal-gib 0.0625] [--rounds 3] [--output FILE]

Creates a temporary cluster. Each round runs one failover without captures and one with, in alternating order: the
primary's WAL senders are suspended, it writes divergent WAL, and all its processes are killed. A client that inserts a
row every few milliseconds measures the write stall, and the longest later wait until the node has rejoined. Memory is
the peak RSS of any agent in that time. Finally, the agent is killed with SIGKILL in the middle of one more capture.

To model a large node, use --data-gib 10 --wal-gib 1. TMPDIR needs five times the data size.

Exits with status 1 if captures add 50 ms or more to the median stall, an agent uses 150 MB or more, a capture is
incomplete, or the interrupted capture is neither resumed nor reported as interrupted.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import shutil
import statistics
import sys
import time
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path

import psutil
import psycopg
from rich.console import Console
from rich.table import Table

from holdfast.api.requests import send_request
from holdfast.core.model.capture import CaptureFileKind, CaptureManifest, CaptureState
from holdfast.core.model.cluster_state import ClusterState, EpochPhase
from holdfast.incident.forensics.capture.repository import read_captures
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.processes import find_postmaster
from holdfast_lab.sandbox.startup import temporary_cluster

MAX_ADDED_STALL_MS = 50
MAX_MEMORY_BYTES = 150_000_000
TIMEOUT_S = 3600.0
PAUSE_S = 0.005
STALL_WINDOW_S = 1.0
"""Writes that begin before the kill, or within this time after it, count as stalled by the failover."""
ONE_MIB_WAL_SQL = b"INSERT INTO changed SELECT repeat('x', 940) FROM generate_series(1, 1024)"


@dataclass(frozen=True, slots=True)
class CaptureRound:
    """Measurements of one failover. The capture's sizes and times are 0 if captures are disabled."""

    captures: bool
    stall_ms: float
    """Longest wait of a write that was stalled by the failover."""
    max_later_wait_ms: float
    """Longest wait of a later write, during capture, lost transaction analysis and rewind."""
    rejoin_s: float
    agent_peak_bytes: int
    captured_bytes: int = 0
    divergent_bytes: int = 0
    capture_duration_ms: int = 0
    capture_delay_ms: int = 0
    """Time from the kill to the start of the capture. If it exceeds the stall, the capture did not contribute to it."""
    is_complete: bool = True


@dataclass(frozen=True, slots=True)
class InterruptedCaptureResult:
    """Final state of a capture whose agent was killed while taking it."""

    files_before: int
    state: str
    attempts: int
    notes: tuple[str, ...]

    @property
    def is_resumed_or_reported(self) -> bool:
        return (self.state == CaptureState.COMPLETE and self.attempts > 1) or self.state == CaptureState.INTERRUPTED


class StallWriter:
    """Client that inserts rows continuously and records its longest waits around a kill."""

    def __init__(self, dsn: str) -> None:
        self._dsn = dsn
        self._killed_s: float | None = None
        self.stall_ms = self.max_later_wait_ms = 0.0

    def record_kill(self) -> None:
        self._killed_s = time.monotonic()
        self.stall_ms = 0.0
        self.max_later_wait_ms = 0.0

    async def run(self) -> None:
        """Write until canceled. Time spent reconnecting counts as waiting."""
        last_s = time.monotonic()
        while True:
            with suppress(psycopg.Error):
                async with await psycopg.AsyncConnection.connect(self._dsn, autocommit=True) as connection:
                    while True:
                        await connection.execute("INSERT INTO written VALUES (1)")
                        now_s = time.monotonic()
                        self._record(last_s, now_s)
                        await asyncio.sleep(PAUSE_S)
                        last_s = time.monotonic()
            await asyncio.sleep(PAUSE_S)

    def _record(self, began_s: float, ended_s: float) -> None:
        if self._killed_s is None or ended_s < self._killed_s:
            return
        waited_ms = (ended_s - began_s) * 1000
        if began_s < self._killed_s + STALL_WINDOW_S:
            self.stall_ms = max(self.stall_ms, waited_ms)
        else:
            self.max_later_wait_ms = max(self.max_later_wait_ms, waited_ms)


async def require_cluster_state(cluster: LocalCluster) -> ClusterState:
    cluster_state = await cluster.read_cluster_state()
    if cluster_state is None:
        sys.exit("the DCS has no cluster state")
    return cluster_state


async def run_round(cluster: LocalCluster, wal_mib: int, *, captures: bool) -> CaptureRound:
    """Kill the primary after it has written divergent WAL, and wait until it has rejoined."""
    await send_request(cluster, "/policy", {"capture_timeout_s": int(TIMEOUT_S) if captures else 0})
    agents = find_agents(cluster)
    for agent in agents.values():
        await reset_peak_rss(agent)
    writer = StallWriter(cluster.write_dsn)
    writer_task = asyncio.create_task(writer.run())
    await asyncio.sleep(1.0)
    killed_s, old_primary, epoch = await kill_diverged_primary(cluster, wal_mib, writer)
    killed_at_ms = round((time.time() - (time.monotonic() - killed_s)) * 1000)
    if not await cluster.wait_until_healthy(TIMEOUT_S):
        sys.exit(f"{old_primary} did not rejoin")
    back_s = time.monotonic() - killed_s
    writer_task.cancel()
    await asyncio.gather(writer_task, return_exceptions=True)
    peak = max(read_peak_rss_bytes(agent) for agent in agents.values())
    result = CaptureRound(
        captures, round(writer.stall_ms, 1), round(writer.max_later_wait_ms, 1), round(back_s, 2), peak
    )
    capture = await find_capture(cluster, old_primary, epoch)
    if not captures:
        return result
    if capture is None:
        return replace(result, is_complete=False)
    divergent_bytes = sum(f.size_bytes for f in capture.files if f.kind is CaptureFileKind.DIVERGENT_WAL)
    duration_ms = (capture.ended_at_ms or capture.started_at_ms) - capture.started_at_ms
    return replace(
        result,
        captured_bytes=capture.size_bytes,
        divergent_bytes=divergent_bytes,
        capture_duration_ms=duration_ms,
        capture_delay_ms=capture.started_at_ms - killed_at_ms,
        is_complete=capture.is_finished and not capture.missing_items,
    )


async def kill_diverged_primary(
    cluster: LocalCluster, wal_mib: int, writer: StallWriter | None
) -> tuple[float, str, int]:
    """Write divergent WAL and kill the primary. Return the kill time (monotonic), the node and the new epoch."""
    before = await require_cluster_state(cluster)
    old_primary = before.committed.leader.node
    postmaster = find_postmaster(cluster.layout.data_dir(old_primary))
    if postmaster is None:
        sys.exit(f"PostgreSQL is not running on {old_primary}")
    server = psutil.Process(postmaster.pid)
    agent = find_agents(cluster)[old_primary]
    async with await psycopg.AsyncConnection.connect(
        cluster.superuser_dsn(old_primary, "app"), autocommit=True
    ) as session:
        senders = [sender for sender in server.children() if is_walsender(sender)]
        for sender in senders:
            sender.suspend()
        for _ in range(wal_mib):
            await session.execute(ONE_MIB_WAL_SQL)
        agent.suspend()  # otherwise this node would be elected again, because it has the most WAL
        if writer is not None:
            writer.record_kill()
        killed_s = time.monotonic()
        for process in (server, *server.children(recursive=True)):
            with suppress(psutil.NoSuchProcess):
                process.kill()
    while (now := await require_cluster_state(cluster)).phase is not EpochPhase.SERVING or now.epoch == before.epoch:  # noqa: ASYNC110
        await asyncio.sleep(PAUSE_S)
    agent.resume()
    return killed_s, old_primary, now.epoch


def is_walsender(process: psutil.Process) -> bool:
    with suppress(psutil.NoSuchProcess):
        return "walsender" in " ".join(process.cmdline())
    return False


async def interrupt_capture(cluster: LocalCluster, wal_mib: int) -> InterruptedCaptureResult:
    """Kill the agent when half of the divergent WAL is captured; return the capture's state after the restart."""
    await send_request(cluster, "/policy", {"capture_timeout_s": int(TIMEOUT_S)})
    _, old_primary, epoch = await kill_diverged_primary(cluster, wal_mib, None)
    half_bytes = wal_mib * 2**20 / 2
    while True:
        capture = await find_capture(cluster, old_primary, epoch)
        if capture is not None and (capture.is_finished or capture.size_bytes > half_bytes):
            break
        await asyncio.sleep(PAUSE_S)
    before = capture
    find_agents(cluster)[old_primary].kill()
    if before.is_finished:
        sys.exit("the capture ended before its agent could be killed: use a larger --wal-gib")
    if not await cluster.wait_until_healthy(TIMEOUT_S):
        sys.exit(f"{old_primary} did not rejoin")
    after = await find_capture(cluster, old_primary, epoch)
    if after is None:
        return InterruptedCaptureResult(len(before.files), "missing", 0, ())
    return InterruptedCaptureResult(len(before.files), after.state, after.attempts, after.notes)


async def find_capture(cluster: LocalCluster, node: str, epoch: int) -> CaptureManifest | None:
    """Return the capture taken of ``node`` after ``epoch`` replaced it as primary."""
    captures = await asyncio.to_thread(read_captures, captures_dir(cluster, node), node)
    return next((capture for capture in captures if capture.epoch == epoch), None)


def captures_dir(cluster: LocalCluster, node: str) -> Path:
    return cluster.layout.node(node) / "state" / "captures"


def find_agents(cluster: LocalCluster) -> dict[str, psutil.Process]:
    agents = {}
    for node in cluster.nodes:
        process = cluster.read_supervisor_state().processes[node].process
        if process is None:
            sys.exit(f"the agent of {node} is not running")
        agents[node] = psutil.Process(process.pid)
    return agents


def remove_artifacts(cluster: LocalCluster) -> None:
    """Remove a round's captures and divergent WAL to free disk space for the next round."""
    for node in cluster.nodes:
        for directory in (captures_dir(cluster, node), cluster.layout.node(node) / "state" / "evidence"):
            shutil.rmtree(directory, ignore_errors=True)


async def reset_peak_rss(process: psutil.Process) -> None:
    """Reset the process's peak RSS (proc(5), clear_refs)."""
    await asyncio.to_thread(Path(f"/proc/{process.pid}/clear_refs").write_text, "5")


def read_peak_rss_bytes(process: psutil.Process) -> int:
    lines = Path(f"/proc/{process.pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) * 1024 for line in lines if line.startswith("VmHWM:"))


async def create_tables(cluster: LocalCluster, data_mib: int) -> None:
    leader = (await require_cluster_state(cluster)).committed.leader.node
    async with await psycopg.AsyncConnection.connect(cluster.superuser_dsn(leader, "app"), autocommit=True) as session:
        await session.execute("CREATE TABLE written (n int)")
        await session.execute("GRANT ALL ON written TO app")
        await session.execute("CREATE TABLE changed (row text)")
        await session.execute("CREATE TABLE filler (page text)")
        await session.execute("ALTER TABLE filler ALTER page SET STORAGE EXTERNAL")
        for done in range(0, data_mib, 16):
            rows = min(16, data_mib - done) * 128
            await session.execute(
                f"INSERT INTO filler SELECT repeat('x', 8000) FROM generate_series(1, {rows})".encode()
            )


def print_results(rounds: list[CaptureRound], killed: InterruptedCaptureResult, console: Console) -> float:
    """Print the rounds, and return the milliseconds that captures add to the median stall."""
    table = Table(
        "captures", "stall", "later wait", "rejoin", "peak RSS", "captured", "divergent", "start delay", "duration"
    )
    for r in rounds:
        table.add_row(
            "on" if r.captures else "off",
            f"{r.stall_ms:.0f} ms",
            f"{r.max_later_wait_ms:.0f} ms",
            f"{r.rejoin_s:.1f} s",
            f"{r.agent_peak_bytes / 1e6:.0f} MB",
            f"{r.captured_bytes / 2**20:.0f} MiB",
            f"{r.divergent_bytes / 2**20:.0f} MiB",
            f"{r.capture_delay_ms} ms" if r.captures else "",
            f"{r.capture_duration_ms} ms",
        )
    console.print(table)
    on, off = (statistics.median(r.stall_ms for r in rounds if r.captures is on) for on in (True, False))
    late = sum(r.capture_delay_ms > r.stall_ms for r in rounds if r.captures)
    console.print(f"{late} of {sum(r.captures for r in rounds)} captures began after the stall had ended")
    later = [statistics.median(r.max_later_wait_ms for r in rounds if r.captures is on) for on in (True, False)]
    console.print(f"median write stall: {on:.0f} ms with captures, {off:.0f} ms without: ratio {on / off:.3f}")
    console.print(f"captures add {on - off:.0f} ms to the stall")
    console.print(f"median longest later wait: {later[0]:.0f} ms with captures, {later[1]:.0f} ms without")
    notes = f"; {'; '.join(killed.notes)}" if killed.notes else ""
    console.print(
        f"agent killed after {killed.files_before} files: {killed.state} after {killed.attempts} attempts{notes}"
    )
    return on - off


async def measure(
    cluster: LocalCluster, arguments: argparse.Namespace, console: Console
) -> tuple[list[CaptureRound], InterruptedCaptureResult]:
    wal_mib = max(1, round(arguments.wal_gib * 1024))
    await send_request(cluster, "/policy", {"durability": "asynchronous", "max_failover_lag_bytes": 1 << 40})
    await cluster.wait_until_healthy(TIMEOUT_S)
    await create_tables(cluster, max(1, round(arguments.data_gib * 1024)))
    rounds = []
    for number in range(arguments.rounds):
        for captures in (False, True) if number % 2 == 0 else (True, False):
            console.print(f"  round {number + 1}, captures {'on' if captures else 'off'}")
            await cluster.wait_until_healthy(TIMEOUT_S)
            rounds.append(await run_round(cluster, wal_mib, captures=captures))
            console.print(f"  {rounds[-1]}")
            await asyncio.to_thread(remove_artifacts, cluster)
    console.print("  killing the agent during a capture")
    return rounds, await interrupt_capture(cluster, wal_mib)


async def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data-gib", type=float, default=0.0625, help="size of the tables [0.0625]")
    parser.add_argument("--wal-gib", type=float, default=0.0625, help="amount of divergent WAL [0.0625]")
    parser.add_argument("--rounds", type=int, default=3, help="number of failover pairs [3]")
    parser.add_argument("--output", type=Path, help="write the results to this file as JSON")
    arguments = parser.parse_args()
    console = Console(stderr=True)
    async with temporary_cluster(nodes=3, progress=lambda step: console.print(f"  {step}")) as cluster:
        rounds, killed = await measure(cluster, arguments, console)
    added_ms = print_results(rounds, killed, Console())
    if arguments.output:
        results = {"rounds": [asdict(r) for r in rounds], "killed": asdict(killed), "added_ms": round(added_ms, 1)}
        arguments.output.write_text(json.dumps(results, indent=2))
    peak = max(r.agent_peak_bytes for r in rounds)
    passed = (
        added_ms < MAX_ADDED_STALL_MS
        and peak < MAX_MEMORY_BYTES
        and all(r.is_complete for r in rounds)
        and killed.is_resumed_or_reported
    )
    sys.exit(0 if passed else 1)


if __name__ == "__main__":
    asyncio.run(main())
