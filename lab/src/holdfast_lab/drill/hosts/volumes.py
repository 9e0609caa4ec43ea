"""File systems that can be frozen or filled, mounted in the drill's private mount namespace."""

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path

from holdfast_lab.drill.errors import FaultInjectionError

VOLUME_DIR = "/var/lib/holdfast"
"""The directory in which a host keeps the data directory and the agent's state."""


class VolumeKind(StrEnum):
    """Backing of a volume."""

    FREEZABLE = "ext4 on a loop device"
    BTRFS = "btrfs on a loop device"
    SMALL = "a sized tmpfs"


@dataclass(frozen=True, slots=True)
class Volume:
    """File system for a node's data directory. With `with_agent`, it also holds the agent's state and log."""

    kind: VolumeKind
    size_mb: int
    with_agent: bool = False


def mount(volume: Volume, disk: Path) -> None:
    """Mount the volume on the disk of a host that has not booted yet. Raises `FaultInjectionError`."""
    mount_point = Path(f"{disk}{VOLUME_DIR}")
    _mount_file_system(volume, mount_point)
    if volume.with_agent:
        _bind(mount_point / "log", disk / "var/log/journal")
    else:
        _bind(disk / "var/lib/holdfast-state", mount_point / "state")


@contextmanager
def mount_small_volume(mount_point: Path, size_mb: int) -> Iterator[None]:
    """Mount a tmpfs on an existing directory. Its content is lost when the block ends."""
    _run("mount", "-t", "tmpfs", "-o", f"size={size_mb}m,mode=0711", "tmpfs", str(mount_point))
    try:
        yield
    finally:
        _run("umount", "--lazy", str(mount_point))


def _bind(source: Path, target: Path) -> None:
    source.mkdir()
    target.mkdir(exist_ok=True)
    _run("mount", "--bind", str(source), str(target))


def _mount_file_system(volume: Volume, mount_point: Path) -> None:
    mount_point.mkdir(mode=0o711)
    if volume.kind is VolumeKind.SMALL:
        _run("mount", "-t", "tmpfs", "-o", f"size={volume.size_mb}m,mode=0711", "tmpfs", str(mount_point))
        return
    image = mount_point.with_name(f"{mount_point.name}.img")
    with image.open("wb") as file:
        file.truncate(volume.size_mb << 20)
    if volume.kind is VolumeKind.BTRFS:
        _run("mkfs.btrfs", "-q", str(image))
    else:
        _run("mkfs.ext4", "-q", "-E", "lazy_itable_init=0,nodiscard", str(image))
    _run("mount", "-o", "loop", str(image), str(mount_point))
    shutil.rmtree(mount_point / "lost+found", ignore_errors=True)


class FrozenVolume:
    """A frozen file system. A child process thaws it, even if the drill is killed."""

    def __init__(self, mount_point: Path) -> None:
        script = 'fsfreeze -f "$1" && echo frozen && { read -r line; fsfreeze -u "$1"; }'
        self._freeze_process = subprocess.Popen(
            ["sh", "-c", script, "sh", str(mount_point)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            start_new_session=True,
        )
        assert self._freeze_process.stdout is not None
        if self._freeze_process.stdout.readline().strip() != b"frozen":
            assert self._freeze_process.stderr is not None
            stderr = self._freeze_process.stderr.read().decode().strip()
            self.thaw()
            raise FaultInjectionError(f"could not freeze the file system: {stderr}")

    def thaw(self) -> None:
        """Thaw the file system. Idempotent."""
        for stream in (self._freeze_process.stdin, self._freeze_process.stdout, self._freeze_process.stderr):
            if stream is not None and not stream.closed:
                stream.close()
        self._freeze_process.wait()


def fill_volume(mount_point: Path) -> int:
    """Use all free space for a ballast file and return the number of bytes written."""
    written = 0
    descriptor = os.open(mount_point / "ballast", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    try:
        for block in (1 << 20, 4096):
            try:
                while True:
                    written += os.write(descriptor, bytes(block))
            except OSError:
                continue
    finally:
        os.close(descriptor)
    return written


def resize_small_volume(mount_point: Path, size_bytes: int) -> None:
    """Change the size of a tmpfs. Raises `FaultInjectionError` if its files need more."""
    _run("mount", "--options-mode=ignore", "-o", f"remount,size={size_bytes}", str(mount_point))


def is_full(mount_point: Path) -> bool:
    probe = mount_point / "probe"
    try:
        probe.write_bytes(bytes(8192))
    except OSError:
        return True
    finally:
        probe.unlink(missing_ok=True)
    return False


def remove_ballast(mount_point: Path) -> None:
    (mount_point / "ballast").unlink(missing_ok=True)


def _run(*command: str) -> None:
    environment = {**os.environ, "PATH": os.environ.get("PATH", "") + ":/usr/sbin:/sbin"}
    try:
        result = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    except OSError as error:
        raise FaultInjectionError(f"could not run `{command[0]}`: {error.strerror}") from error
    if result.returncode != 0:
        raise FaultInjectionError(f"`{' '.join(command)}` failed: {result.stderr.strip() or result.returncode}")
