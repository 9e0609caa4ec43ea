"""Clusters with a given policy, forced failovers, and waits for their state."""

import asyncio
import contextlib
import signal
from collections.abc import AsyncIterator, Callable

import psutil
import pytest

from holdfast.api.requests import send_request
from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.model.cluster_state import ClusterState, EpochPhase
from holdfast.core.model.node_report import NodeReport
from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.processes import kill_postgres
from tests.support.e2e.fixtures import (
    TIMEOUT_S,
    watch_cluster_state,
)
from tests.support.e2e.processes import postmaster_pid
from tests.support.installations import oldest_and_newest

NEWEST = oldest_and_newest()[-1:]


@pytest.fixture
async def policy_cluster(cluster: LocalCluster) -> AsyncIterator[LocalCluster]:
    """Yield a healthy cluster, and restore the default policy after the test."""
    try:
        yield cluster
    finally:
        await restore_default_policy(cluster)


async def restore_default_policy(cluster: LocalCluster) -> None:
    plain = DEFAULT_POLICY.model_dump(mode="json")
    nodes = {name: {"promotable": True, "priority": 0, "readable": True, "zone": ""} for name in cluster.nodes}
    await send_request(cluster, "/policy", {**plain, "nodes": nodes})
    await wait_for_state(cluster, lambda r: r.phase is EpochPhase.SERVING and r.committed.quorum.num_sync == 1)


async def wait_for_state(cluster: LocalCluster, predicate: Callable[[ClusterState], bool]) -> ClusterState:
    async with asyncio.timeout(TIMEOUT_S), contextlib.aclosing(watch_cluster_state(cluster)) as states:
        async for state in states:
            if predicate(state):
                return state
    raise AssertionError("the watch ended")


async def wait_for_report(cluster: LocalCluster, node: str, predicate: Callable[[NodeReport], bool]) -> NodeReport:
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            report = (await cluster.fetch_reports())[node]
            if report is not None and predicate(report):
                return report
            await asyncio.sleep(0.05)


@contextlib.asynccontextmanager
async def frozen(*processes: psutil.Process) -> AsyncIterator[None]:
    try:
        for process in processes:
            with contextlib.suppress(psutil.NoSuchProcess):  # the backend may have exited since it was listed
                process.send_signal(signal.SIGSTOP)
        yield
    finally:
        for process in processes:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.send_signal(signal.SIGCONT)


def process_of(cluster: LocalCluster, name: str) -> psutil.Process:
    process = cluster.read_supervisor_state().processes[name].process
    assert process is not None
    return psutil.Process(process.pid)


def postmaster(cluster: LocalCluster, node: str) -> psutil.Process:
    return psutil.Process(postmaster_pid(cluster, node))


async def make_asynchronous(cluster: LocalCluster) -> ClusterState:
    await send_request(cluster, "/policy", {"durability": "asynchronous"})
    return await wait_for_state(cluster, lambda r: r.phase is EpochPhase.SERVING and r.committed.quorum.num_sync == 0)


async def force_failover(cluster: LocalCluster, before: ClusterState) -> ClusterState:
    """Force a failover by killing the primary's PostgreSQL while its agent is frozen. Return the new cluster state.

    Write the data that is to be lost beforehand, because the lease expires soon after the agent freezes.
    """
    old = before.committed.leader.node
    async with frozen(process_of(cluster, old)):
        kill_postgres(cluster.layout.data_dir(old))
        return await wait_for_state(cluster, lambda r: r.phase is EpochPhase.SERVING and r.epoch > before.epoch)


def is_alive(process: psutil.Process) -> bool:
    with contextlib.suppress(psutil.NoSuchProcess):
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    return False


async def wait_until_dead(process: psutil.Process) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        while is_alive(process):  # noqa: ASYNC110
            await asyncio.sleep(0.01)  # not a child process, so it cannot be awaited
