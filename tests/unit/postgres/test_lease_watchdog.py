"""The watchdog process that kills PostgreSQL when the lease expires."""

import asyncio
import json
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from holdfast.postgres.lease_watchdog import LeaseWatchdog

LEASE_MS = 1500
TIMEOUT_MS = 20_000
WATCHDOG_SCRIPT = """
import os, sys
import psutil._pslinux as linux
from holdfast.postgres.lease_watchdog import main
boot_s, is_set = linux.boot_time(), sys.argv.pop()
linux.boot_time = lambda: boot_s + 3600 * os.path.exists(is_set)
sys.exit(main())
"""
"""Watchdog script that simulates setting the clock forward by an hour, which also shifts the reported boot time."""


@pytest.fixture
def server() -> Iterator[subprocess.Popen[bytes]]:
    """Start a process that stands in for the postmaster."""
    with subprocess.Popen(["sleep", "600"]) as process:
        yield process
        process.kill()


@pytest.fixture
def watchdog(tmp_path: Path) -> Iterator[LeaseWatchdog]:
    watchdog = LeaseWatchdog(tmp_path)
    with subprocess.Popen([sys.executable, "-c", WATCHDOG_SCRIPT, watchdog._name, str(tmp_path / "is-set")]):
        yield watchdog  # the watchdog exits when the server does


async def test_expired_lease_kills_server_despite_clock_change(
    watchdog: LeaseWatchdog, server: subprocess.Popen[bytes], tmp_path: Path
) -> None:
    async with asyncio.timeout(TIMEOUT_MS / 1000):
        while await watchdog._request(b"") is None:  # noqa: ASYNC110
            await asyncio.sleep(0.02)  # the watchdog is still starting
    deadline_ms = time.clock_gettime_ns(time.CLOCK_BOOTTIME) // 1_000_000 + LEASE_MS
    await watchdog.arm(server.pid, deadline_ms, "n1 1", TIMEOUT_MS)
    (tmp_path / "is-set").touch()
    assert await asyncio.to_thread(server.wait, TIMEOUT_MS / 1000) < 0


async def test_started_watchdog_has_no_deadline_until_it_is_armed_and_explains_the_kill(
    server: subprocess.Popen[bytes], tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    watchdog = LeaseWatchdog(tmp_path)
    await watchdog.start(TIMEOUT_MS)
    assert watchdog._process is not None
    assert await watchdog.read_deadline(server.pid, TIMEOUT_MS) is None
    await watchdog.arm(server.pid, 0, "n1 1", TIMEOUT_MS)
    assert await asyncio.to_thread(server.wait, TIMEOUT_MS / 1000) < 0
    await asyncio.to_thread(watchdog._process.wait, TIMEOUT_MS / 1000)
    record = json.loads(capfd.readouterr().err)
    assert record["timestamp"].endswith("Z")
    assert "leader_lease_ms" in record["hint"]
