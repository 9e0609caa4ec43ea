"""The drain in simulated time, with one proxy and one session."""

import asyncio
import math
from unittest.mock import AsyncMock, Mock

import pytest

from holdfast.api.procedure import hold
from holdfast.api.procedure.drain import Drain, DrainedServer, DrainError
from holdfast.api.procedure.hold import HoldError
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.drain import DEFAULT_DRAIN, UNCONDITIONAL_DRAIN, ClientBackend, DrainOptions, describe_affected
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.hold import HoldAcknowledgement, HoldRequest
from holdfast_lab.memory_dcs import MemoryDcs
from tests.support.simulated_time import in_simulated_time, running

KEYS = DcsKeys("main")


@pytest.fixture(autouse=True)
def _use_loop_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hold, "time", Mock(monotonic=lambda: asyncio.get_running_loop().time()))


class Workload:
    """A session that runs transactions of ``duration_s`` without a pause."""

    def __init__(self, duration_s: float, *, is_direct: bool = False, has_proxy_answer: bool = True) -> None:
        self.dcs = MemoryDcs("main")
        self.duration_s = duration_s
        self.is_direct = is_direct
        self.has_proxy_answer = has_proxy_answer
        self.clock = asyncio.get_running_loop().time
        self.started_s: float | None = self.clock()
        self.was_held = False

    async def run(self) -> None:
        while True:
            holds = (await self.dcs.list(KEYS.holds)).entries
            self.was_held |= bool(holds)
            if self.started_s is None or self.clock() >= self.started_s + self.duration_s:
                self.started_s = None if holds and not self.is_direct else self.clock()
            if holds and self.has_proxy_answer and (self.is_direct or self.started_s is None):
                prefix = KEYS.hold_acknowledgements(HoldRequest.from_json(holds[0].value).lease_id)
                await self.dcs.put(f"{prefix}p1", HoldAcknowledgement(()).to_json())
            await asyncio.sleep(0.02)

    async def list_backends(self) -> list[ClientBackend]:
        if self.started_s is None:
            return []
        age_ms = round(1000 * (self.clock() - self.started_s))
        return [ClientBackend(7, "app", "shop", "job", "active", str(self.started_s), age_ms)]

    async def drain(self, options: DrainOptions = DEFAULT_DRAIN) -> Drain:
        await self.dcs.put(f"{KEYS.proxy_epochs}p1/1", b"")
        drain = Drain(DrainedServer("n1", self.dcs, KEYS, self.list_backends), options, 8)
        async with running(self.run()):
            await drain.wait_for_long_work()
            async with drain.hold("a test", 1000):
                assert (await self.dcs.list(KEYS.holds)).entries
        return drain


@pytest.mark.parametrize("options", [DEFAULT_DRAIN, UNCONDITIONAL_DRAIN])
@pytest.mark.parametrize(("duration_s", "is_direct"), [(0.1, False), (5, False), (0.1, True)])
@in_simulated_time
async def test_hold_ends_with_the_open_transactions(duration_s: float, is_direct: bool, options: DrainOptions) -> None:
    drain = await Workload(duration_s, is_direct=is_direct).drain(options)
    assert not drain.lost_work
    assert drain.held_ms <= 1000 * duration_s + 100


@pytest.mark.parametrize(
    ("duration_s", "is_direct", "was_held"), [(math.inf, False, False), (20, False, True), (3, True, True)]
)
@in_simulated_time
async def test_remaining_work_is_named_and_the_clients_are_released(
    duration_s: float, is_direct: bool, was_held: bool
) -> None:
    workload = Workload(duration_s, is_direct=is_direct)
    with pytest.raises(DrainError, match="user app, database shop, application job, age"):
        await workload.drain()
    assert workload.was_held is was_held
    assert not (await workload.dcs.list(KEYS.holds)).entries


@in_simulated_time
async def test_no_client_is_held_for_long_work_whose_loss_is_accepted() -> None:
    drain = await Workload(math.inf).drain(DrainOptions(terminate_sessions=True))
    assert len(drain.lost_work) == 1
    assert drain.held_ms < 200


@in_simulated_time
async def test_silent_proxy_prevents_planned_work_but_not_a_shutdown() -> None:
    with pytest.raises(HoldError, match="a proxy did not confirm"):
        await Workload(0.1, has_proxy_answer=False).drain()
    await Workload(0.1, has_proxy_answer=False).drain(UNCONDITIONAL_DRAIN)


class SlowDcs(MemoryDcs):
    async def _simulate_request(self) -> None:
        await asyncio.sleep(3.5)


@in_simulated_time
async def test_hold_outlasts_slow_requests() -> None:
    dcs = SlowDcs("main")
    drain = Drain(DrainedServer("n1", dcs, KEYS, AsyncMock(return_value=[])), DEFAULT_DRAIN, 8)
    async with drain.hold("a test", 1000):
        assert (await dcs.list(KEYS.holds)).entries


def test_session_is_not_called_direct_without_the_answer_of_every_proxy() -> None:
    backends = [ClientBackend(7, "app", "shop", "", "idle", None, 0)]
    answer = HoldAcknowledgement((), {})
    assert "does not use a proxy" in describe_affected(backends, [answer])[0]
    assert "did not report" in describe_affected(backends, [answer, None])[0]


@pytest.mark.parametrize("value", [{"timeout_s": 0}, {"wait_timeout_s": -1}, {"terminate": True}, None])
def test_invalid_options_are_rejected(value: object) -> None:
    with pytest.raises(ConfigurationError):
        DrainOptions.from_body({"drain": value})


@pytest.mark.parametrize("is_direct", [False, True])
@in_simulated_time
async def test_short_transaction_that_cannot_be_held_is_named(is_direct: bool) -> None:
    drain = await Workload(0.1, is_direct=is_direct).drain()
    assert [notice.partition(" (")[0] for notice in drain.notices] == ["may interrupt process 7"] * is_direct


@in_simulated_time
async def test_backlog_of_a_report_is_replayed_before_the_hold_and_a_later_conflict_is_named() -> None:
    loop = asyncio.get_running_loop()
    blocked = ["n2"]
    replaying = ["n2", "n3"]
    loop.call_later(5, blocked.clear)
    replayed = loop.call_later(9, replaying.remove, "n2")
    server = DrainedServer("n1", MemoryDcs("main"), KEYS, AsyncMock(return_value=[]), blocked.copy, replaying.copy)
    drain = Drain(server, DEFAULT_DRAIN, 8)
    await drain.wait_for_long_work()
    assert 0 <= loop.time() - replayed.when() < 1
    blocked.append("n3")
    async with drain.hold("a test", 1000):
        assert drain.notices == ["may interrupt the transactions on standby n3, which block its WAL replay"]
