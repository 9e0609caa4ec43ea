"""Captures on disk: reading, verification, decryption and retention."""

import asyncio
import contextlib
import fcntl
import hashlib
import json
import os
import shutil
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError, StoredStateError
from holdfast.features.incident.capture.file_copy import CHUNK_BYTES, make_private_directory
from holdfast.features.incident.capture.rules import select_expired
from holdfast.features.incident.manifest import (
    CAPTURE_FORMAT,
    CapturedFile,
    CaptureManifest,
    CaptureState,
    file_from_json,
)
from holdfast.features.incident.settings import CaptureSettings
from holdfast.system.file_status import is_regular_file
from holdfast.system.files import make_directory, sync_directory, write_durably
from holdfast.system.storage.encryption import ENCRYPTED_SUFFIX, Decryptor

MANIFEST_FILE = "manifest.json"
FILES_DIR = "files"
PROGRESS_FILE = "files.jsonl"
"""List of the files copied so far. It is locked while a worker runs and removed when the capture finishes."""
UPLOAD_LOG_FILE = "sent.jsonl"
"""List of uploaded files, one per line."""
SNAPSHOTS_DIR = "diagnostics"
MAX_KEPT_SNAPSHOTS = 20


def get_captures_dir(settings: CaptureSettings, state_dir: Path) -> Path:
    return settings.directory or state_dir / "captures"


@dataclass(frozen=True, slots=True)
class VerificationProblem:
    """File that does not match the manifest."""

    path: str
    message: str


def read_capture(directory: Path) -> CaptureManifest:
    """Read a capture's manifest and current progress. Raises `HostEnvironmentError` or `StoredStateError`."""
    try:
        raw = (directory / MANIFEST_FILE).read_bytes()
    except OSError as error:
        raise HostEnvironmentError(f"could not read {directory / MANIFEST_FILE}: {error.strerror}") from error
    _require_current_format(directory, raw)
    capture = CaptureManifest.from_json(raw)
    if capture.is_finished:
        return replace(capture, directory=str(directory), sent_to=_find_upload_destination(directory))
    state = CaptureState.RUNNING if is_locked(directory) else CaptureState.INTERRUPTED
    return replace(capture, state=state, directory=str(directory), files=tuple(read_captured_files(directory)))


def _require_current_format(directory: Path, raw: bytes) -> None:
    with contextlib.suppress(ValueError, KeyError, TypeError):  # `from_json` reports a malformed manifest
        if (version := json.loads(raw)["format"]) != CAPTURE_FORMAT:
            raise StoredStateError(
                f"capture {directory} has format {version}, but this version of Holdfast reads format "
                f"{CAPTURE_FORMAT}. Use the version that took the capture, or read its files directly"
            )


def read_captures(captures_dir: Path, node: str | None = None) -> list[CaptureManifest]:
    """Return the captures in a directory, oldest first.

    Captures with an unreadable manifest or another format version are skipped, so they are never resumed or pruned.
    """
    captures = []
    for path in captures_dir.glob(f"epoch-*/{MANIFEST_FILE}"):
        with contextlib.suppress(HostEnvironmentError, StoredStateError):
            capture = read_capture(path.parent)
            if node in (None, capture.node):
                captures.append(capture)
    return sorted(captures, key=lambda c: (c.started_at_ms, c.node))


def read_captured_files(directory: Path) -> Iterator[CapturedFile]:
    """Yield the files in the progress list that exist with the recorded size."""
    try:
        lines = (directory / PROGRESS_FILE).read_bytes().splitlines()
    except OSError:
        return
    for line in lines:
        file = file_from_json(line)
        if file is None:
            continue
        with contextlib.suppress(OSError):
            if (directory / FILES_DIR / file.stored_name).stat().st_size == file.stored_bytes:
                yield file


def record_upload(directory: Path, destination: str, name: str) -> None:
    with (directory / UPLOAD_LOG_FILE).open("a") as file:
        file.write(json.dumps({"target": destination, "name": name}) + "\n")


def list_uploaded_files(directory: Path, destination: str) -> set[str]:
    return {name for uploaded_to, name in _read_upload_log(directory) if uploaded_to == destination}


def _find_upload_destination(directory: Path) -> str | None:
    """Return the last destination that received the manifest, which is uploaded after all other files."""
    return next((target for target, name in reversed(_read_upload_log(directory)) if name == MANIFEST_FILE), None)


def _read_upload_log(directory: Path) -> list[tuple[str, str]]:
    entries: list[tuple[str, str]] = []
    with contextlib.suppress(OSError):
        for line in (directory / UPLOAD_LOG_FILE).read_text().splitlines():
            with contextlib.suppress(ValueError, KeyError, TypeError):  # the last line may be truncated
                entry = json.loads(line)
                entries.append((str(entry["target"]), str(entry["name"])))
    return entries


def is_locked(directory: Path) -> bool:
    try:
        with (directory / PROGRESS_FILE).open("rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    except OSError:
        return False
    return False


def finalize_capture(directory: Path, capture: CaptureManifest) -> None:
    """Sync the capture's directories and write the final manifest."""
    for path in sorted({(directory / FILES_DIR / file.stored_name).parent for file in capture.files}):
        sync_directory(path)
    write_durably(directory / MANIFEST_FILE, capture.to_json(), None)
    (directory / PROGRESS_FILE).unlink(missing_ok=True)
    sync_directory(directory)


def prune_captures(captures_dir: Path, node: str, keep: int, retention_bytes: int) -> list[str]:
    """Remove the captures that exceed the retention limits and return their names."""
    captures = read_captures(captures_dir, node)
    kept = [(c.directory, c.size_bytes, c.is_finished) for c in captures if c.state is not CaptureState.RUNNING]
    expired = select_expired(kept, keep, retention_bytes)
    for directory in expired:
        shutil.rmtree(directory, ignore_errors=True)
    return [Path(directory).name for directory in expired]


def list_pending_snapshots(captures_dir: Path, node: str) -> list[Path]:
    """Return the diagnostic snapshots that are not yet part of a capture, oldest first."""
    # Match the timestamp too, because the name of another node can begin with this one's and a hyphen.
    return sorted((captures_dir / SNAPSHOTS_DIR).glob(f"{node}-{'[0-9]' * 8}T*.json*"))


def prepare_snapshots_dir(captures_dir: Path, node: str) -> Path:
    """Create the directory for pending diagnostic snapshots and remove the oldest ones to make space for one more."""
    make_directory(captures_dir, None)
    make_directory(captures_dir / SNAPSHOTS_DIR, None)
    for old in list_pending_snapshots(captures_dir, node)[: -MAX_KEPT_SNAPSHOTS + 1]:
        old.unlink(missing_ok=True)
    return captures_dir / SNAPSHOTS_DIR


def verify_capture(directory: Path) -> tuple[CaptureManifest, list[VerificationProblem]]:
    """Compare every file with the manifest. Raises the errors of `read_capture`."""
    capture = read_capture(directory)
    problems = []
    known = set()
    for file in capture.files:
        known.add(file.stored_name)
        if message := _verify_file(directory / FILES_DIR / file.stored_name, file):
            problems.append(VerificationProblem(file.path, message))
    for path in sorted((directory / FILES_DIR).rglob("*")):
        name = str(path.relative_to(directory / FILES_DIR))
        if is_regular_file(path) and name not in known and capture.is_finished:
            problems.append(VerificationProblem(name, "not in the manifest"))
    return capture, problems


class StoredCapture:
    """A capture that a command has named, in the worker of the node that stores it."""

    def __init__(self, captures_dir: Path, name: str) -> None:
        if not name.startswith("epoch-") or "/" in name:
            raise ConfigurationError(f"{name!r} is not the name of a capture. See `holdfast incident capture list`")
        self._directory = captures_dir / name

    async def verify(self) -> tuple[CaptureManifest, list[VerificationProblem]]:
        return await asyncio.to_thread(verify_capture, self._directory)


def _verify_file(path: Path, file: CapturedFile) -> str:
    try:
        with path.open("rb") as stored:
            digest = hashlib.sha256()
            size_bytes = 0
            while chunk := stored.read(CHUNK_BYTES):
                digest.update(chunk)
                size_bytes += len(chunk)
    except FileNotFoundError:
        return "file is missing"
    except OSError as error:
        return f"could not read file: {error.strerror}"
    if size_bytes != file.stored_bytes:
        return f"size is {size_bytes:,} bytes, expected {file.stored_bytes:,}"
    return "" if digest.hexdigest() == file.sha256 else "checksum mismatch"


def create_target(target: Path) -> None:
    """Create a new private directory for a copy of a capture. Raises `ConfigurationError`."""
    try:
        target.mkdir(mode=0o700, parents=True)
    except OSError as error:
        raise ConfigurationError(f"could not create {target}: {error.strerror}. Specify a new directory") from error


def decrypt_capture(directory: Path, identity_file: Path, target: Path) -> list[Path]:
    """Decrypt a capture into the new directory ``target`` and return the paths written.

    Raises `ConfigurationError` for invalid arguments, and `HostEnvironmentError` for a wrong key or a write error.
    """
    decryptor = Decryptor(identity_file)
    capture = read_capture(directory)
    create_target(target)
    written = []
    for file in capture.files:
        stored = directory / FILES_DIR / file.stored_name
        plain = target / file.stored_name.removesuffix(ENCRYPTED_SUFFIX)
        if not plain.resolve().is_relative_to(target.resolve()):
            raise HostEnvironmentError(f"manifest entry {file.stored_name!r} is outside the capture")
        try:
            make_private_directory(plain.parent)
            descriptor = os.open(plain, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW, 0o600)
            with stored.open("rb") as source, os.fdopen(descriptor, "wb") as out:
                if file.stored_name.endswith(ENCRYPTED_SUFFIX):
                    decryptor.decrypt(source, out, file.path)
                else:
                    shutil.copyfileobj(source, out, CHUNK_BYTES)
        except OSError as error:
            raise HostEnvironmentError(f"could not write {file.path} to {target}: {error}") from error
        written.append(plain)
    return written
