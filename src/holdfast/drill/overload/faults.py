"""Faults that accompany an overload: memory exhaustion, CPU contention and schema changes."""

from __future__ import annotations

import asyncio
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import psycopg

from holdfast.drill.errors import FaultInjectionError
from holdfast.drill.overload.cpu_affinity import get_available_cpus
from holdfast.drill.scenario import DrillAction, DrillContext, FaultTarget
from holdfast.model.errors import HoldfastError
from holdfast.sandbox.processes import find_descendants

OOM_KILLER_KEY: Final = "oom killer"
POLL_INTERVAL_S = 0.05


@dataclass(frozen=True, slots=True)
class ChangeSchema(DrillAction):
    """Statement that an administrator runs directly on the primary. It may contain the placeholder ``{shop}``."""

    statement: str

    @property
    def description(self) -> str:
        return self.statement

    async def perform(self, context: DrillContext) -> None:
        dsn = await context.cluster.direct_dsn(await context.resolve_node(FaultTarget.LEADER))
        async with await psycopg.AsyncConnection.connect(dsn, autocommit=True) as connection:
            await connection.execute(self.statement.replace("{shop}", context.workload.schema).encode())


@dataclass(frozen=True, slots=True)
class LimitMemory(DrillAction):
    """Emulated cgroup with ``memory.oom.group``: PostgreSQL is killed entirely if one backend exceeds the limit."""

    max_mib: int

    @property
    def description(self) -> str:
        return f"SIGKILL of PostgreSQL when a backend uses more than {self.max_mib} MiB"

    async def perform(self, context: DrillContext) -> None:
        if OOM_KILLER_KEY in context.saved:
            return  # started by the first trial
        killed: list[str] = []
        task = asyncio.create_task(self._watch(context, killed))
        context.save(OOM_KILLER_KEY, killed)

        async def stop() -> None:
            task.cancel()
            await asyncio.wait([task])

        context.cleanups.append(stop)

    async def _watch(self, context: DrillContext, killed: list[str]) -> None:
        while True:
            await asyncio.sleep(POLL_INTERVAL_S)
            for node in context.cluster.nodes:
                postmaster = context.host_cluster.postmaster(node)
                if postmaster is None:
                    continue
                if any(_read_anon_rss_mib(pid) > self.max_mib for pid in find_descendants(postmaster.pid)):
                    try:
                        await context.cluster.kill_postgres(node)
                    except HoldfastError:  # already exited
                        continue
                    killed.append(node)
                    context.record_evidence(f"{node} ran out of memory: SIGKILL of all PostgreSQL processes")


def _read_anon_rss_mib(pid: int) -> float:
    try:
        status = Path(f"/proc/{pid}/status").read_text()
    except OSError:
        return 0.0
    lines = [line for line in status.splitlines() if line.startswith("RssAnon:")]
    return int(lines[0].split()[1]) / 1024 if lines else 0.0


@dataclass(frozen=True, slots=True)
class ContendForCpu(DrillAction):
    """Busy processes on the server's CPU, which emulate the slowness of cold caches after a promotion."""

    duration_s: float
    busy_processes: int = 4

    @property
    def description(self) -> str:
        return f"contention for the server's CPU for {self.duration_s:g} s"

    async def perform(self, context: DrillContext) -> None:
        core = min(get_available_cpus())
        code = f"import os, time\nos.sched_setaffinity(0, [{core}])\nend = time.time() + {self.duration_s}\n"
        code += "while time.time() < end: pass\n"
        busy = [await asyncio.create_subprocess_exec(sys.executable, "-c", code) for _ in range(self.busy_processes)]

        async def stop() -> None:
            for process in busy:
                if process.returncode is None:
                    process.kill()
                await process.wait()

        context.cleanups.append(stop)
        context.save("busy", busy)

    async def verify(self, context: DrillContext) -> str:
        busy = context.saved["busy"]
        assert isinstance(busy, list)
        if not busy or any(process.returncode is not None for process in busy):
            raise FaultInjectionError("the busy processes are not running")
        return f"{len(busy)} processes compete with the server on CPU {min(get_available_cpus())}"
