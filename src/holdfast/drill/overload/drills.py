"""The drills of overload, as values."""

from __future__ import annotations

from typing import Final

from holdfast.drill.overload.client_group import ClientGroup
from holdfast.drill.overload.compare import CompareProtection, OverloadScenario
from holdfast.drill.overload.dataset import (
    ANALYTICS_SQL,
    BROWSE_SQL,
    DEADLOCK_SQL,
    MEMORY_HOG_SQL,
    PAYMENT_SQL,
    SALE_SQL,
    SEQ_SCAN_SQL,
)
from holdfast.drill.overload.faults import ContendForCpu, LimitMemory
from holdfast.drill.overload.lag import REPLICA_LAG
from holdfast.drill.primary_crash import KillPostgres
from holdfast.drill.scenario import Drill, DrillStep, Expectation, FaultTarget, WorkloadSpec

VERIFICATION_LOAD = WorkloadSpec(writers=2, readers=0, primary_readers=1, long_writers=0, idle=10, rate_per_s=10)
"""Enough to see that nothing acknowledged is lost; the load is that of the crowds."""
EXPECT_OVERLOAD = Expectation(failover=None, target_stall_ms=10_000, max_stall_ms=60_000)
SINGLE_CORE_PARAMETERS = (("max_parallel_workers_per_gather", "0"),)
"""What a server of one core is set to."""

CRITICAL_CLASS: Final = {"application_names": ["pay"]}
MAX_CONCURRENCY = 3
"""Statements that one core bears without queueing for long."""
MAX_YIELD_MS = 1000
"""On one core whoever else is in the database makes a payment take twice as long."""
CRITICAL_FIRST_POLICY: Final = {
    "max_concurrent_statements": MAX_CONCURRENCY,
    "classes": {
        "critical": {**CRITICAL_CLASS, "share": 100},
        "normal": {"share": 5, "max_concurrency_percent": 30, "max_yield_ms": MAX_YIELD_MS},
    },
}
"""Critical clients go in before nearly everybody else, and find places that nobody else may have."""


def make_overload_drill(
    name: str, title: str, proves: str, scenario_id: str, overload_scenario: OverloadScenario
) -> Drill:
    """A drill that compares."""
    return Drill(
        name,
        title,
        proves,
        steps=(DrillStep(CompareProtection(overload_scenario)),),
        expect=EXPECT_OVERLOAD,
        load=VERIFICATION_LOAD,
        parameters=SINGLE_CORE_PARAMETERS,
        pooling="transaction",
        observe_s=0.0,
        scenarios=(scenario_id,),
    )


def build_serial_policy(*names: str) -> dict[str, object]:
    """What these clients ask for is background work, and done one statement at a time."""
    background = {"application_names": [*names], "max_concurrent_statements": 1, "max_yield_ms": MAX_YIELD_MS}
    return {"classes": {"critical": CRITICAL_CLASS, "background": background}}


OVERLOAD_DRILLS = (
    make_overload_drill(
        "slow-query",
        "A query without an index comes a hundred times a second",
        "reports that nobody bounded take what is left, and not what the business lives by",
        "B2",
        OverloadScenario(
            "a query without an index, 100 times a second",
            (ClientGroup("reports", SEQ_SCAN_SQL, clients=100, rate_per_s=100),),
            build_serial_policy("reports"),
        ),
    ),
    make_overload_drill(
        "noisy-neighbour",
        "Analysts ask for everything, over and over, beside the transactions",
        "who takes seconds waits for his like, and not everybody for him",
        "B7",
        OverloadScenario(
            "analyses of seconds, from 12 clients without a pause",
            (ClientGroup("analysts", ANALYTICS_SQL, clients=12),),
            build_serial_policy("analysts"),
        ),
    ),
    make_overload_drill(
        "traffic-spike",
        "Ten times the usual traffic comes within a second",
        "the crowd waits in front of the database, and critical clients go past it",
        "B8",
        OverloadScenario(
            "ten times the usual traffic, from one second to the next and for a minute",
            (ClientGroup("visitors", PAYMENT_SQL, clients=300, capacity_multiple=3.0, timeout_s=120.0),),
            CRITICAL_FIRST_POLICY,
            duration_s=60.0,
        ),
    ),
    make_overload_drill(
        "connection-storm",
        "Five thousand clients connect within five seconds",
        "clients share few server connections, and who is there already does not notice who comes",
        "B6",
        OverloadScenario(
            "5,000 new connections in 5 seconds",
            (
                ClientGroup("newcomers", "", clients=5000, rate_per_s=1000, login_storm=True),
                ClientGroup("pay", "", clients=10, rate_per_s=1, login_storm=True),
            ),
            {"classes": {"critical": CRITICAL_CLASS, "normal": {"max_concurrent_statements": 1}}},
            bypass_proxy=True,
        ),
    ),
    make_overload_drill(
        "retry-storm",
        "Clients without patience ask again as soon as they have given up",
        "who asks again and again stays in front of the database, and critical clients go past him",
        "B9",
        OverloadScenario(
            "60 clients that give up after 0.3 s and ask again at once",
            (ClientGroup("visitors", BROWSE_SQL, clients=60, timeout_s=0.3),),
            build_serial_policy("visitors"),
        ),
    ),
    make_overload_drill(
        "deadlock",
        "Two dozen clients lock the rows that everybody wants, in any order",
        "who would lock each other out goes one after the other",
        "B3",
        OverloadScenario(
            "24 clients that lock two of ten rows in any order",
            (ClientGroup("stocktaking", DEADLOCK_SQL, clients=24),),
            build_serial_policy("stocktaking"),
            critical_statement=SALE_SQL,
        ),
    ),
    make_overload_drill(
        "slow-start",
        "The primary is lost, and the new one is slow for its first seconds",
        "a backlog is worked off in front of the database, the most important first",
        "B10",
        OverloadScenario(
            "kill -9 of the primary's PostgreSQL, and a new one that is slow for 6 s",
            (ClientGroup("visitors", PAYMENT_SQL, clients=300, capacity_multiple=0.65),),
            CRITICAL_FIRST_POLICY,
            faults=(ContendForCpu(6.0), KillPostgres(FaultTarget.LEADER)),
            max_failovers=1,
        ),
    ),
    make_overload_drill(
        "promotion-under-load",
        "The primary is lost at the peak of its load",
        "the new primary gets its load back in steps, and does not follow the old one",
        "A10",
        OverloadScenario(
            "kill -9 of the primary's PostgreSQL at the peak of its load",
            (ClientGroup("visitors", PAYMENT_SQL, clients=300, capacity_multiple=0.65),),
            CRITICAL_FIRST_POLICY,
            faults=(KillPostgres(FaultTarget.LEADER),),
            max_failovers=1,
            is_peak=True,
        ),
    ),
    make_overload_drill(
        "statement-of-death",
        "One statement takes all memory, and its client sends it again and again",
        "what killed a primary does not get a second one",
        "A7",
        OverloadScenario(
            "a statement that takes all memory, sent again as soon as it failed",
            (ClientGroup("batch", MEMORY_HOG_SQL, clients=1),),
            {"quarantine": "refused", "classes": {"critical": CRITICAL_CLASS}},
            faults=(LimitMemory(200),),
            max_failovers=1,
        ),
    ),
    REPLICA_LAG,
)
