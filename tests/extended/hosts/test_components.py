"""Missing components on installed hosts, as ``status`` and ``check failover`` show them."""

import json
from typing import Any

import pytest

from holdfast_lab.drill.hosts.cluster import HostCluster
from holdfast_lab.drill.hosts.probes import wait_until

pytestmark = [pytest.mark.live, pytest.mark.timeout(900)]


async def wait_for_alarms(cluster: HostCluster, *expected: tuple[str, str]) -> dict[str, Any]:
    """Return the status once it has exactly the alarms with these codes and subjects."""
    status: dict[str, Any] = {}

    async def matches() -> bool:
        done = await cluster.holdfast("status", "--json")
        status.update(json.loads(done.stdout))
        alarms = {(f["code"], f["subject"]) for f in status["findings"] if f["severity"] == "alarm"}
        return alarms == set(expected) and done.returncode == bool(expected)

    assert await wait_until(matches, 120, interval_s=1), status["findings"]
    return status


async def test_component_is_missing_until_it_works_or_is_removed(cluster: HostCluster) -> None:
    hosts = cluster.hosts
    await wait_for_alarms(cluster)
    for name in ("n2", "n3"):
        hosts[name].run("systemctl stop holdfast-proxy")
    status = await wait_for_alarms(cluster, ("proxy_unavailable", "proxy n2"), ("proxy_unavailable", "proxy n3"))
    assert status["tolerates"] == "host n1 must not fail"
    forecast = await cluster.holdfast("check", "failover")
    assert forecast.returncode == 1
    assert "loss of host n1 is NOT tolerated: no working proxy would be left" in forecast.stdout

    assert (await cluster.holdfast("node", "remove", "--proxy", "n9")).returncode == 2
    for name in ("n2", hosts["n3"].address):
        assert (await cluster.holdfast("node", "remove", "--proxy", name)).returncode == 0
    await wait_for_alarms(cluster, ("cluster_degraded", ""))
    for name in ("n2", "n3"):
        hosts[name].run("systemctl start holdfast-proxy")
    await wait_for_alarms(cluster)

    hosts["n3"].run("nft 'table ip fault { chain input { type filter hook input priority 0; tcp dport 6432 drop; }; }'")
    await wait_for_alarms(cluster, ("proxy_unavailable", f"proxy {hosts['n3'].address}:6432"))
    hosts["n3"].run("nft delete table ip fault")

    hosts["n2"].run("systemctl stop holdfast-etcd")
    status = await wait_for_alarms(cluster, ("component_missing", "n2"))
    assert not status["tolerates_primary"]


async def test_proxy_of_a_replaced_host_is_forgotten(cluster: HostCluster) -> None:
    lost = cluster.hosts["n3"]
    lost.power_off()
    status = await wait_for_alarms(cluster, ("host_unreachable", "n3"))
    assert "systemctl" not in str(status["findings"])
    cluster.add_host("n4").run("n4/install.sh")
    for arguments in (("add", "n4"), ("remove", "n3")):
        done = await cluster.holdfast("node", *arguments)
        assert done.returncode == 0, done.stderr
    status = await wait_for_alarms(cluster)
    assert lost.address not in status["connection_strings"]["libpq"]
    assert [host["name"] for host in status["hosts"]] == ["n1", "n2", "n4"]
