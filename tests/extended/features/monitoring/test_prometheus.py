"""Real Prometheus and Alertmanager, on unmodified exported files, for a cluster with TLS and a witness."""

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psycopg
import pytest
from aiohttp import ClientSession

from holdfast.api.requests import send_request
from holdfast.postgres.installation import Installation
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.processes import kill_postgres
from tests.support.backup.commands import run_json
from tests.support.e2e.fixtures import cluster, connect, current_leader, installation, run_cluster
from tests.support.e2e.scenarios import NEWEST, frozen, process_of
from tests.support.installations import version_id
from tests.support.monitoring import (
    Webhook,
    fetch_json,
    read_dashboard_queries,
    require_program,
    run_server,
    run_webhook,
    wait_until,
)
from tests.support.ports import free_port

__all__ = ["cluster", "installation"]

pytestmark = [
    pytest.mark.live,
    pytest.mark.timeout(900),
    pytest.mark.parametrize("installation", NEWEST, indirect=True, ids=version_id, scope="module"),
]


@dataclass(frozen=True)
class Monitoring:
    prometheus: ClientSession
    alertmanager: ClientSession
    webhook: Webhook

    async def query(self, query: str) -> list[float]:
        result = (await fetch_json(self.prometheus, "/api/v1/query", query=query))["data"]["result"]
        return [value for sample in result if math.isfinite(value := float(sample["value"][1]))]


@pytest.fixture(scope="module")
def running(installation: Installation) -> Iterator[Path]:
    require_program("prometheus")
    require_program("alertmanager")
    with run_cluster(installation, {}, tls=True, witness=True) as root:
        yield root


@pytest.fixture
async def monitoring(cluster: LocalCluster, tmp_path: Path) -> AsyncIterator[Monitoring]:
    """Yield the servers once they have scraped every process. Clients run meanwhile."""

    async def run_client() -> None:
        while True:
            with contextlib.suppress(psycopg.OperationalError):
                async with await connect(cluster.write_dsn) as connection:
                    while True:
                        await connection.execute("SELECT pg_current_xact_id()")
                        await asyncio.sleep(1)
            await asyncio.sleep(1)

    async with contextlib.AsyncExitStack() as stack:
        webhook, port = await stack.enter_async_context(run_webhook()), free_port()
        options = "--webhook-url", webhook.url, "--escalation-url", webhook.url, "--alertmanager", f"127.0.0.1:{port}"
        await run_json(cluster, "cluster", "monitoring", "export", tmp_path, *options)
        alertmanager = await stack.enter_async_context(run_server("alertmanager", tmp_path, port))
        prometheus = await stack.enter_async_context(run_server("prometheus", tmp_path, free_port()))
        clients = [asyncio.create_task(run_client()) for _ in range(10)]
        try:
            servers = Monitoring(prometheus, alertmanager, webhook)
            await wait_until(lambda: servers.query("up"), lambda values: values == [1] * 5)
            yield servers
        finally:
            for client in clients:
                client.cancel()
            await asyncio.wait(clients)


async def test_every_dashboard_query_returns_data(
    cluster: LocalCluster, monitoring: Monitoring, tmp_path: Path
) -> None:
    await run_json(cluster, "backup", "create")
    # The cluster has no standby region.
    empty = [query for query in read_dashboard_queries(tmp_path, cluster.name) if "_region_" not in query]

    async def list_empty() -> list[str]:
        empty[:] = [query for query in empty if not await monitoring.query(query)]
        return empty

    await wait_until(list_empty, lambda queries: not queries)
    groups = (await fetch_json(monitoring.prometheus, "/api/v1/rules"))["data"]["groups"]
    assert [rule for group in groups for rule in group["rules"] if rule["health"] == "err"] == []
    assert await monitoring.query('ALERTS{alertstate="firing", severity="critical"}') == []


def name_alerts(alerts: list[dict[str, Any]]) -> set[tuple[str, str]]:
    return {(alert["labels"]["alertname"], alert["labels"].get("instance", "")) for alert in alerts}


async def test_primary_outage_produces_one_grouped_notification(cluster: LocalCluster, monitoring: Monitoring) -> None:
    """The primary's host is lost, and the failover waits for approval."""
    await send_request(cluster, "/policy", {"promotion": "approved"})
    primary = await current_leader(cluster)
    expected = {("HoldfastNoPrimary", ""), ("HoldfastProcessDown", primary)}
    async with frozen(process_of(cluster, primary)):
        kill_postgres(cluster.layout.data_dir(primary))
        await monitoring.webhook.wait_for(len)
        await wait_until(
            lambda: fetch_json(monitoring.alertmanager, "/api/v2/alerts", active="false"),
            lambda inhibited: "HoldfastStandbyNotStreaming" in dict(name_alerts(inhibited)),
        )
        active = await fetch_json(monitoring.alertmanager, "/api/v2/alerts", inhibited="false")
        assert name_alerts(active) == {*expected, ("HoldfastRecentOutage", "")}
        (page,) = monitoring.webhook.notifications
        assert (page["receiver"], page["groupLabels"]) == ("holdfast-page", {"cluster": cluster.name})
        assert name_alerts(page["alerts"]) == expected
        assert all(alert["annotations"]["runbook"] for alert in page["alerts"])
        await run_json(cluster, "failover", "approve")

    # The remaining notifications only report that these alerts are resolved.
    notifications = await monitoring.webhook.wait_for(lambda received: received[-1]["status"] == "resolved")
    for update in notifications[1:]:
        assert (update["groupKey"], name_alerts(update["alerts"]) <= expected) == (page["groupKey"], True), update
        assert "resolved" in {alert["status"] for alert in update["alerts"]}
