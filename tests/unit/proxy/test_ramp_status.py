"""The status of a ramp describes the current primary."""

from __future__ import annotations

from dataclasses import asdict

from holdfast.core.model.node_health import UNKNOWN_LOAD, ServerLoad
from holdfast.proxy.admission.admission import Admission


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
