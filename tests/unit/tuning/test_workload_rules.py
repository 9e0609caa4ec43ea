"""What lasts longer than its class allows, and how it is stopped."""

from __future__ import annotations

from dataclasses import replace

import pytest

from holdfast.config.policy import DEFAULT_POLICY
from holdfast.tuning.workload.rules import LimitViolation, find_violations
from holdfast.tuning.workload.types import ActiveSession, StatementId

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
    (1, "then", "now"), "bi", "shop", "tool", "10.0.0.1", is_active=True, elapsed_ms=1001, has_written=False,
    is_waiting_for_standbys=False, query="select 1",
)  # fmt: skip
STANDING = replace(SCAN, id=(2, "then", "now"), user="shop", is_active=False)


def stopped(*sessions: ActiveSession, cancelled_ms: dict[StatementId, int] | None = None) -> list[LimitViolation]:
    return list(find_violations(sessions, POLICY.get_traffic_classes(), cancelled_ms or {}, GRACE_MS))


def told(*sessions: ActiveSession) -> list[tuple[int, str, bool]]:
    return [(found.session.id[0], found.rule, found.should_terminate) for found in stopped(*sessions)]


def test_a_long_statement_is_cancelled_and_who_stands_still_for_long_is_ended() -> None:
    assert told(SCAN, STANDING) == [(1, "limit.statement", False), (2, "limit.idle", True)]
    assert told(replace(SCAN, elapsed_ms=1000), replace(STANDING, elapsed_ms=1000)) == []


def test_who_uses_too_much_is_stopped_however_short_or_long_that_took() -> None:
    etl = replace(SCAN, user="etl", elapsed_ms=86_400_000, cpu_ms=2000, temp_bytes=1 << 20)
    assert told(etl, replace(STANDING, user="etl", cpu_ms=2000)) == []
    (found,) = stopped(replace(etl, cpu_ms=2001))
    assert (found.rule, found.should_terminate) == ("limit.cpu", False)
    assert found.measurements == {"elapsed_ms": 86_400_000, "limit_ms": 2000, "cpu_ms": 2001}
    full = replace(etl, elapsed_ms=7, temp_bytes=(1 << 20) + 1)
    (found,) = stopped(full)
    assert (found.rule, found.should_terminate) == ("limit.temp", False)
    assert found.measurements == {"elapsed_ms": 7, "limit_bytes": 1 << 20, "temp_bytes": (1 << 20) + 1}
    assert told(replace(full, is_active=False)) == [(1, "limit.temp", True)]


@pytest.mark.parametrize(
    "session", [replace(SCAN, user="shop"), replace(SCAN, user="anybody"), replace(STANDING, user="bi")]
)
def test_each_class_has_limits_of_its_own(session: ActiveSession) -> None:
    assert told(replace(session, elapsed_ms=86_400_000)) == []


def test_who_has_written_is_never_cancelled_for_a_cancelled_commit_is_acknowledged() -> None:
    assert told(replace(SCAN, has_written=True)) == [(1, "limit.statement", True)]
    assert told(replace(SCAN, has_written=True, is_waiting_for_standbys=True)) == []


def test_a_statement_that_goes_on_although_cancelled_costs_its_session() -> None:
    assert stopped(SCAN, cancelled_ms={SCAN.id: GRACE_MS}) == []
    (found,) = stopped(SCAN, cancelled_ms={SCAN.id: GRACE_MS + 1})
    assert (found.rule, found.should_terminate, found.measurements["elapsed_ms"]) == (
        "limit.cancel-ignored",
        True,
        GRACE_MS + 1,
    )
    assert told(replace(SCAN, id=(1, "then", "later"))) == [(1, "limit.statement", False)]


def test_who_is_at_the_head_of_a_queue_is_stopped_and_not_those_in_it() -> None:
    holder = replace(SCAN, elapsed_ms=600)
    first = replace(SCAN, id=(3, "then", "now"), user="shop", elapsed_ms=600, blocked_by=(1,), blocked_ms=501)
    second = replace(first, id=(4, "then", "now"), blocked_by=(3,), blocked_ms=100)
    (found,) = stopped(holder, first, second)
    assert (found.session, found.rule, found.measurements["elapsed_ms"], found.blocked_count) == (
        holder,
        "limit.blocking",
        501,
        2,
    )
    assert found.longest_blocked == (first, second)
    late = [replace(second, id=(n, "then", "now"), blocked_ms=n) for n in range(5, 10)]
    (found,) = stopped(holder, *late, first)
    assert (found.blocked_count, [s.id[0] for s in found.longest_blocked]) == (6, [3, 9, 8]), "who has waited longest"
    assert told(holder, replace(first, blocked_ms=500), second) == []
    patient = replace(holder, user="shop")
    assert told(patient, first, second) == []


def test_a_prepared_transaction_that_holds_locks_has_no_session() -> None:
    assert told(replace(SCAN, user="shop", blocked_by=(0,), blocked_ms=86_400_000)) == []
