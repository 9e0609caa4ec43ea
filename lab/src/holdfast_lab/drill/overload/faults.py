"""Faults that accompany an overload: memory exhaustion, CPU contention and schema changes."""

import asyncio
import itertools
import mmap
import sys
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

import psycopg

from holdfast.core.model.errors import HoldfastError
from holdfast.system.procfs import read_kernel_file
from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.overload.cpu_affinity import get_available_cpus
from holdfast_lab.drill.scenario import DrillAction, DrillContext, FaultTarget

OOM_KILLER_KEY: Final = "oom killer"
POLL_INTERVAL_S = 0.1
_POLLS_PER_SEARCH: Final = 10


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
        # Searching all processes at each poll would take a third of the CPU that the measured clients use.
        for poll in itertools.count():
            await asyncio.sleep(POLL_INTERVAL_S)
            if poll % _POLLS_PER_SEARCH == 0:
                postmasters = {node: context.host_cluster.postmaster(node) for node in context.cluster.nodes}
            for node, postmaster in postmasters.items():
                if postmaster is not None and _read_largest_child_mib(postmaster.pid) > self.max_mib:
                    try:
                        await context.cluster.kill_postgres(node)
                    except HoldfastError:  # already exited
                        continue
                    killed.append(node)
                    context.record_evidence(f"{node} ran out of memory: SIGKILL of all PostgreSQL processes")


def _read_largest_child_mib(pid: int) -> float:
    """Return the largest anonymous resident memory among a process's children (proc_pid_statm(5))."""
    pages = 0
    with suppress(OSError, ValueError):  # a process has exited
        for child in read_kernel_file(f"/proc/{pid}/task/{pid}/children").split():
            resident, shared = read_kernel_file(f"/proc/{int(child)}/statm").split()[1:3]
            pages = max(pages, int(resident) - int(shared))
    return pages * mmap.PAGESIZE / 2**20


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
