"""A cluster of one host, which is restored and grows while a client writes."""

import asyncio
import itertools
import json
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager, suppress
from pathlib import Path

import psycopg
import pytest

from holdfast.dcs.etcd_members import EtcdMembers
from holdfast.system.tasks import cancel_and_wait
from holdfast_lab.drill.hosts.cluster import WRITE_PORT, HostCluster, host_cluster
from holdfast_lab.drill.hosts.disk import SHARED_DIR
from holdfast_lab.drill.hosts.probes import fetch, wait_until

pytestmark = [pytest.mark.live, pytest.mark.timeout(1200)]

TIMEOUT_S = 240
REPOSITORY = SHARED_DIR / "backups"


async def run(cluster: HostCluster, node: str, script: str) -> None:
    await asyncio.to_thread(cluster.hosts[node].run, script)


async def succeed(cluster: HostCluster, *arguments: str) -> str:
    done = await cluster.holdfast(*arguments)
    print(done.stdout, done.stderr)
    assert done.returncode == 0
    return done.stdout


async def wait_for_healthy_status(cluster: HostCluster) -> str:
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            done = await cluster.holdfast("status", environment={"COLUMNS": "200"})
            print(done.stdout, done.stderr)
            if done.returncode == 0:
                return done.stdout


class Ledger:
    """The rows whose commits have been acknowledged."""

    def __init__(self, cluster: HostCluster) -> None:
        self._numbers = itertools.count()
        self._acknowledged: set[tuple[int]] = set()
        self.dsn = cluster.write_dsn

    async def write_until_cancelled(self) -> None:
        """Write in one session, which must see no error."""
        async with await psycopg.AsyncConnection.connect(self.dsn, autocommit=True) as connection:
            for number in self._numbers:
                await connection.execute("INSERT INTO ledger SELECT %s FROM pg_sleep(0.05)", (number,))
                self._acknowledged.add((number,))

    async def verify(self) -> None:
        """Wait for a commit, and require all earlier ones."""

        async def write() -> bool:
            number = next(self._numbers)
            with suppress(psycopg.OperationalError):
                await fetch(self.dsn, f"INSERT INTO ledger VALUES ({number})")
                self._acknowledged.add((number,))
            return (number,) in self._acknowledged

        assert await wait_until(write, TIMEOUT_S, interval_s=1)
        assert self._acknowledged <= set(await fetch(self.dsn, "TABLE ledger"))
        print(f"{len(self._acknowledged)} acknowledged commits are present")


@asynccontextmanager
async def single_host(*options: str) -> AsyncIterator[tuple[HostCluster, Ledger]]:
    async with host_cluster(progress=print, nodes=1, init_options=options, install=False) as cluster:
        try:
            await run(cluster, "n1", f"install -d -m 777 {REPOSITORY}")
            await cluster.install(TIMEOUT_S)
            await fetch(cluster.write_dsn, "CREATE TABLE ledger (number int)")
            ledger = Ledger(cluster)
            await ledger.verify()
            yield cluster, ledger
        finally:
            print(cluster.bed.format_logs(60))


async def test_single_host_survives_restarts_power_loss_and_restore() -> None:
    async with single_host(f"--backup-repository={REPOSITORY}") as (cluster, ledger):
        await succeed(cluster, "backup", "create")
        assert "the cluster has one node" in await wait_for_healthy_status(cluster)
        assert "WARNING" not in await succeed(cluster, "check")
        await succeed(cluster, "restart", "--rolling")
        await cluster.kill_postgres("n1")
        await ledger.verify()
        await asyncio.to_thread(cluster.hosts["n1"].power_off)
        await asyncio.to_thread(cluster.hosts["n1"].power_on)
        await ledger.verify()
        await run(cluster, "n1", "systemctl stop holdfast-etcd; rm -r /var/lib/holdfast-etcd/*")
        await ledger.verify()
        await run(cluster, "n1", "systemctl start holdfast-etcd")

        async def rebuild() -> bool:
            return (await cluster.holdfast("cluster", "dcs", "rebuild", "--yes")).returncode == 0

        assert await wait_until(rebuild, TIMEOUT_S)
        await ledger.verify()
        await succeed(cluster, "backup", "create")
        services = "holdfast-agent holdfast-proxy holdfast-etcd"
        await run(cluster, "n1", f"systemctl stop {services}")
        await run(cluster, "n1", "cd /var/lib; rm -r holdfast/data holdfast/state/* holdfast-etcd/*")
        await run(cluster, "n1", "cd /; runuser -u postgres -- holdfast restore --config /etc/holdfast/agent.toml")
        await run(cluster, "n1", f"systemctl start {services}")
        await ledger.verify()
        assert await cluster.sql("SHOW effective_cache_size") == [("384MB",)]


@pytest.mark.parametrize("third", ["n3", "w1"])
async def test_grown_cluster_keeps_every_commit_when_its_first_host_is_lost(third: str, tmp_path: Path) -> None:
    declarations = {
        "n3": {"members": {"nodes": ["n1", "n2", "n3"]}},
        "w1": {"members": {"nodes": ["n1", "n2"], "witnesses": ["w1"]}, "policy": {"durability": "degrading"}},
    }
    file = tmp_path / "cluster.json"
    file.write_text(json.dumps(declarations[third]))
    async with single_host() as (cluster, ledger), aclosing(EtcdMembers(cluster.settings.dcs)) as etcd:
        writer = asyncio.create_task(ledger.write_until_cancelled())
        await asyncio.to_thread(cluster.add_hosts, ("n2", third))
        await asyncio.gather(*(run(cluster, name, f"{name}/install.sh") for name in ("n2", third)))
        interrupted = asyncio.create_task(succeed(cluster, "apply", str(file)))

        async def has_second_member() -> bool:
            return interrupted.done() or len(await etcd.list()) > 1

        assert await wait_until(has_second_member, TIMEOUT_S, interval_s=0.5)
        assert not interrupted.done()
        await cancel_and_wait(interrupted)
        await succeed(cluster, "apply", str(file))
        assert [member.is_learner for member in await etcd.list()] == [False] * 3
        assert "each commit is confirmed by 1 of n2" in await wait_for_healthy_status(cluster)
        assert "sized for n1, n2" in await succeed(cluster, "config", "show")

        assert not writer.done(), writer.exception()
        await cancel_and_wait(writer)
        await asyncio.to_thread(cluster.hosts["n1"].power_off)
        ledger.dsn = cluster.app_dsn(["n2"], WRITE_PORT)
        await ledger.verify()
        assert (await cluster.holdfast("status")).returncode == 1
        await asyncio.to_thread(cluster.hosts["n1"].power_on)
        ledger.dsn = cluster.write_dsn
        await ledger.verify()
