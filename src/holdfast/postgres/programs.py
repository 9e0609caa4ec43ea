"""Execution of PostgreSQL's programs as the server's OS user."""

import asyncio
import contextlib
import os
import re
import signal
import subprocess
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import structlog

from holdfast.core.model.deadline import Backoff
from holdfast.core.model.errors import HostEnvironmentError, PostgresError
from holdfast.postgres.environment import build_environment
from holdfast.postgres.installation import Installation
from holdfast.system.account import OsUser
from holdfast.system.orphans import build_owner_variables
from holdfast.system.priority import apply_priority
from holdfast.system.progress import ProgramActivity
from holdfast.system.waiting import Wait

_log = structlog.get_logger(__name__)

PROGRAM_IDLE_TIMEOUT_S = 60.0
"""Time without any work after which a program such as pg_rewind is stopped; doubled for its next run."""

_MAX_STDERR_LINES = 400
_SEPARATOR = re.compile(rb"[\r\n]")
_MAX_IDLE_FACTOR = 64
_IDLE_TIMEOUTS = {
    name: Backoff(PROGRAM_IDLE_TIMEOUT_S, _MAX_IDLE_FACTOR)
    for name in ("initdb", "pg_basebackup", "pg_controldata", "pg_rewind", "pg_waldump", "postgres")
}
"""The programs that a node needs to join. Others, such as pg_dump, may wait for a statement of any duration."""


@dataclass(frozen=True, slots=True)
class ProgramResult:
    """The exit status and output of a program. `stderr` has only the last lines."""

    status: int
    stdout: str
    stderr: str

    @property
    def combined_output(self) -> str:
        return f"{self.stdout}\n{self.stderr}".strip()

    @property
    def last_error(self) -> str:
        """The last line of standard error that is not a progress report."""
        lines = [line.strip() for line in self.stderr.splitlines() if line.strip() and "kB (" not in line]
        return lines[-1] if lines else f"exit status {self.status}"


def build_user_arguments(user: OsUser | None) -> dict[str, Any]:
    """Return the `subprocess` arguments that run a child as `user`."""
    return {} if user is None else {"user": user.uid, "group": user.gid, "extra_groups": []}


async def run_program(
    installation: Installation,
    arguments: Sequence[str],
    user: OsUser | None,
    *,
    stdin: str | None = None,
    on_line: Callable[[str], None] | None = None,
    working_dir: Path | None = None,
) -> ProgramResult:
    """Run a program of the installation; see `run_executable`."""
    command = [installation.get_program_path(arguments[0]), *arguments[1:]]
    return await run_executable(command, user, stdin=stdin, on_line=on_line, working_dir=working_dir)


async def run_executable(
    arguments: Sequence[str],
    user: OsUser | None,
    *,
    stdin: str | None = None,
    on_line: Callable[[str], None] | None = None,
    working_dir: Path | None = None,
    variables: Mapping[str, str] | None = None,
    input_fd: int = subprocess.DEVNULL,
    output_fd: int = subprocess.PIPE,
) -> ProgramResult:
    """Run a program with `build_environment` and ``variables``. On cancellation, kill its process group.

    `on_line` receives each line of standard error. ``input_fd`` and ``output_fd`` replace standard input and output.
    Raises `HostEnvironmentError` if the program cannot be started, or as `require_progress` does.
    """
    try:
        process = await asyncio.create_subprocess_exec(
            *arguments,
            stdin=input_fd if stdin is None else subprocess.PIPE,
            stdout=output_fd,
            stderr=subprocess.PIPE,
            cwd=working_dir or "/",
            env=build_owner_variables() | build_environment(**(variables or {})),
            start_new_session=True,
            **build_user_arguments(user),
        )
    except OSError as error:
        raise HostEnvironmentError(f"cannot run {arguments[0]}: {error}") from error
    apply_priority(process.pid)
    try:
        assert process.stderr is not None
        async with require_progress(arguments[0], process.pid):
            output, errors, _ = await asyncio.gather(
                _read_all(process.stdout), _read_lines(process.stderr, on_line), _write_stdin(process, stdin)
            )
            status = await process.wait()
    except BaseException:
        await asyncio.shield(_kill_process_group(process))
        raise
    result = ProgramResult(status, output.decode(errors="replace"), errors)
    _log.debug("program exited", program=arguments[0], status=status, last_error=result.last_error)
    return result


@contextlib.asynccontextmanager
async def require_progress(program: str, pid: int) -> AsyncIterator[None]:
    """Raise `PostgresError` if the program makes no progress. The caller must then kill it.

    The next run gets twice the time, because the program may have been waiting for a long checkpoint of its source.
    """
    name = Path(program).name
    timeout = _IDLE_TIMEOUTS.get(name)
    if timeout is None:
        yield
        return
    allowed_s = timeout.current_s
    try:
        async with Wait(timeout, progress=ProgramActivity(pid).sample):
            yield
    except TimeoutError:
        raise PostgresError(
            f"{name} was stopped: it made no progress for {allowed_s:g} s. "
            "If this recurs, check the storage, and the server and network from which it reads"
        ) from None


async def _read_all(stream: asyncio.StreamReader | None) -> bytes:
    return b"" if stream is None else await stream.read()


async def _write_stdin(process: asyncio.subprocess.Process, text: str | None) -> None:
    if text is None or process.stdin is None:
        return
    try:
        process.stdin.write(text.encode())
        await process.stdin.drain()
        process.stdin.close()
    except BrokenPipeError, ConnectionResetError:
        pass  # the exit status reports the failure


async def _read_lines(stream: asyncio.StreamReader, on_line: Callable[[str], None] | None) -> str:
    lines: list[str] = []
    rest = b""
    while chunk := await stream.read(65536):
        *complete, rest = _SEPARATOR.split(rest + chunk)
        for raw in complete:
            line = raw.decode(errors="replace").rstrip()
            if on_line is not None and line:
                on_line(line)
            lines.append(line)
        del lines[:-_MAX_STDERR_LINES]
    return "\n".join([*lines, rest.decode(errors="replace")]).strip()


async def _kill_process_group(process: asyncio.subprocess.Process) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    await process.wait()
