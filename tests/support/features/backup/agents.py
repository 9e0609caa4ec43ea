"""The background processes of two agents and an operator's client, on an in-memory DCS and in simulated time."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

from holdfast.api.agent_client import AgentClient
from holdfast.core.config.policy import Policy
from holdfast.core.model.archive import ArchiveState
from holdfast.core.model.cluster_config import ClusterConfig
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.findings import Finding
from holdfast.core.model.retention import NO_RETENTION_SETTING
from holdfast.core.model.server_view import ServerStatus
from holdfast.dcs.clock import HybridClock
from holdfast.features.backup import background
from holdfast.features.backup.archiver import ArchiverView
from holdfast.features.backup.archiver_client import EnableArchiving, SetDumping, SharedState
from holdfast.features.backup.configuration_recorder import ConfigurationRecorder
from holdfast.postgres.layout import InstanceLayout
from holdfast.system.services import OptionalServices
from holdfast.system.tasks import cancel_and_wait
from holdfast_lab.memory_dcs import MemoryBackend, MemoryDcs
from tests.support.features.backup.history import ARCHIVE, at
from tests.support.features.backup.simulation import Simulation, write_files

KEYS = DcsKeys("main")


class Agent:
    """The context of a background process, and the session of its server."""

    def __init__(self, cluster: Cluster, node: str, sections: str) -> None:
        simulation = cluster.simulation
        self._cluster = cluster
        self.node = node
        self.settings = simulation.read_node_settings(sections, node)
        self.dcs = MemoryDcs("main", cluster.backend)
        self.dcs.clock = HybridClock(lambda: round(1_000_000 * simulation.now_s))
        self.services = OptionalServices(self.settings.timeouts)
        self.event_log = self
        self.is_policy_current = True
        self.is_paused = False
        self.streaming = True
        self.replay_lsn = at(11)
        self.delayed_standby: object = None
        self.error: Exception | None = None
        """The failure of each request to the agent."""
        self.dumping: list[bool] = []
        self.findings: dict[str, list[Finding]] = {}
        layout = InstanceLayout(simulation.root / node / "data", simulation.root, None)
        write_files(layout.data_dir, {"postgresql.conf": "", "pg_wal/00000003.history": ARCHIVE.history.text})
        self.instance = SimpleNamespace(
            node=node,
            layout=layout,
            user=None,
            password="secret",
            running=True,
            installation=simulation.installation,
            settings=self.settings.postgres,
            state_dir=layout.agent_dir,
            salvage_dir=simulation.root / node / "salvage",
            configuration=SimpleNamespace(cluster_config=ClusterConfig(), node_parameters={}),
            new_session=lambda: self,
            build_superuser_conninfo=str,
        )
        self.process: Any = Mock(context=self, services=[], routes=[], metrics=[], report_fields={})
        background.install(self.process)
        self.recorder: ConfigurationRecorder = self.process.services[1].__self__

    @property
    def epoch(self) -> int:
        return self._cluster.epoch

    @property
    def policy(self) -> Policy:
        return self._cluster.policy

    def serves_writes(self) -> bool:
        return self._cluster.leader == self.node

    def serves_reads(self) -> bool:
        return self.streaming and not self.serves_writes()

    def find_leader_record(self) -> Mock | None:
        return Mock() if self._cluster.leader else None

    def is_short_of_resources(self) -> bool:
        return self.is_paused

    def replace_findings(self, source: str, findings: list[Finding]) -> None:
        self.findings[source] = findings

    def list_codes(self) -> list[str]:
        return [finding.code for findings in self.findings.values() for finding in findings]

    def record(self, kind: str, *_: object, timestamp: None = None, **details: object) -> None:
        self._cluster.events.append((self.node, kind, details))

    def get_shared(self, kind: type) -> SharedState:
        return SharedState(tuple(self._cluster.views), NO_RETENTION_SETTING, self._cluster.backend.revision)

    async def call(self, request: Any) -> ArchiveState | None:
        cluster = self._cluster
        if isinstance(request, SetDumping):
            self.dumping.append(request.is_dumping)
            return None
        if isinstance(request, EnableArchiving):
            cluster.change_view(request.repository, is_enabled=True)
            return None
        delay_s, error = cluster.archiving.get(request.repository, (0, None))
        await asyncio.sleep(delay_s)
        if error is not None:
            raise error
        return cluster.views[int(request.repository) - 1].state

    async def fetch(self, query: str, parameters: object = (), deadline_ms: None = None) -> list[tuple[str, ...]]:
        return [(f"{self.epoch:08X}", str(at(10)))] if "walfile" in query else [(str(at(10)),)]

    async def close(self) -> None: ...

    def build_report(self) -> Any:
        status = ServerStatus.PRIMARY if self.serves_writes() else ServerStatus.STANDBY
        return SimpleNamespace(**vars(self), status=status, cluster_id="0a", isolation_reason=None)


class _Client(AgentClient):
    def __init__(self, agent: Agent) -> None:
        self._agent = agent

    async def fetch_report(self, *_: Any, **__: Any) -> Any:
        return self._agent.build_report()

    async def _request(
        self, method: str, path: str, timeout_ms: int | None = None, **options: Any
    ) -> tuple[int, bytes]:
        if self._agent.error is not None:
            raise self._agent.error
        if path == "/replication":
            return 200, json.dumps({"epoch": 3, "flush_lsn": at(11), "quorum_lsn": 0}).encode()
        (route,) = (route for route in self._agent.process.routes if (route.method, route.path) == (method, path))

        async def read_json() -> object:
            return options["json"]

        request = SimpleNamespace(method=method, query=options["params"], json=read_json)
        if options["data"] is not None:
            request.content = asyncio.StreamReader()
            request.content.feed_data(b"".join([chunk async for chunk in options["data"]]))
            request.content.feed_eof()
        response = await route.handler(request)
        return response.status, response.body


class Cluster:
    """The primary n1 and the standby n2 in epoch 3, which archive to the simulation. It also is their client."""

    name = "main"
    nodes = ("n1", "n2")

    def __init__(self, simulation: Simulation, sections: str) -> None:
        self.simulation = simulation
        self.backend = MemoryBackend()
        self.epoch = 3
        self.leader: str | None = "n1"
        self.policy = Policy().with_changes({"backup_start_delay_s": 0})
        view = ArchiverView(True, False, ARCHIVE.mark, "0a", simulation.root, None, 3, ARCHIVE.switches, 17)
        self.views = [replace(view, major=simulation.installation.major), replace(view, is_enabled=False)]
        self.archiving: dict[int, tuple[float, Exception | None]] = {}
        """The duration and the failure of a wait for the archiver, by repository."""
        self.events: list[tuple[str, str, dict[str, object]]] = []
        self.primary = Agent(self, "n1", sections)
        self.standby = Agent(self, "n2", sections)
        self.is_running = Mock(return_value=True)
        self.require_serving_primary = AsyncMock(return_value="n1")

    def change_view(self, repository: int = 1, **changes: Any) -> None:
        self.views[repository - 1] = replace(self.views[repository - 1], **changes)

    def dcs(self) -> MemoryDcs:
        return MemoryDcs("main", self.backend)

    def agent_client(self, node: str) -> AgentClient:
        return _Client(self.primary if node == "n1" else self.standby)

    async def read_cluster_state(self) -> object:
        return SimpleNamespace(leader=self.leader and SimpleNamespace(node=self.leader))

    async def read_policy(self) -> Policy:
        return self.policy

    async def fetch_required_reports(self, *nodes: str) -> dict[str, Any]:
        return {agent.node: None if agent.error else agent.build_report() for agent in (self.primary, self.standby)}

    fetch_known_reports = fetch_required_reports


@asynccontextmanager
async def run_cluster(simulation: Simulation, options: str | None = "scheduled = false") -> AsyncIterator[Any]:
    """Yield a `Cluster` with ``options`` in [backup], or without that section. Its recorders act only on request."""
    sections = "" if options is None else f'[backup]\nrepository = "{simulation.settings.repository}"\n{options}'
    cluster = Cluster(simulation, sections)
    await cluster.dcs().put(KEYS.cluster_state, b"{}")
    services = [service for agent in (cluster.primary, cluster.standby) for service in agent.process.services]
    tasks = [
        asyncio.create_task(service())
        for service in services
        if not isinstance(getattr(service, "__self__", None), ConfigurationRecorder)
    ]
    try:
        yield cluster
        for task in tasks:
            if task.done():
                task.result()
    finally:
        await cancel_and_wait(*tasks)
