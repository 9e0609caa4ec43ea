"""Acquisition and renewal of the leader lease."""

import asyncio
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from holdfast.agent.dcs_cache import DcsCache
from holdfast.agent.fencing.lease import LeaseGrant, LeaseHolder, LeaseKeeper
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import PostgresError
from holdfast.core.model.lease import LeaseRecord
from holdfast.system.clock import monotonic_ms
from holdfast_lab.memory_dcs import DcsFault, MemoryBackend, MemoryDcs
from holdfast_lab.sim.loop import SimulatedLoop, SimulatedProcess
from tests.support.agent.context import KEYS, FakeAgent, fake, returning, running_all
from tests.support.ha.builders import N1, N2, TIMEOUTS, any_of, make_state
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


HOLDER = LeaseHolder(N1, 1, None, ("n1", "n2", "n3"))
USABLE_MS = TIMEOUTS.leader_lease_ms - TIMEOUTS.lease_margin_ms


class Primary:
    """A lease keeper, the deadline of its server's watchdog, and voters that grant a lease if ``has_grants``."""

    def __init__(self, inherited: tuple[int, str] | None = None) -> None:
        self.dcs = FakeAgent().dcs
        self.deadline_ms = None if inherited is None else inherited[0]
        self.has_grants = False
        self.faults: dict[str, Exception] = {}
        self.wake_ups = 0
        server = fake(
            start_watchdog=returning(lambda: self.faults.get("start")),
            arm_watchdog=returning(lambda until_ms, _: self.faults.get("arm") or self._arm(until_ms)),
            disarm_watchdog=returning(lambda: self._arm(None)),
            read_watchdog_deadline=returning(lambda: inherited),
        )
        peers = fake(request_lease_grants=returning(lambda *_: self.has_grants))
        cache = DcsCache(self.dcs, KEYS, lambda: None)
        self.keeper = LeaseKeeper(server, self.dcs, cache, KEYS, TIMEOUTS, peers, self._wake)

    def _arm(self, until_ms: int | None) -> Exception | None:
        self.deadline_ms = until_ms
        return None

    def _wake(self) -> None:
        self.wake_ups += 1

    async def read_after(self, duration_s: float) -> int | None:
        """Return the expiry of the lease, on which the keeper and the watchdog must agree."""
        await asyncio.sleep(duration_s)
        assert self.keeper.expires_at_ms(N1, 1) == self.deadline_ms
        return self.deadline_ms

    async def read_record(self) -> LeaseRecord:
        return LeaseRecord.from_json((await self.dcs.get(KEYS.lease)).value)


@in_simulated_time
async def test_lease_is_taken_and_released_at_once_and_renewed_with_each_heartbeat() -> None:
    n1 = Primary()
    async with running_all(n1.keeper.run()):
        assert await n1.read_after(0.125) is None
        n1.keeper.set_desired_holder(HOLDER)
        assert await n1.read_after(0.125) == 125 + USABLE_MS
        n1.keeper.set_desired_holder(replace(HOLDER, voters=()))
        assert await n1.read_after(0.5) == 625 + USABLE_MS
        assert (n1.keeper.expires_at_ms(N1, 2), n1.keeper.expires_at_ms(N2, 1), n1.wake_ups) == (None, None, 1)
        n1.keeper.set_desired_holder(None)
        assert await n1.read_after(5) == 625 + USABLE_MS, "the watchdog must kill the server"
        await n1.keeper.acquire(HOLDER)
        assert await n1.read_after(0.125) == 5750 + USABLE_MS
        n1.keeper.release()
        assert await n1.read_after(0.125) is None


@pytest.mark.parametrize("step", ["start", "arm"])
@pytest.mark.parametrize("error", [PostgresError(), OSError()])
@in_simulated_time
async def test_lease_does_not_count_until_the_watchdog_is_armed(step: str, error: Exception) -> None:
    n1 = Primary()
    n1.faults[step] = error
    n1.keeper.set_desired_holder(HOLDER)
    async with running_all(n1.keeper.run()):
        assert (await n1.read_after(0.75), n1.wake_ups) == (None, 0)
        n1.faults.clear()
        assert await n1.read_after(0.5) == 1000 + USABLE_MS


@pytest.mark.parametrize("is_distrusted", [False, True])
@in_simulated_time
async def test_grants_extend_a_lease_but_neither_start_nor_revive_one(is_distrusted: bool) -> None:
    n1 = Primary()
    n1.has_grants = True
    n1.dcs.set_fault(DcsFault.REFUSED)
    n1.keeper.set_desired_holder(HOLDER)
    async with running_all(n1.keeper.run()):
        assert await n1.read_after(0.25) is None
        n1.dcs.set_fault(DcsFault.NONE)
        assert await n1.read_after(0.5) == 500 + USABLE_MS
        if is_distrusted:
            n1.keeper.distrust_dcs()
        else:
            n1.dcs.set_fault(DcsFault.REFUSED)
        assert await n1.read_after(4.5) == 5000 + USABLE_MS
        n1.has_grants = False
        await asyncio.sleep(2)
        n1.has_grants = True
        assert await n1.read_after(2) == 5000 + USABLE_MS


@pytest.mark.parametrize(("epoch", "expiry_ms"), [(1, USABLE_MS), (2, None)])
@in_simulated_time
async def test_record_that_the_cache_has_missed_is_replaced_at_once_unless_it_is_of_a_later_epoch(
    epoch: int, expiry_ms: int | None
) -> None:
    n1 = Primary()
    await n1.dcs.put(KEYS.lease, LeaseRecord(N1, epoch, None).to_json())
    n1.keeper.set_desired_holder(HOLDER)
    async with running_all(n1.keeper.run()):
        assert await n1.read_after(0.25) == expiry_ms


@in_simulated_time
async def test_restarted_agent_keeps_the_inherited_lease_and_records_no_shorter_one() -> None:
    n1 = Primary((20_000, f"{N1} 1"))
    await n1.keeper.adopt()
    assert (await n1.read_after(1), n1.keeper.expires_at_ms(N1, 2)) == (20_000, None)
    await n1.keeper.acquire(HOLDER)
    assert (await n1.read_record()).duration_ms == 19_000 + TIMEOUTS.lease_margin_ms
    assert await n1.read_after(0) == 1000 + USABLE_MS


@in_simulated_time
async def test_inherited_watchdog_stays_armed_until_the_lease_is_released() -> None:
    n1 = Primary((20_000, f"{N1} 1"))
    await n1.keeper.adopt()
    async with running_all(n1.keeper.run()):
        assert await n1.read_after(2) == 20_000
        n1.keeper.release()
        assert await n1.read_after(1) is None


@in_simulated_time
async def test_lease_is_prolonged_for_a_restart_only_through_the_dcs() -> None:
    n1 = Primary()
    n1.has_grants = True
    assert await n1.keeper.prolong(), "there is no lease"
    n1.keeper.end_prolongation()
    await n1.keeper.acquire(HOLDER)
    n1.dcs.set_fault(DcsFault.REFUSED)
    async with running_all(n1.keeper.run()):
        assert not await n1.keeper.prolong()
        assert monotonic_ms() == pytest.approx(TIMEOUTS.leader_lease_ms, abs=20)
        n1.dcs.set_fault(DcsFault.NONE)
        assert await n1.keeper.prolong()
        assert monotonic_ms() == pytest.approx(TIMEOUTS.leader_lease_ms, abs=40)
        assert (await n1.read_record()).duration_ms == TIMEOUTS.agent_restart_lease_ms
        n1.keeper.end_prolongation()
        await asyncio.sleep(2)
        assert (await n1.read_record()).duration_ms == TIMEOUTS.leader_lease_ms


@in_simulated_time
async def test_grant_lasts_for_the_longest_lease_that_it_may_have_been_asked_for() -> None:
    cache = fake(cluster_state=make_state(), lease=None)
    grant = LeaseGrant("n4", cache, TIMEOUTS)
    assert grant.expires_at_ms() == 0
    for duration_ms, expiry_ms in ((1, 3000), (5000, 5000), (4000, 5000)):
        grant.grant(duration_ms)
        assert grant.expires_at_ms() == expiry_ms
    await asyncio.sleep(10)
    cache.cluster_state = replace(make_state().with_quorum(any_of(0)), voters=("n1", "n2", "n3", "n4"))
    assert grant.expires_at_ms() == 13_000, "the primary may hold grants for which the new voter was not asked"
    await asyncio.sleep(10)
    assert grant.expires_at_ms() == 13_000
