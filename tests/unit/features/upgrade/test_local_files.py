"""The files of an in-place upgrade on one node: its checks, the package for a standby, and the exchange."""

import contextlib
import itertools
import os
import signal
import zipfile
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import psutil
import pytest

from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.errors import HostEnvironmentError, PostgresError
from holdfast.features.upgrade.local import checks, package
from holdfast.features.upgrade.local import directories as directories_module
from holdfast.features.upgrade.local.directories import UpgradeDirectories, _kill_pg_upgrade
from holdfast.features.upgrade.local.types import FinalWal, Stage
from holdfast.postgres.installation import Installation
from holdfast.postgres.layout import InstanceLayout
from holdfast.system.orphans import OWNER_VARIABLE
from tests.support.features.upgrade import in_place
from tests.support.ha.builders import at
from tests.support.postgres.files import SHUT_DOWN, Tree, name_segment, pack_control, read_tree, write_tree
from tests.support.procedures.interruption import lasting, refused, simulated

CONVERTED = replace(in_place.CONVERTED, system_identifier="8", old_major=15, major=18)
FINAL_WAL = FinalWal(at(1, 1), "", 0, (1,))
SEGMENT = name_segment(1, 1)
NEW: Tree = {"PG_VERSION": "18", "global/pg_control": pack_control(SHUT_DOWN, identifier=8), "pg_tblspc/": ""}
NEW = {**NEW, f"pg_wal/{SEGMENT}": "new", "base/5/1259": "new catalog"}
SETTINGS = {"wal_segment_size": "100", "max_slot_wal_keep_size": "1GB"}


@pytest.fixture(autouse=True)
def _omit_syncs_and_processes(monkeypatch: pytest.MonkeyPatch) -> None:
    async def call_at_once(function: Any, *arguments: object) -> object:
        return function(*arguments)

    monkeypatch.setattr(os, "fsync", lambda _: None)
    monkeypatch.setattr("psutil.disk_partitions", lambda **_: [])
    monkeypatch.setattr(directories_module, "run_in_thread", call_at_once)
    monkeypatch.setattr(directories_module, "find_server_processes", lambda _: [])
    monkeypatch.setattr(directories_module, "_kill_programs", mock.AsyncMock())


def create_node(root: Path, more: Tree | None = None) -> UpgradeDirectories:
    """Return a stopped server of version 15 with table 100 and unlogged table 200, whose contents name ``root``."""
    old: Tree = {"PG_VERSION": "15", "global/pg_control": pack_control(SHUT_DOWN), "pg_tblspc/": "", "pg_wal/": ""}
    tables = dict.fromkeys(("base/5/100", "base/5/100_vm", "base/5/200", "base/5/200_init"), root.name)
    write_tree(root / "data", {**old, **tables, "base/5/100_fsm": "", "postgresql.conf": "own", **(more or {})})
    write_tree(root, {"data.holdfast/": ""})
    return UpgradeDirectories(InstanceLayout(root / "data", root, None))


def link_tables(primary: UpgradeDirectories) -> package.Relations:
    """Do what pg_upgrade does, and return the relations from before."""
    relations = package.list_relations(primary.layout.data_dir, 15)
    write_tree(primary.new_dir, {**NEW, "base/5/201_init": "new"})
    write_tree(primary.work_dir, {f"final-wal/{SEGMENT}": "final"})
    for old, new in (("100", "101"), ("100_vm", "101_vm"), ("200", "201")):
        (primary.new_dir / "base/5" / new).hardlink_to(primary.layout.data_dir / "base/5" / old)
    return relations


def send_package(root: Path, standby_files: Tree | None = None) -> UpgradeDirectories:
    primary = create_node(root / "primary")
    package.write_package(primary, CONVERTED, FINAL_WAL, link_tables(primary))
    standby = create_node(root / "standby", standby_files)
    write_tree(standby.work_dir, {standby.package_file.name: primary.package_file.read_bytes()})
    return standby


def test_standby_keeps_all_of_its_own_files_of_a_table_and_none_of_an_unlogged_one(tmp_path: Path) -> None:
    standby = send_package(tmp_path, {"base/5/100.1": "segment"})
    standby.layout.data_dir.chmod(0o750)
    assert package.unpack(standby, CONVERTED) == FINAL_WAL
    expected = {"1259": "new catalog", "101": "standby", "101_vm": "standby", "101_fsm": "", "101.1": "segment"}
    assert read_tree(standby.new_dir / "base/5") == expected | {"201_init": "new"}
    assert read_tree(standby.work_dir / "final-wal") == {SEGMENT: "final"}
    assert [(standby.new_dir / name).stat().st_mode & 0o777 for name in ("base", "PG_VERSION")] == [0o750, 0o640]


@pytest.mark.parametrize("change", ["written", "removed", "replaced"])
def test_table_that_has_changed_during_the_conversion_is_refused(tmp_path: Path, change: str) -> None:
    primary = create_node(tmp_path)
    relations = link_tables(primary)
    path = primary.new_dir / "base/5/101_vm"
    modified_ns = path.stat().st_mtime_ns
    if change != "written":
        path.unlink()
    if change != "removed":
        path.touch()
        os.utime(path, ns=(0, 1 if change == "written" else modified_ns))
    with refused("base/5/100_vm", error=PostgresError):
        package.write_package(primary, CONVERTED, FINAL_WAL, relations)


def test_only_the_temporary_directory_may_be_a_link(tmp_path: Path) -> None:
    data_dir = create_node(tmp_path, {"base/pgsql_tmp": tmp_path}).layout.data_dir
    assert set(package.list_relations(data_dir, 15)) == {"base/5/100", "base/5/200"}
    write_tree(data_dir, {"base/6": tmp_path})
    with refused("base/6", error=PostgresError):
        package.list_relations(data_dir, 15)


@pytest.mark.parametrize("name", ["base/../../x", "postgresql.conf", "pg_tblspc/1/PG_15_202/x"])
def test_package_cannot_write_outside_the_new_version(tmp_path: Path, name: str) -> None:
    standby = send_package(tmp_path)
    with zipfile.ZipFile(standby.package_file, "a") as archive:
        archive.writestr(name, "")
    with refused(name, error=PostgresError):
        package.unpack(standby, CONVERTED)
    assert not standby.new_dir.exists()


def test_unsuitable_package_is_refused(tmp_path: Path) -> None:
    standby = send_package(tmp_path, {"base/5/100_init": ""})
    with refused("another attempt", error=PostgresError):
        package.unpack(standby, replace(CONVERTED, timeline=99))
    with refused("base/5/100", "reinit", error=PostgresError):
        package.unpack(standby, CONVERTED)
    standby.package_file.write_bytes(b"PK")
    with refused("damaged", error=PostgresError):
        package.unpack(standby, CONVERTED)


def convert(root: Path) -> UpgradeDirectories:
    """Return a node at `Stage.READY`, with a tablespace and a separate WAL directory."""
    node = create_node(root, {"pg_tblspc/9": root / "space"})
    node.layout.wal_dir.rmdir()
    write_tree(root, {"data/pg_wal": root / "wal", f"wal/{SEGMENT}": "old", "space/PG_15_1/t": "old"})
    node.begin_conversion(15, 18)
    write_tree(node.new_dir, {**NEW, "pg_tblspc/9": root / "space"})
    write_tree(root, {"space/PG_18_2/t": "new"})
    (node.layout.data_dir / "global/pg_control").rename(node.layout.data_dir / "global/pg_control.old")
    node.end_conversion(CONVERTED, FINAL_WAL)
    return node


@simulated
async def test_activation_is_completed_after_a_crash_at_each_rename(tmp_path: Path) -> None:
    node = convert(tmp_path)
    data_dir = node.layout.data_dir
    rename = Path.rename
    crashes = itertools.cycle((False, True))

    def rename_or_crash(path: Path, target: Path) -> None:
        if next(crashes):
            raise InterruptedError
        rename(path, target)

    for _ in range(20):
        with mock.patch.object(Path, "rename", rename_or_crash), contextlib.suppress(InterruptedError):
            await node.activate()
        can_start = (data_dir / "PG_VERSION").exists() and (data_dir / "global/pg_control").exists()
        assert can_start is (node.read_stage() is Stage.ACTIVE)
        with refused(error=PostgresError):
            await node.revert()
    assert read_tree(node.find_retired_wal()) == {SEGMENT: "old"}
    await node.clean_up()
    assert set(read_tree(data_dir)) == {
        *("PG_VERSION", "global/pg_control", "base/5/1259", "pg_tblspc/9", "pg_wal", "postgresql.conf")
    }
    assert read_tree(tmp_path / "wal") | read_tree(tmp_path / "space") == {SEGMENT: "new", "PG_18_2/t": "new"}
    assert node.read_stage() is Stage.NONE


@simulated
async def test_activation_needs_complete_files_of_a_server_that_has_not_run_and_reversal_removes_them(
    tmp_path: Path,
) -> None:
    node = convert(tmp_path)
    with refused("PG_18_2", error=HostEnvironmentError):
        node.begin_conversion(15, 18)
    with refused("not installed"):
        await node.clean_up()
    await node.suspend()
    write_tree(node.layout.data_dir, {"global/pg_control": "started", "postmaster.pid": ""})
    with mock.patch.object(directories_module, "find_server_processes", return_value=[1]), refused("running"):
        await node.activate()
    with refused("clone"):
        await node.activate()
    with (
        mock.patch("holdfast.postgres.volumes.remove_entry", side_effect=InterruptedError),
        pytest.raises(InterruptedError),
    ):
        await node.revert()
    assert (node.read_stage(), node.read_converted()) == (Stage.CONVERTING, None)
    with refused("no complete"):
        await node.activate()
    await node.revert()
    assert read_tree(tmp_path / "wal") | read_tree(tmp_path / "space") == {SEGMENT: "old", "PG_15_1/t": "old"}
    assert (node.read_stage(), node.work_dir.exists()) == (Stage.NONE, False)


@pytest.mark.parametrize(
    ("files", "free_bytes", "facts"),
    [
        ({}, {"data": 5760, "space": 1200, "pg_wal": 960}, []),
        ({}, {"data": 5759, "space": 1199, "pg_wal": 959}, ["data has", "space has", "pg_wal has"]),
        ({"data/base/6": Path("/"), "data/pg_xact": Path("/")}, {}, ["pg_xact", "base/6"]),
        ({"space/PG_18_2/": ""}, {}, ["PG_18_2"]),
        ({"data/pg_tblspc/10": Path("../../space")}, {}, ["pg_tblspc/10"]),
    ],
)
def test_directories_need_plain_entries_and_space_for_four_copies_of_the_catalogs(
    tmp_path: Path, files: Tree, free_bytes: dict[str, int], facts: list[str]
) -> None:
    node = create_node(tmp_path, {"pg_tblspc/9": tmp_path / "space"})
    write_tree(tmp_path, {"space/": "", **files})
    before = read_tree(tmp_path)
    with mock.patch.object(checks, "get_free_bytes", lambda path: free_bytes.get(path.name, 2**30)):
        refusals = list(checks.check_directories(node, 18, checks.Workload(copied_bytes=1000), SETTINGS))
    assert all(fact in refusal.problem for fact, refusal in zip(facts, refusals, strict=True))
    assert read_tree(tmp_path) == before


def test_file_system_without_hard_links_is_refused(tmp_path: Path) -> None:
    with mock.patch.object(Path, "hardlink_to", side_effect=OSError(18, "cross-device")):
        (refusal,) = checks.check_directories(create_node(tmp_path), 18, checks.Workload(), SETTINGS)
    assert "cross-device" in refusal.problem


@pytest.mark.parametrize(
    ("old", "new", "slot_limit", "repository", "facts"),
    [
        ((16, 9), (17, 6), "1GB", None, []),
        ((17, 5), (18, 0), "-1", None, []),
        ((17, 5), (18, 0), "1GB", None, ["17.6"]),
        ((16, 9), (17, 0), "1GB", None, ["17.6"]),
        ((18, 0), (18, 1), "-1", None, ["not newer"]),
        ((14, 0), (18, 0), "-1", None, ["lacks pg_upgrade:"]),
        ((16, 9), (18, 0), "-1", "s3://b", ["pgBackRest"]),
    ],
)
def test_programs_must_be_complete_and_recent_enough(
    old: tuple[int, int], new: tuple[int, int], slot_limit: str, repository: str | None, facts: list[str]
) -> None:
    first, second = (Installation(Path(str(version[0])), version, "setting") for version in (old, new))
    with (
        mock.patch.object(os, "access", lambda path, _: path != Path("14/pg_upgrade")),
        mock.patch.object(checks, "find_pgbackrest_problem", return_value="pgBackRest"),
    ):
        settings = {"max_slot_wal_keep_size": slot_limit}
        refusals = list(checks.check_programs(first, second, mock.Mock(repository=repository), settings))
    assert all(fact in str(refusal) for fact, refusal in zip(facts, refusals, strict=True))


@simulated
async def test_estimate_adds_the_large_objects_and_the_copied_files_to_the_trial(tmp_path: Path) -> None:
    workload = checks.Workload()
    for _ in range(2):
        await workload.add_database(mock.AsyncMock(side_effect=[[(2000, 59 * 2**19)], [("lib",), (None,)]]))
    write_tree(tmp_path, dict.fromkeys(("pg_xact/0", "pg_xact/1", "pg_multixact/a/0", "pg_multixact/b/0"), ""))
    workload.add_transaction_status(tmp_path)
    assert workload == checks.Workload(4000, 60 * 2**20, {"lib"})
    assert workload.estimate_downtime_s(10) == pytest.approx(13 + 2 + 2)


@pytest.mark.parametrize("is_stuck", [False, True])
@simulated
async def test_only_the_upgrades_own_postmaster_is_asked_to_stop_and_is_killed_if_it_is_stuck(
    tmp_path: Path, is_stuck: bool
) -> None:
    own = mock.Mock(pid=1, cmdline=lambda: ["-b"])
    others = [mock.Mock(cmdline=list), mock.Mock(cmdline=own.cmdline)]
    others[1].parent.return_value = own
    processes = [mock.Mock(cmdline=mock.Mock(side_effect=psutil.NoSuchProcess(2))), own, *others]
    own.send_signal = mock.Mock(side_effect=lambda _: None if is_stuck else processes.clear())
    kill = mock.AsyncMock(side_effect=lambda *_: processes.clear())
    replacements: dict[str, Any] = {"kill_server_processes": kill, "DiskExecutor": mock.Mock(), "_POLL_S": 1}
    with (
        mock.patch.multiple(directories_module, find_server_processes=lambda _: list(processes), **replacements),
        mock.patch.object(directories_module, "ProgramActivity", return_value=mock.Mock(sample=int)),
        lasting(Timeouts().start_timeout_ms / 1000 if is_stuck else 0, 3),
    ):
        await create_node(tmp_path).stop_old_server()
    own.send_signal.assert_called_with(signal.SIGINT)
    assert (kill.called, any(process.send_signal.called for process in others)) == (is_stuck, False)


@pytest.mark.parametrize(("cwd", "owner", "is_killed"), [("/w", "/w", True), ("/w", "/x", False), ("/x", "/w", False)])
def test_only_a_program_of_this_upgrade_is_killed(cwd: str, owner: str, is_killed: bool) -> None:
    process = mock.Mock(cwd=lambda: cwd, environ=lambda: {OWNER_VARIABLE: owner})
    hidden = [mock.Mock(cwd=mock.Mock(side_effect=error)) for error in (psutil.AccessDenied(), psutil.NoSuchProcess(2))]
    with mock.patch.object(psutil, "process_iter", return_value=[*hidden, process]):
        assert _kill_pg_upgrade(Path("/w")) is process.kill.called is is_killed
