"""What happens beside the load: memory that runs out, a server that is slow after its start."""

from __future__ import annotations

import asyncio
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from holdfast.drill.overload.cpu_affinity import get_available_cpus
from holdfast.drill.scenario import DrillAction, DrillContext, FaultInjectionError
from holdfast.model.errors import HoldfastError
from holdfast.sandbox.processes import find_descendants

OOM_KILLER_KEY: Final = "warden"
POLL_INTERVAL_S = 0.05


@dataclass(frozen=True, slots=True)
class LimitMemory(DrillAction):
    """A backend that takes more memory costs the whole PostgreSQL, as in a control group with ``memory.oom.group``."""

    max_mib: int

    @property
    def description(self) -> str:
        """See `DrillAction`."""
        return f"whoever takes more than {self.max_mib} MiB ends the whole server"

    async def perform(self, context: DrillContext) -> None:
        """See `DrillAction`."""
        if OOM_KILLER_KEY in context.saved:
            return  # since the first half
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
                postmaster = context.namespace_cluster.postmaster(node)
                if postmaster is None:
                    continue
                if any(_read_anon_rss_mib(pid) > self.max_mib for pid in find_descendants(postmaster.pid)):
                    try:
                        await context.cluster.kill_postgres(node)
                    except HoldfastError:  # it has ended meanwhile
                        continue
                    killed.append(node)
                    context.record_evidence(f"{node} ran out of memory: SIGKILL of its whole PostgreSQL")


def _read_anon_rss_mib(pid: int) -> float:
    try:
        status = Path(f"/proc/{pid}/status").read_text()
    except OSError:
        return 0.0
    lines = [line for line in status.splitlines() if line.startswith("RssAnon:")]
    return int(lines[0].split()[1]) / 1024 if lines else 0.0


@dataclass(frozen=True, slots=True)
class ContendForCpu(DrillAction):
    """Others take most of the server's core for a while, as cold caches and recovery do after a start."""

    duration_s: float
    busy_processes: int = 4

    @property
    def description(self) -> str:
        """See `DrillAction`."""
        return f"the server has a part of its core only for {self.duration_s:g} s"

    async def perform(self, context: DrillContext) -> None:
        """See `DrillAction`."""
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
        """See `DrillAction`."""
        busy = context.saved["busy"]
        assert isinstance(busy, list)
        if not busy or any(process.returncode is not None for process in busy):
            raise FaultInjectionError("nothing takes the server's core")
        return f"{len(busy)} processes take turns with it on core {min(get_available_cpus())}"
