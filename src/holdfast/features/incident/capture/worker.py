"""Execution of one capture in a thread.

Each copied file is recorded immediately, so an interrupted capture can be resumed as long as the digest of pg_control
shows that the data directory is unchanged.
"""

import contextlib
import errno
import fcntl
import hashlib
import os
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path

import structlog

from holdfast.core.model.errors import PostgresError
from holdfast.features.incident.capture import file_copy, repository, rules
from holdfast.features.incident.capture.inventory import CaptureSource, CaptureWalRange, collect_sources
from holdfast.features.incident.manifest import (
    CapturedFile,
    CaptureFileKind,
    CaptureManifest,
    CaptureRequest,
    CaptureState,
    OmissionReason,
    OmittedItem,
    VolumeSnapshotResult,
    file_to_json,
)
from holdfast.features.incident.settings import CaptureSettings
from holdfast.postgres.layout import InstanceLayout, get_free_bytes
from holdfast.system.file_status import is_regular_file, path_exists
from holdfast.system.files import make_directory, supports_reflink, write_durably
from holdfast.system.storage.encryption import ENCRYPTED_SUFFIX, Encryptor

_log = structlog.get_logger(__name__)
RESERVED_SPACE_BYTES = 256 * 1024 * 1024
"""Free space that a capture must leave, so that the node can rejoin."""
_DISK_FULL_ERRNOS = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
_SYNC_INTERVAL_S = 1.0
_DIGEST_CHARACTERS = 16

ProgressCallback = Callable[[str, float | None], None]


@dataclass(frozen=True, slots=True)
class CaptureJob:
    """Inputs of a `CaptureWorker`."""

    node: str
    incarnation: str
    identity: str
    request: CaptureRequest
    layout: InstanceLayout
    captures_dir: Path
    settings: CaptureSettings
    encryptor: Encryptor | None
    wal_range: CaptureWalRange | None
    diagnostics: bytes
    versions: dict[str, str]
    snapshot: VolumeSnapshotResult | None = None
    reserved_space_bytes: int = RESERVED_SPACE_BYTES


def compute_directory_identity(data_dir: Path, incarnation: str) -> str:
    """Return a digest that changes whenever the data directory is started, rewound or replaced."""
    try:
        raw = (data_dir / "global" / "pg_control").read_bytes()
    except OSError:
        raw = f"no control file, {incarnation}".encode()
    return hashlib.sha256(raw).hexdigest()[:_DIGEST_CHARACTERS]


def find_existing_capture(captures_dir: Path, node: str, identity: str) -> CaptureManifest | None:
    """Return the latest capture, finished or not, of this state of the data directory."""
    matching = [c for c in repository.read_captures(captures_dir, node) if c.control_file_digest == identity]
    return matching[-1] if matching else None


class CaptureWorker:
    """One attempt at a capture."""

    def __init__(self, job: CaptureJob, cancelled: threading.Event, progress: ProgressCallback) -> None:
        self._job = job
        self._cancelled = cancelled
        self._progress = progress
        self._started_s = time.monotonic()
        self._captured: list[CapturedFile] = []
        self._omitted: list[OmittedItem] = []
        self._read_bytes = 0
        self._recipients = () if job.encryptor is None else job.encryptor.recipients

    def run(self) -> CaptureManifest:
        """Take or resume the capture and return the final manifest.

        Raises `CaptureWriteError`, `CaptureCancelledError`, or `PostgresError` if another worker holds the lock.
        """
        file_copy.lower_io_priority()
        job = self._job
        try:
            make_directory(job.captures_dir, None)
            existing = find_existing_capture(job.captures_dir, job.node, job.identity)
            if existing is not None and existing.is_finished:
                return existing
            if existing is not None and set(existing.encrypted_to) != set(self._recipients):
                existing = None  # no single key would read both the earlier and the new files
            directory = Path(existing.directory) if existing is not None else self._create_directory()
            with (directory / repository.PROGRESS_FILE).open("ab") as progress_file:
                self._lock(progress_file.fileno())
                capture = self._write_initial_manifest(directory, existing)
                self._rewrite_progress_file(progress_file.fileno())
                self._capture_all(directory, progress_file.fileno())
                capture = self._build_final_manifest(capture)
                self._remove_unlisted_files(directory / repository.FILES_DIR)
                repository.finalize_capture(directory, capture)
            self._prune()
        except OSError as error:
            raise file_copy.CaptureWriteError(error) from error
        return capture

    def _create_directory(self) -> Path:
        job = self._job
        name = f"epoch-{job.request.epoch}-{job.node}-{job.identity}"
        directory = job.captures_dir / name
        number = 1
        # A manifest here is unreadable or names other recipients. Do not overwrite that capture.
        while path_exists(directory / repository.MANIFEST_FILE):
            _log.warning("capture.earlier_attempt_kept", node=job.node, directory=str(directory))
            number += 1
            directory = job.captures_dir / f"{name}-{number}"
        make_directory(directory, None)
        make_directory(directory / repository.FILES_DIR, None)
        return directory

    def _lock(self, descriptor: int) -> None:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            raise PostgresError("a previous attempt at this capture is still running") from error

    def _write_initial_manifest(self, directory: Path, existing: CaptureManifest | None) -> CaptureManifest:
        job = self._job
        request = self._job.request
        capture = existing or CaptureManifest(
            node=job.node,
            incarnation=job.incarnation,
            epoch=request.epoch,
            control_file_digest=job.identity,
            trigger=request.trigger,
            state=CaptureState.RUNNING,
            started_at_ms=round(time.time() * 1000),
            directory=str(directory),
            end_of_wal=request.end_of_wal,
            divergence_lsn=None if job.wal_range is None else job.wal_range.divergence_lsn,
            encrypted_to=self._recipients,
        )
        if existing is not None:
            self._captured = list(repository.read_captured_files(directory))
            note = f"resumed after {len(self._captured)} files"
            capture = replace(capture, attempts=existing.attempts + 1, notes=(*existing.notes, note), files=())
        capture = replace(
            capture, state=CaptureState.RUNNING, tool_versions=job.versions, snapshot=job.snapshot or capture.snapshot
        )
        write_durably(directory / repository.MANIFEST_FILE, capture.to_json(), None)
        return capture

    def _rewrite_progress_file(self, progress_file: int) -> None:
        """Rewrite the list, because its last line may be truncated."""
        os.ftruncate(progress_file, 0)
        for file in self._captured:
            os.write(progress_file, file_to_json(file) + b"\n")

    def _capture_all(self, directory: Path, progress_file: int) -> None:
        job = self._job
        sources = {
            f.candidate.path: f
            for f in (*self._collect_snapshots(), *collect_sources(job.layout, job.settings, job.wal_range))
        }
        self._captured = [f for f in self._captured if f.path in sources or f.kind is CaptureFileKind.DIAGNOSTICS]
        known = {file.path for file in self._captured}
        planned = rules.plan_capture(
            (f.candidate for path, f in sources.items() if path not in known),
            self._compute_limits(directory),
            essentials_only=job.request.essentials_only,
        )
        self._omitted += planned.omitted
        destination = file_copy.CaptureTarget(directory / repository.FILES_DIR, job.encryptor, self._cancelled)
        synced_s = time.monotonic()
        for item in planned.items:
            self._progress("capturing", min(1.0, self._read_bytes / max(1, planned.size_bytes)))
            if (
                self._capture_item(item, sources[item.path], destination, progress_file)
                and time.monotonic() - synced_s > _SYNC_INTERVAL_S
            ):
                os.fsync(progress_file)
                synced_s = time.monotonic()

    def _capture_item(
        self, item: rules.CaptureItem, source: CaptureSource, destination: file_copy.CaptureTarget, progress_file: int
    ) -> bool:
        elapsed_s = time.monotonic() - self._started_s
        if not rules.fits_in_time(item, elapsed_s, self._read_bytes, self._job.request.timeout_s):
            is_urgent = self._job.request.essentials_only  # its time limit is not the policy's
            self._omit(item, OmissionReason.NODE_NEEDED if is_urgent else OmissionReason.TIMEOUT)
            return False
        if item.kind is CaptureFileKind.DIAGNOSTICS and item.path.endswith(ENCRYPTED_SUFFIX):
            destination = replace(destination, encryptor=None)  # already encrypted
        try:
            file = file_copy.capture_file(source.source, item, destination, redact=source.redact)
        except file_copy.FileSkippedError as skipped:
            self._omit(item, skipped.reason, skipped.detail)
            return False
        except file_copy.CaptureWriteError as failure:
            if failure.cause.errno not in _DISK_FULL_ERRNOS:
                raise
            self._omit(item, OmissionReason.NO_SPACE, failure.cause.strerror or "")
            return False
        if self._cancelled.is_set():
            raise file_copy.CaptureCancelledError("capture cancelled")
        os.write(progress_file, file_to_json(file) + b"\n")
        self._captured.append(file)
        self._read_bytes += file.size_bytes
        return True

    def _omit(self, item: rules.CaptureItem, reason: OmissionReason, detail: str = "") -> None:
        self._omitted.append(OmittedItem(item.path, item.kind, reason, 1, item.size_bytes, detail))

    def _collect_snapshots(self) -> list[CaptureSource]:
        """Return the current diagnostic snapshot and those saved when the failure began."""
        job = self._job
        timestamp = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        name = f"{repository.SNAPSHOTS_DIR}/{job.node}-{timestamp}-capture.json"
        current = rules.CaptureCandidate(name, CaptureFileKind.DIAGNOSTICS, len(job.diagnostics), rank=0)
        sources = [CaptureSource(current, job.diagnostics)] if job.diagnostics else []
        for path in repository.list_pending_snapshots(job.captures_dir, job.node):
            with contextlib.suppress(OSError):
                size_bytes = path.stat().st_size
                name = f"{repository.SNAPSHOTS_DIR}/{path.name}"
                candidate = rules.CaptureCandidate(name, CaptureFileKind.DIAGNOSTICS, size_bytes, rank=1)
                sources.append(CaptureSource(candidate, path))
        return sources

    def _compute_limits(self, directory: Path) -> rules.CaptureLimits:
        """Return the limits minus the files that a previous attempt has copied."""
        job = self._job
        settings = self._job.settings
        captured_bytes = sum(file.size_bytes for file in self._captured)
        captured_log_bytes = sum(file.size_bytes for file in self._captured if file.kind is CaptureFileKind.SERVER_LOG)
        control = job.layout.data_dir / "global" / "pg_control"
        can_reflink = job.encryptor is None and supports_reflink(control, directory / "probe")
        available_bytes = max(0, get_free_bytes(directory) - job.reserved_space_bytes)
        log_bytes = settings.server_log_bytes - captured_log_bytes
        return rules.CaptureLimits(settings.max_bytes - captured_bytes, available_bytes, log_bytes, can_reflink)

    def _build_final_manifest(self, capture: CaptureManifest) -> CaptureManifest:
        omitted = rules.group_omissions(self._omitted)
        is_complete = not any(entry.reason.is_unintended for entry in omitted)
        return replace(
            capture,
            state=CaptureState.COMPLETE if is_complete else CaptureState.PARTIAL,
            ended_at_ms=round(time.time() * 1000),
            files=tuple(self._captured),
            omitted=omitted,
        )

    def _remove_unlisted_files(self, files_dir: Path) -> None:
        """Remove incomplete files left by a previous attempt."""
        stored = {file.stored_name for file in self._captured}
        for path in files_dir.rglob("*"):
            if is_regular_file(path) and str(path.relative_to(files_dir)) not in stored:
                path.unlink(missing_ok=True)

    def _prune(self) -> None:
        """Remove the pending snapshots that this capture now contains, and expired captures."""
        job = self._job
        kept = {Path(file.path).name for file in self._captured if file.kind is CaptureFileKind.DIAGNOSTICS}
        for path in repository.list_pending_snapshots(job.captures_dir, job.node):
            if path.name in kept:
                path.unlink(missing_ok=True)
        removed = repository.prune_captures(
            job.captures_dir, job.node, job.settings.retention_count, job.settings.retention_bytes
        )
        if removed:
            _log.info("capture.pruned", node=job.node, captures=removed)
