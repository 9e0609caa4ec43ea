"""Clients on the application's host of the test bed, whose link has the same delay as those of the nodes."""

import asyncio
import os
import socket
import statistics
import subprocess
import time
from collections.abc import Coroutine
from typing import Any

from psycopg.conninfo import conninfo_to_dict, make_conninfo

from holdfast.core.model.errors import HoldfastError
from holdfast_lab.drill.hosts.cluster import SIDECAR_HOST, HostCluster

NODES = ("n1", "n2", "n3")
_CLOSED_PORT = 9


async def run_on_application_host[Result](cluster: HostCluster, work: Coroutine[Any, Any, Result]) -> Result:
    """Run ``work`` with the network of that host. It gets a thread and an event loop of its own for this."""
    loop = asyncio.new_event_loop()
    task = loop.create_task(work)
    host = cluster.hosts[SIDECAR_HOST]
    thread = asyncio.create_task(asyncio.to_thread(host.call, loop.run_until_complete, task))
    try:
        await asyncio.shield(thread)
        return task.result()
    finally:
        loop.call_soon_threadsafe(task.cancel)
        await asyncio.wait([thread])
        loop.close()


async def run_pgbench(cluster: HostCluster, dsn: str, *options: str) -> str:
    """Return the output of pgbench. Raises `HoldfastError`."""
    parameters = conninfo_to_dict(dsn)
    environment = {**os.environ, "PGPASSWORD": str(parameters.pop("password"))}
    program = str(cluster.bed.postgresql.bin_dir / "pgbench")
    command = cluster.hosts[SIDECAR_HOST].wrap_command(program, *options, make_conninfo("", **parameters))
    done = await asyncio.to_thread(subprocess.run, command, env=environment, capture_output=True, text=True)
    if done.returncode != 0:
        raise HoldfastError(f"pgbench failed: {done.stderr}")
    return done.stdout


async def measure_round_trip_ms(cluster: HostCluster) -> float:
    """Return the median time in which a node refuses a connection."""
    address = cluster.hosts[NODES[0]].address

    def connect_ms() -> float:
        with socket.socket() as probe:
            started_s = time.monotonic()
            probe.connect_ex((address, _CLOSED_PORT))
            return 1000 * (time.monotonic() - started_s)

    def sample_ms() -> float:
        return statistics.median(connect_ms() for _ in range(200))

    return await asyncio.to_thread(cluster.hosts[SIDECAR_HOST].call, sample_ms)
