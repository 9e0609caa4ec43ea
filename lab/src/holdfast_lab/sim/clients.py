"""Simulated clients: a writer and a reader behind a proxy, and sessions that bypass it."""

import asyncio
from collections.abc import Callable

from holdfast.core.model.server_view import ServerStatus
from holdfast.dcs.interface import KeyPut
from holdfast.proxy.routing.read_lease import CLOCK_DRIFT_FACTOR, ReadLease
from holdfast.proxy.routing.router import Routing, ServerTarget
from holdfast_lab.sim.dcs import SimulatedDcsClient
from holdfast_lab.sim.environment import CLUSTER
from holdfast_lab.sim.host import SimulatedHost
from holdfast_lab.sim.invariants import STALE_READ, InvariantViolation
from holdfast_lab.sim.loop import SimulatedProcess, reject_future, resolve_future, wait_with_timeout
from holdfast_lab.sim.postgres import PendingCommit, SimulatedCommitResult, SimulatedPostgres
from holdfast_lab.sim.world import World

CLIENT_TIMEOUT_S = 2.0
_WRITE_INTERVAL_MS = (120.0, 320.0)
_READ_INTERVAL_MS = (250.0, 600.0)
_DIRECT_WRITE_INTERVAL_MS = (60.0, 400.0)
_CANCEL_PROBABILITY = 0.15
_CANCEL_AFTER_MS = (20.0, 600.0)


class SimulatedProxy:
    """Proxy with the real routing logic and a model of the data path, which drops results from a superseded epoch."""

    def __init__(self, name: str, world: World) -> None:
        self.name = name
        self.world = world
        self.routing = Routing(CLUSTER)
        self.process = SimulatedProcess(name)
        self._dcs = SimulatedDcsClient(name, world.dcs)
        self._read_lease = SimulatedReadLease(
            name,
            CLUSTER,
            self._dcs,
            self.routing,
            world.env.timeouts,
            self._apply_change,
            self.routing.notify_changed,
            world.loop.time,
            host=name,
        )
        self._read_lease.world = world

    def _apply_change(self, change: KeyPut) -> None:
        self.routing.apply(change)

    def start(self) -> None:
        loop = self.world.loop
        loop.spawn(self.process, self._watch_dcs())
        loop.spawn(self.process, self._read_lease.run())
        loop.spawn(self.process, self._write_loop())
        loop.spawn(self.process, self._read_loop())

    async def _watch_dcs(self) -> None:
        async for change in self._dcs.watch(self.world.dcs.keys.prefix):
            self.routing.apply(change)

    async def _write_loop(self) -> None:
        world = self.world
        while True:
            await asyncio.sleep(world.random.uniform(*_WRITE_INTERVAL_MS) / 1000)
            target = await self._wait_for_primary()
            world.writes += 1
            future: asyncio.Future[SimulatedCommitResult] = world.loop.create_future()
            self._send(target, self._serve_write, world.writes, future)
            try:
                await wait_with_timeout(future, CLIENT_TIMEOUT_S)
            except TimeoutError, ConnectionError:
                continue

    def _serve_write(
        self, server: SimulatedPostgres, write_id: int, future: asyncio.Future[SimulatedCommitResult]
    ) -> None:
        def done(outcome: SimulatedCommitResult) -> None:
            self.world.network.send(server.host, self.name, resolve_future, future, outcome)

        server.insert(write_id, synchronous=True, on_done=done)

    async def _read_loop(self) -> None:
        """Check repeatedly that a read sees the latest write that was acknowledged before it began."""
        world = self.world
        while True:
            await asyncio.sleep(world.random.uniform(*_READ_INTERVAL_MS) / 1000)
            target = await self._wait_for_primary()
            acknowledged = world.checks.acknowledged_writes
            newest = acknowledged[-1].write_id if acknowledged else 0
            future: asyncio.Future[bool] = world.loop.create_future()
            self._send(target, self._serve_read, newest, future)
            try:
                visible = await wait_with_timeout(future, CLIENT_TIMEOUT_S)
            except TimeoutError, ConnectionError:
                continue
            returned = self.routing.epoch <= target.epoch and self._read_lease.deadline.is_valid()
            if not visible and returned:
                raise InvariantViolation(
                    STALE_READ,
                    f"a read through {self.name}, of epoch {target.epoch} on {target.node}, misses write {newest}, "
                    "which was acknowledged before the read began",
                )

    def _serve_read(self, server: SimulatedPostgres, newest: int, future: asyncio.Future[bool]) -> None:
        directory = server.directory
        visible = newest == 0 or (directory is not None and newest in directory.writes)
        self.world.network.send(server.host, self.name, resolve_future, future, visible)

    async def _wait_for_primary(self) -> ServerTarget:
        while True:
            target = self.routing.get_primary()
            if target is not None and not self.routing.is_switchover_pending() and self._read_lease.deadline.is_valid():
                return target
            await self.routing.wait_changed()

    def _send(
        self,
        target: ServerTarget,
        serve: Callable[..., None],
        write_id: int,
        future: asyncio.Future[SimulatedCommitResult] | asyncio.Future[bool],
    ) -> None:
        server = self.world.servers[target.node]
        self.world.network.send(self.name, server.host, self._on_request, server, target.epoch, serve, write_id, future)

    def _on_request(
        self,
        server: SimulatedPostgres,
        epoch: int,
        serve: Callable[..., None],
        write_id: int,
        future: asyncio.Future[SimulatedCommitResult] | asyncio.Future[bool],
    ) -> None:
        if server.running:
            server.schedule(0.2, self._serve, server, epoch, serve, write_id, future)

    def _serve(
        self,
        server: SimulatedPostgres,
        epoch: int,
        serve: Callable[..., None],
        write_id: int,
        future: asyncio.Future[SimulatedCommitResult] | asyncio.Future[bool],
    ) -> None:
        directory = server.directory
        is_primary = server.status is ServerStatus.PRIMARY and not server.stopping
        # The real proxy verifies that a connection's timeline equals the epoch before using it.
        if is_primary and directory is not None and directory.timeline == epoch:
            serve(server, write_id, future)
        else:
            refusal = ConnectionError("not the primary of that epoch")
            self.world.network.send(server.host, self.name, reject_future, future, refusal)


class SimulatedReadLease(ReadLease):
    """The real read lease, with the request to the primary's agent sent over the simulated network."""

    world: World

    async def _renew_from_primary(self) -> None:
        primary = self._routing.get_primary()
        if primary is None:
            return
        world = self.world
        host = self.world.hosts[primary.node]
        started_s = world.loop.time()
        future: asyncio.Future[tuple[int, int]] = world.loop.create_future()
        world.network.send("p1", host.name, self._on_request, host, future)
        try:
            epoch, fresh_for_ms = await wait_with_timeout(future, self._timeouts.read_lease_ms / 1000)
        except TimeoutError:
            return
        if epoch == primary.epoch and self._routing.epoch == primary.epoch:
            self._extend_deadline(started_s + CLOCK_DRIFT_FACTOR * fresh_for_ms / 1000)

    def _on_request(self, host: SimulatedHost, future: asyncio.Future[tuple[int, int]]) -> None:
        process = host.process
        agent = host.agent
        world = self.world
        if process is None or agent is None:
            return
        if process.frozen:
            world.env.call_when_thawed(process, self._on_request, host, future)
        else:
            response = (agent.build_report().cluster_epoch, agent.fresh_for_ms())
            world.network.send(host.name, "p1", resolve_future, future, response)


class DirectClient:
    """Sessions that bypass the proxy, write to any server that is a primary, and sometimes cancel their commit."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.process = SimulatedProcess("direct")

    def start(self) -> None:
        self.world.loop.spawn(self.process, self._write_loop())

    async def _write_loop(self) -> None:
        world = self.world
        while True:
            await asyncio.sleep(world.random.uniform(*_DIRECT_WRITE_INTERVAL_MS) / 1000)
            for server in world.servers.values():
                if server.status is ServerStatus.PRIMARY and not server.stopping:
                    world.writes += 1
                    server.schedule(0.2, self._insert, server, world.writes)

    def _insert(self, server: SimulatedPostgres, write_id: int) -> None:
        if server.status is ServerStatus.PRIMARY:
            commit: PendingCommit = server.insert(write_id, synchronous=True)
            if self.world.random.random() < _CANCEL_PROBABILITY:
                server.schedule(self.world.random.uniform(*_CANCEL_AFTER_MS), server.cancel, commit)
