"""The directories of a server: their record, their mounts, and the replacement of their contents."""

import contextlib
import errno
import os
import shutil
import struct
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import psutil
import pytest

from holdfast.core.model.errors import HostEnvironmentError
from holdfast.postgres import mounts, volumes
from holdfast.postgres.layout import WORK_DIR, InstanceLayout
from holdfast.postgres.volumes import Volumes, find_volumes, get_staging_dir, record_volumes
from holdfast.system.account import OsUser
from tests.support.postgres.files import SHUT_DOWN, Tree, name_segment, pack_control, read_tree, write_tree

SEGMENT = name_segment(1, 1)


@pytest.fixture(autouse=True)
def mounted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> set[Path]:
    """Return the mount points of a host that runs no server, and has no fstab."""
    points: set[Path] = set()
    monkeypatch.setattr(
        psutil, "disk_partitions", lambda all: [SimpleNamespace(mountpoint=str(p)) for p in points if all]
    )
    monkeypatch.setattr(psutil, "process_iter", lambda attributes: [])
    monkeypatch.setattr(mounts, "FSTAB", tmp_path / "fstab")
    return points


@pytest.fixture
def linked(layout: InstanceLayout, tmp_path: Path) -> Volumes:
    """Create a server of version 17 with a WAL directory, a tablespace, and files of the operator in each."""
    data: Tree = {
        "PG_VERSION": "17",
        "global/pg_control": pack_control(SHUT_DOWN),
        "base/old": "",
        "pg_hba.conf": "old",
    }
    write_tree(layout.data_dir, {**data, "pg_ident.conf": "old", "notes": "own"})
    write_tree(layout.data_dir, {"pg_wal": tmp_path / "wal", "pg_tblspc/9": tmp_path / "space"})
    write_tree(tmp_path / "wal", {SEGMENT: struct.pack("=24xQ", 7), "archive_status/": "", "notes": "own"})
    write_tree(tmp_path / "space", {"PG_17_202/old": "", "PG_16_201/other": ""})
    return Volumes("7", tmp_path / "wal", {"9": tmp_path / "space"})


def test_volumes_are_known_after_the_data_directory_was_lost(layout: InstanceLayout, linked: Volumes) -> None:
    assert find_volumes(layout) == linked
    record_volumes(layout)
    shutil.rmtree(layout.data_dir)
    shutil.rmtree(linked.tablespaces["9"])
    assert find_volumes(layout) == linked
    write_tree(layout.data_dir, {"global/pg_control": pack_control(SHUT_DOWN, identifier=8)})
    assert find_volumes(layout) == Volumes("8", None, {})
    write_tree(layout.agent_dir, {"volumes.json": "{"})
    assert find_volumes(layout) == Volumes("8", None, {})


def test_dropped_tablespace_and_unlinked_wal_directory_are_forgotten(
    layout: InstanceLayout, linked: Volumes, mounted: set[Path]
) -> None:
    record_volumes(layout)
    (layout.data_dir / "pg_tblspc/9").unlink()
    layout.wal_dir.unlink()
    layout.wal_dir.mkdir()
    assert find_volumes(layout) == replace(linked, wal=None)
    shutil.rmtree(linked.tablespaces["9"])
    mounted.add(layout.wal_dir)
    record_volumes(layout)
    shutil.rmtree(layout.data_dir)
    mounted.clear()
    assert find_volumes(layout) == Volumes("7", layout.wal_dir, {})


@pytest.mark.parametrize("source", ["record", "fstab"])
def test_empty_directory_is_refused_while_its_volume_is_not_mounted(
    layout: InstanceLayout, tmp_path: Path, mounted: set[Path], source: str
) -> None:
    volume, other = tmp_path / "a volume", tmp_path / "other"
    directories = [other, volume / "space"]
    write_tree(tmp_path, {"other/archive_status/": "", "a volume/space/PG_17_202/": ""})
    mounted.update((tmp_path, volume))
    if source == "record":
        mounts.record_mounts(layout, directories)
    else:
        mounts.FSTAB.write_text(f"# /dev/a {tmp_path}/new\n/dev/b {tmp_path}/a\\040volume ext4\n")
    mounted.remove(volume)
    mounts.require_mounted(layout, directories)
    shutil.rmtree(volume)
    mounts.record_mounts(layout, directories)
    mounts.require_mounted(layout, [tmp_path / "new"])
    with pytest.raises(HostEnvironmentError, match=f'"{volume}".*{"mounts.json" if source == "record" else "fstab"}'):
        volumes.prepare_staging(layout, directories)
    mounted.add(volume)
    mounts.require_mounted(layout, directories)


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("data/lost+found/", True),
        (f"data/{WORK_DIR}/", True),
        ("data/notes", False),
        *((f"data/notes data/{name}", True) for name in ("PG_VERSION", "pg_wal/")),
        *((f"data/notes data.holdfast/{name}", True) for name in ("volumes.json", "half-done")),
    ],
)
def test_data_directory_is_one_that_is_empty_or_has_been_a_servers(
    layout: InstanceLayout, tmp_path: Path, name: str, expected: bool
) -> None:
    write_tree(tmp_path, dict.fromkeys(name.split(), ""))
    assert volumes.is_data_directory(layout) is expected


@pytest.mark.parametrize(
    ("identifier", "major", "is_owned", "foreign"),
    [("7", 17, True, None), ("7", 18, False, None), ("8", 17, True, "wal"), ("7", 17, False, "space")],
)
def test_directory_with_files_of_another_server_is_refused(
    layout: InstanceLayout, linked: Volumes, identifier: str, major: int, is_owned: bool, foreign: str | None
) -> None:
    write_tree(layout.wal_dir, {name_segment(1, 2): ""})
    arguments = layout, replace(linked, system_identifier=identifier), linked.paths if is_owned else [], major
    if foreign is None:
        volumes.require_exclusive(*arguments)
    else:
        with pytest.raises(HostEnvironmentError, match=f'/{foreign}"'):
            volumes.require_exclusive(*arguments)


@pytest.mark.parametrize(
    ("program", "version", "link", "is_refused"),
    [
        ("postgres", "17", "pg_wal", True),
        ("postmaster", "17", "pg_tblspc/5", True),
        ("postgres", "16", "pg_tblspc/5", False),
        ("postgres", "17", "unrelated", False),
        ("bash", "17", "pg_wal", False),
    ],
)
def test_directory_that_a_running_server_links_to_is_refused(
    layout: InstanceLayout,
    linked: Volumes,
    program: str,
    version: str,
    link: str,
    is_refused: bool,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    write_tree(tmp_path / "other", {"PG_VERSION": version, link: tmp_path / ("wal" if link == "pg_wal" else "space")})
    running = [(program, tmp_path / "other"), ("postgres", layout.data_dir), ("postgres", tmp_path), ("postgres", None)]
    processes = [SimpleNamespace(info={"name": name, "cwd": cwd}) for name, cwd in running]
    monkeypatch.setattr(psutil, "process_iter", lambda attributes: processes)
    with pytest.raises(HostEnvironmentError) if is_refused else contextlib.nullcontext():
        volumes.require_exclusive(layout, linked, linked.paths, 17)


@pytest.mark.parametrize(("uid", "user"), [(0, "root"), (54321, "54321")])
def test_directory_that_cannot_be_created_gets_a_command_that_does(
    layout: InstanceLayout, tmp_path: Path, uid: int, user: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Path, "mkdir", Mock(side_effect=PermissionError(errno.EACCES, "denied")))
    with pytest.raises(HostEnvironmentError, match=f"denied.*install -d -o {user} -m 700 '{tmp_path}/a b'"):
        volumes.prepare_staging(replace(layout, owner=OsUser("", uid, uid)), [tmp_path / "a b"])


def stage(layout: InstanceLayout, linked: Volumes) -> None:
    volumes.prepare_staging(layout, linked.paths)
    space, wal = map(get_staging_dir, linked.paths)
    files = {"PG_VERSION": "17", "global/pg_control": "new", "pg_hba.conf": "new", "notes": "new"}
    write_tree(layout.staging_dir, {**files, "pg_wal": wal, "pg_tblspc/9": space})
    write_tree(wal, {name_segment(2, 2): "new"})
    write_tree(space, {"PG_17_202/new": ""})


@pytest.mark.parametrize("is_mounted", [False, True])
def test_staged_copy_replaces_only_the_files_of_the_server(
    layout: InstanceLayout, linked: Volumes, tmp_path: Path, mounted: set[Path], is_mounted: bool
) -> None:
    mounted.update([layout.data_dir] * is_mounted)
    write_tree(tmp_path / "wal", {f"{WORK_DIR}/staging/left over": ""})
    layout.standby_record.touch()
    stage(layout, linked)
    assert layout.staging_dir.is_relative_to(layout.data_dir) is is_mounted
    volumes.install_staged(layout, linked, 17, b"marker")
    volumes.discard_staging(layout)
    assert read_tree(layout.data_dir) == {
        "PG_VERSION": "17",
        "global/pg_control": "new",
        "pg_hba.conf": "new",
        "pg_ident.conf": "old",
        "notes": "own",
        "pg_wal": tmp_path / "wal",
        "pg_tblspc/9": tmp_path / "space",
    }
    assert read_tree(tmp_path / "wal") == {name_segment(2, 2): "new", "notes": "own"}
    assert read_tree(tmp_path / "space") == {"PG_17_202/new": "", "PG_16_201/other": ""}
    assert read_tree(layout.agent_dir).keys() == {"volumes.json", "mounts.json"}


@pytest.mark.parametrize("was_complete", [True, False])
@pytest.mark.parametrize("failing", ["PG_17_202", SEGMENT, "pg_wal", "staging/global"])
def test_interrupted_replacement_leaves_the_old_server_or_the_marker(
    layout: InstanceLayout, linked: Volumes, failing: str, was_complete: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def read_server() -> list[object]:
        trees = map(read_tree, (layout.data_dir, *linked.paths))
        return [{name: text for name, text in tree.items() if WORK_DIR not in name} for tree in trees]

    def rename(source: Path, target: Path) -> Path:
        if source.match(failing):
            raise OSError(errno.EIO, "injected")
        os.rename(source, target)
        return target

    if not was_complete:
        layout.incomplete_marker.touch()
    stage(layout, linked)
    before = read_server()
    monkeypatch.setattr(Path, "rename", rename)
    with pytest.raises(OSError, match="injected"):
        volumes.install_staged(layout, linked, 17, b"marker")
    is_undone = not failing.startswith("staging")
    assert (read_server() == before, layout.is_complete()) == (is_undone, is_undone and was_complete)


def test_discarded_contents_are_only_those_of_the_server(
    layout: InstanceLayout, linked: Volumes, tmp_path: Path
) -> None:
    volumes.discard_contents(layout, linked, 17)
    remaining = {"data/pg_hba.conf", "data/pg_ident.conf", "data/notes", "wal/notes", "space/PG_16_201/other"}
    assert read_tree(tmp_path).keys() == remaining


def test_merge_keeps_existing_files_except_the_data_of_extensions(tmp_path: Path) -> None:
    names = ["file", "tls/key", "pg_ext/sub/data", "linked/key"]
    write_tree(tmp_path / "source", dict.fromkeys([*names, "tls/new", "linked/new", "conflict/file"], "new"))
    write_tree(tmp_path / "target", {**dict.fromkeys(names[:3], "old"), "conflict": "old", "linked": Path("tls")})
    volumes.merge_missing(tmp_path / "source", tmp_path / "target")
    kept = {"file": "old", "tls/key": "old", "conflict": "old", "linked": Path("tls")}
    assert read_tree(tmp_path / "target") == {**kept, "tls/new": "new", "pg_ext/sub/data": "new"}
