"""Prometheus and Alertmanager for tests (the packages prometheus and prometheus-alertmanager on Debian and Ubuntu)."""

import asyncio
import contextlib
import json
import shutil
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import aiohttp
import pytest
import yaml
from aiohttp import web

from holdfast.core.model.topology import AgentAddress, ClusterTopology, ProxyRecord
from holdfast.features.monitoring.export.operations import ExportResult, export_monitoring
from tests.support.ports import free_port

TIMEOUT_S = 240
TOPOLOGY = ClusterTopology(
    "main",
    ("n1", "n2"),
    ("w",),
    {
        "n1": AgentAddress("http://127.0.0.1:1", 5432),
        "n2": AgentAddress("http://[::1]:2", 5432),
        "w": AgentAddress("http://localhost:3"),
    },
    (ProxyRecord.build("db1", "127.0.0.1", 6432, 6433, 4),),
)


def export(directory: Path, topology: ClusterTopology = TOPOLOGY, **changes: Any) -> ExportResult:
    return export_monitoring(directory, topology, None, topology.cluster, changes)


def read_alerts(directory: Path) -> list[dict[str, Any]]:
    groups = yaml.safe_load((directory / "holdfast-rules.yml").read_text())["groups"]
    return [rule for group in groups for rule in group["rules"] if "alert" in rule]


def read_dashboard_queries(directory: Path, cluster: str) -> list[str]:
    """Return the queries as Grafana sends them with its default settings."""
    panels = json.loads((directory / "holdfast-dashboard.json").read_text())["panels"]
    queries = [target["expr"] for panel in panels for target in panel.get("targets", ())]
    return [query.replace("$cluster", cluster).replace("$__rate_interval", "1m") for query in queries]


def require_program(name: str) -> str:
    """Return the program's path, or skip the test. Debian's Alertmanager works only if it is installed system-wide."""
    path = shutil.which(name) or shutil.which(f"prometheus-{name}")
    return path or pytest.skip(f"{name} is not installed: install prometheus and prometheus-alertmanager")


def run_program(name: str, *arguments: object) -> str:
    command = [require_program(name), *map(str, arguments)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


async def wait_until[T](read: Callable[[], Awaitable[T]], is_done: Callable[[T], object] = bool) -> T:
    """Poll ``read``. On timeout, fail with its last result."""
    deadline = asyncio.get_running_loop().time() + TIMEOUT_S
    while not is_done(result := await read()):
        assert asyncio.get_running_loop().time() < deadline, result
        await asyncio.sleep(0.2)
    return result


@dataclass
class Webhook:
    """A receiver of Alertmanager's notifications, at any path below `url`."""

    url: str
    notifications: list[dict[str, Any]] = field(default_factory=list)

    async def wait_for(self, is_done: Callable[[list[dict[str, Any]]], object]) -> list[dict[str, Any]]:
        async def read() -> list[dict[str, Any]]:
            return list(self.notifications)

        return await wait_until(read, is_done)


@contextlib.asynccontextmanager
async def run_webhook() -> AsyncIterator[Webhook]:
    port = free_port()
    webhook = Webhook(f"http://127.0.0.1:{port}")

    async def receive(request: web.BaseRequest) -> web.Response:
        webhook.notifications.append({**await request.json(), "path": request.path})
        return web.Response()

    runner = web.ServerRunner(web.Server(receive))
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", port).start()
        yield webhook
    finally:
        await runner.cleanup()


@contextlib.asynccontextmanager
async def run_server(name: str, directory: Path, port: int) -> AsyncIterator[aiohttp.ClientSession]:
    """Run "prometheus" or "alertmanager" on the files in ``directory``, and yield a session for its API."""
    storage = "--storage.tsdb.path" if name == "prometheus" else "--storage.path"
    command = [require_program(name), f"--config.file={directory / name}.yml", f"{storage}={directory / name}.data"]
    command += [f"--web.listen-address=127.0.0.1:{port}", *["--cluster.listen-address="] * (name == "alertmanager")]
    process = await asyncio.create_subprocess_exec(*command)

    async def is_ready() -> bool:
        assert process.returncode is None, f"{name} has exited"
        with contextlib.suppress(aiohttp.ClientError):
            async with session.get("/-/ready"):
                return True
        return False

    try:
        async with aiohttp.ClientSession(f"http://127.0.0.1:{port}", raise_for_status=True) as session:
            await wait_until(is_ready)
            yield session
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()


async def fetch_json(session: aiohttp.ClientSession, path: str, **parameters: str) -> Any:
    async with session.get(path, params=parameters) as response:
        return await response.json()
