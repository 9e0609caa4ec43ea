"""Soak test in network namespaces that looks for false failovers, lost writes and resource leaks.

    python bench/soak.py --minutes 60                        # random faults, seed 1
    python bench/soak.py --minutes 60 --no-faults            # CPU load, network jitter and pauses only
    python bench/soak.py --minutes 5 --only host-loss --only agent-crash --output soak.json
    python bench/soak.py --minutes 60 --statements 24000000  # also check for misrouted responses

With --statements, the proxies use transaction pooling, response_check.py verifies every response, and proxy memory must
not grow by more than 5 % after the first quarter of the run.

With --no-faults, every failover counts as false: a slow machine or network alone must not change the primary. The delay
between two hosts varies from 0 to --jitter-ms, all processes of one host are paused for --pause-ms every few seconds,
and --burners busy loops load the CPUs.

Exits with status 0 only if there was no lost or duplicated write, stale read, split brain, false failover or leak.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import os
import random
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

from holdfast.core.config.settings import PoolMode
from holdfast.core.model.errors import DcsUnavailableError, HoldfastError
from holdfast_lab.drill.catalogue import CATALOGUE
from holdfast_lab.drill.checks.history_checker import HistoryCheckResult
from holdfast_lab.drill.evaluator import check_workload
from holdfast_lab.drill.hosts import namespaces
from holdfast_lab.drill.hosts.cluster import WRITE_PORT, HostCluster, host_cluster
from holdfast_lab.drill.load.workload import Workload
from holdfast_lab.drill.overload.drills import OVERLOAD_DRILLS
from holdfast_lab.drill.scenario import Drill, DrillContext

RESPONSE_CHECK = Path(__file__).with_name("response_check.py")
EXCLUDED_DRILLS = frozenset(
    {
        "host-reboot",
        "snapshot-rollback",
        "dcs-restored",
        "disk-full",
        "disk-full-everywhere",
        "storage-stall",
        "asynchronous-crash",
    }
)
"""Drills that stop the proxies, need a specially configured cluster, or need operator action afterwards."""
SOAK_DRILLS = sorted({*CATALOGUE} - EXCLUDED_DRILLS - {drill.name for drill in OVERLOAD_DRILLS})
SAMPLE_INTERVAL_S = 10.0
EPOCH_POLL_INTERVAL_S = 0.5
MAX_MEMORY_GROWTH = 1.5
"""Largest permitted ratio of a process's final memory to its peak in the first quarter of the run."""
MIN_GROWTH_KB = 65_536
MAX_FD_GROWTH = 64
RATE_MARGIN = 1.06
"""Factor on the statement rate that compensates for periods without a primary."""
MAX_PROXY_MEMORY_GROWTH = 1.05
"""Stricter limit for proxies with ``--statements``, which exercises every query mode from the start."""


@dataclass
class ProcessUsage:
    """Memory and file descriptors of one process. ``settled`` is the peak in the first quarter of the run."""

    first_kb: int = 0
    max_kb: int = 0
    last_kb: int = 0
    first_fds: int = 0
    max_fds: int = 0
    last_fds: int = 0
    settled_kb: int = 0
    settled_fds: int = 0
    samples: int = 0


@dataclass
class SoakResults:
    """Findings accumulated during the run."""

    rounds: list[dict[str, Any]] = field(default_factory=list)
    failovers: int = 0
    false_failovers: list[str] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    processes: dict[str, ProcessUsage] = field(default_factory=dict)
    pauses: int = 0
    nonce_stats: dict[str, Any] = field(default_factory=dict)
    """Latest statistics from `response_check.py`."""


def parse_args() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=60.0, help="duration [60]")
    parser.add_argument("--seed", type=int, default=1, help="seed for faults, pauses and load [1]")
    parser.add_argument("--rate", type=float, default=100.0, help="writes per second [100]")
    parser.add_argument("--statements", type=int, default=0, help="total statements for response_check.py [0]")
    parser.add_argument("--output", type=Path, help="write the results to this file as JSON")
    parser.add_argument("--only", action="append", choices=SOAK_DRILLS, help="run only these drills")
    parser.add_argument("--no-faults", action="store_true", help="slow the hosts and network; inject no fault")
    parser.add_argument("--jitter-ms", type=float, default=200.0, help="with --no-faults: delay between hosts [200]")
    parser.add_argument("--pause-ms", type=float, default=500.0, help="with --no-faults: length of a pause [500]")
    parser.add_argument("--pause-every-s", type=float, default=10.0, help="with --no-faults: pause interval [10]")
    parser.add_argument("--burners", type=int, default=os.cpu_count() or 1, help="with --no-faults: busy loops [CPUs]")
    return parser.parse_args()


class Soak:
    """Driver of the load, the faults and the resource sampling."""

    def __init__(self, cluster: HostCluster, options: argparse.Namespace) -> None:
        self._cluster = cluster
        self._options = options
        self._rng = random.Random(options.seed)
        self._deadline = time.monotonic() + options.minutes * 60
        self._epoch = 0
        self._may_fail_over = False
        self.results = SoakResults()
        self.workload = Workload(
            cluster.write_dsns,
            cluster.read_dsn,
            run_id=f"soak_{options.seed}",
            idle=20,
            primary_readers=2,
            long_writers=2,
            seed=options.seed,
            rate_per_s=options.rate,
        )

    async def run(self) -> HistoryCheckResult:
        """Run the load and the faults or pauses, then verify the written rows."""
        if not await self._cluster.wait_until_healthy(120):
            raise HoldfastError("the cluster was not healthy within 120 s of its start")
        self._epoch = (await self._read_epoch()) or 0
        await self.workload.setup()
        await self.workload.start()
        print_status(f"the cluster is healthy and the load has started; epoch {self._epoch}")
        if self._cluster.link_delay is not None:
            self._cluster.link_delay.set_jitter(self._options.jitter_ms / 2)  # a frame crosses two links
        began_ms = self.workload.now_ms()
        busy = contextlib.ExitStack()
        busy.enter_context(busy_cores(self._options.burners if self._options.no_faults else 0))
        monitor_tasks = [asyncio.create_task(self._watch_epoch()), asyncio.create_task(self._sample())]
        try:
            async with self._run_nonce_clients():
                await (self._pause_hosts() if self._options.no_faults else self._inject_faults())
        finally:
            for task in monitor_tasks:
                task.cancel()
            await asyncio.gather(*monitor_tasks, return_exceptions=True)
            busy.close()
        if not await self._cluster.wait_until_healthy(120):
            self.results.problems.append("the cluster was not healthy within 120 s of the end")
        await self.workload.stop()
        return await self._evaluate(began_ms)

    async def _read_epoch(self) -> int | None:
        try:
            cluster_state = await self._cluster.read_cluster_state()
        except DcsUnavailableError:
            return None
        return cluster_state.epoch if cluster_state is not None else None

    async def _watch_epoch(self) -> None:
        while True:
            epoch = await self._read_epoch()
            if epoch is not None and epoch > self._epoch:
                self.results.failovers += 1
                if not self._may_fail_over:
                    events = await self._cluster.events()
                    reason = next(
                        (e.detail.get("reason") for e in events if e.epoch == epoch and "opened" in e.kind), "?"
                    )
                    self.results.false_failovers.append(f"{time.strftime('%H:%M:%S')} epoch {epoch}: {reason}")
                    print_status(f"FALSE FAILOVER to epoch {epoch}: {reason}")
                self._epoch = epoch
            await asyncio.sleep(EPOCH_POLL_INTERVAL_S)

    @contextlib.asynccontextmanager
    async def _run_nonce_clients(self) -> AsyncIterator[None]:
        """Run `response_check.py` for the duration of the block."""
        if not self._options.statements:
            yield
            return
        rate = RATE_MARGIN * self._options.statements / (self._options.minutes * 60)
        address_args = [f"--proxy={self._cluster.hosts[name].address}:{WRITE_PORT}" for name in self._cluster.proxies]
        process = await asyncio.create_subprocess_exec(
            sys.executable,
            str(RESPONSE_CHECK),
            *address_args,
            f"--rate={rate}",
            f"--ca-file={self._cluster.directory}/operator/ca.crt",
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        assert process.stdin is not None
        process.stdin.write(self._cluster.app_password.encode() + b"\n")
        reader_task = asyncio.create_task(self._read_nonce_stats(process))
        try:
            yield
        finally:
            with contextlib.suppress(ProcessLookupError):
                process.terminate()
            await reader_task
            await process.wait()
            self._print_nonce_stats()

    def _print_nonce_stats(self) -> None:
        """Print the statistics at once, so that a later failure does not lose them."""
        if nonce_stats := self.results.nonce_stats:
            error_summary = ", ".join(f"{count} × {kind}" for kind, count in nonce_stats["errors"].items()) or "none"
            print_status(
                f"{nonce_stats['statements']:,} statements answered, {len(nonce_stats['mismatches'])} misrouted; "
                f"errors: {error_summary}; longest wait {nonce_stats['longest_ms']:,.0f} ms"
            )

    async def _read_nonce_stats(self, process: asyncio.subprocess.Process) -> None:
        assert process.stdout is not None
        async for line in process.stdout:
            self.results.nonce_stats = json.loads(line)

    async def _pause_hosts(self) -> None:
        printed_at = 0.0
        while (now := time.monotonic()) < self._deadline:
            if now - printed_at > 60:
                printed_at = now
                c = self.workload.counters()
                print_status(
                    f"{(self._deadline - now) / 60:.0f} min left: {c.acknowledged} writes, "
                    f"{c.errors + c.unknown} errors, {self.results.pauses} pauses, "
                    f"{len(self.results.false_failovers)} false failovers"
                )
            await asyncio.sleep(self._rng.uniform(0.5, 1.5) * self._options.pause_every_s)
            if self._options.pause_ms <= 0:
                continue
            name = self._rng.choice(list(self._cluster.hosts))
            frozen = await asyncio.to_thread(self._cluster.hosts[name].freeze)
            try:
                await asyncio.sleep(self._options.pause_ms / 1000)
            finally:
                frozen.thaw()
            self.results.pauses += 1

    async def _inject_faults(self) -> None:
        names = self._options.only or SOAK_DRILLS
        while time.monotonic() < self._deadline:
            if not await self._cluster.wait_until_healthy(180):
                self.results.problems.append("the cluster was not healthy within 180 s of a fault")
                return
            await asyncio.sleep(self._rng.uniform(2, 10))
            await self._run_drill(CATALOGUE[self._rng.choice(names)])

    async def _run_drill(self, drill: Drill) -> None:
        cluster_state = await self._cluster.read_cluster_state()
        if cluster_state is None:
            raise HoldfastError("the DCS has no cluster state")
        leader = cluster_state.committed.leader.node
        others = [node for node in self._cluster.nodes if node != leader]
        self._rng.shuffle(others)
        evidence: list[str] = []
        context = DrillContext(
            self._cluster,
            self.workload,
            leader,
            tuple(others),
            cluster_state.epoch,
            self.workload.now_ms,
            evidence.append,
            self.results.problems.append,
        )
        began_ms = self.workload.now_ms()
        self._may_fail_over = drill.expect.failover is not False
        outcome = "done"
        try:
            for step in (*drill.prepare, *drill.steps):
                await asyncio.sleep(step.delay_s)
                await step.action.perform(context)
                await step.action.verify(context)
            await asyncio.sleep(drill.observe_s)
            for step in drill.repair:
                await asyncio.sleep(step.delay_s)
                await step.action.perform(context)
        except HoldfastError as error:  # a drill that cannot run does not end the soak test
            outcome = f"not run: {error}"
        finally:
            while context.cleanups:
                await context.cleanups.pop()()
        if not await self._cluster.wait_until_healthy(180):
            self.results.problems.append(f"{drill.name}: the cluster was not healthy within 180 s")
        lasted_s = (self.workload.now_ms() - began_ms) / 1000
        self._epoch = await self._read_epoch() or self._epoch
        self._may_fail_over = False
        self.results.rounds.append({"drill": drill.name, "outcome": outcome, "lasted_s": round(lasted_s, 1)})
        left_min = max(0.0, self._deadline - time.monotonic()) / 60
        nonce_stats = f"; {self.results.nonce_stats['statements']:,} statements" if self.results.nonce_stats else ""
        print_status(f"{drill.name:34} {outcome} ({lasted_s:.0f} s; {left_min:.0f} min left{nonce_stats})")

    async def _sample(self) -> None:
        while True:
            for name, memory_kb, fds in await asyncio.to_thread(lambda: list(self._processes())):
                usage = self.results.processes.setdefault(name, ProcessUsage(first_kb=memory_kb, first_fds=fds))
                usage.samples += 1
                usage.last_kb = memory_kb
                usage.last_fds = fds
                usage.max_kb = max(usage.max_kb, memory_kb)
                usage.max_fds = max(usage.max_fds, fds)
                if time.monotonic() < self._deadline - self._options.minutes * 45:
                    usage.settled_kb = usage.max_kb
                    usage.settled_fds = usage.max_fds
            await asyncio.sleep(SAMPLE_INTERVAL_S)

    def _processes(self) -> Iterator[tuple[str, int, int]]:
        cluster = self._cluster
        processes = {f"postmaster {node}": cluster.postmaster(node) for node in cluster.nodes}
        processes |= {f"agent {node}": cluster.agent(node) for node in cluster.nodes}
        processes |= {f"etcd {node}": cluster.dcs_member(node) for node in cluster.nodes}
        processes |= {f"proxy {name}": cluster.proxy(name) for name in cluster.proxies}
        for name, process in processes.items():
            with contextlib.suppress(OSError):
                if process is not None:
                    status = Path(f"/proc/{process.pid}/status").read_text()
                    memory = next(line for line in status.splitlines() if line.startswith("VmRSS"))
                    # A restarted process continues the record of its predecessor.
                    yield name, int(memory.split()[1]), len(os.listdir(f"/proc/{process.pid}/fd"))

    async def _evaluate(self, began_ms: float) -> HistoryCheckResult:
        check_result = await check_workload(self._cluster, self.workload, began_ms)
        problems = self.results.problems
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
        if self._options.statements:
            problems += self._check_nonce_stats()
        for name, usage in self.results.processes.items():
            max_kb = max(MAX_MEMORY_GROWTH * usage.settled_kb, MIN_GROWTH_KB)
            if self._options.statements and name.startswith("proxy "):
                max_kb = MAX_PROXY_MEMORY_GROWTH * usage.settled_kb
            if usage.settled_kb and usage.last_kb > max_kb:
                problems.append(f"{name} grew from {usage.settled_kb} kB to {usage.last_kb} kB")
            if usage.settled_fds and usage.last_fds > usage.settled_fds + MAX_FD_GROWTH:
                problems.append(f"{name} grew from {usage.settled_fds} to {usage.last_fds} file descriptors")
        return check_result

    def _check_nonce_stats(self) -> list[str]:
        nonce_stats = self.results.nonce_stats
        if not nonce_stats:
            return ["response_check.py reported no statistics"]
        problems = [f"misrouted response: {mismatch}" for mismatch in nonce_stats["mismatches"]]
        if nonce_stats["stuck"]:
            problems.append(f"a client received no response for a minute ({nonce_stats['stuck']} times)")
        if nonce_stats["statements"] < self._options.statements:
            problems.append(
                f"only {nonce_stats['statements']:,} of {self._options.statements:,} statements were answered"
            )
        return problems


def print_status(message: str) -> None:
    sys.stdout.write(f"{time.strftime('%H:%M:%S')}  {message}\n")
    sys.stdout.flush()


@contextmanager
def busy_cores(count: int) -> Iterator[None]:
    """Run ``count`` busy loops for the duration of the block."""
    burners = [subprocess.Popen([sys.executable, "-c", "while True: pass"]) for _ in range(count)]
    try:
        yield
    finally:
        for burner in burners:
            burner.kill()
            burner.wait()


def print_summary(results: SoakResults, check_result: HistoryCheckResult, *, passed: bool) -> None:
    print_status(
        f"{'PASSED' if passed else 'FAILED'}: {check_result.acknowledged} writes acknowledged, "
        f"{len(check_result.lost)} lost, {len(check_result.stale_reads)} stale reads, {len(results.rounds)} faults, "
        f"{results.failovers} failovers, {len(results.false_failovers)} of them false"
    )
    for problem in results.problems:
        print_status(f"problem: {problem}")


async def run_soak(options: argparse.Namespace) -> int:
    has_jitter = options.no_faults and options.jitter_ms > 0
    began = time.strftime("%Y-%m-%dT%H:%M:%S")
    pooling: PoolMode = "transaction" if options.statements else "session"
    # The proxies must run for the whole time, so that a growth of their memory shows.
    async with host_cluster(
        separate_proxies=True, progress=print_status, with_link_delay=has_jitter, pooling=pooling
    ) as cluster:
        run = Soak(cluster, options)
        try:
            check_result = await run.run()
        finally:
            await run.workload.close()
        settings = cluster.settings_hash
    results = run.results
    result = {
        "began": began,
        "minutes": options.minutes,
        "seed": options.seed,
        "faults": not options.no_faults,
        "conditions": {
            "jitter_ms": options.jitter_ms,
            "pause_ms": options.pause_ms,
            "pauses": results.pauses,
            "burners": options.burners,
        }
        if options.no_faults
        else None,
        "settings": settings,
        "passed": not results.problems and not results.false_failovers,
        "problems": results.problems,
        "failovers": results.failovers,
        "false_failovers": results.false_failovers,
        "writes": {
            "acknowledged": check_result.acknowledged,
            "errors": check_result.errors,
            "unknown": check_result.unknown,
            "lost": len(check_result.lost),
            "duplicated": len(check_result.duplicated),
            "lost_async": len(check_result.lost_async),
        },
        "response_check": results.nonce_stats or None,
        "stale_reads": len(check_result.stale_reads),
        "primary_reads": len(run.workload.history.primary_reads),
        "longest_stall_ms": round(check_result.rto_ms, 1),
        "availability": round(check_result.availability, 6),
        "rounds": results.rounds,
        "processes": {name: asdict(usage) for name, usage in sorted(results.processes.items())},
    }
    text = json.dumps(result, indent=2) + "\n"
    if options.output is not None:
        options.output.write_text(text)
    else:
        sys.stdout.write(text)
    print_summary(results, check_result, passed=bool(result["passed"]))
    return 0 if result["passed"] else 1


def main() -> int:
    options = parse_args()
    namespaces.enter_namespace([sys.executable, *sys.argv])
    from holdfast.system.logging_setup import configure_quiet_logs

    configure_quiet_logs()
    return asyncio.run(run_soak(options))


if __name__ == "__main__":
    sys.exit(main())
