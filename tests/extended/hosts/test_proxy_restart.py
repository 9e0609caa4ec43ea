"""Restart of a proxy under systemd while a transaction is open."""

from __future__ import annotations

import asyncio
import time

import pytest

from holdfast.postgres.session import ClosableConnection
from holdfast_lab.drill.hosts.cluster import WRITE_PORT, HostCluster
from holdfast_lab.drill.hosts.host import ServiceManager
from holdfast_lab.drill.hosts.probes import wait_until

CONFIG = "/etc/holdfast/proxy.toml"


async def check_restart(cluster: HostCluster) -> None:
    dsn = cluster.app_dsn(["n2"], WRITE_PORT)
    former = cluster.proxy("n2")
    assert former is not None
    async with await ClosableConnection.connect(dsn, autocommit=True, connect_timeout=60) as job:
        await job.execute("BEGIN; INSERT INTO jobs VALUES (1)")
        started_s = time.monotonic()
        await asyncio.to_thread(cluster.hosts["n2"].run, "systemctl restart holdfast-proxy")
        async with await ClosableConnection.connect(dsn, autocommit=True, connect_timeout=60) as client:
            await client.execute("INSERT INTO jobs VALUES (2)")
        print(f"a new client was served after {time.monotonic() - started_s:.1f} s")
        assert former.is_alive()
        await job.execute("COMMIT")
    assert await wait_until(lambda: asyncio.to_thread(lambda: not former.is_alive()), 60, 0.2)


async def test_new_clients_are_served_while_the_old_process_finishes(cluster: HostCluster) -> None:
    if cluster.bed.manager is not ServiceManager.SYSTEMD:
        pytest.skip("not applicable: only systemd marks a restart")
    host = cluster.hosts["n2"]
    await cluster.sql("CREATE TABLE jobs (id int); GRANT ALL ON jobs TO PUBLIC")
    host.run(rf"sed -i -e '/^workers/d' -e '/^\[proxy\]/a workers = 2\nshutdown_timeout_s = 120' {CONFIG}")
    await check_restart(cluster)  # of a single process
    await check_restart(cluster)  # of two workers
    assert await cluster.sql("SELECT sum(id) FROM jobs") == [(6,)]
    assert await cluster.wait_until_healthy(120)

    proxy = cluster.proxy("n2")
    assert proxy is not None
    await asyncio.to_thread(host.run, "systemctl stop holdfast-proxy")
    assert not proxy.is_alive()
    assert host.run("systemctl show --value --property=Result holdfast-proxy").strip() == "success"
