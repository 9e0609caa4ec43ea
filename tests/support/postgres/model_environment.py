"""Contract environment that runs on the simulator's PostgreSQL model."""

import asyncio
import random
from collections.abc import Callable, Coroutine
from typing import Any

from holdfast.core.model.server_view import Upstream
from holdfast_lab.sim.data_directory import SimulatedWalRecord
from holdfast_lab.sim.invariants import InvariantChecker, ObservedServer
from holdfast_lab.sim.loop import SimulatedLoop, SimulatedProcess
from holdfast_lab.sim.network import OrderedChannel, SimulatedNetwork
from holdfast_lab.sim.postgres import PendingCommit, SimulatedCommitResult, SimulatedPostgres
from holdfast_lab.sim.server import SimulatedServer, create_initial_directory
from holdfast_lab.sim.timeouts import SIMULATED_TIMEOUTS
from tests.support.postgres.environments import NODES, AnyServer, Environment, FeedbackLink, Write
from tests.support.postgres.lab import DEADLINE_S, ignore_progress


class ServerOnlyChecker(InvariantChecker):
    """Invariant checker that checks servers but not commit acknowledgements."""

    def on_acknowledged(self, server: ObservedServer, record: SimulatedWalRecord) -> None:
        """Skip the check, which needs a cluster state."""


class ModelEnvironment(Environment):
    """Simulated servers in virtual time."""

    def __init__(self, seed: int) -> None:
        super().__init__()
        self._loop = SimulatedLoop()  # type: ignore[abstract]  # sockets, signals and processes are not simulated
        self._random = random.Random(seed)
        self._network, checks = SimulatedNetwork(self._loop, self._random), ServerOnlyChecker(self._loop)
        self._servers = {
            node: SimulatedPostgres(node, self._loop, self._network, self._random, checks) for node in NODES
        }
        checks.servers = self._servers
        for server in self._servers.values():
            server.servers = self._servers

    def run(self, contract: Coroutine[Any, Any, None]) -> None:
        loop = self._loop
        loop.stopping, loop.steps = False, 0
        task = loop.spawn(SimulatedProcess("contract"), contract)
        task.add_done_callback(lambda _: setattr(loop, "stopping", True))
        loop.run_until(loop.time() + 2 * DEADLINE_S)
        assert task.done(), "the contract did not finish"
        task.result()

    def upstream(self, node: str) -> Upstream:
        return Upstream(node, node, 5432)

    def _create_server(self, node: str) -> AnyServer:
        return SimulatedServer(self._servers[node], SIMULATED_TIMEOUTS)

    async def _initialize(self, node: str) -> None:
        self._servers[node].directory = create_initial_directory("system-a")

    async def _fill(self, node: str, source: str) -> None:
        await self.servers[node].clone(self.upstream(source), self.members[node], ignore_progress)

    async def session(self, node: str) -> Callable[[int], Write]:
        return lambda number: ModelWrite(self._servers[node], number)

    async def waits(self, node: str, write: Write) -> bool:
        assert isinstance(write, ModelWrite)
        async with asyncio.timeout(DEADLINE_S):
            while not write.is_done():
                if write.commit in self._servers[node].waiting_commits:
                    return True
                await asyncio.sleep(0.001)
        return False

    async def rows(self, node: str) -> set[int]:
        server = self._servers[node]
        assert server.directory is not None
        return {write for write in server.directory.writes if server.is_visible(write)}

    async def pause_replay(self, node: str) -> None:
        self._servers[node].pause_replay()

    async def resume_replay(self, node: str) -> None:
        self._servers[node].resume_replay()

    async def slow_replay(self, node: str) -> None:
        self._servers[node].slow_replay(3_600_000)

    async def restore_replay_speed(self, node: str) -> None:
        self._servers[node].slow_replay(0)

    async def reload_without_upstream(self, node: str) -> None:
        self._servers[node].follow(None, "")
        await asyncio.sleep(1)

    async def receiver(self, node: str) -> object:
        receiver = self._servers[node].walreceiver
        return receiver.sender if receiver is not None else None

    async def wait_for_refusals(self, node: str, times: int) -> None:
        await asyncio.sleep(5)

    def count_refusals(self, node: str) -> int:
        return 0

    def freeze(self, node: str) -> None:
        self._servers[node].freeze()

    def thaw(self, node: str) -> None:
        self._servers[node].thaw()

    async def follow_with_link(self, node: str) -> FeedbackLink:
        await self.follow(node)
        receiver = self._servers[node].walreceiver
        assert receiver is not None
        assert receiver.sender is not None
        receiver.sender.to_upstream = link = ModelFeedbackLink(self._network, self._loop, node, self.leader)
        return link

    def end(self) -> None:
        self._loop.shut_down()


class ModelFeedbackLink(OrderedChannel, FeedbackLink):
    """The standby-to-upstream direction of a simulated replication connection."""

    def __init__(self, network: SimulatedNetwork, loop: SimulatedLoop, source: str, target: str) -> None:
        super().__init__(network, loop, source, target)
        self._held: list[tuple[Callable[..., object], tuple[object, ...]]] | None = None

    def send(self, callback: Callable[..., object], *args: object) -> None:
        if self._held is None:
            super().send(callback, *args)
        else:
            self._held.append((callback, args))

    def hold(self) -> None:
        self._held = []

    def release(self) -> None:
        held, self._held = self._held or [], None
        for callback, args in held:
            self.send(callback, *args)


class ModelWrite(Write):
    def __init__(self, server: SimulatedPostgres, number: int) -> None:
        self._server = server
        self._answer: asyncio.Future[SimulatedCommitResult] = server.loop.create_future()
        self.commit: PendingCommit = server.insert(number, synchronous=True, on_done=self._done)

    def _done(self, outcome: SimulatedCommitResult) -> None:
        if not self._answer.done():
            self._answer.set_result(outcome)

    def is_done(self) -> bool:
        return self._answer.done()

    async def acknowledged(self) -> bool:
        return await self._answer is SimulatedCommitResult.ACKNOWLEDGED

    async def cancel(self) -> None:
        self._server.cancel(self.commit)
