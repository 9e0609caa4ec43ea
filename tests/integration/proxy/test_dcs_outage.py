"""Findings about a proxy that has lost the DCS, or waits for it."""

import asyncio

import pytest

from holdfast.api.proxy_status import ProxyResponse
from holdfast.cluster import components
from holdfast.core.model.findings import Finding
from holdfast.core.model.health_report import HealthReport
from holdfast.core.model.topology import ProxyRecord
from holdfast.dcs.interface import DcsLease
from holdfast.proxy.run import Proxy
from holdfast_lab.memory_dcs import DcsFault
from tests.support.ha.components import check_proxies
from tests.support.proxy.cluster import Cluster, until
from tests.support.proxy.peers import Proxies
from tests.support.proxy.servers import Server

pytestmark = pytest.mark.live


def list_findings(proxy: Proxy, *, serving: bool) -> tuple[Finding, ...]:
    response = ProxyResponse(ProxyRecord.build("db1", "127.0.0.1", 1, 2, 3), proxy.status())
    findings = check_proxies([response], serving=serving)
    return tuple(finding for found in findings.values() for finding in found)


def list_codes(proxy: Proxy, *, serving: bool = False) -> list[str]:
    return [finding.code for finding in list_findings(proxy, serving=serving)]


async def test_short_outage_is_a_warning_and_a_long_one_an_alarm(
    proxies: Proxies, monkeypatch: pytest.MonkeyPatch
) -> None:
    proxy = await proxies.start()
    await until(lambda: not list_codes(proxy))
    proxies.cluster.dcs.set_fault(DcsFault.REFUSED)
    await until(lambda: bool(list_codes(proxy)))
    assert list_codes(proxy) == ["proxy_reconnecting"]
    monkeypatch.setattr(components, "COMMAND_DCS_TIMEOUT_MS", 50)
    await until(lambda: list_codes(proxy) == ["proxy_unavailable"])
    proxies.cluster.dcs.set_fault(DcsFault.NONE)
    await until(lambda: not list_codes(proxy))


async def test_short_lapse_of_the_read_lease_is_unknown_and_a_long_one_an_alarm(
    cluster: Cluster, shared_primary: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_responding = asyncio.Event()
    keep_alive = cluster.dcs.keep_alive

    async def keep_alive_late(lease: DcsLease) -> bool:
        await is_responding.wait()
        return await keep_alive(lease)

    await cluster.serve(shared_primary, 1)
    proxy = await cluster.start(proxy_lease_s=1)
    await until(proxy.is_serving)
    monkeypatch.setattr(cluster.dcs, "keep_alive", keep_alive_late)
    await until(lambda: not proxy.is_serving())
    assert list_codes(proxy, serving=True) == ["component_slow"]
    assert not HealthReport(True, list_findings(proxy, serving=True)).healthy
    monkeypatch.setattr(components, "COMMAND_DCS_TIMEOUT_MS", 50)
    await until(lambda: list_codes(proxy, serving=True) == ["proxy_unavailable"])
    is_responding.set()
    await until(lambda: not list_codes(proxy, serving=True))


async def test_proxy_without_a_primary_is_an_alarm_at_once(proxies: Proxies) -> None:
    proxy = await proxies.start()
    await until(lambda: proxy.routing.is_dcs_connected)
    assert list_codes(proxy, serving=True) == ["proxy_unavailable"]
