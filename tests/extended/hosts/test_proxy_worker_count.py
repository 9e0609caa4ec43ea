"""Changes of ``proxy.workers`` under systemd, with the commands of the manual."""

from __future__ import annotations

import asyncio
import re
import socket
from pathlib import Path

import psycopg
import pytest

from holdfast.drill.hosts.cluster import WRITE_PORT, HostCluster
from holdfast.drill.hosts.host import ServiceManager

PAGE = Path(__file__).parents[3] / "docs/admin/proxy-workers.md"
COUNT_CHILDREN = "pid=$(systemctl show -p MainPID --value holdfast-proxy); wc -w < /proc/$pid/task/$pid/children"


async def test_restart_with_another_number_of_workers_refuses_no_connection(cluster: HostCluster) -> None:
    if cluster.bed.manager is not ServiceManager.SYSTEMD:
        pytest.skip("only systemd keeps the sockets open")
    (commands,) = re.findall(r"```sh\n(.*?)```", PAGE.read_text(), re.DOTALL)
    host = cluster.hosts["n2"]
    dsn = cluster.app_dsn(["n2"], WRITE_PORT)
    address = (str(psycopg.conninfo.conninfo_to_dict(dsn)["host"]), WRITE_PORT)
    for workers, children in ((4, 4), (3, 3), (1, 0), (2, 2)):
        restart = asyncio.create_task(asyncio.to_thread(host.run, commands.replace("= 4", f"= {workers}")))
        while not restart.done():
            socket.create_connection(address).close()
            await asyncio.wait([restart], timeout=0.05)
        await restart
        assert int(await asyncio.to_thread(host.run, COUNT_CHILDREN)) == children
        for _ in range(16):
            async with await psycopg.AsyncConnection.connect(dsn, connect_timeout=60) as connection:
                await connection.execute("SELECT pg_current_xact_id()")
    assert await cluster.wait_until_healthy(120)
    for arguments in (("status",), ("ramp", "show"), ("slo",), ("switchover",)):
        result = await cluster.holdfast(*arguments)
        assert result.returncode == 0, result.stderr
        print(result.stdout)
    async with await psycopg.AsyncConnection.connect(dsn, connect_timeout=60) as connection:
        await connection.execute("SELECT pg_current_xact_id()")
