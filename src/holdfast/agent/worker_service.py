"""The HTTP route that starts a worker process for a command, and relays bytes between the two."""

import asyncio
import contextlib
import sys
from collections.abc import Callable
from dataclasses import replace
from typing import Final

import structlog
from aiohttp import WSMsgType, web

from holdfast.api.agent_client import CHUNK_BYTES, READ_ONLY_WORKER_PATH, WORKER_PATH
from holdfast.api.service import ServiceRoute, WorkerEnvironment, build_error_response
from holdfast.core.model.errors import HoldfastError
from holdfast.system.priority import Subgroup, apply_priority
from holdfast.system.tasks import cancel_and_wait

log = structlog.get_logger(__name__)

WORKER_KEEPALIVE_S = 5.0
"""Interval at which an agent signals a command whose worker has no output."""
WORKER_CLEANUP_TIMEOUT_S = 30.0
"""Time for a worker to undo its work, such as a partial index, after its command has disconnected."""


MAX_WORKERS: Final = 8
MAX_READ_ONLY_WORKERS: Final = 4


class WorkerService:
    """The workers of one agent. ``get_environment`` is None on a witness, which starts none.

    Read-only workers have their own service, so that they cannot use up the workers of operators.
    """

    def __init__(self, get_environment: Callable[[], WorkerEnvironment] | None, *, read_only: bool = False) -> None:
        self._is_read_only = read_only
        self._get_environment = get_environment
        self._count = 0
        path = READ_ONLY_WORKER_PATH if read_only else WORKER_PATH
        self.route = ServiceRoute("GET", path, self._handle, needs_cluster_token=not read_only)

    async def _handle(self, request: web.Request) -> web.StreamResponse:
        if self._get_environment is None:
            raise web.HTTPNotFound
        if self._count >= (MAX_READ_ONLY_WORKERS if self._is_read_only else MAX_WORKERS):
            raise web.HTTPTooManyRequests
        try:
            environment = replace(self._get_environment(), is_read_only=self._is_read_only)
        except HoldfastError as error:
            return build_error_response(error)
        socket = web.WebSocketResponse(compress=False, max_msg_size=2 * CHUNK_BYTES)
        self._count += 1
        try:
            await socket.prepare(request)
            log.info("worker.started", address=request.remote)
            await _run_worker(socket, environment)
        except OSError as error:
            log.warning("worker.failed", error=str(error) or type(error).__name__)
        finally:
            self._count -= 1
        return socket


async def _run_worker(socket: web.WebSocketResponse, environment: WorkerEnvironment) -> None:
    """Run a worker until either side closes. Raises OSError, including TimeoutError if it had to be killed."""
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "holdfast.agent.worker"),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        cwd="/",
        start_new_session=True,
    )
    # Clients may be waiting for an operator's worker, as in the cutover of an upgrade.
    apply_priority(process.pid, Subgroup.BACKGROUND if environment.is_read_only else Subgroup.POSTGRESQL)
    assert process.stdin is not None
    assert process.stdout is not None
    output = asyncio.create_task(_relay_output(process.stdout, socket))
    try:
        process.stdin.write(environment.to_json() + b"\n")
        async for message in socket:
            if message.type is WSMsgType.BINARY:
                process.stdin.write(message.data)
                await process.stdin.drain()
        await cancel_and_wait(output)
        process.stdin.close()
        async with asyncio.timeout(WORKER_CLEANUP_TIMEOUT_S):
            await process.communicate()
    finally:
        output.cancel()
        with contextlib.suppress(ProcessLookupError):
            process.kill()


async def _relay_output(output: asyncio.StreamReader, socket: web.WebSocketResponse) -> None:
    with contextlib.suppress(ConnectionError):
        while not output.at_eof():
            chunk = b""  # an empty message shows that the agent is alive, and makes TCP notice a vanished client
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(WORKER_KEEPALIVE_S):
                    chunk = await output.read(CHUNK_BYTES)
            await socket.send_bytes(chunk)
        await socket.close()
