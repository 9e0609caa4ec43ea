"""The options, the output and the exit status of ``holdfast migrate``."""

import contextlib
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest

from holdfast.api.procedure.types import ProcedureKind, ProcedureRecord
from holdfast.features.migrate import operations
from holdfast.features.migrate.check import operations as check_operations
from holdfast.features.migrate.check.types import (
    Advice,
    CheckReport,
    ComparedQuery,
    QueryChange,
    QueryPlan,
    Rehearsal,
    RehearsedStatement,
)
from holdfast.features.migrate.commands import migrate
from holdfast.features.migrate.types import (
    BlockingError,
    FinishedMigration,
    Method,
    MigrationResult,
    MigrationState,
    MigrationStep,
)
from tests.support.cli.cluster import START_MS, SimulatedCluster, sim

__all__ = ["sim"]

STEPS = MigrationStep(1, "add", Method.BATCHES), MigrationStep(3, "drop", Method.BATCHES, True, "final")
PLAN = "line 1 add batches !contract", "line 3 drop contract", "final"
CLEAN = CheckReport((), None, STEPS, None)


@pytest.fixture(autouse=True)
def migration(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> mock.AsyncMock:
    """Provide the file v2.sql, and the `Migration` that the commands open."""
    opened = mock.AsyncMock()

    @contextlib.asynccontextmanager
    async def open_migration(target: operations.MigrationTarget) -> AsyncIterator[mock.AsyncMock]:
        opened.target = target
        yield opened

    monkeypatch.setattr(operations, "open_migration", open_migration)
    monkeypatch.setattr(migrate, "read_node_settings", lambda: None)
    monkeypatch.setenv("PGHOST", "db1")
    monkeypatch.chdir(tmp_path)
    Path("v2.sql").write_text("\ufeffSELECT 1")
    return opened


@pytest.mark.parametrize(
    ("command", "state", "lines"),
    [
        ("run v2.sql", MigrationState.ALREADY_APPLIED, ["v2.sql already applied"]),
        ("run v2.sql", MigrationState.NOTHING_TO_DO, ["v2.sql no statements"]),
        ("run v2.sql", MigrationState.AWAITING_CONTRACT, ["v2.sql holdfast migrate contract --dbname shop"]),
        ("run v2.sql --dry-run", MigrationState.PLANNED, PLAN),
        ("contract", MigrationState.FINISHED, ["v2.sql finished"]),
        ("abort", MigrationState.ABORTED, ["v2.sql is given up"]),
        ("abort --dry-run", MigrationState.PLANNED, ["v2.sql would be given up"]),
    ],
)
def test_result_is_printed(
    sim: SimulatedCluster, migration: mock.AsyncMock, command: str, state: MigrationState, lines: list[str]
) -> None:
    getattr(migration, command.split()[0]).return_value = MigrationResult("shop", state, "v2.sql", STEPS)
    sim.run(f"migrate {command}").shows(*lines)
    assert migration.target.dry_run is ("--dry-run" in command)


def test_options_reach_the_migration(sim: SimulatedCluster, migration: mock.AsyncMock) -> None:
    migration.run.return_value = MigrationResult("shop", MigrationState.NOTHING_TO_DO)
    sim.run("migrate run v2.sql --direct --lock-wait-s 7").shows("shop no unfinished")
    flags = {"contract": False, "direct": True, "single_transaction": False, "again": False, "restore_point": True}
    assert migration.run.call_args == mock.call("v2.sql", "SELECT 1", path=str(Path("v2.sql").absolute()), **flags)
    assert migration.target.limits.lock_wait_s == 7
    assert sim.run("migrate run - --direct --name v3 --json", answer="END").json["ok"]
    assert migration.run.call_args == mock.call("v3", "END\n", path=None, **flags)

    migration.run.side_effect = BlockingError("locks")
    assert sim.run("migrate run v2.sql --json", 1).json == {"ok": False, "dry_run": False, "refusal": "locks"}
    sim.refuses("migrate run v2.sql", "locks", status=1)
    migration.run.side_effect = KeyboardInterrupt
    sim.run("migrate run v2.sql", 130).warns("interrupted again")


@pytest.mark.parametrize(
    ("arguments", "facts"),
    [
        ("run v9.sql", "v9.sql"),
        ("run latin1.sql", "UTF-8"),
        ("run v2.sql --save-split x", "--save-split"),
        ("check v2.sql --from s3://b", "--rehearse"),
        ("check v2.sql --key-file key", "--rehearse"),
        ("check v2.sql --work-dir .", "--rehearse"),
    ],
)
def test_invalid_input_is_refused(sim: SimulatedCluster, arguments: str, facts: str) -> None:
    Path("latin1.sql").write_bytes(b"\xe9")
    sim.refuses(f"migrate {arguments}", facts)


ADVICE = (
    Advice(1, "own", "rewrite"),
    Advice(2, "a", "", "online"),
    Advice(5, "a", "", "online"),
    Advice(7, "b", "", "x"),
)
LOCKS = {"t": "ShareLock", "u": "ExclusiveLock", "v": "ShareLock"}
STATEMENTS = (
    RehearsedStatement(1, "ALTER", 20, LOCKS, {"t": 2048}, ("i",), True),
    RehearsedStatement(2, "DROP", 0, error="missing"),
)
QUERIES = (
    ComparedQuery("same", "app", 1, QueryChange.UNCHANGED),
    *[ComparedQuery("other", "app", 1, QueryChange.NOT_COMPARED, error="temporary")] * 6,
    ComparedQuery("slow", "app", 2, QueryChange.PLAN_CHANGED, QueryPlan("Index", 8), QueryPlan("Seq", 9000)),
)


@pytest.mark.parametrize(
    ("report", "status", "lines"),
    [
        (replace(CLEAN, is_applied=True), 0, ["v2.sql already applied"]),
        (replace(CLEAN, lint_error="absent"), 0, ["not linted absent", "Plan", *PLAN, "passed"]),
        (replace(CLEAN, plan=None, refusal="locks"), 1, ["0 findings", "Plan", "refused locks", "FAILED"]),
        (replace(CLEAN, advice=ADVICE), 0, ["4", "line 1 own rewrite", "lines 2 5 a online", "line 7 b", "..."]),
        (
            replace(CLEAN, rehearsal=Rehearsal("B1", START_MS, STATEMENTS, QUERIES)),
            1,
            [
                *("...", "B1 2026-01-01", "line 1 ALTER", "20 ms", "ShareLock t v sampled !u", "ExclusiveLock u !t"),
                *("rewrites t 2.0 KiB", "builds i", "line 2 DROP", "FAILED missing", "FAILED"),
            ],
        ),
        (
            replace(CLEAN, rehearsal=Rehearsal("B1", None, (), QUERIES, ("note",))),
            0,
            [
                *("...", "B1 !restored", "unchanged 1 compared 6 changed 1", "note", "changed 2 calls app slow"),
                *("before 8 Index", "after 9,000 Seq", *["other", "temporary"] * 5, "1 more --json", "passed"),
            ],
        ),
    ],
)
def test_check_prints_advice_plan_and_rehearsal(
    sim: SimulatedCluster, report: CheckReport, status: int, lines: list[str]
) -> None:
    arguments = sim.stub(check_operations, "check_migration", report)
    sim.run("migrate check v2.sql", status).shows(*lines)
    assert sim.run("migrate check v2.sql --json", status).json["ok"] is (status == 0)
    assert (arguments["script"], arguments["rehearse"]) == ("SELECT 1", None)


def test_status_lists_the_last_ten_migrations_of_the_selected_database(sim: SimulatedCluster) -> None:
    finished = [FinishedMigration("shop", 1, f"v{number}", "", START_MS / 1000) for number in range(11)]
    sim.stub(operations, "list_finished", [replace(finished[0], database="crm"), *finished])
    record = ProcedureRecord(ProcedureKind.MIGRATION, "crm", "v12", "holdfast migrate run", None)
    sim.put(sim.keys.procedure(record.kind, record.name), record.to_json())
    lines = [f"2026-01-01 00:00:00 shop v{number}" for number in range(1, 11)]
    sim.run("migrate status").shows(*lines, "v12 interrupted")
    sim.run("migrate status -d shop").shows(*lines, "no migration")
    document = sim.run("migrate status -d crm --json").json
    assert (len(document["procedures"]), [migration["database"] for migration in document["finished"]]) == (1, ["crm"])
