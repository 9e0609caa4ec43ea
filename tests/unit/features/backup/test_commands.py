"""The output and the exit status of ``holdfast backup`` and ``restore rescue``, and the backups in ``status``."""

import json
from dataclasses import replace
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from click.testing import CliRunner, Result

from holdfast.api.agent_client import AgentUnavailableError
from holdfast.cli.exit_status import run_async
from holdfast.core.config.policy import Policy
from holdfast.core.model.archive import ArchiveState, DelayedStandbyReport
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.lsn import Lsn, WalPosition
from holdfast.features.backup import logical, operations
from holdfast.features.backup.commands import backup as command
from holdfast.features.backup.commands.rescue import rescue
from holdfast.features.backup.dcs_records import build_summary_key, read_backup_status
from holdfast.features.backup.rescue.types import (
    Cascade,
    EventKind,
    RescuedTable,
    RescueRequest,
    RescueResult,
    TableEvent,
)
from holdfast.features.backup.status import STATUS
from holdfast.features.backup.summary import (
    BackupListing,
    BackupSummary,
    EarlierVersion,
    ExpiryPlan,
    ListedBackup,
    WindowBounds,
)
from holdfast.features.backup.types import ClusterIdentity, JobAccess, JobStatus, VerificationRecord
from holdfast_lab.memory_dcs import DcsFault, MemoryDcs
from tests.support.dcs.cluster_client import create_client
from tests.support.features.backup.agents import KEYS
from tests.support.features.backup.history import DUMP, FIRST, SECOND, at
from tests.support.features.backup.simulation import START_S, Simulation, simulation

__all__ = ["simulation"]

WINDOW = WindowBounds(2000, at(2), 60_000, at(9), None)
JOB = JobStatus("1", "expiry", {}, JobAccess.REMOVE, "n1", 0)
EVENT = TableEvent(EventKind.DROP, 701, at(3), 3000)
RESCUED = RescueResult(
    "public.t", EVENT, (), "n2", "first", RescuedTable("rescue_701", "t", "app", 1200, ("INSERT;",), ())
)


@pytest.fixture(autouse=True)
def _cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = AsyncMock(**{"read_policy.return_value": Policy().with_changes({"objective_restore_ms": 5000})})
    monkeypatch.setattr(command, "run_with_cluster", lambda operation: run_async(operation(cluster)))
    monkeypatch.setattr(command, "read_node_settings", lambda: None)


def run(arguments: str) -> Result:
    name, *rest = arguments.split()
    root = rescue if name == "rescue" else command.backup.commands[name]
    return CliRunner().invoke(root, rest, catch_exceptions=False)


def assert_facts(text: str, facts: str) -> None:
    """Assert that the text has the facts, which ``|`` separates, in this order, and none of those after ``!``."""
    rest = whole = " ".join(text.split())
    for fact in facts.split("|"):
        if fact.startswith("!"):
            assert fact[1:] not in whole
        else:
            assert fact in rest, whole
            rest = rest.partition(fact)[2]


@pytest.mark.parametrize(
    ("arguments", "function", "result", "status", "facts"),
    [
        ("create", "create_backup", FIRST, 0, "full backup first|4.9 KiB|1 B|verify first`|!NOTICE"),
        ("create --type incremental --repo 2", "create_backup", FIRST, 0, "NOTICE|verify first --repo 2`"),
        ("create --type logical --database a", "create_backup", DUMP, 0, "logical backup dumpL"),
        ("create --recreate-repository", "create_backup", FIRST, 0, "first"),
        ("create --database a", "create_backup", None, 2, "--type logical"),
        ("create --recreate-repository --type logical", "create_backup", None, 2, "omit --type"),
        (
            "verify",
            "request_verification",
            VerificationRecord("a", 0, 9000, None, 5000),
            0,
            "verified (5.00 s)|!WARNING",
        ),
        ("verify", "request_verification", VerificationRecord("a", 0, 9000, None, 5001), 0, "verified|WARNING"),
        ("verify", "request_verification", VerificationRecord("aL", 0, 9000), 0, "verified (9.00 s)"),
        ("verify", "request_verification", VerificationRecord("a", 0, 1, "bad page"), 1, "FAILED|bad page"),
        ("verify", "request_verification", VerificationRecord("a", 0, 1, "bad WAL", 1), 1, "DAMAGED|bad WAL"),
        ("expire", "expire_backups", ExpiryPlan(("a",), {"b": "the newest"}), 0, "b: the newest|removed a|!no backup"),
        ("expire --dry-run", "expire_backups", ExpiryPlan(("a",), {}), 0, "would remove a"),
        ("expire", "expire_backups", ExpiryPlan((), {}), 0, "no backup"),
        ("mark release", "create_restore_point", "0/10", 0, '"release" at 0/10'),
        ("mark release --json", "create_restore_point", "0/10", 0, '{ "name": "release", "lsn": "0/10" }'),
        ("cancel", "cancel_jobs", [JOB], 0, "expiry on n1|!no job"),
        ("cancel", "cancel_jobs", [], 0, "no job"),
        ("cancel --json", "cancel_jobs", [JOB], 0, '{ "cancelled": [ { "kind": "expiry", "node": "n1" } ] }'),
        ("list --json", "fetch_listing", BackupListing("/here"), 0, '{ "repository": "/here"'),
        (
            "list",
            "fetch_listing",
            BackupListing("/here", incomplete=("a",)),
            0,
            "/here|backup create|incomplete a|!NOT",
        ),
        ("list", "fetch_listing", BackupListing("", (ListedBackup(DUMP),)), 0, "dumpL logical|!NOT|!backup create"),
        ("list", "fetch_listing", BackupListing("", (ListedBackup(FIRST),)), 0, "unverified NOT RECOVERABLE: every"),
        ("list", "fetch_listing", BackupListing("", problem="no history"), 0, "NOT RECOVERABLE: no history"),
        (
            "list",
            "fetch_listing",
            BackupListing(
                "/new",
                (
                    ListedBackup(FIRST, VerificationRecord("first", 7000, 1), is_damaged=True),
                    ListedBackup(SECOND, VerificationRecord("second", 9000, 1, "bad page"), is_damaged=True),
                    ListedBackup(DUMP, VerificationRecord("dumpL", 5000, 1)),
                ),
                windows=(replace(WINDOW, end_ms=None, missing_segment="0009"), replace(WINDOW, end_ms=1000)),
                earlier=(EarlierVersion(ClusterIdentity("main", "0a", "1", 15, 1), BackupListing("/old")),),
            ),
            0,
            "failed second|failed 1970-01-01 00:00:09 UTC: bad page|verified 1970-01-01 00:00:05 UTC recoverable"
            f"|LSN {at(9)}, where 0009|00:00:02 UTC to 1970-01-01 00:00:02 UTC PostgreSQL 15|0a.15|/old|!NOT",
        ),
    ],
)
def test_command_prints_the_facts_of_its_result(
    monkeypatch: pytest.MonkeyPatch, arguments: str, function: str, result: object, status: int, facts: str
) -> None:
    monkeypatch.setattr(operations, function, AsyncMock(return_value=result))
    done = run(arguments)
    assert done.exit_code == status
    assert_facts(done.output, facts)


def test_progress_is_printed_for_each_phase_and_every_five_seconds(monkeypatch: pytest.MonkeyPatch) -> None:
    async def mark(cluster: object, name: str, progress: Any) -> None:
        for clock.now_s, phase, fraction in (
            (9, "Copying", None),
            (13.9, "Copying", 0.5),
            (14, "Copying", 0.99),
            (14, "WAL", 0),
        ):
            progress(phase, fraction)

    clock: Any = SimpleNamespace(now_s=0, monotonic=lambda: clock.now_s)
    monkeypatch.setattr(command, "time", clock)
    monkeypatch.setattr(operations, "create_restore_point", mark)
    assert [line.partition(" s  ")[2] for line in run("mark a").stderr.splitlines()] == [
        "copying",
        "copying: 99 %",
        "wAL",
    ]


def test_agents_file_lets_the_commands_read_the_repository_without_a_cluster(
    simulation: Simulation, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(operations, "fetch_listing", AsyncMock(side_effect=AgentUnavailableError("down")))
    monkeypatch.setattr(logical, "fetch_dumps", AsyncMock(return_value=["/dumps/globals.sql"]))
    run_async(simulation.repository.add_backup(DUMP))
    with pytest.raises(AgentUnavailableError):
        run("list")
    with pytest.raises(ConfigurationError, match="--config"):
        run("list --cluster-id 0a")
    settings = simulation.read_node_settings(f'[backup]\nrepository = "{simulation.settings.repository}"')
    monkeypatch.setattr(command, "read_node_settings", lambda: settings)
    assert_facts(run("list").output, "dumpL|first|second|recoverable")
    assert json.loads(run("fetch dumpL --to /dumps --json").output) == {
        "label": "dumpL",
        "files": ["/dumps/globals.sql"],
    }
    assert_facts(run("fetch dumpL --to /dumps").output, "/dumps/globals.sql|pg_restore")
    with pytest.raises(ConfigurationError, match="holdfast restore"):
        run("fetch first --to /dumps")


@pytest.mark.parametrize(
    ("result", "facts"),
    [
        (
            RESCUED,
            "public.t|DROP by transaction 701|00:00:03.000|backup first, on n2|1,200|NOTE|INSERT;|!Then run|!undo",
        ),
        (
            replace(
                RESCUED, backup=None, event=replace(EVENT, kind=EventKind.TIME), copy=replace(RESCUED.copy, rows=None)
            ),
            "first later commit by|delayed standby|dry run|!NOTE",
        ),
        (replace(RESCUED, event=replace(EVENT, partitions=tuple("abcdefghij"))), "only a,|j by"),
        (replace(RESCUED, event=replace(EVENT, partitions=tuple("abcdefghijk"))), "only a,|j, ... by"),
        (
            replace(RESCUED, other_events=tuple(replace(EVENT, xid=n) for n in range(11))),
            "--xid 10)|--xid 1)|!--xid 0)",
        ),
        (
            replace(
                RESCUED,
                copy=replace(RESCUED.copy, notes=("a note",)),
                dropped_objects=("view v",),
                cascades=(
                    Cascade("a", "a key", "holdfast a", "FIND;", "REPAIR;"),
                    Cascade("b", "dropped", note="Unlogged."),
                ),
            ),
            "a note|view v|a: a key. b: dropped. Unlogged.|holdfast a|FIND;|INSERT;|Then run|REPAIR;|!None",
        ),
    ],
)
def test_rescue_prints_the_event_the_copy_and_the_steps_in_their_order(
    monkeypatch: pytest.MonkeyPatch, result: RescueResult, facts: str
) -> None:
    monkeypatch.setattr("holdfast.features.backup.rescue.operations.rescue_table", AsyncMock(return_value=result))
    assert_facts(run("rescue t --dbname shop").output, facts)


def test_rescue_checks_its_options_and_takes_a_64_bit_id(monkeypatch: pytest.MonkeyPatch) -> None:
    rescue_table = AsyncMock(return_value=RESCUED)
    monkeypatch.setattr("holdfast.features.backup.rescue.operations.rescue_table", rescue_table)
    for options in ("--xid 1 --time 1h", "--into=", f"--into {32 * 'ä'}"):
        assert run(f"rescue t --dbname shop {options}").exit_code == 2
    for schema in ("a", 63 * "a"):
        output = run(f"rescue t --dbname shop --xid {3 * 2**32 + 2**31 + 7} --into {schema} --json").stdout
        assert rescue_table.call_args.args[1] == RescueRequest("shop", "t", 2**31 + 7, None, schema)
        assert RescueResult.from_json(output.encode()) == RESCUED


async def test_status_shows_both_repositories_from_the_dcs_and_the_report_of_the_primary(
    simulation: Simulation,
) -> None:
    async def describe(primary: Any = None, region: object = None) -> str:
        status = Mock(region=region, feature_values={"backups": await read_backup_status(create_client(dcs), primary)})
        return " / ".join(STATUS.sections["backups"](status))

    dcs = MemoryDcs("main")
    assert_facts(await describe(region=Mock(role="primary")), "backup create`|!/")
    assert_facts(await describe(region=Mock(role="standby", peer="east")), "region east|!/")
    summary = BackupSummary(newest=ListedBackup(FIRST), windows=(WINDOW,), restore_duration_ms=7000)
    await dcs.put(build_summary_key("main", 1), summary.to_json())
    await dcs.put(build_summary_key("main", 2), BackupSummary(newest=ListedBackup(SECOND)).to_json())
    await dcs.put(KEYS.archive, ArchiveState(3, at(9), 61_000).to_json())
    await dcs.put(KEYS.backup_jobs + "1", JOB.to_json())
    assert_facts(await describe(), "first (full|unverified|to 1970-01-01 00:01:01|7.00 s|expiry on n1|!lag|!NOT|!2:")
    position = WalPosition(3, Lsn(at(10) + 5))
    primary = Mock(position=position, archive=ArchiveState(3, at(10), 1000 * START_S - 3000))
    primary.second_archive = ArchiveState(3, at(10))
    assert_facts(
        await describe(primary), "lag: 5 B, 3.00 s|2: newest: second|NOT RECOVERABLE|list --repo 2`|2: archive lag: 5 B"
    )
    await dcs.put(build_summary_key("main", 1), BackupSummary(newest_logical=ListedBackup(DUMP)).to_json())
    assert_facts(await describe(), "dumpL|!NOT")
    dcs.set_fault(DcsFault.REFUSED)
    assert await describe() == ""


def test_status_shows_each_delayed_standby(simulation: Simulation) -> None:
    reports = None, DelayedStandbyReport(60, "starting"), DelayedStandbyReport(60, "replaying", Lsn(16), 1_939_000)
    nodes = [SimpleNamespace(name=f"n{number}", delayed_standby=report) for number, report in enumerate(reports)]
    first, second = STATUS.late_sections["delayed"](Mock(nodes=nodes))
    assert_facts(first, "n1|60 s|starting|!,")
    assert_facts(second, "n2|replaying|0/10|61 s")
