"""The hooks for snapshots and for growth, on real file systems."""

import asyncio
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from holdfast.core.model.errors import HostEnvironmentError
from holdfast.features.deploy.privileged_service import grow_volume
from holdfast.features.deploy.provision.rendering import read_default_grow_script
from holdfast.postgres.snapshots import create_snapshot, list_snapshots, remove_snapshot
from holdfast.system.helper_client import CeilingError
from tests.support.project_files import read_commands
from tests.support.volumes import GIB, build_fill_script, expect_release, mount_volume, private_mounts, run

SCRIPT = read_default_grow_script()


def fill(volume: Path, percent: int) -> None:
    run("sh", "-ec", build_fill_script(volume, percent))


def grow(volume: Path, ceiling_bytes: int, text: str = SCRIPT) -> None:
    script = volume.with_name("grow")
    script.write_text(text)
    script.chmod(0o700)
    asyncio.run(grow_volume(str(volume), ceiling_bytes, script))


@pytest.mark.parametrize("file_system", ["btrfs", "ext4", "xfs"])
def test_volume_grows_once_despite_an_interruption_and_stops_at_its_ceiling(tmp_path: Path, file_system: str) -> None:
    if file_system == "ext4" and "sys_resource" not in run("setpriv", "--dump"):
        pytest.skip("not applicable: a mounted ext4 cannot grow without CAP_SYS_RESOURCE")
    volume = tmp_path / "volume"
    with mount_volume(volume, file_system) as image:
        fill(volume, 75)
        grow(volume, 9 * GIB)
        assert image.stat().st_size == GIB // 2

        fill(volume, 83)
        with pytest.raises(HostEnvironmentError, match="no larger"):
            grow(volume, 9 * GIB, "#!/bin/sh\n")
        for step in ("losetup --set-capacity", "case $file_system"):
            with pytest.raises(HostEnvironmentError, match="exit status -9"):
                grow(volume, 9 * GIB, SCRIPT.replace(step, f"kill -9 $$; {step}"))
        grow(volume, 9 * GIB)
        assert 0.9 * GIB < shutil.disk_usage(volume).total <= image.stat().st_size == GIB

        fill(volume, 83)
        for ceiling_bytes in (GIB, GIB // 2):
            with pytest.raises(CeilingError):
                grow(volume, ceiling_bytes)
        os.chown(image, 1, 1)
        with pytest.raises(HostEnvironmentError, match="other than root"):
            grow(volume, 9 * GIB)
        assert image.stat().st_size == GIB


@pytest.mark.parametrize("change", ["chown 1 a", "chown 1 a/b", "chmod g+w a", "chmod 1777 a/b"])
def test_volume_grows_only_by_a_path_that_no_other_user_can_redirect(tmp_path: Path, change: str) -> None:
    volume = tmp_path / "volume"
    with mount_volume(volume, "btrfs") as image:
        fill(volume, 83)
        run("sh", "-ec", f"cd {tmp_path}; mount --mkdir --bind volume a/b/c; {change}")
        try:
            with pytest.raises(HostEnvironmentError, match="bind-mount"):
                grow(tmp_path / "a/b/c", GIB)
            assert image.stat().st_size == GIB // 2
            grow(volume, GIB)
            assert image.stat().st_size == GIB
        finally:
            run("umount", tmp_path / "a/b/c")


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


def test_repeating_the_manual_does_not_replace_the_image_of_a_mounted_volume(tmp_path: Path) -> None:
    script = read_commands("admin/first-response.md", "Growing a volume")[0]
    script = script.replace("/var/lib", str(tmp_path)).replace("/etc", str(tmp_path)).replace("2GiB", "256MiB")
    command = "env", f"LIBMOUNT_FSTAB={tmp_path}/fstab", "sh", "-c", f"{script}\ntrue"
    image = tmp_path / "holdfast.img"
    with private_mounts():
        run(*command)
        inode = image.stat().st_ino
        with expect_release(image):
            run(*command)
            run("umount", tmp_path / "holdfast")
    assert image.stat().st_ino == inode
    image.unlink()
