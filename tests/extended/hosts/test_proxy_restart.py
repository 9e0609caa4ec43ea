"""Restart of a proxy under systemd while a transaction is open."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

import psycopg
import pytest

from holdfast.postgres.session import ClosableConnection
from holdfast_lab.drill.hosts.cluster import WRITE_PORT, HostCluster
from holdfast_lab.drill.hosts.host import Host, ServiceManager
from holdfast_lab.drill.hosts.probes import fetch, wait_until

CONFIG = "/etc/holdfast/proxy.toml"
DELAY_START = """cd /run/systemd/system; mkdir -p holdfast-proxy.service.d
echo '[Service]
ExecStartPre=sh -c "while [ -e /run/slow-start ]; do sleep 0.1; done"' > holdfast-proxy.service.d/a.conf
systemctl daemon-reload"""
RESTART_TWICE = """old=$(cat /run/holdfast-proxy/main.pid)
systemctl restart --no-block holdfast-proxy
while [ "$(cat /run/holdfast-proxy/main.pid)" = "$old" ]; do sleep 0.01; done
until [ "$(systemctl show --value --property=NFileDescriptorStore holdfast-proxy)" = 0 ]; do sleep 0.01; done
timeout 60 systemctl restart holdfast-proxy"""
"""The second restart comes when the new process has just taken the sockets."""
WAIT = "touch /run/holdfast-proxy/{0}; while [ -e /run/{0} ]; do sleep 0.1; done"
HELD_STARTS = {
    "loading": f"ExecStart=\nExecStart=sh -c '{WAIT.format('loading')}; exec holdfast run proxy --config {CONFIG}'",
    "listening": f"ExecStartPost=sh -c '{WAIT.format('listening')}'",
}
"""Settings that hold the start in a phase until /run/PHASE is removed."""


@contextlib.asynccontextmanager
async def override_unit(host: Host, settings: str) -> AsyncIterator[None]:
    path = host.path("/etc/systemd/system/holdfast-proxy.service.d/override.conf")
    path.parent.mkdir(exist_ok=True)
    path.write_text(f"[Service]\n{settings}\n")
    await asyncio.to_thread(host.run, "systemctl daemon-reload")
    try:
        yield
    finally:
        path.unlink()
        await asyncio.to_thread(host.run, "systemctl daemon-reload")


async def check_cancel(cluster: HostCluster, job: ClosableConnection) -> None:
    async def is_sleeping() -> bool:
        return bool(await cluster.sql("SELECT 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'"))

    statement = asyncio.create_task(job.execute("SAVEPOINT a; SELECT pg_sleep(60)"))
    assert await wait_until(is_sleeping, 60, 0.1)
    await job.cancel_safe()
    with pytest.raises(psycopg.errors.QueryCanceled):
        await statement
    await job.execute("ROLLBACK TO a")


async def check_switchover_waits(cluster: HostCluster, job: ClosableConnection) -> None:
    switchover = asyncio.create_task(cluster.holdfast("switchover"))
    await job.execute("SELECT pg_sleep(10)")
    await job.execute("COMMIT")
    result = await switchover
    print(result.stdout, result.stderr)
    assert result.returncode == 0
    assert await cluster.wait_until_healthy(120)


async def check_restart(cluster: HostCluster) -> None:
    dsn = cluster.app_dsn(["n2"], WRITE_PORT)
    host = cluster.hosts["n2"]

    def is_starting() -> bool:
        return "start-pre" in host.run("systemctl show --property=SubState holdfast-proxy")

    former = cluster.proxy("n2")
    assert former is not None
    async with await ClosableConnection.connect(dsn, autocommit=True, connect_timeout=60) as job:
        await job.execute("BEGIN; INSERT INTO jobs VALUES (1)")
        await asyncio.to_thread(host.run, "touch /run/slow-start; systemctl restart --no-block holdfast-proxy")
        assert await wait_until(lambda: asyncio.to_thread(is_starting), 60, 0.1)
        async with await ClosableConnection.connect(dsn, autocommit=True, connect_timeout=20) as client:
            await client.execute("SELECT")
        await asyncio.to_thread(host.run, "rm /run/slow-start; systemctl start holdfast-proxy")
        async with await ClosableConnection.connect(dsn, autocommit=True, connect_timeout=60) as client:
            await client.execute("INSERT INTO jobs VALUES (2)")
        await check_cancel(cluster, job)
        assert former.is_alive()
        await check_switchover_waits(cluster, job)
    assert await wait_until(lambda: asyncio.to_thread(lambda: not former.is_alive()), 60, 0.2)


async def test_new_clients_are_served_while_the_old_process_finishes(cluster: HostCluster) -> None:
    if cluster.bed.manager is not ServiceManager.SYSTEMD:
        pytest.skip("not applicable: only systemd marks a restart")
    host = cluster.hosts["n2"]
    await cluster.sql("CREATE TABLE jobs (id int); GRANT ALL ON jobs TO PUBLIC")
    host.run(rf"sed -i -e '/^workers/d' -e '/^\[proxy\]/a workers = 2\nshutdown_timeout_s = 120' {CONFIG}")
    host.run(DELAY_START)
    await check_restart(cluster)  # of a single process
    await check_restart(cluster)  # of two workers
    assert await cluster.sql("SELECT sum(id) FROM jobs") == [(6,)]

    proxy = cluster.proxy("n2")
    assert proxy is not None
    await asyncio.to_thread(host.run, "systemctl stop holdfast-proxy")
    assert not proxy.is_alive()
    assert host.run("systemctl show --value --property=Result holdfast-proxy").strip() == "success"


@pytest.mark.parametrize("phase", list(HELD_STARTS))
async def test_restart_during_the_start_ends(cluster: HostCluster, phase: str) -> None:
    if cluster.bed.manager is not ServiceManager.SYSTEMD:
        pytest.skip("not applicable: only systemd marks a restart")
    host = cluster.hosts["n2"]
    await asyncio.to_thread(host.run, f"systemctl stop holdfast-proxy; touch /run/{phase}")
    async with override_unit(host, HELD_STARTS[phase]):
        await asyncio.to_thread(host.run, "systemctl start --no-block holdfast-proxy")
        await asyncio.to_thread(host.run, f"until [ -e /run/holdfast-proxy/{phase} ]; do sleep 0.1; done")
        await asyncio.to_thread(host.run, f"systemctl restart --no-block holdfast-proxy; rm /run/{phase}")
        await asyncio.to_thread(host.run, "timeout 60 systemctl start holdfast-proxy")
    assert await fetch(cluster.app_dsn(["n2"], WRITE_PORT), "SELECT 1") == [(1,)]


@pytest.mark.parametrize("workers", [1, 2])
async def test_second_restart_during_the_start_keeps_the_ports_open(cluster: HostCluster, workers: int) -> None:
    if cluster.bed.manager is not ServiceManager.SYSTEMD:
        pytest.skip("not applicable: only systemd marks a restart")
    host = cluster.hosts["n2"]
    host.run(rf"sed -i -e '/^workers/d' -e '/^\[proxy\]/a workers = {workers}' {CONFIG}")
    await asyncio.to_thread(host.run, RESTART_TWICE)
    assert host.run("systemctl show --value --property=NRestarts holdfast-proxy").strip() == "0"
    assert await fetch(cluster.app_dsn(["n2"], WRITE_PORT), "SELECT 1") == [(1,)]


async def test_version_without_overlap_finishes_its_transactions(cluster: HostCluster) -> None:
    if cluster.bed.manager is not ServiceManager.SYSTEMD:
        pytest.skip("not applicable: only systemd marks a restart")
    host = cluster.hosts["n2"]
    async with override_unit(host, "Environment=RESTART_OVERLAP=no"):
        await asyncio.to_thread(host.run, "systemctl stop holdfast-proxy; systemctl start holdfast-proxy")
    dsn = cluster.app_dsn(["n2"], WRITE_PORT)
    async with await ClosableConnection.connect(dsn, autocommit=True, connect_timeout=60) as job:
        await job.execute("BEGIN; SELECT pg_current_xact_id()")
        await asyncio.to_thread(host.run, "systemctl restart --no-block holdfast-proxy")
        await job.execute("SELECT pg_sleep(3)")
        await job.execute("COMMIT")
    await asyncio.to_thread(host.run, "timeout 60 systemctl start holdfast-proxy")
    assert await fetch(dsn, "SELECT 1") == [(1,)]
