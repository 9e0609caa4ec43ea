"""Pacing of logins, so that a connection storm does not delay established sessions."""

from __future__ import annotations

import asyncio
import heapq
import itertools
import time
from typing import Final

from holdfast.proxy.admission.admission import RecordEvent

LOGIN_STEPS_PER_ITERATION: Final = 1
"""Login steps per event loop iteration. Each takes up to a millisecond."""
STORM_WAITERS: Final = 100
"""Queue length at which the pacing is reported, until the queue has been shorter for `_STORM_END_S`."""
_STEP_PENALTY_S: Final = 0.05
"""Each step makes a login count as this much younger, so that a client that sends single bytes cannot stay ahead."""
_STORM_END_S: Final = 10.0
_RULE: Final = "connections.pace-logins"


class LoginThrottle:
    """Queue that releases a fixed number of login steps per event loop iteration, those of the oldest login first.

    In order of arrival, all logins of a storm would advance together, and none would finish before the timeout.
    """

    def __init__(
        self, batch_size: int = LOGIN_STEPS_PER_ITERATION, record_event: RecordEvent = lambda kind, rule, detail: None
    ) -> None:
        self._batch_size = batch_size
        self._record_event = record_event
        self.is_enabled = True
        self.storm_waiters = 0
        """The longest queue of the current storm, or 0."""
        self._is_long = False
        self._waiting: list[tuple[float, int, asyncio.Future[None]]] = []
        self._sequence = itertools.count()
        self._is_scheduled = False

    def enqueue(self, future: asyncio.Future[None], rank_s: float) -> None:
        """Resolve ``future`` in its turn. The lowest ``rank_s``, a monotonic time, goes first."""
        heapq.heappush(self._waiting, (rank_s, next(self._sequence), future))
        self._schedule()
        if len(self._waiting) >= STORM_WAITERS and self.is_enabled:
            if not self.storm_waiters:
                message = f"{len(self._waiting)} logins are waiting"
                self._record_event("response.started", _RULE, {"action": _RULE, "message": message})
                asyncio.get_running_loop().call_later(_STORM_END_S, self._review_storm)
            self.storm_waiters = max(self.storm_waiters, len(self._waiting))
            self._is_long = True

    def _review_storm(self) -> None:
        was_long = self._is_long
        self._is_long = False
        if was_long:
            asyncio.get_running_loop().call_later(_STORM_END_S, self._review_storm)
        else:
            self.storm_waiters = 0
            self._record_event("response.ended", _RULE, {"action": _RULE})

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self._release_batch)

    def _release_batch(self) -> None:
        self._is_scheduled = False
        remaining = self._batch_size if self.is_enabled else len(self._waiting)
        while remaining and self._waiting:
            _, _, future = heapq.heappop(self._waiting)
            if not future.done():  # otherwise the client has disconnected
                future.set_result(None)
                remaining -= 1
        if self._waiting:
            self._schedule()


class LoginSteps:
    """One login's position in a `LoginThrottle`."""

    __slots__ = ("_rank_s", "_throttle")

    def __init__(self, throttle: LoginThrottle) -> None:
        self._throttle = throttle
        self._rank_s = time.monotonic()

    def enqueue(self, future: asyncio.Future[None]) -> None:
        """Resolve ``future`` when the login may take its next step."""
        self._throttle.enqueue(future, self._rank_s)
        self._rank_s += _STEP_PENALTY_S

    async def wait(self) -> None:
        future = asyncio.get_running_loop().create_future()
        self.enqueue(future)
        await future
