"""Fencing command, watchdog device, hooks and webhooks during a failover."""

import asyncio
import hashlib
import hmac
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import psutil
import pytest
from aiohttp import web

from holdfast_lab.sandbox.cluster import LocalCluster
from tests.e2e.shared.test_failover import wait_until_epoch_serves
from tests.e2e.shared.test_switchover import wait_for_event
from tests.support.e2e.fixtures import TIMEOUT_S, current_leader, read_cluster_state, wait_until_healthy
from tests.support.e2e.health import frozen, postmaster
from tests.support.e2e.processes import kill_process
from tests.unit.agent.test_watchdog import FakeDevice

pytestmark = [pytest.mark.live, pytest.mark.timeout(600)]

SECRET = "between us"


class Receiver:
    """Webhook receiver that fails its first two requests."""

    def __init__(self) -> None:
        self.failures_left = 2
        self.received: list[tuple[dict[str, object], str]] = []
        self.port = 0
        self.news = asyncio.Event()

    @asynccontextmanager
    async def listening(self) -> AsyncIterator[Receiver]:
        app = web.Application()
        app.add_routes([web.post("/role", self._receive)])
        runner = web.AppRunner(app)
        await runner.setup()
        try:
            site = web.TCPSite(runner, "127.0.0.1", 0)
            await site.start()
            self.port = runner.addresses[0][1]
            yield self
        finally:
            await runner.cleanup()

    async def _receive(self, request: web.Request) -> web.Response:
        if self.failures_left:
            self.failures_left -= 1
            return web.Response(status=500)
        body = await request.read()
        expected = "sha256=" + hmac.new(SECRET.encode(), body, hashlib.sha256).hexdigest()
        assert hmac.compare_digest(request.headers["X-Holdfast-Signature"], expected)
        self.received.append((json.loads(body), expected))
        self.news.set()
        return web.Response()


def configure(cluster: LocalCluster, node: str, directory: Path, port: int) -> None:
    """Add fencing and hook settings to the node's configuration file."""
    config = cluster.layout.node_config(node)
    log = directory / "log"
    lines = [
        "",
        "[fencing]",
        f"command = ['sh', '-c', 'echo fence $HOLDFAST_LOST_NODE $HOLDFAST_EPOCH >> {log}; echo refused; exit 3']",
        f'watchdog_device = "{directory / node}"',
        "watchdog_timeout_s = 10",
        "[hooks]",
        f"on_role_change = ['sh', '-c', 'echo $HOLDFAST_NODE $HOLDFAST_FORMER_ROLE $HOLDFAST_ROLE >> {log}']",
        f'webhooks = [{{ url = "http://127.0.0.1:{port}/role", secret_file = "{directory / "secret"}" }}]',
        "retry_delay_s = 0.1",
    ]
    config.write_text(config.read_text() + "\n".join(lines) + "\n")


async def test_failover_runs_fencing_command_hooks_and_webhooks(cluster: LocalCluster, tmp_path: Path) -> None:
    (tmp_path / "secret").write_text(SECRET + "\n")
    devices = {node: FakeDevice(tmp_path / node) for node in cluster.nodes}
    plain = {node: cluster.layout.node_config(node).read_text() for node in cluster.nodes}
    try:
        async with Receiver().listening() as receiver:
            for node in cluster.nodes:
                configure(cluster, node, tmp_path, receiver.port)
                await kill_process(cluster, node)
            await wait_until_healthy(cluster)
            await _lose_the_leader(cluster, tmp_path, devices, receiver)
    finally:
        for node in cluster.nodes:
            cluster.layout.node_config(node).write_text(plain[node])
            await kill_process(cluster, node)
        for device in devices.values():
            device.close()


async def _lose_the_leader(
    cluster: LocalCluster, directory: Path, devices: dict[str, FakeDevice], receiver: Receiver
) -> None:
    leader, before = await current_leader(cluster), await read_cluster_state(cluster)
    await _until_kept_alive(devices[leader])
    agent = cluster.read_supervisor_state().processes[leader].process
    assert agent is not None
    # Freeze the agent too: a node whose agent opens the epoch itself is not fenced.
    with frozen(postmaster(cluster, leader), psutil.Process(agent.pid)):
        await wait_until_epoch_serves(cluster, before.epoch + 1)
    await wait_until_healthy(cluster)
    fenced = await wait_for_event(cluster, "fence.done", 0)
    assert (fenced.detail["node"], fenced.detail["outcome"]) == (leader, "exit status 3; last output: refused")
    assert fenced.source != leader
    new = await current_leader(cluster)
    async with asyncio.timeout(TIMEOUT_S):
        while not {(c["node"], c["role"]) for c, _ in receiver.received} >= {(new, "primary"), (leader, "standby")}:
            await receiver.news.wait()
            receiver.news.clear()
    lines = (directory / "log").read_text().splitlines()
    assert f"fence {leader} {before.epoch + 1}" in lines
    assert f"{leader} unknown primary" in lines
    assert f"{new} unknown standby" in lines
    assert f"{new} standby primary" in lines
    assert f"{leader} primary stopped" in lines
    await _until_disarmed(devices[leader])
    await _until_kept_alive(devices[new])
    done = await wait_for_event(cluster, "hook.done", 0)
    assert done.detail["ok"] is True


async def _until_disarmed(device: FakeDevice) -> None:
    """Wait for the magic close character, which the agent writes once its node is no longer the primary."""
    async with asyncio.timeout(TIMEOUT_S):
        while not device.read().endswith(b"V"):  # noqa: ASYNC110  # polling
            await asyncio.sleep(0.05)


async def _until_kept_alive(device: FakeDevice) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        while set(device.read()) != {0}:  # noqa: ASYNC110  # a FIFO without a writer is always readable
            await asyncio.sleep(0.05)
