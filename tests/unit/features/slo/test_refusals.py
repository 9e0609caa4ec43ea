"""The conditions of a cluster under which a game day is refused."""

from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from holdfast.cluster.restart import ROLLING_RESTART
from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.findings import Finding, Severity
from holdfast.features.backup.types import JobAccess, JobStatus
from holdfast.features.slo import inspection
from holdfast.features.slo.settings import GameDayFault
from holdfast_lab.memory_dcs import MemoryDcs

KEYS = DcsKeys("shop")
BACKUP = JobStatus("1", "backup", None, JobAccess.WRITE, "n2", 0).to_json()
RESTART = ROLLING_RESTART.to_json()
OPT_OUT = (Finding("durability_opt_out", Severity.WARNING, "role batch does not wait"),)
CASES: dict[str, tuple[dict[str, Any], str, str]] = {
    "ready": ({}, "", ""),
    "unhealthy": ({"healthy": False}, "not healthy", "not healthy"),
    "too small": ({"size_limit": Finding("limited_redundancy", Severity.NOTICE, "one node")}, "one node", "one node"),
    "backup": ({"keys": {KEYS.backup_jobs + "n2": BACKUP}}, "backup is running on n2", "backup is running on n2"),
    "rolling restart": ({"keys": {KEYS.procedure("restart", ""): RESTART}}, "restart is", "restart is"),
    "pending restart": ({"pending_restart": ("shared_buffers",)}, "a restart is", "a restart is"),
    "membership": ({"node_change": Mock()}, "being added", "being added"),
    "switchover": ({"switchover_target": "n2"}, "in progress", "in progress"),
    "slots": ({"slots": ["slot cdc is not ready"]}, "slot cdc", "slot cdc"),
    "opt-out on a node": ({"node_findings": OPT_OUT}, "role batch", ""),
    "opt-out in a proxy": ({"findings": {"proxy p1": OPT_OUT}}, "role batch", ""),
    "degraded quorum": ({"num_sync": 0}, "asynchronous", ""),
    "asynchronous policy": ({"policy": {"durability": "asynchronous"}}, "asynchronous", ""),
    "approval": ({"policy": {"promotion": "approved"}}, "holdfast failover approve", ""),
}
"""The difference from a ready cluster, and the reasons for refusing a crash and a switchover."""


@pytest.mark.parametrize("fault", GameDayFault)
@pytest.mark.parametrize("name", CASES)
async def test_refusal(name: str, fault: GameDayFault, monkeypatch: pytest.MonkeyPatch) -> None:
    case, for_crash, for_switchover = CASES[name]
    dcs, slots = MemoryDcs("shop"), case.get("slots", [])
    for key, value in case.get("keys", {}).items():
        await dcs.put(key, value)
    node = Mock(pending_restart=case.get("pending_restart", ()), findings=case.get("node_findings", ()))
    status = Mock(paused=False, healthy=case.get("healthy", True), nodes=[node], problems=())
    status.size_limit = case.get("size_limit")
    status.findings = case.get("findings", {})
    state = Mock(switchover_target=case.get("switchover_target"), node_change=case.get("node_change"))
    state.committed.quorum.num_sync = case.get("num_sync", 1)
    cluster = Mock(dcs=lambda: dcs, read_cluster_state=AsyncMock(return_value=state))
    cluster.name = "shop"
    cluster.read_policy = AsyncMock(return_value=DEFAULT_POLICY.with_changes(case.get("policy", {})))
    monkeypatch.setattr(inspection, "read_status", AsyncMock(return_value=status))
    monkeypatch.setattr(inspection, "read_slo_report", AsyncMock(return_value=Mock(objectives=())))
    monkeypatch.setattr(inspection, "list_slots_at_risk", AsyncMock(return_value=slots))
    monkeypatch.setattr(
        inspection, "dry_run_switchover", AsyncMock(side_effect=HoldfastError(*slots) if slots else None)
    )
    expected = for_crash if fault is GameDayFault.CRASH else for_switchover
    reasons = await inspection.list_refusals(cluster, fault)
    assert [expected in reason for reason in reasons] == ([True] if expected else [])
