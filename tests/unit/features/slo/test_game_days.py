"""Scheduling and evaluation of game days."""

import calendar
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from holdfast.agent.operator_requests import IS_REQUESTER_CONNECTED
from holdfast.core.config.policy import DEFAULT_POLICY, Policy
from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.model.cluster_state import Member
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import ConfigurationError, DcsUnavailableError, PostgresError
from holdfast.core.model.lost_transactions import LostTransaction, LostTransactionReport, TupleCounts
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.requester import Requester
from holdfast.dcs.clock import HybridClock
from holdfast.features.incident.analysis import build_incidents
from holdfast.features.slo import inspection
from holdfast.features.slo.agent import inject_fault
from holdfast.features.slo.rules import evaluate_game_day
from holdfast.features.slo.service import GameDayService
from holdfast.features.slo.settings import GameDayFault, WeeklySchedule
from holdfast.features.slo.timeouts import GAME_DAY_RECOVERY_TIMEOUT_MS
from holdfast.features.slo.types import (
    GAME_DAYS_DCS_KEY,
    MAX_GAME_DAYS,
    GameDay,
    GameDayHistory,
    GameDayResult,
    GameDayTrigger,
)
from holdfast.system.clock import monotonic_ms
from holdfast_lab.memory_dcs import MemoryDcs
from tests.support.agent.context import fake, returning
from tests.support.ha.builders import make_state
from tests.support.ha.event_histories import CREATED, SERVING, T0, event, failover

TUESDAY_10_MS = 1000 * calendar.timegm((2026, 12, 22, 10, 0, 0))
DAY_MS = 86_400_000
DAILY = DEFAULT_POLICY.with_changes({"game_day_faults": "switchover,crash", "game_day_schedule": "10:00"})


class World:
    """Agents that share a DCS, and whose inspections of the cluster return ``refusals`` and ``result``."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now_ms = TUESDAY_10_MS - 60_000
        self.faults: list[str] = []
        self.refusals: list[str] = []
        self.result: GameDayResult | None = None
        self.can_switch_over = self.is_running = True
        self.list_unlogged_tables = AsyncMock(return_value=[])
        self.agent = Mock(dcs=MemoryDcs("shop"), epoch=1, policy=DAILY)
        self.agent.dcs.clock = HybridClock(lambda: 1000 * self.now_ms)
        self.agent.settings.cluster.name, self.agent.settings.node.name = "shop", "n1"

        async def inspect(_: GameDayService, operation: Callable[[None], object]) -> object:
            return operation(None)

        self.paused_ms = 0
        monkeypatch.setattr("holdfast.features.slo.agent.monotonic_ms", lambda: monotonic_ms() + self.paused_ms)
        monkeypatch.setattr(GameDayService, "_inspect", inspect)
        monkeypatch.setattr(inspection, "list_refusals", lambda *_: self.refusals)
        monkeypatch.setattr(inspection, "find_result", lambda _, d, __: self.result and replace(d, result=self.result))

    def create_service(self) -> GameDayService:
        async def switch_over(target: None, drain: object) -> tuple[bool, str]:
            self.faults += ["switchover"] if self.can_switch_over else []
            return self.can_switch_over, "n2 is behind"

        def crash() -> None:
            if not self.is_running:
                raise PostgresError("the server is not running")
            self.faults.append("crash")

        self.agent.control.switchover = switch_over
        inject = partial(inject_fault, self.agent, Mock(**{"crashes.inject_crash": crash}))
        return GameDayService(self.agent, inject, self.list_unlogged_tables, lambda: self.agent.control.cluster_state)

    async def read_results(self) -> list[str]:
        entry = await self.agent.dcs.get(DcsKeys("shop").build(GAME_DAYS_DCS_KEY))
        return [day.result.value for day in GameDayHistory.from_json(entry.value).days]


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> World:
    return World(monkeypatch)


async def test_scheduled_time_runs_once_and_the_next_primary_completes_it(world: World) -> None:
    first, stale = world.create_service(), world.create_service()
    await first.advance()
    await stale.advance()
    world.now_ms += 61_000
    await first.advance()
    with pytest.raises(DcsUnavailableError, match="another agent"):
        await stale.advance()
    assert (world.faults, await world.read_results()) == (["switchover"], ["running"])
    world.result, world.agent.epoch = GameDayResult.PASSED, 2
    for step_ms in (0, -5000, 5000):  # the new primary's clock can be behind
        world.now_ms += step_ms
        await stale.advance()
    assert (world.faults, await world.read_results()) == (["switchover"], ["passed"])


async def test_new_or_enabled_schedule_ignores_a_time_that_has_passed(world: World) -> None:
    service = world.create_service()
    for policy in (DAILY, DAILY.with_changes({"game_day_faults": None})):
        world.agent.policy = policy
        await service.advance()
    world.now_ms, world.agent.policy = TUESDAY_10_MS + 1000, DAILY
    await service.advance()
    await service.advance()
    assert (world.faults, await world.read_results()) == ([], [])


async def test_time_that_passed_during_a_long_outage_is_missed_once_and_the_schedule_continues(world: World) -> None:
    await world.create_service().advance()
    service = world.create_service()
    for now_ms in (400 * DAY_MS + 3_600_000, 400 * DAY_MS + 3_700_000, 401 * DAY_MS):
        world.now_ms = TUESDAY_10_MS + now_ms
        await service.advance()
    assert (world.faults, await world.read_results()) == (["crash"], ["missed", "running"])


async def test_refused_game_day_is_not_repeated(world: World) -> None:
    service = world.create_service()
    await service.advance()
    world.now_ms, world.refusals = TUESDAY_10_MS, ["the cluster is paused"]
    await service.advance()
    world.now_ms, world.refusals = TUESDAY_10_MS + 5000, []
    await service.advance()
    assert (world.faults, await world.read_results()) == ([], ["refused"])


async def test_requests_are_audited_and_inject_only_one_permitted_fault(world: World) -> None:
    service, world.agent.policy = world.create_service(), DAILY.with_changes({"game_day_faults": "switchover"})

    async def request(**body: Any) -> str:
        world.now_ms += 1
        return (await service.handle_request(body, Requester("operator", "127.0.0.1")))[1]

    assert "would switch over from n1" in await request(fault="switchover", dry_run=True)
    assert "game_day_faults=switchover,crash" in await request(fault="crash")
    world.can_switch_over = False
    assert "refused: n2 is behind" in await request(fault="switchover")
    world.can_switch_over = True
    assert "has started" in await request(fault="switchover")
    assert "another game day is running" in await request(fault="switchover")
    assert (world.faults, await world.read_results()) == (["switchover"], ["refused", "refused", "running", "refused"])
    events = [(call.args[0], call.kwargs["author"]) for call in world.agent.event_log.record.call_args_list]
    assert events == [(f"game_day.{k}", "operator") for k in ("refused", "started", "cancelled", "started", "refused")]
    with pytest.raises(ConfigurationError, match="the body must be"):
        await request(fault="crash", dryrun=True)


@pytest.mark.parametrize(
    ("change", "reason"),
    [
        (lambda w: setattr(w.agent, "epoch", 2), "changed during the checks"),
        (lambda w: setattr(w.agent.control, "cluster_state", "another quorum"), "changed during the checks"),
        (lambda w: setattr(w.agent, "policy", DEFAULT_POLICY), "changed during the checks"),
        (lambda w: setattr(w.agent, "serves_writes", lambda: False), "changed during the checks"),
        (lambda _: IS_REQUESTER_CONNECTED.set(lambda: False) and None, "the command ended"),
        (lambda w: setattr(w, "paused_ms", 31_000), "took more than 30 s"),
        (lambda w: setattr(w, "is_running", False), "not running"),
        (lambda _: ["app.public.cache"], "would empty unlogged tables: app.public.cache"),
        (Mock(side_effect=PostgresError("timeout")), "could not be checked: timeout"),
    ],
)
async def test_crash_is_not_injected_after(world: World, change: Callable[[World], object], reason: str) -> None:
    world.list_unlogged_tables.side_effect = lambda: change(world) or []
    is_started, message = await world.create_service().handle_request({"fault": "crash"}, None)
    assert (is_started, world.faults, await world.read_results()) == (False, [], ["refused"])
    assert reason in message


@pytest.mark.parametrize(("jump_ms", "results"), [(400 * DAY_MS, ["missed"]), (-400 * DAY_MS, [])])
async def test_wrong_clock_neither_repeats_nor_suspends_game_days(
    world: World, jump_ms: int, results: list[str]
) -> None:
    service, world.result = world.create_service(), GameDayResult.PASSED
    for now_ms in (-1000, 0, jump_ms + 3_600_000, 5000, 7000, DAY_MS, DAY_MS + 5000):
        world.now_ms = TUESDAY_10_MS + now_ms
        await service.advance()
    assert (len(world.faults), await world.read_results()) == (2, ["passed", *results, "passed"])


def test_refusals_do_not_displace_the_running_game_day() -> None:
    running = GameDay(0, GameDayFault.CRASH, GameDayTrigger.OPERATOR, 1, "n1")
    history = GameDayHistory((running,))
    for at_ms in range(1, MAX_GAME_DAYS + 5):
        history = history.with_day(replace(running, started_at_ms=at_ms, result=GameDayResult.REFUSED))
    assert (history.running, len(history.days)) == (running, MAX_GAME_DAYS)


def test_schedule_selects_weekdays_in_utc() -> None:
    schedule = WeeklySchedule.parse("Tue,thu 10:00")
    assert schedule.find_previous_ms(TUESDAY_10_MS) == TUESDAY_10_MS
    assert schedule.find_previous_ms(TUESDAY_10_MS - 1) == TUESDAY_10_MS - 5 * DAY_MS
    assert schedule.find_next_ms(TUESDAY_10_MS) == TUESDAY_10_MS + 2 * DAY_MS


@pytest.mark.parametrize("text", ["Tuesday 10:00", "24:00", "0 10 * * 2", "Tue, 10:00"])
def test_invalid_schedule_is_rejected_with_an_example(text: str) -> None:
    with pytest.raises(ConfigurationError, match="such as 'Tue,Thu 10:00'"):
        DEFAULT_POLICY.with_changes({"game_day_schedule": text})


def test_result_compares_the_incident_with_the_objectives() -> None:
    day = GameDay(0, GameDayFault.CRASH, GameDayTrigger.OPERATOR, 1, "n1")
    (incident,) = build_incidents([CREATED, SERVING, *failover(0, "n1", "n2", 2)])
    passed = evaluate_game_day(day, incident, (), DEFAULT_POLICY, has_recovered=True)
    assert (passed.result, passed.new_primary, passed.incident, passed.rpo_ms) == (GameDayResult.PASSED, "n2", 2, 0)
    lossy = replace(incident, losses=replace(incident.losses, nothing_lost=False, loss_window_ms=20))
    failed = evaluate_game_day(day, lossy, (), Policy.model_validate({"objective_rto_ms": 100}), has_recovered=False)
    assert failed.result is GameDayResult.FAILED
    assert all(text in failed.reason for text in ("the RTO was", "the RPO was 20 ms", "not healthy"))
    assert evaluate_game_day(day, None, (), DEFAULT_POLICY, has_recovered=True).result is GameDayResult.FAILED


@pytest.mark.parametrize(("unreachable", "max_rpo_ms"), [((), 250), (("n3",), None)])
def test_unreplicated_commit_bounds_the_rpo_if_it_is_the_only_doubt(
    unreachable: tuple[str, ...], max_rpo_ms: int | None
) -> None:
    commit = LostTransaction(
        7, Lsn(7), "1970-01-01 00:16:39.75 UTC", relations={"app.public.t": TupleCounts(inserted=1)}
    )
    reports = [LostTransactionReport(Member("n1", "00000001"), 2, 1, Lsn(5), Lsn(9), "/evidence", (commit,))]
    (incident,) = build_incidents([CREATED, SERVING, *failover(0, "n1", "n2", 2)], reports, unreachable)
    day = GameDay(0, GameDayFault.CRASH, GameDayTrigger.OPERATOR, 1, "n1")
    day = evaluate_game_day(day, incident, reports, DEFAULT_POLICY, has_recovered=True)
    assert (day.result, day.rpo_ms, day.max_rpo_ms) == (GameDayResult.PASSED, None, max_rpo_ms)


@pytest.mark.parametrize("is_cancelled", [False, True])
def test_only_the_incident_that_a_game_day_caused_is_marked(is_cancelled: bool) -> None:
    kinds = ["game_day.started", *(["game_day.cancelled"] if is_cancelled else [])]
    before = [CREATED, SERVING, *(event(-20 + i, "n1", kind, 1) for i, kind in enumerate(kinds))]
    first, second = build_incidents([*before, *failover(0, "n1", "n2", 2), *failover(5000, "n2", "n3", 3)])
    assert first.summary[0].startswith("Game day: ") == ("game day" in first.causes[0].message) == (not is_cancelled)
    assert not second.history.game_day


@pytest.mark.parametrize("is_run_by_hand", [False, True])
async def test_failed_game_day_suspends_the_schedule_until_the_operator_acts(
    world: World, is_run_by_hand: bool
) -> None:
    service, world.result = world.create_service(), GameDayResult.FAILED

    async def advance(*offsets_ms: int) -> None:
        for offset_ms in offsets_ms:
            world.now_ms = TUESDAY_10_MS + offset_ms
            await service.advance()

    await advance(-1000, 0, 5000, DAY_MS, 2 * DAY_MS, 2 * DAY_MS + 5000)
    assert (len(world.faults), await world.read_results()) == (1, ["failed", "refused", "refused"])
    world.result = GameDayResult.PASSED
    if is_run_by_hand:
        assert (await service.handle_request({"fault": "crash"}, None))[0]
    else:
        world.agent.policy = DAILY.with_changes({"game_day_schedule": "10:00:01"})
    await advance(2 * DAY_MS + 9000, 3 * DAY_MS + 1000)
    assert (await world.read_results())[-1] == "running"


SETTLE_MS = inspection.GAME_DAY_SETTLE_MS
MEASURED_MS = max(900, 190 + ProxyTimeouts.first_commit_wait_ms) + SETTLE_MS
"""The age at which the proxies would have recorded the first commit after `failover`."""
REJOINED = failover(0, "n1", "n2", 2)


@pytest.mark.parametrize(
    ("events", "epoch", "is_healthy", "first_age_ms", "result"),
    [
        (REJOINED, 2, True, MEASURED_MS, GameDayResult.PASSED),
        ([*REJOINED[:-1], replace(REJOINED[-1], at_ms=T0 + 50_000)], 2, True, 50_000 + SETTLE_MS, GameDayResult.PASSED),
        (REJOINED, 2, False, GAME_DAY_RECOVERY_TIMEOUT_MS + 1, GameDayResult.FAILED),
        (REJOINED[:-1], 2, True, GAME_DAY_RECOVERY_TIMEOUT_MS + 1, GameDayResult.PASSED),
        (REJOINED[:-2], 2, True, GAME_DAY_RECOVERY_TIMEOUT_MS + 1, GameDayResult.FAILED),
        ([], 2, True, GAME_DAY_RECOVERY_TIMEOUT_MS + 1, GameDayResult.FAILED),
        ([], 1, True, SETTLE_MS, GameDayResult.FAILED),
    ],
)
async def test_result_waits_for_the_recovery_and_its_events(
    monkeypatch: pytest.MonkeyPatch,
    events: list[Any],
    epoch: int,
    is_healthy: bool,
    first_age_ms: int,
    result: GameDayResult,
) -> None:
    state = fake(epoch=epoch, leader=make_state().leader, switchover_target=None)
    cluster = fake(read_cluster_state=returning(lambda: state), read_policy=returning(lambda: DEFAULT_POLICY))
    log = fake(incidents=build_incidents([CREATED, SERVING, *events]), get_lost_reports=lambda incident: [])
    monkeypatch.setattr(inspection, "read_status", returning(lambda _: fake(healthy=is_healthy)))
    monkeypatch.setattr(inspection, "read_incident_log", returning(lambda _: log))
    start_ms = int(T0)
    day = GameDay(start_ms, GameDayFault.CRASH, GameDayTrigger.OPERATOR, 1, "n1")
    assert await inspection.find_result(cluster, day, start_ms + first_age_ms - 1) is None
    final = await inspection.find_result(cluster, day, start_ms + first_age_ms)
    assert final is not None
    assert final.result is result
    state.switchover_target = "n3"
    assert await inspection.find_result(cluster, day, start_ms + first_age_ms) is None
