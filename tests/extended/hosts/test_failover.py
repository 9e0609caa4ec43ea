"""``holdfast failover`` and the maintenance of etcd's members, on the hosts that ``holdfast init`` sets up."""

import asyncio
import json
import re
from pathlib import Path

import psycopg
import pytest

from holdfast.api.agent_client import AgentUnavailableError
from holdfast_lab.drill.hosts.cluster import DCS_DIR, WRITE_PORT, HostCluster, host_cluster
from holdfast_lab.drill.hosts.namespaces import SUBNETS
from holdfast_lab.drill.hosts.probes import fetch, wait_until
from holdfast_lab.drill.majority_loss import list_dcs_members

pytestmark = [pytest.mark.live, pytest.mark.timeout(900)]

RUNBOOK = (Path(__file__).parents[3] / "docs/runbooks/majority-loss.md").read_text()
FORCE, RETURN = re.findall(r"```sh\n(.*?)```", RUNBOOK, re.DOTALL)
TIMEOUT_S = 120


async def run(cluster: HostCluster, command: str) -> str:
    done = await cluster.holdfast(*command.split())
    print(command, done.stdout, sep="\n")
    assert done.returncode == 0, done.stderr
    return done.stdout


async def write(cluster: HostCluster, proxy: str, value: int) -> None:
    async def attempt() -> bool:
        query = f"CREATE TABLE IF NOT EXISTS t (i int); INSERT INTO t VALUES ({value})"
        try:
            await fetch(cluster.app_dsn([proxy], WRITE_PORT), query)
        except psycopg.OperationalError:
            return False
        return True

    assert await wait_until(attempt, TIMEOUT_S, interval_s=0.5)


async def power_off(cluster: HostCluster, *names: str) -> None:
    await asyncio.gather(*(asyncio.to_thread(cluster.hosts[name].power_off) for name in names))


async def test_rebooted_lone_primary_is_forced_and_other_hosts_return(cluster: HostCluster) -> None:
    await write(cluster, "n1", 1)
    await power_off(cluster, "n1", "n2", "n3")
    survivor = cluster.hosts["n1"]
    survivor.power_on()
    dry_run, force = FORCE.splitlines()
    unforced, remote, plan = await asyncio.gather(
        cluster.holdfast("failover"),
        cluster.holdfast("failover", "--force", "--yes"),
        asyncio.to_thread(survivor.run, dry_run),
    )
    assert unforced.returncode != 0
    assert "--force" in unforced.stderr
    assert "as root on one surviving host" in remote.stderr
    assert "RISK acknowledged commits" in plan
    assert "cannot ask for confirmation" in survivor.attempt(force).stderr
    first = json.loads(survivor.run(f"{force} --yes --json"))
    assert "restart etcd on n1" in first["steps"][0]
    await write(cluster, "n1", 2)
    assert json.loads(survivor.run(f"{force} --yes --json"))["epoch"] == first["epoch"]
    assert "was forced, and n2 has not rejoined" in " ".join(
        survivor.attempt("holdfast incident lost show").stdout.split()
    )

    survivor.power_off()
    survivor.power_on()
    await write(cluster, "n1", 3)

    for name in ("n2", "n3"):
        cluster.hosts[name].power_on()
    await write(cluster, "n2", 4)
    assert await cluster.wait_until_healthy(TIMEOUT_S)
    for name in ("n2", "n3"):
        print(survivor.run(RETURN.replace("pg-prod-01", name).rstrip() + " || test $? = 1"))
    assert await list_dcs_members(cluster) == ["n1", "n2", "n3"]
    print(await run(cluster, "incident list"))
    survivor.power_off()
    await write(cluster, "n3", 5)
    assert await cluster.sql("SELECT DISTINCT i FROM t ORDER BY i") == [(1,), (2,), (3,), (4,), (5,)]


async def test_blocked_election_is_forced_and_etcd_members_are_replaced(cluster: HostCluster) -> None:
    await write(cluster, "n1", 1)
    await power_off(cluster, "n1", "n2", "n3")
    for name in ("n2", "n3"):
        cluster.hosts[name].power_on()

    async def have_reported() -> bool:
        reports = await cluster.fetch_required_reports("n2", "n3")
        return all(report is not None and report.position is not None for report in reports.values())

    assert await wait_until(have_reported, TIMEOUT_S, interval_s=0.5)
    assert "cannot fail over safely" in (await cluster.holdfast("failover")).stderr
    await run(cluster, "failover --force --yes")
    await write(cluster, "n2", 2)
    assert await list_dcs_members(cluster) == ["n1", "n2", "n3"]

    cluster.add_host("n4").run("n4/install.sh")

    async def can_add() -> bool:
        return (await cluster.holdfast("node", "add", "n4", "--dry-run")).returncode == 0

    assert await wait_until(can_add, TIMEOUT_S)
    await run(cluster, "node add n4")
    assert "add an etcd member on n4" in await run(cluster, "node remove n1 --dry-run")
    await run(cluster, "node remove n1")
    assert await list_dcs_members(cluster) == ["n2", "n3", "n4"]

    cluster.hosts["n3"].run(f"systemctl stop holdfast-etcd; rm -r {DCS_DIR}/member; systemctl start holdfast-etcd")
    assert "remove the etcd member of n3" in await run(cluster, "node add n3")
    changes = [line for line in cluster.hosts["n2"].read_log().splitlines() if "dcs.endpoints_changed" in line]
    for process in ('"node"', '"proxy"'):
        assert any(process in line and cluster.dcs_url("n4") in line for line in changes), changes

    await run(cluster, "config policy set promotion=approved")
    primary = await cluster.find_serving_primary()
    assert primary is not None
    await power_off(cluster, primary)
    assert json.loads(await run(cluster, "failover --json"))["primary"] != primary
    await write(cluster, "n4", 3)
    assert await cluster.sql("SELECT DISTINCT i FROM t ORDER BY i") == [(1,), (2,), (3,)]


async def test_witness_forces_rebooted_node_and_operator_chooses_between_two_forces() -> None:
    address = f"10.77.{SUBNETS[0] + 1}.3"
    async with host_cluster(progress=print, nodes=2, init_options=[f"--witness=w={address}"], install=False) as cluster:
        witness = cluster.bed.add_host("w", address)
        cluster.copy_files(witness)
        witness.run("w/install.sh")
        await cluster.install()
        try:
            await force_through_witness(cluster)
            await force_other_node_and_choose(cluster)
        finally:
            print(cluster.bed.format_logs(80))


async def force_through_witness(cluster: HostCluster) -> None:
    await write(cluster, "n1", 1)
    cluster.hosts["n2"].run("systemctl disable holdfast-etcd; sync")
    await power_off(cluster, "n1", "n2", "w")
    for name in ("n2", "w"):
        cluster.hosts[name].power_on()
    cluster.hosts["n2"].run("systemctl start holdfast-agent")  # returns once the agent is ready
    print(cluster.hosts["w"].run("holdfast failover --force --yes"))
    await write(cluster, "n2", 2)


async def force_other_node_and_choose(cluster: HostCluster) -> None:
    rival = cluster.hosts["n1"]
    for name in ("n2", "w"):
        cluster.hosts[name].run(f"ip route add blackhole {rival.address}")
    rival.power_on()
    print(rival.run("holdfast failover --force --yes"))
    await write(cluster, "n1", 3)
    for name in ("n2", "w"):
        cluster.hosts[name].run(f"ip route del blackhole {rival.address}")

    async def have_stopped() -> bool:
        reports = (await cluster.fetch_required_reports("n1", "n2")).values()
        return all(r and r.status == "stopped" and "forced independently" in (r.alarm or "") for r in reports)

    assert await wait_until(have_stopped, TIMEOUT_S, interval_s=0.5)
    print(cluster.hosts["w"].run("holdfast failover --force --yes --to n2"))
    await write(cluster, "n2", 4)
    rival.run("systemctl restart holdfast-etcd holdfast-agent holdfast-proxy")

    async def is_listed() -> bool:
        try:
            reports = await cluster.agent_client("n1").fetch_lost_reports()
        except AgentUnavailableError:
            return False
        return any(report.salvage is not None and report.salvage.rows > 0 for report in reports)

    assert await wait_until(is_listed, TIMEOUT_S, interval_s=3)
    await write(cluster, "n1", 5)
    assert await cluster.sql("SELECT DISTINCT i FROM t ORDER BY i", "n2") == [(1,), (2,), (4,), (5,)]
