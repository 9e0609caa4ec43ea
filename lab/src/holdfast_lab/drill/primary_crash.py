"""The ``primary-crash`` drill: kill the primary's PostgreSQL under load and check that no acknowledged write is lost.

It is the only drill that needs no network namespaces, so ``holdfast demo`` runs it on the loopback interface.
"""

from dataclasses import replace
from math import inf

from holdfast_lab.drill.cluster import ClusterUnderTest
from holdfast_lab.drill.faults.machines import CrashPostgres
from holdfast_lab.drill.observer import DrillObserver
from holdfast_lab.drill.options import DrillOptions
from holdfast_lab.drill.results.result import DrillResult
from holdfast_lab.drill.runner import run_drill
from holdfast_lab.drill.scenario import (
    Drill,
    DrillStep,
    Expectation,
    FaultTarget,
    WorkloadSpec,
)

NAME = "primary-crash"
TITLE = "The primary's PostgreSQL is killed under load"
DEMO_LOAD = WorkloadSpec(block_writers=4, primary_readers=0, long_writers=0, idle=100)


PRIMARY_CRASH = Drill(
    name=NAME,
    title=TITLE,
    proves="a primary whose PostgreSQL dies is replaced in about a second, and no acknowledged write is lost",
    steps=(DrillStep(CrashPostgres(FaultTarget.PRIMARY)),),
    expect=Expectation(failover=True, target_stall_ms=1000, verify_outage=True),
    scenarios=("A1", "A3", "A12", "A16"),
)

_DEMO = replace(PRIMARY_CRASH, load=DEMO_LOAD, observe_s=0.0, expect=Expectation(True, 1000, max_stall_ms=inf))


async def run_primary_crash(
    cluster: ClusterUnderTest, options: DrillOptions, observer: DrillObserver, load: WorkloadSpec = DEMO_LOAD
) -> DrillResult:
    """Run the drill once on any cluster. Raises `HoldfastError` if it cannot start; nothing is killed in that case."""
    return await run_drill(replace(_DEMO, load=load), cluster, options, observer)
