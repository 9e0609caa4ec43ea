"""``holdfast status slo`` and ``holdfast cluster game-day``."""

from dataclasses import replace

import pytest

from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.features.slo import operations
from holdfast.features.slo.settings import GameDayFault
from holdfast.features.slo.types import (
    GAME_DAYS_DCS_KEY,
    GameDay,
    GameDayHistory,
    GameDayResult,
    GameDayTrigger,
    ObjectiveStatus,
    SloReport,
)
from tests.support.cli.cluster import START_MS, SimulatedCluster, sim

__all__ = ["sim"]

OBJECTIVES = (
    ObjectiveStatus("availability", "high", 99.9, 99.9999, 1200, 0.0, 1.5, None),
    ObjectiveStatus("latency", "low", 99, None, 0, 57.29, None, 0.25),
)
REPORT = SloReport(30, 10, 3 * 86_400, 0, 5000, START_MS, OBJECTIVES)
REFUSED = GameDay(START_MS, GameDayFault.CRASH, GameDayTrigger.OPERATOR, 1, "n1", GameDayResult.REFUSED, "paused")
PASSED = replace(REFUSED, result=GameDayResult.PASSED, reason="", new_primary="n2", incident=2, rto_ms=420)


@pytest.mark.parametrize(
    ("report", "notes"),
    [
        (replace(REPORT, gap_s=9), []),
        (replace(REPORT, gap_s=10), ["10.00 s", "2026-01-01 00:00:00"]),
        (replace(REPORT, gap_s=7199), ["119 min 59 s", "2026-01-01"]),
        (replace(REPORT, gap_s=7200), ["2.0 h", "2026-01-01"]),
        (replace(REPORT, updated_at_ms=None), ["holdfast status"]),
    ],
)
def test_objectives_are_rounded_down_and_gaps_are_named(
    sim: SimulatedCluster, report: SloReport, notes: list[str]
) -> None:
    sim.stub(operations, "read_slo_report", report)
    rows = "availability high 99.999 % 1,200 0.0 % SPENT 1.50 -", "latency low no data 0 57.2 % - 0.25 !SPENT"
    sim.run("status slo").shows("objective", *rows, "5,000 30 days 3 days", *notes)
    assert sim.run("status slo --json").json["gap_s"] == report.gap_s


def test_game_day_exits_with_its_result(sim: SimulatedCluster) -> None:
    request = sim.stub(operations, "start_game_day", "accepted")
    sim.run("cluster game-day run crash --dry-run").shows("accepted")
    document = sim.run("cluster game-day run crash --dry-run --json").json
    assert document == {"ok": True, "dry_run": True, "message": "accepted"}
    sim.stub(operations, "wait_for_game_day", PASSED)
    sim.run("cluster game-day run switchover").shows("accepted", "RTO RPO", "passed n1 to n2 420 ms unknown 2")
    assert (request["fault"], request["dry_run"]) == (GameDayFault.SWITCHOVER, False)
    sim.stub(operations, "wait_for_game_day", replace(PASSED, result=GameDayResult.FAILED))
    assert sim.run("cluster game-day run crash --json", 1).json.items() >= {"ok": False, "incident": 2}.items()


def test_history_lists_the_game_days_and_the_next_one(sim: SimulatedCluster) -> None:
    sim.run("cluster game-day history").shows("No", "game_day_faults game_day_schedule")
    policy = DEFAULT_POLICY.with_changes({"game_day_faults": "crash"})
    sim.put(sim.keys.policy, policy.to_json())
    sim.run("cluster game-day history").shows("No", "game_day_schedule !game_day_faults")

    policy = policy.with_changes({"game_day_schedule": "Fri 10:00"})
    sim.put(sim.keys.policy, policy.to_json())
    history = GameDayHistory((REFUSED, replace(PASSED, max_rpo_ms=30)), "Mon 10:00", is_suspended=True)
    sim.put(sim.keys.build(GAME_DAYS_DCS_KEY), history.to_json())
    sim.run("cluster game-day history").shows(
        *("RTO RPO", "2026-01-01 crash operator refused n1 - - - !to", "paused"),
        *("passed n1 to n2 420 ms at most 30 ms 2", "2026-01-02 10:00:00"),
    )
    document = sim.run("cluster game-day history --json").json
    assert (document["next_at_ms"], document["suspended"]) == (START_MS + 34 * 3_600_000, False)

    sim.put(sim.keys.build(GAME_DAYS_DCS_KEY), replace(history, schedule="Fri 10:00").to_json())
    sim.run("cluster game-day history").shows("...", "suspended")
    assert sim.run("cluster game-day history --json").json.items() >= {"next_at_ms": None, "suspended": True}.items()
