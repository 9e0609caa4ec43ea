"""A `SessionHarness` whose session uses transaction replay, in a cluster that can fail over."""

import asyncio
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from holdfast.core.config.policy import Policy
from holdfast.core.model.cluster_state import ClusterState, EpochPhase, LeaderConfiguration, Quorum
from holdfast.core.model.outcome import TransactionOutcome
from holdfast.core.pgwire import messages as m
from holdfast.proxy.endpoint.endpoint import Endpoint
from holdfast.proxy.pool.server_connection import ServerConnection
from holdfast.proxy.protocol.effects import Effect
from tests.support.proxy.cluster import member
from tests.support.proxy.fake_backend import Backend
from tests.support.proxy.session_harness import SessionHarness

_QUIET_ITERATIONS = 8
"""Iterations of the event loop without any traffic, after which no callback or task is still runnable."""


class _FakeEndpoint(Endpoint):
    __slots__ = ()
    harness: ReplayHarness

    async def connect(self, target: Any, requester: Any) -> ServerConnection | None:
        return (
            self.harness.open_server()
            if self.harness.is_serving.is_set() and target.epoch == self.routing.epoch
            else None
        )

    async def acquire(self, requester: Any, **options: Any) -> ServerConnection:
        await (asyncio.Event() if self.harness.is_paused else self.harness.is_serving).wait()
        return self.harness.open_server()


class ReplayHarness(SessionHarness):
    """Unlike its base class, it lets the event loop run."""

    def __init__(self, pooling: str = "session", *, fast: bool = True, entries: tuple[str, ...] = ()) -> None:
        super().__init__(pooling, fast=fast, tracking=True)
        self.endpoint.__class__, _FakeEndpoint.harness = _FakeEndpoint, self
        self.is_serving = asyncio.Event()
        self.is_serving.set()
        self.is_paused = False
        """True if sessions get no connection although the primary accepts logins, as after PAUSE."""
        self.survivors_start = 0
        self.outcome = TransactionOutcome.ABORTED
        self.alter_output: Callable[[bytes], bytes] = lambda data: data
        """Applied to the output of the servers."""
        self.endpoint.commit_tracker.resolve_outcome = self._resolve  # type: ignore[method-assign,assignment]
        self.endpoint.commit_verifier.choose_requirement = lambda *arguments: None  # type: ignore[method-assign]
        self.effect = Effect.WRITES
        """The result of the catalog check, for which the fake servers have no catalog."""
        self.endpoint.replays.effects.rate = self._rate  # type: ignore[method-assign,assignment]
        self.endpoint.routing.policy = Policy(transaction_replay=entries)
        self.set_epoch(1)
        self.session.apply_replay_policy()

    async def __aenter__(self) -> ReplayHarness:
        return self

    async def __aexit__(self, *exception: object) -> None:
        self.session.on_client_lost()
        await self.settle()
        self.close()
        assert self.endpoint.replays.memory.used_bytes == 0

    async def _resolve(self, *arguments: object) -> TransactionOutcome:
        await self.is_serving.wait()
        return self.outcome

    async def _rate(self, *arguments: object) -> Effect:
        return self.effect

    def set_epoch(self, epoch: int, num_sync: int = 1) -> None:
        leader = LeaderConfiguration(member("n1"), epoch, Quorum(frozenset((member("n2"),)), num_sync))
        state = ClusterState("main", "c" * 32, "1", epoch, EpochPhase.SERVING, None, ("n1", "n2"), leader)
        self.endpoint.routing.cluster_state = state
        self.endpoint.routing.notify_changed()
        self._target = replace(self._target, epoch=epoch)
        self.endpoint.pools.reroute()

    def open_server(self) -> ServerConnection:
        """Return a new connection with the session's state."""
        backend = self._new_server()
        server = backend.connection
        server.write(b"".join(step.message for step in self.session.links.get_replay_steps(server)))
        backend.listen()
        status = self.session.exchange.queue.status
        server.status = (
            status if status == m.IDLE or self.session.exchange.attempt.preamble else m.IN_FAILED_TRANSACTION
        )
        backend._status = server.status
        backend.pending.clear()
        if (pool := self.session.pool) is not None:
            pool.add_connection(server, replaces_existing=True)
        return server

    async def settle(self) -> None:
        """Let the servers answer, and the session's tasks run, until nothing more happens."""
        quiet = 0
        while quiet < _QUIET_ITERATIONS:
            self.observe()
            quiet = 0 if any(b.pending and not b.sink.is_closing() for b in self.backends) else quiet + 1
            for backend in self.backends:
                backend.pending[:] = self.alter_output(bytes(backend.pending))
            self.answer(100)
            await asyncio.sleep(0)

    async def run(self, *requests: bytes | str) -> bytes:
        """Send each request and wait for its response. Return what the client has received meanwhile."""
        start = len(self.sink.written)
        for request in requests:
            self.send(m.query(request) if isinstance(request, str) else request, 0)
            await self.settle()
        return bytes(self.sink.written[start:])

    def start(self, request: bytes | str, percent: int = 0) -> None:
        """Send a request, and deliver only ``percent`` of its response."""
        self.send(m.query(request) if isinstance(request, str) else request, 0)
        self.observe()
        self.answer(percent)

    async def crash(self) -> None:
        """Lose the primary and all of its connections."""
        self.is_serving.clear()
        for backend in self.backends:
            backend.sink.abort()
            backend.connection.connection_lost(None)
        self.survivors_start = len(self.backends)
        await self.settle()

    async def promote(self, epoch: int = 2) -> None:
        self.set_epoch(epoch)
        self.is_serving.set()
        await self.settle()

    async def fail_over(self, epoch: int = 2) -> bytes:
        """Return what the client receives during a failover."""
        start = len(self.sink.written)
        await self.crash()
        await self.promote(epoch)
        return bytes(self.sink.written[start:])

    @property
    def new_backends(self) -> list[Backend]:
        return self.backends[self.survivors_start :]

    @property
    def sent_after_crash(self) -> bytes:
        return b"".join(backend.sink.written for backend in self.new_backends)

    @property
    def results(self) -> dict[str, int]:
        return {result.value: count for result, count in self.endpoint.replays.results.items()}
