"""Two regions in the simulator, with random faults and requests of an operator.

The agents are real. Each region has three nodes, its own DCS and one proxy. The proxy is modelled as a standby that has
the primary's WAL up to the quorum LSN, and that stops while its region has no primary.
"""

import asyncio
import copy
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any
from unittest import mock

from holdfast.agent.region import RegionMonitor
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.cluster_state import ClusterState
from holdfast.core.model.errors import RefusedError
from holdfast.core.model.lsn import WalPosition
from holdfast.core.model.region import REGION_SLOT_NODE, RegionReport, build_standby_state
from holdfast.core.model.server_view import ServerStatus, Upstream
from holdfast.core.model.topology import ProxyRecord
from holdfast_lab.sim.data_directory import SimulatedDataDirectory, SimulatedWalRecord
from holdfast_lab.sim.dcs import SimulatedDcsServer, run_sync
from holdfast_lab.sim.environment import CLUSTER, Environment
from holdfast_lab.sim.faults import FAULT_KINDS
from holdfast_lab.sim.host import SimulatedHost
from holdfast_lab.sim.invariants import (
    LIVENESS,
    SPLIT_BRAIN,
    WRITE_LOST,
    InvariantChecker,
    InvariantViolation,
    ObservedServer,
)
from holdfast_lab.sim.loop import SimulatedProcess, reject_future, resolve_future, wait_with_timeout
from holdfast_lab.sim.postgres import SimulatedPostgres
from holdfast_lab.sim.server import SimulatedServer
from holdfast_lab.sim.timeouts import SIMULATED_TIMEOUTS
from holdfast_lab.sim.wiring import ComponentFactory
from holdfast_lab.sim.world import World

_HOST_FAULTS = ("kill-postgres", "kill-agent", "crash-host", "freeze-host", "freeze-agent", "isolate")
_DCS_FAULTS = (("dcs-unresponsive",), ("dcs-down",), ("late-writes", "0.3"), ("drop-responses", "0.3"))
_RECOVERY_S = 120
Progress = Callable[[str, float | None], None]


class PairChecker(InvariantChecker):
    """Checks across both regions. They replace those that assume a single cluster state."""

    is_forced = False
    """True once a region was promoted without fencing, so that both may acknowledge commits."""
    may_lose_writes = False
    """True once a region was promoted without a switchover."""
    newest = (0, 0, 0.0)
    """Term and epoch of the newest primary, and the time since which it serves."""

    def on_acknowledged(self, server: ObservedServer, record: SimulatedWalRecord) -> None:
        _, epoch, since_s = self.newest
        if record.timeline != epoch and record.started_s > since_s and not self.is_forced:
            raise InvariantViolation(SPLIT_BRAIN, f"{server.host} acknowledges {record} while epoch {epoch} serves")
        self.acknowledged_writes.append(record)

    def on_cluster_state_changed(self, new: ClusterState, sent_s: float) -> None:
        version = (0 if new.region is None else new.region.term, new.epoch)
        if new.leader is not None and version > self.newest[:2]:
            self.newest = *version, self._loop.time()

    def on_wal_discarded(self, host: str, directory: SimulatedDataDirectory | None) -> None: ...

    def on_election_joined(self, host: str, epoch: int) -> None: ...


class _Server(SimulatedServer):
    listed: set[int]
    source_statuses: tuple[ServerStatus, ...] = (ServerStatus.PRIMARY, ServerStatus.STANDBY)

    async def rewind(self, source: Upstream, local_end: WalPosition, progress: Progress) -> None:
        self.source_statuses = (ServerStatus.PRIMARY,)
        try:
            await self._get_source_directory(source)
            self.listed.update(self.postgres.directory.writes if self.postgres.directory else ())
            await super().rewind(source, local_end, progress)
        finally:
            del self.source_statuses


class _Factory(ComponentFactory):
    def __init__(self) -> None:
        self.listed: set[int] = set()
        """The writes that a node had when it analyzed its WAL before a rewind."""

    def create_server(self, postgres: SimulatedPostgres, timeouts: Timeouts) -> SimulatedServer:
        server = _Server(postgres, timeouts)
        server.listed = self.listed
        return server


class SimulatedRegion(World):
    """The hosts, the DCS and the proxy of one region. ``shared`` has the clock, the network and the checks."""

    def __init__(self, shared: Environment, prefix: str, factory: ComponentFactory) -> None:
        self.env = env = copy.copy(shared)
        env.incarnation_count = ord(prefix) << 16
        env.dcs = SimulatedDcsServer(CLUSTER, env.timeouts, env.loop, env.network, env.random, env.checks)
        self.loop, self.random, self.network = env.loop, env.random, env.network
        self.checks, self.dcs, self.servers = env.checks, env.dcs, env.servers
        self.factory, self._spares, self.witnesses, self.machines = factory, (), {}, {}
        names = tuple(f"{prefix}{number}" for number in (1, 2, 3))
        self.hosts = {name: SimulatedHost(name, names, env, self.machines, factory) for name in names}
        self.machines |= self.hosts
        self.proxy = SimulatedPostgres(f"{prefix}p", env.loop, env.network, env.random, env.checks)
        self.proxy_names = []
        for server in (self.proxy, *(host.postgres for host in self.hosts.values())):
            self.servers[server.host], server.servers = server, self.servers
        self.urls = tuple(f"http://{name}:8008" for name in names)
        self.state: ClusterState | None = None
        self.dcs.on_cluster_state_change.append(partial(setattr, self, "state"))
        self.network.on_change.append(self._on_network_change)

    def put(self, key: str, value: bytes) -> None:
        self.dcs.apply(lambda: run_sync(self.dcs.inner.put(key, value)))

    @property
    def primary(self) -> SimulatedPostgres | None:
        server = self.servers[self.state.leader.node] if self.state and self.state.leader else None
        return server if server is not None and server.status is ServerStatus.PRIMARY else None

    def update_proxy(self) -> None:
        primary, proxy = self.primary, self.proxy
        if primary is None or primary.directory is None or self.state is None:
            proxy.terminate()
            return
        quorum = self.state.committed.quorum
        names = {member.application_name for member in quorum.members}
        flushed = sorted((s.flushed_lsn for s in primary.walsenders if s.name in names), reverse=True)
        if len(flushed) < quorum.num_sync or primary.frozen:
            return
        wal = primary.directory.wal[: primary.directory.flushed_count]
        while quorum.num_sync and wal and wal[-1].end > flushed[quorum.num_sync - 1]:
            wal.pop()
        if not wal or wal[-1].timeline != self.state.epoch:
            return
        if not proxy.running or proxy.directory is None:
            proxy.directory = SimulatedDataDirectory("", wal, None)
            proxy.directory.slots = {REGION_SLOT_NODE}
            proxy.start(standby=True)
        elif proxy.directory.timeline != wal[-1].timeline:
            proxy.terminate()
        elif new := wal[len(proxy.directory.wal) :]:
            for record in new:
                proxy.directory.append(record)
            proxy.schedule_flush()

    async def request(self, node: str | None = None, **body: Any) -> bool:
        """Send ``POST /region`` to ``node`` or any other, and return whether it succeeded."""
        host = self.hosts[node or self.random.choice(sorted(self.hosts))]
        if host.agent is None or host.process is None:
            return False
        control = host.agent.control

        async def send() -> tuple[bool, str]:
            try:
                return await control.change_region(body)
            except RefusedError as error:
                return False, str(error)

        task = self.loop.spawn(host.process, send())
        await asyncio.wait({task}, timeout=3)
        self.env.add_trace("admin", f"{host.name}: {body}", {"result": str(task.result()) if task.done() else None})
        return task.done() and task.result()[0]


class RegionSimulation:
    """One run. With ``unplanned``, the operator also promotes regions without a switchover."""

    def __init__(self, seed: int, *, unplanned: bool) -> None:
        self.env = env = Environment(seed, SIMULATED_TIMEOUTS)
        env.checks = self.checks = PairChecker(env.loop)
        self._factory, self._unplanned, self._writes = _Factory(), unplanned, 0
        self.regions = SimulatedRegion(env, "n", self._factory), SimulatedRegion(env, "m", self._factory)
        self._hosts = {name: host for region in self.regions for name, host in region.hosts.items()}
        for host in self._hosts.values():
            host.region_client = partial(self._fetch_report, host.name)

    def run(self) -> None:
        """Raise `InvariantViolation` if an invariant is violated or the regions do not recover."""
        loop = self.env.loop
        task = loop.spawn(SimulatedProcess("admin"), self._operate())
        task.add_done_callback(lambda _: setattr(loop, "stopping", True))
        loop.schedule(0, self._tick)
        try:
            loop.run_until(3600)
            task.result()
        finally:
            with mock.patch.object(RegionMonitor, "close"):  # a discarded agent cannot wait for its tasks
                loop.shut_down()

    def _tick(self) -> None:
        for region in self.regions:
            region.update_proxy()
        for server in (host.postgres for host in self._hosts.values()):
            if server.status is ServerStatus.PRIMARY and not (server.stopping or server.frozen):
                self._writes += 1
                server.insert(self._writes, synchronous=True)
        self.env.loop.schedule(150, self._tick)

    async def _fetch_report(self, source: str, url: str, tag: str) -> RegionReport:
        network, target = self.env.network, self._hosts[url.removeprefix("http://").partition(":")[0]]
        future: asyncio.Future[RegionReport] = self.env.loop.create_future()

        async def respond() -> None:
            report = await target.agent.region.wait_for_report(tag) if target.agent is not None else None
            settle, result = (reject_future, OSError("no report")) if report is None else (resolve_future, report)
            network.send(target.name, source, settle, future, result)

        def receive() -> None:
            if target.process is not None and not future.done():
                self.env.loop.spawn(target.process, respond())

        network.send(source, target.name, receive)
        return await wait_with_timeout(future, 2.2 if tag else 1)

    async def _operate(self) -> None:
        home, standby = self.regions
        home.populate()
        home.state = home.dcs.read_cluster_state()
        for region in self.regions:
            record = ProxyRecord("p", region.proxy.address, region.proxy.address, None)
            region.put(f"{region.dcs.keys.proxy_addresses}p", record.to_json())
        await asyncio.sleep(2)
        assert await home.request("n1", operation="add", peer="other", peer_id="other", peer_urls=standby.urls)
        assert home.state is not None
        standby.state = replace(build_standby_state(home.state, home.urls, tuple(standby.hosts), ()), cluster=CLUSTER)
        standby.put(standby.dcs.keys.cluster_state, standby.state.to_json())
        for host in standby.hosts.values():
            host.start_agent()
        await self._recover()
        for _ in range(2):
            await asyncio.gather(self._change_roles(), *(self._inject() for _ in range(self.env.random.randint(0, 4))))
            await self._recover()

    async def _inject(self) -> None:
        random = self.env.random
        await asyncio.sleep(random.choice((random.uniform(0, 6), random.uniform(2.9, 3.8))))
        region = random.choice(self.regions)
        kind, *arguments = random.choice(
            (
                *((kind, random.choice(sorted(region.hosts))) for kind in _HOST_FAULTS),
                random.choice(_DCS_FAULTS),
                ("switchover",),
                ("partition",),
                ("partition",),
            )
        )
        self.env.add_trace("fault", " ".join((kind, *arguments, region.proxy.host)))
        undo = self._partition() if kind == "partition" else FAULT_KINDS[kind](region, tuple(arguments))
        await asyncio.sleep(random.uniform(0.1, 12))
        self.env.add_trace("fault", " ".join(("ended:", kind, *arguments)))
        if undo is not None:
            undo()

    def _partition(self) -> Callable[[], None]:
        first, second = ((*region.hosts, region.proxy.host) for region in self.regions)
        links = [link for a in first for b in second for link in ((a, b), (b, a))]
        for link in links:
            self.env.network.cut(*link)

        def heal() -> None:
            for link in links:
                self.env.network.heal(*link)

        return heal

    async def _change_roles(self) -> None:
        old, new = self.regions if self.regions[0].primary else self.regions[::-1]
        kind = self.env.random.choice(("switchover", "fence", "force") if self._unplanned else ("switchover",))
        heal = self._partition() if kind == "force" else None
        await asyncio.sleep(3)
        assert old.state is not None
        assert new.state is not None
        assert new.state.region is not None
        if kind == "switchover":
            await old.request(old.state.committed.leader.node, operation="switchover")
            return
        self.checks.may_lose_writes = True
        self.checks.is_forced |= kind == "force"
        if kind == "fence":
            if not await old.request(operation="fence", term=new.state.region.round_up(new.state.region.term)):
                return
            while any(host.postgres.status is ServerStatus.PRIMARY for host in old.hosts.values()):  # noqa: ASYNC110
                await asyncio.sleep(0.1)
        while not await new.request(operation="promote", fencing=kind, skip_archive=True):  # noqa: ASYNC110
            await asyncio.sleep(1)
        if heal is not None:
            await asyncio.sleep(self.env.random.uniform(0, 10))
            heal()

    async def _recover(self) -> None:
        """Wait until all nodes follow one primary. The operator intervenes only after an unplanned promotion."""
        deadline_s, since_s = self.env.loop.time() + _RECOVERY_S, self.env.loop.time()
        while (primary := self._find_followed_primary(since_s + 1)) is None:
            if self.env.loop.time() > deadline_s:
                raise InvariantViolation(LIVENESS, str(self.describe()))
            await asyncio.sleep(1)
            for region, other in (self.regions, self.regions[::-1]):
                is_fenced = region.state and region.state.region and region.state.region.is_fenced
                goals = {
                    host.agent.build_report().goal_state
                    for host in region.hosts.values()
                    if host.agent and host.agent.has_polled()
                }
                if self.checks.may_lose_writes and (is_fenced or "region_diverged" in goals):
                    await region.request(operation="rejoin")
                if is_fenced and other.state is not None and other.state.relay is not None:
                    # The response to `fence` was lost.
                    await other.request(operation="promote", fencing="fence", skip_archive=True)
        assert primary.directory is not None
        known = primary.directory.writes.keys() | (self._factory.listed if self.checks.may_lose_writes else ())
        if lost := [record for record in self.checks.acknowledged_writes if record.write_id not in known]:
            raise InvariantViolation(WRITE_LOST, f"{lost[0]} is neither on {primary.host} nor listed")
        self.checks.is_forced = False

    def _find_followed_primary(self, since_s: float) -> SimulatedPostgres | None:
        """Return the only primary, once all nodes have a write that began after ``since_s``."""
        primaries = [primary for region in self.regions if (primary := region.primary) is not None]
        write = next((record for record in self.checks.acknowledged_writes[-5:] if record.started_s > since_s), None)
        directories = [host.postgres.directory for host in self._hosts.values()]
        is_settled = all(r.state and r.state.region and not r.state.region.may_rewind for r in self.regions)
        is_everywhere = write is not None and all(d is not None and write.write_id in d.writes for d in directories)
        return primaries[0] if len(primaries) == 1 and is_settled and is_everywhere else None

    def describe(self) -> Mapping[str, object]:
        agents = {name: host.agent for name, host in self._hosts.items() if host.agent and host.agent.has_polled()}
        reports = {name: agent.build_report() for name, agent in agents.items()}
        nodes = {name: (r.rule, r.position, r.upstream, r.streaming, r.alarm) for name, r in reports.items()}
        return {**nodes, "states": [region.state for region in self.regions]}
