"""Real archivers and servers, with the test in place of the HA loop and without a DCS."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Iterator
from types import SimpleNamespace
from typing import Any

from aiohttp import web

from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.api_version import VERSION_HEADERS
from holdfast.core.model.cluster_state import Region
from holdfast.core.model.errors import DcsUnavailableError, PostgresError
from holdfast.core.model.findings import Finding
from holdfast.features.backup.archiver import Archiver
from holdfast.features.backup.segments import build_segment_route
from holdfast.features.backup.settings import BackupSettings
from holdfast.postgres.server import Server
from holdfast.system.security.tokens import Tokens
from holdfast.system.tasks import cancel_and_wait
from tests.support.ports import free_port
from tests.support.postgres.lab import DEADLINE_S, Lab

_TIMEOUTS = {"heartbeat_interval_ms": 50, "archive_switch_interval_ms": 300, "archive_stall_timeout_ms": 200}


async def wait_until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(DEADLINE_S):
        while not condition():  # noqa: ASYNC110  # polling
            await asyncio.sleep(0.02)


async def _add_version(request: web.Request, response: web.StreamResponse) -> None:
    response.headers.update(VERSION_HEADERS)


class ArchivingNode:
    """The agent of one server, as far as its `Archiver` can tell."""

    def __init__(self, cluster: ArchivingCluster, server: Server, backup: dict[str, Any]) -> None:
        self._cluster, self.server, self.name = cluster, server, server.instance.node
        self.port = free_port()
        self.api_url = f"http://127.0.0.1:{self.port}"
        section = BackupSettings.model_validate({"repository": str(cluster.repository)} | backup)
        self.settings = SimpleNamespace(
            get=lambda _: section,
            timeouts=Timeouts().model_copy(update=_TIMEOUTS),
            cluster=SimpleNamespace(name="main"),
            tls=None,
        )
        self.dcs = self.event_log = self
        self.observation: object = None
        self.events: list[str] = []
        self.findings: dict[str, Finding] = {}
        agent: Any = self
        nodes: Any = cluster.nodes
        self.archiver = Archiver(agent, server.instance, Tokens("token"), nodes, self._set_findings)
        self.task = asyncio.create_task(self._run())

    @property
    def epoch(self) -> int:
        return self._cluster.epoch

    @property
    def report(self) -> object:
        return SimpleNamespace(cluster_id="0a", archive=self.archiver.state, archive_command_position=None)

    def serves_writes(self) -> bool:
        return self._cluster.leader == self.name

    def record(self, kind: str, epoch: int, **details: object) -> None:
        self.events.append(kind)

    async def put(self, key: str, value: bytes) -> int:
        raise DcsUnavailableError("there is no DCS")

    def _set_findings(self, findings: list[Finding]) -> None:
        self.findings = {finding.code: finding for finding in findings}

    async def _run(self) -> None:
        route, application = build_segment_route(self.archiver.find_local_wal), web.Application()
        application.router.add_get(f"/v1{route.path}", route.handler)
        application.on_response_prepare.append(_add_version)
        runner = web.AppRunner(application)
        await runner.setup()
        try:
            await web.TCPSite(runner, "127.0.0.1", self.port).start()
            async with asyncio.TaskGroup() as group:
                group.create_task(self.archiver.run())
                while True:
                    with contextlib.suppress(PostgresError):
                        await self._poll()
                    await asyncio.sleep(0.05)
        finally:
            await runner.cleanup()

    async def _poll(self) -> None:
        cluster, nodes = self._cluster, self._cluster.nodes
        self.observation = SimpleNamespace(
            cluster_id="0a",
            cluster_state=SimpleNamespace(data_nodes=tuple(nodes), region=cluster.region, relay=cluster.relay),
            state_problem=None,
            remote=None if cluster.relay is None else SimpleNamespace(region=SimpleNamespace(state=cluster.remote)),
            server=await self.server.poll(),
            peers={name: node for name, node in nodes.items() if node is not self},
        )


class ArchivingCluster:
    """Nodes that share a directory repository. The test sets ``leader`` and ``epoch``."""

    def __init__(self, lab: Lab) -> None:
        self.repository = lab.root / "repository"
        self.repository.mkdir()
        self.nodes: dict[str, ArchivingNode] = {}
        self.leader: str | None = "a"
        self.epoch = 1
        self.region: Region | None = None
        self.relay: str | None = None
        self.remote = SimpleNamespace(leader=None, epoch=0)
        """The cluster state of the other region."""

    async def start_agent(self, server: Server, **backup: Any) -> ArchivingNode:
        """Start or restart a node's agent, and wait for its first poll."""
        if server.instance.node in self.nodes:
            await cancel_and_wait(self.nodes[server.instance.node].task)
        self.nodes[server.instance.node] = node = ArchivingNode(self, server, backup)
        await wait_until(node.archiver.find_local_wal)
        return node

    @contextlib.contextmanager
    def outage(self) -> Iterator[None]:
        away = self.repository.rename(self.repository.with_name("away"))
        yield
        away.rename(self.repository)


@contextlib.asynccontextmanager
async def open_archiving_cluster(lab: Lab) -> AsyncIterator[ArchivingCluster]:
    cluster = ArchivingCluster(lab)
    try:
        yield cluster
    finally:
        await cancel_and_wait(*(node.task for node in cluster.nodes.values()))
