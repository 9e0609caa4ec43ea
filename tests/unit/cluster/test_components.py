"""The assessment of a proxy's response, and the declaration of proxies."""

from dataclasses import replace
from typing import Any, cast

import pytest

from holdfast.api.proxy_status import ProxyResponse
from holdfast.cluster.components import assess_proxy, redeclare_proxy, remove_proxy
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.topology import ProxyRecord
from holdfast.dcs.proxy_hosts import read_proxy_hosts
from tests.support.procedures.cluster import PROXY_STATUS, ModelCluster, disconnect
from tests.support.procedures.interruption import refused, simulated

PROXY = ProxyRecord("p1", "p1:6432", "p1:6433", "http://p1:8009", virtual_write_address="vip:6432")
LAPSED = {"serving": False, "read_lease_lapse_ms": 9999}
CLOSED = {"p1:6432": "closed"}


@pytest.mark.parametrize(
    ("changes", "closed", "serving", "problem", "may_be_slow"),
    [
        ({}, {}, True, None, False),
        ({}, CLOSED, True, "closed", False),
        ({"dcs_connected": False, "serving": False, "dcs_outage_ms": 9999}, {}, True, None, False),
        ({"dcs_connected": False, "dcs_outage_ms": 10_000}, {}, True, "etcd", False),
        ({"dcs_connected": False}, {}, True, "etcd", False),
        ({"serving": False}, {}, True, "no route", False),
        ({"serving": False}, {}, False, None, False),
        ({"serving": False, "switchover_target": "n2"}, {}, True, None, False),
        (LAPSED, {}, True, "lease", True),
        (LAPSED, CLOSED, True, "no route", False),
        (LAPSED | {"read_lease_lapse_ms": 10_000}, {}, True, "no route", False),
        (LAPSED | {"primary": None}, {}, True, "no route", False),
    ],
)
def test_proxy_has_a_problem_only_if_clients_would_notice(
    changes: dict[str, Any], closed: dict[str, str], serving: bool, problem: str | None, may_be_slow: bool
) -> None:
    facts = assess_proxy(ProxyResponse(PROXY, cast(Any, PROXY_STATUS | changes)), closed, serving=serving)
    assert (facts.problem is None, facts.may_be_slow) == (problem is None, may_be_slow)
    assert str(problem) in str(facts.problem)


@pytest.mark.parametrize(
    ("is_holder", "own", "problem"), [(True, None, "closed"), (True, "x", "closed x"), (False, None, None)]
)
def test_closed_virtual_address_is_a_problem_of_its_holder(is_holder: bool, own: Any, problem: Any) -> None:
    status = PROXY_STATUS | {"virtual_address": {"is_holder": is_holder, "problem": own}}
    facts = assess_proxy(ProxyResponse(PROXY, cast(Any, status)), {"vip:6432": "closed"}, serving=True)
    assert facts.virtual_address == {"is_holder": is_holder, "problem": problem}


@pytest.mark.parametrize("host", ["n2", "n2.main"])
@pytest.mark.parametrize("is_running", [False, True])
@simulated
async def test_removed_proxy_keeps_its_address_only_while_it_runs(host: str, is_running: bool) -> None:
    async def list_removed() -> set[str]:
        return {
            name for name, record in (await read_proxy_hosts(cluster.dcs, cluster.keys)).items() if record.is_removed
        }

    cluster = ModelCluster()
    other = cluster.add_proxy("p1")
    record = replace(other, name="p2", write_address="n2.main:6432", api_url=cluster.url("n2"))
    cluster.routes["GET /status"] = (lambda node, body: {}) if is_running else disconnect
    cluster.dcs.store(cluster.keys.proxy_address("p2"), record.to_json())
    cluster.dcs.store(cluster.keys.proxy_address("p3"), b"damaged")
    await cluster.client.discover()
    with refused("n3", "n2, p1.main", error=ConfigurationError):
        await remove_proxy(cluster.client, "n3")
    await remove_proxy(cluster.client, host, dry_run=True)
    await redeclare_proxy(cluster.client, "n2")
    assert await read_proxy_hosts(cluster.dcs, cluster.keys) == {}
    await remove_proxy(cluster.client, host)
    assert await list_removed() == {"n2", "n2.main"}
    await cluster.client.discover()
    assert cluster.client.topology.proxies == (other, record)[: 1 + is_running]
    await redeclare_proxy(cluster.client, "n2")
    assert ("n2" in await list_removed()) is not is_running
