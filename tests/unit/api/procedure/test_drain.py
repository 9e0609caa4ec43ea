"""The drain in simulated time, with one proxy and one session."""

import asyncio
import math
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from holdfast.api.procedure import hold
from holdfast.api.procedure.drain import Drain, DrainedServer, DrainError
from holdfast.api.procedure.hold import HoldError
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.drain import DEFAULT_DRAIN, UNCONDITIONAL_DRAIN, ClientBackend, DrainOptions, describe_affected
from holdfast.core.model.errors import ConfigurationError, PostgresError
from holdfast.core.model.hold import HoldAcknowledgement, HoldRequest
from holdfast_lab.memory_dcs import DcsFault, MemoryDcs
from tests.support.messages import assert_facts
from tests.support.procedures.cluster import ModelDcs
from tests.support.procedures.interruption import lasting, refused, simulated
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
        (notice,) = drain.notices
        assert_facts(notice, "n3", "replay")
        assert "n2" not in notice


IDLE = ClientBackend(7, "app", "shop", "", "idle in transaction", "1", 9000)


class Server:
    """A server with fixed sessions, and a proxy that gives ``answer`` to each request at once."""

    def __init__(self, *backends: ClientBackend, may_replay: bool = False) -> None:
        self.dcs = ModelDcs("main")
        self.list_backends = AsyncMock(return_value=list(backends))
        self.answer: HoldAcknowledgement | None = HoldAcknowledgement((), {7: ()})
        self.requests: list[HoldRequest] = []
        self.dcs.store(f"{KEYS.proxy_epochs}p1/1", b"")
        self.dcs.observers.append(self._acknowledge)
        self.drained = DrainedServer("n1", self.dcs, KEYS, self.list_backends, may_replay=may_replay)

    def _acknowledge(self) -> None:
        self.requests += map(HoldRequest.from_json, self.dcs.list_values(KEYS.holds))
        if self.answer is not None:
            self.dcs.store(KEYS.hold_acknowledgement(self.requests[-1].lease_id, "p1"), self.answer.to_json())

    async def drain(self, options: DrainOptions = DrainOptions(2)) -> Drain:  # noqa: B008
        drain = Drain(self.drained, options, 8)
        await drain.wait_for_long_work()
        async with drain.hold("a test", 1000, epoch=3):
            return drain


@pytest.mark.parametrize(
    ("backend", "may_replay", "is_replayed"),
    [
        (IDLE, True, True),
        (IDLE, False, False),
        (replace(IDLE, pid=8), True, False),
        (replace(IDLE, state="active"), True, False),
    ],
)
@simulated
async def test_long_idle_transaction_is_not_awaited_if_a_proxy_can_replay_it(
    backend: ClientBackend, may_replay: bool, is_replayed: bool
) -> None:
    server = Server(backend, may_replay=may_replay)
    server.answer = HoldAcknowledgement((), {7: ()}, (7,))
    await server.drained.describe_sessions()
    asked = (backend.pid,) * backend.is_idle_in_transaction
    assert [(r.surveyed_node, r.database, r.replay_pids) for r in server.requests] == [
        ("n1", "", asked if may_replay else None)
    ]
    if not is_replayed:
        with lasting(2), refused("2 s", error=DrainError):
            await server.drain()
        return
    with lasting(0, 0):
        assert (await server.drain()).notices == [backend.describe_replay()]
    request = server.requests[-1]
    assert request == HoldRequest(request.lease_id, "a test", None, None, 10_000, 10_000, False, 3, None, 6000, (7,))


@simulated
async def test_survey_ends_a_batch_that_has_only_prepared_statements() -> None:
    server = Server(replace(IDLE, state="active", is_in_batch=True))
    server.dcs.observers.append(server.list_backends.return_value.clear)
    with lasting(0, 0):
        assert (await server.drain()).lost_work == []


@simulated
async def test_survey_of_a_silent_proxy_or_without_etcd_has_a_missing_answer() -> None:
    server = Server()
    assert (await server.drained.describe_sessions(), server.requests) == ([], [])
    server.answer = None
    with lasting(10):
        assert await server.drained.survey_proxies() == [None]
    server.dcs.set_fault(DcsFault.REFUSED)
    assert await server.drained.survey_proxies() == [None]


@simulated
async def test_unknown_sessions_and_unfinished_requests_are_given_up_only_with_consent() -> None:
    server = Server()
    server.answer = HoldAcknowledgement(("client 10.0.0.1",))
    with lasting(1, 0.1), refused("client 10.0.0.1", error=DrainError):
        await server.drain(DrainOptions(timeout_s=1))
    server.list_backends.side_effect = PostgresError("no response")
    with refused("n1", "no response", error=PostgresError):
        await server.drain()
    await server.drain(DrainOptions(timeout_s=1, terminate_sessions=True))


@simulated
async def test_block_is_not_entered_after_the_hold_has_expired_unless_loss_is_accepted() -> None:
    async def stall_during_hold() -> list[ClientBackend]:
        await asyncio.sleep(4 * len(server.dcs.list_values(KEYS.holds)))
        return []

    server = Server()
    server.list_backends.side_effect = stall_during_hold
    with refused("expired", error=HoldError):
        await server.drain()
    await server.drain(UNCONDITIONAL_DRAIN)


@pytest.mark.parametrize(("age_ms", "expected"), [(999, False), (1000, True)])
@simulated
async def test_check_learns_whether_the_drain_has_waited(age_ms: int, expected: bool) -> None:
    server = Server()
    server.list_backends.side_effect = [[replace(IDLE, age_ms=age_ms)], []]
    calls: list[bool] = []
    await Drain(server.drained, DEFAULT_DRAIN, 8, calls.append).wait_for_long_work()
    assert calls == [expected, expected]
