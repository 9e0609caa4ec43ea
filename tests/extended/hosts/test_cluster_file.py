"""The commands of the manual that change installed hosts, and its runbooks for the operator's directory."""

import asyncio
import json
import os
import shlex
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import psycopg
import pytest

from holdfast_lab.drill.hosts.cluster import HostCluster, host_cluster
from holdfast_lab.drill.hosts.namespaces import PREFIX_BITS
from tests.support.project_files import read_commands

pytestmark = pytest.mark.timeout(900)


async def run(cluster: HostCluster, *blocks: str) -> str:
    """Run commands on the operator's machine, where ``ssh`` enters a host of the test bed."""
    cases = "".join(f'root@{n}) {shlex.join(h.build_shell_command())} "${{*:2}}";; ' for n, h in cluster.hosts.items())
    prelude = f"""
        ssh() (unset HOLDFAST_CONFIG; PATH=/usr/local/bin:/usr/sbin:/usr/bin; case $1 in {cases} esac)
        holdfast() {{ {shlex.quote(sys.executable)} -m holdfast.cli "$@"; }}
        sleep() {{ test $((++pauses)) -lt 30 || exit 1; command sleep "$@"; }}
        hosts="{" ".join(cluster.hosts)}" node=n1 moved=n1
    """
    done = await asyncio.to_thread(
        subprocess.run,
        ["bash", "-ec", "\n".join((prelude, *blocks))],
        cwd=cluster.directory.parent,
        env={**os.environ, "HOLDFAST_CONFIG": str(cluster.config_file)},
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    print(done.stdout)
    assert done.returncode == 0, cluster.bed.format_logs(25)
    return str(done.stdout)


def write_file(cluster: HostCluster, **keys: Any) -> None:
    hosts = {name: {"address": host.address} for name, host in cluster.hosts.items()}
    cluster.directory.with_name("cluster.yml").write_text(json.dumps({"name": "main", "hosts": hosts} | keys))


@asynccontextmanager
async def write_without_errors(dsn: str) -> AsyncIterator[None]:
    """Commit on one connection for the duration of the block."""
    async with await psycopg.AsyncConnection.connect(dsn, autocommit=True) as connection:
        await connection.execute("DROP TABLE IF EXISTS t; CREATE TABLE t ()")
        finished = asyncio.Event()

        async def write() -> int:
            count = 0
            while not finished.is_set():
                await connection.execute("INSERT INTO t SELECT FROM pg_sleep(0.1)")
                count += 1
            return count

        writer = asyncio.create_task(write())
        try:
            yield
        finally:
            finished.set()
        count = await writer
        assert await (await connection.execute("SELECT count(*) FROM t")).fetchone() == (count,)


async def test_cluster_follows_its_file_and_survives_the_loss_of_the_directory(cluster: HostCluster) -> None:
    change = read_commands("admin/setup.md", "Changing the cluster")
    vip = cluster.hosts["n1"].address.rpartition(".")[0] + ".100"
    for host in cluster.hosts.values():
        host.run("mkdir -p /usr/local/backups /backups; mount --bind /usr/local/backups /backups")
    write_file(cluster, vip=vip, backup={"repository": "/backups"}, certificates={"validity_days": 400})
    *installation, application = change[0].splitlines()
    async with write_without_errors(await cluster.direct_dsn("n1")):
        assert (await run(cluster, *installation)).count("restart holdfast-agent") == 3
    await run(cluster, application, "holdfast backup create", "until holdfast status; do sleep 5; done")
    cluster.vip = vip

    old_ca = cluster.hosts["n1"].path("/etc/holdfast/ca.crt").read_text()
    async with write_without_errors(cluster.write_dsns[0]):
        shutil.rmtree(cluster.directory)
        await run(cluster, *read_commands("runbooks/directory-loss.md"))
        assert (await run(cluster, *change)).count("nothing to change") == 8
    assert all(old_ca not in host.path("/etc/holdfast/ca.crt").read_text() for host in cluster.hosts.values())
    assert await cluster.sql("SELECT count(*) > 0 FROM t") == [(True,)]
    await run(cluster, "holdfast switchover", "holdfast backup mark recovered")


@pytest.mark.parametrize("nodes", [3, 1])
async def test_primary_gets_a_new_address(nodes: int) -> None:
    if nodes == 1 and shutil.which("etcdctl") is None:
        pytest.skip("etcdctl is not installed")
    stop, install, replace_member, update_member, finish = read_commands("runbooks/new-address.md")
    async with host_cluster(progress=print, nodes=nodes) as cluster:
        await cluster.sql("CREATE TABLE t AS SELECT 1 AS i")
        await run(cluster, stop)
        host = cluster.hosts["n1"]
        host.address = host.address.rpartition(".")[0] + ".50"
        host.run(f"ip -4 address flush dev eth0; ip address add {host.address}/{PREFIX_BITS} dev eth0")
        write_file(cluster)
        output = await run(cluster, install, update_member if nodes == 1 else replace_member, finish)
        assert ("updated in cluster" if nodes == 1 else "add an etcd member on n1") in output
        if nodes > 1:
            await run(cluster, "holdfast switchover --to n1")
        assert await cluster.sql("UPDATE t SET i = 2 RETURNING i", "n1") == [(2,)]
