"""The timed ramp, and the progress that a restarted proxy derives from the event log."""

from dataclasses import replace

import pytest
from pydantic import JsonValue

from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.event import Event
from holdfast.proxy.admission.failover_progress import FailoverProgress, find_failover_progress
from holdfast.proxy.admission.ramp import Ramp, RampStepHealth, evaluate_ramp, start_timed_ramp


def start(baseline: int, now_ms: int = 0) -> Ramp | None:
    return start_timed_ramp(
        baseline, start_percent=10, window_ms=60_000, min_duration_ms=900_000, started_ms=0, now_ms=now_ms
    )


@pytest.mark.parametrize(("baseline", "first", "max_limit"), [(0, 8, None), (200, 20, None), (200, 20, 30)])
def test_healthy_server_takes_the_whole_minimum(baseline: int, first: int, max_limit: int | None) -> None:
    ramp = start(baseline)
    began_s: dict[int, int] = {}
    now_s = 0
    while ramp is not None:
        began_s.setdefault(ramp.limit, now_s)
        now_s += 1
        ramp = evaluate_ramp(ramp, 1000 * now_s, RampStepHealth(1, 1, 0), max_limit).ramp
    assert began_s == {first: 0, 2 * first: 225, 4 * first: 450, 8 * first: 675}
    assert now_s == 900


def test_late_start_joins_the_step_that_is_due() -> None:
    ramp = start(200, 500_000)
    assert ramp is not None
    assert ramp.percent == 40
    assert start(200, 900_000) is None


def event(kind: str, source: str = "n2", epoch: int = 2, **detail: JsonValue) -> Event:
    return Event(3000, source, kind, epoch, None, detail)


RUNNING = FailoverProgress(2, age_ms=9000)
SET_LATER = event("policy.changed", changes={"shed_min_duration_s": 60})
HOLD = event("ramp.requested", action="hold")


@pytest.mark.parametrize(
    ("later", "expected"),
    [
        ([], RUNNING),
        ([event("ramp.started", "proxy a#2", failover_epoch=2, baseline=300)], replace(RUNNING, baseline=300)),
        ([event("ramp.started", "proxy b", failover_epoch=2, baseline=300)], RUNNING),
        ([event("shed.ended", failover_epoch=2)], replace(RUNNING, may_shed=False)),
        ([event("shed.ended", failover_epoch=1), event("ramp.requested", epoch=1, action="end")], RUNNING),
        ([event("ramp.requested", epoch=3, action="end")], replace(RUNNING, may_shed=False, may_ramp=False)),
        ([SET_LATER], replace(RUNNING, may_shed=False)),
        ([event("shed.started", failover_epoch=2), SET_LATER], RUNNING),
        ([HOLD], replace(RUNNING, held_after_ms=2000)),
        ([HOLD, event("ramp.requested", action="resume")], RUNNING),
    ],
)
def test_progress_follows_the_events_since_the_failover(later: list[Event], expected: FailoverProgress) -> None:
    events = [Event(1000, "n2", "epoch.serving", 2), *later]
    assert find_failover_progress(events, 2, "proxy a", 10_000) == expected


def test_switchover_has_no_progress() -> None:
    assert find_failover_progress([event("epoch.serving"), event("ramp.started")], 0, "proxy a", 10_000) is None


def test_unknown_class_cannot_be_shed() -> None:
    with pytest.raises(ConfigurationError, match="no class batch"):
        DEFAULT_POLICY.with_changes({"shed_classes": "batch"})
