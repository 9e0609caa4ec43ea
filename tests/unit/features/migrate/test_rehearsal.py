"""The measurements of a rehearsal, on a scripted copy."""

import contextlib
from collections.abc import AsyncIterator
from datetime import UTC, datetime
from pathlib import Path
from unittest import mock

import pytest
from psycopg import errors

from holdfast.core.model.errors import PostgresError
from holdfast.features.migrate.check import rehearsal
from holdfast.features.migrate.check.types import QueryChange, Rehearsal, RehearsedStatement
from holdfast.features.monitoring.statements.types import StatementStats
from holdfast.postgres.isolated_server import NO_CONNECTIONS_PATH
from tests.support.features.migrate.scripted import ScriptedDatabase, after, database, in_turn
from tests.support.postgres.scripted import Rows
from tests.support.procedures.interruption import refused, simulated

__all__ = ["database"]

RELATIONS = "c.relfilenode, i.indrelid"
LOCKS = "SELECT relation, mode"
BEFORE: Rows = [(1, "t", True, 11, None), (2, "t_i", False, 12, 1), (3, "u", True, 13, None), (4, "u_i", False, 14, 3)]
AFTER: Rows = [
    *((1, "t", True, 21, None), (2, "t_i", False, 22, 1), *BEFORE[2:], (5, "new", True, 25, None)),
    *((6, "new_i", False, 26, 5), (7, "a_i", False, 27, 3), (8, "partitioned_i", False, 0, 3)),
]


async def rehearse(database: ScriptedDatabase, *texts: str) -> tuple[Rehearsal, list[float]]:
    """Return the result, and the fractions that were shown as progress."""

    @contextlib.asynccontextmanager
    async def open_copy(*_: object) -> AsyncIterator[tuple[object, str, datetime]]:
        yield mock.Mock(connect=database.connect, build_dsn=lambda _: ""), "B1", datetime.fromtimestamp(12.5, UTC)

    query = StatementStats("", "shop", "app", "SELECT", (), 1, 1, 1, 1, 0, 0)
    request = rehearsal.RehearsalRequest(list(enumerate(texts, 1)), "shop", "app", [(query, "")])
    progress = mock.Mock()
    with mock.patch.multiple(rehearsal, open_restored_copy=open_copy, analyze_as_owners=mock.AsyncMock()):
        result = await rehearsal.rehearse(request, mock.Mock(), mock.Mock(), Path(), progress)
    return result, [call.args[1] for call in progress.call_args_list]


@pytest.mark.parametrize(
    ("text", "rewritten", "indexes"), [("CLUSTER t", {"t": 8192}, ("a_i", "t_i")), ("TRUNCATE t", {}, ())]
)
@simulated
async def test_statement_has_its_new_locks_and_files_and_the_duration_of_its_commit(
    database: ScriptedDatabase, text: str, rewritten: dict[str, int], indexes: tuple[str, ...]
) -> None:
    earlier = (3, "ExclusiveLock")
    locks = [earlier, (1, "ShareLock"), (1, "RowShareLock"), (2, "ShareLock"), (3, "AccessShareLock")]
    locks += [(4, "AccessExclusiveLock"), (5, "ShareLock"), (1, "SIReadLock")]
    database.answers |= {RELATIONS: in_turn(BEFORE, AFTER), LOCKS: in_turn([earlier], locks)}
    database.answers |= {"pg_table_size": [(8192,)], text: after(0.25), "COMMIT": after(0.5)}
    result, _ = await rehearse(database, text)
    modes = {"u_i": "AccessExclusiveLock", "t": "ShareLock", "u": "AccessShareLock"}
    assert result.statements == (RehearsedStatement(1, text, 750, modes, rewritten, indexes),)
    assert database.statements[database.statements.index(text) - 1] == "BEGIN"
    assert list(result.statements[0].locks) == list(modes)
    assert (result.restored_until_ms, [query.change for query in result.queries]) == (12500, [QueryChange.NOT_COMPARED])


@simulated
async def test_open_block_is_committed_at_its_last_line(database: ScriptedDatabase) -> None:
    database.answers |= {"DROP": after(0.25), "COMMIT": after(0.5)}
    result, progress = await rehearse(database, "BEGIN", "SAVEPOINT s", "DROP TABLE t", "SHOW ALL")
    assert [(s.line, s.text, s.duration_ms) for s in result.statements] == [
        (1, "BEGIN", 0),
        (2, "SAVEPOINT s", 0),
        (3, "DROP TABLE t", 250),
        (4, "SHOW ALL", 0),
        (4, "COMMIT", 500),
    ]
    assert progress == [0, 0.25, 0.5, 0.75, 1]


@simulated
async def test_locks_of_a_statement_that_commits_itself_are_sampled(database: ScriptedDatabase) -> None:
    database.answers |= {RELATIONS: BEFORE, LOCKS: in_turn([], [(1, "ShareLock")], [(3, "ExclusiveLock")], [])}
    database.answers["VACUUM"] = in_turn(errors.ActiveSqlTransaction(), after(0.0078125))
    result, _ = await rehearse(database, "VACUUM")
    locks = {"u": "ExclusiveLock", "t": "ShareLock"}
    assert result.statements == (RehearsedStatement(1, "VACUUM", 7.8125, locks, are_locks_sampled=True),)


@pytest.mark.parametrize(
    ("error", "fact"), [(errors.ActiveSqlTransaction("block"), "block"), (errors.Error(NO_CONNECTIONS_PATH), "server")]
)
@simulated
async def test_rehearsal_ends_at_a_failure_and_compares_no_query(
    database: ScriptedDatabase, error: Exception, fact: str
) -> None:
    database.answers["VACUUM"] = after(0.25, error)
    result, _ = await rehearse(database, "BEGIN", "VACUUM", "COMMIT")
    _, failed = result.statements
    assert (failed.duration_ms, fact in str(failed.error), result.queries) == (250, True, ())


@simulated
async def test_refused_login_names_the_database_and_the_role(database: ScriptedDatabase) -> None:
    database.is_down = True
    with refused("shop", "app", error=PostgresError):
        await rehearse(database, "SELECT")
