"""Acquisition of the leader lease while the background task is renewing it."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock

from holdfast.agent.dcs_cache import DcsCache
from holdfast.agent.fencing.lease import LeaseHolder, LeaseKeeper
from holdfast.dcs.memory import MemoryBackend, MemoryDcs
from holdfast.model.dcs_keys import DcsKeys
from tests.support.ha.builders import N1, TIMEOUTS


async def test_acquire_returns_with_a_lease_although_a_renewal_is_in_progress() -> None:
    keys, dcs = DcsKeys("main"), MemoryDcs("main", MemoryBackend())
    written, respond = asyncio.Event(), asyncio.Event()

    async def write_with_late_response(key: str, value: bytes, revision: int) -> int | None:
        result = await dcs.compare_and_swap(key, value, revision)
        if not written.is_set():
            written.set()
            await respond.wait()
        return result

    slow_dcs = Mock(compare_and_swap=write_with_late_response, get=dcs.get)
    cache = DcsCache(dcs, keys, lambda: None)
    keeper = LeaseKeeper(AsyncMock(), slow_dcs, cache, keys, TIMEOUTS, AsyncMock(), lambda: None)
    holder = LeaseHolder(N1, 1, None, ("n1", "n2", "n3"))

    async def acquire() -> int | None:
        await keeper.acquire(holder)
        return keeper.expires_at_ms(N1, 1)

    keeper.set_desired_holder(holder)
    async with asyncio.TaskGroup() as group:
        renewing = group.create_task(keeper.run())
        await written.wait()
        acquiring = group.create_task(acquire())
        await asyncio.wait([acquiring], timeout=0.05)  # long enough to lose a compare-and-swap in memory
        respond.set()
        await acquiring
        renewing.cancel()
    assert acquiring.result() is not None
