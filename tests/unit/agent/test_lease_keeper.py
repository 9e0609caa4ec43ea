"""Acquisition and renewal of the leader lease."""

from __future__ import annotations

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from holdfast.agent.dcs_cache import DcsCache
from holdfast.agent.fencing.lease import LeaseHolder, LeaseKeeper
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.system.clock import monotonic_ms
from holdfast_lab.memory_dcs import MemoryBackend, MemoryDcs
from holdfast_lab.sim.loop import SimulatedLoop, SimulatedProcess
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


@pytest.mark.parametrize(("start_s", "arm_s"), [(1.9, 0.4), (0, 1.1)], ids=["slow start", "slow renewals"])
def test_busy_host_renews_before_the_watchdog_kills_the_server(start_s: float, arm_s: float) -> None:
    keys, dcs = DcsKeys("main"), MemoryDcs("main", MemoryBackend())
    deadlines_ms: list[int] = []
    margins_ms: list[int] = []

    async def start() -> None:
        await asyncio.sleep(max(0, start_s - monotonic_ms() / 1000))

    async def arm(deadline_ms: int, _: str) -> None:
        await start()
        await asyncio.sleep(arm_s)
        if deadlines_ms:
            margins_ms.append(deadlines_ms[-1] - monotonic_ms())
        deadlines_ms.append(deadline_ms)

    async def keep() -> None:
        server, cache = Mock(start_watchdog=start, arm_watchdog=arm), DcsCache(dcs, keys, lambda: None)
        keeper = LeaseKeeper(server, dcs, cache, keys, TIMEOUTS, AsyncMock(), lambda: None)
        keeper.set_desired_holder(LeaseHolder(N1, 1, None, ("n1", "n2", "n3")))
        await keeper.run()

    loop = SimulatedLoop()  # type: ignore[abstract]  # sockets, signals and processes are not simulated
    task = loop.spawn(SimulatedProcess("n1"), keep())
    loop.run_until(10)
    task.cancel()
    loop.run_until(11)
    assert task.cancelled()
    assert len(margins_ms) >= 5
    assert min(margins_ms) > 0
