"""A separate process that kills PostgreSQL when the lease expires, even if the agent has hung or died.

The watchdog uses no files, so stalled storage cannot block it. It listens on an abstract Unix socket (unix(7)) and
accepts requests only from its own user and root. Its deadline is on CLOCK_BOOTTIME, which advances during suspend. A
restarted agent reconnects to the existing watchdog.
"""

import asyncio
import contextlib
import hashlib
import json
import os
import select
import signal
import socket
import struct
import subprocess
import sys
import time
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from pathlib import Path

import psutil

from holdfast.core.model.errors import PostgresError
from holdfast.system import schedule
from holdfast.system.waiting import Wait

_POLL_S = 0.02
_CREDENTIALS = struct.Struct("3i")
_FIRST_REQUEST_TIMEOUT_S = 10.0
_MAX_MESSAGE_BYTES = 4096
_DISARM = b"release"
_STATUS = b"what"


@dataclass(frozen=True, slots=True)
class KillDeadline:
    """An instruction to kill postmaster `pid` at `deadline_ms` on CLOCK_BOOTTIME.

    `started_at` (Unix time) protects against PID reuse. `lease_id` is opaque to the watchdog.
    """

    pid: int
    started_at: float
    deadline_ms: int
    lease_id: str

    @classmethod
    def parse(cls, raw: bytes) -> KillDeadline | None:
        try:
            fields = json.loads(raw)
            return cls(
                int(fields["pid"]), float(fields["started_at"]), int(fields["deadline_ms"]), str(fields["lease_id"])
            )
        except ValueError, KeyError, TypeError:
            return None

    def to_json(self) -> bytes:
        return json.dumps(asdict(self)).encode()


class LeaseWatchdog:
    """The agent's client for the watchdog process of one data directory."""

    def __init__(self, data_dir: Path) -> None:
        self._name = "holdfast-guard-" + hashlib.sha256(bytes(data_dir)).hexdigest()[:24]
        self._process: subprocess.Popen[bytes] | None = None

    async def start(self, timeout_ms: int) -> None:
        """Wait until the watchdog is running. It exits unless it is armed within 10 s. Raises `PostgresError`."""
        await self._deliver(_STATUS, timeout_ms)

    async def arm(self, pid: int, deadline_ms: int, lease_id: str, timeout_ms: int) -> None:
        """Set the deadline, starting the watchdog if necessary. Raises `PostgresError`."""
        try:
            request = KillDeadline(pid, psutil.Process(pid).create_time(), deadline_ms, lease_id).to_json()
        except psutil.NoSuchProcess as error:
            raise PostgresError("could not arm the lease watchdog: the server is not running") from error
        await self._deliver(request, timeout_ms)

    async def _deliver(self, request: bytes, timeout_ms: int) -> None:
        try:
            async with Wait(timeout_ms / 1000):
                while await self._request(request) is None:
                    self._spawn()
                    await schedule.back_off(_POLL_S)
        except TimeoutError as error:
            raise PostgresError(f"the lease watchdog did not respond within {timeout_ms} ms") from error

    async def disarm(self, timeout_ms: int) -> None:
        """Stop the watchdog, if it is running."""
        with contextlib.suppress(TimeoutError):
            async with Wait(timeout_ms / 1000):
                await self._request(_DISARM)
        if self._process is not None:
            self._process.poll()

    async def read_deadline(self, pid: int, timeout_ms: int) -> KillDeadline | None:
        """Return the deadline set for this postmaster, possibly by a previous agent process, or None."""
        with contextlib.suppress(TimeoutError):
            async with Wait(timeout_ms / 1000):
                response = await self._request(_STATUS)
                deadline = None if response is None else KillDeadline.parse(response)
                return deadline if deadline is not None and deadline.pid == pid else None
        return None

    async def _request(self, request: bytes) -> bytes | None:
        """Return the response, or None if no watchdog is running."""
        loop = asyncio.get_running_loop()
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
            sock.setblocking(False)
            sock.bind("")
            try:
                sock.connect(f"\0{self._name}")
                sock.send(request)
                return await loop.sock_recv(sock, _MAX_MESSAGE_BYTES)
            except ConnectionRefusedError, ConnectionResetError, BlockingIOError:
                return None

    def _spawn(self) -> None:
        if self._process is None or self._process.poll() is not None:
            command = [sys.executable, "-m", "holdfast.postgres.lease_watchdog", self._name]
            self._process = subprocess.Popen(command, stdin=subprocess.DEVNULL, start_new_session=True)


def main() -> int:
    """Run the watchdog on the socket named by the argument, until it is disarmed or the server exits."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        try:
            sock.bind(f"\0{sys.argv[1]}")
        except OSError:
            return 0  # another watchdog is running
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            signal.signal(number, signal.SIG_IGN)
        return _watch(sock)


def _watch(sock: socket.socket) -> int:
    deadline: KillDeadline | None = None
    server: psutil.Process | None = None
    idle_until = time.monotonic() + _FIRST_REQUEST_TIMEOUT_S
    while True:
        readable, _, _ = select.select([sock], [], [], _compute_timeout_s(deadline))
        if readable:
            request, sender = _receive(sock)
            if (requested := KillDeadline.parse(request)) is not None:
                deadline = requested
                server = _find_postmaster(requested)
            if sender is not None:
                with contextlib.suppress(OSError):
                    sock.sendto(deadline.to_json() if request == _STATUS and deadline is not None else b"ok", sender)
            if request == _DISARM:
                return 0
        if deadline is None:
            if time.monotonic() > idle_until:
                return 0
        elif server is None or not _is_alive(server):
            return 0
        elif _read_boottime_ms() >= deadline.deadline_ms:
            _kill(server)
            _log_kill(deadline.pid)
            return 0


def _log_kill(pid: int) -> None:
    record = {
        "event": "lease.ended",
        "killed": pid,
        "reason": "PostgreSQL was killed because its agent did not renew the leader lease in time",
        "hint": "check the agent and its connection to etcd; on an overloaded host, raise timeouts.leader_lease_ms",
        "level": "warning",
        "timestamp": f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%S.%fZ}",
    }
    print(json.dumps(record), file=sys.stderr)


def _compute_timeout_s(deadline: KillDeadline | None) -> float:
    """Return the time to the deadline, capped so that the server's exit is noticed."""
    return 0.25 if deadline is None else min(0.25, max(0.0, (deadline.deadline_ms - _read_boottime_ms()) / 1000))


def _receive(sock: socket.socket) -> tuple[bytes, bytes | None]:
    """Return a request and its sender, or an empty request if the sender is not authorized."""
    message, ancillary, _, sender = sock.recvmsg(_MAX_MESSAGE_BYTES, socket.CMSG_SPACE(_CREDENTIALS.size))
    users = {
        _CREDENTIALS.unpack(data[: _CREDENTIALS.size])[1]
        for level, kind, data in ancillary
        if (level, kind) == (socket.SOL_SOCKET, socket.SCM_CREDENTIALS)
    }
    if not users or not users <= {0, os.getuid()}:
        return b"", None
    return message, sender


def _find_postmaster(deadline: KillDeadline) -> psutil.Process | None:
    """Look up the process when a request arrives, because its creation time shifts if the clock is set later."""
    with contextlib.suppress(psutil.NoSuchProcess):
        process = psutil.Process(deadline.pid)
        return process if process.create_time() == deadline.started_at else None
    return None


def _is_alive(server: psutil.Process) -> bool:
    with contextlib.suppress(psutil.NoSuchProcess):
        return server.is_running() and server.status() != psutil.STATUS_ZOMBIE
    return False


def _kill(postmaster: psutil.Process) -> None:
    """Stop the postmaster so that it cannot fork, then kill it and all of its children."""
    with contextlib.suppress(psutil.NoSuchProcess):
        postmaster.suspend()
        children = postmaster.children(recursive=True)
        for process in (*children, postmaster):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()


def _read_boottime_ms() -> int:
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME) // 1_000_000


if __name__ == "__main__":
    sys.exit(main())
