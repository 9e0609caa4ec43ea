"""When captures, volume snapshots, uploads and diagnostics take place, and for how long a node waits for them."""

import asyncio
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.capture import CaptureTrigger
from holdfast.core.model.cluster_state import EpochPhase
from holdfast.core.model.deadline import WaitOutcome
from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError, PostgresError
from holdfast.core.model.lsn import WalPosition
from holdfast.features.incident.capture import scheduler
from holdfast.features.incident.capture.scheduler import URGENT_SNAPSHOT_TIMEOUT_MS, CaptureManager
from holdfast.features.incident.manifest import (
    CaptureFileKind,
    CaptureManifest,
    CaptureState,
    OmissionReason,
    OmittedItem,
)
from holdfast.features.incident.settings import CaptureSettings, IncidentTimeoutSettings
from holdfast.system.services import OptionalServices
from holdfast.system.waiting import Wait
from tests.support.agent.context import FakeAgent, fake, now_s, returning
from tests.support.ha.builders import TIMEOUTS, at
from tests.support.simulated_time import in_simulated_time
from tests.unit.ha.test_state_table import served_by_n2


@pytest.mark.parametrize("end", [at(1, 100), at(1, 101), None])
def test_standby_is_captured_before_every_clone(end: WalPosition | None) -> None:
    manager = CaptureManager(Mock(settings=Mock(get=lambda kind: kind())), Mock())
    o = replace(served_by_n2(), stopped_end_of_wal=end, needs_reinit=True)
    assert manager.is_due(CaptureTrigger.CLONE, o)


async def test_slow_snapshot_is_killed_only_if_the_cluster_needs_the_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    pid_file = tmp_path / "pid"
    pid_file.touch()
    capture = CaptureSettings(snapshot_command=("sh", "-c", f"printf $$ > {pid_file}; exec sleep 600"))
    settings = Mock(get=lambda _: capture, timeouts=Timeouts(), postgres=Mock(data_dir=tmp_path))
    settings.cluster.name = "main"
    settings.node.name = "n1"
    agent = Mock(settings=settings, services=OptionalServices(Timeouts(), Mock()))
    clock = Mock(return_value=0)
    monkeypatch.setattr(scheduler, "monotonic_ms", clock)
    serving = served_by_n2()
    assert serving.cluster_state is not None
    electing = replace(serving, cluster_state=replace(serving.cluster_state, phase=EpochPhase.ELECTING))
    manager = CaptureManager(agent, Mock())
    assert manager.is_snapshot_due(electing)
    manager.start_snapshot(electing, "rule")
    try:
        await Wait(30).until(lambda: bool(pid_file.read_text()))
        assert manager.waits_for_snapshot(electing, "rule")
        clock.return_value = URGENT_SNAPSHOT_TIMEOUT_MS
        assert manager.waits_for_snapshot(serving, "rule")
        assert not manager.waits_for_snapshot(electing, "rule")
        assert not manager.is_snapshot_due(electing)
        assert agent.event_log.record.call_args.kwargs["ok"] is False
        assert await Wait(30).until(lambda: not Path("/proc", pid_file.read_text()).exists()) is WaitOutcome.DONE
    finally:
        await manager.close()


CAPTURED = CaptureManifest("n1", "1", 2, "", CaptureTrigger.REWIND, CaptureState.COMPLETE, 0, "/captures/c1")
PARTIAL = replace(CAPTURED, omitted=(OmittedItem("base", CaptureFileKind.DATA, OmissionReason.NO_SPACE),))
UNWRITABLE = HostEnvironmentError("unwritable")


class Node:
    """A stopped node with a timeout of 4 s. Each attempt takes the next of ``results``; the last one repeats."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, *results: object, uploader: object = None) -> None:
        self.agent = FakeAgent()
        self.o = replace(served_by_n2(), policy=self.agent.policy.with_changes({"capture_timeout_s": 4}))
        self.is_needed = False
        self.requests: list[tuple[float, bool]] = []
        """The time that each attempt was given, and whether it was limited to the essential files."""
        self.reasons: list[str] = []
        self._results = list(results)
        monkeypatch.setattr(scheduler, "create_uploader", lambda *_: uploader)
        monkeypatch.setattr(scheduler, "is_needed_by_cluster", lambda o: self.is_needed)
        collector = fake(take_capture=returning(self._take), record_diagnostic_snapshot=self._record_diagnostics)
        self.manager = CaptureManager(self.agent, collector)

    def _take(self, request: Any, progress: object) -> object:
        self.requests.append((request.timeout_s, request.essentials_only))
        return self._results.pop(0) if len(self._results) > 1 else self._results[0]

    async def _record_diagnostics(self, reason: str) -> dict[str, Any]:
        self.reasons.append(reason)
        await asyncio.sleep(0.5)
        if reason.endswith("unwritable"):
            raise UNWRITABLE
        return {}

    async def capture(self) -> list[str]:
        """Return the kinds of the events."""
        await self.manager.capture(CaptureTrigger.REWIND, self.o, "rule", lambda step, fraction: None)
        return [event.kind for event in self.agent.event_log.recent if not event.kind.startswith("health.")]


@pytest.mark.parametrize(
    ("results", "is_needed", "timeouts_s", "kinds"),
    [
        ([CAPTURED], False, [4], ["capture.done"]),
        ([PARTIAL], False, [4], ["capture.partial"]),
        ([None], False, [4], []),
        ([OSError(), PostgresError(), ConfigurationError(), CAPTURED], False, [4, 3, 2, 1], ["capture.done"]),
        ([UNWRITABLE], False, [4, 3, 2, 1], ["capture.failed"]),
        ([UNWRITABLE], True, [0.5], ["capture.failed"]),
        ([KeyError("a bug")], False, [4], ["capture.failed"]),
    ],
)
@in_simulated_time
async def test_capture_is_retried_until_its_timeout_and_is_then_no_longer_due(
    monkeypatch: pytest.MonkeyPatch, results: list[object], is_needed: bool, timeouts_s: list[float], kinds: list[str]
) -> None:
    node = Node(monkeypatch, *results)
    node.is_needed = is_needed
    assert [node.manager.is_due(trigger, node.o) for trigger in CaptureTrigger] == [True, True, not is_needed]
    assert await node.capture() == kinds
    assert node.requests == [(timeout_s, is_needed) for timeout_s in timeouts_s]
    assert (node.manager.is_due(CaptureTrigger.CLONE, node.o), node.manager.in_progress) == (False, False)
    node.manager.reset()
    assert node.manager.is_due(CaptureTrigger.CLONE, node.o)
    for changes in ({"cluster_state": None}, {"policy": node.o.policy.with_changes({"capture_timeout_s": 0})}):
        assert not node.manager.is_due(CaptureTrigger.CLONE, replace(node.o, **changes))


@in_simulated_time
async def test_full_capture_that_the_cluster_begins_to_wait_for_keeps_its_deadline(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    node = Node(monkeypatch, UNWRITABLE)
    task = asyncio.create_task(node.capture())
    await asyncio.sleep(1.5)
    assert not node.manager.delays_clients(node.o)
    node.is_needed = True
    assert node.manager.delays_clients(node.o)
    task.cancel()
    await asyncio.wait([task])
    assert not node.manager.delays_clients(node.o)
    node.is_needed = False
    await node.capture()
    assert [timeout_s for timeout_s, _ in node.requests] == [4, 3, 2.5, 1.5, 0.5]


@pytest.mark.parametrize(
    ("failures", "duration_s", "is_needed", "kinds", "ended_s"),
    [
        (2, 0, False, ["capture.sent"], 2),
        (9, 0, False, ["capture.upload_failed"], 3),
        (0, 60, False, ["capture.upload_failed"], 4),
        (0, 0, True, [], 0),
    ],
)
@in_simulated_time
async def test_upload_delays_the_rejoin_only_until_the_timeout(
    monkeypatch: pytest.MonkeyPatch, failures: int, duration_s: int, is_needed: bool, kinds: list[str], ended_s: int
) -> None:
    async def upload(capture: CaptureManifest, progress: object) -> int:
        await asyncio.sleep(duration_s)
        if now_s() < failures:
            raise UNWRITABLE
        return 3

    node = Node(monkeypatch, CAPTURED, uploader=fake(url="s3://b", upload=upload))
    node.is_needed = is_needed
    assert (await node.capture(), now_s()) == (["capture.done", *kinds], ended_s)


@in_simulated_time
async def test_pending_captures_are_uploaded_at_intervals(monkeypatch: pytest.MonkeyPatch) -> None:
    results = iter([UNWRITABLE, 3, 0])
    upload = returning(lambda capture, progress: next(results))
    node = Node(monkeypatch, uploader=fake(url="s3://b", upload=upload, list_pending=returning(lambda: [CAPTURED])))
    counts = []
    for _ in range(6):
        node.manager.observe(node.o)
        await asyncio.sleep(TIMEOUTS.get(IncidentTimeoutSettings).capture_upload_interval_ms / 2000)
        counts.append(len(node.agent.list_events("capture.sent")))
    assert (counts, node.agent.list_codes()) == ([0, 0, 1, 1, 1, 1], [])


@in_simulated_time
async def test_each_kind_of_failure_gets_diagnostics_every_ten_seconds_which_a_capture_includes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    node = Node(monkeypatch, None)
    failures = ("hung", "first"), ("full", "unwritable"), ("hung", "second"), ("hung", "third"), None
    for now_ms, failure in zip((0, 1, 9999, 10_000, 0), failures, strict=True):
        monkeypatch.setattr(scheduler, "detect_primary_failure", lambda o, previous, failure=failure: failure)
        node.manager.observe(replace(node.o, now_ms=now_ms))
    assert await node.capture() == []
    assert (node.reasons, now_s(), node.agent.list_codes()) == (["first", "unwritable", "third"], 1.5, [])
