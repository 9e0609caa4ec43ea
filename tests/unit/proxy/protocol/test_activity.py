"""The budget of catalog checks, and the record of a session's unverified statements."""

import pytest

from holdfast.core.pgwire import messages as m
from holdfast.proxy.protocol.activity import CatalogCheckSchedule, UnverifiedStatements
from holdfast.proxy.protocol.stateful_objects import Hazards, StateChangeRisk

SQL = b"select a"


def execute(schedule: CatalogCheckSchedule, count: int = 1, sql: bytes = SQL) -> UnverifiedStatements:
    """Return the last of ``count`` transactions."""
    transactions = [UnverifiedStatements(schedule) for _ in range(count)]
    for statements in transactions:
        statements.add(sql)
    return transactions[-1]


def make_schedule(checks: int = 1) -> CatalogCheckSchedule:
    """Return a schedule that has had some checks at 100 s, and whose periodic check is due at 160 s."""
    schedule = CatalogCheckSchedule(60)
    for _ in range(checks):
        schedule.charge(100)
    return schedule


@pytest.mark.parametrize(
    ("checks", "executions", "now_s", "is_due"),
    [
        *[(1, 50, 100, True), (1, 51, 100, False), (1, 300, 159.9, False), (1, 300, 160, True)],
        *[(199, 1, 100, True), (201, 1, 100, False), (300, 1, 100.04, False), (300, 1, 100.05, True)],
    ],
)
def test_check_follows_an_infrequent_statement_within_the_budget_and_any_after_the_interval(
    checks: int, executions: int, now_s: float, is_due: bool
) -> None:
    statements = execute(make_schedule(checks), executions)
    assert (statements.is_check_due(now_s), statements.try_discard(now_s)) == (is_due, not is_due)
    assert statements.texts == [SQL] * is_due


@pytest.mark.parametrize(
    ("checks", "executions", "query", "now_s", "must_precede"),
    [
        *[(1, 1, b"", 219.9, False), (1, 1, b"", 220, True), (1, 49, SQL, 100, True), (1, 50, SQL, 100, False)],
        *[(300, 1, SQL, 105.04, False), (300, 1, SQL, 105.05, True)],
    ],
)
def test_write_waits_for_an_overdue_check_or_one_from_the_first_half_of_the_budget(
    checks: int, executions: int, query: bytes, now_s: float, must_precede: bool
) -> None:
    schedule = make_schedule(checks)
    execute(schedule, executions)
    assert schedule.must_precede_write(now_s, query) == must_precede


@pytest.mark.parametrize(("now_s", "is_frequent"), [(119.9, True), (120, False)])
def test_counts_halve_every_twenty_seconds(now_s: float, is_frequent: bool) -> None:
    schedule = make_schedule()
    execute(schedule, 99)
    schedule.charge(now_s)
    schedule.forget_infrequent(dict(schedule.samples))
    assert (list(schedule.samples.values()), schedule.due_s) == ([SQL] * is_frequent, 160)


def test_periodic_check_covers_frequent_and_postponed_statements() -> None:
    schedule = make_schedule(300)
    execute(schedule, 50)
    assert schedule.samples == {}
    execute(schedule)
    checked = dict(schedule.samples)
    statements = execute(schedule, sql=b"table b")
    assert statements.try_discard(100)
    assert (statements.is_infrequent, schedule.last_skipped_s) == (False, 100)
    schedule.forget_infrequent(checked)
    assert list(schedule.samples.values()) == [SQL, b"table b"]
    schedule.forget_infrequent(dict(schedule.samples))
    assert list(schedule.samples.values()) == [SQL]


@pytest.mark.parametrize(
    ("sql", "is_discarded"),
    [(SQL, True), (b"select risky()", False), (b"PG_SETTINGS", False), (b"table pg_settings", False)],
)
def test_frequent_statement_that_may_change_state_is_always_reviewed(sql: bytes, is_discarded: bool) -> None:
    schedule = make_schedule()
    schedule.hazards = Hazards({b"risky(": StateChangeRisk.LIKELY})
    schedule.has_hazards = True
    assert execute(schedule, 60, sql).try_discard(100) == is_discarded


@pytest.mark.parametrize(("size_bytes", "is_summarized"), [(16_383, False), (16_384, True)])
def test_texts_of_a_long_transaction_are_summarized(size_bytes: int, is_summarized: bool) -> None:
    statements, first = UnverifiedStatements(make_schedule()), b"select setseed(0)".ljust(size_bytes)
    for _ in range(2):
        statements.skipped = m.query("begin")
        for sql in (first, SQL):
            statements.add(sql)
        assert statements.list_all_texts() == (None if is_summarized else [b"begin", first, SQL])
        assert (statements.needs_review, statements.summarize().risk) == (is_summarized, StateChangeRisk.OPAQUE)
        statements.clear()
        assert (statements.list_all_texts(), statements.needs_review, statements.is_infrequent) == ([b""], False, False)
