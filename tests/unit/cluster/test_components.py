"""The assessment of a proxy's response, and the declaration of proxies."""

import asyncio
import errno
from dataclasses import replace
from typing import Any, cast
from unittest.mock import Mock

import pytest

from holdfast.api.proxy_status import ProxyResponse
from holdfast.cluster.components import (
    ComponentSurvey,
    assess_proxy,
    find_unreachable_hosts,
    redeclare_proxy,
    remove_proxy,
    survey_components,
)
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


def set_network(monkeypatch: pytest.MonkeyPatch, outcomes: dict[str, Exception | str]) -> None:
    """Let a connection to each ``host:port`` raise an error, or reach a peer address. Others get no response."""

    async def connect(host: str, port: object) -> tuple[None, Mock]:
        if (outcome := outcomes.get(f"{host}:{port}")) is None:
            await asyncio.Event().wait()
        if isinstance(outcome, Exception):
            raise outcome
        return None, Mock(get_extra_info={"socket": Mock(), "peername": (outcome, 1), "sockname": ("local", 2)}.get)

    monkeypatch.setattr(asyncio, "open_connection", connect)


@pytest.mark.parametrize(
    ("outcomes", "proxy_status", "is_unreachable"),
    [
        ({}, None, True),
        ({"n2.main:8008": OSError(errno.EHOSTUNREACH, "")}, None, True),
        ({"n2.main:8008": ConnectionRefusedError()}, None, False),
        ({"n2.main:8008": UnicodeError()}, None, False),
        ({"n2.main:5432": "remote"}, None, False),
        ({"n2.main:6432": "remote"}, None, False),
        ({}, PROXY_STATUS, False),
    ],
)
@simulated
async def test_host_is_unreachable_only_if_all_its_ports_are_silent(
    monkeypatch: pytest.MonkeyPatch, outcomes: Any, proxy_status: Any, is_unreachable: bool
) -> None:
    set_network(monkeypatch, outcomes)
    cluster = ModelCluster()
    cluster.nodes["n2"].is_agent_up = False
    proxy = replace(PROXY, write_address="n2.main:6432", api_url="http://n2.main:8009")
    survey = ComponentSurvey(responses=(ProxyResponse(proxy, proxy_status),))
    hosts = await find_unreachable_hosts(cluster.client.topology, await cluster.client.fetch_reports(), survey)
    assert hosts == ("n2",) * is_unreachable


@pytest.mark.parametrize(
    ("other", "waiters", "is_reported"),
    [("remote", 0, True), ("remote", 1, False), ("local", 0, False), (OSError(), 0, False)],
)
@simulated
async def test_closed_port_counts_only_if_this_host_reaches_another_proxy(
    monkeypatch: pytest.MonkeyPatch, other: Any, waiters: int, is_reported: bool
) -> None:
    set_network(monkeypatch, {"p2.main:6432": other})
    cluster = ModelCluster()
    statuses: list[Any] = [PROXY_STATUS | {"login_storm_waiters": waiters}, PROXY_STATUS]
    answers = [
        ProxyResponse(cluster.add_proxy(name), status) for name, status in zip(("p1", "p2"), statuses, strict=True)
    ]
    survey = await survey_components(cluster.client, await cluster.client.fetch_reports(), answers, {}, serving=True)
    assert ("p1.main:6432: timed out" in str(survey.components)) is is_reported
