"""The drills of overload, as values."""

from __future__ import annotations

from typing import Final

from holdfast.drill.overload.compare import Compare, Trouble
from holdfast.drill.overload.crowd import Crowd
from holdfast.drill.overload.lag import REPLICA_LAG
from holdfast.drill.overload.shop import ANALYSE, BROWSE, COUNT_STOCK, DEVOUR, PAY, SCAN, SELL
from holdfast.drill.overload.strikes import BoundMemory, SlowServer
from holdfast.drill.primary_crash import KillPostgres
from holdfast.drill.scenario import Drill, Expectation, Load, Role, Step

WITNESSES = Load(writers=2, readers=0, fresh_readers=1, long_writers=0, idle=10, rate_per_s=10)
"""Enough to see that nothing acknowledged is lost; the load is that of the crowds."""
OVERLOADED = Expectation(failover=None, stall_ms=10_000, worst_stall_ms=60_000)
ONE_CORE = (("max_parallel_workers_per_gather", "0"),)
"""What a server of one core is set to."""

CRITICAL: Final = {"application_names": ["pay"]}
AT_ONCE = 3
"""Statements that one core bears without queueing for long."""
YIELD_MAX_MS = 1000
"""On one core whoever else is in the database makes a payment take twice as long."""
CRITICAL_FIRST: Final = {
    "statements_max": AT_ONCE,
    "classes": {
        "critical": {**CRITICAL, "share": 100},
        "normal": {"share": 5, "most_percent": 30, "yield_max_ms": YIELD_MAX_MS},
    },
}
"""Critical clients go in before nearly everybody else, and find places that nobody else may have."""


def overload(name: str, title: str, proves: str, scenario: str, trouble: Trouble) -> Drill:
    """A drill that compares."""
    return Drill(
        name,
        title,
        proves,
        steps=(Step(Compare(trouble)),),
        expect=OVERLOADED,
        load=WITNESSES,
        parameters=ONE_CORE,
        pooling="transaction",
        watch_s=0.0,
        scenarios=(scenario,),
    )


def one_at_a_time(*names: str) -> dict[str, object]:
    """What these clients ask for is background work, and done one statement at a time."""
    background = {"application_names": [*names], "statements_max": 1, "yield_max_ms": YIELD_MAX_MS}
    return {"classes": {"critical": CRITICAL, "background": background}}


OVERLOAD = (
    overload(
        "slow-query",
        "A query without an index comes a hundred times a second",
        "reports that nobody bounded take what is left, and not what the business lives by",
        "B2",
        Trouble(
            "a query without an index, 100 times a second",
            (Crowd("reports", SCAN, clients=100, rate_per_s=100),),
            one_at_a_time("reports"),
        ),
    ),
    overload(
        "noisy-neighbour",
        "Analysts ask for everything, over and over, beside the transactions",
        "who takes seconds waits for his like, and not everybody for him",
        "B7",
        Trouble(
            "analyses of seconds, from 12 clients without a pause",
            (Crowd("analysts", ANALYSE, clients=12),),
            one_at_a_time("analysts"),
        ),
    ),
    overload(
        "traffic-spike",
        "Ten times the usual traffic comes within a second",
        "the crowd waits in front of the database, and critical clients go past it",
        "B8",
        Trouble(
            "ten times the usual traffic, from one second to the next and for a minute",
            (Crowd("visitors", PAY, clients=300, capacities=3.0, patience_s=120.0),),
            CRITICAL_FIRST,
            lasts_s=60.0,
        ),
    ),
    overload(
        "connection-storm",
        "Five thousand clients connect within five seconds",
        "clients share few server connections, and who is there already does not notice who comes",
        "B6",
        Trouble(
            "5,000 new connections in 5 seconds",
            (
                Crowd("newcomers", "", clients=5000, rate_per_s=1000, newcomers=True),
                Crowd("pay", "", clients=10, rate_per_s=1, newcomers=True),
            ),
            {"classes": {"critical": CRITICAL, "normal": {"statements_max": 1}}},
            past_the_proxy=True,
        ),
    ),
    overload(
        "retry-storm",
        "Clients without patience ask again as soon as they have given up",
        "who asks again and again stays in front of the database, and critical clients go past him",
        "B9",
        Trouble(
            "60 clients that give up after 0.3 s and ask again at once",
            (Crowd("visitors", BROWSE, clients=60, patience_s=0.3),),
            one_at_a_time("visitors"),
        ),
    ),
    overload(
        "deadlock",
        "Two dozen clients lock the rows that everybody wants, in any order",
        "who would lock each other out goes one after the other",
        "B3",
        Trouble(
            "24 clients that lock two of ten rows in any order",
            (Crowd("stocktaking", COUNT_STOCK, clients=24),),
            one_at_a_time("stocktaking"),
            payment=SELL,
        ),
    ),
    overload(
        "slow-start",
        "The primary is lost, and the new one is slow for its first seconds",
        "a backlog is worked off in front of the database, the most important first",
        "B10",
        Trouble(
            "kill -9 of the primary's PostgreSQL, and a new one that is slow for 6 s",
            (Crowd("visitors", PAY, clients=300, capacities=0.65),),
            CRITICAL_FIRST,
            strikes=(SlowServer(6.0), KillPostgres(Role.LEADER)),
            failovers_max=1,
        ),
    ),
    overload(
        "promotion-under-load",
        "The primary is lost at the peak of its load",
        "the new primary gets its load back in steps, and does not follow the old one",
        "A10",
        Trouble(
            "kill -9 of the primary's PostgreSQL at the peak of its load",
            (Crowd("visitors", PAY, clients=300, capacities=0.65),),
            CRITICAL_FIRST,
            strikes=(KillPostgres(Role.LEADER),),
            failovers_max=1,
            is_peak=True,
        ),
    ),
    overload(
        "statement-of-death",
        "One statement takes all memory, and its client sends it again and again",
        "what killed a primary does not get a second one",
        "A7",
        Trouble(
            "a statement that takes all memory, sent again as soon as it failed",
            (Crowd("batch", DEVOUR, clients=1),),
            {"quarantine": "refused", "classes": {"critical": CRITICAL}},
            strikes=(BoundMemory(200),),
            failovers_max=1,
        ),
    ),
    REPLICA_LAG,
)
