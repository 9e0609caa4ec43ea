"""The process that ends a server whose lease has run out."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from holdfast.postgres.lease_watchdog import LeaseWatchdog

LEASE_MS = 1500
ANSWER_MS = 20_000
GUARD = """
import os, sys
import psutil._pslinux as linux
from holdfast.postgres.lease_watchdog import main
boot_s, is_set = linux.boot_time(), sys.argv.pop()
linux.boot_time = lambda: boot_s + 3600 * os.path.exists(is_set)
sys.exit(main())
"""
"""As the kernel tells it, the machine was started an hour later once the clock was set forward by one."""


@pytest.fixture
def server() -> Iterator[subprocess.Popen[bytes]]:
    """Any process will do."""
    with subprocess.Popen(["sleep", "600"]) as process:
        yield process
        process.kill()


@pytest.fixture
def guard(tmp_path: Path) -> Iterator[LeaseWatchdog]:
    guard = LeaseWatchdog(tmp_path)
    with subprocess.Popen([sys.executable, "-c", GUARD, guard._name, str(tmp_path / "is-set")]):
        yield guard  # it ends with the server


async def test_a_lease_ends_the_server_although_the_clock_is_set_meanwhile(
    guard: LeaseWatchdog, server: subprocess.Popen[bytes], tmp_path: Path
) -> None:
    async with asyncio.timeout(ANSWER_MS / 1000):
        while await guard._request(b"") is None:  # noqa: ASYNC110
            await asyncio.sleep(0.02)  # it is being started
    deadline_ms = time.clock_gettime_ns(time.CLOCK_BOOTTIME) // 1_000_000 + LEASE_MS
    await guard.arm(server.pid, deadline_ms, "n1 1", ANSWER_MS)
    (tmp_path / "is-set").touch()
    assert await asyncio.to_thread(server.wait, ANSWER_MS / 1000) < 0
