"""Control of a load generator process from the drill."""

import asyncio
import json
import os
import sys
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager

from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.load.client_group import ClientGroup, GeneratorReport, StatementResult
from holdfast_lab.drill.overload.generator import READY

MAX_REPORT_BYTES = 1 << 28
REPORT_TIMEOUT_S = 30.0
MAX_CPU_FRACTION = 0.8
"""CPU usage above which the load generator, not the server, was the bottleneck."""


class GeneratorProcess:
    """Handle of a generator whose clients are connected."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process

    def start(self) -> None:
        """Start the load, which runs until the generator is killed."""
        self._write(b"start\n")

    async def read_results(self) -> Mapping[str, Sequence[StatementResult]]:
        """Return the results so far by group. Raises `FaultInjectionError` if the generator fails or is overloaded."""
        self._write(b"report\n")
        try:
            async with asyncio.timeout(REPORT_TIMEOUT_S):
                report = GeneratorReport.from_dict(json.loads(await self._read()))
        except TimeoutError:
            raise FaultInjectionError("the load generator did not report its results") from None
        if report.cpu_fraction > MAX_CPU_FRACTION:
            raise FaultInjectionError(
                f"the load generator used {report.cpu_fraction:.0%} of a CPU and was the bottleneck"
            )
        return report.results

    def _write(self, line: bytes) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(line)

    async def _read(self) -> bytes:
        assert self._process.stdout is not None
        line = await self._process.stdout.readline()
        if not line:
            raise FaultInjectionError("the load generator failed: see its error message above")
        return line


@asynccontextmanager
async def spawn_generator(
    dsn: str, groups: Sequence[ClientGroup], seed: int, *, idle_priority: bool = False
) -> AsyncIterator[GeneratorProcess]:
    """Provide a generator whose clients are connected, and kill it afterwards. Raises `FaultInjectionError`.

    With `idle_priority` it runs under SCHED_IDLE, as if its clients were on other machines. A nice value is not enough,
    because a waking process would still wait for the end of the generator's time slice.
    """
    command = (sys.executable, "-m", "holdfast_lab.drill.overload.generator")
    pipe = asyncio.subprocess.PIPE
    # The scheduler divides a CPU among sessions (sched(7)), so measured clients must not share one with the drill.
    process = await asyncio.create_subprocess_exec(
        *command, stdin=pipe, stdout=pipe, limit=MAX_REPORT_BYTES, start_new_session=not idle_priority
    )
    generator = GeneratorProcess(process)
    try:
        if idle_priority:
            os.sched_setscheduler(process.pid, os.SCHED_IDLE, os.sched_param(0))
        request = {"dsn": dsn, "seed": seed, "client_groups": [group.to_dict() for group in groups]}
        generator._write(json.dumps(request).encode() + b"\n")
        if (await generator._read()).decode().strip() != READY:
            raise FaultInjectionError("the load generator did not become ready")
        yield generator
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()
