"""Who logs in takes turns, so that who is logged in does not wait for all who come at once."""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Final

LOGIN_STEPS_PER_ITERATION: Final = 1
"""Steps of logins in one turn of the event loop; each takes up to a millisecond."""


class LoginThrottle:
    """So many go on in each turn of the event loop, in the order of coming; in between everybody else is served."""

    def __init__(self, batch_size: int = LOGIN_STEPS_PER_ITERATION) -> None:
        self._batch_size = batch_size
        self._waiting: deque[asyncio.Future[None]] = deque()
        self._is_scheduled = False

    def enqueue(self, future: asyncio.Future[None]) -> None:
        """Whoever awaits the future goes on when it is his turn."""
        self._waiting.append(future)
        self._schedule()

    async def wait(self) -> None:
        """Until it is the caller's turn, after all who wait now."""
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
            if not future.done():  # else he has hung up
                future.set_result(None)
                remaining -= 1
        if self._waiting:
            self._schedule()
