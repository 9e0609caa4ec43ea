"""The primary-crash drill against a scripted failover: it passes a durable cluster and fails a lossy one."""

import dataclasses
from pathlib import Path

import psycopg
import pytest

from holdfast.core.model.errors import HoldfastError
from holdfast_lab.drill.observer import DrillStage, NullObserver
from holdfast_lab.drill.options import DrillOptions
from holdfast_lab.drill.primary_crash import run_primary_crash
from holdfast_lab.drill.results.measurement import STALL
from holdfast_lab.drill.runner import run_drill
from holdfast_lab.drill.scenario import Drill, DrillAction, DrillContext, DrillStep, Expectation, WorkloadSpec
from holdfast_lab.timeouts import DrillTimeouts
from tests.support.drill.servers import HandMadeCluster, Server

LOAD = WorkloadSpec(writers=4, idle=10, long_writers=1)
OPTIONS = DrillOptions(timeouts=DrillTimeouts(warm_up_ms=500, fault_jitter_ms=50, settle_ms=300))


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


@dataclasses.dataclass
class RunStatement(DrillAction):
    session: psycopg.AsyncConnection
    statement: str
    description = "a statement"

    async def perform(self, context: DrillContext) -> None:
        await self.session.execute(self.statement.format(schema=context.workload.schema).encode())


@pytest.mark.live
@pytest.mark.parametrize(
    ("max_stall_ms", "ends_by_itself", "problem"),
    [(30_000, True, None), (200, True, "the limit is 200 ms"), (30_000, False, "before the fault was repaired")],
)
async def test_stall_above_the_target_fails_only_beyond_the_limit_or_if_it_needs_the_repair(
    open_path: Path, bin_dir: Path, max_stall_ms: int, ends_by_itself: bool, problem: str | None
) -> None:
    cluster = HandMadeCluster({n: Server(open_path, n, bin_dir) for n in ("n1", "n2")})
    options = DrillOptions(timeouts=DrillTimeouts(warm_up_ms=500, settle_ms=1000, failover_timeout_s=3))
    try:
        await cluster.start()
        async with await psycopg.AsyncConnection.connect(cluster.write_dsn, autocommit=True) as session:
            lock = DrillStep(RunStatement(session, "BEGIN; LOCK {schema}.writes IN SHARE MODE"))
            unlock = DrillStep(RunStatement(session, "ROLLBACK"), delay_s=0.5)
            steps = (lock, unlock) if ends_by_itself else (lock,)
            expect = Expectation(failover=False, target_stall_ms=100, max_stall_ms=max_stall_ms)
            drill = Drill("lock", "Lock", "", steps, expect, repair=(unlock,), load=LOAD, observe_s=0)
            result = await run_drill(drill, cluster, options, NullObserver())
    finally:
        await cluster.stop()
    assert [target.name for target in result.targets if not target.met] == [STALL]
    assert result.passed is (problem is None), result.problems
    if problem:
        assert problem in result.problems[0]
