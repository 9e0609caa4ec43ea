"""The retries of a migration's transactions, and the times after which they give way."""

import asyncio
import contextlib
from functools import partial
from unittest import mock

import psycopg
import pytest
from psycopg import errors

from holdfast.features.migrate.session import ConflictError, MigrationSession, describe_error, is_connection_lost
from holdfast.features.migrate.statements import split_script
from holdfast.features.migrate.types import MigrationError, WaitError
from tests.support.features.migrate.scripted import PROBE, ScriptedDatabase, after, database, in_turn
from tests.support.postgres.scripted import Rows
from tests.support.procedures.interruption import lasting, refused, simulated

__all__ = ["database"]

WAITS = "pg_blocking_pids"


async def run(session: MigrationSession, sql: str = "DROP TABLE t") -> None:
    (statement,) = split_script(sql)
    await session.transaction(partial(session.run_statement, statement), begin="BEGIN")


@pytest.mark.parametrize(
    ("error", "is_lost"),
    [
        (psycopg.OperationalError(), True),
        (errors.AdminShutdown(), True),
        (errors.ConnectionFailure(), True),
        (psycopg.ProgrammingError(), False),
        (errors.QueryCanceled(), False),
    ],
)
def test_only_errors_of_a_failover_count_as_a_lost_connection(error: psycopg.Error, is_lost: bool) -> None:
    assert is_connection_lost(error) is is_lost


@pytest.mark.parametrize(
    "conflict", [errors.LockNotAvailable(), errors.DeadlockDetected(), errors.SerializationFailure(), ConflictError()]
)
@simulated
async def test_conflict_is_retried_with_pauses_that_double_up_to_a_second(
    database: ScriptedDatabase, conflict: Exception
) -> None:
    session = await database.open_session()
    database.answers["DROP"] = in_turn(*[conflict] * 6, [])
    with lasting(0.1 + 0.2 + 0.4 + 0.8 + 1 + 1, 0.001):
        await run(session)
    assert (database.committed.count("DROP TABLE t"), session.conflict_count, session.request_count) == (1, 6, 7)
    assert len(database.messages) == isinstance(conflict, ConflictError)
    await run(session)
    assert session.conflict_count == 0


@pytest.mark.parametrize(("lock_wait_s", "duration_s", "attempts"), [(0, 0.1, 2), (3, 3.5, 7)])
@simulated
async def test_attempts_end_after_the_lock_wait_but_not_before_the_second(
    database: ScriptedDatabase, lock_wait_s: int, duration_s: float, attempts: int
) -> None:
    session = await database.open_session(lock_wait_s=lock_wait_s)
    database.answers["DROP"] = errors.LockNotAvailable("busy")
    with lasting(duration_s, 0.001), refused("busy", error=WaitError):
        await run(session)
    assert database.count("DROP") == database.count("ROLLBACK") == attempts


@pytest.mark.parametrize("sql", ["DROP TABLE t", "CALL t()"])
@pytest.mark.parametrize("error", [errors.QueryCanceled, MigrationError, errors.AdminShutdown])
@simulated
async def test_other_error_is_not_retried(database: ScriptedDatabase, error: type[Exception], sql: str) -> None:
    session = await database.open_session()
    database.answers[sql] = error()
    with pytest.raises(error):
        await run(session, sql)
    assert (database.count(sql), database.count("ROLLBACK")) == (1, error is not errors.AdminShutdown)


@pytest.mark.parametrize(
    ("row", "facts", "has_vacuum_lock"),
    [
        ((42, "t", 9, True, False, "report"), ("lock on t", "42 (report)"), False),
        ((None, None, 0, False, False, ""), ("a lock", "prepared"), False),
        ((42, "t", 0, False, True, ""), ("42",), True),
    ],
)
@simulated
async def test_holder_is_named_once_and_autovacuum_is_given_the_time_to_yield(
    database: ScriptedDatabase, row: tuple[object, ...], facts: tuple[str, ...], has_vacuum_lock: bool
) -> None:
    session = await database.open_session(lock_wait_s=1)
    database.answers |= {"DROP": after(0.05, errors.LockNotAvailable()), WAITS: [row], "deadlock_timeout": [(2000,)]}
    with refused(*facts, error=WaitError):
        await run(session)
    assert len(database.messages) == 1
    assert bool(database.count("lock_timeout = 2000; LOCK ONLY t IN SHARE UPDATE EXCLUSIVE")) is has_vacuum_lock
    assert not database.count("pg_cancel_backend")


@pytest.mark.parametrize(
    ("sql", "relation", "waited_s", "blocks_others", "yields"),
    [
        ("CALL p()", "t", 0.05, True, False),
        ("CALL p()", "t", 0.051, True, True),
        ("CALL p()", "t", 600, False, False),
        ("CALL p()", "t", 601, False, True),
        ("CALL p()", None, 0.52, True, False),  # for a row, half of the transaction's age
        ("CALL p()", None, 0.56, True, True),
        ("DROP TABLE t", "t", 601, True, False),  # it has a lock timeout
    ],
)
@simulated
async def test_code_is_cancelled_and_repeated_if_its_wait_delays_clients(
    database: ScriptedDatabase, sql: str, relation: str | None, waited_s: float, blocks_others: bool, yields: bool
) -> None:
    session = await database.open_session()
    loop = asyncio.get_running_loop()

    def list_waits(_: object) -> Rows:
        return [(42, relation, waited_s, blocks_others, False, "")] if 1.06 < loop.time() < 1.1 else []

    database.answers |= {sql: in_turn(after(1.1, errors.QueryCanceled() if yields else []), []), WAITS: list_waits}
    await run(session, sql)
    assert (database.count("pg_cancel_backend"), database.count(sql)) == (yields, 1 + yields)
    assert database.statements[database.statements.index(sql) - 1].endswith("= 0" if "CALL" in sql else "= 50")


@pytest.mark.parametrize(
    ("commit_s", "duration_s", "keepalives"), [(0.49, 0.49, 0), (0.51, 0.51, 1), (3.4, 3.4, 3), (3.6, 3.5, 3)]
)
@simulated
async def test_slow_standbys_are_reported_and_awaited_for_the_lock_wait(
    database: ScriptedDatabase, commit_s: float, duration_s: float, keepalives: int
) -> None:
    session = await database.open_session(lock_wait_s=2.5)
    database.answers[PROBE] = after(commit_s)
    is_given_up = duration_s < commit_s
    with lasting(commit_s, 0.001), pytest.raises(WaitError) if is_given_up else contextlib.nullcontext():
        await session.confirm_commit()
    assert (database.count("SHOW"), len(database.messages)) == (keepalives, keepalives > 0)
    assert (session.is_open, session.request_count) == (not is_given_up, 1)


@pytest.mark.parametrize(("detail", "text"), [(None, "line 2: failed"), ("A\n row.", "line 2: failed (A row)")])
def test_error_is_described_with_its_line_and_its_detail(detail: str | None, text: str) -> None:
    error = psycopg.Error("failed")
    error.add_note("line 2")
    with mock.patch.object(errors.Diagnostic, "message_detail", detail):
        assert describe_error(error) == text
