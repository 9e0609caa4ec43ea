"""The status of a ramp describes the current primary."""

from dataclasses import asdict

import pytest

from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.model.node_health import UNKNOWN_LOAD, ServerLoad
from holdfast.proxy.admission.admission import Admission
from holdfast.proxy.admission.failover_progress import FailoverProgress


async def test_new_ramp_does_not_show_the_load_of_the_former_primary() -> None:
    admission = Admission()
    admission.on_primary_serving(1)
    admission._baseline.peaks.extend([50] * 10)
    admission.on_primary_serving(2)
    load = ServerLoad(sync_wait_ms=3, io_wait_percent=4, cache_miss_percent=5)
    admission.update_server_load(load, 2)
    ramp = admission.status()["ramp"]
    assert ramp is not None
    assert ramp["server"] == asdict(load)
    admission.on_primary_serving(3)
    ramp = admission.status()["ramp"]
    assert ramp is not None
    assert ramp["server"] == asdict(UNKNOWN_LOAD)


@pytest.mark.parametrize(
    ("changes", "peaks", "expected"),
    [
        ({"ramp_min_duration_s": 900}, [5], [("ramp.started", 5, 8)]),
        ({}, [5], [("ramp.skipped", 5, None)]),
        ({"max_concurrent_statements": 8}, [16], [("ramp.skipped", 16, None)]),
        ({}, [], []),
        ({"ramp_start_percent": 100}, [50], []),
        ({"admission": False}, [50], []),
    ],
)
async def test_failover_reports_only_the_observed_baseline(
    changes: dict[str, object], peaks: list[int], expected: list[object]
) -> None:
    events: list[object] = []
    admission = Admission(lambda kind, rule, detail: events.append((kind, detail["baseline"], detail.get("limit"))))
    admission.apply_policy(DEFAULT_POLICY.with_changes(changes))
    admission.on_primary_serving(1)
    admission._baseline.peaks.extend(peaks)
    admission.on_primary_serving(2, failover=FailoverProgress(2))
    assert events == expected
    assert admission.status()["baseline"] == sum(peaks)
