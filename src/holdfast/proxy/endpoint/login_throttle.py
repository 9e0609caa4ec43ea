"""Pacing of logins, so that a connection storm does not delay established sessions."""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Final

LOGIN_STEPS_PER_ITERATION: Final = 1
"""Login steps per event loop iteration. Each takes up to a millisecond."""


class LoginThrottle:
    """FIFO queue that releases a fixed number of waiters per event loop iteration."""

    def __init__(self, batch_size: int = LOGIN_STEPS_PER_ITERATION) -> None:
        self._batch_size = batch_size
        self._waiting: deque[asyncio.Future[None]] = deque()
        self._is_scheduled = False

    def enqueue(self, future: asyncio.Future[None]) -> None:
        self._waiting.append(future)
        self._schedule()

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
        remaining = self._batch_size
        while remaining and self._waiting:
            future = self._waiting.popleft()
            if not future.done():  # otherwise the client has disconnected
                future.set_result(None)
                remaining -= 1
        if self._waiting:
            self._schedule()
