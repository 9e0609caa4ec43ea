"""The options, the output and the exit status of ``holdfast migrate``."""

import contextlib
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest

from holdfast.api.procedure.types import ProcedureKind, ProcedureRecord
from holdfast.features.migrate import commands, operations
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


@pytest.fixture(autouse=True)
def migration(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> mock.AsyncMock:
    """Provide the file v2.sql, and the `Migration` that the commands open."""
    opened = mock.AsyncMock()

    @contextlib.asynccontextmanager
    async def open_migration(target: operations.MigrationTarget) -> AsyncIterator[mock.AsyncMock]:
        opened.target = target
        yield opened

    monkeypatch.setattr(operations, "open_migration", open_migration)
    monkeypatch.setattr(commands, "read_node_settings", lambda: None)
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
    ],
)
def test_invalid_input_is_refused(sim: SimulatedCluster, arguments: str, facts: str) -> None:
    Path("latin1.sql").write_bytes(b"\xe9")
    sim.refuses(f"migrate {arguments}", facts)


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
