"""Discovery of a cluster's processes from the DCS and from agents."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from aiohttp import web

from holdfast.api.client import ClusterClient
from holdfast.api.proxy_status import query_proxies
from holdfast.api.service import ServiceRoute
from holdfast.cluster.dcs_rebuild import propose_rebuild
from holdfast.cluster.status import read_status
from holdfast.core.config.settings import ClientApiSettings
from holdfast.core.model.cluster_state import (
    NO_QUORUM,
    ClusterState,
    EpochPhase,
    LeaderConfiguration,
    Member,
    NodeRecord,
    NodeState,
)
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import ConfigurationError, HoldfastError, StoredStateError
from holdfast.core.model.findings import Severity
from holdfast.core.model.topology import AgentAddress, ClusterTopology, ProxyRecord
from holdfast_lab.memory_dcs import MemoryDcs
from tests.support.agent.routes import NODE, serve_routes
from tests.support.ha.components import check_proxies

KEYS = DcsKeys("main")
NOWHERE = "http://127.0.0.1:1"
LEADER = LeaderConfiguration(Member("n1", "00000001"), 1, NO_QUORUM)
STATE = ClusterState("main", "c", "1", 1, EpochPhase.SERVING, None, ("n1", "n2", "w"), LEADER, witnesses=("w",))


@pytest.fixture
def reported() -> list[ClusterTopology]:
    """Return a list whose last item is the response of the agent in ``api.urls``."""
    return [ClusterTopology("main")]


@pytest.fixture
async def cluster(tmp_path: Path, reported: list[ClusterTopology]) -> AsyncIterator[ClusterClient]:
    async def handle(request: web.Request) -> web.Response:
        return web.json_response(body=reported[-1].to_json())

    async with serve_routes(tmp_path, ServiceRoute("GET", "/topology", handle)) as known:
        api = ClientApiSettings(token_file=known.settings.api.token_file, urls=(NOWHERE, known.api_url(NODE)))
        client = ClusterClient(known.settings.model_copy(update={"api": api}))
        client._dcs = MemoryDcs("main")
        yield client
        await client.close()


async def test_voters_without_agent_or_address_are_listed(cluster: ClusterClient) -> None:
    address = NodeRecord(LEADER.leader, NodeState.UNRESPONSIVE, 0, "127.0.0.1", 5432, NOWHERE)
    await cluster.dcs().put(KEYS.cluster_state, STATE.to_json())
    await cluster.dcs().put(KEYS.address("n1"), address.to_json())
    await cluster.discover()
    status = await read_status(cluster)
    assert [(n.name, n.agent_alive, n.postgres_port) for n in status.nodes] == [
        ("n1", False, 5432),
        ("n2", False, None),
    ]
    assert cluster.witnesses == ("w",)
    assert status.findings["proxy"][0].code == "proxy_unavailable"


async def test_agents_are_asked_if_cluster_state_is_unreadable(
    cluster: ClusterClient, reported: list[ClusterTopology]
) -> None:
    await cluster.dcs().put(KEYS.cluster_state, b"damaged")
    with pytest.raises(ConfigurationError, match="could not find cluster main"):
        await cluster.discover()
    reported.append(ClusterTopology("main", ("n1", "n2"), addresses={"n1": AgentAddress(NOWHERE, 5432)}))
    await cluster.discover()
    assert cluster.nodes == ("n1", "n2")
    with pytest.raises(HoldfastError, match=r"list all members in cluster\.nodes"):
        await propose_rebuild(cluster, frozenset())
    reported.append(ClusterTopology("other"))
    with pytest.raises(ConfigurationError, match="belongs to cluster other, not main"):
        await cluster.discover()


async def test_unresponsive_proxy_is_an_alarm_and_one_out_of_reach_unknown(cluster: ClusterClient) -> None:
    proxies = (
        ProxyRecord("dead:1", "dead:1", "dead:2", NOWHERE),
        ProxyRecord.build("another host", "127.0.0.1", 1, 2, 3),
        ProxyRecord.build("plain", "127.0.0.1", 1, 2, None),
    )
    cluster.topology = ClusterTopology("main", proxies=proxies)
    findings = check_proxies(await query_proxies(cluster), serving=True)
    assert {name: finding.severity for name, (finding,) in findings.items()} == {
        "proxy dead:1": Severity.ALARM,
        "proxy another host:1": Severity.UNKNOWN,
        "proxy plain:1": Severity.UNKNOWN,
    }


@pytest.mark.parametrize(
    ("host", "advertised"), [("10.0.0.1", "10.0.0.1"), ("0.0.0.0", "db1"), ("::", "db1"), ("fd00::1", "[fd00::1]")]
)
def test_proxy_publishes_an_address_that_other_hosts_can_use(host: str, advertised: str) -> None:
    record = ProxyRecord.build("db1", host, 6432, 6433, 8009)
    assert (record.name, record.api_url) == (f"{advertised}:6432", f"http://{advertised}:8009")


@pytest.mark.parametrize("address", ["/tmp:5432", "@name:5432", "a,b:1", "a sslmode=disable:1", ":1", "a:x", "a:99999"])
def test_proxy_record_with_anything_but_a_host_and_a_port_is_unreadable(address: str) -> None:
    with pytest.raises(StoredStateError, match="not a host and a port"):
        ProxyRecord.from_json(ProxyRecord("p", address, "a:1", None).to_json())


@pytest.mark.parametrize("host", ["db-1.example.com", "10.0.0.1", "fe80::1%eth0", "::"])
def test_record_that_a_proxy_builds_is_readable(host: str) -> None:
    record = ProxyRecord.build("host", host, 6432, 6433, None)
    assert ProxyRecord.from_json(record.to_json()) == record
