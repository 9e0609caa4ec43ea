"""Snapshots of a data directory, on a model of btrfs."""

import contextlib
import os
import shutil
import stat
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest

from holdfast.core.model.errors import HostEnvironmentError
from holdfast.postgres import snapshots
from holdfast.postgres.snapshots import create_snapshot, list_snapshots, remove_snapshot, require_self_contained
from tests.support.postgres.files import write_tree

GIB = 1 << 30
PROGRAM = """#!/bin/sh
[ ! -e "$0.fails" ] || { echo "the reason" >&2; exit 1; }
[ "$2" != snapshot ] || mkdir "$5"
"""


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    """Return a host with a btrfs file system at ``volume``, whose root is the subvolume."""
    write_tree(tmp_path, {"volume/data/base/5/1": "", "volume/data/log": Path("elsewhere"), "btrfs": PROGRAM})
    (tmp_path / "btrfs").chmod(0o700)
    model = SimpleNamespace(
        data_dir=tmp_path / "volume/data", free=10 * GIB, total=100 * GIB, program=tmp_path / "btrfs"
    )
    model.mounts = {tmp_path: "ext4", tmp_path / "volume": "btrfs"}
    monkeypatch.setattr(snapshots, "_SUBVOLUME_INODE", (tmp_path / "volume").stat().st_ino)
    monkeypatch.setattr(shutil, "disk_usage", lambda path: model)
    monkeypatch.setattr(shutil, "which", lambda name, path: model.program)
    monkeypatch.setattr(
        psutil,
        "disk_partitions",
        lambda all: [SimpleNamespace(mountpoint=str(path), fstype=kind) for path, kind in model.mounts.items() if all],
    )
    return model


def test_snapshot_is_listed_under_its_final_name_and_can_be_removed(
    host: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    create_snapshot(host.data_dir, 3, dry_run=True)
    assert list_snapshots(host.data_dir) == []
    copy = create_snapshot(host.data_dir, 3)
    (snapshot,) = list_snapshots(host.data_dir)
    assert (copy, snapshot.name.endswith("Z-epoch-3")) == (snapshot / "data", True)
    assert stat.S_IMODE(snapshot.parent.stat().st_mode) == 0o700
    with pytest.raises(HostEnvironmentError, match="not a subvolume"):
        remove_snapshot(snapshot)

    monkeypatch.setattr(snapshots, "_SUBVOLUME_INODE", snapshot.stat().st_ino)
    host.program.with_suffix(".fails").touch()
    with pytest.raises(HostEnvironmentError, match="the reason"):
        remove_snapshot(snapshot)
    (partial,) = list_snapshots(host.data_dir)
    assert partial.suffix == ".partial"
    host.program.with_suffix(".fails").unlink()
    remove_snapshot(partial)
    assert os.listdir(snapshot.parent) == []


@pytest.mark.parametrize(
    ("changes", "mounts", "fact"),
    [
        ({"free": 10 * GIB - 1}, {}, "free space"),
        ({"free": 2 * GIB - 1, "total": 10 * GIB}, {}, "free space"),
        ({"free": GIB - 1, "total": 4 * GIB}, {}, "free space"),
        ({"free": GIB, "total": 4 * GIB, "program": None}, {}, "btrfs-progs"),
        ({}, {"..": "xfs"}, "not on btrfs"),
        ({}, {".": "btrfs"}, "is a mount point"),
        ({}, {"base/5": "btrfs"}, "base/5 is a link"),
        ({}, {"base/5/1": "btrfs"}, "base/5/1 is a link"),
    ],
)
def test_snapshot_is_refused_if_it_would_be_incomplete_or_fill_the_volume(
    host: SimpleNamespace, changes: dict[str, object], mounts: dict[str, str], fact: str
) -> None:
    vars(host).update(changes)
    host.mounts |= {(host.data_dir / name).resolve(): kind for name, kind in mounts.items()}
    with pytest.raises(HostEnvironmentError, match=fact):
        create_snapshot(host.data_dir, 3, dry_run=True)


def test_snapshot_needs_a_subvolume_and_room_among_the_earlier_ones(
    host: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = snapshots.get_snapshots_dir(host.data_dir)
    write_tree(directory, {f"20260101T000000.000Z-epoch-{name}/": "" for name in (*range(5), "renamed")})
    create_snapshot(host.data_dir, 3)
    with pytest.raises(HostEnvironmentError, match="has not removed"):
        create_snapshot(host.data_dir, 3)
    monkeypatch.setattr(snapshots, "_SUBVOLUME_INODE", host.data_dir.parents[1].stat().st_ino)
    with pytest.raises(HostEnvironmentError, match="does not belong"):
        create_snapshot(host.data_dir, 3)


@pytest.mark.parametrize(("link", "is_table"), [("pg_wal", False), ("pg_tblspc/9", False), ("base/5/2", True)])
def test_link_among_the_tables_is_found_only_if_they_are_listed(
    host: SimpleNamespace, link: str, is_table: bool
) -> None:
    write_tree(host.data_dir, {link: host.program, "global/pg_control": ""})
    with pytest.raises(HostEnvironmentError, match=link):
        require_self_contained(host.data_dir)
    with contextlib.nullcontext() if is_table else pytest.raises(HostEnvironmentError):
        require_self_contained(host.data_dir, lists_tables=False)
