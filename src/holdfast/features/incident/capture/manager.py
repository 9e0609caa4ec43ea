"""Preparation of a capture of the local PostgreSQL instance, and supervision of the worker thread."""

import asyncio
import contextlib
import io
import os
import platform
import threading
import time
from collections.abc import Mapping
from functools import partial
from pathlib import Path

import structlog
from pydantic import JsonValue

from holdfast import __version__
from holdfast.core.model.capture import CaptureTrigger
from holdfast.core.model.cluster_state import NO_INCARNATION
from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError, PostgresError
from holdfast.core.model.lsn import Lsn, is_on_history
from holdfast.features.incident.capture.diagnostic_snapshot import serialize_snapshot, take_diagnostic_snapshot
from holdfast.features.incident.capture.file_copy import CaptureCancelledError, CaptureWriteError
from holdfast.features.incident.capture.inventory import CaptureWalRange
from holdfast.features.incident.capture.repository import get_captures_dir, prepare_snapshots_dir
from holdfast.features.incident.capture.worker import (
    CaptureJob,
    CaptureWorker,
    ProgressCallback,
    compute_directory_identity,
)
from holdfast.features.incident.manifest import CaptureManifest, CaptureRequest
from holdfast.features.incident.settings import CaptureSettings
from holdfast.postgres.crashes import is_crashed_primary
from holdfast.postgres.instance import Instance
from holdfast.postgres.wal.control_file import ControlFile, read_control
from holdfast.postgres.wal.timelines import find_divergence_point, read_history
from holdfast.system.file_status import path_exists
from holdfast.system.files import write_durably
from holdfast.system.storage.encryption import ENCRYPTED_SUFFIX, Encryptor

_log = structlog.get_logger(__name__)
_GRACE_PERIOD_S = 5.0
"""Time allowed for the worker to finish its current chunk. It bounds the wait for a hung file system."""
_DEFAULT_SEGMENT_BYTES = 16 * 1024 * 1024


def require_outside(directory: Path, data_dir: Path) -> None:
    """Raise `ConfigurationError` if a rewind or a clone would remove the captures in ``directory``."""
    if directory.resolve().is_relative_to(data_dir.resolve()):
        raise ConfigurationError(
            f"capture.directory = {str(directory)!r} is inside postgres.data_dir. Choose another directory"
        )


class CaptureCollector:
    """Source of captures and diagnostic snapshots of one instance. Invalid settings raise `ConfigurationError`."""

    def __init__(self, instance: Instance, settings: CaptureSettings) -> None:
        self._instance = instance
        self._settings = settings
        self._encryptor = Encryptor(settings.recipients) if settings.recipients else None
        self.directory = get_captures_dir(settings, instance.state_dir)
        require_outside(self.directory, instance.layout.data_dir)

    async def record_diagnostic_snapshot(self, reason: str) -> Mapping[str, JsonValue]:
        """Take a snapshot, save it for the next capture and return it. Raises `HostEnvironmentError`."""
        instance = self._instance
        snapshot = await self._take_snapshot(reason)
        try:
            write = partial(self._write_snapshot, serialize_snapshot(snapshot))
            await instance.run_disk_io("snapshot", write)
        except (OSError, PostgresError) as error:
            raise HostEnvironmentError(f"could not write to capture.directory {self.directory}: {error}") from error
        return snapshot

    async def take_capture(self, request: CaptureRequest, progress: ProgressCallback) -> CaptureManifest | None:
        """Capture the stopped data directory, or return None if there is nothing to capture.

        A finished capture of the same directory state is returned as is. The result may be partial. Raises
        `HostEnvironmentError` on a write error or a hang; repeating the request resumes the capture.
        """
        instance = self._instance
        layout = instance.layout
        if instance.running or path_exists(layout.incomplete_marker) or not path_exists(layout.data_dir):
            return None
        control = await self._read_control()
        if request.trigger is CaptureTrigger.START and not await is_crashed_primary(instance):
            return None
        incarnation = layout.read_incarnation() or NO_INCARNATION
        reason = f"capture before {request.trigger}"
        snapshot = b"" if request.essentials_only else serialize_snapshot(await self._take_snapshot(reason))
        job = CaptureJob(
            node=instance.node,
            incarnation=incarnation,
            identity=await asyncio.to_thread(compute_directory_identity, layout.data_dir, incarnation),
            request=request,
            layout=layout,
            captures_dir=self.directory,
            settings=self._settings,
            encryptor=self._encryptor,
            wal_range=await self._find_wal_range(request, control),
            diagnostics=snapshot,
            versions=self._collect_versions(),
            snapshot=request.snapshot,
        )
        return await self._run_worker(job, progress)

    async def _run_worker(self, job: CaptureJob, progress: ProgressCallback) -> CaptureManifest:
        cancelled = threading.Event()
        worker = CaptureWorker(job, cancelled, progress)
        future = asyncio.ensure_future(self._instance.disk.call("capture", worker.run, None))
        try:
            done, _ = await asyncio.wait({future}, timeout=job.request.timeout_s + _GRACE_PERIOD_S)
            if not done:
                cancelled.set()
                await asyncio.wait({future}, timeout=_GRACE_PERIOD_S)
            if not future.done():
                future.cancel()
                raise HostEnvironmentError(
                    f"capture of {job.layout.data_dir} to {self.directory} did not finish within "
                    f"{job.request.timeout_s + 2 * _GRACE_PERIOD_S:.0f} s. Check for a hung file system "
                    "or CPU starvation"
                )
            return future.result()
        except (CaptureCancelledError, PostgresError) as error:
            raise HostEnvironmentError(f"capture did not finish: {error}") from error
        except CaptureWriteError as error:
            raise HostEnvironmentError(
                f"could not write to capture.directory {self.directory}: {error.cause.strerror or error.cause}"
            ) from error
        finally:
            cancelled.set()  # stop the thread if this task was cancelled

    async def _take_snapshot(self, reason: str) -> Mapping[str, JsonValue]:
        settings = self._settings
        return await take_diagnostic_snapshot(
            self._instance, reason, kernel_log=settings.kernel_log, secrets=settings.include_secrets
        )

    async def _read_control(self) -> ControlFile | None:
        instance = self._instance
        try:
            return await read_control(instance.installation, instance.layout.data_dir, instance.user)
        except PostgresError as error:
            _log.warning("capture.control_file_unreadable", node=instance.node, error=str(error))
            return None

    async def _find_wal_range(self, request: CaptureRequest, control: ControlFile | None) -> CaptureWalRange | None:
        """Return the end of WAL and, if it can be determined, the divergence point."""
        if (end := request.end_of_wal) is None:
            return None
        divergence_lsn: Lsn | None = None
        history = None
        if request.leader_history is not None and not is_on_history(end, *request.leader_history):
            history = await asyncio.to_thread(read_history, self._instance.layout.wal_dir, end.timeline)
            with contextlib.suppress(PostgresError):
                divergence_lsn = find_divergence_point(end, history or (), *request.leader_history).lsn
        segment_bytes = control.segment_bytes if control is not None else _DEFAULT_SEGMENT_BYTES
        return CaptureWalRange(end.timeline, end.lsn, divergence_lsn, segment_bytes, history or ())

    def _write_snapshot(self, content: bytes) -> None:
        timestamp = time.strftime("%Y%m%dT%H%M%S", time.gmtime()) + f"{time.time() % 1:.3f}Z"[1:]
        name = f"{self._instance.node}-{timestamp}.json"
        if self._encryptor is not None:
            encrypted = io.BytesIO()
            self._encryptor.encrypt(io.BytesIO(content), encrypted)
            content = encrypted.getvalue()
            name = name + ENCRYPTED_SUFFIX
        write_durably(prepare_snapshots_dir(self.directory, self._instance.node) / name, content, None)

    def _collect_versions(self) -> dict[str, str]:
        return {
            "holdfast": __version__,
            "postgresql": ".".join(map(str, self._instance.installation.version)),
            "python": platform.python_version(),
            "kernel": os.uname().release,
        }
