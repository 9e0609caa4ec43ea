"""The primary-crash drill against a scripted failover: it passes a durable cluster and fails a lossy one."""

from __future__ import annotations

import dataclasses
from pathlib import Path

import pytest

from holdfast.core.model.errors import HoldfastError
from holdfast_lab.drill.observer import DrillStage, NullObserver
from holdfast_lab.drill.options import DrillOptions
from holdfast_lab.drill.primary_crash import run_primary_crash
from holdfast_lab.drill.scenario import WorkloadSpec
from holdfast_lab.timeouts import DrillTimeouts
from tests.support.drill.servers import HandMadeCluster, Server

LOAD = WorkloadSpec(writers=4, idle=10, long_writers=1)
OPTIONS = DrillOptions(timeouts=DrillTimeouts(warm_up_ms=500, fault_jitter_ms=50, settle_ms=300, rejoin_timeout_s=40))


class StageRecorder(NullObserver):
    def __init__(self) -> None:
        self.steps: list[DrillStage] = []

    def on_stage(self, stage: DrillStage, detail: str = "") -> None:
        self.steps.append(stage)


@pytest.mark.live
@pytest.mark.parametrize("hard", [False, True])
async def test_drill_passes_with_synchronous_standby(open_path: Path, bin_dir: Path, hard: bool) -> None:
    cluster = HandMadeCluster({n: Server(open_path, n, bin_dir) for n in ("n1", "n2")})
    observer = StageRecorder()
    report = open_path / "report.html"
    options = dataclasses.replace(OPTIONS, report_path=report)
    if hard:
        options = dataclasses.replace(options, large_data=True, long_readers=True, checkpoint=True)
    try:
        await cluster.start()
        result = await run_primary_crash(cluster, options, observer, LOAD)
        assert result.problems == ()
        assert result.passed
        assert (result.writes.lost, result.writes.duplicated) == (0, 0)
        assert (result.old_primary, result.new_primary) == ("n1", "n2")
        assert result.rejoined
        assert result.rejoin_ms is not None
        assert result.rejoin_ms >= result.rto_ms
        assert result.standbys_consistent == {"n1": True}
        assert result.phases_ms.promote > 0
        assert len(result.variants) == (3 if hard else 0)
        assert observer.steps[-1] is DrillStage.CHECKING
        assert report.exists()
        left = await cluster.servers["n2"].sql("SELECT nspname FROM pg_namespace WHERE nspname LIKE 'drill%'")
        assert left == []
    finally:
        await cluster.stop()


@pytest.mark.live
async def test_drill_fails_when_rows_are_lost(open_path: Path, bin_dir: Path) -> None:
    cluster = HandMadeCluster({n: Server(open_path, n, bin_dir) for n in ("n1", "n2")}, durable=False)
    try:
        await cluster.start()
        result = await run_primary_crash(cluster, OPTIONS, NullObserver(), LOAD)
        assert not result.passed
        assert result.writes.lost
        assert any("acknowledged writes are lost" in problem for problem in result.problems)
        kept = await cluster.servers["n2"].sql("SELECT nspname FROM pg_namespace WHERE nspname LIKE 'drill%'")
        assert len(kept) == 1  # kept as evidence
    finally:
        await cluster.stop()


@pytest.mark.live
async def test_drill_injects_no_fault_into_unhealthy_cluster(open_path: Path, bin_dir: Path) -> None:
    cluster = HandMadeCluster({n: Server(open_path, n, bin_dir) for n in ("n1", "n2")})
    options = dataclasses.replace(OPTIONS, timeouts=DrillTimeouts(healthy_timeout_s=0.5))
    try:
        await cluster.start()
        cluster.servers["n2"].kill()
        with pytest.raises(HoldfastError, match="no fault was injected"):
            await run_primary_crash(cluster, options, NullObserver(), LOAD)
        assert await cluster.servers["n1"].sql("SELECT 1") == [(1,)]
    finally:
        await cluster.stop()
