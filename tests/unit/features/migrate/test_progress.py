"""The position at which a migration continues, by the outcomes of its recorded transactions."""

from dataclasses import replace
from typing import Any
from unittest import mock

import psycopg
import pytest

from holdfast.api.procedure.runner import Procedure
from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.outcome import OutcomeResult, TransactionOutcome
from holdfast.features.migrate import progress as progress_module
from holdfast.features.migrate.progress import MigrationProgress, Position
from holdfast.features.migrate.restored_records import build_procedure_record
from holdfast.features.migrate.types import MigrationError
from holdfast_lab.memory_dcs import MemoryDcs
from tests.support.dcs.cluster_client import create_client
from tests.support.features.migrate.scripted import ScriptedDatabase, database, in_turn
from tests.support.procedures.interruption import lasting, refused, simulated

__all__ = ["database"]

START: dict[str, Any] = {"position": {}}
PRESENT = OutcomeResult(1, 1, TransactionOutcome.COMMITTED, "", "", True)
LOST = OutcomeResult(1, 1, TransactionOutcome.LOST, "", "", False)
RUNNING = OutcomeResult(1, 1, TransactionOutcome.IN_PROGRESS, "", "", False)
UNKNOWN = OutcomeResult(1, 1, TransactionOutcome.UNKNOWN, "", "undecided")


def entry(done: int, xid: int | None, timeline: int = 16) -> dict[str, Any]:
    return {"position": {"done": done}, "xid": xid, "timeline": timeline}


async def load(database: ScriptedDatabase, *entries: dict[str, Any], is_waiting: bool = False) -> MigrationProgress:
    cluster = create_client(MemoryDcs("main"))
    record = replace(build_procedure_record("shop"), data={"entries": list(entries)}, is_waiting=is_waiting)
    procedure = Procedure(cluster, record, database.messages.append, dry_run=False)
    return MigrationProgress(cluster, procedure, await database.open_session(lock_wait_s=10))


@pytest.mark.parametrize(
    ("statuses", "done"),
    [
        ({1: None, 2: "committed"}, 3),
        ({1: "committed", 2: "aborted"}, 1),
        ({1: "committed", 2: "in progress"}, 1),
        ({1: "aborted", 2: "aborted"}, 0),
    ],
)
@simulated
async def test_position_is_the_last_before_a_missing_commit(
    database: ScriptedDatabase, statuses: dict[int, str | None], done: int
) -> None:
    database.statuses = statuses
    progress = await load(database, START, entry(1, 1), entry(2, 2), entry(3, None))
    await progress.recover()
    assert progress.position == Position(done)


@simulated
async def test_future_id_is_absent_and_a_forgotten_one_is_trusted_only_before_contract(
    database: ScriptedDatabase,
) -> None:
    database.answers["pg_xact_status"] = in_turn(psycopg.errors.InvalidParameterValue(), [(None,)])
    progress = await load(database, START, entry(1, 1), entry(2, 2), is_waiting=True)
    await progress.recover()
    assert progress.position.done == 1
    with lasting(0, 0), refused("transaction 9", error=MigrationError):
        await (await load(database, START, entry(1, 9))).recover()


@pytest.mark.parametrize(
    ("outcomes", "done"), [([PRESENT], 1), ([LOST], 0), ([HoldfastError(), UNKNOWN, RUNNING, PRESENT], 1)]
)
@simulated
async def test_commit_on_another_timeline_counts_only_if_the_cluster_confirms_it(
    database: ScriptedDatabase, outcomes: list[object], done: int
) -> None:
    database.statuses[1] = "committed"
    progress = await load(database, START, entry(1, 1, timeline=10), is_waiting=True)
    with mock.patch.object(progress_module, "find_outcome", side_effect=outcomes), lasting(len(outcomes) - 1, 0):
        await progress.recover()
    assert progress.position.done == done


@simulated
async def test_unknown_position_is_refused(database: ScriptedDatabase) -> None:
    database.statuses = {1: "committed", 2: "aborted"}
    with mock.patch.object(progress_module, "find_outcome", return_value=UNKNOWN), lasting(120), refused("undecided"):
        await (await load(database, START, entry(1, 1, timeline=10))).recover()
    with refused("failover"):
        await (await load(database, entry(2, 2))).recover()
    with refused("restored"):
        await (await load(database)).recover()
    database.answers["pg_walfile_name"] = []
    with refused("standby"):
        await (await load(database, START)).recover()


@simulated
async def test_last_32_commits_are_remembered(database: ScriptedDatabase) -> None:
    progress = await load(database, START)
    await progress.recover()
    for done in range(1, 34):
        await progress.register(Position(done))
        progress.confirm()
    database.statuses[701] = "committed"
    await progress.recover()
    assert progress.position.done == 2
    database.statuses |= {700: "committed", 701: "aborted"}
    with refused("failover"):
        await progress.recover()


@simulated
async def test_previous_session_is_named_once_and_awaited_for_the_lock_wait(database: ScriptedDatabase) -> None:
    progress = await load(database, START)
    database.answers |= {"pg_try_advisory_lock": [(False,)], "SELECT pid FROM pg_locks": [(42,)]}
    with lasting(10), refused("42", error=MigrationError):
        await progress.recover()
    assert len(database.messages) == 1


@simulated
async def test_replaced_server_connection_counts_as_lost(database: ScriptedDatabase) -> None:
    database.answers["pg_current_xact_id()"] = [(700, 1)]
    with pytest.raises(psycopg.OperationalError):
        await (await load(database, START)).register(Position(1))
