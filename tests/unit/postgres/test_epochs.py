"""The records of the epochs' first positions and transaction IDs."""

import re

import psycopg
import pytest

from holdfast.core.model.errors import PostgresError
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.outcome import EpochStart
from holdfast.postgres.epochs import read_epoch_starts, record_epoch_start, restore_epoch_records
from holdfast.postgres.schema import EMPTY_COMMIT
from tests.support.postgres.files import name_segment, write_tree
from tests.support.postgres.scripted import Rows, ScriptedServer

RECORDS, INSERT = "ORDER BY epoch", "INSERT INTO holdfast.epochs"
FIRST, PREVIOUS, CURRENT = (1, "0/0", 700), (4, "0/10", 800), (26, "0/20", 900)


@pytest.fixture(autouse=True)
def promoted(server: ScriptedServer) -> None:
    """Make the server the primary of epoch 26, whose next XID is 900."""
    write_tree(server.instance.layout.wal_dir, {"0000001A.history": "1\t0/10\tx\n\n4\t0/20\tx\n"})
    server.answers = {"pg_walfile_name": [(name_segment(26, 1),)], "pg_snapshot_xip": [(900,)]}


def list_commits(server: ScriptedServer) -> list[object]:
    """Return each record that was written, or None for a commit without one."""
    matches = [
        re.search(r"VALUES \((\d+), '(.*)', '(\d+)'", q)
        for q, _ in server.statements
        if INSERT in q or q == EMPTY_COMMIT
    ]
    return [match and (int(match[1]), match[2], int(match[3])) for match in matches]


def reject() -> PostgresError:
    error = PostgresError()
    error.__cause__ = psycopg.errors.UndefinedTable()
    return error


@pytest.mark.parametrize(
    ("rows", "is_promoting", "commits"),
    [
        ([], True, [CURRENT]),
        ([FIRST, PREVIOUS], False, [CURRENT]),
        ([FIRST, PREVIOUS, CURRENT], False, []),
        ([FIRST], False, [None]),  # the rows were deleted, so the next XID may not be the first
        ([FIRST, PREVIOUS, (26, "0/99", 5)], False, [CURRENT]),  # restored from another cluster's dump
    ],
)
async def test_start_is_recorded_only_while_the_next_xid_is_known_to_be_the_first(
    server: ScriptedServer, rows: Rows, is_promoting: bool, commits: list[object]
) -> None:
    server.answers[RECORDS] = rows
    server.instance.promoting_to = 26 if is_promoting else None
    await record_epoch_start(server.instance, 26)
    assert list_commits(server) == commits


async def test_repeated_attempt_keeps_the_first_xid_and_commits_even_without_the_table(server: ScriptedServer) -> None:
    server.instance.promoting_to = 26
    server.answers[INSERT] = PostgresError()
    with pytest.raises(PostgresError):
        await record_epoch_start(server.instance, 26)
    server.answers |= {INSERT: reject(), "pg_snapshot_xip": [(950,)]}
    await record_epoch_start(server.instance, 26)
    assert list_commits(server) == [CURRENT, CURRENT, None]


async def test_records_that_were_seen_outlast_their_rows(server: ScriptedServer) -> None:
    instance = server.instance
    instance.primary_history = 4, ()
    server.answers[RECORDS] = [FIRST, CURRENT]
    assert await restore_epoch_records(instance) == []
    server.answers[RECORDS] = reject()
    assert await read_epoch_starts(instance) == (EpochStart(1, Lsn(0), 700), EpochStart(26, Lsn(0x20), 900))
    server.answers[RECORDS] = [FIRST]
    assert (bool(await restore_epoch_records(instance)), list_commits(server)) == (True, [CURRENT])
    server.answers[RECORDS] = PostgresError()
    with pytest.raises(PostgresError):
        await read_epoch_starts(instance)
