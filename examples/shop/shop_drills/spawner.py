"""The parent of the shop's processes, which kills them when its standard input closes.

A drill restarts every process for every trial. Importing the libraries takes longer than many trials, so this process
imports them once and forks. It never reaps a child, which keeps the child's process group ID from being reused.
"""

import asyncio
import contextlib
import gc
import importlib
import json
import os
import runpy
import signal
import sys
from collections.abc import AsyncIterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from holdfast_lab.drill.errors import FaultInjectionError

_LIBRARIES = """
    aiohttp.web aiokafka cashews itsdangerous procrastinate psycopg psycopg_pool purgatory pydantic redis.asyncio
    sqlalchemy.dialects.postgresql sqlalchemy.ext.asyncio stamina starlette.applications structlog uvicorn uvloop
    uvicorn.protocols.http.httptools_impl uvicorn.protocols.websockets.auto
"""


class Spawner:
    """The runner's connection to the parent process."""

    def __init__(self, process: asyncio.subprocess.Process) -> None:
        self._process = process
        self._lock = asyncio.Lock()

    async def spawn(self, command: Sequence[str], environment: Mapping[str, str], log_file: Path) -> int:
        """Start a program, or the Python module after ``-m``, in a new process group, and return its process ID."""
        request = {"command": command, "environment": environment, "log_file": str(log_file)}
        return await asyncio.shield(self._exchange(json.dumps(request)))  # an unread reply would go to the next caller

    async def _exchange(self, request: str) -> int:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        async with self._lock:
            self._process.stdin.write(request.encode() + b"\n")
            if not (reply := await self._process.stdout.readline()):
                raise FaultInjectionError("could not start a process of the shop: their parent process has exited")
            return int(reply)


@contextlib.asynccontextmanager
async def open_spawner() -> AsyncIterator[Spawner]:
    """Start the parent process. Its children end with the block, or with this process."""
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", __name__, stdin=pipe, stdout=pipe, start_new_session=True
    )
    assert process.stdin is not None
    try:
        yield Spawner(process)
    finally:
        process.stdin.close()
        await process.wait()


def _serve() -> Any:
    """Fork for each request. Return the request in the child, and None in the parent once its input ends."""
    for library in _LIBRARIES.split():
        importlib.import_module(library)
    gc.freeze()
    children = []
    with contextlib.suppress(BrokenPipeError):
        for line in sys.stdin:
            if (pid := os.fork()) == 0:
                os.setpgid(0, 0)
                return json.loads(line)
            children.append(pid)
            with contextlib.suppress(PermissionError):  # the child has done so and has executed its program
                os.setpgid(pid, pid)
            os.write(1, b"%d\n" % pid)
    for pid in children:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
    return None


def _execute(command: list[str], environment: dict[str, str], log_file: str) -> None:
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(os.open(log_file, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600), 1)
    os.dup2(1, 2)
    os.chdir(Path(log_file).parent)
    os.environ.update(environment)
    if command[0] != "-m":
        os.execv(command[0], command)
    sys.stdout = sys.stderr  # line-buffered, so that SIGKILL loses no output
    sys.argv = command[1:]
    runpy.run_module(command[1], run_name="__main__", alter_sys=True)


if __name__ == "__main__" and (request := _serve()):
    _execute(**request)
