"""Faults in PostgreSQL processes, and waits for the resulting health status."""

import asyncio
import contextlib
import signal
from collections.abc import Iterator

import psutil

from holdfast.core.model.node_report import HealthState
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.processes import find_postmaster
from tests.support.e2e.fixtures import (
    TIMEOUT_S,
    children_named,
    watch_cluster_state,
)


def postmaster(cluster: LocalCluster, node: str) -> psutil.Process:
    result = find_postmaster(cluster.layout.data_dir(node))
    assert result is not None
    return psutil.Process(result.pid)


def walreceiver(cluster: LocalCluster, node: str) -> psutil.Process:
    return children_named(postmaster(cluster, node), "walreceiver")[0]


@contextlib.contextmanager
def frozen(*processes: psutil.Process) -> Iterator[None]:
    try:
        for process in processes:
            with contextlib.suppress(psutil.NoSuchProcess):  # the backend may have exited since it was listed
                process.send_signal(signal.SIGSTOP)
        yield
    finally:
        for process in processes:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.send_signal(signal.SIGCONT)


async def wait_for_new_leader(cluster: LocalCluster, than: str) -> str:
    async with asyncio.timeout(TIMEOUT_S), contextlib.aclosing(watch_cluster_state(cluster)) as states:
        async for state in states:
            if state.leader is not None and state.leader.node != than:
                return state.leader.node
    raise AssertionError("the watch ended")


async def wait_for_health_state(cluster: LocalCluster, kind: HealthState, voters: int) -> None:
    """Wait until at least ``voters`` agents report this state for the primary."""
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            reports = [r for r in (await cluster.fetch_reports()).values() if r is not None]
            if sum(r.health_status is not None and r.health_status.state is kind for r in reports) >= voters:
                return
            await asyncio.sleep(0.05)
