"""The collection of facts from agents, proxies and etcd members that respond in part."""

import asyncio
from dataclasses import replace
from typing import Any

import pytest

from holdfast.core.config.settings import DcsSettings
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.errors import ConfigurationError, DcsUnavailableError, HoldfastError
from holdfast.core.model.host_facts import HostFacts
from holdfast.core.model.region_health import RegionRole
from holdfast.core.model.topology import AgentAddress, ClusterTopology, ProxyRecord
from holdfast.dcs.etcd_gateway import EtcdRejectedError
from holdfast.dcs.etcd_users import READER
from holdfast.features.monitoring.doctor import etcd_inspection, operations
from holdfast.features.monitoring.doctor.types import AgentFacts, ClusterFacts, EtcdFacts, ListenerFacts, ProxyFacts
from tests.support.agent.context import SIMULATED_TIME, fake, returning
from tests.support.simulated_time import in_simulated_time

HOST = HostFacts("1", 105, 106, 1024)
DOWN = HoldfastError("down")
ADDRESS = AgentAddress("http://[::2]:8008", 5432)
PROXY = ProxyRecord("p", "p:1", "p:2", "https://p:3", virtual_write_address="balancer:1")


class Cluster:
    """Node n1, whose agent takes two seconds to respond, and one etcd member."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.name = "main"
        self.topology = ClusterTopology("main", ("n1",), addresses={"n1": ADDRESS}, is_complete=True)
        members = fake(to_topology=lambda: ClusterTopology("main"), witnesses=("w",))
        self.settings = fake(cluster=members, dcs=DcsSettings(endpoints=("http://etcd:2379",)), tls=None)
        self.host: object = HOST
        self.report: object = DOWN
        self.proxy: object = DOWN
        self.discover = returning(lambda: None)
        probe = returning(lambda subject, url, files: ListenerFacts(subject, url, problem=files.server_name or ""))
        monkeypatch.setattr(operations, "time", SIMULATED_TIME)
        monkeypatch.setattr(operations, "probe_listener", probe)
        monkeypatch.setattr(operations, "query_proxy", returning(lambda cluster, proxy: self.proxy))
        monkeypatch.setattr(operations, "collect_host_facts", lambda own: HOST)
        monkeypatch.setattr(operations, "inspect_endpoint", returning(lambda *a: a[3].dcs_request_timeout_ms))
        monkeypatch.setattr(asyncio, "to_thread", returning(lambda function, own: function(own)))

    def agent_client(self, name: str) -> Any:
        async def get(path: str, parse: object, timeout_ms: int) -> object:
            assert timeout_ms == 20_000
            await asyncio.sleep(2)
            return await returning(lambda: self.host)()

        return fake(get=get, fetch_report=returning(lambda: self.report))

    async def collect(self: Any, own: Any = None) -> ClusterFacts:
        await asyncio.sleep(1)
        return await operations.collect_cluster_facts(self, own)


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Cluster:
    return Cluster(monkeypatch)


@in_simulated_time
async def test_clock_offset_is_bounded_by_the_request_and_the_response(cluster: Cluster) -> None:
    facts: Any = await cluster.collect()
    assert facts.agents == {"n1": AgentFacts(HOST, clock_offset_s=(103, 104))}
    assert (facts.etcd, facts.discovery_problem, facts.certificate) == ((10_000,), None, None)
    cluster.topology = replace(cluster.topology, is_complete=False)
    assert (await cluster.collect()).discovery_problem
    cluster.discover = returning(lambda: DOWN)
    assert (await cluster.collect()).discovery_problem == "down"


@pytest.mark.parametrize(
    ("name", "address", "host", "role", "urls"),
    [
        ("n1", ADDRESS, DOWN, None, [ADDRESS.api_url, "postgresql://[::2]:5432"]),
        ("n1", ADDRESS, HOST, RegionRole.FENCED, [ADDRESS.api_url]),
        ("n1", None, replace(HOST, postgres=fake(host="h", port=1)), RegionRole.STANDBY, [None, "postgresql://h:1"]),
        ("n1", None, DOWN, None, [None, None]),
        ("n1", None, HOST, None, [None]),
        ("w", None, DOWN, None, [None]),
        ("w", AgentAddress("http://w"), HOST, None, ["http://w"]),
    ],
)
@in_simulated_time
async def test_server_is_probed_where_one_should_listen(
    cluster: Cluster, name: str, address: AgentAddress | None, host: object, role: RegionRole | None, urls: list[Any]
) -> None:
    cluster.topology = ClusterTopology("main", (name,), addresses={name: address} if address else {})
    cluster.host = host
    cluster.report = fake(region=role and fake(role=role), findings=())
    listeners = (await cluster.collect()).listeners
    assert [facts.address if facts.was_probed else None for facts in listeners] == [*urls, "http://etcd:2379"]


@pytest.mark.parametrize(
    ("address", "response", "host"), [("127.0.0.1", DOWN, HOST), ("192.0.2.1", DOWN, None), ("127.0.0.1", "own", "own")]
)
@in_simulated_time
async def test_host_is_examined_directly_if_its_agent_is_down_and_has_its_address(
    cluster: Cluster, address: str, response: object, host: object
) -> None:
    answer = replace(HOST, holdfast_version="own")
    cluster.host = answer if response == "own" else response
    facts = await cluster.collect(fake(witness=fake(name="w"), api=fake(host=address)))
    assert facts.agents["w"].host == (answer if host == "own" else host)


@in_simulated_time
async def test_proxy_is_probed_under_the_names_in_its_certificate_unless_it_is_out_of_reach(cluster: Cluster) -> None:
    remote = replace(PROXY, name="q", api_url=None, loopback_host="another host")
    cluster.topology = ClusterTopology("main", proxies=(PROXY, remote))
    facts = await cluster.collect()
    assert [(f.address, f.problem == "balancer", f.was_probed) for f in facts.listeners[:-1]] == [
        *(("postgresql://p:1", True, True), ("postgresql://p:2", True, True), ("https://p:3", False, True)),
        *[("", False, False)] * 2,
    ]
    assert "down" in str(facts.proxies["proxy p"].problem)
    status = {"version": "1", "open_files": {"limit": 2, "needed": 3}}
    for cluster.proxy, expected in (
        (fake(status=None, problem="far", was_queried=False), ProxyFacts("far", False)),
        (fake(status=status), ProxyFacts(None, True, "1", 2, 3)),
    ):
        assert (await cluster.collect()).proxies["proxy p"] == expected


DENIED = EtcdRejectedError(7, "denied")
ETCD = EtcdFacts("e", None, "5", "3.6", (), ("NOSPACE",), 1_500_000, None, allows_anonymous=False)


@pytest.mark.parametrize(
    ("user", "changes", "expected"),
    [
        (READER, {}, ETCD),
        (READER, {"range": DENIED}, EtcdFacts("e", "denied")),
        (
            READER,
            dict.fromkeys(("members", "alarm", "metrics"), DENIED),
            EtcdFacts("e", None, "5", "3.6", allows_anonymous=False),
        ),
        (READER, {"anonymous": None}, replace(ETCD, allows_anonymous=True)),
        (READER, {"anonymous": DcsUnavailableError("")}, replace(ETCD, allows_anonymous=None)),
        (READER, {"nested": None}, replace(ETCD, skips_permission_checks=True)),
        (READER, {"nested": None, "txn": None}, ETCD),
        ("root", {"nested": None}, ETCD),
    ],
)
@in_simulated_time
async def test_etcd_facts_are_those_that_were_observed(
    monkeypatch: pytest.MonkeyPatch, user: str, changes: dict[str, Any], expected: EtcdFacts
) -> None:
    answers = {
        "range": fake(body={"header": {"member_id": 5}}),
        "alarm": fake(body={"alarms": [{"alarm": "NOSPACE"}] * 2}),
        "members": (),
        "metrics": "x 1\netcd_mvcc_db_total_size_in_bytes 1.5e+06\n",
        "anonymous": ConfigurationError(""),
        "txn": DENIED,
        "nested": DENIED,
    } | changes

    def open_gateway(settings: DcsSettings, timeouts: Timeouts) -> Any:
        def call(path: str, body: object) -> object:
            name = "nested" if "request_txn" in str(body) else path.rpartition("/")[2]
            return answers[name if settings.user or settings.cert_file else "anonymous"]

        return fake(
            call=returning(call),
            get_version=lambda endpoint: "3.6",
            list_members=returning(lambda: answers["members"]),
            fetch_metrics=returning(lambda endpoint: answers["metrics"]),
            close=returning(lambda: None),
        )

    monkeypatch.setattr(etcd_inspection, "EtcdGateway", open_gateway)
    settings = DcsSettings(endpoints=("http://etcd:2379",)).model_copy(update={"user": user, "cert_file": "own"})
    assert await etcd_inspection.inspect_endpoint(settings, "e", "key", Timeouts()) == expected


@in_simulated_time
async def test_api_of_every_fenced_node_is_probed(cluster: Cluster) -> None:
    cluster.topology = ClusterTopology("main", ("n1", "n2"))
    cluster.report = fake(region=fake(role=RegionRole.FENCED), findings=())
    assert [facts.subject for facts in (await cluster.collect()).listeners[:-1]] == ["n1 API", "n2 API"]
