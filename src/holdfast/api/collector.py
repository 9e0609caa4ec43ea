"""Collectors, which run the commands' operations for an agent or a witness, outside the process of its HA loop.

The web console and the scheduled checks use them. Each operation that can be requested is a `Section`.

The background process uses `LocalCollector`, and `Collector` starts a program. The first line of that program's input
holds the `ClientSettings`. Each further line is ``KEY TOPOLOGY``, and is answered, in any order, by ``KEY ok DATA`` or
``KEY error MESSAGE``. All values are JSON. The program exits at the end of its input.
"""

import asyncio
import contextlib
import copy
import json
import sys
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Final, Protocol

import structlog

from holdfast.api.client import ClusterClient
from holdfast.core.config.settings import ClientSettings, NodeSettings, WitnessSettings
from holdfast.core.config.timeouts import COLLECTOR_SECTION_TIMEOUT_S, STATUS_WAIT_S
from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.topology import ClusterTopology
from holdfast.system.logging_setup import configure_quiet_logs
from holdfast.system.priority import apply_priority
from holdfast.system.resolver import ResolvingLoop
from holdfast.system.tasks import cancel_and_wait
from holdfast.system.waiting import Wait

log = structlog.get_logger(__name__)

COLLECTOR_IDLE_S = 90.0
"""Time without a result after which a collector is ended. A console in a background tab polls once a minute."""


MAX_RESULT_BYTES: Final = 8 * 1024**2

Result = tuple[bool, bytes]
"""True and the data, or False and an error message; both as JSON."""


@dataclass(frozen=True, slots=True)
class Section:
    """A result that can be collected. ``read`` receives a `ClusterClient`, and the numbers in a key ``NAME/1/2``."""

    read: Callable[..., Awaitable[object]]
    timeout_s: float = COLLECTOR_SECTION_TIMEOUT_S
    waits_for_slow_sources: bool = False
    """True if a slow agent or proxy delays nothing that a viewer sees."""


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
    """A process that runs ``module``. It is started by a request and ended after ``idle_s`` without a result."""

    def __init__(self, settings: NodeSettings | WitnessSettings, module: str, idle_s: float = COLLECTOR_IDLE_S) -> None:
        self._module = module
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
                *(sys.executable, "-P", "-m", self._module),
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


async def _answer(
    sections: Mapping[str, Section], cluster: ClusterClient, key: str, deliver: Callable[[str, str, str], None]
) -> None:
    """Deliver the answer. An unexpected exception is answered too, and asyncio then logs it."""
    name, *arguments = key.split("/")
    section = sections[name]
    timeout_s = section.timeout_s
    if not section.waits_for_slow_sources:
        cluster.wait_limit_s = STATUS_WAIT_S
    status = "error"
    value = json.dumps("an internal error occurred: see the agent's log")
    try:
        async with Wait(timeout_s):
            data = await section.read(cluster, *map(int, arguments))
        value = json.dumps(data, allow_nan=False)
        status = "ok"
    except (HoldfastError, TimeoutError) as error:
        value = json.dumps(str(error) or f"timed out after {timeout_s:g} s")
    finally:
        deliver(key, status, value)


def _select_members(shared: ClusterClient, topology: ClusterTopology) -> ClusterClient:
    """Return a client with the connections of ``shared``, whose members do not change during an operation."""
    shared.dcs(), shared.http()  # opened now, so that the copies share them
    cluster = copy.copy(shared)
    cluster.topology = topology
    return cluster


class LocalCollector:
    """A `SectionSource` that works in the calling process, which must not be one with an HA loop."""

    def __init__(self, settings: NodeSettings, sections: Mapping[str, Section]) -> None:
        self._sections = sections
        self._settings = settings
        self._shared: ClusterClient | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self.pending: dict[str, asyncio.Future[Result]] = {}

    def request(self, key: str, topology: ClusterTopology) -> asyncio.Future[Result]:
        if key not in self.pending:
            self.pending[key] = asyncio.get_running_loop().create_future()
            self._tasks.add(task := asyncio.create_task(self._collect(key, topology)))
            task.add_done_callback(self._tasks.discard)
        return self.pending[key]

    async def _collect(self, key: str, topology: ClusterTopology) -> None:
        try:
            if self._shared is None:
                self._shared = ClusterClient(ClientSettings.model_validate_json(encode_client_settings(self._settings)))
            cluster = _select_members(self._shared, topology)
        except (HoldfastError, ValueError) as error:  # for example, a certificate is being replaced
            self._deliver(key, "error", json.dumps(str(error)))
        else:
            await _answer(self._sections, cluster, key, self._deliver)

    def _deliver(self, key: str, status: str, value: str) -> None:
        self.pending.pop(key).set_result((status == "ok", value.encode()))

    async def close(self) -> None:
        await cancel_and_wait(*self._tasks)
        self.pending.clear()
        if self._shared is not None:
            await self._shared.close()
            self._shared = None


async def _serve(sections: Mapping[str, Section]) -> None:
    reader = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    shared = ClusterClient(ClientSettings.model_validate_json(await reader.readline()))
    tasks = set[asyncio.Task[None]]()
    while (line := await reader.readline()).endswith(b"\n"):
        key, topology = line.split(b" ", 1)
        cluster = _select_members(shared, ClusterTopology.from_json(topology))
        tasks.add(task := asyncio.create_task(_answer(sections, cluster, key.decode(), partial(print, flush=True))))
        task.add_done_callback(tasks.discard)
    for task in tasks:
        task.cancel()
    await shared.close()


def serve_sections(sections: Mapping[str, Section]) -> None:
    """Run the program that `Collector` starts."""
    configure_quiet_logs()  # by default, logs go to standard output
    with asyncio.Runner(loop_factory=ResolvingLoop) as runner:
        runner.run(_serve(sections))
