"""The hook for snapshots, on real file systems."""

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from holdfast.core.model.errors import HostEnvironmentError
from holdfast.postgres.snapshots import create_snapshot, list_snapshots, remove_snapshot
from tests.support.volumes import build_fill_script, mount_volume, run


@pytest.fixture
def data_dir(tmp_path: Path) -> Iterator[Path]:
    with mount_volume(tmp_path / "volume", "btrfs"):
        data_dir = tmp_path / "volume/data"
        for name in ("base/1", "pg_wal", "pg_tblspc", "../other"):
            (data_dir / name).mkdir(parents=True)
        yield data_dir


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ("rmdir pg_wal; ln -s ../other pg_wal", "pg_wal is a link"),
        ("ln -s /tmp pg_tblspc/16384", "16384 is a link"),
        ("btrfs subvolume create base/2", "base/2 is a link, a mount point or a subvolume"),
        ("mount --bind ../other pg_wal", "pg_wal is a link, a mount point"),
        ("mount --bind ../other $PWD", "no place for snapshots"),
        ("mount -t tmpfs tmpfs $PWD", "not on btrfs"),
        ("chown 1 .", "does not belong"),
        (build_fill_script(".", 90), "too little free space"),
    ],
)
def test_unsuitable_layout_gets_no_snapshot(data_dir: Path, change: str, message: str) -> None:
    run("sh", "-ec", f"cd {data_dir}; {change}")
    with pytest.raises(HostEnvironmentError, match=message):
        create_snapshot(data_dir, 1)
    assert list_snapshots(data_dir) == []


def test_snapshots_outlast_the_data_directory_and_are_bounded_without_an_agent(data_dir: Path) -> None:
    (data_dir / "base/1/2").write_text("rows")
    kept = create_snapshot(data_dir, 1).parent
    kept = kept.rename(f"{kept}.keep")
    shutil.rmtree(data_dir)
    run("btrfs", "subvolume", "create", data_dir)
    created = [create_snapshot(data_dir, 2) for _ in range(6)]
    with pytest.raises(HostEnvironmentError, match="has not removed"):
        create_snapshot(data_dir, 2)
    assert list_snapshots(data_dir) == created
    for snapshot in created:
        remove_snapshot(snapshot)
    assert list(kept.parent.iterdir()) == [kept]
    assert (kept / "data/base/1/2").read_text() == "rows"
    with pytest.raises(OSError, match="Read-only"):
        (kept / "data/base/1/2").unlink()
