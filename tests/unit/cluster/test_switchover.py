"""The command's side of a switchover, and the parsing of the time of a scheduled one."""

import asyncio
import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta, timezone
from typing import Any

import pytest

from holdfast.cluster.switchover import dry_run_switchover, parse_time, schedule_switchover, switch_over
from holdfast.core.model.drain import AWAITED_PREFIX, AffectedSessions, ClientBackend, DrainOptions
from holdfast.core.model.errors import ConfigurationError
from holdfast_lab.memory_dcs import DcsFault
from tests.support.procedures.cluster import STALL_S, Body, ModelCluster, ModelNode, Reply, both, disconnect, refuse
from tests.support.procedures.interruption import lasting, refused, simulated

Change = Callable[[ModelCluster], object]
NOW = datetime(2026, 11, 21, 21, 30, tzinfo=timezone(timedelta(hours=1)))


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("22:00", NOW.replace(hour=22, minute=0)),
        ("21:30", NOW + timedelta(days=1)),
        ("7:05", (NOW + timedelta(days=1)).replace(hour=7, minute=5)),
        ("2026-11-21T21:00:00Z", datetime(2026, 11, 21, 21, 0, tzinfo=UTC)),
        ("2026-11-22 03:00", datetime(2026, 11, 22, 3, 0, tzinfo=NOW.tzinfo)),
    ],
)
def test_parse_time_accepts_time_of_day_and_iso_formats(text: str, expected: datetime) -> None:
    assert parse_time(text, NOW, NOW.tzinfo) == expected


def test_parse_time_handles_end_of_daylight_saving_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
    time.tzset()
    try:
        evening = datetime(2026, 10, 24, 20, 0, tzinfo=UTC)  # 22:00 on the last evening of summer time
        assert parse_time("22:30", evening) == datetime(2026, 10, 24, 20, 30, tzinfo=UTC)
        assert parse_time("6:00", evening) == datetime(2026, 10, 25, 5, 0, tzinfo=UTC)
        assert parse_time("2026-10-25 06:00", evening) == datetime(2026, 10, 25, 5, 0, tzinfo=UTC)
    finally:
        monkeypatch.undo()
        time.tzset()


@pytest.mark.parametrize("text", ["25:00", "tonight", "", "2026-11-21T21:30:00+01:00", "2026-11-21"])
def test_invalid_or_past_time_is_rejected_with_hint(text: str) -> None:
    with pytest.raises(ConfigurationError, match="--at"):
        parse_time(text, NOW)


@pytest.mark.parametrize("options", [{}, {"force": True}, {"lose_slots": True}])
@simulated
async def test_request_has_only_the_options_that_were_given(options: dict[str, Any]) -> None:
    cluster = ModelCluster()
    bodies: list[Body] = []
    cluster.nodes["n1"].routes["POST /switchover"] = both(
        lambda node, body: bodies.append(body), lambda node, body: Reply("a\nb")
    )
    drain = DrainOptions(wait_timeout_s=5)
    assert await dry_run_switchover(cluster.client, "n3", **options) == ["a", "b"]
    await schedule_switchover(cluster.client, None, datetime.fromtimestamp(7, UTC), drain=drain, **options)
    cluster.nodes["n1"].routes.clear()
    assert await switch_over(cluster.client, "n3", **options) == "n3 is primary of epoch 2"
    assert [*bodies, cluster.requests[-1][2]] == [
        {"target": "n3", "dry_run": True, **options},
        {"target": None, "at_ms": 7000, **options, **drain.to_body()},
        {"target": "n3", **options},
    ]


@pytest.mark.parametrize(
    ("change", "fact"),
    [
        (ModelCluster.begin_failover, "no primary"),
        (ModelCluster.lose_state, "no primary"),
        (ModelCluster.make_standby_region, "use region dr"),
        (lambda c: setattr(c.nodes["n1"], "is_agent_up", False), "failover"),
        (lambda c: c.routes.update({"POST /switchover": refuse("n2 lags")}), "n2 lags"),
        (lambda c: c.routes.update({"POST /switchover": disconnect}), "agent of n1"),
        (lambda c: setattr(c.client, "topology", ModelCluster(size=1).client.topology), "--to n2"),
    ],
)
@simulated
async def test_refusal_names_its_reason(change: Change, fact: str) -> None:
    cluster = ModelCluster()
    change(cluster)
    with refused(fact):
        await switch_over(cluster.client, "n2")


@pytest.mark.parametrize(
    ("end", "duration_s", "facts"),
    [
        (lambda c: c.promote("n3"), 2, ("n3", "instead of n2")),
        (lambda c: c.change_state(switchover_target=None), 2, ("aborted", "n1")),
        (lambda c: c.promote("n1"), 2, ("aborted", "n1")),
        (ModelCluster.begin_failover, STALL_S, ("timed out",)),
        (ModelCluster.lose_state, STALL_S, ("timed out",)),
    ],
)
@pytest.mark.parametrize("fault", [DcsFault.NONE, DcsFault.REFUSED])
@simulated
async def test_other_outcome_is_reported_even_if_etcd_has_hidden_its_beginning(
    end: Change, duration_s: int, facts: tuple[str, ...], fault: DcsFault
) -> None:
    def begin(node: ModelNode, body: Body) -> Reply:
        cluster.state = cluster.state.with_switchover_target("n2")
        cluster.dcs.set_fault(fault)
        return Reply("switching over")

    cluster = ModelCluster()
    cluster.routes["POST /switchover"] = begin
    cluster.later(2, end, cluster)
    cluster.later(2, cluster.dcs.set_fault, DcsFault.NONE)
    with lasting(duration_s, 6 if duration_s == STALL_S else 0.1), refused(*facts):
        await switch_over(cluster.client, "n2")


@simulated
async def test_work_that_blocks_a_standby_is_named_by_its_own_agent() -> None:
    cluster = ModelCluster()
    report = ClientBackend(7, "app", "shop", "report", "active", "12:00", 9000)
    for path in ("GET /sessions", "GET /sessions?switchover"):
        cluster.nodes["n1"].routes[path] = lambda node, body: AffectedSessions((), blocked_standbys=("n3",))
    cluster.routes["GET /sessions?work"] = lambda node, body: AffectedSessions((), (report,))
    expected = f"n3: {AWAITED_PREFIX}{report.describe()}"
    assert (await dry_run_switchover(cluster.client, None))[-1] == expected
    await switch_over(cluster.client, None, progress=cluster.show)
    assert cluster.lines == [expected]


@simulated
async def test_switchover_does_not_depend_on_the_list_of_sessions() -> None:
    cluster = ModelCluster()
    cluster.routes["GET /sessions?switchover"] = disconnect
    await switch_over(cluster.client, None, progress=cluster.show)
    assert cluster.has_shown("n1", "connection reset")


@simulated
async def test_request_outlasts_the_longest_drain() -> None:
    async def drain(node: ModelNode, body: Body) -> Reply:
        await asyncio.sleep(STALL_S + 119)
        return Reply("it took long")

    cluster = ModelCluster()
    cluster.routes["POST /switchover"] = drain
    assert await dry_run_switchover(cluster.client, None) == ["it took long"]
