"""Execution of commands that the operator configures."""

import asyncio
import contextlib
import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from holdfast.system.commands import LAUNCHER_SAFE_PATH, run_command
from tests.support.messages import assert_facts

KILL_MS = 60_000


async def test_result_has_exit_status_and_last_output() -> None:
    outcome = await run_command(["sh", "-c", "echo first; echo $WHO >&2; exit 3"], {"WHO": "n1"}, 10, KILL_MS)
    assert (outcome.ok, outcome.message) == (False, "exit status 3; last output: n1")
    assert (await run_command(["true"], {}, 10, KILL_MS)).ok


async def test_missing_executable_is_reported() -> None:
    outcome = await run_command(["/nonexistent/fence"], {}, 10, KILL_MS)
    assert (outcome.ok, outcome.message) == (False, "could not be run: No such file or directory")


@pytest.mark.parametrize(("safe_path", "can_import"), [(LAUNCHER_SAFE_PATH, True), ("1", False)])
async def test_script_inherits_only_the_operators_safe_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, safe_path: str, can_import: bool
) -> None:
    monkeypatch.setenv("PYTHONSAFEPATH", safe_path)
    (tmp_path / "power_switch.py").touch()
    (tmp_path / "fence.py").write_text("import power_switch")
    outcome = await run_command([sys.executable, str(tmp_path / "fence.py")], {}, 60, KILL_MS)
    assert outcome.ok is can_import, outcome.message


class ProcessFifo:
    """FIFO that a script and its descendants hold open, so that end of file shows that all have exited."""

    def __init__(self, path: Path) -> None:
        os.mkfifo(path)
        self._descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK)

    async def read(self) -> bytes:
        """Return the next output, or nothing if no process has the FIFO open."""
        async with asyncio.timeout(30):
            while True:
                with contextlib.suppress(BlockingIOError):
                    return os.read(self._descriptor, 4096)
                await asyncio.sleep(0.01)

    def close(self) -> None:
        os.close(self._descriptor)


@pytest.fixture
def fifo(tmp_path: Path) -> Iterator[ProcessFifo]:
    instance = ProcessFifo(tmp_path / "life")
    yield instance
    instance.close()


async def test_timeout_kills_command_and_descendants(fifo: ProcessFifo, tmp_path: Path) -> None:
    script = f"exec 9> {tmp_path}/life; sleep 600 & echo begun >&9; wait"
    outcome = await run_command(["sh", "-c", script], {}, 3, KILL_MS)
    assert outcome.message.startswith("killed after 3 s (timeout)")
    assert await fifo.read() == b"begun\n"
    assert await fifo.read() == b""


async def test_timeout_kills_descendants_of_exited_command(fifo: ProcessFifo, tmp_path: Path) -> None:
    """The command has exited, but a process in its session still holds the output pipe."""
    script = f"exec 9> {tmp_path}/life; sleep 600 & echo begun >&9"
    outcome = await run_command(["sh", "-c", script], {}, 3, KILL_MS)
    assert outcome.message == "killed after 3 s (timeout)"
    assert await fifo.read() == b"begun\n"
    assert await fifo.read() == b""


async def test_wait_for_process_outside_session_is_bounded(fifo: ProcessFifo, tmp_path: Path) -> None:
    script = f"exec 9> {tmp_path}/life; setsid sh -c 'echo $$ >&9; exec sleep 600' & wait"
    outcome = await run_command(["sh", "-c", script], {}, 3, 100)
    left = int(await fifo.read())
    assert_facts(outcome.message, "3 s", "timeout", "remained", "0.1 s")
    os.kill(left, signal.SIGKILL)
    assert await fifo.read() == b""


async def test_cancellation_kills_command(fifo: ProcessFifo, tmp_path: Path) -> None:
    script = f"exec 9> {tmp_path}/life; sleep 600 & echo begun >&9; wait"
    running = asyncio.ensure_future(run_command(["sh", "-c", script], {}, 60, KILL_MS))
    while await fifo.read() != b"begun\n":  # noqa: ASYNC110  # end of file until the script opens the FIFO
        await asyncio.sleep(0.01)
    running.cancel()
    with pytest.raises(asyncio.CancelledError):
        await running
    assert await fifo.read() == b""
