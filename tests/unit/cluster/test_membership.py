"""The names that `holdfast node remove` and `reinit` accept, and the alarms that end their wait."""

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
from holdfast.core.model.server_view import ServerStatus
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


def watch_failing_node(*attempt_counts: int) -> _NodeWatcher:
    findings = (Finding("repair_failing", Severity.ALARM, "cannot repair", f"Attempts: {n}.") for n in attempt_counts)
    reports = [report(N2, status=ServerStatus.STOPPED, streaming=False, findings=(finding,)) for finding in findings]
    cluster = MagicMock(discover=AsyncMock())
    cluster.agent_client("n2").fetch_report = AsyncMock(side_effect=reports)
    return _NodeWatcher(cluster, "n2", print)


async def test_reinit_ignores_the_alarm_about_the_files_that_it_replaces() -> None:
    watcher = watch_failing_node(5, 6, 6)
    await watcher.follow_node(is_reinit_pending=True)
    await watcher.follow_node(is_reinit_pending=True)
    with pytest.raises(HoldfastError, match="cannot repair"):
        await watcher.follow_node()


async def test_failure_that_precedes_the_command_ends_it_only_if_it_recurs() -> None:
    watcher = watch_failing_node(5, 5, 6)
    await watcher.follow_node()
    await watcher.follow_node()
    with pytest.raises(HoldfastError, match="Attempts: 6"):
        await watcher.follow_node()


async def test_earlier_failure_is_reported_if_the_agent_does_not_try_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(membership, "_RETRY_WAIT_S", 0)
    with pytest.raises(HoldfastError, match="Attempts: 5"):
        await watch_failing_node(5).follow_node()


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
