"""The users, files, addresses and environment of the hosts that ``holdfast init`` sets up."""

import asyncio

import pytest

from holdfast.api.procedure.hold import hold_clients
from holdfast_lab.drill.hosts.cluster import HostCluster, host_cluster
from holdfast_lab.drill.hosts.probes import wait_until
from tests.support.project_files import ROOT

pytestmark = [pytest.mark.live, pytest.mark.timeout(900)]

TIMEOUT_S = 180
AS_POSTGRES = "cd /; runuser -u postgres --"
AS_PROXY = "runuser -u holdfast-proxy --"
PROXY_FILES = ["auth-token", "ca.crt", "etcd-proxy", "proxy.crt", "proxy.key", "proxy.toml", "read-token"]
CLIENT = "PGPASSWORD=$(cat /etc/holdfast/superuser) PGSSLROOTCERT=/etc/holdfast/ca.crt psql -U postgres -At"


async def run(cluster: HostCluster, node: str, script: str) -> str:
    return (await asyncio.to_thread(cluster.hosts[node].run, script)).strip()


async def test_proxy_works_with_limited_rights_and_server_behaves_as_packaged(cluster: HostCluster) -> None:
    owner = "stat -c %U /proc/$(systemctl show --property=MainPID --value holdfast-proxy)"
    assert await run(cluster, "n1", owner) == "holdfast-proxy"
    files = "cd /; find /etc/holdfast /var/lib/holdfast* -maxdepth 2"
    for access, expected in (("r", PROXY_FILES), ("w", [])):
        select = f"while read path; do if test -{access} $path; then basename $path; fi; done"
        assert sorted((await run(cluster, "n1", f"{files} | {AS_PROXY} sh -c '{select}'")).split()) == expected
    login = f"{AS_PROXY} psql -w -h /run/postgresql -U postgres -c '' 2>&1 || true"
    assert "Peer authentication failed" in await run(cluster, "n1", login)
    async with hold_clients(cluster, "a test", drain_timeout_ms=20_000, max_duration_ms=60_000):
        pass

    assert await run(cluster, "n2", f"{AS_POSTGRES} psql -h /var/run/postgresql -Atc 'SHOW cluster_name'") == "n2"
    for port, node in ((5432, "n2"), (6432, "n1")):
        query = f"PGSSLMODE=verify-full {CLIENT} -h localhost -p {port} -c 'SHOW cluster_name'"
        assert await run(cluster, "n2", query) == node
    await run(cluster, "n2", "true </dev/tcp/127.0.0.1/8008")

    async def is_within_lag() -> bool:
        async with cluster.http().get(f"{cluster.api_url('n2')}/replica?lag=1MB") as response:
            return response.status == 200

    assert await wait_until(is_within_lag, TIMEOUT_S)

    section = (ROOT / "docs/admin/setup.md").read_text().partition("## Environment variables")[2]
    hook = "on_role_change = ['sh', '-c', 'echo $HOLDFAST_FORMER_ROLE $WALG_S3_PREFIX $NOTIFY_SOCKET >> /tmp/roles']"
    await run(cluster, "n1", f"cat >> /etc/holdfast/agent.toml <<'END'\n[hooks]\n{hook}\nEND")
    await run(cluster, "n1", section.partition("```sh\n")[2].partition("```")[0])
    assert await cluster.wait_until_healthy(TIMEOUT_S)
    await cluster.sql("COPY (SELECT WHERE false) TO PROGRAM 'env > /tmp/environment'", "n1")
    assert await run(cluster, "n1", "grep -e WALG -e NOTIFY /tmp/environment") == "WALG_S3_PREFIX=s3://bucket"
    assert await run(cluster, "n1", "head -1 /tmp/roles") == "unknown s3://bucket"
    assert await cluster.sql("SELECT pg_is_in_recovery()") == [(False,)]
    assert "etcdserver: permission denied" not in cluster.bed.format_logs(10_000)


async def test_cluster_forms_on_mount_points_with_all_addresses_and_initdb_options() -> None:
    options = ("--listen-all", "--initdb-option=--locale=C", "--initdb-option=--encoding=LATIN1")
    async with host_cluster(progress=print, init_options=options, install=False) as cluster:
        prepare = "umask 077; mkdir -p /var/volume/lost+found /var/lib/holdfast/data"
        for node in cluster.hosts:
            await run(cluster, node, f"{prepare}; mount --bind /var/volume /var/lib/holdfast/data")
        await cluster.install()
        assert await cluster.sql("SHOW server_encoding") == [("LATIN1",)]
        await run(cluster, "n2", "for port in 2379 5432 6432 8008; do true </dev/tcp/127.0.0.9/$port || exit; done")
        await run(cluster, "n2", "ls -d /var/volume/lost+found /var/volume/PG_VERSION")
