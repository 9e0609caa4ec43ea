"""The checks that precede a change of the cluster-wide configuration."""

from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from holdfast.api.agent_client import AgentReply, AgentUnavailableError
from holdfast.cluster.cluster_config import ConfigChangeResult, change_config, read_config
from holdfast.core.model.cluster_config import ClusterConfig, NodeConfigStatus
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import ConfigurationError, DcsUnavailableError, HoldfastError
from holdfast_lab.memory_dcs import DcsFault, MemoryDcs
from tests.support.ha.builders import make_state
from tests.support.procedures.cluster import ModelCluster
from tests.support.procedures.interruption import lasting, refused, simulated

CHANGE = {"work_mem": "8MB"}


@pytest.fixture
def cluster() -> Mock:
    """Return the client of three nodes that accept every configuration. The primary is n1."""
    agents = {name: AsyncMock() for name in ("n1", "n2", "n3")}
    for agent in agents.values():
        agent.submit.return_value = AgentReply(200, True, "")
        agent.fetch_config_status.return_value = NodeConfigStatus(ClusterConfig())
    client = Mock(nodes=tuple(agents), agent_client=agents.get, read_cluster_state=AsyncMock(return_value=make_state()))
    client.name = "main"
    client.settings.tls = None
    client.dcs.return_value = MemoryDcs("main")
    return client


@pytest.mark.parametrize(
    ("name", "minimum"), [("max_wal_senders", 5), ("max_replication_slots", 5), ("superuser_reserved_connections", 12)]
)
async def test_value_below_the_minimum_is_refused(cluster: Mock, name: str, minimum: int) -> None:
    base = await read_config(cluster)
    for value in (str(minimum - 1), "many"):
        with pytest.raises(ConfigurationError, match=f"{name} = .* is unsafe"):
            await change_config(cluster, base, {name: value}, ())
    await change_config(cluster, base, {name: str(minimum)}, ())
    assert (await read_config(cluster)).config.parameters == {name: str(minimum)}


async def test_low_value_of_an_adopted_cluster_does_not_block_other_changes(cluster: Mock) -> None:
    low = {"max_wal_senders": "2"}
    await cluster.dcs().put(DcsKeys("main").config, ClusterConfig(low).to_json())
    assert (await change_config(cluster, await read_config(cluster), low | CHANGE, ())).version == 1


async def test_rejection_by_one_node_or_a_secret_stores_nothing(cluster: Mock) -> None:
    base = await read_config(cluster)
    with pytest.raises(ConfigurationError, match="cannot store an HBA rule"):
        await change_config(cluster, base, {}, ["host all all all ldap ldapbindpasswd=x"])
    cluster.agent_client("n3").submit.return_value = AgentReply(400, False, "invalid value")
    with pytest.raises(ConfigurationError, match="n3: invalid value"):
        await change_config(cluster, base, CHANGE, ())
    assert await read_config(cluster) == base


async def test_only_the_check_on_the_primary_is_required(cluster: Mock) -> None:
    base = await read_config(cluster)
    cluster.agent_client("n2").submit.side_effect = AgentUnavailableError("down")
    assert (await change_config(cluster, base, CHANGE, (), dry_run=True)).unchecked_nodes == ("n2",)
    cluster.agent_client("n1").submit.return_value = AgentReply(503, False, "busy")
    with pytest.raises(HoldfastError, match="on the primary: busy"):
        await change_config(cluster, base, CHANGE, ())
    assert await read_config(cluster) == base


async def test_concurrent_change_is_not_overwritten(cluster: Mock) -> None:
    base = await read_config(cluster)
    await change_config(cluster, base, CHANGE, ())
    with pytest.raises(HoldfastError, match="changed concurrently"):
        await change_config(cluster, base, {"work_mem": "1MB"}, ())
    assert (await read_config(cluster)).config.parameters == CHANGE


async def test_newest_copy_is_read_if_the_dcs_has_lost_it_or_is_unavailable(cluster: Mock) -> None:
    newest = ClusterConfig().revise(CHANGE, (), "alice", 1)
    cluster.agent_client("n2").fetch_config_status.return_value = NodeConfigStatus(newest)
    for fault in (DcsFault.NONE, DcsFault.REFUSED):
        cluster.dcs().set_fault(fault)
        assert (await read_config(cluster)).config == newest


@pytest.mark.parametrize(
    ("fields", "duration_s", "is_pending", "is_ok"),
    [
        ({}, 0, False, True),
        ({"is_applied": False}, 30, True, True),
        ({"config": ClusterConfig()}, 30, True, True),
        ({"config": ClusterConfig(), "error": "invalid"}, 0, True, False),
        ({"started_at": None, "error": "invalid"}, 0, True, True),
        (None, 0, True, True),
    ],
)
@simulated
async def test_result_names_the_nodes_that_have_not_reloaded(
    fields: Any, duration_s: int, is_pending: bool, is_ok: bool
) -> None:
    cluster = ModelCluster(size=2)
    cluster.nodes["n2"].config = fields
    cluster.nodes["n2"].is_agent_up = fields is not None
    base = await read_config(cluster.client)
    with lasting(duration_s):
        result = await change_config(cluster.client, base, CHANGE, ["local all all peer"])
    assert (result.version, result.pending_nodes, result.ok) == (1, ["n2"] * is_pending, is_ok)
    assert [event["names"] for event in await cluster.list_events("config.changed")] == ["work_mem, HBA rules"]


@simulated
async def test_unchanged_values_need_no_version_and_any_change_needs_etcd() -> None:
    cluster = ModelCluster(size=1)
    secret = "host all all all ldap ldapbindpasswd=x"
    cluster.set_config(CHANGE, secret)
    base = await read_config(cluster.client)
    assert await change_config(cluster.client, base, CHANGE, [secret]) == ConfigChangeResult(1, nodes=base.nodes)
    cluster.dcs.set_fault(DcsFault.REFUSED)
    with refused(error=DcsUnavailableError):
        await change_config(cluster.client, await read_config(cluster.client), CHANGE, [secret])
    cluster.hosts.clear()
    with refused(error=DcsUnavailableError):
        await read_config(cluster.client)
