"""Simulated hosts that run the real agent or the real witness."""

import asyncio
from collections.abc import Coroutine, Mapping
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

from pydantic import JsonValue

from holdfast.agent.dependencies import AgentDependencies
from holdfast.agent.feature_hooks import FeatureHooks
from holdfast.agent.ha_loop import Agent
from holdfast.agent.persistent_state import PersistentState, PersistentStateStore
from holdfast.agent.region import RegionClient
from holdfast.agent.witness import Witness
from holdfast.core.config import settings
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.cluster_state import Member, NodeRecord
from holdfast.core.model.drain import ClientBackend
from holdfast.core.model.event import HlcTimestamp
from holdfast.core.model.inventory import UnloggedCheck
from holdfast.core.model.node_report import NodeReport
from holdfast.core.model.rehearsal import RehearsalFailure, RehearsalKind, RehearsalReport
from holdfast.core.model.server_view import ServerStatus
from holdfast.dcs.event_log import EventLog
from holdfast.features.incident.capture.scheduler import CaptureManager
from holdfast.ha.growth import MemberAnnouncement
from holdfast_lab.sim.data_directory import SimulatedDataDirectory
from holdfast_lab.sim.dcs import SimulatedDcsClient
from holdfast_lab.sim.environment import CLUSTER, Environment
from holdfast_lab.sim.loop import reject_future, resolve_future, wait_with_timeout
from holdfast_lab.sim.machine import SimulatedMachine, VoterProcess
from holdfast_lab.sim.postgres import SimulatedPostgres
from holdfast_lab.sim.server import SimulatedCollector
from holdfast_lab.sim.wiring import ComponentFactory

_UNUSED_PATH = Path("/nonexistent")


@cache
def build_node_settings(node: str, nodes: tuple[str, ...], timeouts: Timeouts) -> settings.NodeSettings:
    return settings.NodeSettings(
        cluster=settings.ClusterSettings(name=CLUSTER, nodes=nodes),
        node=settings.NodeIdentity(name=node, state_dir=_UNUSED_PATH),
        postgres=settings.PostgresSettings(
            data_dir=_UNUSED_PATH,
            host=node,
            port=5432,
            socket_dir=_UNUSED_PATH,
            superuser_password_file=_UNUSED_PATH,
            replication_password_file=_UNUSED_PATH,
        ),
        api=settings.ApiSettings(host=node, port=8008, token_file=_UNUSED_PATH),
        dcs=settings.DcsSettings(endpoints=("http://dcs:2379",)),
        timeouts=timeouts,
    )


@cache
def build_witness_settings(name: str, timeouts: Timeouts) -> settings.WitnessSettings:
    return settings.WitnessSettings(
        cluster=settings.ClusterSettings(name=CLUSTER),
        witness=settings.WitnessIdentity(name=name, replication_password_file=_UNUSED_PATH),
        api=settings.ApiSettings(host=name, port=8008, token_file=_UNUSED_PATH),
        dcs=settings.DcsSettings(endpoints=("http://dcs:2379",)),
        timeouts=timeouts,
    )


class SimulatedHost(SimulatedMachine):
    """Host of a node: an agent, a PostgreSQL server and the agent's persistent state."""

    def __init__(
        self,
        name: str,
        nodes: tuple[str, ...],
        env: Environment,
        peers: Mapping[str, SimulatedMachine],
        factory: ComponentFactory,
    ) -> None:
        super().__init__(name, env, peers)
        self.settings = build_node_settings(name, nodes, env.timeouts)
        self._factory = factory
        self.postgres = SimulatedPostgres(name, env.loop, env.network, env.random, env.checks)
        self.persistent_state: PersistentState | None = None
        self._snapshot: tuple[SimulatedDataDirectory, PersistentState | None] | None = None
        self.agent: Agent | None = None
        self.region_client: RegionClient | None = None

    @property
    def voter(self) -> VoterProcess | None:
        return self.agent

    def _create_voter(self, dcs: SimulatedDcsClient, *, bootstrap: bool) -> Coroutine[Any, Any, None]:
        env = self.env
        timeouts = self.settings.timeouts
        dependencies = AgentDependencies(
            server=self._factory.create_server(self.postgres, timeouts),
            dcs=dcs,
            peer_client=SimulatedPeerClient(self, timeouts),
            sql_probe=SimulatedSqlProbe(self),
            state_store=SimulatedStateStore(self),
            event_log=TraceEventLog(self, dcs, timeouts),
            id_generator=self._factory.create_id_generator(env, self.name),
            features=FeatureHooks(list_unlogged_files=self._list_unlogged_files, report_extenders=[self._rehearse]),
            region_client=self.region_client,
        )
        self.agent = agent = Agent(self.settings, dependencies, bootstrap=bootstrap)
        dependencies.features.capture = CaptureManager(agent, SimulatedCollector())
        agent.services.propagates = True
        if self.postgres.has_defect("sessions"):  # otherwise switchovers are simulated without a drain
            dependencies.features.list_backends = self._list_backends
        return self._run_agent(agent)

    async def _list_unlogged_files(self, check: UnloggedCheck) -> list[str]:
        return ["base/5/16384"] if self.postgres.has_defect("unlogged") else []

    async def _list_backends(self) -> list[ClientBackend]:
        return [ClientBackend(1, "app", "app", "", "idle", None, 0)]

    def _rehearse(self, report: NodeReport) -> NodeReport:
        if not (self.postgres.running and self.postgres.has_defect("restart")):
            return report
        failure = RehearsalFailure(RehearsalKind.START, "", "PostgreSQL could not start again", "", "")
        return replace(report, rehearsals=RehearsalReport((failure,)))

    async def _run_agent(self, agent: Agent) -> None:
        await agent.prepare()
        await agent.run()

    def _clear_voter(self) -> None:
        self.agent = None

    def member(self) -> Member | None:
        """Return the member identity of the data directory, or None if there is no complete one."""
        directory = self.postgres.directory
        if directory is None or not directory.complete or directory.incarnation is None:
            return None
        return Member(self.name, directory.incarnation)

    def power_off(self) -> None:
        self.kill_agent()
        self.postgres.terminate(power_loss=True)
        self.up = False

    def lose_disk(self) -> None:
        """Power off the host and replace its disk with an empty one."""
        self.power_off()
        self.persistent_state = None
        self.env.checks.on_directory_lost(self.name, self.postgres.directory)
        self.postgres.directory = None
        self.env.checks.on_disk_lost(self.name)

    def take_snapshot(self) -> None:
        """Remember the data directory and the agent's state for `restore_snapshot`."""
        if self.postgres.directory is not None:
            self._snapshot = self.postgres.directory.take_snapshot(), self.persistent_state

    def restore_snapshot(self, *, with_state: bool) -> None:
        """Power off the host and take its data directory, and with ``with_state`` the agent's state, back in time."""
        self.power_off()
        if self._snapshot is None:
            return
        directory, state = self._snapshot
        replaced = self.postgres.directory
        self.postgres.directory = directory.take_snapshot()
        self.env.checks.on_rolled_back(self.name, replaced)
        if with_state:
            self.persistent_state = state
            self.env.checks.on_disk_lost(self.name)

    def lose_data(self) -> None:
        """Remove the data directory but keep the agent's persistent state."""
        self.postgres.terminate()
        self.env.checks.on_directory_lost(self.name, self.postgres.directory)
        self.postgres.directory = None


class SimulatedWitnessHost(SimulatedMachine):
    """Host of a witness, which has no persistent state."""

    def __init__(self, name: str, env: Environment, peers: Mapping[str, SimulatedMachine]) -> None:
        super().__init__(name, env, peers)
        self.settings = build_witness_settings(name, env.timeouts)
        self.witness: Witness | None = None

    @property
    def voter(self) -> VoterProcess | None:
        return self.witness

    def _create_voter(self, dcs: SimulatedDcsClient, *, bootstrap: bool) -> Coroutine[Any, Any, None]:
        timeouts = self.settings.timeouts
        peers = SimulatedPeerClient(self, timeouts)
        sql_probe = SimulatedSqlProbe(self)
        self.witness = Witness(self.settings, dcs, peers, sql_probe, TraceEventLog(self, dcs, timeouts))
        return self.witness.run()

    def _clear_voter(self) -> None:
        self.witness = None


class SimulatedStateStore(PersistentStateStore):
    """Persistent state on a simulated disk. Writes are durable immediately."""

    def __init__(self, host: SimulatedHost) -> None:
        self._host = host

    def load(self, cluster: str) -> None:
        self.current = self._host.persistent_state

    async def save(self, state: PersistentState) -> None:
        self._host.env.checks.on_epoch_promised(self._host.name, state.epoch)
        self._host.persistent_state = self.current = state


class TraceEventLog(EventLog):
    """Event log that writes to the simulation trace."""

    def __init__(self, host: SimulatedMachine, dcs: SimulatedDcsClient, timeouts: Timeouts) -> None:
        super().__init__(dcs, host.name, timeouts)
        self._host = host

    def record(
        self,
        kind: str,
        epoch: int,
        rule: str | None = None,
        *,
        timestamp: HlcTimestamp | None = None,
        **detail: JsonValue,
    ) -> None:
        self._host.env.on_event(self._host.name, kind, epoch, rule, detail)

    async def run(self) -> None:
        await asyncio.get_running_loop().create_future()

    async def flush(self) -> bool:
        return True


class SimulatedPeerClient:
    """`PeerClient` over the simulated network."""

    def __init__(self, host: SimulatedMachine, timeouts: Timeouts) -> None:
        self._host = host
        self._timeout_s = timeouts.peer_timeout_ms / 1000
        self._lease_ms = timeouts.leader_lease_ms

    async def is_host_silent(self, api_url: str) -> bool:
        return not self._host.peers[api_url.removeprefix("http://").partition(":")[0]].up

    async def fetch_report(self, api_url: str) -> NodeReport:
        env = self._host.env
        target = self._host.peers[api_url.removeprefix("http://").partition(":")[0]]
        future: asyncio.Future[NodeReport] = env.loop.create_future()
        env.network.request(self._host.name, target.name, self._on_request, target, future)
        return await wait_with_timeout(future, self._timeout_s)

    def _on_request(self, target: SimulatedMachine, future: asyncio.Future[NodeReport]) -> None:
        if not target.up:
            return
        process = target.process
        voter = target.voter
        if process is None or voter is None:
            refusal = ConnectionRefusedError("connection refused")
            self._host.env.network.send(target.name, self._host.name, reject_future, future, refusal)
        elif process.frozen:
            self._host.env.call_when_thawed(process, self._on_request, target, future)
        elif voter.has_polled():
            self._host.env.network.send(target.name, self._host.name, resolve_future, future, voter.build_report())
        else:
            not_ready = OSError("the agent has not polled its server yet")
            self._host.env.network.send(target.name, self._host.name, reject_future, future, not_ready)

    async def announce(self, api_url: str, announcement: MemberAnnouncement) -> None:
        target = self._host.peers[api_url.removeprefix("http://").partition(":")[0]]

        def deliver() -> None:
            if target.up and target.voter is not None:
                target.voter.receive_announcement(announcement)

        self._host.env.network.request(self._host.name, target.name, deliver)

    async def request_lease_grant(self, api_url: str, leader: Member, epoch: int) -> bool:
        env = self._host.env
        target = self._host.peers[api_url.removeprefix("http://").partition(":")[0]]
        future: asyncio.Future[bool] = env.loop.create_future()
        env.network.request(self._host.name, target.name, self._on_lease_grant_request, target, leader, epoch, future)
        try:
            return await wait_with_timeout(future, self._timeout_s)
        except TimeoutError:
            return False

    def _on_lease_grant_request(
        self, target: SimulatedMachine, leader: Member, epoch: int, future: asyncio.Future[bool]
    ) -> None:
        process = target.process
        voter = target.voter
        if not target.up or process is None or voter is None:
            return
        if process.frozen:
            self._host.env.call_when_thawed(process, self._on_lease_grant_request, target, leader, epoch, future)
        else:
            # Grant in a separate step, so that the voter reads its clock when it responds.
            self._host.env.loop.call_soon(self._grant_lease, target, voter, leader, epoch, future)

    def _grant_lease(
        self, target: SimulatedMachine, voter: VoterProcess, leader: Member, epoch: int, future: asyncio.Future[bool]
    ) -> None:
        granted = voter.grant_lease(leader, epoch, self._lease_ms)
        self._host.env.network.send(target.name, self._host.name, resolve_future, future, granted)

    async def close(self) -> None: ...


class SimulatedSqlProbe:
    """SQL health check over the simulated network."""

    def __init__(self, host: SimulatedMachine) -> None:
        self._host = host
        self.unwritable_reason: str | None = None
        self._kept_connection: tuple[str, int] | None = None
        """Node and process generation to which the existing connection was opened."""

    async def check_new_connection(self, record: NodeRecord) -> bool:
        env = self._host.env
        target = self._host.peers[record.postgres_host]
        future: asyncio.Future[bool] = env.loop.create_future()
        env.network.send(self._host.name, target.name, self._on_request, target, future)
        return await future

    async def check_existing_connection(self, record: NodeRecord) -> bool:
        previous = self._kept_connection
        self._kept_connection = (record.member.node, self._host.env.servers[record.postgres_host].process_generation)
        return previous == self._kept_connection and await self.check_new_connection(record)

    async def close(self) -> None:
        self._kept_connection = None

    def _on_request(self, target: SimulatedMachine, future: asyncio.Future[bool]) -> None:
        postgres = self._host.env.servers[target.name]
        network = self._host.env.network
        if not target.up:
            return
        if not postgres.running:
            refusal = ConnectionRefusedError("connection refused")
            network.send(target.name, self._host.name, reject_future, future, refusal)
        else:
            postgres.schedule(0, self._respond, target, future)

    def _respond(self, target: SimulatedMachine, future: asyncio.Future[bool]) -> None:
        status = self._host.env.servers[target.name].status
        self.unwritable_reason = "runs as a standby" if status is ServerStatus.STANDBY else None
        ready = status in (ServerStatus.PRIMARY, ServerStatus.STANDBY)
        self._host.env.network.send(target.name, self._host.name, resolve_future, future, ready)
