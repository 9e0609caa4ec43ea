"""Endurance test of automatic rejoin: repeatedly kill the primary under load and wait for it to return as a standby.

    python bench/rejoin.py [--rounds 50] [--minutes M] [--plain-every 4] [--corrupt-every 10] [--output FILE]

Creates a temporary cluster. Each round kills all PostgreSQL processes of the primary while clients write, and ends when
all nodes are streaming again. The WAL senders are suspended shortly before the kill, so that the WAL diverges and
pg_rewind is needed. Every fourth round omits this, so that the node may simply start. Every tenth round corrupts the
data directory, so that pg_rewind fails and the node must be cloned.

The agents' memory and file descriptors are sampled after each round. At the end, every row is compared with the outcome
reported to its client, and the standbys with the primary. Exits with status 1 if a node does not rejoin within
--timeout-s, a row is lost, duplicated or altered, a standby differs, or an agent leaks resources.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import statistics
import sys
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path

import psutil
import psycopg
from psycopg import sql
from rich.console import Console

from holdfast.core.model.cluster_state import ClusterState, EpochPhase
from holdfast.core.model.event import Event
from holdfast.system.files import remove_durably
from holdfast_lab.drill.checks.history_checker import HistoryCheckResult
from holdfast_lab.drill.evaluator import check_workload
from holdfast_lab.drill.load.workload import Workload
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.processes import find_postmaster, open_process_group
from holdfast_lab.sandbox.startup import temporary_cluster

CORRUPTED_FILE = "pg_ident.conf"
"""File that is replaced by a directory, which makes pg_rewind fail. The server does not need it here."""
POLL_S = 0.02
DIVERGE_S = 0.2
"""Long enough for several statements per writer, but too short for failure detection."""
MAX_MEMORY_GROWTH = 1.5
"""Largest permitted ratio of an agent's final memory to its peak in the first quarter of the run."""
MAX_FD_GROWTH = 32


@dataclass(frozen=True, slots=True)
class AgentUsage:
    """Resource usage of one agent after a round."""

    resident_bytes: int
    fds: int
    threads: int


@dataclass(frozen=True, slots=True)
class RejoinRound:
    """Measurements of one rejoin. ``method`` is start, rewind or clone; a clone after a failed rewind is a clone."""

    number: int
    node: str
    epoch: int
    corrupted: bool
    method: str
    serving_ms: float
    """Time from the kill until a new primary is serving."""
    rejoin_ms: float
    """Time from the kill until all standbys are streaming."""
    agents: dict[str, AgentUsage]


def find_rejoin_method(events: Sequence[Event], node: str, epoch: int) -> str:
    """Determine from the event log how ``node`` rejoined after ``epoch`` was opened."""
    began = max((n for n, e in enumerate(events) if e.kind == "epoch.opened" and e.epoch == epoch), default=0)
    kinds = [e.kind for e in events[began:] if e.source == node]
    return "clone" if "clone.done" in kinds else "rewind" if "rewind.done" in kinds else "start"


class RejoinBenchmark:
    """Driver of the rounds and of the client load on one cluster."""

    def __init__(self, cluster: LocalCluster, options: argparse.Namespace, console: Console) -> None:
        self._cluster = cluster
        self._options = options
        self._console = console
        self.rounds: list[RejoinRound] = []
        self.problems: list[str] = []
        self.workload = Workload(
            (cluster.write_dsn,),
            cluster.read_dsn,
            run_id="rejoins",
            idle=5,
            primary_readers=1,
            long_writers=1,
            seed=1,
            rate_per_s=options.rate,
        )

    async def run(self) -> HistoryCheckResult:
        """Run all rounds under load, then verify the written rows."""
        await self.workload.setup()
        await self.workload.start()
        began_ms = self.workload.now_ms()
        until_s = time.monotonic() + self._options.minutes * 60 if self._options.minutes else None
        for number in range(1, self._options.rounds + 1):
            if until_s is not None and time.monotonic() > until_s:
                break
            corrupt = self._options.corrupt_every > 0 and number % self._options.corrupt_every == 0
            plain = self._options.plain_every > 0 and number % self._options.plain_every == 0 and not corrupt
            if not await self._run_round(number, corrupt=corrupt, plain=plain):
                break
        await self.workload.stop()
        return await check_workload(self._cluster, self.workload, began_ms)

    async def _read_cluster_state(self) -> ClusterState:
        cluster_state = await self._cluster.read_cluster_state()
        if cluster_state is None:
            sys.exit("the DCS has no cluster state")
        return cluster_state

    async def _run_round(self, number: int, *, corrupt: bool, plain: bool) -> bool:
        """Run one round, and return True if the node rejoined."""
        before = await self._read_cluster_state()
        node = before.committed.leader.node
        agent = psutil.Process(self._agent_pid(node))
        if corrupt:
            agent.suspend()  # keep the agent from using the data directory before it is corrupted
        try:
            if not plain:
                await self._write_divergent_wal(node)
            began_s = time.monotonic()
            postgres = await asyncio.to_thread(open_process_group, find_postmaster(self._cluster.layout.data_dir(node)))
            if postgres is None:
                self.problems.append(f"round {number}: PostgreSQL is not running on primary {node}")
                return False
            postgres.kill()
            if corrupt:
                path = self._cluster.layout.data_dir(node) / CORRUPTED_FILE
                remove_durably(path)
                path.mkdir()
            serving_s = await self._wait_for_new_primary(before)
        finally:
            agent.resume()
        if serving_s is None or not await self._cluster.wait_until_healthy(self._options.timeout_s):
            self.problems.append(f"round {number}: not all nodes rejoined within {self._options.timeout_s:g} s")
            return False
        rejoined_s = time.monotonic()
        after = await self._read_cluster_state()
        method = find_rejoin_method(await self._cluster.events(), node, before.epoch + 1)
        if method != "clone" and (corrupt or (method == "start" and not plain)):
            self.problems.append(f"round {number}: {node} rejoined by {method}, so the injected fault had no effect")
        agents = {name: sample_usage(self._agent_pid(name)) for name in self._cluster.nodes}
        result = RejoinRound(
            number,
            node,
            after.epoch,
            corrupt,
            method,
            round((serving_s - began_s) * 1000),
            round((rejoined_s - began_s) * 1000),
            agents,
        )
        self.rounds.append(result)
        largest = max(agent.resident_bytes for agent in agents.values()) / 1e6
        self._console.print(
            f"  {number:3} {node} {method:6} serving after {result.serving_ms:6.0f} ms, "
            f"healthy after {result.rejoin_ms:6.0f} ms, agents up to {largest:.0f} MB"
        )
        return True

    async def _write_divergent_wal(self, node: str) -> None:
        """Suspend the WAL senders, so that the primary writes WAL that is neither replicated nor acknowledged."""
        postmaster = find_postmaster(self._cluster.layout.data_dir(node))
        if postmaster is None:
            sys.exit(f"PostgreSQL is not running on primary {node}")
        for child in psutil.Process(postmaster.pid).children():
            with suppress(psutil.NoSuchProcess):
                if "walsender" in " ".join(child.cmdline()):
                    child.suspend()
        await asyncio.sleep(DIVERGE_S)

    async def _wait_for_new_primary(self, before: ClusterState) -> float | None:
        deadline_s = time.monotonic() + self._options.timeout_s
        while time.monotonic() < deadline_s:
            now = await self._read_cluster_state()
            if now.phase is EpochPhase.SERVING and now.epoch > before.epoch:
                return time.monotonic()
            await asyncio.sleep(POLL_S)
        return None

    def _agent_pid(self, node: str) -> int:
        process = self._cluster.read_supervisor_state().processes[node].process
        if process is None:
            sys.exit(f"the agent of {node} is not running")
        return process.pid


def sample_usage(pid: int) -> AgentUsage:
    process = psutil.Process(pid)
    with process.oneshot():
        return AgentUsage(process.memory_info().rss, process.num_fds(), process.num_threads())


def check_growth(rounds: Sequence[RejoinRound]) -> list[str]:
    """Report agents whose resource usage grew significantly after the first quarter of the run."""
    settled = rounds[: max(1, len(rounds) // 4)]
    last = rounds[-1]
    problems = []
    for node, agent in last.agents.items():
        resident_bytes = max(r.agents[node].resident_bytes for r in settled)
        fds = max(r.agents[node].fds for r in settled)
        if agent.resident_bytes > MAX_MEMORY_GROWTH * resident_bytes:
            problems.append(f"the agent of {node} grew from {resident_bytes:,} to {agent.resident_bytes:,} bytes")
        if agent.fds > fds + MAX_FD_GROWTH:
            problems.append(f"the agent of {node} grew from {fds} to {agent.fds} file descriptors")
    return problems


async def read_row_versions(connection: psycopg.AsyncConnection) -> dict[tuple[str, str], object]:
    """Return, by schema and table, the number of rows and a digest of their locations, transactions and values."""
    cursor = await connection.execute("SELECT schemaname, tablename FROM pg_tables WHERE tableowner = current_user")
    digests: dict[tuple[str, str], object] = {}
    for schema, table in await cursor.fetchall():
        query = sql.SQL("SELECT count(*), sum(hashtextextended(ROW(ctid, xmin, t.*)::text, 0)) FROM {} t")
        cursor = await connection.execute(query.format(sql.Identifier(schema, table)))
        digests[schema, table] = await cursor.fetchone()
    return digests


async def check_consistency(cluster: LocalCluster, timeout_s: float) -> list[str]:
    """Report standbys whose rows differ from the primary's after ``timeout_s``. The workload must have stopped."""
    async with await psycopg.AsyncConnection.connect(cluster.write_dsn, autocommit=True) as primary:
        expected = await read_row_versions(primary)
    if not expected:
        return ["the primary has no table to compare"]
    problems = []
    for node in cluster.nodes:
        deadline = time.monotonic() + timeout_s
        async with await psycopg.AsyncConnection.connect(await cluster.reader_dsn(node), autocommit=True) as server:
            while await read_row_versions(server) != expected:
                if time.monotonic() > deadline:
                    problems.append(f"{node} differs from the primary")
                    break
                await asyncio.sleep(POLL_S)
    return problems


def build_summary(
    rounds: Sequence[RejoinRound], check_result: HistoryCheckResult, problems: Sequence[str]
) -> dict[str, object]:
    rejoin_times_ms = sorted(r.rejoin_ms for r in rounds)
    serving = sorted(r.serving_ms for r in rounds)
    agents = [agent for r in rounds for agent in r.agents.values()]
    return {
        "passed": not problems,
        "problems": list(problems),
        "rejoins": len(rounds),
        "methods": dict(Counter(r.method for r in rounds)),
        "serving_ms": {"median": statistics.median(serving), "longest": serving[-1]},
        "rejoin_ms": {"median": statistics.median(rejoin_times_ms), "longest": rejoin_times_ms[-1]},
        "writes": {
            "acknowledged": check_result.acknowledged,
            "errors": check_result.errors,
            "unknown": check_result.unknown,
            "lost": len(check_result.lost),
            "duplicated": len(check_result.duplicated),
            "altered": len(check_result.altered),
            "stale_reads": len(check_result.stale_reads),
        },
        "agents": {
            "resident_bytes_max": max(agent.resident_bytes for agent in agents),
            "resident_bytes": {n: [r.agents[n].resident_bytes for r in rounds] for n in rounds[0].agents},
            "fds": {n: [r.agents[n].fds for r in rounds] for n in rounds[0].agents},
        },
        "rounds": [asdict(r) for r in rounds],
    }


async def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=50, help="number of rejoins [50]")
    parser.add_argument("--minutes", type=float, default=0, help="start no round after this time; 0: no limit [0]")
    parser.add_argument("--rate", type=float, default=100.0, help="writes per second [100]")
    parser.add_argument("--plain-every", type=int, default=4, help="force no divergence in every Nth round [4]")
    parser.add_argument("--corrupt-every", type=int, default=10, help="fail pg_rewind every Nth round; 0: never [10]")
    parser.add_argument("--timeout-s", type=float, default=300.0, help="time allowed for a rejoin [300]")
    parser.add_argument("--output", type=Path, help="write the results to this file as JSON")
    options = parser.parse_args()
    console = Console(stderr=True)
    async with temporary_cluster(nodes=3, progress=lambda step: console.print(f"  {step}")) as cluster:
        await cluster.wait_until_healthy(options.timeout_s)
        run = RejoinBenchmark(cluster, options, console)
        try:
            check_result = await run.run()
            problems = run.problems
            if not run.rounds:
                sys.exit("no node rejoined: " + "; ".join(problems))
            for violation in (
                "lost",
                "duplicated",
                "altered",
                "false_errors",
                "unexpected_rows",
                "stale_reads",
                "split_brain_writes",
            ):
                if count := len(getattr(check_result, violation)):
                    problems.append(f"{violation}: {count}")
            problems += check_growth(run.rounds)
            if not run.problems:
                problems += await check_consistency(cluster, options.timeout_s)
        finally:
            await run.workload.close()
    results = build_summary(run.rounds, check_result, problems)
    if options.output is not None:
        options.output.write_text(json.dumps(results, indent=2) + "\n")
    brief = {key: value for key, value in results.items() if key not in ("rounds", "agents")}
    sys.stdout.write(json.dumps(brief, indent=2) + "\n")
    return 1 if problems else 0


if __name__ == "__main__":
    from holdfast.system.logging_setup import configure_quiet_logs

    configure_quiet_logs()
    sys.exit(asyncio.run(main()))
