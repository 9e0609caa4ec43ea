"""Pacing of logins, so that a connection storm does not delay established sessions."""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Final

from holdfast.proxy.throttle.admission import RecordEvent

LOGIN_STEPS_PER_ITERATION: Final = 1
"""Login steps per event loop iteration. Each takes up to a millisecond."""
STORM_WAITERS: Final = 100
"""Queue length at which the pacing is reported, until the queue has been shorter for `_STORM_END_S`."""
_STORM_END_S: Final = 10.0
_RULE: Final = "connections.pace-logins"


class LoginThrottle:
    """FIFO queue that releases a fixed number of waiters per event loop iteration."""

    def __init__(
        self, batch_size: int = LOGIN_STEPS_PER_ITERATION, record_event: RecordEvent = lambda kind, rule, detail: None
    ) -> None:
        self._batch_size, self._record_event = batch_size, record_event
        self.is_enabled = True
        self.storm_waiters = 0
        """The longest queue of the current storm, or 0."""
        self._is_long = False
        self._waiting: deque[asyncio.Future[None]] = deque()
        self._is_scheduled = False

    def enqueue(self, future: asyncio.Future[None]) -> None:
        self._waiting.append(future)
        self._schedule()
        if len(self._waiting) >= STORM_WAITERS and self.is_enabled:
            if not self.storm_waiters:
                message = f"{len(self._waiting)} logins are waiting"
                self._record_event("response.started", _RULE, {"action": _RULE, "message": message})
                asyncio.get_running_loop().call_later(_STORM_END_S, self._review_storm)
            self.storm_waiters, self._is_long = max(self.storm_waiters, len(self._waiting)), True

    def _review_storm(self) -> None:
        was_long, self._is_long = self._is_long, False
        if was_long:
            asyncio.get_running_loop().call_later(_STORM_END_S, self._review_storm)
        else:
            self.storm_waiters = 0
            self._record_event("response.ended", _RULE, {"action": _RULE})

    async def wait(self) -> None:
        future = asyncio.get_running_loop().create_future()
        self.enqueue(future)
        await future

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self._release_batch)

    def _release_batch(self) -> None:
        self._is_scheduled = False
        remaining = self._batch_size if self.is_enabled else len(self._waiting)
        while remaining and self._waiting:
            future = self._waiting.popleft()
            if not future.done():  # otherwise the client has disconnected
                future.set_result(None)
                remaining -= 1
        if self._waiting:
            self._schedule()
