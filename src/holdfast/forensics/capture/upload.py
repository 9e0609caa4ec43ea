"""Sends captures away from the node: over ssh, or to S3-compatible storage. The node's own disk may be the fault.

The manifest goes last: where it is, the capture is whole. What has arrived is noted beside the capture, so that an
attempt goes on where the one before it ended, also after a restart of the agent.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
import signal
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from pathlib import Path, PurePosixPath
from typing import Protocol
from urllib.parse import urlsplit

from holdfast.config.settings import CaptureSettings
from holdfast.forensics.capture.repository import (
    FILES_DIR,
    MANIFEST_FILE,
    get_captures_dir,
    list_uploaded_files,
    read_captures,
    record_upload,
)
from holdfast.model.capture import CaptureManifest
from holdfast.model.errors import ConfigurationError, HostEnvironmentError
from holdfast.storage.s3 import S3Bucket, S3Credentials, new_session

_SSH_OPTIONS = ("BatchMode=yes", "ConnectTimeout=10", "ServerAliveInterval=10", "ServerAliveCountMax=3")
_MAX_LINE_LENGTH = 4096
ProgressCallback = Callable[[str, float | None], None]


class UploadDestination(Protocol):
    """Where captures are sent. ``words`` names it, without secrets."""

    url: str

    def upload(self, directory: Path, files: Sequence[tuple[str, str]]) -> AsyncGenerator[str]:
        """Send files of a capture, given with their digests, in this order; yields each that has arrived.

        Raises EnvironmentFault.
        """


class CaptureUploader:
    """Sends what was taken of one node."""

    def __init__(self, destination: UploadDestination, base: Path, node: str) -> None:
        self._destination = destination
        self._base_dir = base
        self._node = node
        self.url = destination.url

    async def upload(self, capture: CaptureManifest, progress: ProgressCallback) -> int:
        """Send what has not arrived yet; returns how many files that were. Raises EnvironmentFault."""
        directory = Path(capture.directory)
        files = [(f"{FILES_DIR}/{file.stored_name}", file.sha256) for file in capture.files]
        try:
            manifest = await asyncio.to_thread((directory / MANIFEST_FILE).read_bytes)
            files.append((MANIFEST_FILE, hashlib.sha256(manifest).hexdigest()))
            uploaded = await asyncio.to_thread(list_uploaded_files, directory, self.url)
            missing = [item for item in files if item[0] not in uploaded]
            done = 0
            async with contextlib.aclosing(self._destination.upload(directory, missing)) as sent:
                async for name in sent:
                    await asyncio.to_thread(record_upload, directory, self.url, name)
                    done += 1
                    progress("sending the capture", done / len(missing))
        except OSError as error:
            raise HostEnvironmentError(f"{directory} cannot be read: {error.strerror or error}") from error
        return len(missing)

    async def list_pending(self) -> list[CaptureManifest]:
        """What was taken and has not arrived, oldest first."""
        captures = await asyncio.to_thread(read_captures, self._base_dir, self._node)
        return [c for c in captures if c.is_finished and c.sent_to != self.url]


def create_uploader(settings: CaptureSettings, state_dir: Path, node: str) -> CaptureUploader | None:
    """As the settings say; None: captures stay where they are. Raises ConfigurationError."""
    if settings.upload_url is None:
        return None
    base, parts = get_captures_dir(settings, state_dir), urlsplit(settings.upload_url)
    if parts.scheme == "ssh":
        return CaptureUploader(SftpDestination(settings), base, node)
    if settings.s3_endpoint is None or settings.s3_key_file is None:
        raise ConfigurationError(
            "capture.upload_url names a bucket: capture.s3_endpoint and capture.s3_key_file must say where it is, and "
            "who may write there"
        )
    return CaptureUploader(S3Destination(settings, settings.s3_endpoint, settings.s3_key_file), base, node)


class S3Destination:
    """A bucket, and a prefix in it."""

    def __init__(self, settings: CaptureSettings, endpoint: str, key_file: Path) -> None:
        parts = urlsplit(str(settings.upload_url))
        self.url = str(settings.upload_url).rstrip("/")
        self._prefix = parts.path.strip("/")
        self._bucket = S3Bucket(
            endpoint, parts.netloc, settings.s3_region, S3Credentials.read(key_file), settings.s3_ca_file
        )

    async def upload(self, directory: Path, files: Sequence[tuple[str, str]]) -> AsyncGenerator[str]:
        """See `UploadDestination.upload`."""
        async with new_session() as session:
            for name, sha256 in files:
                key = "/".join(part for part in (self._prefix, directory.name, name) if part)
                await self._bucket.put(session, key, directory / name, sha256)
                yield name


class SftpDestination:
    """A directory on another host, by the system's own `sftp`, its keys and its known hosts."""

    def __init__(self, settings: CaptureSettings) -> None:
        parts = urlsplit(str(settings.upload_url))
        self.url = str(settings.upload_url).rstrip("/")
        self._directory = parts.path.rstrip("/") or "/"
        self._command = ["sftp", "-b", "-"]
        if settings.ssh_key_file is not None:
            self._command += ["-i", str(settings.ssh_key_file)]
        for option in (*settings.ssh_options, *_SSH_OPTIONS):  # the first that is given counts
            self._command += ["-o", option]
        if parts.port is not None:
            self._command += ["-P", str(parts.port)]
        host = f"[{parts.hostname}]" if ":" in (parts.hostname or "") else str(parts.hostname)
        self._command.append(f"{parts.username}@{host}" if parts.username else host)

    async def upload(self, directory: Path, files: Sequence[tuple[str, str]]) -> AsyncGenerator[str]:
        """See `UploadDestination.upload`. `sftp` prints each command before it does it, and ends with the first that fails."""
        target = f"{self._directory.rstrip('/')}/{directory.name}"
        needed = _list_required_directories(target, [name for name, _ in files])
        lines = [f"-mkdir {_quote_path(path)}" for path in needed]
        puts = [f"put {_quote_path(str(directory / name))} {_quote_path(f'{target}/{name}')}" for name, _ in files]
        process = await self._start()
        writer_task = asyncio.create_task(_write_stdin(process, "\n".join((*lines, *puts, "bye")) + "\n"))
        output: list[str] = []
        try:
            started = 0
            async for line in _read_lines(process):
                if line.startswith("sftp> put ") or line == "sftp> bye":
                    if started:
                        yield files[started - 1][0]
                    started += 1
                elif not line.startswith("sftp> "):
                    output = [*output, line][-3:]
            if await process.wait() != 0:
                message = "; ".join(output) or "sftp does not say why"
                raise HostEnvironmentError(f"{self.url} does not take the capture: {message}")
        finally:
            writer_task.cancel()
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(process.pid, signal.SIGKILL)
            await asyncio.gather(process.wait(), writer_task, return_exceptions=True)

    async def _start(self) -> asyncio.subprocess.Process:
        try:
            return await asyncio.create_subprocess_exec(
                *self._command, stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE,
                stderr=asyncio.subprocess.STDOUT, start_new_session=True,
            )  # fmt: skip
        except OSError as error:
            raise HostEnvironmentError(
                f"sftp cannot be run ({error.strerror}): install the client of OpenSSH"
            ) from error


async def _write_stdin(process: asyncio.subprocess.Process, text: str) -> None:
    assert process.stdin is not None
    with contextlib.suppress(ConnectionError):
        process.stdin.write(text.encode(errors="surrogateescape"))
        await process.stdin.drain()
        process.stdin.close()


async def _read_lines(process: asyncio.subprocess.Process) -> AsyncIterator[str]:
    assert process.stdout is not None
    while raw := await process.stdout.readline():
        yield raw.decode(errors="surrogateescape").strip()[:_MAX_LINE_LENGTH]


def _list_required_directories(target: str, names: Sequence[str]) -> list[str]:
    """Those that must be there, the outer ones first."""
    directories = {str(parent): None for parent in reversed(PurePosixPath(target).parents) if str(parent) != "/"}
    directories[target] = None
    for name in names:
        parts = name.split("/")[:-1]
        for count in range(1, len(parts) + 1):
            directories[f"{target}/{'/'.join(parts[:count])}"] = None
    return list(directories)


def _quote_path(path: str) -> str:
    """As one word of a batch of `sftp`, which takes no pattern for one within quotes."""
    if any(c in path for c in "\n\r\\"):
        raise HostEnvironmentError(f"{path!r} cannot be sent over ssh: its name has a line break or a backslash in it")
    return '"' + path.replace('"', '\\"') + '"'
