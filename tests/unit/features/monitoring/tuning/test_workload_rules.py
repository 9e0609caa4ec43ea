"""Detection of sessions that exceed the limits of their traffic class."""

from dataclasses import replace

import pytest

from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.model.client_sessions import ActiveSession, StatementId
from holdfast.features.monitoring.workload.rules import LimitViolation, find_violations

GRACE_MS = 3000
POLICY = DEFAULT_POLICY.with_changes(
    {
        "classes": {
            "reports": {"users": ["bi"], "statement_timeout_ms": 1000, "max_blocking_ms": 500},
            "web": {"users": ["shop"], "idle_in_transaction_timeout_ms": 1000, "max_blocking_ms": 5000},
            "etl": {"users": ["etl"], "max_cpu_ms": 2000, "max_temp_mib": 1},
        }
    }
)
SCAN = ActiveSession(
    (1, "then", "now"),
    "bi",
    "shop",
    "tool",
    "10.0.0.1",
    is_active=True,
    elapsed_ms=1001,
    has_written=False,
    is_waiting_for_standbys=False,
    query="select 1",
)
IDLE = replace(SCAN, id=(2, "then", "now"), user="shop", is_active=False)


def violations(*sessions: ActiveSession, cancelled_ms: dict[StatementId, int] | None = None) -> list[LimitViolation]:
    return list(find_violations(sessions, POLICY.get_traffic_classes(), cancelled_ms or {}, GRACE_MS))


def summarize(*sessions: ActiveSession) -> list[tuple[int, str, bool]]:
    return [
        (violation.session.id[0], violation.rule, violation.should_terminate) for violation in violations(*sessions)
    ]


def test_long_statement_is_cancelled_and_idle_transaction_is_terminated() -> None:
    assert summarize(SCAN, IDLE) == [(1, "limit.statement", False), (2, "limit.idle", True)]
    assert summarize(replace(SCAN, elapsed_ms=1000), replace(IDLE, elapsed_ms=1000)) == []


def test_cpu_and_temp_limits_apply_regardless_of_duration() -> None:
    etl = replace(SCAN, user="etl", elapsed_ms=86_400_000, cpu_ms=2000, temp_bytes=1 << 20)
    assert summarize(etl, replace(IDLE, user="etl", cpu_ms=2000)) == []
    (violation,) = violations(replace(etl, cpu_ms=2001))
    assert (violation.rule, violation.should_terminate) == ("limit.cpu", False)
    assert violation.measurements == {"elapsed_ms": 86_400_000, "limit_ms": 2000, "cpu_ms": 2001}
    full = replace(etl, elapsed_ms=7, temp_bytes=(1 << 20) + 1)
    (violation,) = violations(full)
    assert (violation.rule, violation.should_terminate) == ("limit.temp", False)
    assert violation.measurements == {"elapsed_ms": 7, "limit_bytes": 1 << 20, "temp_bytes": (1 << 20) + 1}
    assert summarize(replace(full, is_active=False)) == [(1, "limit.temp", True)]


@pytest.mark.parametrize("session", [replace(SCAN, user="shop"), replace(SCAN, user="other"), replace(IDLE, user="bi")])
def test_limits_of_other_classes_do_not_apply(session: ActiveSession) -> None:
    assert summarize(replace(session, elapsed_ms=86_400_000)) == []


def test_writer_is_terminated_instead_of_cancelled() -> None:
    """Cancelling a commit that waits for standbys would acknowledge it without replication."""
    assert summarize(replace(SCAN, has_written=True)) == [(1, "limit.statement", True)]
    assert summarize(replace(SCAN, has_written=True, is_waiting_for_standbys=True)) == []


def test_session_that_ignores_cancel_is_terminated() -> None:
    assert violations(SCAN, cancelled_ms={SCAN.id: GRACE_MS}) == []
    (violation,) = violations(SCAN, cancelled_ms={SCAN.id: GRACE_MS + 1})
    assert (violation.rule, violation.should_terminate, violation.measurements["elapsed_ms"]) == (
        "limit.cancel-ignored",
        True,
        GRACE_MS + 1,
    )
    assert summarize(replace(SCAN, id=(1, "then", "later"))) == [(1, "limit.statement", False)]


def test_only_root_blocker_is_stopped() -> None:
    holder = replace(SCAN, elapsed_ms=600)
    first = replace(SCAN, id=(3, "then", "now"), user="shop", elapsed_ms=600, blocked_by=(1,), blocked_ms=501)
    second = replace(first, id=(4, "then", "now"), blocked_by=(3,), blocked_ms=100)
    (violation,) = violations(holder, first, second)
    assert (violation.session, violation.rule, violation.measurements["elapsed_ms"], violation.blocked_count) == (
        holder,
        "limit.blocking",
        501,
        2,
    )
    assert violation.longest_blocked == (first, second)
    late = [replace(second, id=(n, "then", "now"), blocked_ms=n) for n in range(5, 10)]
    (violation,) = violations(holder, *late, first)
    assert (violation.blocked_count, [s.id[0] for s in violation.longest_blocked]) == (6, [3, 9, 8]), (
        "longest waiters come first"
    )
    assert summarize(holder, replace(first, blocked_ms=500), second) == []
    tolerated = replace(holder, user="shop")
    assert summarize(tolerated, first, second) == []


def test_blocking_prepared_transaction_causes_no_violation() -> None:
    assert summarize(replace(SCAN, user="shop", blocked_by=(0,), blocked_ms=86_400_000)) == []
