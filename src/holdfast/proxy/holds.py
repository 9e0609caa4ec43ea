"""Statements that are held, because no server is to be had: counted, and bounded in number."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import TYPE_CHECKING, Final, Protocol

from holdfast.proxy.answers import too_many_wait
from holdfast.proxy.pool import Pool, Queued, Waiter
from holdfast.wire import messages as m

if TYPE_CHECKING:
    from holdfast.proxy.lane import Lane
    from holdfast.proxy.server import ServerConnection
    from holdfast.wire.state import ReplayStep


VANGUARD_S: Final = 0.02
"""The others follow then in any case: the first may have met a server that does not answer."""


class HoldEnded(Exception):
    """The statement waited long enough, or too many wait already; the report says which."""

    def __init__(self, report: m.Report) -> None:
        super().__init__(report.text)
        self.report = report


class Wanted(Protocol):
    """A session that needs a server."""

    @property
    def server_parameters(self) -> dict[str, str]:
        """What to log in with."""

    @property
    def current(self) -> ServerConnection | None:
        """The server it has, if it waits only for leave to go on."""

    @property
    def pool(self) -> Pool | None:
        """Where its servers come from, if it shares them."""

    @property
    def traffic_class(self) -> str:
        """The class that the policy gives it."""

    def steps(self, server: ServerConnection) -> list[ReplayStep]:
        """What to tell a server."""

    def mark_stale(self, names: set[bytes]) -> None:
        """Record the prepared statements that the new server could not prepare with their original shape."""

    def hold_begun(self) -> None:
        """No server is to be had for now."""


class Hold:
    """Whether one statement counts as held."""

    def __init__(self, lane: Lane, wanted: Wanted) -> None:
        self._lane = lane
        self._wanted = wanted
        self._class = wanted.traffic_class
        self._is_counted = False
        self._began_s = 0.0

    def begin(self) -> None:
        """From now on it is held; raises HoldEnded if too many are."""
        if self._is_counted:
            return
        limit = self._lane.settings.proxy.hold_max_clients
        if self._lane.held >= limit:
            self._lane.counters.held_in_vain(self._class)
            raise HoldEnded(too_many_wait(limit))
        self._is_counted = True
        self._began_s = asyncio.get_running_loop().time()
        self._lane.held += 1
        self._lane.counters.hold_begun(self._class)
        self._wanted.hold_begun()

    @property
    def is_counted(self) -> bool:
        """Whether it has been held."""
        return self._is_counted

    def go_on_from(self, waiter: Waiter) -> None:
        """It was held in line already, if it was."""
        if waiter.is_held:
            waiter.is_held, self._is_counted, self._began_s = False, True, waiter.since_s

    @contextmanager
    def counted(self) -> Iterator[None]:
        """Count it for as long as the block runs."""
        try:
            yield
        finally:
            if self._is_counted:
                waited_s = asyncio.get_running_loop().time() - self._began_s
                self._lane.held -= 1
                self._lane.counters.held_for(self._class, waited_s)


class Vanguard:
    """Of those who are held the first goes alone to a server that has just been named, and the others follow at once.

    If all went together, he would be through when all of them are: each step of his would wait for one of theirs.
    """

    def __init__(self) -> None:
        self._version = -1
        self._is_through = asyncio.Event()

    @asynccontextmanager
    async def before(self, version: int | None) -> AsyncIterator[None]:
        """The block is one attempt by the routing's ``version``; None: of somebody who was not held."""
        if version is None or version == self._version:
            if version is not None and not self._is_through.is_set():
                with suppress(TimeoutError):
                    async with asyncio.timeout(VANGUARD_S):
                        await self._is_through.wait()
            yield
            return
        is_through = asyncio.Event()
        self._version, self._is_through = version, is_through
        try:
            yield
        finally:
            is_through.set()  # not another version's, which may have come meanwhile


def hold_in_line(lane: Lane, pool: Pool, session: Queued, traffic_class: str) -> Waiter | None:
    """A place in a pool's line for a session that comes while no server is to be had.

    Very many may come, and a task for each would keep the first of them from the new primary. None: this one must wait
    in a task all the same, or not at all.
    """
    if lane.held >= lane.settings.proxy.hold_max_clients or lane.stale.is_on or lane.can_serve():
        return None
    waiter = pool.line_up(session, None, time.monotonic())
    waiter.is_held = True
    lane.held += 1
    lane.counters.hold_begun(traffic_class)
    return waiter


def release(lane: Lane, waiter: Waiter, traffic_class: str) -> None:
    """Somebody in line is held no longer, whatever became of him."""
    if waiter.is_held:
        waiter.is_held = False
        lane.held -= 1
        lane.counters.held_for(traffic_class, time.monotonic() - waiter.since_s)
