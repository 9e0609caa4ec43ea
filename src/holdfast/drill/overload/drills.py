"""Definitions of the overload drills."""

from __future__ import annotations

from typing import Final

from holdfast.drill.faults.machines import CrashPostgres
from holdfast.drill.load.client_group import ClientGroup
from holdfast.drill.overload import dataset
from holdfast.drill.overload.compare import CompareProtection, OverloadScenario
from holdfast.drill.overload.faults import ContendForCpu, LimitMemory
from holdfast.drill.overload.lag import REPLICA_LAG
from holdfast.drill.scenario import Drill, DrillStep, Expectation, FaultTarget, WorkloadSpec

VERIFICATION_LOAD = WorkloadSpec(writers=2, readers=0, primary_readers=1, long_writers=0, idle=10, rate_per_s=10)
"""Light workload that only verifies that no acknowledged write is lost."""
EXPECT_OVERLOAD = Expectation(failover=None, target_stall_ms=10_000, max_stall_ms=60_000)
SINGLE_CORE_PARAMETERS = (("max_parallel_workers_per_gather", "0"),)

CRITICAL_CLASS: Final = {"application_names": ["pay"]}
MAX_CONCURRENCY = 3
"""Concurrent statements that one CPU handles without long queues."""
MAX_YIELD_MS = 1000
"""Time for which other classes yield to critical clients.

On one CPU, any other statement doubles a payment's latency.
"""
CRITICAL_FIRST_POLICY: Final = {
    "max_concurrent_statements": MAX_CONCURRENCY,
    "classes": {
        "critical": {**CRITICAL_CLASS, "weight": 100},
        "normal": {"weight": 5, "max_concurrency_percent": 30, "max_yield_ms": MAX_YIELD_MS},
    },
}
"""Policy that gives critical clients priority and reserves concurrency for them."""


def make_overload_drill(
    name: str, title: str, proves: str, scenario_id: str, overload_scenario: OverloadScenario
) -> Drill:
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
    """Return a policy that runs these applications in the background class, one statement at a time."""
    background = {"application_names": [*names], "max_concurrent_statements": 1, "max_yield_ms": MAX_YIELD_MS}
    return {"classes": {"critical": CRITICAL_CLASS, "background": background}}


OVERLOAD_DRILLS = (
    make_overload_drill(
        "slow-query",
        "An unindexed query arrives 100 times per second",
        "unbounded reporting queries use only the capacity that critical clients leave",
        "B2",
        OverloadScenario(
            "an unindexed query, 100 times per second",
            (ClientGroup("reports", dataset.SEQ_SCAN_SQL, clients=100, rate_per_s=100),),
            build_serial_policy("reports"),
        ),
    ),
    make_overload_drill(
        "noisy-neighbour",
        "Analytical queries run continuously alongside transactions",
        "long queries queue behind each other instead of delaying all clients",
        "B7",
        OverloadScenario(
            "12 clients that continuously run queries of several seconds",
            (ClientGroup("analysts", dataset.ANALYTICS_SQL, clients=12),),
            build_serial_policy("analysts"),
        ),
    ),
    make_overload_drill(
        "traffic-spike",
        "Traffic increases tenfold within a second",
        "excess traffic queues in the proxy, and critical clients bypass the queue",
        "B8",
        OverloadScenario(
            "ten times the usual traffic for one minute",
            (ClientGroup("visitors", dataset.PAYMENT_SQL, clients=300, capacity_multiple=3.0, timeout_s=120.0),),
            CRITICAL_FIRST_POLICY,
            duration_s=60.0,
        ),
    ),
    make_overload_drill(
        "connection-storm",
        "Five thousand clients connect within five seconds",
        "clients share a few server connections, and new logins do not affect existing sessions",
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
        "Clients with a short timeout retry immediately",
        "retries queue in the proxy, and critical clients bypass the queue",
        "B9",
        OverloadScenario(
            "60 clients that time out after 0.3 s and retry immediately",
            (ClientGroup("visitors", dataset.BROWSE_SQL, clients=60, timeout_s=0.3),),
            build_serial_policy("visitors"),
        ),
    ),
    make_overload_drill(
        "deadlock",
        "Many clients lock contended rows in random order",
        "statements that would deadlock run one at a time",
        "B3",
        OverloadScenario(
            "24 clients that lock two of ten rows in random order",
            (ClientGroup("stocktaking", dataset.DEADLOCK_SQL, clients=24),),
            build_serial_policy("stocktaking"),
            critical_statement=dataset.SALE_SQL,
        ),
    ),
    make_overload_drill(
        "slow-start",
        "The primary fails, and the new primary is slow for its first seconds",
        "the backlog queues in the proxy and is admitted in priority order",
        "B10",
        OverloadScenario(
            "SIGKILL of the primary's PostgreSQL, with the new primary slowed for 6 s",
            (ClientGroup("visitors", dataset.PAYMENT_SQL, clients=300, capacity_multiple=0.65),),
            CRITICAL_FIRST_POLICY,
            faults=(ContendForCpu(6.0), CrashPostgres(FaultTarget.LEADER)),
            max_failovers=1,
        ),
    ),
    make_overload_drill(
        "promotion-under-load",
        "The primary fails at peak load",
        "load on the new primary ramps up in steps, so that it does not fail as well",
        "A10",
        OverloadScenario(
            "SIGKILL of the primary's PostgreSQL at peak load",
            (ClientGroup("visitors", dataset.PAYMENT_SQL, clients=300, capacity_multiple=0.65),),
            CRITICAL_FIRST_POLICY,
            faults=(CrashPostgres(FaultTarget.LEADER),),
            max_failovers=1,
            is_peak=True,
        ),
    ),
    make_overload_drill(
        "statement-of-death",
        "A client keeps retrying a statement that exhausts memory",
        "a statement that crashed one primary is quarantined before it crashes the next",
        "A7",
        OverloadScenario(
            "a statement that exhausts memory and is retried immediately",
            (ClientGroup("batch", dataset.MEMORY_HOG_SQL, clients=1),),
            {"quarantine": "refused", "classes": {"critical": CRITICAL_CLASS}},
            faults=(LimitMemory(200),),
            max_failovers=1,
        ),
    ),
    REPLICA_LAG,
)
