"""Faults and auxiliary servers that the drills of commits and leases share."""

import contextlib
import secrets
import signal
from collections.abc import AsyncIterator, Iterable
from typing import Any

from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.hosts.probes import expect_stopped
from holdfast_lab.sandbox.ports import iter_free_ports
from holdfast_lab.sandbox.processes import ProcessHandle
from shop_drills.deployment import Deployment, wait_for
from shop_drills.load import send


async def start_server(shop: Deployment, name: str, module: str) -> None:
    """Start a module that serves HTTP on the port in its first argument, as the component ``name``."""
    if name not in shop.ports:
        taken = [*shop.ports.values(), *(port for _, port in shop.cluster.file.ports.iter_labelled())]
        shop.ports[name] = next(iter_free_ports(secrets.randbits(32), taken))
    await shop.start(name, command=["-m", module, str(shop.ports[name])])

    async def is_settled() -> bool:
        # A connection proves nothing: the socket of a killed predecessor accepts until its last thread has exited.
        return not shop.is_running(name) or (await send(shop.http, "GET", shop.url(name), 5)).status != 0

    await wait_for(is_settled, f"{name} to start")
    if not shop.is_running(name):
        raise FaultInjectionError(f"{name} exited during startup:\n{shop.log_file(name).read_text()[-2000:]}")


@contextlib.asynccontextmanager
async def suspended(pids: Iterable[int]) -> AsyncIterator[None]:
    """Stop processes with SIGSTOP for the duration of the block."""
    processes = tuple(filter(None, map(ProcessHandle.from_pid, pids)))
    try:
        for process in processes:
            process.send_signal(signal.SIGSTOP)
        await expect_stopped(processes)
        yield
    finally:
        for process in processes:
            process.send_signal(signal.SIGCONT)


async def list_walsenders(shop: Deployment, primary: str) -> list[int]:
    return [pid for (pid,) in await shop.query("SELECT pid FROM pg_stat_replication", node=primary)]


async def wait_for_rows(shop: Deployment, node: str | None, description: str, statement: str) -> list[Any]:
    """Repeat a query until it returns rows, and return them. For ``node``, see `Deployment.query`."""
    rows: list[Any] = []

    async def has_rows() -> bool:
        rows[:] = await shop.query(statement, node=node)
        return bool(rows)

    await wait_for(has_rows, description)
    return rows
