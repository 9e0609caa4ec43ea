"""The connection to a process that runs `holdfast.features.console.collector`, for a witness and for the hourly checks."""

from __future__ import annotations

import asyncio
import contextlib
import json
import sys
from typing import Final, Protocol

import structlog

from holdfast.core.config.settings import NodeSettings, WitnessSettings
from holdfast.core.config.timeouts import (
    CONSOLE_IDLE_S,
)
from holdfast.core.model.topology import ClusterTopology
from holdfast.system.priority import apply_priority
from holdfast.system.tasks import cancel_and_wait

log = structlog.get_logger(__name__)

MAX_RESULT_BYTES: Final = 8 * 1024**2

Result = tuple[bool, bytes]
"""True and the data, or False and an error message; both as JSON."""


class SectionSource(Protocol):
    """A collector in this process or in another. `Collector` describes the methods."""

    pending: dict[str, asyncio.Future[Result]]

    def request(self, key: str, topology: ClusterTopology) -> asyncio.Future[Result]: ...

    async def close(self) -> None: ...


def encode_client_settings(settings: NodeSettings | WitnessSettings) -> bytes:
    """Return, as JSON, the `ClientSettings` with which a voter reaches its own cluster."""
    client = settings.model_dump(mode="json", include={"cluster", "dcs", "tls"}, exclude_unset=True)
    client["api"] = {"token_file": str(settings.api.token_file)}
    return json.dumps(client).encode()


class Collector:
    """The child process, which is started by a request and ended after ``idle_s`` without a result."""

    def __init__(self, settings: NodeSettings | WitnessSettings, idle_s: float = CONSOLE_IDLE_S) -> None:
        self._idle_s = idle_s
        self._settings = settings
        self.pending: dict[str, asyncio.Future[Result]] = {}
        self._requests: asyncio.Queue[bytes] | None = None
        self._tasks: set[asyncio.Task[None]] = set()

    def request(self, key: str, topology: ClusterTopology) -> asyncio.Future[Result]:
        """Ask for the section ``key``, unless that is already being collected. Do not cancel the future."""
        if self._requests is None:
            self._requests = asyncio.Queue()
            self._tasks.add(task := asyncio.create_task(self._run(self._requests)))
            task.add_done_callback(self._tasks.discard)
        if key not in self.pending:
            self.pending[key] = asyncio.get_running_loop().create_future()
            self._requests.put_nowait(b"%s %s\n" % (key.encode(), topology.to_json()))
        return self.pending[key]

    async def close(self) -> None:
        """End the process. A later request starts another."""
        await cancel_and_wait(*self._tasks)

    async def _run(self, requests: asyncio.Queue[bytes]) -> None:
        process = writer = None
        try:
            process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-P", "-m", "holdfast.features.console.collector"),
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                limit=MAX_RESULT_BYTES,
                start_new_session=True,
            )
            apply_priority(process.pid)
            assert process.stdout is not None
            writer = asyncio.create_task(self._write(process, requests))
            while True:
                async with asyncio.timeout(self._idle_s):
                    key, status, value = (await process.stdout.readuntil()).split(b" ", 2)
                self.pending.pop(key.decode()).set_result((status == b"ok", value))
        except (OSError, EOFError, asyncio.LimitOverrunError) as error:  # TimeoutError is an OSError
            if self.pending:
                log.warning("console.collector_failed", error=str(error) or type(error).__name__)
        finally:
            for future in self.pending.values():
                future.set_result((False, b'"the collector process has ended: see the agent\'s log"'))
            self._requests = None
            self.pending = {}
            if process is not None and writer is not None:
                writer.cancel()
                with contextlib.suppress(ProcessLookupError):
                    process.kill()
                await process.communicate()

    async def _write(self, process: asyncio.subprocess.Process, requests: asyncio.Queue[bytes]) -> None:
        assert process.stdin is not None
        process.stdin.write(encode_client_settings(self._settings) + b"\n")
        while True:
            process.stdin.write(await requests.get())  # the callers limit their pending requests
