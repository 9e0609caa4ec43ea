"""Background work that repeats quickly while there is something to do, and rarely otherwise."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable

IDLE_INTERVAL_S = 30
"""An idle process still looks for work that another process has left behind."""


class Poller:
    """A task that calls `step` every `interval_s`, from a call of `wake` until `step` returns false."""

    def __init__(self, step: Callable[[], Awaitable[bool]], interval_s: float) -> None:
        self._step = step
        self._interval_s = interval_s
        self._awake = asyncio.Event()

    def wake(self) -> None:
        self._awake.set()

    async def run(self) -> None:
        """Run until a step raises an exception. The next call then repeats that step."""
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(IDLE_INTERVAL_S):
                    await self._awake.wait()
            await asyncio.sleep(self._interval_s)
            busy = self._awake.is_set()
            self._awake.clear()
            try:
                busy = await self._step()
            finally:
                if busy:
                    self.wake()
