"""The health of a proxy that has no HTTP port."""

import socket
from unittest.mock import Mock

import pytest

from holdfast.api import proxy_status
from holdfast.api.proxy_status import query_proxy
from holdfast.core.model.health_report import HealthReport
from holdfast.core.model.topology import ProxyRecord
from tests.support.ha.components import check_proxies
from tests.support.proxy.cluster import Cluster

pytestmark = pytest.mark.live


async def is_healthy(port: int) -> bool:
    response = await query_proxy(Mock(), ProxyRecord.build(socket.gethostname(), "127.0.0.1", port, 1, None))
    (findings,) = check_proxies([response], serving=True).values()
    return HealthReport(True, findings).healthy


async def test_proxy_is_healthy_only_if_it_answers_clients(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    assert not await is_healthy(cluster.write_port)
    await cluster.start()
    assert await is_healthy(cluster.write_port)
    monkeypatch.setattr(proxy_status, "CLIENT_PORT_TIMEOUT_S", 0.1)
    with socket.create_server(("127.0.0.1", 0)) as frozen:
        assert not await is_healthy(frozen.getsockname()[1])
