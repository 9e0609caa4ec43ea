"""The limit on concurrent server logins."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager


class ConnectSlots:
    """Slots that are granted in order of arrival.

    A user without a slot gets one even beyond the limit, because every user can make its own logins last for minutes.
    """

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self._used_count = 0
        self._used = Counter[str]()
        self._waiting: dict[asyncio.Future[None], str] = {}

    @asynccontextmanager
    async def use(self, user: str) -> AsyncIterator[None]:
        """Wait for a slot, and keep it for the duration of the block."""
        grant = asyncio.get_running_loop().create_future()
        if self._used_count < self.limit or user not in self._used:
            self._grant(grant, user)
        else:
            self._waiting[grant] = user
        try:
            await asyncio.shield(grant)
            yield
        finally:
            if grant.done():
                self._release(user)
            else:
                del self._waiting[grant]

    def _grant(self, grant: asyncio.Future[None], user: str) -> None:
        self._waiting.pop(grant, None)
        self._used[user] += 1
        self._used_count += 1
        grant.set_result(None)

    def _release(self, user: str) -> None:
        self._used_count -= 1
        self._used[user] -= 1
        if not self._used[user]:
            del self._used[user]
            if (own := next((grant for grant, name in self._waiting.items() if name == user), None)) is not None:
                self._grant(own, user)
        if self._waiting and self._used_count < self.limit:
            self._grant(*next(iter(self._waiting.items())))
