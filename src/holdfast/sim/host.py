"""What runs on simulated machines: the real agent beside a PostgreSQL, or the real witness."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Mapping
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

from pydantic import JsonValue

from holdfast.agent.dependencies import AgentDependencies
from holdfast.agent.ha_loop import Agent
from holdfast.agent.persistent_state import IdGenerator, PersistentState, PersistentStateStore
from holdfast.agent.witness import Witness
from holdfast.config.settings import (
    ApiSettings,
    ClusterSettings,
    DcsSettings,
    NodeIdentity,
    NodeSettings,
    PostgresSettings,
    WitnessIdentity,
    WitnessSettings,
)
from holdfast.config.timeouts import Timeouts
from holdfast.dcs.event_log import EventLog
from holdfast.forensics.capture.service import CaptureManager
from holdfast.model.cluster_state import Member, NodeRecord
from holdfast.model.event import HlcTimestamp
from holdfast.model.node_report import NodeReport
from holdfast.model.server_view import ServerStatus
from holdfast.sim.dcs import SimulatedDcsClient
from holdfast.sim.loop import wait_with_timeout
from holdfast.sim.machine import SimulatedMachine, VoterProcess
from holdfast.sim.postgres import SimulatedPostgres
from holdfast.sim.server import SimulatedCollector

if TYPE_CHECKING:
    from holdfast.sim.world import World

CLUSTER = "main"
_UNUSED_PATH = Path("/nonexistent")


@cache
def build_node_settings(node: str, nodes: tuple[str, ...], timeouts: Timeouts) -> NodeSettings:
    """The configuration of a node; nothing of it is ever read from a disk."""
    return NodeSettings(
        cluster=ClusterSettings(name=CLUSTER, nodes=nodes),
        node=NodeIdentity(name=node, state_dir=_UNUSED_PATH),
        postgres=PostgresSettings(
            data_dir=_UNUSED_PATH,
            host=node,
            port=5432,
            socket_dir=_UNUSED_PATH,
            superuser_password_file=_UNUSED_PATH,
            replication_password_file=_UNUSED_PATH,
        ),
        api=ApiSettings(host=node, port=8008, token_file=_UNUSED_PATH),
        dcs=DcsSettings(endpoints=("http://store:2379",)),
        timeouts=timeouts,
    )


@cache
def build_witness_settings(name: str, timeouts: Timeouts) -> WitnessSettings:
    """The configuration of a witness."""
    return WitnessSettings(
        cluster=ClusterSettings(name=CLUSTER),
        witness=WitnessIdentity(name=name, replication_password_file=_UNUSED_PATH),
        api=ApiSettings(host=name, port=8008, token_file=_UNUSED_PATH),
        dcs=DcsSettings(endpoints=("http://store:2379",)),
        timeouts=timeouts,
    )


class SimulatedHost(SimulatedMachine):
    """The machine of one node, with a PostgreSQL. What it promised is on its disk."""

    def __init__(self, name: str, nodes: tuple[str, ...], world: World, timeouts: Timeouts) -> None:
        super().__init__(name, world)
        self.settings = build_node_settings(name, nodes, timeouts)
        self.postgres = SimulatedPostgres(name, world.loop, world.network, world.random, world.checks)
        self.persistent_state: PersistentState | None = None
        self.agent: Agent | None = None

    @property
    def voter(self) -> VoterProcess | None:
        """See `SimulatedMachine.voter`."""
        return self.agent

    def _create_voter(self, dcs: SimulatedDcsClient, *, bootstrap: bool) -> Coroutine[Any, Any, None]:
        world, timeouts = self.world, self.settings.timeouts
        dependencies = AgentDependencies(
            server=world.factory.create_server(self.postgres, timeouts),
            dcs=dcs,
            peer_client=SimulatedPeerClient(self, timeouts),
            sql_probe=SimulatedSqlProbe(self),
            state_store=world.factory.create_state_store(self),
            event_log=TraceEventLog(self, dcs, timeouts),
            id_generator=world.factory.create_id_generator(world, self.name),
            create_capture_hooks=lambda agent: CaptureManager(agent, SimulatedCollector()),
        )
        self.agent = agent = Agent(self.settings, dependencies, bootstrap=bootstrap)
        agent.services.propagates = True
        return self._run_agent(agent)

    async def _run_agent(self, agent: Agent) -> None:
        await agent.prepare()
        await agent.run()

    def _clear_voter(self) -> None:
        self.agent = None

    def member(self) -> Member | None:
        """The complete directory that is there."""
        directory = self.postgres.directory
        if directory is None or not directory.complete or directory.incarnation is None:
            return None
        return Member(self.name, directory.incarnation)

    def power_off(self) -> None:
        """Everything stops; what was not flushed is gone."""
        self.kill_agent()
        self.postgres.terminate(power_loss=True)
        self.up = False

    def lose_disk(self) -> None:
        """An empty disk takes the place of the former one."""
        self.power_off()
        self.persistent_state = None
        self.world.checks.on_directory_lost(self.name, self.postgres.directory)
        self.postgres.directory = None
        self.world.checks.on_disk_lost(self.name)

    def lose_data(self) -> None:
        """The data directory is removed; the promise is elsewhere."""
        self.postgres.terminate()
        self.world.checks.on_directory_lost(self.name, self.postgres.directory)
        self.postgres.directory = None


class SimulatedWitnessHost(SimulatedMachine):
    """The machine of a witness: a voter with nothing on its disk."""

    def __init__(self, name: str, world: World, timeouts: Timeouts) -> None:
        super().__init__(name, world)
        self.settings = build_witness_settings(name, timeouts)
        self.witness: Witness | None = None

    @property
    def voter(self) -> VoterProcess | None:
        """See `SimulatedMachine.voter`."""
        return self.witness

    def _create_voter(self, dcs: SimulatedDcsClient, *, bootstrap: bool) -> Coroutine[Any, Any, None]:
        timeouts = self.settings.timeouts
        peers, sql_probe = SimulatedPeerClient(self, timeouts), SimulatedSqlProbe(self)
        self.witness = Witness(self.settings, dcs, peers, sql_probe, TraceEventLog(self, dcs, timeouts))
        return self.witness.run()

    def _clear_voter(self) -> None:
        self.witness = None


class SimulatedStateStore(PersistentStateStore):
    """The promise on a simulated disk: durable at once."""

    def __init__(self, host: SimulatedHost) -> None:
        self._host = host

    def load(self, cluster: str) -> None:
        """See `PersistentStateStore.load`."""
        self.current = self._host.persistent_state

    async def save(self, state: PersistentState) -> None:
        """See `PersistentStateStore.save`."""
        self._host.world.checks.on_epoch_promised(self._host.name, state.epoch)
        self._host.persistent_state = self.current = state


class SequentialIdGenerator(IdGenerator):
    """Names that a seed reproduces."""

    def __init__(self, world: World) -> None:
        self._world = world

    def new_incarnation(self) -> str:
        """See `IdGenerator.new_incarnation`."""
        self._world.incarnation_count += 1
        return f"{self._world.incarnation_count:08x}"

    def new_cluster_id(self) -> str:
        """See `IdGenerator.new_cluster_id`."""
        return "the-cluster"


class TraceEventLog(EventLog):
    """A journal that goes to the timeline of the run."""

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
        """See `EventLog.record`."""
        self._host.world.on_event(self._host.name, kind, epoch, rule, detail)

    async def run(self) -> None:
        """There is nothing to write."""
        await asyncio.get_running_loop().create_future()

    async def flush(self) -> None:
        """There is nothing to write."""


class SimulatedPeerClient:
    """`PeerReach` over the simulated network."""

    def __init__(self, host: SimulatedMachine, timeouts: Timeouts) -> None:
        self._host = host
        self._timeout_s = timeouts.peer_timeout_ms / 1000
        self._lease_ms = timeouts.leader_lease_ms

    async def fetch_report(self, api_url: str) -> NodeReport:
        """See `PeerReach.ask`."""
        world = self._host.world
        target = world.machines[api_url.removeprefix("http://").partition(":")[0]]
        future: asyncio.Future[NodeReport] = world.loop.create_future()
        world.network.request(self._host.name, target.name, self._on_request, target, future)
        return await wait_with_timeout(future, self._timeout_s)

    def _on_request(self, target: SimulatedMachine, future: asyncio.Future[NodeReport]) -> None:
        if not target.up:
            return
        process, voter = target.process, target.voter
        if process is None or voter is None:
            refusal = ConnectionRefusedError("nobody listens")
            self._host.world.network.send(target.name, self._host.name, _reject, future, refusal)
        elif process.frozen:
            self._host.world.call_when_thawed(process, self._on_request, target, future)
        elif voter.has_polled():
            self._host.world.network.send(target.name, self._host.name, _resolve, future, voter.build_report())
        else:
            not_ready = OSError("the agent has not looked at its server yet")
            self._host.world.network.send(target.name, self._host.name, _reject, future, not_ready)

    async def request_lease_grant(self, api_url: str, leader: Member, epoch: int) -> bool:
        """See `PeerReach.pledge`."""
        world = self._host.world
        target = world.machines[api_url.removeprefix("http://").partition(":")[0]]
        future: asyncio.Future[bool] = world.loop.create_future()
        world.network.request(self._host.name, target.name, self._on_lease_grant_request, target, leader, epoch, future)
        try:
            return await wait_with_timeout(future, self._timeout_s)
        except TimeoutError:
            return False

    def _on_lease_grant_request(
        self, target: SimulatedMachine, leader: Member, epoch: int, future: asyncio.Future[bool]
    ) -> None:
        process, voter = target.process, target.voter
        if not target.up or process is None or voter is None:
            return
        if process.frozen:
            self._host.world.call_when_thawed(process, self._on_lease_grant_request, target, leader, epoch, future)
        else:
            # The agent reads its clock as it answers: in its own time.
            self._host.world.loop.call_soon(self._grant_lease, target, voter, leader, epoch, future)

    def _grant_lease(
        self, target: SimulatedMachine, voter: VoterProcess, leader: Member, epoch: int, future: asyncio.Future[bool]
    ) -> None:
        granted = voter.grant_lease(leader, epoch, self._lease_ms)
        self._host.world.network.send(target.name, self._host.name, _resolve, future, granted)

    async def close(self) -> None:
        """See `PeerReach.close`."""


class SimulatedSqlProbe:
    """`SessionReach` over the simulated network."""

    def __init__(self, host: SimulatedMachine) -> None:
        self._host = host
        self._kept_connection: tuple[str, int] | None = None
        """Where an earlier session was opened, and in which life of the server there."""

    async def check_new_connection(self, record: NodeRecord) -> bool:
        """See `SessionReach.answers`."""
        world = self._host.world
        target = world.hosts[record.postgres_host]
        future: asyncio.Future[bool] = world.loop.create_future()
        world.network.send(self._host.name, target.name, self._on_request, target, future)
        return await future

    async def check_existing_connection(self, record: NodeRecord) -> bool:
        """See `SessionReach.still_answers`."""
        previous, self._kept_connection = (
            self._kept_connection,
            (record.member.node, self._host.world.servers[record.postgres_host].process_generation),
        )
        return previous == self._kept_connection and await self.check_new_connection(record)

    async def close(self) -> None:
        """See `SessionReach.close`."""
        self._kept_connection = None

    def _on_request(self, target: SimulatedHost, future: asyncio.Future[bool]) -> None:
        postgres, network = target.postgres, self._host.world.network
        if not target.up:
            return
        if not postgres.running:
            refusal = ConnectionRefusedError("nobody listens")
            network.send(target.name, self._host.name, _reject, future, refusal)
        else:
            postgres.schedule(0, self._respond, target, future)

    def _respond(self, target: SimulatedHost, future: asyncio.Future[bool]) -> None:
        ready = target.postgres.status in (ServerStatus.PRIMARY, ServerStatus.STANDBY)
        self._host.world.network.send(target.name, self._host.name, _resolve, future, ready)


def _resolve(future: asyncio.Future[object], result: object) -> None:
    if not future.done():
        future.set_result(result)


def _reject(future: asyncio.Future[object], error: Exception) -> None:
    if not future.done():
        future.set_exception(error)


Hosts = Mapping[str, SimulatedHost]
