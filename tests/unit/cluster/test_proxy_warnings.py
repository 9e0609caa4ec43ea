"""The findings about a proxy's restrictions: each has its code, its severity and its figures."""

from typing import Any, cast

import pytest

from holdfast.cluster.proxy_warnings import describe_restrictions
from holdfast.core.model.findings import Finding, Severity
from tests.support.procedures.cluster import PROXY_STATUS

WARNING, NOTICE = Severity.WARNING, Severity.NOTICE
BREAKER = {"node": "n2", "since_ms": 2_500_000, "failures": 7}
STANDBY = {"node": "n2", "replay_lsn": "0/1", "eligible": False, "exclusions": 1, "lag_ms": 2_500_000}
POOL = {"user": "app", "database": "shop", "class": "web", "open": 9, "waiting": 0, "use_percent": 95}
POOL |= {"nearly_full": True, "capped_by_server": False}
LIMIT = {
    "class": "web",
    "query": "q1",
    "rule": "throttle.expensive",
    "cost_ms": 80,
    "limit": 6,
    "running": 1,
    "waiting": 2,
}
ADMISSION = {"ramp": None, "limit": None, "waiting": 3, "recent_waiting": 0, "recent_rejected": 0}
QUARANTINED = {"id": "q9", "state": "limited", "in_flight": 1, "waiting": 2, "refused": 5}
RAMP = {"held": False, "percent": 40, "limit": 8, "baseline": 20, "epoch": 2}


def standby(**changes: Any) -> dict[str, Any]:
    return {"reads": {"standbys": [STANDBY | changes]}}


def pool(**changes: Any) -> dict[str, Any]:
    return {"pools": {"write": [POOL | changes]}}


def limit(mode: str = "on", **changes: Any) -> dict[str, Any]:
    return {"throttling": {"mode": mode, "cpus": 4, "limits": [LIMIT | changes]}}


def admission(**changes: Any) -> dict[str, Any]:
    return {"admission": {"write": ADMISSION | changes}}


def describe(changes: dict[str, Any]) -> tuple[Finding, ...]:
    return describe_restrictions(cast(Any, PROXY_STATUS | changes), {"q1": "SELECT 1"})


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"breakers": [BREAKER | {"since_ms": None}]},
        standby(replay_lsn=None),
        standby(eligible=True),
        standby(exclusions=0),
        pool(nearly_full=False),
        admission(limit=5),
    ],
)
def test_proxy_without_an_active_restriction_has_no_finding(changes: dict[str, Any]) -> None:
    assert describe(changes) == ()


@pytest.mark.parametrize(
    ("changes", "code", "severity", "present", "absent"),
    [
        ({"findings": [Finding("x", Severity.ALARM, "").to_dict()]}, "x", Severity.ERROR, (), ()),
        ({"findings": [Finding("x", WARNING, "").to_dict()]}, "x", WARNING, (), ()),
        ({"login_storm_waiters": 70}, "login_storm", WARNING, ("70",), ()),
        ({"breakers": [BREAKER]}, "circuit_open", WARNING, ("n2", "2500.0 s", "7"), ()),
        ({"quarantine": [QUARANTINED]}, "crashing_query", WARNING, ("q9", "5 refused"), ()),
        (standby(), "reads_excluded", NOTICE, ("n2", "2500.0 s"), ()),
        (standby(lag_ms=None), "reads_excluded", NOTICE, ("n2",), ()),
        (pool(), "pool_exhausted", WARNING, ("app", "shop", "95 %", "default_pool_size"), ("0 sessions",)),
        (pool(waiting=2, capped_by_server=True), "pool_exhausted", WARNING, ("2 sessions", "max_connections"), ()),
        (limit(), "expensive_query", WARNING, ("q1", "4 of 4 CPUs", "80 ms", "SELECT 1", "limits it"), ("read-only",)),
        (
            limit(query=None, rule="deadlocks", port="read"),
            "expensive_query",
            WARNING,
            ("6 at", "read-only"),
            ("None",),
        ),
        (limit("observe"), "expensive_query", WARNING, ("WOULD",), ("limits it",)),
        (admission(recent_waiting=1), "admission_limited", NOTICE, ("class limits", "3 waiting"), ("refused",)),
        (admission(recent_rejected=4, limit=5), "admission_limited", WARNING, ("4 refused", "most 5"), ("waiting",)),
        (admission(ramp=RAMP), "admission_limited", NOTICE, ("40 %", "3 waiting"), ("HELD",)),
        (admission(ramp=RAMP | {"held": True}), "admission_limited", NOTICE, ("HELD",), ()),
    ],
)
def test_restriction_is_one_finding(
    changes: dict[str, Any], code: str, severity: Severity, present: tuple[str, ...], absent: tuple[str, ...]
) -> None:
    (finding,) = describe(changes)
    assert (finding.code, finding.severity) == (code, severity)
    assert [fact for fact in (*present, *absent) if fact in f"{finding.message} {finding.hint} {finding.action}"] == [
        *present
    ]
