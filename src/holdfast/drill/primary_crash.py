"""The drill *primary-crash*: under load, SIGKILL the primary's whole PostgreSQL; nothing acknowledged may be lost.

The one drill that needs no hosts of its own: ``holdfast demo`` runs it on this machine's loopback.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from math import inf

from holdfast.drill.cluster import ClusterUnderTest
from holdfast.drill.observer import DrillObserver
from holdfast.drill.results.result import DrillResult
from holdfast.drill.runner import DrillOptions, run_drill
from holdfast.drill.scenario import Drill, DrillAction, DrillContext, DrillStep, Expectation, FaultTarget, WorkloadSpec

NAME = "primary-crash"
TITLE = "The primary's PostgreSQL is killed under load"
DEMO_LOAD = WorkloadSpec(primary_readers=0, long_writers=0, idle=100)
"""What a person sees in the first minute: the plain clients."""


@dataclass(frozen=True, slots=True)
class KillPostgres(DrillAction):
    """SIGKILL a node's whole PostgreSQL; its agent lives."""

    role: FaultTarget

    @property
    def description(self) -> str:
        """See `DrillAction`."""
        return f"kill -9 of the whole PostgreSQL of {self.role}"

    async def perform(self, context: DrillContext) -> None:
        """See `DrillAction`."""
        context.save("fault_at_ms", await context.cluster.kill_postgres(await context.resolve_node(self.role)))

    async def verify(self, context: DrillContext) -> str:
        """`ClusterUnderTest.kill_postgres` holds every process when it signals it, and refuses if there is none."""
        return "its processes were held, and took SIGKILL"


PRIMARY_CRASH = Drill(
    name=NAME,
    title=TITLE,
    proves="a primary whose PostgreSQL dies is replaced in about a second, and nothing acknowledged is lost",
    steps=(DrillStep(KillPostgres(FaultTarget.PRIMARY)),),
    expect=Expectation(failover=True, target_stall_ms=1000, max_stall_ms=5000),
    scenarios=("A1", "A3", "A12", "A16"),
)

_DEMO = replace(PRIMARY_CRASH, load=DEMO_LOAD, observe_s=0.0, expect=Expectation(True, 1000, max_stall_ms=inf))


async def run_primary_crash(
    cluster: ClusterUnderTest, options: DrillOptions, observer: DrillObserver, load: WorkloadSpec = DEMO_LOAD
) -> DrillResult:
    """Run the drill once on any cluster; raises HoldfastError if it could not be tried (then nothing was killed)."""
    return await run_drill(replace(_DEMO, load=load), cluster, options, observer)
