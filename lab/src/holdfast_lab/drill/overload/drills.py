"""Definitions of the overload drills."""

from dataclasses import replace
from functools import partial

from holdfast.core.model.errors import ConfigurationError
from holdfast_lab.drill.faults.machines import CrashPostgres
from holdfast_lab.drill.load.client_group import ClientGroup
from holdfast_lab.drill.overload import dataset
from holdfast_lab.drill.overload.compare import LEAD_IN_S, PAYMENTS, CompareProtection, OverloadScenario
from holdfast_lab.drill.overload.faults import ChangeSchema, ContendForCpu, LimitMemory
from holdfast_lab.drill.overload.lag import REPLICA_LAG
from holdfast_lab.drill.scenario import Drill, DrillStep, Expectation, FaultTarget, WorkloadSpec

VERIFICATION_LOAD = WorkloadSpec(writers=2, readers=0, primary_readers=1, long_writers=0, idle=10, rate_per_s=10)
"""Light workload that only verifies that no acknowledged write is lost."""
EXPECT_OVERLOAD = Expectation(failover=None, target_stall_ms=10_000, max_stall_ms=60_000)
SINGLE_CORE_PARAMETERS = (("max_parallel_workers_per_gather", "0"),)

SHORT_TRANSACTIONS = ClientGroup("shop", dataset.SHORT_SQL, clients=16, rate_per_s=200, in_transaction=True)


def make_overload_drill(name: str, title: str, proves: str, scenario_id: str, *scenarios: OverloadScenario) -> Drill:
    return Drill(
        name,
        title,
        proves,
        steps=(DrillStep(CompareProtection(scenarios)),),
        expect=replace(EXPECT_OVERLOAD, forbid_false_alarms=any(g.login_storm for g in scenarios[0].client_groups)),
        load=VERIFICATION_LOAD,
        parameters=() if scenarios[0].is_unannounced else SINGLE_CORE_PARAMETERS,
        pooling="session" if scenarios[0].is_unannounced else "transaction",
        observe_s=0.0,
        scenarios=(scenario_id,),
        has_phases=False,
    )


def select_trials(drill: Drill, offender: str | None, *, has_control: bool) -> Drill:
    """Return part of an overload drill, under a name of its own. Raises `ConfigurationError` if it has none."""
    action = drill.steps[0].action
    if not isinstance(action, CompareProtection):
        raise ConfigurationError(f"{drill.name} has no trials to select: omit --offender and --no-control")
    scenarios = tuple(scenario for scenario in action.scenarios if offender in (None, scenario.name))
    if not scenarios:
        names = ", ".join(scenario.name for scenario in action.scenarios)
        hint = f"choose from {names}" if names else "omit --offender"
        raise ConfigurationError(f"{drill.name} has no offender {offender!r}: {hint}")
    name = ".".join(filter(None, (drill.name, offender, "" if has_control else "no-control")))
    return replace(drill, name=name, steps=(DrillStep(CompareProtection(scenarios, has_control)),))


_make_offender = partial(OverloadScenario, critical=SHORT_TRANSACTIONS, unit="transactions")

OVERLOAD_DRILLS = (
    make_overload_drill(
        "unannounced-overload",
        "Nine kinds of expensive statements overload a server that has the default policy",
        "short transactions of the same user and application keep their throughput, and the offender still progresses",
        "B2",
        _make_offender(
            "80 clients that run an unindexed scan",
            (ClientGroup("shop", dataset.SEQ_SCAN_SQL, clients=80),),
            name="scans",
        ),
        _make_offender(
            "80 clients that run a large sort in a transaction",
            (ClientGroup("shop", dataset.SORT_SQL, clients=80, in_transaction=True),),
            name="sorts",
        ),
        _make_offender(
            "80 clients whose cheap query loses its index",
            (ClientGroup("shop", dataset.LOOKUP_SQL, clients=80, rate_per_s=100),),
            name="dropped-index",
            prepare=(ChangeSchema(dataset.CREATE_INDEX_SQL),),
            faults=(ChangeSchema(dataset.DROP_INDEX_SQL),),
            head_start_s=3.0,
        ),
        _make_offender(
            "80 clients that run INSERT ... SELECT with a scan",
            (ClientGroup("shop", dataset.SAVE_REPORT_SQL, clients=80),),
            name="writes",
        ),
        _make_offender(
            "80 clients that run a scan as the second query of a transaction",
            (ClientGroup("shop", dataset.REPORT_SQL, 80, in_transaction=True, first_statement=dataset.BALANCE_SQL),),
            name="second-query",
        ),
        _make_offender(
            "80 clients that run the measured clients' own query with a wide range",
            (ClientGroup("shop", dataset.WIDE_RANGE_SQL, clients=80, in_transaction=True),),
            name="wide-range",
            critical=replace(SHORT_TRANSACTIONS, statement=dataset.NARROW_RANGE_SQL),
            prepare=(ChangeSchema(dataset.CREATE_ORDERS_SQL),),
        ),
        _make_offender(
            "80 clients that run the measured clients' own query, with a wide range in one execution of ten",
            (ClientGroup("shop", dataset.MIXED_RANGE_SQL, clients=80, variants=dataset.MIXED_RANGES),),
            name="mixed",
            critical=replace(SHORT_TRANSACTIONS, statement=dataset.NARROW_RANGE_SQL),
            prepare=(ChangeSchema(dataset.CREATE_ORDERS_SQL),),
        ),
        _make_offender(
            "80 clients that run 40 different queries of about 20 ms",
            (ClientGroup("shop", dataset.DIVERSE_SQL, clients=80, variants=dataset.DIVERSE_COLUMNS),),
            name="diverse",
            prepare=(ChangeSchema(dataset.CREATE_ORDERS_SQL),),
        ),
        _make_offender(
            "80 clients that run a scan on the read-only port, beside the measured clients",
            (ClientGroup("shop", dataset.REPORT_SQL, clients=80),),
            name="standbys",
            critical=replace(SHORT_TRANSACTIONS, statement=dataset.BALANCE_SQL),
            on_read_port=True,
        ),
    ),
    make_overload_drill(
        "slow-query",
        "An unindexed query arrives 100 times per second",
        "unbounded reporting queries use only the capacity that critical clients leave",
        "B2",
        OverloadScenario(
            "an unindexed query, 100 times per second",
            (ClientGroup("reports", dataset.SEQ_SCAN_SQL, clients=100, rate_per_s=100),),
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
        ),
    ),
    make_overload_drill(
        "traffic-spike",
        "Traffic increases tenfold within a second",
        "excess traffic queues in the proxy, and critical clients bypass the queue",
        "B8",
        OverloadScenario(
            "ten times the usual traffic",
            (ClientGroup("visitors", dataset.PAYMENT_SQL, clients=300, capacity_multiple=3.0, timeout_s=120.0),),
        ),
    ),
    make_overload_drill(
        "connection-storm",
        "Two thousand clients connect within five seconds",
        "clients share a few server connections, and new logins do not affect existing sessions",
        "B6",
        OverloadScenario(
            "2,000 new connections in 5 seconds",
            (
                ClientGroup("newcomers", "", clients=2000, rate_per_s=400, login_storm=True),
                ClientGroup("pay", "", clients=10, rate_per_s=1, login_storm=True),
            ),
            bypass_proxy=True,
            is_transient=True,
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
        ),
    ),
    make_overload_drill(
        "deadlock",
        "Many clients lock contended rows in random order",
        "statements that keep deadlocking run one at a time",
        "B3",
        OverloadScenario(
            "24 clients that lock two of ten rows in random order",
            (ClientGroup("stocktaking", dataset.DEADLOCK_SQL, clients=24),),
            critical=replace(PAYMENTS, statement=dataset.SALE_SQL),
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
            faults=(ContendForCpu(6.0), CrashPostgres(FaultTarget.LEADER)),
            max_failovers=1,
            is_transient=True,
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
            faults=(CrashPostgres(FaultTarget.LEADER),),
            max_failovers=1,
            is_transient=True,
            head_start_s=LEAD_IN_S,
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
            faults=(LimitMemory(200),),
            max_failovers=1,
            is_transient=True,
        ),
    ),
    REPLICA_LAG,
)
