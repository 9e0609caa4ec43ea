"""Counting and limiting of held statements, which wait in the proxy while no server is available.

A hold lasts until `Endpoint.acquire` has a connection, or fails with `HoldFailedError`. The holds that commands
request, as for a migration, are a separate mechanism (`pool.active_holds`).
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import TYPE_CHECKING, Final, Protocol

from holdfast.core.model.role_version import RoleVersion
from holdfast.core.pgwire import messages as m
from holdfast.proxy.errors import build_hold_limit_error
from holdfast.proxy.pool.pool import Pool, PoolWaiter, QueuedSession

if TYPE_CHECKING:
    from holdfast.core.config.settings import ProxySettings
    from holdfast.proxy.pool.counters import EndpointCounters
    from holdfast.proxy.pool.server_connection import ServerConnection
    from holdfast.proxy.protocol.session_state import ReplayStep
    from holdfast.proxy.reads.stale_cache import StaleCache


FIRST_ATTEMPT_TIMEOUT_S: Final = 0.02


class HoldFailedError(Exception):
    """The hold timeout expired or ``proxy.max_held_clients`` was reached. ``report`` is the error for the client."""

    def __init__(self, report: m.ErrorReport) -> None:
        super().__init__(report.text)
        self.report = report


class ServerRequester(Protocol):
    """A session that needs a server."""

    @property
    def server_parameters(self) -> dict[str, str]:
        """Startup parameters for the server login."""

    @property
    def server(self) -> ServerConnection | None:
        """The session's current connection, if it is only waiting for permission to continue."""

    @property
    def pool(self) -> Pool | None:
        """The session's pool, or None without transaction pooling."""

    @property
    def traffic_class(self) -> str: ...

    @property
    def routes_reads(self) -> bool: ...

    def accept_role(self, version: RoleVersion) -> None:
        """Follow a version of the role, which may change `pool`. Raises `ServerRefusedError` for another role."""

    def get_replay_steps(self, server: ServerConnection) -> list[ReplayStep]:
        """Return the steps that restore the session's state on ``server``."""

    def mark_stale(self, names: set[bytes]) -> None:
        """Record the prepared statements that the new server could not prepare with their original shape."""

    def on_hold_started(self) -> None: ...


class HoldingEndpoint(Protocol):
    """The members of `Endpoint` that count and limit held statements."""

    settings: ProxySettings
    counters: EndpointCounters
    stale_cache: StaleCache
    held_count: int

    def can_serve(self) -> bool: ...

    def reserve_hold(self) -> bool: ...


class StatementHold:
    """Accounting of one statement's hold."""

    def __init__(self, endpoint: HoldingEndpoint, requester: ServerRequester) -> None:
        self._endpoint = endpoint
        self._requester = requester
        self._traffic_class = requester.traffic_class
        self._is_held = False
        self._began_s = 0.0

    def begin(self) -> None:
        """Mark the statement as held. Raises `HoldFailedError` if ``proxy.max_held_clients`` is reached."""
        if self._is_held:
            return
        limit = self._endpoint.settings.proxy.max_held_clients
        if not self._endpoint.reserve_hold():
            self._endpoint.counters.record_hold_failure(self._traffic_class)
            raise HoldFailedError(build_hold_limit_error(limit))
        self._is_held = True
        self._began_s = asyncio.get_running_loop().time()
        self._endpoint.held_count += 1
        self._endpoint.counters.record_hold_start(self._traffic_class)
        self._requester.on_hold_started()

    def begin_unless(self, concerns_login_only: bool) -> None:
        """Call `begin`, unless the cause of the wait ``concerns_login_only``. Raises `HoldFailedError`.

        Every hold counts as an outage, which the failure of one user's login is not. The requester is notified in both
        cases.
        """
        if concerns_login_only:
            self._requester.on_hold_started()
        else:
            self.begin()

    @property
    def is_held(self) -> bool:
        return self._is_held

    def continue_from(self, waiter: PoolWaiter) -> None:
        """Take over a hold that began in the pool's wait queue."""
        if waiter.is_held:
            waiter.is_held = False
            self._is_held = True
            self._began_s = waiter.since_s

    @contextmanager
    def track(self) -> Iterator[None]:
        """End the hold, if any, when the block exits."""
        try:
            yield
        finally:
            if self._is_held:
                waited_s = asyncio.get_running_loop().time() - self._began_s
                self._endpoint.held_count -= 1
                self._endpoint.counters.record_hold_time(self._traffic_class, waited_s)


class FirstAttemptLatch:
    """Latch that lets one held session try a new server first. The others wait at most `FIRST_ATTEMPT_TIMEOUT_S`.

    If all connected at once, their login steps would interleave and the first would finish as late as the last.
    """

    def __init__(self) -> None:
        self._version = -1
        self._last_passed: asyncio.Event | None = None

    @asynccontextmanager
    async def attempt(self, version: int | None) -> AsyncIterator[None]:
        """Wrap one connection attempt. ``version`` is the routing version, or None if the session is not held."""
        if version is None:
            yield
            return
        # Each session waits for its predecessor, so that a later one cannot overtake those that are being woken.
        previous = self._last_passed
        passed = asyncio.Event()
        self._last_passed = passed
        try:
            if previous is not None:
                await previous.wait()
            if version > self._version:
                self._version = version
                asyncio.get_running_loop().call_later(FIRST_ATTEMPT_TIMEOUT_S, passed.set)
            else:
                passed.set()
            yield
        finally:
            passed.set()


def hold_in_pool_queue(
    endpoint: HoldingEndpoint, pool: Pool, session: QueuedSession, traffic_class: str
) -> PoolWaiter | None:
    """Hold a session in the pool's wait queue, or return None if it must use `Endpoint.acquire`.

    This avoids a task per held session. Thousands of tasks would delay the first statement after a failover.
    """
    if endpoint.stale_cache.is_enabled or endpoint.can_serve() or not endpoint.reserve_hold():
        return None
    waiter = pool.enqueue(session, None, time.monotonic())
    waiter.is_held = True
    endpoint.held_count += 1
    endpoint.counters.record_hold_start(traffic_class)
    return waiter


def release_hold(endpoint: HoldingEndpoint, waiter: PoolWaiter, traffic_class: str) -> None:
    """Mark the waiter as released and record its hold time. Do nothing if it is not held."""
    if waiter.is_held:
        waiter.is_held = False
        endpoint.held_count -= 1
        endpoint.counters.record_hold_time(traffic_class, time.monotonic() - waiter.since_s)
