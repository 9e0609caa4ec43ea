"""The watchdog process that kills PostgreSQL when the lease expires."""

import asyncio
import json
import os
import select
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import Mock

import psutil
import pytest

from holdfast.postgres import lease_watchdog
from holdfast.postgres.lease_watchdog import KillDeadline, LeaseWatchdog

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


def arm(deadline_ms: int, started_at: float = 5.0) -> bytes:
    return KillDeadline(7, started_at, deadline_ms, "lease").to_json()


STRANGER = 54321


@pytest.mark.parametrize(
    ("requests", "server_exit_ms", "end_ms", "is_killed"),
    [
        ([], None, 10_250, False),
        ([(0, arm(1100), 0)], None, 1100, True),
        ([(0, arm(0), 0)], None, 0, True),
        ([(0, arm(1100), 0), (1000, arm(20_100), None)], None, 20_100, True),
        ([(0, arm(1100), 0), (1000, b"release", None)], None, 1000, False),
        ([(0, arm(1100), 0), (500, arm(9000), STRANGER), (1000, b"release", STRANGER)], None, 1100, True),
        ([(0, arm(1100), 0), (250, b"{}", 0), (500, b"[]", 0), (750, b"what", 0)], None, 1100, True),
        ([(0, arm(1100), 0)], 600, 750, False),
        ([(0, arm(1100, started_at=4.0), 0)], None, 0, False),  # the PID was reused
    ],
)
def test_watchdog_kills_at_the_last_deadline_that_its_user_or_root_has_set(
    requests: list[tuple[int, bytes, int | None]],
    server_exit_ms: int | None,
    end_ms: int,
    is_killed: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Each request has its time, its text and its sender's user ID, which is None for the watchdog's own."""
    pending, now_ms = list(requests), 0

    def wait(sockets: list[object], writable: object, failed: object, timeout_s: float) -> tuple[object, ...]:
        nonlocal now_ms
        now_ms = min([now_ms + round(1000 * timeout_s), *(at_ms for at_ms, _, _ in pending)])
        return sockets if pending and pending[0][0] == now_ms else [], [], []

    def receive(*sizes: int) -> tuple[object, ...]:
        _, text, uid = pending.pop(0)
        credentials = struct.pack("3i", 99, os.getuid() if uid is None else uid, 98)
        return text, [(socket.SOL_SOCKET, socket.SCM_CREDENTIALS, credentials)], 0, b"sender"

    child = Mock(kill=Mock(side_effect=psutil.NoSuchProcess(8)))
    postmaster = Mock(create_time=lambda: 5.0, children=lambda recursive: [child] * recursive)
    postmaster.is_running = lambda: server_exit_ms is None or now_ms < server_exit_ms
    monkeypatch.setattr(psutil, "Process", lambda pid: postmaster)
    monkeypatch.setattr(select, "select", wait)
    clocks = Mock(monotonic=lambda: now_ms / 1000, clock_gettime_ns=lambda clock: now_ms * 1_000_000)
    monkeypatch.setattr(lease_watchdog, "time", clocks)
    assert lease_watchdog._watch(Mock(recvmsg=receive, sendto=Mock(side_effect=OSError))) == 0
    assert (now_ms, postmaster.kill.called, child.kill.called) == (end_ms, is_killed, is_killed)
