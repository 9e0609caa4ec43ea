"""The client's view of a cluster's health."""

from dataclasses import replace
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from holdfast.api.client import ClusterClient
from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.config.settings import ClientApiSettings, ClientSettings, DcsSettings
from holdfast.core.model.cluster_state import LeaderConfiguration, Member, NodeRecord, NodeState, Quorum
from holdfast.core.model.node_report import ReplicaReport
from holdfast.core.model.server_view import ServerStatus
from holdfast.core.model.topology import ClusterTopology
from tests.support.ha.builders import make_state, report

NOWHERE = "http://127.0.0.1:1"


@pytest.mark.parametrize(
    ("num_sync", "state", "is_healthy"), [(1, "streaming", False), (2, "catchup", False), (2, "streaming", True)]
)
async def test_five_nodes_are_healthy_only_when_two_standbys_confirm_commits_and_the_primary_sees_all(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, num_sync: int, state: str, is_healthy: bool
) -> None:
    primary, *standbys = members = [Member(f"n{number}", f"{number:08}") for number in range(1, 6)]
    nodes = tuple(member.node for member in members)
    committed = LeaderConfiguration(primary, 1, Quorum(frozenset(standbys), num_sync))
    roles = {member: NodeState.PRIMARY if member == primary else NodeState.STANDBY for member in members}
    (token_file := tmp_path / "token").write_text("t" * 32)
    settings = ClientSettings(api=ClientApiSettings(token_file=token_file), dcs=DcsSettings(endpoints=(NOWHERE,)))
    client = ClusterClient(settings, ClusterTopology("main", nodes))
    reports = {member.node: report(member, status=ServerStatus.STANDBY, streaming=True) for member in standbys}
    replicas = tuple(ReplicaReport(m, state if m.node == "n5" else "streaming", None) for m in standbys)
    reports[primary.node] = report(primary, status=ServerStatus.PRIMARY, replicas=replicas)
    for method, result in {
        "read_cluster_state": replace(make_state(), voters=nodes, committed=committed),
        "read_policy": DEFAULT_POLICY,
        "fetch_reports": reports,
        "node_records": {m.node: NodeRecord(m, role, 1, "127.0.0.1", 5432, NOWHERE) for m, role in roles.items()},
    }.items():
        monkeypatch.setattr(client, method, AsyncMock(return_value=result))
    assert await client.wait_until_healthy(0) is is_healthy
