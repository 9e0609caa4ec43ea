"""The drill's side of a generator: start it, let it go, hear what came of it."""

from __future__ import annotations

import asyncio
import json
import os
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

from holdfast.drill.overload.client_group import ClientGroup, GeneratorReport
from holdfast.drill.overload.generator import READY
from holdfast.drill.scenario import FaultInjectionError

MAX_REPORT_BYTES = 1 << 28
REPORT_TIMEOUT_S = 30.0
"""A generator that says nothing for so long after its time is broken."""


class GeneratorProcess:
    """A generator whose clients are connected."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process
        self._duration_s = 0.0

    def start(self, duration_s: float) -> None:
        """Let the clients work for so long, from now on."""
        self._duration_s = duration_s
        self._write(f"{duration_s}\n".encode())

    async def read_report(self) -> GeneratorReport:
        """What became of it, when it is over; raises NotInjected if the generator broke."""
        try:
            async with asyncio.timeout(self._duration_s + REPORT_TIMEOUT_S):
                return GeneratorReport.from_dict(json.loads(await self._read()))
        except TimeoutError:
            raise FaultInjectionError("the load generator did not end") from None

    def _write(self, line: bytes) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(line)

    async def _read(self) -> bytes:
        assert self._process.stdout is not None
        line = await self._process.stdout.readline()
        if not line:
            raise FaultInjectionError("the load generator failed: its message is above")
        return line


@asynccontextmanager
async def spawn_generator(
    dsn: str, groups: Sequence[ClientGroup], seed: int, *, idle_priority: bool = False
) -> AsyncIterator[GeneratorProcess]:
    """A generator with these crowds, connected and waiting; it is gone after the block. Raises NotInjected.

    One that ``gives_way`` runs only while nobody else wants the processor (sched(7), SCHED_IDLE), since its clients
    would have machines of their own. To be nice is not enough: whoever wakes up would wait for the end of its slice.
    """
    command = (sys.executable, "-m", "holdfast.drill.overload.generator")
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(*command, stdin=pipe, stdout=pipe, limit=MAX_REPORT_BYTES)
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
