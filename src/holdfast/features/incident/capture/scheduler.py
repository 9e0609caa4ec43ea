"""Scheduling of captures: before the data directory is modified, within a timeout, without delaying a promotion."""

import asyncio
import contextlib
from collections.abc import Callable, Mapping
from functools import partial
from typing import Protocol

import structlog
from pydantic import JsonValue

from holdfast.agent.feature_hooks import CaptureHooks
from holdfast.api.service import AgentContext
from holdfast.core.model.capture import CaptureTrigger
from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError, PostgresError
from holdfast.core.model.symptoms import encode_symptoms
from holdfast.features.incident.capture.rules import detect_primary_failure, is_needed_by_cluster
from holdfast.features.incident.capture.symptoms import detect_symptoms
from holdfast.features.incident.capture.upload import CaptureUploader, create_uploader
from holdfast.features.incident.manifest import CaptureManifest, CaptureRequest, VolumeSnapshotResult
from holdfast.features.incident.settings import CaptureSettings, IncidentPolicy, IncidentTimeoutSettings
from holdfast.features.incident.timeouts import DIAGNOSTICS_TIMEOUT_MS
from holdfast.ha.observation import Observation
from holdfast.postgres.volumes import is_empty
from holdfast.system import schedule
from holdfast.system.clock import monotonic_ms
from holdfast.system.commands import CommandResult, run_command
from holdfast.system.tasks import cancel_and_wait

ProgressCallback = Callable[[str, float | None], None]
log = structlog.get_logger(__name__)

URGENT_CAPTURE_TIMEOUT_MS = 500
"""Time for the capture of a node that a promotion or the quorum is waiting for; enough for the small files."""
URGENT_SNAPSHOT_TIMEOUT_MS = 2000
"""Time for the volume snapshot of such a node."""
CAPTURE_RETRY_INTERVAL_MS = 1000
"""Interval between attempts at a capture whose directory is not writable."""

MIN_DIAGNOSTICS_INTERVAL_MS = 10_000
"""Minimum interval between diagnostic snapshots for the same kind of failure."""


class EvidenceCollector(Protocol):
    """The file and SQL access of a capture: `CaptureCollector`, or its substitute in the simulator."""

    async def record_diagnostic_snapshot(self, reason: str) -> Mapping[str, JsonValue]: ...

    async def take_capture(self, request: CaptureRequest, progress: ProgressCallback) -> CaptureManifest | None: ...


class CaptureManager(CaptureHooks):
    """Agent service that takes diagnostic snapshots, captures the stopped node once, and uploads captures."""

    def __init__(self, agent: AgentContext, collector: EvidenceCollector) -> None:
        """Raise ConfigurationError if the upload destination is invalid."""
        self._settings = settings = agent.settings
        self._timeouts = settings.timeouts
        self._upload_interval_ms = settings.timeouts.get(IncidentTimeoutSettings).capture_upload_interval_ms
        self._node = settings.node.name
        self._collector = collector
        self._event_log = agent.event_log
        self._services = agent.services
        self._uploader = create_uploader(settings.get(CaptureSettings), settings.node.state_dir, settings.node.name)
        self._upload_task: asyncio.Task[bool] | None = None
        self._next_upload_ms = 0
        self._finished = False
        """True once the capture has succeeded or been abandoned, so that the data directory may be modified."""
        self._due_since_ms: int | None = None
        self._volume_snapshot: VolumeSnapshotResult | None = None
        self._snapshot_task: asyncio.Task[bool] | None = None
        self._snapshot_started_ms = 0
        self._previous_observation: Observation | None = None
        self._last_diagnostics_ms: dict[str, int] = {}
        self._diagnostics_tasks: set[asyncio.Task[bool]] = set()
        self._diagnostics_lock = asyncio.Lock()
        self.in_progress = False
        self._essentials_only = False

    def reset(self) -> None:
        """Allow a new capture, because the data directory was started or replaced."""
        self._finished = False
        self._due_since_ms = self._volume_snapshot = None
        if self._snapshot_task is not None and not self._snapshot_task.cancelling():
            self._snapshot_task.cancel()
        self._snapshot_task = None

    def is_snapshot_due(self, o: Observation) -> bool:
        """Return True if ``capture.snapshot_command`` has yet to be started for this state of the data directory."""
        is_enabled = bool(self._settings.get(CaptureSettings).snapshot_command) and _get_timeout_s(o) > 0
        return is_enabled and self._snapshot_task is None and o.cluster_state is not None

    def start_snapshot(self, o: Observation, rule: str) -> None:
        """Start ``capture.snapshot_command``, whose time counts toward that of the capture."""
        self._snapshot_started_ms = monotonic_ms()
        self._due_since_ms = self._snapshot_started_ms
        take = partial(self._take_volume_snapshot, o, rule)
        self._snapshot_task = asyncio.create_task(self._services.run_once(take, "volume snapshot"))

    def waits_for_snapshot(self, o: Observation, rule: str) -> bool:
        """Return True while the data directory must not change. Abandon a slow snapshot that delays clients."""
        task = self._snapshot_task
        if task is None or task.done() or self._volume_snapshot is not None:
            return False
        # Waiting for a CPU does not extend this, because the voters would abandon the promotion.
        limit_ms = min(URGENT_SNAPSHOT_TIMEOUT_MS, self._timeouts.promotion_timeout_ms // 2)
        is_needed = o.leader_or_candidate == o.member or is_needed_by_cluster(o)
        if not is_needed or monotonic_ms() - self._snapshot_started_ms < limit_ms:
            return True
        task.cancel()
        self._record_snapshot(CommandResult(False, "killed because the cluster was waiting for this node"), o, rule)
        return False

    def is_due(self, trigger: CaptureTrigger, o: Observation) -> bool:
        """Return True if a capture must precede the operation named by ``trigger``.

        While the cluster needs this node, only a rewind or clone is preceded by a capture, of the essential files.
        """
        if self._finished or o.cluster_state is None or _get_timeout_s(o) == 0:
            return False
        return trigger is not CaptureTrigger.START or not is_needed_by_cluster(o)

    def delays_clients(self, o: Observation) -> bool:
        """Return True if a full capture is running while the cluster needs this node."""
        return self.in_progress and not self._essentials_only and is_needed_by_cluster(o)

    async def capture(
        self, trigger: CaptureTrigger, o: Observation, rule: str, report_progress: ProgressCallback
    ) -> None:
        """Take a capture, retrying until the timeout. A failure is recorded in the event log and not raised."""
        self.in_progress = True
        self._essentials_only = is_needed_by_cluster(o)
        try:
            if self._diagnostics_tasks and not self._essentials_only:  # include snapshots in progress
                await asyncio.wait(set(self._diagnostics_tasks), timeout=DIAGNOSTICS_TIMEOUT_MS / 1000)
            if not await self._services.run_once(
                partial(self._capture_with_retries, trigger, o, rule, report_progress), "capture"
            ):
                self._event_log.record(
                    "capture.failed", o.promised_epoch, rule, reason="internal error; see the agent log"
                )
                self._finished = True
        finally:
            self.in_progress = False

    async def _capture_with_retries(
        self, trigger: CaptureTrigger, o: Observation, rule: str, progress: ProgressCallback
    ) -> None:
        epoch = _get_epoch(o)
        essentials_only = self._essentials_only
        wait_ms = URGENT_CAPTURE_TIMEOUT_MS if essentials_only else _get_timeout_s(o) * 1000
        started_ms = monotonic_ms()
        if self._due_since_ms is None:
            self._due_since_ms = started_ms
        deadline_ms = (started_ms if essentials_only else self._due_since_ms) + wait_ms
        while True:
            seconds = max(0.0, (deadline_ms - monotonic_ms()) / 1000)
            request = CaptureRequest(
                epoch,
                trigger,
                o.stopped_end_of_wal,
                o.get_leader_history(),
                seconds,
                essentials_only=essentials_only,
                snapshot=self._volume_snapshot,
            )
            try:
                captured = await self._collector.take_capture(request, progress)
            except (HostEnvironmentError, ConfigurationError, PostgresError, OSError) as error:
                if monotonic_ms() + CAPTURE_RETRY_INTERVAL_MS >= deadline_ms:
                    self._event_log.record("capture.failed", epoch, rule, reason=str(error))
                    break
                log.warning("capture.retrying", node=self._node, error=str(error))
                progress("waiting for the capture directory", None)
                await schedule.back_off(CAPTURE_RETRY_INTERVAL_MS / 1000)
                continue
            if captured is not None:
                self._record_capture(captured, epoch, rule, monotonic_ms() - started_ms)
                if self._uploader is not None and not essentials_only:
                    uploader = self._uploader
                    upload = partial(
                        self._upload_before_deadline, uploader, captured, epoch, rule, deadline_ms, progress
                    )
                    await self._services.run_once(upload, "capture upload")
            break
        self._finished = True

    async def _upload_before_deadline(
        self,
        uploader: CaptureUploader,
        captured: CaptureManifest,
        epoch: int,
        rule: str,
        deadline_ms: float,
        report_progress: ProgressCallback,
    ) -> None:
        """Upload before the node rejoins. After the deadline, leave the upload to the background task."""
        while True:
            try:
                async with asyncio.timeout(max(0, deadline_ms - monotonic_ms()) / 1000):
                    await self._upload(uploader, captured, epoch, rule, report_progress)
                return
            except (HostEnvironmentError, TimeoutError) as error:
                reason = str(error) or "timeout (policy capture_timeout_s)"
                if monotonic_ms() + CAPTURE_RETRY_INTERVAL_MS >= deadline_ms:
                    self._event_log.record("capture.upload_failed", epoch, rule, target=uploader.url, reason=reason)
                    self._next_upload_ms = monotonic_ms() + self._upload_interval_ms
                    return
            log.warning("capture.upload_failed", node=self._node, target=uploader.url, error=reason)
            report_progress("waiting for the upload destination", None)
            await schedule.back_off(CAPTURE_RETRY_INTERVAL_MS / 1000)

    async def _upload(
        self,
        uploader: CaptureUploader,
        captured: CaptureManifest,
        epoch: int,
        rule: str | None,
        report_progress: ProgressCallback,
    ) -> None:
        started_ms = monotonic_ms()
        if files := await uploader.upload(captured, report_progress):
            duration_ms = monotonic_ms() - started_ms
            self._event_log.record(
                "capture.sent", epoch, rule, target=uploader.url, files=files, duration_ms=duration_ms
            )

    async def _upload_pending(self, uploader: CaptureUploader) -> None:
        try:
            for capture in await uploader.list_pending():
                await self._upload(uploader, capture, capture.epoch, None, lambda step, fraction: None)
        except HostEnvironmentError as error:
            log.warning("capture.upload_failed", node=self._node, target=uploader.url, error=str(error))

    def _schedule_upload(self) -> None:
        """Start uploading pending captures if the interval has elapsed and no capture or upload is running."""
        if (
            self._uploader is None
            or self.in_progress
            or (self._upload_task is not None and not self._upload_task.done())
        ):
            return
        now_ms = monotonic_ms()
        if now_ms >= self._next_upload_ms:
            self._next_upload_ms = now_ms + self._upload_interval_ms
            upload = partial(self._upload_pending, self._uploader)
            self._upload_task = asyncio.create_task(self._services.run_once(upload, "capture upload"))

    async def _take_volume_snapshot(self, o: Observation, rule: str) -> None:
        settings = self._settings.get(CaptureSettings)
        data_dir = self._settings.postgres.data_dir
        with contextlib.suppress(OSError):  # an unreadable directory is still worth a snapshot
            if await asyncio.to_thread(is_empty, data_dir):
                return
        variables = {
            "HOLDFAST_CLUSTER": self._settings.cluster.name,
            "HOLDFAST_NODE": self._node,
            "HOLDFAST_EPOCH": str(_get_epoch(o)),
            "HOLDFAST_DATA_DIR": str(data_dir),
        }
        limit_s = min(settings.snapshot_timeout_s, _get_timeout_s(o))
        outcome = await run_command(settings.snapshot_command, variables, limit_s, self._timeouts.kill_timeout_ms)
        self._record_snapshot(outcome, o, rule)

    def _record_snapshot(self, outcome: CommandResult, o: Observation, rule: str) -> None:
        duration_ms = monotonic_ms() - self._snapshot_started_ms
        self._volume_snapshot = VolumeSnapshotResult(outcome.ok, outcome.message, duration_ms)
        self._event_log.record(
            "snapshot.done", _get_epoch(o), rule, ok=outcome.ok, outcome=outcome.message, duration_ms=duration_ms
        )

    def _record_capture(self, captured: CaptureManifest, epoch: int, rule: str, duration_ms: int) -> None:
        kind = "capture.done" if not captured.missing_items else "capture.partial"
        missing = "; ".join(f"{item.name}: {item.reason.description}" for item in captured.missing_items[:5])
        self._event_log.record(
            kind,
            epoch,
            rule,
            files=len(captured.files),
            bytes=captured.size_bytes,
            duration_ms=duration_ms,
            directory=captured.directory,
            attempts=captured.attempts,
            encrypted=bool(captured.encrypted_to),
            missing=missing,
        )

    def observe(self, o: Observation) -> None:
        """Start due uploads, and a diagnostic snapshot if the local primary has failed. Does not block."""
        self._schedule_upload()
        failure = detect_primary_failure(o, self._previous_observation)
        self._previous_observation = o
        if failure is None or _get_timeout_s(o) == 0:
            return
        failure_kind, reason = failure
        self._last_diagnostics_ms = {
            kind: at_ms
            for kind, at_ms in self._last_diagnostics_ms.items()
            if o.now_ms - at_ms < MIN_DIAGNOSTICS_INTERVAL_MS
        }
        if failure_kind in self._last_diagnostics_ms:
            return
        self._last_diagnostics_ms[failure_kind] = o.now_ms
        task = asyncio.create_task(
            self._services.run_once(partial(self._collect_diagnostics, reason, o.promised_epoch), "diagnostics")
        )
        self._diagnostics_tasks.add(task)
        task.add_done_callback(self._diagnostics_tasks.discard)

    async def close(self) -> None:
        await cancel_and_wait(*self._diagnostics_tasks, self._upload_task, self._snapshot_task)

    async def _collect_diagnostics(self, reason: str, epoch: int) -> None:
        try:
            async with self._diagnostics_lock:
                snapshot = await self._collector.record_diagnostic_snapshot(reason)
        except (HostEnvironmentError, PostgresError, OSError) as error:
            log.warning("diagnostics.failed", node=self._node, error=str(error))
            return
        log.info("diagnostics.collected", node=self._node, reason=reason, epoch=epoch)
        if symptoms := detect_symptoms(snapshot):
            details = encode_symptoms(symptoms)
            self._event_log.record("primary.symptoms_detected", epoch, None, reason=reason, symptoms=details)


def _get_timeout_s(o: Observation) -> int:
    return o.policy.get(IncidentPolicy).capture_timeout_s


def _get_epoch(o: Observation) -> int:
    return o.cluster_state.epoch if o.cluster_state is not None else o.promised_epoch
