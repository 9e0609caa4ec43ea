"""The captures that precede a clone, and the wait for a volume snapshot."""

from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.capture import CaptureTrigger
from holdfast.core.model.cluster_state import EpochPhase
from holdfast.core.model.deadline import WaitOutcome
from holdfast.core.model.lsn import WalPosition
from holdfast.features.incident.capture import scheduler
from holdfast.features.incident.capture.scheduler import URGENT_SNAPSHOT_TIMEOUT_MS, CaptureManager
from holdfast.features.incident.settings import CaptureSettings
from holdfast.system.services import OptionalServices
from holdfast.system.waiting import Wait
from tests.support.ha.builders import at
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
