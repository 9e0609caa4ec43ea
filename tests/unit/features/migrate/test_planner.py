"""The planner's choice between a refusal, a warning and early locks, on a scripted copy."""

import contextlib
from collections.abc import Awaitable, Callable
from unittest import mock

import pytest
from psycopg import errors

from holdfast.features.migrate import planner as planner_module
from holdfast.features.migrate.forms import Effect, PlannedTransaction
from holdfast.features.migrate.planner import Planner
from holdfast.features.migrate.statements import Statement, read_transactions
from holdfast.features.migrate.types import BlockingError, Method, MigrationRefusedError
from tests.support.features.migrate.scripted import ScriptedDatabase, database
from tests.support.postgres.scripted import Rows
from tests.support.procedures.interruption import refused, simulated

__all__ = ["database"]

MB = 2**20
BATCH = "-- holdfast: batch\n"


async def plan(
    database: ScriptedDatabase, script: str, size_bytes: int = 2 * MB, dumps: tuple[str, str] = ("", "")
) -> PlannedTransaction:
    """Plan a transaction. A statement reads table big if it names it, and locks it unless it is a query."""
    lock = (1, "ACCESS EXCLUSIVE")

    async def observe(_: object, statement: Statement, large: set[int], run: Callable[[], Awaitable[None]]) -> Effect:
        await run()
        scanned = frozenset(large if "big" in statement.text else ())
        return Effect(statement, scanned, locks=() if statement.runs_code else (lock,))

    database.answers = {
        "current_setting('search_path')": [("",) * 6],
        "relname, relkind FROM": [(1, "public", "big", "r")],
        "OVER (PARTITION BY root)": [("public", "big", size_bytes, size_bytes)],
        "regexp_replace(left(mode": [lock],
        "::pg_catalog.regclass::pg_catalog.oid": [(1,)],
        "SELECT nspname, relname FROM": [("public", "big")],
        "array_agg(attname": [("key", ["id"])],
        **database.answers,
    }
    scratch = mock.Mock(clone=contextlib.nullcontext, dump=mock.AsyncMock(side_effect=dumps))
    planner = Planner(mock.Mock(), await database.open_session(), scratch, "")
    await planner.start([])
    with mock.patch.object(planner_module, "observe", observe):
        return await planner.plan(*read_transactions(script))


@pytest.mark.parametrize(
    ("script", "size_bytes", "has_warning"),
    [
        ("CLUSTER big", MB, False),
        ("CLUSTER big", MB + 1, True),
        ("CLUSTER big", 8 * MB, True),
        ("-- holdfast: direct\nCLUSTER big", 9 * MB, True),
        ("CREATE INDEX CONCURRENTLY ON big (a)", 9 * MB, False),
        ("UPDATE big SET a = 1", 9 * MB, True),
        ("UPDATE small SET a = 1", 9 * MB, False),
        (f"{BATCH}UPDATE big SET a = 1", 9 * MB, False),
    ],
)
@simulated
async def test_reading_a_large_table_as_written_has_a_warning_if_clients_wait(
    database: ScriptedDatabase, script: str, size_bytes: int, has_warning: bool
) -> None:
    warning = (await plan(database, script, size_bytes)).warning
    assert (bool(warning), "public.big" in warning) == (has_warning, has_warning)


@pytest.mark.parametrize(
    ("script", "facts"),
    [("CLUSTER big", "8.0 MB.*lock, put"), ("BEGIN; LOCK t;\nCLUSTER big; END", "line 2.*big \\(8.0.*split.*line 2")],
)
@simulated
async def test_lock_on_more_than_eight_megabytes_is_refused(
    database: ScriptedDatabase, script: str, facts: str
) -> None:
    with pytest.raises(BlockingError, match=facts):
        await plan(database, script, 8 * MB + 1)


@pytest.mark.parametrize(
    ("statement", "locks_early"),
    [("INSERT INTO t VALUES (1)", True), ("INSERT INTO t SELECT generate_series(1, 9)", False), ("SELECT 1", False)],
)
@simulated
async def test_locks_are_taken_first_only_before_a_short_insertion(
    database: ScriptedDatabase, statement: str, locks_early: bool
) -> None:
    assert len((await plan(database, f"BEGIN; {statement}; DROP TABLE t; END")).locks) == locks_early


@pytest.mark.parametrize(
    ("sql", "error", "is_refused"),
    [
        ("CALL p()", errors.NoDataFound(), False),
        ("CALL p()", errors.UndefinedTable(), True),
        ("COMMENT ON TABLE t IS ''", errors.InvalidParameterValue(), True),
        ("COMMENT ON TABLE t IS ''", errors.InsufficientPrivilege(), False),
        ("CREATE ROLE r", errors.DuplicateObject(), False),
    ],
)
@simulated
async def test_failure_on_the_copy_refuses_the_file_unless_the_copy_may_be_its_cause(
    database: ScriptedDatabase, sql: str, error: Exception, is_refused: bool
) -> None:
    database.answers[sql] = error
    with refused("line 1", "--direct", error=MigrationRefusedError) if is_refused else contextlib.nullcontext():
        await plan(database, sql)
    setup = f"SET statement_timeout = {20_000 if 'CALL' in sql else 0}; SAVEPOINT holdfast"
    assert database.statements[database.statements.index(sql) - 1] == setup


@pytest.mark.parametrize(
    ("sql", "is_run"),
    [("SET ROLE r", False), ("SET TRANSACTION READ ONLY", False), ("SET search_path = s", True), ("SAVEPOINT s", True)],
)
@simulated
async def test_roles_and_modes_are_not_set_on_the_copy(database: ScriptedDatabase, sql: str, is_run: bool) -> None:
    await plan(database, f"BEGIN; {sql}; END")
    assert (sql in database.statements) is is_run


@pytest.mark.parametrize(
    ("sql", "answers", "fact"),
    [
        ("UPDATE big SET id = 1", {}, "primary key"),
        ("UPDATE big SET a = (a OR b) IS NULL", {}, "parser"),
        ("WITH w AS (SELECT) DELETE FROM big", {}, "WITH"),
        ("DELETE FROM big WHERE a IN (TABLE big)", {}, "later batches"),
        ("DELETE FROM big WHERE a IN (TABLE t)", {}, None),
        ("DELETE FROM big", {"row_security_active": [(True,)]}, "BYPASSRLS"),
        ("DELETE FROM big", {"row_security_active": [(True,)], "rolbypassrls": [(10,)]}, None),
    ],
)
@simulated
async def test_batches_that_could_differ_from_one_statement_are_refused(
    database: ScriptedDatabase, sql: str, answers: dict[str, Rows], fact: str | None
) -> None:
    database.answers |= answers
    with refused(fact, error=MigrationRefusedError) if fact else contextlib.nullcontext():
        await plan(database, BATCH + sql)


@pytest.fixture
def _derive_any_form(monkeypatch: pytest.MonkeyPatch) -> None:
    """Give each slow transaction a form whose trial succeeds."""
    monkeypatch.setattr(planner_module, "derive_form", lambda t, *_: PlannedTransaction(t, Method.PREBUILT))
    monkeypatch.setattr(planner_module, "check_database", mock.AsyncMock())
    monkeypatch.setattr(Planner, "_try", mock.AsyncMock())


@pytest.mark.usefixtures("_derive_any_form")
@pytest.mark.parametrize(
    ("online_dump", "difference"),
    [("-- a\nA\nB", None), ("-- b\n\nA\nB", None), ("-- a\nA", "`B`"), ("-- a\nA\nB\n  C", "`C`")],
)
@simulated
async def test_form_is_accepted_only_if_the_schema_differs_at_most_in_comments(
    database: ScriptedDatabase, online_dump: str, difference: str | None
) -> None:
    with refused(difference, error=BlockingError) if difference else contextlib.nullcontext():
        assert (await plan(database, "CLUSTER big", 9 * MB, ("-- a\nA\nB", online_dump))).is_online


@pytest.mark.usefixtures("_derive_any_form")
@pytest.mark.parametrize(
    ("script", "lock_count", "has_warning"),
    [
        ("CLUSTER big", 0, False),
        ("BEGIN; SET CONSTRAINTS ALL IMMEDIATE; CLUSTER big; END", 1, False),
        ("BEGIN; CLUSTER big; DELETE FROM big; END", 1, True),
        ("BEGIN; DELETE FROM t; CLUSTER big; END", 0, False),
    ],
)
@simulated
async def test_online_block_takes_its_locks_first_unless_a_write_precedes_the_slow_work(
    database: ScriptedDatabase, script: str, lock_count: int, has_warning: bool
) -> None:
    online = await plan(database, script)
    assert (online.is_online, len(online.locks), bool(online.warning)) == (True, lock_count, has_warning)
