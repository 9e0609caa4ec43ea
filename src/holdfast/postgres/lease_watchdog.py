"""The guard: a process of its own that kills a server whose lease has run out, whatever became of its agent.

It touches no file, so that storage that hangs cannot stop it: it is reached at an abstract Unix socket (unix(7)), takes
orders from its own user and root only, and keeps nothing but one deadline on CLOCK_BOOTTIME, which goes on while the
machine sleeps. An agent that is started again finds the guard of the former one.
"""

from __future__ import annotations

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
from pathlib import Path

import psutil

from holdfast.model.errors import PostgresError

_POLL_S = 0.02
_CREDENTIALS = struct.Struct("3i")
_FIRST_REQUEST_TIMEOUT_S = 10.0
_MAX_MESSAGE_BYTES = 4096
_DISARM = b"release"
_STATUS = b"what"


@dataclass(frozen=True, slots=True)
class KillDeadline:
    """Kill the postmaster ``pid``, born at ``started`` (seconds since 1970), at ``deadline_ms`` on CLOCK_BOOTTIME.

    ``about`` is the agent's own word for whose lease it is.
    """

    pid: int
    started_at: float
    deadline_ms: int
    lease_id: str

    @classmethod
    def parse(cls, raw: bytes) -> KillDeadline | None:
        """Read what travels between agent and guard; None for anything else."""
        try:
            fields = json.loads(raw)
            return cls(
                int(fields["pid"]), float(fields["started_at"]), int(fields["deadline_ms"]), str(fields["lease_id"])
            )
        except (ValueError, KeyError, TypeError):
            return None

    def to_json(self) -> bytes:
        """The form that travels."""
        return json.dumps(asdict(self)).encode()


class LeaseWatchdog:
    """An agent's way to the guard of its data directory."""

    def __init__(self, data_dir: Path) -> None:
        self._name = "holdfast-guard-" + hashlib.sha256(bytes(data_dir)).hexdigest()[:24]
        self._process: subprocess.Popen[bytes] | None = None

    async def arm(self, pid: int, deadline_ms: int, lease_id: str, timeout_ms: int) -> None:
        """Set the deadline (CLOCK_BOOTTIME); starts a guard if there is none. Raises PostgresError without a guard."""
        try:
            request = KillDeadline(pid, psutil.Process(pid).create_time(), deadline_ms, lease_id).to_json()
        except psutil.NoSuchProcess as error:
            raise PostgresError("there is no server to guard") from error
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                while await self._request(request) is None:
                    self._spawn()
                    await asyncio.sleep(_POLL_S)
        except TimeoutError as error:
            raise PostgresError(f"the guard of the lease did not answer within {timeout_ms} ms") from error

    async def disarm(self, timeout_ms: int) -> None:
        """Let the guard go, if there is one."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_ms / 1000):
                await self._request(_DISARM)
        if self._process is not None:
            self._process.poll()

    async def read_deadline(self, pid: int, timeout_ms: int) -> KillDeadline | None:
        """What a guard, also a former agent's, holds against this server; None if there is none."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_ms / 1000):
                response = await self._request(_STATUS)
                deadline = None if response is None else KillDeadline.parse(response)
                return deadline if deadline is not None and deadline.pid == pid else None
        return None

    async def _request(self, request: bytes) -> bytes | None:
        """What the guard answers; None if there is no guard."""
        loop = asyncio.get_running_loop()
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
            sock.setblocking(False)
            sock.bind("")
            try:
                sock.connect(f"\0{self._name}")
                sock.send(request)
                return await loop.sock_recv(sock, _MAX_MESSAGE_BYTES)
            except (ConnectionRefusedError, ConnectionResetError, BlockingIOError):
                return None

    def _spawn(self) -> None:
        if self._process is None or self._process.poll() is not None:
            self._process = subprocess.Popen(
                [sys.executable, "-m", "holdfast.postgres.lease_watchdog", self._name],
                stdin=subprocess.DEVNULL,
                start_new_session=True,
            )


def main() -> int:
    """Be the guard of the name given as the only argument; ends with the server, when released, or after the kill."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        try:
            sock.bind(f"\0{sys.argv[1]}")
        except OSError:
            return 0  # there is one already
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
                deadline, server = requested, _find_postmaster(requested)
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
            print(json.dumps({"event": "lease.ended", "killed": deadline.pid, "level": "warning"}), file=sys.stderr)
            return 0


def _compute_timeout_s(deadline: KillDeadline | None) -> float:
    """At most a moment, to see that the server has ended by itself."""
    return 0.25 if deadline is None else min(0.25, max(0.0, (deadline.deadline_ms - _read_boottime_ms()) / 1000))


def _receive(sock: socket.socket) -> tuple[bytes, bytes | None]:
    """One order, and whom to answer; nothing and nobody if it is a stranger's."""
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
    """The server of an order that has just come. Once the clock has been set, it was born at another time."""
    with contextlib.suppress(psutil.NoSuchProcess):
        process = psutil.Process(deadline.pid)
        return process if process.create_time() == deadline.started_at else None
    return None


def _is_alive(server: psutil.Process) -> bool:
    with contextlib.suppress(psutil.NoSuchProcess):
        return server.is_running() and server.status() != psutil.STATUS_ZOMBIE
    return False


def _kill(postmaster: psutil.Process) -> None:
    """SIGKILL the postmaster, stopped first so that it makes no new backend, and every process of it."""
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
