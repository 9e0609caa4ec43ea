"""Acquisition and renewal of the leader lease."""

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
from tests.support.simulated_time import in_simulated_time, running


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


@pytest.mark.parametrize(
    ("delays_s", "is_kept"),
    [([1.1] * 99, True), ([1.8, 1.8], True), ([600], True), ([600] * 99, False)],
    ids=["slow", "stall", "lost request", "outage"],
)
@in_simulated_time
async def test_lease_outlasts_a_slow_dcs_while_a_voter_is_lost(delays_s: list[float], is_kept: bool) -> None:
    keys, dcs = DcsKeys("main"), MemoryDcs("main", MemoryBackend())
    delays = iter([0, *delays_s])
    requested_ms: list[int] = []

    async def write_slowly(key: str, value: bytes, revision: int) -> int | None:
        started_ms = monotonic_ms()
        await asyncio.sleep(next(delays, 0))
        if (result := await dcs.compare_and_swap(key, value, revision)) is not None:
            requested_ms.append(started_ms)
        return result

    slow_dcs = Mock(compare_and_swap=write_slowly, get=dcs.get)
    peers = Mock(request_lease_grants=lambda *_: asyncio.sleep(TIMEOUTS.peer_timeout_ms / 1000, False))
    keeper = LeaseKeeper(AsyncMock(), slow_dcs, DcsCache(dcs, keys, lambda: None), keys, TIMEOUTS, peers, lambda: None)
    keeper.set_desired_holder(LeaseHolder(N1, 1, None, ("n1", "n2", "n3")))
    was_valid = True
    async with running(keeper.run()):
        for _ in range(500):
            await asyncio.sleep(0.02)
            expires_ms = keeper.expires_at_ms(N1, 1) or 0
            assert expires_ms <= requested_ms[-1] + TIMEOUTS.leader_lease_ms - TIMEOUTS.lease_margin_ms
            was_valid &= monotonic_ms() < expires_ms
    assert was_valid is is_kept
