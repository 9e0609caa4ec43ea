"""Findings about a proxy that has lost the DCS."""

from __future__ import annotations

import pytest

from holdfast.api.proxy_status import ProxyResponse
from holdfast.cluster.ops import components
from holdfast.core.model.topology import ProxyRecord
from holdfast_lab.memory_dcs import DcsFault
from tests.support.ha.components import check_proxies
from tests.support.proxy.cluster import until
from tests.support.proxy.peers import Proxies

pytestmark = pytest.mark.live


async def test_short_outage_is_a_warning_and_a_long_one_an_alarm(
    proxies: Proxies, monkeypatch: pytest.MonkeyPatch
) -> None:
    proxy = await proxies.start()

    def list_codes() -> list[str]:
        response = ProxyResponse(ProxyRecord.build("db1", "127.0.0.1", 1, 2, 3), proxy.status())
        findings = check_proxies([response], serving=False)
        return [finding.code for found in findings.values() for finding in found]

    await until(lambda: not list_codes())
    proxies.cluster.dcs.set_fault(DcsFault.REFUSED)
    await until(lambda: bool(list_codes()))
    assert list_codes() == ["proxy_reconnecting"]
    monkeypatch.setattr(components, "COMMAND_DCS_TIMEOUT_MS", 50)
    await until(lambda: list_codes() == ["proxy_unavailable"])
    proxies.cluster.dcs.set_fault(DcsFault.NONE)
    await until(lambda: not list_codes())
