"""Execution of operator-configured commands with a timeout."""

import asyncio
import contextlib
import os
import signal
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from holdfast.core.model.secret import redact_text
from holdfast.system.cpu_wait import list_process_tree
from holdfast.system.systemd import PROTOCOL_VARIABLES
from holdfast.system.waiting import Wait

_MAX_OUTPUT_BYTES = 4096
LAUNCHER_SAFE_PATH = "holdfast"
"""Value of ``PYTHONSAFEPATH`` that shows that the launcher set it, not the operator."""


@dataclass(frozen=True, slots=True)
class CommandResult:
    """Result of a command, with a one-line message for the operator."""

    ok: bool
    message: str
    timed_out: bool = False


def get_operator_environment() -> dict[str, str]:
    """Return this process's environment without the variables that are meant for it alone.

    The launcher's ``PYTHONSAFEPATH`` would keep an operator's script from importing the modules in its own directory.
    """
    variables = os.environ.items() - {("PYTHONSAFEPATH", LAUNCHER_SAFE_PATH)}
    return {name: value for name, value in variables if name not in PROTOCOL_VARIABLES}


async def run_command(command: Sequence[str], env: Mapping[str, str], timeout_s: float, kill_ms: int) -> CommandResult:
    """Run ``command`` with additional environment variables. Failures are returned, not raised.

    On timeout its process group is killed; the message says so if any process remains after ``kill_ms``. Time in
    which it waits for a CPU does not count.
    """
    try:
        process = await _start(command, env, kill_ms)
    except OSError as error:
        return CommandResult(False, f"could not be run: {error.strerror or error}")
    output = bytearray()
    try:
        async with Wait(timeout_s, lambda: list_process_tree(process.pid)):
            await _read_output(process, output)
            status = await process.wait()
    except TimeoutError:
        leftover = "" if await _kill(process, kill_ms) else f"; some processes remained {kill_ms / 1000:g} s later"
        message = f"killed after {timeout_s:g} s (timeout){leftover}{_format_last_line(output)}"
        return CommandResult(False, message, timed_out=True)
    except asyncio.CancelledError:
        await _kill(process, kill_ms)
        raise
    return CommandResult(status == 0, f"exit status {status}{_format_last_line(output)}")


async def _start(command: Sequence[str], env: Mapping[str, str], kill_ms: int) -> asyncio.subprocess.Process:
    starting = asyncio.ensure_future(
        asyncio.create_subprocess_exec(
            *command,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
            env={**get_operator_environment(), **env},
            start_new_session=True,
        )
    )
    try:
        return await asyncio.shield(starting)
    except asyncio.CancelledError:
        # The process is already running, and asyncio would kill it without its children.
        with contextlib.suppress(OSError):
            await _kill(await starting, kill_ms)
        raise


async def _kill(process: asyncio.subprocess.Process, kill_ms: int) -> bool:
    """Kill the process group; return whether every process that held the output pipe has exited."""
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(process.pid, signal.SIGKILL)
    try:
        async with asyncio.timeout(kill_ms / 1000):
            await _read_output(process, bytearray())
            await process.wait()
    except TimeoutError:
        return False  # in uninterruptible sleep, in a session of its own, or another user's
    return True


async def _read_output(process: asyncio.subprocess.Process, output: bytearray) -> None:
    assert process.stdout is not None
    while chunk := await process.stdout.read(_MAX_OUTPUT_BYTES):
        output += chunk
        del output[:-_MAX_OUTPUT_BYTES]


def _format_last_line(output: bytearray) -> str:
    lines = output.decode(errors="replace").strip().splitlines()
    return f"; last output: {redact_text(lines[-1].strip())}" if lines else ""
