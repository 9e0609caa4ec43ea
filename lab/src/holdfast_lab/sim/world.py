"""The simulated cluster: its hosts and their initial state."""

from pydantic import JsonValue

from holdfast.agent.persistent_state import PersistentState
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.cluster_state import ClusterState, EpochPhase, LeaderConfiguration, Member, Quorum
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.node_report import NodeReport
from holdfast.core.model.server_view import ServerStatus, Upstream
from holdfast_lab.sim.data_directory import SimulatedDataDirectory, SimulatedWalRecord
from holdfast_lab.sim.dcs import DCS_HOST, run_sync
from holdfast_lab.sim.environment import CLUSTER, Environment
from holdfast_lab.sim.host import SimulatedHost, SimulatedWitnessHost
from holdfast_lab.sim.machine import SimulatedMachine
from holdfast_lab.sim.postgres import REPLICATION_TIMEOUT_MS
from holdfast_lab.sim.standby_names import quorum_to_names
from holdfast_lab.sim.wiring import ComponentFactory


def _make_node_names(prefix: str, count: int) -> tuple[str, ...]:
    return tuple(f"{prefix}{index}" for index in range(1, count + 1))


class World:
    """All hosts of one run and their shared `Environment`."""

    def __init__(
        self,
        seed: int,
        nodes: int,
        timeouts: Timeouts,
        factory: ComponentFactory,
        witnesses: int = 0,
        spares: tuple[str, ...] = (),
    ) -> None:
        self.env = env = Environment(seed, timeouts)
        self.loop = env.loop
        self.random = env.random
        self.network = env.network
        self.checks = env.checks
        self.dcs = env.dcs
        self.servers = env.servers
        self.factory = factory
        self._spares = spares
        self.dcs.on_cluster_state_change.append(self._on_cluster_state_changed)
        names = _make_node_names("n", nodes)
        self.machines: dict[str, SimulatedMachine] = {}
        self.hosts = {
            name: SimulatedHost(name, names, env, self.machines, factory)
            for name in (*names, *(s for s in spares if s[0] == "n"))
        }
        self.witnesses = {
            name: SimulatedWitnessHost(name, env, self.machines)
            for name in (*_make_node_names("w", witnesses), *(s for s in spares if s[0] == "w"))
        }
        self.machines |= {**self.hosts, **self.witnesses}
        for name, host in self.hosts.items():
            self.servers[name] = host.postgres
            host.postgres.servers = self.servers
        self.proxy_names: list[str] = []
        self.network.on_change.append(self._on_network_change)
        self.failovers = 0
        self.writes = 0
        self.quiet_since_s: float | None = None
        """Time at which the last temporary fault ended."""

    def populate(self) -> None:
        """Create a healthy cluster in which n1 leads epoch 1 and all other nodes stream from it."""
        wal = [
            SimulatedWalRecord(Lsn(0), Lsn(0x1000000), 1, 0, 0.0),
            SimulatedWalRecord(Lsn(0x1000000), Lsn(0x1000080), 1, 0, 0.0),
        ]
        self.checks.on_promoted(self.servers["n1"], 1, wal[0])
        members = {
            name: Member(name, self.factory.create_id_generator(self.env, name).new_incarnation())
            for name in self.hosts
            if name not in self._spares
        }
        leader, *standbys = members.values()
        quorum = Quorum(frozenset(standbys), (len(standbys) + 1) // 2)
        voters = tuple(name for name in self.machines if name not in self._spares)
        witnesses = tuple(name for name in voters if name in self.witnesses)
        committed = LeaderConfiguration(leader, 1, quorum)
        cluster_state = ClusterState(
            CLUSTER, "the-cluster", "system-n1", 1, EpochPhase.SERVING, None, voters, committed, witnesses=witnesses
        )
        for name in members:
            host = self.hosts[name]
            host.persistent_state = PersistentState(
                CLUSTER, "the-cluster", 1, members[name].incarnation, verified_postmaster="1"
            )
            postgres = host.postgres
            postgres.directory = SimulatedDataDirectory("system-n1", wal, members[name].incarnation)
            postgres.directory.slots = set(members) - {name}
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
        """Start with empty disks and an empty DCS, and let n1 create the cluster."""
        for name, host in self.hosts.items():
            host.start_agent(bootstrap=name == "n1")
        for witness in self.witnesses.values():
            witness.start_agent()

    def is_voter(self, name: str) -> bool:
        state = self.checks.cluster_state
        return name not in self._spares if state is None else name in state.voters

    def eligible_members(self) -> frozenset[Member]:
        """Return the members that could join an election: their agent is running and can reach the DCS."""
        return frozenset(
            member
            for host in self.hosts.values()
            if host.process is not None
            and self.is_voter(host.name)
            and not host.process.frozen
            and not self.network.is_partitioned(host.name, DCS_HOST)
            and (member := host.member()) is not None
        )

    def collect_reports(self) -> dict[str, NodeReport | None]:
        """Return each voter's report as ``holdfast status`` would receive it, or None if it does not respond."""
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
        """Return the members with a complete data directory on a host that is not destroyed."""
        members = (host.member() for host in self.hosts.values() if not host.destroyed and self.is_voter(host.name))
        return frozenset(member for member in members if member is not None)

    def _on_cluster_state_changed(self, state: ClusterState) -> None:
        phase = state.phase
        committed = state.committed
        leader = state.candidate if phase is EpochPhase.PROMOTING else state.leader
        if phase is EpochPhase.SERVING and state.epoch > 1 and state.epoch in self.checks.serving_since_s:
            self.failovers += self.checks.serving_since_s[state.epoch] == self.loop.time()
        detail: dict[str, JsonValue] = {"quorum": str(committed.quorum)}
        if state.switchover_target is not None:
            detail["switchover_target"] = state.switchover_target
        if state.node_change is not None:
            detail[state.node_change.operation.value] = state.node_change.node
        self.env.add_trace(DCS_HOST, f"state: epoch {state.epoch} {phase.value} {leader or ''}".rstrip(), detail)

    def _on_network_change(self, source: str, target: str) -> None:
        if (cut_id := self.network.get_cut_id(source, target)) is not None:
            self.loop.schedule(REPLICATION_TIMEOUT_MS, self._break_connections, source, target, cut_id)

    def _break_connections(self, source: str, target: str, cut_id: int) -> None:
        if self.network.get_cut_id(source, target) != cut_id:
            return
        for server in self.servers.values():
            receiver = server.walreceiver
            if receiver is not None and {server.host, receiver.upstream.host} == {source, target}:
                receiver.time_out()
