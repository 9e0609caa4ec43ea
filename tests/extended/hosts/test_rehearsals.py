"""Faults that a sound cluster does not notice, on the hosts of ``holdfast init``."""

import asyncio
import shutil
import time

import pytest

from holdfast.api.proxy_status import query_proxy
from holdfast.core.config.timeouts import RehearsalTimeouts
from holdfast.core.model.json_record import get_adapter
from holdfast.core.model.rehearsal import RehearsalReport
from holdfast_lab.drill.hosts.cluster import HostCluster

pytestmark = [pytest.mark.live, pytest.mark.skipif(not shutil.which("nft"), reason="nft is not installed")]

Failures = dict[tuple[str, str, str], str]
"""Errors by reporting process, kind and target."""


async def read_failures(cluster: HostCluster) -> Failures:
    reports = {node: (await cluster.agent_client(node).fetch_report()).rehearsals for node in cluster.nodes}
    names = {host.address: name for name, host in cluster.hosts.items()}
    for proxy in cluster.topology.proxies:
        status = (await query_proxy(cluster, proxy)).status
        assert status is not None
        name = names[proxy.write_address.partition(":")[0]]
        reports[f"proxy {name}"] = get_adapter(RehearsalReport).validate_python(status["rehearsals"])
    return {(name, f.kind, f.target): f.error for name, report in reports.items() if report for f in report.failures}


async def expect(cluster: HostCluster, expected: Failures, timeout_s: float) -> None:
    started_s = time.monotonic()
    while (found := await read_failures(cluster)).keys() != expected.keys():
        assert time.monotonic() - started_s < timeout_s, str(found)
        await asyncio.sleep(1)
    print(f"after {time.monotonic() - started_s:.0f} s: {found}")
    assert {key: error for key, error in found.items() if expected[key] not in error} == {}


def list_logged_connections(cluster: HostCluster) -> list[str]:
    files = sorted(cluster.collect_logs().glob("*/*.log"))
    words = "rejected connection", "SSL", "from client", "startup packet", "FATAL", "unexpected EOF", "rehearsal"
    return [line for file in files for line in file.read_text().splitlines() if any(word in line for word in words)]


async def test_latent_faults_are_reported_refuse_a_switchover_and_clear(cluster: HostCluster) -> None:
    await cluster.discover()
    _, second, third = (cluster.hosts[name] for name in ("n1", "n2", "n3"))
    logged = list_logged_connections(cluster)
    await asyncio.sleep((RehearsalTimeouts.interval_ms + RehearsalTimeouts.plan_interval_ms) / 1000)
    assert list_logged_connections(cluster) == logged

    rule = f"ip saddr {third.address} tcp dport {{ 2379, 2380, 5432, 8008 }} tcp flags == syn drop"
    second.run(f"echo 'table ip fault {{ chain i {{ type filter hook input priority 0; {rule}; }}; }}' | nft -f -")
    third.run(
        "cp -a /etc/holdfast /etc/holdfast.saved; sed -i 's/hostssl all all/hostssl all app/' /etc/holdfast/agent.toml"
    )
    third.run("systemctl reload holdfast-agent")
    blocked = {(name, kind, "n2"): "timed out" for name in ("n3", "proxy n3") for kind in ("server", "agent", "dcs")}
    blocked["n3", "dcs_peer", "n2"] = "timed out"
    await expect(cluster, {**blocked, ("n3", "agreement", "n1"): '"hostssl all app all scram-sha-256"'}, 60)
    refused = await cluster.holdfast("switchover", "--dry-run")
    refusal = " ".join(refused.stderr.split())
    assert "n2 is not ready. n3: cannot connect to PostgreSQL on n2" in refusal
    assert "n3 is not ready. n3: after a promotion" in refusal

    second.run("nft delete table ip fault")
    third.run("cp -a /etc/holdfast.saved/agent.toml /etc/holdfast; systemctl reload holdfast-agent")
    await expect(cluster, {}, 20)

    files = "replication auth-token etcd-proxy proxy.key"
    third.run(f"for file in {files}; do echo wrong > /etc/holdfast/$file; done")
    await cluster.sql("ALTER SYSTEM SET shared_preload_libraries = 'absent'", "n2")
    wrong = {
        ("n2", "start", ""): 'could not access file "absent"',
        ("n2", "agreement", "n1"): "lacks preloaded library pg_stat_statements",
        ("n3", "agreement", "n1"): "postgres.replication_password_file",
        ("proxy n3", "start", ""): "proxy.key",
    }
    for other in ("n1", "n2"):
        wrong["n3", "server", other] = "password authentication failed"
        wrong["proxy n3", "agent", other] = "proxy.auth_token_file"
        wrong[f"proxy {other}", "agent", "n3"] = "proxy.auth_token_file"
    wrong |= {("proxy n3", "dcs", member): "invalid user ID or password" for member in cluster.nodes}
    await expect(cluster, wrong, 60)

    third.run(f"cd /etc/holdfast.saved; cp -a {files} /etc/holdfast")
    await cluster.sql("ALTER SYSTEM RESET shared_preload_libraries", "n2")
    await expect(cluster, {}, 20)


async def test_faults_that_show_only_after_a_reboot_or_a_move_of_the_clients(cluster: HostCluster) -> None:
    await cluster.discover()
    first, second, third = (cluster.hosts[name] for name in ("n1", "n2", "n3"))
    rule = f"hostssl all all {third.address}/32 reject"
    assert (await cluster.holdfast("config", "set", "--hba", rule)).returncode == 0
    first.run("echo 'local all shop peer' >> /var/lib/holdfast/data/pg_hba.conf")
    first.run("echo '[broken' >> /etc/holdfast/holdfast.toml")
    second.run("systemctl disable holdfast-agent holdfast-etcd holdfast-proxy")
    third.run("echo ETCD_ELECTION_TIMEOUT=soon >> /etc/holdfast/etcd.env")
    expected = {
        ("n1", "boot", ""): "holdfast.toml",
        ("n2", "boot", ""): "holdfast-agent, holdfast-etcd",
        ("proxy n2", "boot", ""): "holdfast-proxy",
        ("n3", "boot", ""): "since the start: ETCD_ELECTION_TIMEOUT",
    }
    expected |= {(name, "agreement", "n1"): '"local all shop peer" was added by hand' for name in ("n2", "n3")}
    expected |= {("proxy n3", "server", name): third.address for name in cluster.nodes}
    await expect(cluster, expected, 60)

    first.run("sed -i '$d' /etc/holdfast/holdfast.toml")
    second.run("systemctl enable holdfast-agent holdfast-etcd holdfast-proxy")
    third.run("sed -i '$d' /etc/holdfast/etcd.env")
    assert (await cluster.holdfast("config", "unset", "--hba", rule)).returncode == 0
    await expect(cluster, {}, 20)
