"""The timeout that does not count waiting for a CPU, with real processes."""

import asyncio
import os
import signal
import subprocess
from collections.abc import Iterator

import pytest

from holdfast.system.cpu_wait import list_process_tree
from holdfast.system.waiting import Wait
from tests.support.starvation import starve


@pytest.fixture
def busy_pid() -> Iterator[int]:
    with subprocess.Popen(["sh", "-c", "while :; do :; done"], start_new_session=True) as process:
        yield process.pid
        process.kill()


async def test_timeout_is_extended_while_the_process_waits_for_a_cpu(busy_pid: int) -> None:
    with starve(busy_pid):
        async with Wait(0.2, lambda: [busy_pid]):
            await asyncio.sleep(0.6)


async def test_timeout_expires_if_the_process_is_stopped(busy_pid: int) -> None:
    os.kill(busy_pid, signal.SIGSTOP)
    os.waitpid(busy_pid, os.WUNTRACED)  # noqa: ASYNC222
    with starve(busy_pid), pytest.raises(TimeoutError):
        async with Wait(0.2, lambda: [busy_pid]):
            await asyncio.sleep(2)


async def test_timeout_expires_if_the_process_spins(busy_pid: int) -> None:
    with pytest.raises(TimeoutError):
        async with Wait(0.05, lambda: [busy_pid]):
            await asyncio.sleep(10)


async def test_restart_grants_the_whole_time_again() -> None:
    async with Wait(0.1) as timeout:
        for _ in range(10):
            await asyncio.sleep(0.02)
            timeout.restart()


def test_process_tree_includes_children(busy_pid: int) -> None:
    assert {os.getpid(), busy_pid} <= set(list_process_tree(os.getpid()))
