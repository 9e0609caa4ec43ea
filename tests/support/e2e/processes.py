"""Restarting, killing and reconfiguring the processes of a local cluster."""

import asyncio
import contextlib
import signal
from collections.abc import AsyncIterator

from aiohttp import ClientError

from holdfast_lab.sandbox.cluster import LocalCluster
from holdfast_lab.sandbox.supervisor import wait_for_exit
from tests.support.e2e.fixtures import (
    TIMEOUT_S,
)


def postmaster_pid(cluster: LocalCluster, node: str) -> int:
    return int((cluster.layout.data_dir(node) / "postmaster.pid").read_text().split("\n")[0])


async def kill_process(cluster: LocalCluster, name: str) -> None:
    """SIGKILL one process of the cluster, and wait until the supervisor has started it again."""
    before = cluster.read_supervisor_state().processes[name].process
    assert before is not None
    before.send_signal(signal.SIGKILL)
    async with asyncio.timeout(TIMEOUT_S):
        await wait_for_exit(before)
        while not ((now := cluster.read_supervisor_state().processes[name]).is_alive and now.process != before):  # noqa: ASYNC110
            await asyncio.sleep(0.02)


@contextlib.asynccontextmanager
async def reconfigured(cluster: LocalCluster, sections: str) -> AsyncIterator[None]:
    """Restart all agents with these TOML sections added, and again without them on exit."""
    plain = {node: cluster.layout.node_config(node).read_text() for node in cluster.nodes}
    headings = [line for line in sections.splitlines() if line.startswith("[")]
    try:
        for node, text in plain.items():
            assert not [heading for heading in headings if heading in text]
            cluster.layout.node_config(node).write_text(f"{text}\n{sections}\n")
            await kill_process(cluster, node)
        yield
    finally:
        for node, text in plain.items():
            cluster.layout.node_config(node).write_text(text)
            await kill_process(cluster, node)


async def status_at(cluster: LocalCluster, node: str, path: str) -> int:
    """Wait until the node's agent listens, and return the HTTP status of ``path``."""
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            with contextlib.suppress(ClientError, TimeoutError):
                async with cluster.http().get(cluster.api_url(node) + path) as answer:
                    return answer.status
            await asyncio.sleep(0.02)
