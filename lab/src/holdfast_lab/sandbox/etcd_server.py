"""A single-member etcd server for a sandbox."""

import asyncio
import os
import shutil
import signal
import socket
from collections.abc import Sequence
from pathlib import Path

import aiohttp

from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.errors import HostEnvironmentError
from holdfast.system.waiting import Wait
from holdfast_lab.sandbox.etcd_installation import (
    EtcdInstallation,
    build_environment,
    format_user_suffix,
    resolve_os_user,
)
from holdfast_lab.timeouts import LocalTimeouts

_HEARTBEAT_MS = 100
_ELECTION_MS = 500
"""A short election timeout lets etcd grant leases of 1 s, and is safe with a single member."""
_COMPACT_KEEP_REVISIONS = 10_000
_QUOTA_BYTES = 512 << 20
_MIN_FREE_BYTES = 256 << 20
"""etcd preallocates two 64 MB log segments, in addition to its snapshots and database."""


class PrivateEtcd:
    """A single-member etcd process that listens on loopback."""

    def __init__(
        self,
        installation: EtcdInstallation,
        data_dir: Path,
        client_port: int,
        peer_port: int,
        log_file: Path,
        os_user: str | None = None,
        timeouts: LocalTimeouts | None = None,
        extra_arguments: Sequence[str] = (),
    ) -> None:
        """Set up the server. ``os_user`` applies when running as root; ``extra_arguments`` override the defaults."""
        self.installation = installation
        self.data_dir = data_dir.absolute()
        self.client_port = client_port
        self.peer_port = peer_port
        self.log_file = log_file.absolute()
        self.os_user = os_user
        self._timeouts = timeouts if timeouts is not None else LocalTimeouts()
        self._extra_arguments = tuple(extra_arguments)
        self._process: asyncio.subprocess.Process | None = None

    @property
    def endpoint(self) -> str:
        return f"http://127.0.0.1:{self.client_port}"

    @property
    def pid(self) -> int | None:
        process = self._process
        return process.pid if process is not None and process.returncode is None else None

    def build_command(self) -> list[str]:
        client = self.endpoint
        peer = f"http://127.0.0.1:{self.peer_port}"
        options = {
            "name": "holdfast",
            "data-dir": str(self.data_dir),
            "listen-client-urls": client,
            "advertise-client-urls": client,
            "listen-peer-urls": peer,
            "initial-advertise-peer-urls": peer,
            "initial-cluster": f"holdfast={peer}",
            "initial-cluster-token": f"holdfast-{self.peer_port}",
            "heartbeat-interval": str(_HEARTBEAT_MS),
            "election-timeout": str(_ELECTION_MS),
            "auto-compaction-mode": "revision",
            "auto-compaction-retention": str(_COMPACT_KEEP_REVISIONS),
            "quota-backend-bytes": str(_QUOTA_BYTES),
            "logger": "zap",
        }
        arguments = [f"--{name}={value}" for name, value in options.items()]
        return [str(self.installation.path), *arguments, *self._extra_arguments]

    def prepare(self) -> None:
        """Create the data directory, and check ports and free space.

        Raises `HostEnvironmentError`, or `ConfigurationError` if the user does not exist.
        """
        for name, port in (("client_port", self.client_port), ("peer_port", self.peer_port)):
            check_port_free(name, port)
        user = resolve_os_user(self.os_user)
        try:
            self.data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
            self.log_file.parent.mkdir(parents=True, exist_ok=True)
            if user is not None:
                os.chown(self.data_dir, user.pw_uid, user.pw_gid)
            free_bytes = shutil.disk_usage(self.data_dir).free
        except OSError as error:
            raise HostEnvironmentError(f"etcd's data directory {self.data_dir} cannot be used: {error}") from error
        if free_bytes < _MIN_FREE_BYTES:
            raise HostEnvironmentError(
                f"no disk space for etcd: {self.data_dir} has {free_bytes >> 20} MB free and needs "
                f"{_MIN_FREE_BYTES >> 20}: free some, or choose another data directory"
            )

    async def start(self) -> None:
        """Start etcd in a new session, so that it outlives this process. Raises the errors of `prepare`."""
        if self.pid is not None:
            return
        self.prepare()
        user = resolve_os_user(self.os_user)
        try:
            with self.log_file.open("ab") as log:
                self._process = await asyncio.create_subprocess_exec(
                    *self.build_command(),
                    stdin=asyncio.subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    cwd="/",
                    env=build_environment(),
                    start_new_session=True,
                    user=user.pw_uid if user else None,
                    group=user.pw_gid if user else None,
                    extra_groups=[] if user else None,
                    umask=0o077,
                )
        except OSError as error:
            user_suffix = format_user_suffix(self.os_user)
            raise HostEnvironmentError(f"{self.installation.path} cannot be started{user_suffix}: {error}") from error

    async def wait_until_ready(self) -> None:
        """Wait until etcd is healthy. Raises `HostEnvironmentError` if it exits or times out."""
        try:
            async with Wait(self._timeouts.etcd_start_timeout_ms / 1000), aiohttp.ClientSession() as http:
                while not await self._is_healthy(http):
                    if self._process is not None and self._process.returncode is not None:
                        raise HostEnvironmentError(
                            f"etcd exited with status {self._process.returncode}: {self._read_log_tail()} "
                            f"(see {self.log_file})"
                        )
                    await asyncio.sleep(self._timeouts.etcd_poll_interval_ms / 1000)
        except TimeoutError as error:
            raise HostEnvironmentError(
                f"etcd does not respond at {self.endpoint} after {self._timeouts.etcd_start_timeout_ms} ms; "
                f"see {self.log_file}"
            ) from error

    async def stop(self, *, kill: bool = False) -> None:
        """Send SIGTERM and wait for etcd to exit.

        On timeout, send SIGKILL if ``kill`` is set (see `EtcdInstallation.survives_kill`); otherwise raise
        `HostEnvironmentError`.
        """
        process = self._process
        if process is None or process.returncode is not None:
            return
        process.send_signal(signal.SIGTERM)
        process.send_signal(signal.SIGCONT)  # a stopped process must be resumed to handle SIGTERM
        try:
            async with Wait(self._timeouts.etcd_stop_timeout_ms / 1000):
                await process.wait()
        except TimeoutError as error:
            if not kill:
                raise HostEnvironmentError(
                    f"etcd (process {process.pid}) did not exit within {self._timeouts.etcd_stop_timeout_ms} ms; "
                    f"see {self.log_file}"
                ) from error
            process.kill()
            await process.wait()

    async def _is_healthy(self, http: aiohttp.ClientSession) -> bool:
        timeout = aiohttp.ClientTimeout(total=Timeouts().dcs_request_timeout_ms / 1000)
        try:
            async with http.get(f"{self.endpoint}/health", timeout=timeout) as response:
                return response.status == 200
        except aiohttp.ClientError, OSError, TimeoutError:
            return False

    def _read_log_tail(self) -> str:
        try:
            lines = self.log_file.read_text(encoding="utf-8", errors="replace").splitlines()
        except OSError as error:
            return str(error)
        fatal_lines = [line for line in lines if '"level":"fatal"' in line or '"level":"panic"' in line]
        return (fatal_lines or lines or ["no output"])[-1][:500]


def check_port_free(name: str, port: int) -> None:
    """Raise `HostEnvironmentError` if the port cannot be bound."""
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError as error:
            raise HostEnvironmentError(
                f"{name} {port} on 127.0.0.1 cannot be used ({error.strerror}): "
                "choose another, or stop the program that uses it"
            ) from error
