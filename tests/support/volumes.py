"""Real file systems on loop devices, which the kernel releases even if the test is killed."""

import ctypes
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import chdir, contextmanager
from pathlib import Path

import pytest

from holdfast.core.model.deadline import WaitOutcome
from holdfast.system.waiting import Wait

GIB = 1024**3
_CLONE_FS = 0x200
_CLONE_NEWNS = 0x20000


def run(*command: str | Path) -> str:
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout.strip()


@contextmanager
def private_mounts() -> Iterator[None]:
    """Move this thread to a new mount namespace, with the threads and processes that it starts."""
    if os.geteuid() != 0 or not all(map(shutil.which, ("mkfs.btrfs", "mkfs.ext4", "mkfs.xfs"))):
        pytest.skip("loop devices require root, btrfs-progs, e2fsprogs and xfsprogs")
    libc = ctypes.CDLL(None)
    with open("/proc/thread-self/ns/mnt", "rb") as original, chdir("."):
        assert libc.unshare(_CLONE_NEWNS) == 0
        try:
            run("mount", "--make-rprivate", "/")
            yield
        finally:
            assert libc.unshare(_CLONE_FS) == 0
            assert libc.setns(original.fileno(), _CLONE_NEWNS) == 0


@contextmanager
def expect_release(*images: Path) -> Iterator[None]:
    """Check that the loop devices of the images are gone after the block."""
    inodes = {str(image.stat().st_ino) for image in images}

    def list_attached() -> set[str]:
        return inodes.intersection(run("losetup", "--noheadings", "--output=BACK-INO").split())

    assert list_attached() == inodes
    yield
    assert Wait(60).until_sync(lambda: not list_attached()) is WaitOutcome.DONE


@contextmanager
def mount_volume(mount_point: Path, file_system: str) -> Iterator[Path]:
    """Mount a new file system of 512 MiB in a private namespace, and yield its image."""
    image = mount_point.with_suffix(".img")
    with private_mounts():
        image.touch(0o600)
        os.truncate(image, GIB // 2)
        run(f"mkfs.{file_system}", "-q", image)
        run("mount", "--mkdir", "-o", "loop", image, mount_point)
        with expect_release(image):
            try:
                yield image
            finally:
                run("umount", "--recursive", mount_point)
                image.unlink()


def build_fill_script(mount_point: Path | str, percent: int) -> str:
    """Return the shell commands that allocate files until df(1) shows a percentage."""
    return (
        f"set -- $(df -B1 --output=used,avail {mount_point} | tail -n 1)\n"
        f"fallocate -l $((($1 + $2) * {percent} / 100 - $1)) $(mktemp {mount_point}/ballast.XXXX)\n"
        f"sync -f {mount_point}"
    )
