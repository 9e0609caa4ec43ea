"""The restore of a repository into the first node of a new cluster."""

import os
import shutil
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import psycopg
import pytest

from holdfast.agent.bootstrap_request import REQUEST_FILE
from holdfast.agent.config_service import COPY_FILE
from holdfast.agent.persistent_state import STATE_FILE, PersistentState
from holdfast.core.config.policy import Policy
from holdfast.core.model.archive import ArchiveState
from holdfast.core.model.cluster_config import ClusterConfig
from holdfast.core.model.errors import (
    BackupError,
    ConfigurationError,
    HostEnvironmentError,
    PostgresError,
    RepositoryDamageError,
)
from holdfast.core.model.lsn import Lsn
from holdfast.features.backup.configuration import StoredConfiguration
from holdfast.features.backup.planning import RestorePlan, RestoreTarget, StopPoint
from holdfast.features.backup.restore import (
    RestoreInProgressError,
    RestoreReport,
    RestoreRequest,
    check_destination,
    describe_plan,
    restore_node,
)
from holdfast.features.backup.types import VerificationRecord
from holdfast.postgres.config import read_settings
from holdfast.postgres.config_files import ServerFiles
from holdfast.postgres.programs import ProgramResult
from holdfast.postgres.volumes import read_tablespace_links
from holdfast.system.files import lock_exclusively
from tests.support.features.backup.history import ARCHIVE, SECOND, at, second
from tests.support.features.backup.simulation import (
    COPY_S,
    START_S,
    UNUSABLE,
    Simulation,
    simulation,
    write_files,
)

__all__ = ["simulation"]

END = RestoreTarget()
EARLY = RestoreTarget(xid=704)
"""The commit at 8.5, which needs few segments."""


def build_request(simulation: Simulation, target: RestoreTarget = EARLY, **options: Any) -> RestoreRequest:
    return RestoreRequest(simulation.read_node_settings(), target, **options)


async def restore(simulation: Simulation, target: RestoreTarget = EARLY, **options: Any) -> RestoreReport:
    request = build_request(simulation, target, **options)
    return await restore_node(simulation.repository, request, simulation.progress, START_S)


def read_state(simulation: Simulation) -> PersistentState:
    return PersistentState.from_json((simulation.node_dir / "state" / STATE_FILE).read_bytes())


def read_config(simulation: Simulation) -> ClusterConfig:
    return ClusterConfig.from_json(dict(read_state(simulation).first_entries)["config"].encode())


def configure(work_mem: str, **entries: str) -> StoredConfiguration:
    return StoredConfiguration(ServerFiles(parameters={"work_mem": work_mem}), entries)


def assert_notes(report: RestoreReport, *fragments: str) -> None:
    """Assert that each note has its fragment, and that there are no others."""
    assert len(report.notes) == len(fragments), report.notes
    for note, fragment in zip(report.notes, fragments, strict=True):
        assert fragment in note


async def test_restored_node_is_ready_to_create_a_cluster_with_the_settings_of_the_source(
    simulation: Simulation,
) -> None:
    policy = Policy().with_changes({"ramp_window_s": 7}).to_json().decode()
    entries = {"policy": policy, "suspects/1": "query", "leader": "n2"}
    files = ServerFiles(
        {"geqo": "off"}, parameters={"work_mem": "5MB"}, hba=simulation.read_node_settings().postgres.hba
    )
    await simulation.store_configuration(7, StoredConfiguration(files, entries))

    report = await restore(simulation, END)

    state = read_state(simulation)
    assert report == RestoreReport(
        source=simulation.repository.store.url,
        target=str(END),
        backup="second",
        backup_bytes=SECOND.size_bytes,
        wal_start_lsn=SECOND.start_lsn,
        wal_end_lsn=Lsn(at(10.5) + 32),
        done=True,
        cluster_id=state.cluster_id,
        epoch=4,
        recovered_until_ms=11_000,
        rpo_ms=1000 * (START_S - 11),
        rto_ms=1000 * COPY_S,
        configuration_ms=7000,
    )
    copy = (simulation.node_dir / "state" / COPY_FILE).read_text()
    assert (state.first_epoch, dict(state.first_entries)) == (
        4,
        {"config": copy, "policy": policy, "suspects/1": "query"},
    )
    assert read_config(simulation).parameters == {"work_mem": "5MB"}
    assert (simulation.node_dir / "state" / REQUEST_FILE).exists()
    assert not list(simulation.node_dir.glob("*/*restor*"))
    saved_dir = simulation.node_dir / "data.holdfast" / "source-configuration"
    assert dict(read_settings(saved_dir / "postgresql.conf")) == files.effective
    assert tuple((saved_dir / "pg_hba.conf").read_text().splitlines()) == files.hba
    assert [text for _, _, text in simulation.statements if "ROLE" in text] == [
        """ALTER ROLE "postgres" PASSWORD 'hash of first'""",
        """ALTER ROLE "holdfast_replication" PASSWORD 'hash of second'""",
    ]
    assert simulation.stages["Preparing the new cluster"] == [0, 1]


@pytest.mark.parametrize(
    ("target", "mark", "heartbeat_s", "until_ms", "rpo_ms"),
    [
        (END, None, None, 9500, 1_990_500),
        (END, ArchiveState(3, at(11)), 10, 10_000, 1_990_000),
        (EARLY, ARCHIVE.mark, 8, 8500, 1_991_500),
        (RestoreTarget(time=second(9)), ARCHIVE.mark, None, 8500, 500),
        (RestoreTarget(time=second(8.2)), ARCHIVE.mark, 8.3, 8300, 0),
        (replace(EARLY, inclusive=False), ARCHIVE.mark, None, None, None),
    ],
)
async def test_rpo_is_measured_from_the_newest_evidence_in_the_restored_data(
    simulation: Simulation,
    target: RestoreTarget,
    mark: ArchiveState | None,
    heartbeat_s: float | None,
    until_ms: int | None,
    rpo_ms: int | None,
) -> None:
    await simulation.set_archive(replace(ARCHIVE, mark=mark))
    simulation.answers["max(at)"] = [(heartbeat_s and second(heartbeat_s),)]
    report = await restore(simulation, target)
    assert (report.recovered_until_ms, report.rpo_ms) == (until_ms, rpo_ms)


@pytest.mark.parametrize(("major", "value"), [(16, None), (17, "off")])
async def test_login_triggers_are_off_where_they_exist(simulation: Simulation, major: int, value: str | None) -> None:
    simulation.set_cluster("0a", major)
    await restore(simulation)
    assert simulation.server.settings.get("event_triggers") == value


@pytest.mark.parametrize(
    ("is_stored", "restores_configuration", "parameters", "note"),
    [
        (False, True, {"max_connections": "400"}, "no stored configuration"),
        (True, False, {}, "as requested"),
    ],
)
async def test_without_a_stored_configuration_the_backups_files_apply(
    simulation: Simulation, is_stored: bool, restores_configuration: bool, parameters: dict[str, str], note: str
) -> None:
    simulation.engine.files["holdfast.conf"] = "max_connections = 400\n"
    if is_stored:
        await simulation.store_configuration(7, configure("5MB"))
    report = await restore(simulation, restores_configuration=restores_configuration)
    assert_notes(report, note)
    assert (report.configuration_ms, read_config(simulation).parameters) == (None, parameters)
    assert ("work_mem", "2MB") in read_settings(simulation.node_dir / "data" / "postgresql.conf")


async def test_report_names_all_that_differs_from_the_source(simulation: Simulation) -> None:
    policy = Policy().with_changes({"paused": True}).to_json().decode()
    await simulation.store_configuration(7, configure(UNUSABLE, policy=policy))
    simulation.engine.tablespaces = {"1": "/source/1", "2": "/source/2"}
    simulation.answers |= {
        "pg_subscription": [("a", "postgres", True), ("b", "closed", False)],
        "gid": [("1",), ("2",)],
    }
    simulation.unlogged.return_value = ["postgres.public.cache"]
    locations = {"1": simulation.root / "volume", "2": simulation.root / "spaces" / "2"}

    report = await restore(simulation, tablespace_dir=simulation.root / "spaces", tablespace_map={"1": locations["1"]})

    assert_notes(
        report,
        "subscription a ",
        "subscription b ",
        "postgres.public.cache",
        "2 prepared",
        f"tablespaces {locations['2']}",
        "work_mem",
        "data.holdfast/source-configuration",
        "paused = True",
    )
    assert report.tablespaces == simulation.engine.tablespaces
    assert read_tablespace_links(simulation.node_dir / "data") == locations
    assert read_config(simulation).parameters == {"max_prepared_transactions": "2"}
    assert ("closed", "postgres", 'ALTER SUBSCRIPTION "b" DISABLE') in simulation.statements


async def test_unknown_names_of_unlogged_tables_do_not_fail_the_restore(simulation: Simulation) -> None:
    simulation.unlogged.side_effect = PostgresError("too many clients")
    assert_notes(await restore(simulation), "no stored configuration", "too many clients")


async def test_dry_run_reports_a_failed_test_and_the_later_changes_of_the_configuration(simulation: Simulation) -> None:
    async def describe(stop: StopPoint = StopPoint(at(9))) -> RestoreReport:  # noqa: B008
        plan = RestorePlan(ARCHIVE, SECOND, stop, at(11))
        return (await describe_plan(simulation.repository, RestoreTarget(name="a"), plan, restores_configuration=True))[
            0
        ]

    await simulation.store_configuration(7, configure("5MB"))
    await simulation.repository.add_verification(VerificationRecord("second", 1, 1))
    url = simulation.repository.store.url
    expected = RestoreReport(url, 'restore point "a"', "second", 5000, at(7.1), at(9), configuration_ms=7000)
    assert await describe() == expected
    assert (await describe(StopPoint(second(9)))).wal_end_lsn == at(11)
    await simulation.store_configuration(9.1, configure("6MB"))
    await simulation.store_configuration(9.2, configure("5MB", other="entry"))
    assert await describe() == expected
    files = ServerFiles({"geqo": "off"}, parameters={"work_mem": "5MB"}, hba=("rule",))
    newest = await simulation.store_configuration(9.3, StoredConfiguration(files, {"policy": "{}"}))
    assert_notes(await describe(), ": HBA rules, geqo, the policy")
    await simulation.repository.store.delete(newest)
    await simulation.repository.add_verification(VerificationRecord("second", 1, 1, "bad page"))
    assert_notes(await describe(), "bad page", newest)
    with pytest.raises(RepositoryDamageError, match=newest):
        await describe(StopPoint(at(9.3)))


@pytest.mark.parametrize(
    ("positions", "damaged", "expected"),
    [
        ((6, 7, 8.5 + 32 / at(1), 9, 10, 10.5), None, ("8.5", ["9.0", "10.0"])),
        ((9, 10, 10.5), None, (None, ["9.0", "10.0"])),
        ((7, 9, 10), 9, ("7.0", [None, "10.0"])),
    ],
)
async def test_other_features_select_their_records_from_the_copies_around_the_end_of_replay(
    simulation: Simulation,
    monkeypatch: pytest.MonkeyPatch,
    positions: tuple[float, ...],
    damaged: int | None,
    expected: tuple[str | None, object],
) -> None:
    def select_records(earlier: dict[str, str], later: list[dict[str, str]], end_lsn: int) -> object:
        assert end_lsn == at(8.5) + 32
        return {"selected": str((earlier.get("at"), [copy.get("at") for copy in later]))}, ["its note"]

    part = SimpleNamespace(select_records=select_records)
    monkeypatch.setattr("holdfast.features.backup.restore.import_parts", lambda _: [part])
    for position in positions:
        stored = await simulation.store_configuration(position, configure("5MB", at=f"{position:.1f}"))
        if position == damaged:
            await simulation.repository.store.delete(stored)
    if expected[0] is not None:
        await simulation.store_configuration(8.7, configure("5MB", at="deposed primary"), timeline=1)
    report = await restore(simulation)
    assert dict(read_state(simulation).first_entries)["selected"] == str(expected)
    assert report.notes[-1] == "its note"
    assert ("holdfast migrate status" in str(report.notes)) == (damaged is not None)


@pytest.mark.parametrize(
    ("path", "is_refused"),
    [
        ("node/data/PG_VERSION", True),
        ("node/data.tablespaces/other", True),
        (f"node/state/{STATE_FILE}", True),
        ("volume/PG_17/table", True),
        ("volume/other", False),
        ("node/data/lost+found/1", False),
    ],
)
async def test_restore_overwrites_and_removes_nothing(simulation: Simulation, path: str, is_refused: bool) -> None:
    write_files(simulation.root, {path: "the operator's"})
    simulation.fatal_error = "a later failure"
    with pytest.raises(ConfigurationError if is_refused else BackupError):
        await restore(simulation, tablespace_map={"1": simulation.root / "volume"})
    assert bool(simulation.engine.reads) is not is_refused
    assert (simulation.root / path).read_text() == "the operator's"


async def test_files_that_appear_while_the_restore_plans_are_kept(simulation: Simulation) -> None:
    simulation.on_step = partial(write_files, simulation.node_dir, {"data.tablespaces/other": ""})
    with pytest.raises(ConfigurationError, match=r"data\.tablespaces is not empty"):
        await restore(simulation)
    assert os.listdir(simulation.node_dir / "data.tablespaces") == ["other"]


@pytest.mark.parametrize(("path", "content"), [("superuser", ""), ("replication", ""), ("data", "not a directory")])
def test_unusable_file_of_the_node_is_reported_beforehand(simulation: Simulation, path: str, content: str) -> None:
    write_files(simulation.node_dir, {path: content})
    with pytest.raises(ConfigurationError, match=f"node/{path}"):
        check_destination(build_request(simulation))


async def test_second_restore_leaves_the_running_one_alone(simulation: Simulation) -> None:
    write_files(simulation.node_dir, {"data.holdfast/restore/file": ""})
    with (
        lock_exclusively(simulation.node_dir / "data.holdfast", AssertionError()),
        pytest.raises(RestoreInProgressError),
    ):
        await restore(simulation)
    assert (simulation.node_dir / "data.holdfast/restore/file").exists()


def list_restored(simulation: Simulation) -> set[str]:
    """Return the files that a restore has written, apart from its work directory."""
    paths = [*simulation.node_dir.glob("*/*"), *simulation.node_dir.glob("data/*/*")]
    names = {str(path.relative_to(simulation.node_dir)) for path in paths}
    return {name for name in names if not name.startswith("data.holdfast/") or name.endswith("restoring")}


@pytest.mark.parametrize(("failure", "error_type"), [("statement", PostgresError), ("sync", HostEnvironmentError)])
async def test_failed_restore_leaves_the_node_empty(
    simulation: Simulation, failure: str, error_type: type[Exception]
) -> None:
    simulation.engine.tablespaces = {"1": "/source/1", "2": "/source/2"}
    if failure == "statement":
        simulation.answers["ALTER ROLE"] = psycopg.OperationalError("no space")
    else:
        simulation.results["initdb"] = ProgramResult(1, "", "no space")
    with pytest.raises(error_type, match="no space"):
        await restore(simulation, tablespace_map={"1": simulation.node_dir / "volume"})
    assert list_restored(simulation) == set()


@pytest.mark.parametrize("function", ["features.backup.restore.make_directory", "agent.first_node.write_durably"])
async def test_unwritable_state_directory_is_a_fault_of_the_host(
    simulation: Simulation, monkeypatch: pytest.MonkeyPatch, function: str
) -> None:
    monkeypatch.setattr(f"holdfast.{function}", Mock(side_effect=PermissionError("denied")))
    with pytest.raises(HostEnvironmentError, match=r"denied.*node\.state_dir"):
        await restore(simulation)
    assert list_restored(simulation) == set()


async def test_restore_that_was_killed_at_any_step_can_be_repeated(simulation: Simulation) -> None:
    simulation.engine.tablespaces = {"1": "/source/1", "2": "/source/2"}
    options: dict[str, Any] = {"tablespace_map": {"1": simulation.node_dir / "volume"}}
    states: dict[frozenset[str], Path] = {}

    def save_state() -> None:
        if (names := frozenset(list_restored(simulation))) not in states:
            states[names] = simulation.root / f"killed-{len(states)}"
            ignore = shutil.ignore_patterns("restore")
            shutil.copytree(simulation.node_dir, states[names], symlinks=True, ignore=ignore)

    simulation.on_step = save_state
    await restore(simulation, **options)
    simulation.on_step = lambda: None
    complete = list_restored(simulation)
    with pytest.raises(ConfigurationError, match="not empty"):
        await restore(simulation, **options)
    assert list_restored(simulation) == complete
    write_files(list(states.values())[-1], {f"state/{STATE_FILE}": "the last file of the killed restore"})
    assert len(states) > 5
    for state in states.values():
        shutil.rmtree(simulation.node_dir)
        state.rename(simulation.node_dir)
        await restore(simulation, **options)
        assert list_restored(simulation) == complete


async def test_state_of_a_killed_restore_is_removed_with_its_data_directory(simulation: Simulation) -> None:
    claim = simulation.node_dir / "data" / "holdfast-restore-1"
    files = ("data/PG_VERSION", f"data/{claim.name}", *(f"state/{n}" for n in (STATE_FILE, REQUEST_FILE, COPY_FILE)))
    write_files(simulation.node_dir, {"data.holdfast/restoring": f"{claim}\n", **dict.fromkeys(files, "")})
    with pytest.raises(BackupError, match="precedes"):
        await restore(simulation, RestoreTarget(lsn=at(1)))
    assert list_restored(simulation) == set()


async def test_directory_that_the_operator_has_refilled_after_a_killed_restore_is_kept(simulation: Simulation) -> None:
    claims = [simulation.node_dir / directory / "holdfast-restore-1" for directory in ("data", "data.tablespaces")]
    marker = "".join(f"{path}\n" for path in (*claims, simulation.node_dir / "data" / "PG_VERSION"))
    write_files(
        simulation.node_dir, {"data.holdfast/restoring": marker, "data/PG_VERSION": "", f"state/{STATE_FILE}": ""}
    )
    write_files(claims[1].parent, {claims[1].name: "", "1/PG_17/table": ""})
    before = list_restored(simulation)
    with pytest.raises(ConfigurationError, match="data is not empty"):
        await restore(simulation)
    assert list_restored(simulation) == before
