"""The directory of captures: reading, verifying, decrypting and removing what is there."""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import json
import os
import shutil
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

from holdfast.config.settings import CaptureSettings
from holdfast.forensics.capture.file_copy import CHUNK_BYTES, make_private_directory
from holdfast.forensics.capture.rules import select_expired
from holdfast.model.capture import CapturedFile, CaptureManifest, CaptureState, file_from_json
from holdfast.model.errors import ConfigurationError, HostEnvironmentError, StoredStateError
from holdfast.storage.encryption import ENCRYPTED_SUFFIX, Decryptor
from holdfast.system.files import make_directory, sync_directory, write_durably

MANIFEST_FILE = "manifest.json"
FILES_DIR = "files"
PROGRESS_FILE = "files.jsonl"
"""The list of what is taken so far; locked while somebody is at work, gone when the capture has ended."""
UPLOAD_LOG_FILE = "sent.jsonl"
"""What has arrived where captures are sent: a line for each file, the manifest's last."""
SNAPSHOTS_DIR = "moments"
MAX_KEPT_SNAPSHOTS = 20


def get_captures_dir(settings: CaptureSettings, state_dir: Path) -> Path:
    """The directory of captures."""
    return settings.directory or state_dir / "captures"


@dataclass(frozen=True, slots=True)
class VerificationProblem:
    """What `verify_capture` found wrong with one file."""

    path: str
    message: str


def read_capture(directory: Path) -> CaptureManifest:
    """The manifest of one capture, with what is taken so far; raises EnvironmentFault, RegisterError."""
    try:
        capture = CaptureManifest.from_json((directory / MANIFEST_FILE).read_bytes())
    except OSError as error:
        raise HostEnvironmentError(f"{directory / MANIFEST_FILE} cannot be read: {error.strerror}") from error
    if capture.is_finished:
        return replace(capture, directory=str(directory), sent_to=_find_upload_destination(directory))
    state = CaptureState.RUNNING if is_locked(directory) else CaptureState.INTERRUPTED
    return replace(capture, state=state, directory=str(directory), files=tuple(read_captured_files(directory)))


def read_captures(captures_dir: Path, node: str | None = None) -> list[CaptureManifest]:
    """All captures below a directory, or those of one node, oldest first; what is none is passed over."""
    captures = []
    for path in captures_dir.glob(f"epoch-*/{MANIFEST_FILE}"):
        with contextlib.suppress(HostEnvironmentError, StoredStateError):
            capture = read_capture(path.parent)
            if node in (None, capture.node):
                captures.append(capture)
    return sorted(captures, key=lambda c: (c.started_at_ms, c.node))


def read_captured_files(directory: Path) -> Iterator[CapturedFile]:
    """What the list of an interrupted capture names and is there, with its size."""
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
    """A file of a capture has arrived; raises OSError."""
    with (directory / UPLOAD_LOG_FILE).open("a") as file:
        file.write(json.dumps({"target": destination, "name": name}) + "\n")


def list_uploaded_files(directory: Path, destination: str) -> set[str]:
    """The files of a capture that have arrived at one place."""
    return {name for uploaded_to, name in _read_upload_log(directory) if uploaded_to == destination}


def _find_upload_destination(directory: Path) -> str | None:
    """Where the manifest arrived last: it is sent after everything else."""
    return next(
        (destination for destination, name in reversed(_read_upload_log(directory)) if name == MANIFEST_FILE), None
    )


def _read_upload_log(directory: Path) -> list[tuple[str, str]]:
    entries: list[tuple[str, str]] = []
    with contextlib.suppress(OSError):
        for line in (directory / UPLOAD_LOG_FILE).read_text().splitlines():
            with contextlib.suppress(ValueError, KeyError, TypeError):  # the last line may have been cut off
                entry = json.loads(line)
                entries.append((str(entry["target"]), str(entry["name"])))
    return entries


def is_locked(directory: Path) -> bool:
    """Whether somebody is at work on a capture."""
    try:
        with (directory / PROGRESS_FILE).open("rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    except OSError:
        return False
    return False


def finalize_capture(directory: Path, capture: CaptureManifest) -> None:
    """Write the manifest for good; raises OSError."""
    for path in sorted({(directory / FILES_DIR / file.stored_name).parent for file in capture.files}):
        sync_directory(path)
    write_durably(directory / MANIFEST_FILE, capture.to_json(), None)
    (directory / PROGRESS_FILE).unlink(missing_ok=True)
    sync_directory(directory)


def prune_captures(captures_dir: Path, node: str, keep: int, retention_bytes: int) -> list[str]:
    """Remove what is kept no longer; returns the names."""
    captures = read_captures(captures_dir, node)
    kept = [(c.directory, c.size_bytes, c.is_finished) for c in captures if c.state is not CaptureState.RUNNING]
    expired = select_expired(kept, keep, retention_bytes)
    for directory in expired:
        shutil.rmtree(directory, ignore_errors=True)
    return [Path(directory).name for directory in expired]


def list_pending_snapshots(captures_dir: Path, node: str) -> list[Path]:
    """The volatile evidence that no capture has yet, oldest first."""
    return sorted((captures_dir / SNAPSHOTS_DIR).glob(f"{node}-*.json*"))


def prepare_snapshots_dir(captures_dir: Path, node: str) -> Path:
    """Where volatile evidence waits for a capture; all but the newest is removed. Raises OSError."""
    make_directory(captures_dir, None)
    make_directory(captures_dir / SNAPSHOTS_DIR, None)
    for old in list_pending_snapshots(captures_dir, node)[: -MAX_KEPT_SNAPSHOTS + 1]:
        old.unlink(missing_ok=True)
    return captures_dir / SNAPSHOTS_DIR


def verify_capture(directory: Path) -> tuple[CaptureManifest, list[VerificationProblem]]:
    """Compare every file with the manifest; raises EnvironmentFault, RegisterError if that cannot be read."""
    capture = read_capture(directory)
    problems = []
    known = set()
    for file in capture.files:
        known.add(file.stored_name)
        message = _verify_file(directory / FILES_DIR / file.stored_name, file)
        if message:
            problems.append(VerificationProblem(file.path, message))
    for path in sorted((directory / FILES_DIR).rglob("*")):
        name = str(path.relative_to(directory / FILES_DIR))
        if path.is_file() and name not in known and capture.is_finished:
            problems.append(VerificationProblem(name, "it is not in the manifest"))
    return capture, problems


def _verify_file(path: Path, file: CapturedFile) -> str:
    try:
        with path.open("rb") as stored:
            digest, size_bytes = hashlib.sha256(), 0
            while chunk := stored.read(CHUNK_BYTES):
                digest.update(chunk)
                size_bytes += len(chunk)
    except FileNotFoundError:
        return "it is missing"
    except OSError as error:
        return f"it cannot be read: {error.strerror}"
    if size_bytes != file.stored_bytes:
        return f"it has {size_bytes:,} bytes instead of {file.stored_bytes:,}"
    return "" if digest.hexdigest() == file.sha256 else "its checksum is another one"


def decrypt_capture(directory: Path, identity_file: Path, target: Path) -> list[Path]:
    """Write every file of a capture, decrypted, below ``target``, which is made; returns what was written.

    Raises ConfigurationError for a wrong argument, EnvironmentFault where a key does not fit or there is no room.
    """
    decryptor, capture = Decryptor(identity_file), read_capture(directory)
    try:
        target.mkdir(mode=0o700, parents=True)
    except OSError as error:
        raise ConfigurationError(f"--to {target} cannot be made ({error.strerror}): name a new directory") from error
    written = []
    for file in capture.files:
        stored, plain = (
            directory / FILES_DIR / file.stored_name,
            target / file.stored_name.removesuffix(ENCRYPTED_SUFFIX),
        )
        if not plain.resolve().is_relative_to(target.resolve()):
            raise HostEnvironmentError(f"the manifest names {file.stored_name!r}, which is outside of the capture")
        try:
            make_private_directory(plain.parent)
            descriptor = os.open(plain, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW, 0o600)
            with stored.open("rb") as source, os.fdopen(descriptor, "wb") as out:
                if file.stored_name.endswith(ENCRYPTED_SUFFIX):
                    decryptor.decrypt(source, out, file.path)
                else:
                    shutil.copyfileobj(source, out, CHUNK_BYTES)
        except OSError as error:
            raise HostEnvironmentError(f"{file.path} cannot be written below {target}: {error}") from error
        written.append(plain)
    return written
