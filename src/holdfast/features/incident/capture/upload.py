"""Upload of captures over SFTP or to S3-compatible storage, in case the node's own disk is failing.

The manifest is uploaded last and marks the copy as complete. Uploaded files are recorded locally, so an interrupted
upload resumes even after an agent restart.
"""

import asyncio
import contextlib
import hashlib
import os
import signal
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from pathlib import Path, PurePosixPath
from typing import Protocol
from urllib.parse import urlsplit

from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError
from holdfast.features.incident.capture import repository
from holdfast.features.incident.manifest import CaptureManifest
from holdfast.features.incident.settings import CaptureSettings
from holdfast.system.commands import get_operator_environment
from holdfast.system.storage.s3 import S3Bucket, S3Credentials

_SSH_OPTIONS = ("BatchMode=yes", "ConnectTimeout=10", "ServerAliveInterval=10", "ServerAliveCountMax=3")
_MAX_LINE_LENGTH = 4096
ProgressCallback = Callable[[str, float | None], None]


class UploadDestination(Protocol):
    """Upload target. ``url`` identifies it and contains no secrets."""

    url: str

    def upload(self, directory: Path, files: Sequence[tuple[str, str]]) -> AsyncGenerator[str]:
        """Upload (name, SHA-256) pairs in order and yield each completed name. Raises `HostEnvironmentError`."""


class CaptureUploader:
    """Resumable upload of one node's captures."""

    def __init__(self, destination: UploadDestination, base: Path, node: str) -> None:
        self._destination = destination
        self._base_dir = base
        self._node = node
        self.url = destination.url

    async def upload(self, capture: CaptureManifest, progress: ProgressCallback) -> int:
        """Upload the remaining files and return their number. Raises `HostEnvironmentError`."""
        directory = Path(capture.directory)
        files = [(f"{repository.FILES_DIR}/{file.stored_name}", file.sha256) for file in capture.files]
        try:
            manifest = await asyncio.to_thread((directory / repository.MANIFEST_FILE).read_bytes)
            files.append((repository.MANIFEST_FILE, hashlib.sha256(manifest).hexdigest()))
            uploaded = await asyncio.to_thread(repository.list_uploaded_files, directory, self.url)
            missing = [item for item in files if item[0] not in uploaded]
            done = 0
            async with contextlib.aclosing(self._destination.upload(directory, missing)) as sent:
                async for name in sent:
                    await asyncio.to_thread(repository.record_upload, directory, self.url, name)
                    done += 1
                    progress("uploading the capture", done / len(missing))
        except OSError as error:
            raise HostEnvironmentError(f"could not read {directory}: {error.strerror or error}") from error
        return len(missing)

    async def list_pending(self) -> list[CaptureManifest]:
        """Return the finished captures that have not been uploaded to this destination, oldest first."""
        captures = await asyncio.to_thread(repository.read_captures, self._base_dir, self._node)
        return [c for c in captures if c.is_finished and c.sent_to != self.url]


def create_uploader(settings: CaptureSettings, state_dir: Path, node: str) -> CaptureUploader | None:
    """Return the configured uploader, or None without ``capture.upload_url``. Raises `ConfigurationError`."""
    if settings.upload_url is None:
        return None
    base = repository.get_captures_dir(settings, state_dir)
    parts = urlsplit(settings.upload_url)
    if parts.scheme == "ssh":
        return CaptureUploader(SftpDestination(settings), base, node)
    if settings.s3_endpoint is None or settings.s3_key_file is None:
        raise ConfigurationError("an s3:// capture.upload_url requires capture.s3_endpoint and capture.s3_key_file")
    return CaptureUploader(S3Destination(settings, settings.s3_endpoint, settings.s3_key_file), base, node)


class S3Destination:
    """Key prefix in an S3 bucket."""

    def __init__(self, settings: CaptureSettings, endpoint: str, key_file: Path) -> None:
        parts = urlsplit(str(settings.upload_url))
        self.url = str(settings.upload_url).rstrip("/")
        self._prefix = parts.path.strip("/")
        self._bucket = S3Bucket(
            endpoint, parts.netloc, settings.s3_region, S3Credentials.read(key_file), settings.s3_ca_file
        )

    async def upload(self, directory: Path, files: Sequence[tuple[str, str]]) -> AsyncGenerator[str]:
        for name, sha256 in files:
            key = "/".join(part for part in (self._prefix, directory.name, name) if part)
            await self._bucket.put(key, directory / name, sha256)
            yield name


class SftpDestination:
    """Directory on another host, written with the system's ``sftp`` client and SSH configuration."""

    def __init__(self, settings: CaptureSettings) -> None:
        parts = urlsplit(str(settings.upload_url))
        self.url = str(settings.upload_url).rstrip("/")
        self._directory = parts.path.rstrip("/") or "/"
        self._command = ["sftp", "-b", "-"]
        if settings.ssh_key_file is not None:
            self._command += ["-i", str(settings.ssh_key_file)]
        for option in (*settings.ssh_options, *_SSH_OPTIONS):  # ssh uses the first value of each option
            self._command += ["-o", option]
        if parts.port is not None:
            self._command += ["-P", str(parts.port)]
        host = f"[{parts.hostname}]" if ":" in (parts.hostname or "") else str(parts.hostname)
        self._command.append(f"{parts.username}@{host}" if parts.username else host)

    async def upload(self, directory: Path, files: Sequence[tuple[str, str]]) -> AsyncGenerator[str]:
        """Run one batch. ``sftp`` echoes each command and stops on failure, so each echo confirms the previous file."""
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
                message = "; ".join(output) or "sftp failed without a message"
                raise HostEnvironmentError(f"could not upload capture to {self.url}: {message}")
        finally:
            writer_task.cancel()
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(process.pid, signal.SIGKILL)
            await asyncio.gather(process.wait(), writer_task, return_exceptions=True)

    async def _start(self) -> asyncio.subprocess.Process:
        try:
            return await asyncio.create_subprocess_exec(
                *self._command,
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=asyncio.subprocess.STDOUT,
                env=get_operator_environment(),
                start_new_session=True,
            )
        except OSError as error:
            raise HostEnvironmentError(f"could not run sftp: {error.strerror}. Install the OpenSSH client") from error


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
    """Return the remote directories to create, parents first."""
    directories = {str(parent): None for parent in reversed(PurePosixPath(target).parents) if str(parent) != "/"}
    directories[target] = None
    for name in names:
        parts = name.split("/")[:-1]
        for count in range(1, len(parts) + 1):
            directories[f"{target}/{'/'.join(parts[:count])}"] = None
    return list(directories)


def _quote_path(path: str) -> str:
    """Quote a path for an ``sftp`` batch, which also disables globbing."""
    if any(c in path for c in "\n\r\\"):
        raise HostEnvironmentError(f"cannot upload {path!r} over SFTP: the name contains a newline or backslash")
    return '"' + path.replace('"', '\\"') + '"'
