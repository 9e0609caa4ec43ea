"""The names that `holdfast node remove` and `reinit` accept, and the alarms that end their wait."""

from __future__ import annotations

from typing import cast
from unittest.mock import AsyncMock, MagicMock

import pytest

from holdfast.api.client import ClusterClient
from holdfast.cluster import membership
from holdfast.cluster.membership import _check_name, _NodeWatcher, change_node, plan_node_change
from holdfast.core.model.cluster_state import ClusterState, Member, NodeChange, NodeOperation, NodeRecord, NodeState
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import ConfigurationError, HoldfastError
from holdfast.core.model.event import Event
from holdfast.core.model.findings import Finding, Severity
from holdfast_lab.memory_dcs import MemoryDcs
from tests.support.ha.builders import N2, make_state, report


class StoredCluster:
    """A cluster from which n4 was removed, and to which n5 is being added."""

    async def read_cluster_state(self) -> ClusterState:
        return make_state().with_node_change(NodeChange(NodeOperation.ADD, "n5"))

    async def events(self) -> tuple[Event, ...]:
        return (Event(0, "n1", "membership.changed", 1, None, {"operation": "remove", "node": "n4"}),)


CLUSTER = cast("ClusterClient", StoredCluster())


@pytest.mark.parametrize(("operation", "node"), [(NodeOperation.REMOVE, "n44"), (NodeOperation.REINIT, "n4")])
async def test_unknown_name_is_invalid_input(operation: NodeOperation, node: str) -> None:
    with pytest.raises(ConfigurationError, match="not a member: name one of n1, n2, n3"):
        await change_node(CLUSTER, operation, node, print, wait=False)
    with pytest.raises(ConfigurationError, match="not a member: name one of n1, n2, n3"):
        await plan_node_change(CLUSTER, operation, node)


@pytest.mark.parametrize("node", ["n3", "n4", "n5"])
async def test_current_former_and_pending_members_can_be_removed(node: str) -> None:
    await _check_name(CLUSTER, NodeOperation.REMOVE, node)


async def test_reinit_ignores_the_alarm_about_the_files_that_it_replaces() -> None:
    findings = (Finding("repair_failing", Severity.ALARM, "cannot repair", "Detail.", "Hint."),)
    reports = [report(N2, streaming=False, findings=findings)] * 2
    cluster = MagicMock(discover=AsyncMock())
    cluster.agent_client("n2").fetch_report = AsyncMock(side_effect=reports)
    watcher = _NodeWatcher(cluster, "n2", print)
    await watcher.follow_node(is_reinit_pending=True)
    with pytest.raises(HoldfastError, match="cannot repair"):
        await watcher.follow_node()


async def test_new_host_is_checked_although_it_has_no_permanent_address(monkeypatch: pytest.MonkeyPatch) -> None:
    dcs = MemoryDcs("main")
    record = NodeRecord(Member("n4", "00000000"), NodeState.STOPPED, 0, "127.0.0.4", 5432, "http://127.0.0.4:8008")
    await dcs.put(DcsKeys("main").node("n4"), record.to_json())
    cluster = MagicMock(read_cluster_state=AsyncMock(return_value=make_state()), dcs=lambda: dcs)
    cluster.name = "main"
    monkeypatch.setattr(membership, "check_new_nodes", AsyncMock(return_value=["n4 lacks an extension"]))
    with pytest.raises(HoldfastError, match="n4 lacks an extension"):
        await membership._check_new_host(cluster, "n4")
    cluster.client_for.assert_called_once_with(record.api_url, cluster.auth_headers)
    with pytest.raises(HoldfastError, match="no agent or witness named n5"):
        await membership._check_new_host(cluster, "n5")
