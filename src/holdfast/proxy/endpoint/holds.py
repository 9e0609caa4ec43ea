"""Statements that are held, because no server is to be had: counted, and bounded in number."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import TYPE_CHECKING, Final, Protocol

from holdfast.pgwire import messages as m
from holdfast.proxy.pool.pool import Pool, PoolWaiter, QueuedSession
from holdfast.proxy.protocol.errors import build_hold_limit_error

if TYPE_CHECKING:
    from holdfast.config.settings import ProxySettings
    from holdfast.proxy.pool.counters import EndpointCounters
    from holdfast.proxy.pool.server_connection import ServerConnection
    from holdfast.proxy.protocol.session_state import ReplayStep
    from holdfast.proxy.reads.stale_cache import StaleCache


FIRST_ATTEMPT_TIMEOUT_S: Final = 0.02
"""The others follow then in any case: the first may have met a server that does not answer."""


class HoldFailedError(Exception):
    """The statement waited long enough, or too many wait already; the report says which."""

    def __init__(self, report: m.ErrorReport) -> None:
        super().__init__(report.text)
        self.report = report


class ServerRequester(Protocol):
    """A session that needs a server."""

    @property
    def server_parameters(self) -> dict[str, str]:
        """What to log in with."""

    @property
    def server(self) -> ServerConnection | None:
        """The server it has, if it waits only for leave to go on."""

    @property
    def pool(self) -> Pool | None:
        """Where its servers come from, if it shares them."""

    @property
    def traffic_class(self) -> str:
        """The class that the policy gives it."""

    def get_replay_steps(self, server: ServerConnection) -> list[ReplayStep]:
        """What to tell a server."""

    def mark_stale(self, names: set[bytes]) -> None:
        """Record the prepared statements that the new server could not prepare with their original shape."""

    def on_hold_started(self) -> None:
        """No server is to be had for now."""


class HoldingEndpoint(Protocol):
    """The members of `Endpoint` that count and limit held statements."""

    settings: ProxySettings
    counters: EndpointCounters
    stale_cache: StaleCache
    held_count: int

    def can_serve(self) -> bool: ...


class StatementHold:
    """Whether one statement counts as held."""

    def __init__(self, endpoint: HoldingEndpoint, requester: ServerRequester) -> None:
        self._endpoint = endpoint
        self._requester = requester
        self._traffic_class = requester.traffic_class
        self._is_held = False
        self._began_s = 0.0

    def begin(self) -> None:
        """From now on it is held; raises HoldEnded if too many are."""
        if self._is_held:
            return
        limit = self._endpoint.settings.proxy.max_held_clients
        if self._endpoint.held_count >= limit:
            self._endpoint.counters.record_hold_failure(self._traffic_class)
            raise HoldFailedError(build_hold_limit_error(limit))
        self._is_held = True
        self._began_s = asyncio.get_running_loop().time()
        self._endpoint.held_count += 1
        self._endpoint.counters.record_hold_start(self._traffic_class)
        self._requester.on_hold_started()

    @property
    def is_held(self) -> bool:
        """Whether it has been held."""
        return self._is_held

    def continue_from(self, waiter: PoolWaiter) -> None:
        """It was held in line already, if it was."""
        if waiter.is_held:
            waiter.is_held, self._is_held, self._began_s = False, True, waiter.since_s

    @contextmanager
    def track(self) -> Iterator[None]:
        """Count it for as long as the block runs."""
        try:
            yield
        finally:
            if self._is_held:
                waited_s = asyncio.get_running_loop().time() - self._began_s
                self._endpoint.held_count -= 1
                self._endpoint.counters.record_hold_time(self._traffic_class, waited_s)


class FirstAttemptLatch:
    """Of those who are held the first goes alone to a server that has just been named, and the others follow at once.

    If all went together, he would be through when all of them are: each step of his would wait for one of theirs.
    """

    def __init__(self) -> None:
        self._version = -1
        self._first_attempt_done = asyncio.Event()

    @asynccontextmanager
    async def attempt(self, version: int | None) -> AsyncIterator[None]:
        """The block is one attempt by the routing's ``version``; None: of somebody who was not held."""
        if version is None or version == self._version:
            if version is not None and not self._first_attempt_done.is_set():
                with suppress(TimeoutError):
                    async with asyncio.timeout(FIRST_ATTEMPT_TIMEOUT_S):
                        await self._first_attempt_done.wait()
            yield
            return
        done = asyncio.Event()
        self._version, self._first_attempt_done = version, done
        try:
            yield
        finally:
            done.set()  # not another version's, which may have come meanwhile


def hold_in_pool_queue(
    endpoint: HoldingEndpoint, pool: Pool, session: QueuedSession, traffic_class: str
) -> PoolWaiter | None:
    """A place in a pool's line for a session that comes while no server is to be had.

    Very many may come, and a task for each would keep the first of them from the new primary. None: this one must wait
    in a task all the same, or not at all.
    """
    if (
        endpoint.held_count >= endpoint.settings.proxy.max_held_clients
        or endpoint.stale_cache.is_enabled
        or endpoint.can_serve()
    ):
        return None
    waiter = pool.enqueue(session, None, time.monotonic())
    waiter.is_held = True
    endpoint.held_count += 1
    endpoint.counters.record_hold_start(traffic_class)
    return waiter


def release_hold(endpoint: HoldingEndpoint, waiter: PoolWaiter, traffic_class: str) -> None:
    """Somebody in line is held no longer, whatever became of him."""
    if waiter.is_held:
        waiter.is_held = False
        endpoint.held_count -= 1
        endpoint.counters.record_hold_time(traffic_class, time.monotonic() - waiter.since_s)
