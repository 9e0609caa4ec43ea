"""A simulated world: hosts, a network, a store, a proxy and its clients, all driven by one loop and one seed."""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from pydantic import JsonValue

from holdfast.agent.persistent_state import PersistentState
from holdfast.config.timeouts import Timeouts
from holdfast.model.cluster_state import ClusterState, EpochPhase, LeaderConfiguration, Member, Quorum
from holdfast.model.lsn import Lsn
from holdfast.model.node_report import NodeReport
from holdfast.model.server_view import ServerStatus, Upstream
from holdfast.sim.data_directory import SimulatedDataDirectory, SimulatedWalRecord
from holdfast.sim.dcs import HOST as STORE
from holdfast.sim.dcs import SimulatedDcsServer, run_sync
from holdfast.sim.host import CLUSTER, SimulatedHost, SimulatedWitnessHost
from holdfast.sim.invariants import InvariantChecker
from holdfast.sim.loop import ScheduledCall, SimulatedLoop, SimulatedProcess
from holdfast.sim.machine import SimulatedMachine
from holdfast.sim.network import SimulatedNetwork
from holdfast.sim.postgres import SimulatedPostgres
from holdfast.sim.replication import REPLICATION_TIMEOUT_MS
from holdfast.sim.standby_names import quorum_to_names
from holdfast.sim.wiring import ComponentFactory

if TYPE_CHECKING:
    from holdfast.sim.clients import SimulatedProxy


@dataclass(frozen=True, slots=True)
class TraceEntry:
    """One line of a run's timeline."""

    at_ms: float
    source: str
    message: str
    detail: Mapping[str, JsonValue]

    def __str__(self) -> str:
        detail = " ".join(f"{key}={value}" for key, value in self.detail.items() if value is not None)
        return f"{self.at_ms / 1000:8.3f}  {self.source:6}  {self.message}{'  ' if detail else ''}{detail}"


def _make_node_names(prefix: str, count: int) -> tuple[str, ...]:
    return tuple(f"{prefix}{index}" for index in range(1, count + 1))


class World:
    """Everything there is in one run."""

    def __init__(
        self, seed: int, nodes: int, timeouts: Timeouts, factory: ComponentFactory, witnesses: int = 0
    ) -> None:
        self.loop = SimulatedLoop()  # type: ignore[abstract]  # sockets, signals and processes are not simulated
        self.random = random.Random(seed)
        self.network = SimulatedNetwork(self.loop, self.random)
        self.checks = InvariantChecker(self.loop)
        self.timeouts = timeouts
        self.factory = factory
        self.trace: list[TraceEntry] = []
        self.incarnation_count = 0
        self.dcs = SimulatedDcsServer(CLUSTER, timeouts, self.loop, self.network, self.random, self.checks)
        self.dcs.on_cluster_state_change.append(self._on_cluster_state_changed)
        names = _make_node_names("n", nodes)
        self.hosts: dict[str, SimulatedHost] = {name: SimulatedHost(name, names, self, timeouts) for name in names}
        self.witnesses = {name: SimulatedWitnessHost(name, self, timeouts) for name in _make_node_names("w", witnesses)}
        self.machines: Mapping[str, SimulatedMachine] = {**self.hosts, **self.witnesses}
        servers = {name: host.postgres for name, host in self.hosts.items()}
        self.servers: Mapping[str, SimulatedPostgres] = servers
        self.checks.servers = servers
        for server in servers.values():
            server.servers = servers
        self.proxies: dict[str, SimulatedProxy] = {}
        self.network.on_change.append(self._on_network_change)
        self.failovers = 0
        self.writes = 0
        self.quiet_since_s: float | None = None
        """Since when no fault is in force any more."""

    # ---- how it begins ----------------------------------------------------------------------------------------

    def populate(self) -> None:
        """A cluster that serves: n1 leads epoch 1, and everybody else streams from it."""
        wal = [
            SimulatedWalRecord(Lsn(0), Lsn(0x1000000), 1, 0, 0.0),
            SimulatedWalRecord(Lsn(0x1000000), Lsn(0x1000080), 1, 0, 0.0),
        ]
        self.checks.on_promoted(self.servers["n1"], 1, wal[0])
        members = {
            name: Member(name, self.factory.create_id_generator(self, name).new_incarnation()) for name in self.hosts
        }
        leader, *standbys = members.values()
        quorum = Quorum(frozenset(standbys), (len(standbys) + 1) // 2)
        voters, witnesses = tuple(self.machines), tuple(self.witnesses)
        committed = LeaderConfiguration(leader, 1, quorum)
        cluster_state = ClusterState(
            CLUSTER, "the-cluster", "system-n1", 1, EpochPhase.SERVING, None, voters, committed, witnesses=witnesses
        )
        for name, host in self.hosts.items():
            host.persistent_state = PersistentState(CLUSTER, "the-cluster", 1, members[name].incarnation)
            postgres = host.postgres
            postgres.directory = SimulatedDataDirectory("system-n1", wal, members[name].incarnation)
            postgres.directory.slots = set(self.hosts) - {name}
            postgres.process_generation = 1
            postgres.status = ServerStatus.PRIMARY if name == leader.node else ServerStatus.STANDBY
            if name == leader.node:
                postgres.sync_names = quorum_to_names(quorum)
        self.dcs.apply(lambda: run_sync(self.dcs.inner.put(self.dcs.keys.cluster_state, cluster_state.to_json())))
        self.checks.on_cluster_state_changed(cluster_state, self.loop.time())
        for member in standbys:
            upstream = Upstream(leader.node, leader.node, 5432)
            self.servers[member.node].follow(upstream, member.application_name)
        for machine in self.machines.values():
            self.loop.schedule(self.random.uniform(0, 300), machine.start_agent)

    def bootstrap(self) -> None:
        """Empty disks, an empty store, and one node that is asked to create the cluster."""
        for name, host in self.hosts.items():
            host.start_agent(bootstrap=name == "n1")

    def eligible_members(self) -> frozenset[Member]:
        """The directories whose agents run and reach the store: they could join an epoch."""
        return frozenset(
            member
            for host in self.hosts.values()
            if host.process is not None
            and not host.process.frozen
            and not self.network.is_partitioned(host.name, STORE)
            and (member := host.member()) is not None
        )

    def collect_reports(self) -> dict[str, NodeReport | None]:
        """What ``holdfast status`` hears from the agents; None from those that do not answer."""
        return {
            name: machine.voter.build_report()
            if machine.voter is not None
            and machine.process is not None
            and not machine.process.frozen
            and machine.voter.has_polled()
            else None
            for name, machine in self.machines.items()
        }

    def existing_members(self) -> frozenset[Member]:
        """The complete directories of the hosts that are not lost for good."""
        members = (host.member() for host in self.hosts.values() if not host.destroyed)
        return frozenset(member for member in members if member is not None)

    # ---- what happens -----------------------------------------------------------------------------------------

    def add_trace(self, source: str, message: str, detail: Mapping[str, JsonValue] | None = None) -> None:
        """Add a line to the timeline."""
        self.trace.append(TraceEntry(self.loop.time() * 1000, source, message, detail or {}))

    def on_event(self, node: str, kind: str, epoch: int, rule: str | None, detail: dict[str, JsonValue]) -> None:
        """An agent writes its journal."""
        detail.pop("readings", None)  # a page each
        self.add_trace(node, f"{kind} [{epoch}]" + (f" ({rule})" if rule else ""), detail)

    def _on_cluster_state_changed(self, cluster_state: ClusterState) -> None:
        phase, committed = cluster_state.phase, cluster_state.committed
        leader = cluster_state.candidate if phase is EpochPhase.PROMOTING else cluster_state.leader
        if (
            phase is EpochPhase.SERVING
            and cluster_state.epoch > 1
            and cluster_state.epoch in self.checks.serving_since_s
        ):
            self.failovers += self.checks.serving_since_s[cluster_state.epoch] == self.loop.time()
        detail: dict[str, JsonValue] = {"quorum": str(committed.quorum)}
        if cluster_state.switchover_target is not None:
            detail["switchover_target"] = cluster_state.switchover_target
        self.add_trace("store", f"register: epoch {cluster_state.epoch} {phase.value} {leader or ''}".rstrip(), detail)

    def call_when_thawed(self, process: SimulatedProcess, callback: Callable[..., object], *args: Any) -> None:
        """Call back once the process goes on; never, if it dies before."""
        process.backlog.append(ScheduledCall(callback, args, None, self.loop.time()))

    def _on_network_change(self, source: str, target: str) -> None:
        cut_id = self.network.get_cut_id(source, target)
        if cut_id is not None:
            self.loop.schedule(REPLICATION_TIMEOUT_MS, self._break_connections, source, target, cut_id)

    def _break_connections(self, source: str, target: str, cut_id: int) -> None:
        if self.network.get_cut_id(source, target) != cut_id:
            return
        for server in self.servers.values():
            receiver = server.walreceiver
            if receiver is not None and {server.host, receiver.upstream.host} == {source, target}:
                receiver.time_out()
