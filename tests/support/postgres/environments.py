"""Common interface to the simulated and real servers on which contracts run.

An environment has three servers, a, b and c, and tracks the leader and the epoch from one contract to the next.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from typing import Any

from holdfast.core.model.cluster_state import NO_QUORUM, Member
from holdfast.core.model.server_view import ServerStatus, ServerView, Upstream
from holdfast.postgres.server import Server
from holdfast_lab.sim.server import SimulatedServer
from tests.support.postgres.lab import DEADLINE_S, new_incarnation

NODES = ("a", "b", "c")
AnyServer = Server | SimulatedServer


class Write(ABC):
    """A commit in progress in a separate session."""

    @abstractmethod
    def is_done(self) -> bool:
        """Return True if the client has received a response."""

    @abstractmethod
    async def acknowledged(self) -> bool:
        """Wait for the response and return True if it is a success without a warning."""

    @abstractmethod
    async def cancel(self) -> None:
        """Cancel the wait for synchronous replication."""


class FeedbackLink(ABC):
    """A replication connection on which the standby's feedback can be delayed."""

    @abstractmethod
    def hold(self) -> None:
        """Delay all further feedback, including the end of the connection."""

    @abstractmethod
    def release(self) -> None:
        """Deliver the delayed feedback."""


class Environment(ABC):
    """Three servers and the operations that contracts perform on them."""

    def __init__(self) -> None:
        self.servers: dict[str, AnyServer] = {}
        self.members: dict[str, Member] = {}
        self.leader = ""
        self.epoch = 0
        self._number = 0

    async def prepare_cluster(self) -> tuple[str, str, str]:
        """Return the leader and two caught-up standbys, with asynchronous replication. Create them on first use."""
        if not self.leader:
            await self._make("a")
            for node in ("b", "c"):
                await self._copy(node, "a")
        first, second = (node for node in NODES if node != self.leader)
        await self.servers[self.leader].set_quorum(NO_QUORUM)
        for node in (first, second):
            await self.wait_for_catchup(node)
        return self.leader, first, second

    async def _make(self, node: str) -> None:
        server = self.servers[node] = self._create_server(node)
        await self._initialize(node)
        self.members[node] = Member(node, new_incarnation())
        await server.set_incarnation(self.members[node].incarnation)
        await server.start(standby=False)
        await self.until(node, lambda view: view.status is ServerStatus.PRIMARY)
        await server.set_quorum(NO_QUORUM)
        await server.write_epoch_record(1)
        self.leader, self.epoch = node, 1

    async def _copy(self, node: str, source: str) -> None:
        self.servers[node] = self._create_server(node)
        self.members[node] = Member(node, new_incarnation())
        await self._fill(node, source)
        await self.join(node)

    async def join(self, node: str) -> None:
        """Start a stopped server as a standby of the leader and wait until it streams."""
        await self.servers[node].start(standby=True)
        await self.until(node, lambda view: view.status is ServerStatus.STANDBY)
        await self.follow(node)

    async def follow(self, node: str, upstream: str | None = None) -> None:
        """Point a running standby at `upstream` (default: the leader) and wait until it streams."""
        await self.servers[upstream or self.leader].ensure_slots(NODES)
        await self.servers[node].follow(self.upstream(upstream or self.leader), self.members[node])
        await self.until(node, lambda view: view.streaming)

    async def wait_for_catchup(self, node: str) -> None:
        """Wait until the standby has replayed and confirmed all WAL that the leader has flushed."""
        end, member = await self.servers[self.leader].read_flush_lsn(), self.members[node]
        await self.until(node, lambda v: v.streaming and v.replay_lsn is not None and v.replay_lsn >= end)
        await self.until(
            self.leader,
            lambda v: any(
                r.member == member and r.state == "streaming" and (r.flush_lsn or 0) >= end for r in v.replicas
            ),
        )

    async def until(self, node: str, predicate: Callable[[ServerView], bool]) -> ServerView:
        """Poll the server until its view satisfies the predicate."""
        async with asyncio.timeout(DEADLINE_S):
            while True:
                if predicate(view := await self.servers[node].poll()):
                    return view
                await asyncio.sleep(0.005)

    def next_number(self) -> int:
        """Return an unused row number."""
        self._number += 1
        return self._number

    @abstractmethod
    def run(self, contract: Coroutine[Any, Any, None]) -> None:
        """Run a contract to completion."""

    @abstractmethod
    def upstream(self, node: str) -> Upstream:
        """Return the server's replication address."""

    @abstractmethod
    async def session(self, node: str) -> Callable[[int], Write]:
        """Open a session that survives promotion, and return a function that inserts a row through it."""

    @abstractmethod
    async def waits(self, node: str, write: Write) -> bool:
        """Return True once the commit waits for standbys, or False if it finishes without waiting."""

    @abstractmethod
    async def rows(self, node: str) -> set[int]:
        """Return the rows that are visible on the server."""

    @abstractmethod
    async def pause_replay(self, node: str) -> None: ...

    @abstractmethod
    async def resume_replay(self, node: str) -> None: ...

    @abstractmethod
    async def slow_replay(self, node: str) -> None:
        """Delay replay of the next commit until `restore_replay_speed` is called."""

    @abstractmethod
    async def restore_replay_speed(self, node: str) -> None: ...

    @abstractmethod
    def freeze(self, node: str) -> None:
        """Suspend every process of the server."""

    @abstractmethod
    def thaw(self, node: str) -> None:
        """Resume the suspended processes."""

    @abstractmethod
    async def follow_with_link(self, node: str) -> FeedbackLink:
        """Make a detached standby stream from the leader over a link on which feedback can be delayed."""

    @abstractmethod
    async def reload_without_upstream(self, node: str) -> None:
        """Clear ``primary_conninfo`` and reload, without terminating the walreceiver."""

    @abstractmethod
    async def receiver(self, node: str) -> object:
        """Return a value that identifies the walreceiver's current connection."""

    @abstractmethod
    async def wait_for_refusals(self, node: str, times: int) -> None:
        """Wait until the standby was refused `times` times, because of divergent WAL or an active slot."""

    @abstractmethod
    def count_refusals(self, node: str) -> int:
        """Return how often the standby's upstream has refused it."""

    @abstractmethod
    def _create_server(self, node: str) -> AnyServer: ...

    @abstractmethod
    async def _initialize(self, node: str) -> None: ...

    @abstractmethod
    async def _fill(self, node: str, source: str) -> None:
        """Create the data directory of a new standby."""
