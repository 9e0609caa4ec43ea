"""The runs of a file on a scripted database: its records, its failures, and the conditions for continuing it."""

import asyncio
import contextlib
import re
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any
from unittest import mock

import psycopg
import pytest
from psycopg import errors

from holdfast.api.client import ClusterClient
from holdfast.api.procedure.runner import read_procedure
from holdfast.api.procedure.types import ProcedureKind, ProcedureRecord
from holdfast.core.model.errors import ConfigurationError, HoldfastError
from holdfast.features.migrate import execution, operations
from holdfast.features.migrate.forms import PlannedTransaction
from holdfast.features.migrate.operations import Migration, MigrationTarget, list_finished, open_migration
from holdfast.features.migrate.statements import DIRECT, Transaction
from holdfast.features.migrate.types import Method, MigrationError, MigrationLimits, MigrationRefusedError
from holdfast.features.migrate.types import MigrationState as State
from holdfast_lab.memory_dcs import MemoryDcs
from tests.support.dcs.cluster_client import create_client
from tests.support.features.migrate.scripted import Answer, ScriptedDatabase, database, in_turn
from tests.support.procedures.interruption import lasting, refused, simulated

__all__ = ["database"]

PHASES = "DROP TABLE a;\n-- holdfast: contract\nDROP TABLE b; DROP TABLE c"
LOST = psycopg.OperationalError("lost")


@dataclass
class Operator:
    """The commands of one database. By default, files run without a rehearsal."""

    database: ScriptedDatabase
    cluster: ClusterClient = field(default_factory=lambda: create_client(MemoryDcs("main")))
    dry_run: bool = False

    @contextlib.asynccontextmanager
    async def open(self) -> AsyncIterator[Migration]:
        limits = MigrationLimits(lock_wait_s=1)
        target = MigrationTarget(self.cluster, "", limits, self.database.messages.append, self.dry_run)
        async with open_migration(target) as migration:
            yield migration

    async def run(self, script: str, name: str = "1.sql", **options: Any) -> State:
        options.setdefault("direct", True)
        async with self.open() as migration:
            return (await migration.run(name, script, **options)).state

    async def contract(self, script: str | Exception, **options: Any) -> State:
        async with self.open() as migration:
            return (await migration.contract(mock.Mock(side_effect=[script]), **options)).state

    async def abort(self) -> State:
        async with self.open() as migration:
            return (await migration.abort()).state

    async def read_record(self) -> ProcedureRecord | None:
        return await read_procedure(self.cluster, ProcedureKind.MIGRATION, "shop")

    @property
    def dropped(self) -> str:
        return "".join(text[-1] for text in self.database.committed if text.startswith("DROP"))


@pytest.fixture
def operator(database: ScriptedDatabase, monkeypatch: pytest.MonkeyPatch) -> Operator:
    monkeypatch.setattr(operations, "require_operator_right", mock.AsyncMock())
    return Operator(database)


@simulated
async def test_phases_run_once_and_record_their_milestones_in_order(operator: Operator) -> None:
    assert await operator.contract("") is await operator.abort() is await operator.run("") is State.NOTHING_TO_DO
    for _ in range(2):
        assert await operator.run(PHASES, path="/1.sql") is State.AWAITING_CONTRACT
    record = await operator.read_record()
    assert record is not None
    assert (record.is_waiting, record.resume_command) == (True, "holdfast migrate contract --dbname shop")
    assert (record.data["expanded"]["done"], set(record.data["milestones"])) == (1, {"begun", "expanded"})
    with pytest.raises(MigrationRefusedError):
        await operator.run("")
    for script in (ConfigurationError(), f"{PHASES} CASCADE"):
        with pytest.raises(MigrationRefusedError):
            await operator.contract(script)
    assert (operator.dropped, await operator.contract(PHASES), operator.dropped) == ("a", State.FINISHED, "abc")
    (finished,) = await list_finished(operator.cluster)
    lsns = [finished.milestones[name] for name in ("begun", "expanded", "contracting", "finished")]
    statements = operator.database.statements
    assert lsns[0] < statements.index("DROP TABLE a") < lsns[1] < lsns[2] < statements.index("DROP TABLE b") < lsns[3]
    assert await operator.read_record() is None
    assert all(connection.closed for connection in operator.database.connections)


@simulated
async def test_dry_run_needs_no_right_and_changes_nothing(operator: Operator) -> None:
    await operator.run(PHASES)
    record = await operator.read_record()
    operator.database.answers["pg_try_advisory_lock"] = AssertionError()
    with mock.patch.object(operations, "require_operator_right", side_effect=HoldfastError("denied")):
        with refused("denied"):
            await operator.abort()
        operator.dry_run = True
        assert await operator.run(PHASES, contract=True) is await operator.abort() is State.PLANNED
    assert (await operator.read_record(), operator.dropped) == (record, "a")


@pytest.mark.parametrize(
    ("name", "options", "login", "schema", "result"),
    [
        ("1.sql", "", (5, "app"), "public", State.ALREADY_APPLIED),
        ("1.sql", "", (5, "other"), "public", State.ALREADY_APPLIED),
        ("1.sql", "", (5, "app"), "app", State.ALREADY_APPLIED),  # the role has got a schema since
        ("1.sql", "", (6, "app"), "public", State.FINISHED),
        ("2.sql", "", (5, "app"), "public", None),
        ("1.sql", "", (5, "other"), "other", None),
        ("1.sql", "-c search_path=public", (5, "app"), "public", None),
    ],
)
@simulated
async def test_applied_sql_is_skipped_or_needs_again(
    operator: Operator, name: str, options: str, login: tuple[int, str], schema: str, result: State | None
) -> None:
    await operator.run("DROP TABLE\na")
    operator.database.options = options
    operator.database.answers |= {"SELECT datname, oid, current_user": [("shop", *login)]}
    operator.database.answers |= {"SELECT current_schema": [(schema,)]}
    script = "-- edited\r\nDROP TABLE\r\na"
    if result is None:
        with refused("--again", error=MigrationRefusedError):
            await operator.run(script, name)
    else:
        assert await operator.run(script, name) is result
    assert await operator.run(script, name, again=True) is State.FINISHED


@pytest.mark.parametrize(
    ("name", "attribute", "value", "fact"),
    [
        ("2.sql", "answers", {}, "holdfast migrate abort"),
        ("1.sql", "answers", {"SELECT datname, oid, current_user": [("shop", 6, "app")]}, "holdfast migrate abort"),
        ("1.sql", "answers", {"SELECT datname, oid, current_user": [("shop", 5, "other")]}, "role app"),
        ("1.sql", "parameters", {"standard_conforming_strings": "off"}, "standard_conforming_strings"),
        ("1.sql", "options", None, "PGOPTIONS"),
    ],
)
@simulated
async def test_unfinished_file_is_continued_only_as_it_began(
    operator: Operator, name: str, attribute: str, value: dict[str, object] | None, fact: str
) -> None:
    await operator.run(PHASES)
    setattr(operator.database, attribute, "-c a=b" if value is None else getattr(operator.database, attribute) | value)
    with refused(fact, error=MigrationRefusedError):
        await operator.run(PHASES, name, contract=True, again=True)
    assert operator.dropped == "a"


@pytest.mark.parametrize(
    ("first", "answers", "fact"),
    [
        ("SELECT 1", {}, None),
        ("SET app.x = 1", {}, None),
        ("SELECT 1", {"relpersistence": [("B",)]}, "unlogged table B"),
        ("SELECT 1", {"relpersistence": [("a",), ("bb",)]}, None),
        ("SELECT 1", {"pg_my_temp_schema": [(True,)]}, "before line 3"),
        ("SELECT pg_advisory_lock(1); DROP VIEW v", {}, "before line 3"),
        ("CALL p()", {"pg_settings": in_turn([], [("role", "x", "x")])}, "before line 3"),
        ("DO 'BEGIN COMMIT; END'", {}, None),
        ("DO 'BEGIN COMMIT; END'", {"pg_my_temp_schema": [(True,)]}, "before line 3"),
        ("DO 'BEGIN SET app.x = 1; COMMIT; END'; DO 'BEGIN COMMIT; END'", {}, "before line 3"),
    ],
)
@simulated
async def test_state_that_a_new_session_lacks_needs_again(
    operator: Operator, first: str, answers: dict[str, Answer], fact: str | None
) -> None:
    operator.database.answers |= answers
    script = PHASES.replace("DROP TABLE a", first)
    await operator.run(script)
    if fact is not None:
        with refused(fact, error=MigrationRefusedError):
            await operator.run(script, contract=True)
    assert await operator.run(script, contract=True, again=fact is not None) is State.FINISHED
    assert operator.database.committed.count("SET app.x = 1") == 2 * first.startswith("SET")


@simulated
async def test_continued_file_keeps_the_defaults_with_which_it_began(operator: Operator) -> None:
    await operator.run(PHASES)
    set_config = mock.Mock(return_value=[])
    operator.database.answers |= {"AS settings (name)": [("search_path", "new")], "(%s, %s, false)": set_config}
    await operator.run(PHASES, contract=True)
    assert set_config.call_args_list == [mock.call("search_path", "public")]


@pytest.mark.parametrize(
    ("statement", "repetition", "problem"),
    [
        ("VACUUM t", [], None),
        ("DROP INDEX CONCURRENTLY i", errors.UndefinedObject(), None),
        ("DROP INDEX CONCURRENTLY i", errors.DiskFull("full"), "line 1: full"),
        ("VACUUM t", errors.UndefinedObject("gone"), "line 1: gone"),
        ("REINDEX TABLE CONCURRENTLY t", [], "--again"),
    ],
)
@simulated
async def test_interrupted_statement_that_commits_itself_is_repeated_only_if_that_is_harmless(
    operator: Operator, statement: str, repetition: Answer, problem: str | None
) -> None:
    in_block = errors.ActiveSqlTransaction()
    operator.database.answers[statement] = in_turn(in_block, LOST, in_block, repetition)
    with refused(problem, error=MigrationError) if problem else contextlib.nullcontext():
        assert await operator.run(statement) is State.FINISHED


@pytest.mark.parametrize("script", ["DROP INDEX CONCURRENTLY i", "BEGIN; DROP INDEX CONCURRENTLY i; COMMIT"])
@simulated
async def test_first_attempt_to_drop_a_missing_index_fails(operator: Operator, script: str) -> None:
    operator.database.answers["DROP INDEX CONC"] = in_turn(
        errors.ActiveSqlTransaction("block"), errors.UndefinedObject("gone")
    )
    with refused("line 1: block" if "BEGIN" in script else "line 1: gone"):
        await operator.run(script)


@pytest.mark.parametrize(("losses", "dropped"), [(5, "abc"), (6, "")])
@simulated
async def test_five_lost_connections_are_tolerated_at_each_position(
    operator: Operator, losses: int, dropped: str
) -> None:
    operator.database.answers |= {f"DROP TABLE {name}": in_turn(*[LOST] * losses, []) for name in "ab"}
    with contextlib.nullcontext() if dropped else refused("lost", "holdfast migrate abort"):
        await operator.run(PHASES, contract=True)
    assert (operator.dropped, await operator.read_record() is None) == (dropped, bool(dropped))


@pytest.mark.parametrize(("outage_s", "dropped"), [(110, "a"), (130, "")])
@simulated
async def test_primary_is_awaited_for_two_minutes(operator: Operator, outage_s: int, dropped: str) -> None:
    def fail() -> Exception:
        operator.database.is_down = True
        asyncio.get_running_loop().call_later(outage_s, setattr, operator.database, "is_down", False)
        return LOST

    operator.database.answers["DROP TABLE a"] = in_turn(fail, [])
    with lasting(min(outage_s, 120), 2), contextlib.nullcontext() if dropped else refused("reconnect", "refused"):
        await operator.run("DROP TABLE a")
    assert (operator.dropped, await operator.read_record() is None) == (dropped, bool(dropped))


@pytest.mark.parametrize("error", [errors.DiskFull("busy"), errors.LockNotAvailable("busy")])
@simulated
async def test_failure_leaves_a_record_only_after_a_commit(operator: Operator, error: Exception) -> None:
    operator.database.answers["DROP TABLE b"] = error
    with refused("busy", error=MigrationError):
        await operator.run("DROP TABLE b")
    assert await operator.read_record() is None
    await operator.run(PHASES)
    with refused("busy", "holdfast migrate abort", error=MigrationError):
        await operator.run(PHASES, contract=True, path="/my file")
    record = await operator.read_record()
    assert record is not None
    assert record.resume_command == "holdfast migrate run '/my file' --name 1.sql --dbname shop --contract --direct"
    assert ("busy" in str(record.error), record.is_waiting) == (True, False)
    assert (await operator.abort(), await operator.read_record(), operator.dropped) == (State.ABORTED, None, "a")


@simulated
async def test_abort_needs_the_same_role_but_not_a_known_position(operator: Operator) -> None:
    await operator.run(PHASES)
    answers = operator.database.answers
    with mock.patch.dict(answers, {"SELECT datname, oid, current_user": [("shop", 5, "x")]}), refused("role app"):
        await operator.abort()
    with mock.patch.dict(answers, {"pg_xact_status": LOST}), refused("lost", error=MigrationError):
        await operator.abort()
    answers["pg_xact_status"] = errors.InsufficientPrivilege()
    assert await operator.abort() is State.ABORTED
    assert "NOT VALID" in operator.database.messages[-1]
    operator.database.is_down = True
    with refused("--dbname", error=ConfigurationError):
        await operator.abort()


@pytest.mark.parametrize(
    ("archives", "options", "count"),
    [
        ((None, None), {}, 0),
        (("first", None), {}, 1),
        ((None, "second"), {}, 1),
        (("first", None), {"restore_point": False}, 0),
    ],
)
@simulated
async def test_contract_begins_with_one_restore_point_if_there_is_a_backup(
    operator: Operator, archives: tuple[str | None, str | None], options: dict[str, bool], count: int
) -> None:
    reports = {"n1": None, "n2": SimpleNamespace(archive=archives[0], second_archive=archives[1])}
    seen: list[str] = []
    with (
        mock.patch.object(operator.cluster, "fetch_reports", return_value=reports),
        mock.patch.object(operations, "create_restore_point", side_effect=HoldfastError) as create,
    ):
        await operator.run(PHASES, path="/1.sql")
        if count:
            with refused("--no-restore-point", error=MigrationError):
                await operator.run(PHASES, contract=True, path="/1.sql")
        create.side_effect = lambda *_: seen.append(operator.dropped)
        await operator.contract(PHASES, **options)
    assert (seen, operator.dropped) == (["a"] * count, "abc")


@simulated
async def test_file_without_a_pause_has_the_milestones_of_its_phases(operator: Operator) -> None:
    await operator.run("DROP TABLE x")
    await operator.run(PHASES, "2.sql", contract=True)
    plain, phased = sorted(await list_finished(operator.cluster), key=lambda migration: migration.name)
    first, second = (operator.database.statements.index(f"DROP TABLE {name}") for name in "ab")
    assert set(plain.milestones) == {"begun", "finished"}
    assert first < phased.milestones["expanded"] < phased.milestones["contracting"] < second


@simulated
async def test_batches_continue_after_the_last_key_unless_the_statement_has_changed(operator: Operator) -> None:
    operator.database.answers |= {
        "::pg_catalog.regclass::pg_catalog.oid": [(1,)],
        "SELECT nspname, relname FROM": [("public", "t")],
        "array_agg(attname": [("key", ["id"])],
        "DESC OFFSET 0": in_turn([("200",)], [("999",)]),
        "ASC OFFSET": in_turn([("100",)], []),
        "DELETE FROM t": in_turn([], errors.DiskFull(), []),
    }
    script = "-- holdfast: batch\nDELETE FROM t"
    with pytest.raises(MigrationError):
        await operator.run(script)
    for changed in ("DELETE FROM t", f"{script} WHERE true"):
        with refused("batches", error=MigrationRefusedError):
            await operator.run(changed, again=True)
    await operator.run(script)
    batches = [re.findall(r"\d+", text) for text in operator.database.committed if text.startswith("DELETE")]
    assert batches == [["100"], ["200", "100"]]


@pytest.fixture
def rehearsals(operator: Operator, monkeypatch: pytest.MonkeyPatch) -> list[list[bool]]:
    """Make each DROP an online form, and provide whether each transaction of each rehearsal is marked as direct."""
    marks: list[list[bool]] = []

    async def plan(transaction: Transaction) -> PlannedTransaction:
        return PlannedTransaction(transaction, Method.PREBUILT if "DROP" in transaction.text else Method.AS_WRITTEN)

    @contextlib.asynccontextmanager
    async def open_planner(*arguments: Sequence[Transaction]) -> AsyncIterator[SimpleNamespace]:
        marks.append([DIRECT in transaction.directives for transaction in arguments[3]])
        yield SimpleNamespace(plan=plan)

    monkeypatch.setattr(operations, "open_planner", open_planner)
    monkeypatch.setattr(operations, "open_scratch_server", lambda *_: contextlib.nullcontext())
    monkeypatch.setattr(execution, "prepare", mock.AsyncMock(return_value=[]))
    operator.database.answers["convalidated,\n"] = [(["name"], True, "removal")]
    return marks


@simulated
async def test_online_forms_are_planned_again_after_code_has_run(
    operator: Operator, rehearsals: list[list[bool]]
) -> None:
    await operator.run("COMMENT ON TABLE a IS ''; DROP TABLE a; SELECT f(); DROP TABLE b; SELECT 1", direct=False)
    assert rehearsals == [[False] * 5, [False, True]]
    assert (operator.dropped, operator.database.count("removal")) == ("ab", 1)


@pytest.mark.usefixtures("rehearsals")
@pytest.mark.parametrize(
    ("error", "is_kept"),
    [(errors.LockNotAvailable(), True), (errors.AdminShutdown(), True), (errors.DiskFull(), False)],
)
@simulated
async def test_preparations_are_kept_only_if_another_attempt_may_succeed(
    operator: Operator, error: Exception, is_kept: bool
) -> None:
    operator.database.answers["DROP TABLE a"] = error
    with pytest.raises(MigrationError):
        await operator.run("DROP TABLE a", direct=False)
    record = await operator.read_record()
    assert (operator.database.count("removal"), record and record.is_waiting) == ((0, False) if is_kept else (1, None))
