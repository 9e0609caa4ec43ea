"""Fifty rejoins in a row under load: is the lost primary always back, by itself, as a standby, and nothing lost?

    python bench/rejoins.py [--rounds 50] [--minutes M] [--rate 100] [--plain-every 4] [--spoil-every 10] [--output FILE]

Makes a cluster of its own. In each round every process of the primary is killed while clients write, and the next
round begins when all nodes stream again. The primary's walsenders stand still for a moment before, so that its log goes
beyond the fork and it must be rewound; in every fourth round they do not, and it may just start. In every tenth round
the old primary's directory is spoiled so that pg_rewind fails, and a clone must mend it. At
the end every row is compared with what its client was told, and all nodes with each other. Memory and file descriptors
of the agents are noted after each round. Exit status 1 if a node is not back within ``--patience-s``, if a row is lost,
doubled or altered, if a standby has not the primary's rows, or if an agent grows without bound.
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
from rich.console import Console

from holdfast.drill.checks.history_checker import HistoryCheckResult
from holdfast.drill.evaluator import check_workload
from holdfast.drill.load.workload import Workload
from holdfast.forensics.consistency.operations import DutyCycle, compare_standbys
from holdfast.model.cluster_state import ClusterState, EpochPhase
from holdfast.model.event import Event
from holdfast.sandbox.cluster import LocalCluster
from holdfast.sandbox.processes import find_postmaster, open_postgres_processes
from holdfast.sandbox.startup import temporary_cluster
from holdfast.system.files import remove_durably

CORRUPTED_FILE = "pg_ident.conf"
"""pg_rewind refuses a directory where the source has a file; the server needs it for nothing here."""
POLL_S = 0.02
DIVERGE_S = 0.2
"""For some statements of each writer; no voter holds the primary for lost so soon."""
MAX_MEMORY_GROWTH = 1.5
"""An agent whose memory at the end is this many times what it was after the first quarter, grows without bound."""
MAX_FD_GROWTH = 32


@dataclass(frozen=True, slots=True)
class AgentUsage:
    """One agent after a round. ``threads`` and ``fds`` are counts."""

    resident_bytes: int
    fds: int
    threads: int


@dataclass(frozen=True, slots=True)
class RejoinRound:
    """One rejoin. ``how`` the node came back: start, rewind or clone; a clone after a rewind that failed is a clone."""

    number: int
    node: str
    epoch: int
    corrupted: bool
    method: str
    serving_ms: float
    """From the kill until another epoch serves."""
    rejoin_ms: float
    """From the kill until every node streams."""
    agents: dict[str, AgentUsage]


def find_rejoin_method(events: Sequence[Event], node: str, epoch: int) -> str:
    """From the journal: what was done to the directory of a node since an epoch was opened against it."""
    began = max((n for n, e in enumerate(events) if e.kind == "epoch.opened" and e.epoch == epoch), default=0)
    kinds = [e.kind for e in events[began:] if e.source == node]
    return "clone" if "clone.done" in kinds else "rewind" if "rewind.done" in kinds else "start"


class RejoinBenchmark:
    """The rounds on one cluster."""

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
        """All rounds under load; then every row."""
        await self.workload.setup()
        await self.workload.start()
        began_ms = self.workload.now_ms()
        until_s = time.monotonic() + self._options.minutes * 60 if self._options.minutes else None
        for number in range(1, self._options.rounds + 1):
            if until_s is not None and time.monotonic() > until_s:
                break
            corrupt = self._options.spoil_every > 0 and number % self._options.spoil_every == 0
            plain = self._options.plain_every > 0 and number % self._options.plain_every == 0 and not corrupt
            if not await self._run_round(number, corrupt=corrupt, plain=plain):
                break
        await self.workload.stop()
        return await check_workload(self._cluster, self.workload, began_ms)

    async def _read_cluster_state(self) -> ClusterState:
        cluster_state = await self._cluster.read_cluster_state()
        if cluster_state is None:
            sys.exit("the store holds no register")
        return cluster_state

    async def _run_round(self, number: int, *, corrupt: bool, plain: bool) -> bool:
        """Whether the node came back."""
        before = await self._read_cluster_state()
        node = before.committed.leader.node
        agent = psutil.Process(self._agent_pid(node))
        if corrupt:
            agent.suspend()  # nothing is done to the directory before it is spoiled
        try:
            if not plain:
                await self._write_divergent_wal(node)
            began_s = time.monotonic()
            postgres = await asyncio.to_thread(open_postgres_processes, self._cluster.layout.data_dir(node))
            if postgres is None:
                self.problems.append(f"round {number}: {node} leads and does not run")
                return False
            postgres.kill()
            if corrupt:
                path = self._cluster.layout.data_dir(node) / CORRUPTED_FILE
                remove_durably(path)
                path.mkdir()
            serving_s = await self._wait_for_new_primary(before)
        finally:
            agent.resume()
        if serving_s is None or not await self._cluster.wait_until_healthy(self._options.patience_s):
            self.problems.append(f"round {number}: not every node was back within {self._options.patience_s:g} s")
            return False
        rejoined_s = time.monotonic()
        after = await self._read_cluster_state()
        method = find_rejoin_method(await self._cluster.events(), node, before.epoch + 1)
        if method != "clone" and (corrupt or (method == "start" and not plain)):
            self.problems.append(f"round {number}: {node} was back by a {method}: the fault was not what it should be")
        agents = {name: sample_usage(self._agent_pid(name)) for name in self._cluster.nodes}
        result = RejoinRound(
            number, node, after.epoch, corrupt, method,
            round((serving_s - began_s) * 1000), round((rejoined_s - began_s) * 1000), agents,
        )  # fmt: skip
        self.rounds.append(result)
        largest = max(agent.resident_bytes for agent in agents.values()) / 1e6
        self._console.print(
            f"  {number:3} {node} {method:6} serving after {result.serving_ms:6.0f} ms, whole after {result.rejoin_ms:6.0f} ms, "
            f"agents up to {largest:.0f} MB"
        )
        return True

    async def _write_divergent_wal(self, node: str) -> None:
        """Have log written that nobody else gets; nobody is told that it is committed."""
        postmaster = find_postmaster(self._cluster.layout.data_dir(node))
        if postmaster is None:
            sys.exit(f"{node} leads and does not run")
        for child in psutil.Process(postmaster.pid).children():
            with suppress(psutil.NoSuchProcess):
                if "walsender" in " ".join(child.cmdline()):
                    child.suspend()
        await asyncio.sleep(DIVERGE_S)

    async def _wait_for_new_primary(self, before: ClusterState) -> float | None:
        deadline_s = time.monotonic() + self._options.patience_s
        while time.monotonic() < deadline_s:
            now = await self._read_cluster_state()
            if now.phase is EpochPhase.SERVING and now.epoch > before.epoch:
                return time.monotonic()
            await asyncio.sleep(POLL_S)
        return None

    def _agent_pid(self, node: str) -> int:
        process = self._cluster.read_supervisor_state().processes[node].process
        if process is None:
            sys.exit(f"the agent of {node} does not run")
        return process.pid


def sample_usage(pid: int) -> AgentUsage:
    """What a process takes now."""
    process = psutil.Process(pid)
    with process.oneshot():
        return AgentUsage(process.memory_info().rss, process.num_fds(), process.num_threads())


def check_growth(rounds: Sequence[RejoinRound]) -> list[str]:
    """Agents that took more at the end than after the first quarter, by more than chance."""
    settled, last = rounds[: max(1, len(rounds) // 4)], rounds[-1]
    problems = []
    for node, agent in last.agents.items():
        resident_bytes = max(r.agents[node].resident_bytes for r in settled)
        fds = max(r.agents[node].fds for r in settled)
        if agent.resident_bytes > MAX_MEMORY_GROWTH * resident_bytes:
            problems.append(f"the agent of {node} grew from {resident_bytes:,} to {agent.resident_bytes:,} bytes")
        if agent.fds > fds + MAX_FD_GROWTH:
            problems.append(f"the agent of {node} grew from {fds} to {agent.fds} file descriptors")
    return problems


async def check_consistency(cluster: LocalCluster) -> list[str]:
    """Standbys that have not what the primary has."""
    results = await compare_standbys(
        cluster, (), (), DutyCycle(1.0), check_indexes=False, progress=lambda progress: None
    )
    return [f"{result.node} has not the rows of {result.primary}" for result in results if not result.is_consistent]


def build_summary(
    rounds: Sequence[RejoinRound], check_result: HistoryCheckResult, problems: Sequence[str]
) -> dict[str, object]:
    """The figures, as JSON prints them."""
    rejoin_times_ms = sorted(r.rejoin_ms for r in rounds)
    serving = sorted(r.serving_ms for r in rounds)
    agents = [agent for r in rounds for agent in r.agents.values()]
    return {
        "passed": not problems,
        "problems": list(problems),
        "rejoins": len(rounds),
        "how": dict(Counter(r.method for r in rounds)),
        "serving_ms": {"median": statistics.median(serving), "longest": serving[-1]},
        "back_ms": {"median": statistics.median(rejoin_times_ms), "longest": rejoin_times_ms[-1]},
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
    """Returns the exit status."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=50, help="rejoins in a row [50]")
    parser.add_argument("--minutes", type=float, default=0, help="begin with no more of them then; 0: with all [0]")
    parser.add_argument("--rate", type=float, default=100.0, help="writes a second [100]")
    parser.add_argument("--plain-every", type=int, default=4, help="kill without log of its own so often [4]")
    parser.add_argument("--spoil-every", type=int, default=10, help="make pg_rewind fail so often; 0: never [10]")
    parser.add_argument("--patience-s", type=float, default=300.0, help="for a node to be back [300]")
    parser.add_argument("--output", type=Path, help="write every round there")
    options = parser.parse_args()
    console = Console(stderr=True)
    async with temporary_cluster(nodes=3, progress=lambda step: console.print(f"  {step}")) as cluster:
        await cluster.wait_until_healthy(options.patience_s)
        run = RejoinBenchmark(cluster, options, console)
        try:
            check_result = await run.run()
            problems = run.problems
            if not run.rounds:
                sys.exit("no node came back: " + "; ".join(problems))
            for violation in (
                "lost",
                "duplicated",
                "altered",
                "false_errors",
                "strangers",
                "stale_reads",
                "split_brain_writes",
            ):
                if count := len(getattr(check_result, violation)):
                    problems.append(f"{violation}: {count}")
            problems += check_growth(run.rounds)
            if not run.problems:
                problems += await check_consistency(cluster)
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
