"""Repetition of ``hooks.on_role_change``."""

from __future__ import annotations

import pytest

from holdfast.agent.hooks import RoleChange, RoleChangeHooks
from holdfast.core.config.settings import HookSettings
from holdfast.dcs.event_log import EventLog
from holdfast_lab.memory_dcs import MemoryDcs
from tests.support.ha.builders import TIMEOUTS


@pytest.mark.parametrize(("is_outdated", "limits_s"), [(False, [0.02, 0.04]), (True, [0.02])])
async def test_hanging_hook_is_repeated_unless_the_role_has_changed(is_outdated: bool, limits_s: list[float]) -> None:
    event_log = EventLog(MemoryDcs("main"), "n1", TIMEOUTS)
    settings = HookSettings(on_role_change=("sleep", "600"), timeout_s=0.02, max_attempts=2)
    hooks = RoleChangeHooks(settings, "main", "n1", event_log, 30_000)
    if is_outdated:
        hooks.set_role("stopped", 2)
    await hooks._run_command(RoleChange("main", "n1", "primary", "standby", 2, 0))
    outcomes = [event.detail["outcome"] for event in event_log.recent]
    assert outcomes == [f"killed after {limit_s} s (timeout)" for limit_s in limits_s]
