"""Recognition of read-only transactions and of statements that need the primary."""

import pytest

from holdfast.core.sql.read_only_transactions import PrimaryNeed, begins_read_only, rate_statements


@pytest.mark.parametrize(
    ("sql", "expected"),
    [
        ("BEGIN READ ONLY", True),
        ("/* x */ begin work read\nonly; select 1", True),
        ("BEGIN ISOLATION LEVEL READ COMMITTED READ ONLY;", True),
        ("start transaction read only, isolation level repeatable read, not deferrable", True),
        ("BEGIN ISOLATION LEVEL SERIALIZABLE READ ONLY DEFERRABLE", False),
        ("begin read only, read write", False),
        ("begin -- read only", False),
        ("begin deferrable /* only */", False),
        ("begin; set transaction read only", False),
        ("select 1; begin read only", False),
    ],
)
def test_only_transactions_that_a_standby_can_run_are_recognized(sql: str, expected: bool) -> None:
    assert begins_read_only(sql.encode()) is expected


@pytest.mark.parametrize(
    ("sql", "expected"),
    [
        ("select pg_is_in_recovery(), f(x), last_value(x) over () from pg_stats", PrimaryNeed.NONE),
        ("select 'pg_advisory_lock(1)', lock, write /* pg_locks */", PrimaryNeed.NONE),
        ("show transaction_read_only", PrimaryNeed.NONE),
        ("set transaction isolation level repeatable read", PrimaryNeed.NONE),
        ("set transaction read /* */ write", PrimaryNeed.PREFERRED),
        ("SET transaction_read_only = 0", PrimaryNeed.PREFERRED),
        ("set transaction_isolation = 'SERIALIZABLE'", PrimaryNeed.PREFERRED),
        ("select set_config('transaction_read_only', 'off', true)", PrimaryNeed.NONE),
        ("set transaction snapshot '00000003-0000001B-1'", PrimaryNeed.PREFERRED),
        ("select 1; LISTEN a", PrimaryNeed.PREFERRED),
        ("select last_value from s", PrimaryNeed.PREFERRED),
        ('select pg_catalog."pg_try_advisory_xact_lock"(1)', PrimaryNeed.REQUIRED),
        ("do $$ begin perform PG_ADVISORY_LOCK(1); end $$", PrimaryNeed.REQUIRED),
        ("declare c cursor with /* */ hold for select 1", PrimaryNeed.REQUIRED),
        ("set transaction read write; select " + "1, " * 2000 + "1", PrimaryNeed.PREFERRED),
        ("select " + "1, " * 2000 + "* from pg_stat_activity", PrimaryNeed.REQUIRED),
    ],
    ids=lambda value: str(value)[:40],
)
def test_statement_is_rated_by_its_code(sql: str, expected: PrimaryNeed) -> None:
    assert rate_statements(sql.encode())[0] is expected
