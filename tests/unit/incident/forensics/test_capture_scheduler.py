"""The captures that precede a clone."""

from __future__ import annotations

from dataclasses import replace
from unittest.mock import Mock

import pytest

from holdfast.core.config.settings import CaptureSettings
from holdfast.core.model.capture import CaptureTrigger
from holdfast.core.model.lsn import WalPosition
from holdfast.incident.forensics.capture.scheduler import CaptureManager
from tests.support.ha.builders import at
from tests.unit.ha.test_state_table import served_by_n2


@pytest.mark.parametrize("end", [at(1, 100), at(1, 101), None])
def test_standby_is_captured_before_every_clone(end: WalPosition | None) -> None:
    manager = CaptureManager(Mock(settings=Mock(capture=CaptureSettings())), Mock())
    o = replace(served_by_n2(), stopped_end_of_wal=end, needs_reinit=True)
    assert manager.is_due(CaptureTrigger.CLONE, o)
