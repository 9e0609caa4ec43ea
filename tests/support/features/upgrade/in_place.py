"""A cluster whose agents run the real service of an upgrade in place, on modelled directories and servers."""

import asyncio
import contextlib
import json
from collections.abc import Callable
from contextvars import Context
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from holdfast.api.agent_client import AgentUnavailableError
from holdfast.core.model.cluster_state import ClusterState
from holdfast.core.model.drain import ClientBackend
from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.findings import Finding
from holdfast.core.model.lsn import Lsn
from holdfast.features.upgrade.in_place import operations, service
from holdfast.features.upgrade.in_place.types import UPGRADE_PATH, UpgradeRequest
from holdfast.features.upgrade.local.types import Converted, Stage, UpgradeCheck
from holdfast.ha.observation import Observation, PeerState
from holdfast.postgres.installation import Installation
from tests.support.ha.builders import NOW_MS, TIMEOUTS, at, observation, primary, standby
from tests.support.procedures.cluster import END_LSN, Body, ModelCluster, ModelNode, Reply

WORK_S = 0.3
CONVERTED = Converted("new", 18, 2, Lsn(2 * END_LSN), "sys", 15, 1, Lsn(END_LSN))


def replace_local_access(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the service use a `ModelHost`, which takes the place of the settings, the layout and the state directory."""
    replacements: dict[str, Callable[..., object]] = {
        "InstanceLayout": lambda host, *_: host,
        "resolve_os_user": lambda name: None,
        "UpgradeDirectories": lambda host: host,
        "NodeUpgrade": lambda host, old, new: host,
        "require_installation": lambda _, host, major, bin_dir: host.find_programs(major),
        "remember_installation": lambda host, new: host.remembered.add(new.major),
        "forget_newer_installations": lambda host, major: host.remembered.clear(),
        "archive_final_wal": lambda host, *_: host.work("archive"),
        "finish_node": lambda host, *_: host.finish(),
        "list_client_backends": lambda list_backends: list_backends(),
        "create_session": lambda client, timeout: contextlib.nullcontext(client),
        "AgentClient": lambda client, url, headers: client.client_for(url),
    }
    for name, replacement in replacements.items():
        monkeypatch.setattr(service, name, replacement)
    monkeypatch.setattr(operations, "update_databases", _follow_up("databases"))
    monkeypatch.setattr(operations, "back_up", _follow_up("backup"))


def _follow_up(name: str) -> Callable[..., object]:
    async def work(cluster: object, progress: object) -> list[str]:
        return [f"notice of {name}"]

    return work


class ModelHost:
    """One node's agent, server and directories. Its HA loop starts a server that the service has released."""

    package_file = Path("package")

    def __init__(self, cluster: InPlaceCluster, node: ModelNode) -> None:
        self._cluster = cluster
        self._node = node
        self.node = node.name
        self.stage = Stage.NONE
        self.major = 15
        self.installed_major = 18
        self.installation = Installation(Path("/old"), (15, 4), "setting")
        self.layout = self.state_dir = self
        self.remembered: set[int] = set()
        self.check_result = UpgradeCheck((), (), 2.04, 1000)
        self.archive_gaps: tuple[str, ...] | None = None
        self.backends: list[ClientBackend] = []
        self.alarms: list[Finding] = []
        self.events: list[str] = []
        self.done: list[str] = []
        self.replay_lsn = END_LSN
        self.can_start = True
        self.active_transactions = 0
        self.observed: dict[str, Any] = {}
        """The fields in which the agent's observation differs from a current one."""
        self.durations_s: dict[str, float] = {}
        self.hooks: dict[str, Callable[[], object]] = {}
        """By the name of a piece of work, something that happens once when it begins."""
        self._tasks: list[asyncio.Task[Any]] = []
        self._create_service()
        node.routes[f"GET {UPGRADE_PATH}"] = lambda node, body: self.service.get_status()
        node.routes[f"POST {UPGRADE_PATH}"] = self._execute

    def _create_service(self) -> None:
        self.service = service.UpgradeService(cast(Any, _Agent(self._cluster, self)), cast(Any, self), cast(Any, self))
        self._tasks = [asyncio.create_task(self.service.run(), context=Context())]
        self._node.is_agent_up = True

    async def _execute(self, node: ModelNode, body: Body) -> object:
        request = UpgradeRequest.from_json(json.dumps(body).encode())
        self._tasks.append(task := asyncio.create_task(self.service.execute(request), context=Context()))
        await asyncio.wait([task])
        if task.cancelled():
            raise AgentUnavailableError("connection reset")
        try:
            return task.result()
        except HoldfastError as error:
            return Reply(str(error), 503)

    def kill_agent(self) -> None:
        self._node.is_agent_up = False
        for task in self._tasks:
            task.cancel()

    def restart_agent(self, delay_s: float = 1) -> None:
        async def start() -> None:
            await asyncio.sleep(delay_s)
            postgres = SimpleNamespace(data_dir=SimpleNamespace(resolve=lambda: self), socket_dir=None, os_user=None)
            await service.recover_directory(cast(Any, SimpleNamespace(postgres=postgres)))
            await self.select_programs(self.major)
            self._create_service()
            self._cluster.wake()

        self.kill_agent()
        self._tasks = [asyncio.create_task(start(), context=Context())]

    def run_ha_loop(self) -> None:
        state = self._cluster.state
        self.service.on_state_changed()
        if self.service.is_upgrading or state.is_converting or not self.can_start:
            return
        assert self.major == self.installation.major == (18 if state.system_identifier == "new" else 15)
        assert self.stage in (Stage.NONE, Stage.PREPARED, Stage.ACTIVE)
        self._node.is_running = True
        if state.switchover_target == self.node:
            self._cluster.state = state.with_switchover_target(None)
            self._cluster.wake()

    async def work(self, name: str) -> None:
        self.hooks.pop(name, lambda: None)()
        await asyncio.sleep(self.durations_s.get(name, WORK_S if name in ("convert", "build", "activate") else 0))
        self.done.append(name)

    # The server and its instance

    headers = settings = None

    @property
    def instance(self) -> ModelHost:
        return self

    def find_programs(self, major: int | None) -> Installation:
        return Installation(Path("/new"), (major or self.installed_major, 1), "setting")

    def read_major_version(self) -> int:
        return self.major

    async def select_programs(self, major: int) -> None:
        self.installation = replace(self.installation, version=(major, 1))

    async def inspect_data_dir(self) -> None:
        pass

    def list_responding_pids(self) -> tuple[int, ...]:
        return ()

    def get_session(self, purpose: str) -> object:
        async def list_backends() -> list[ClientBackend]:
            await self.work("drain")
            return self.backends

        return SimpleNamespace(fetch=list_backends)

    def require_stopped(self) -> None:
        assert not self._node.is_running

    async def checkpoint(self) -> None:
        await self.work("checkpoint")

    async def count_active_transactions(self) -> int:
        return self.active_transactions

    async def terminate_logical_walsenders(self) -> None:
        pass

    async def stop(self, mode: str, timeout_ms: int, on_progress: object) -> None:
        assert self._cluster.state.is_converting
        self._node.is_running = False
        await self.work("stop")

    async def kill(self) -> None:
        self._node.is_running = False

    async def find_end_of_wal(self) -> object:
        return at(1, END_LSN)

    # The conversion and the directories

    async def check(self) -> UpgradeCheck:
        await self.work("check")
        return self.check_result

    async def prepare(self) -> None:
        await self.work("prepare")
        self.stage = Stage.PREPARED

    async def _build(self, name: str, expected: Stage) -> None:
        assert (self.stage, self._node.is_running) == (expected, False)
        self.stage = Stage.CONVERTING
        await self.work(name)
        self.stage = Stage.READY

    async def convert(self, timeline: int) -> None:
        assert timeline == self._cluster.state.epoch + 1
        await self._build("convert", Stage.PREPARED)

    async def receive_package(self, chunks: object) -> None:
        assert self._cluster.models[self._cluster.state.committed.leader.node].stage is Stage.READY

    async def build_standby(self, converted: Converted) -> None:
        assert self.replay_lsn >= END_LSN
        await self._build("build", Stage.NONE)

    def read_stage(self) -> Stage:
        return self.stage

    def read_converted(self) -> Converted | None:
        return None if self.stage in (Stage.NONE, Stage.PREPARED, Stage.CONVERTING) else CONVERTED

    async def discard_trial(self) -> None:
        await self.work("discard_trial")

    async def suspend(self) -> None:
        await self.work("suspend")

    async def revert(self) -> None:
        assert self.stage.is_reversible
        assert self._cluster.state.system_identifier == "sys", "a committed directory is given up"
        await self.work("revert")
        self.stage = Stage.NONE

    async def activate(self) -> None:
        assert self._cluster.state.system_identifier == "new", "the old version is given up before the commit"
        assert self.stage in (Stage.READY, Stage.INSTALLING)
        self.stage = Stage.INSTALLING
        await self.work("activate")
        self.stage = Stage.ACTIVE
        self.major = 18

    async def finish(self) -> tuple[str, ...] | None:
        self.stage = Stage.NONE
        return self.archive_gaps


class _Agent:
    def __init__(self, cluster: InPlaceCluster, host: ModelHost) -> None:
        self._cluster = cluster
        self._host = host
        self._node = cluster.nodes[host.node]
        self.dcs = cluster.dcs
        self.dcs_cache = self.control = self
        self.nodes = {name: SimpleNamespace(api_url=cluster.url(name)) for name in cluster.nodes}
        self.settings = SimpleNamespace(cluster=cluster, timeouts=TIMEOUTS, tls=cluster.client)
        self.settings.model_copy = lambda update: host
        self.policy = SimpleNamespace(drain_timeout_s=8)
        self.event_log = SimpleNamespace(record=lambda kind, *_, **detail: host.events.append(f"{kind} {detail}"))
        self.findings = SimpleNamespace(replace=lambda source, findings: setattr(host, "alarms", findings))
        self.wake = cluster.wake
        self.epoch = 1

    @property
    def cluster_state(self) -> ClusterState:
        return self._cluster.state

    def update_cluster_state(self, state: ClusterState, revision: int) -> None:
        pass

    @property
    def observation(self) -> Observation:
        cluster = self._cluster
        state = cluster.state
        peers = {
            name: PeerState(cluster.build_report(node), NOW_MS, last_poll_succeeded=True)
            if node.is_agent_up
            else PeerState()
            for name, node in cluster.nodes.items()
        }
        is_primary = state.leader == self._node.member and self._node.is_running
        current = observation(
            self._node.member,
            cluster_state=state,
            cluster_state_revision=cluster.dcs.backend._state.entries[cluster.keys.cluster_state].revision,
            persisted_version=state.version,
            peers=peers,
            server=primary(1, END_LSN) if is_primary else standby(1, self._host.replay_lsn),
        )
        return replace(current, **self._host.observed)

    def serves_writes(self) -> bool:
        return self._cluster.is_serving_primary(self._node)

    def build_report(self) -> object:
        return self._cluster.build_report(self._node)

    async def switchover(self, to: None, select: Any, drain: object, upgrade_to: int) -> tuple[bool, str]:
        await self._host.work("hold")
        target, message = select(self.observation, to)
        if target is not None:
            self._cluster.state = self._cluster.state.start_upgrade(upgrade_to)
            self._cluster.wake()
        return target is not None, message


class InPlaceCluster(ModelCluster):
    def __init__(self, size: int = 2, *, witnesses: int = 0) -> None:
        super().__init__(size=size, witnesses=witnesses)
        self.models = {name: ModelHost(self, node) for name, node in self.nodes.items() if not node.is_witness}
        self._seen = self.state
        self.dcs.observers.append(self._observe)

    def _observe(self) -> None:
        if self.state != self._seen:
            if self.state.system_identifier != self._seen.system_identifier:
                assert {host.stage for host in self.models.values()} == {Stage.READY}, "the commit is premature"
            self._seen = self.state
            self.wake()

    def wake(self) -> None:
        self.later(0.01, self._run_ha_loops)

    def _run_ha_loops(self) -> None:
        for name, host in self.models.items():
            if self.nodes[name].is_agent_up:
                host.run_ha_loop()

    async def upgrade(self, major: int | None = 18, **options: Any) -> operations.InPlaceResult:
        bin_dir = None if major else Path("/new")
        return await operations.upgrade_in_place(self.client, major, bin_dir, self.show, **options)

    async def abort(self, *, dry_run: bool = False) -> list[str]:
        return [step.name for step in await operations.abort_in_place(self.client, self.show, dry_run=dry_run)]

    def assert_serves(self, major: int) -> None:
        """Check that all nodes run this version, and that nothing remains of an upgrade."""
        assert self.is_serving_primary(self.nodes[self.state.committed.leader.node])
        for name, host in self.models.items():
            assert (host.installation.major, host.stage, self.nodes[name].is_running) == (major, Stage.NONE, True)
            assert (host.service.get_status().is_busy, host.alarms) == (False, [])
        assert not self.has_procedure()
