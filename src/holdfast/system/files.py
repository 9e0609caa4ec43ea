"""Atomic and durable file operations, with ownership for the PostgreSQL user.

All functions block, and raise `OSError` unless they say otherwise. An ``owner`` of None means this process's user.
"""

import fcntl
import os
import stat
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import BinaryIO

from holdfast.core.model.errors import ConfigurationError
from holdfast.system.account import OsUser, read_confined
from holdfast.system.file_status import is_directory

_FICLONE = 0x40049409  # ioctl_ficlone(2)
_GROUP_ACCESS = stat.S_ISGID | stat.S_IRWXG


def write_durably(path: Path, data: bytes | str, owner: OsUser | None, mode: int = 0o600) -> None:
    """Replace ``path`` atomically; when this returns, the new content survives a power failure."""
    write_atomically(path, data, owner, mode, synced=True)
    sync_directory(path.parent)


def write_atomically(
    path: Path, data: bytes | str, owner: OsUser | None, mode: int = 0o600, *, synced: bool = False
) -> None:
    """Replace the content of ``path`` with ``data``. See `open_atomically`."""
    with open_atomically(path, owner, mode, synced=synced) as stream:
        stream.write(data.encode() if isinstance(data, str) else data)


@contextmanager
def open_atomically(path: Path, owner: OsUser | None, mode: int = 0o600, *, synced: bool = False) -> Iterator[BinaryIO]:
    """Yield a temporary file that is renamed to ``path`` on success and removed on failure.

    Readers see either the old or the new content. Only with ``synced`` does this also hold after a power failure.
    """
    descriptor, temporary = tempfile.mkstemp(prefix=f".{path.name}.", dir=path.parent)
    try:
        with os.fdopen(descriptor, "wb") as stream:
            yield stream
            os.fchmod(stream.fileno(), mode)
            if owner is not None:
                os.fchown(stream.fileno(), owner.uid, owner.gid)
            if synced:
                stream.flush()
                os.fsync(stream.fileno())
        os.replace(temporary, path)
    except BaseException:
        Path(temporary).unlink(missing_ok=True)
        raise


def read_secret(path: Path) -> str:
    """Return the password or token in a file. Raises `ConfigurationError` if the file cannot be read."""
    try:
        return read_confined(path).strip()
    except (OSError, UnicodeDecodeError) as error:
        reason = error.strerror if isinstance(error, OSError) else "not a text file"
        raise ConfigurationError(f"{path}: {reason}: restore the file, or run as the cluster's owner") from error


def get_default_mode() -> int:
    """Return the permissions that the umask gives a new file. Not thread-safe."""
    umask = os.umask(0o077)
    os.umask(umask)
    return 0o666 & ~umask


def write_if_changed(path: Path, data: str, owner: OsUser | None) -> bool:
    """Replace ``path`` atomically if its content differs; return whether it did."""
    try:
        if path.read_bytes() == data.encode():
            return False
    except FileNotFoundError:
        pass
    write_atomically(path, data, owner, 0o600)
    return True


def remove_durably(path: Path) -> bool:
    """Remove a file; return whether it existed."""
    try:
        path.unlink()
    except FileNotFoundError:
        return False
    sync_directory(path.parent)
    return True


def make_directory(path: Path, owner: OsUser | None, mode: int = 0o700) -> None:
    """Create a directory and its missing parents for ``owner``. Existing ones are not changed."""
    if is_directory(path):
        return
    if not is_directory(path.parent):
        make_directory(path.parent, owner, 0o711)
    path.mkdir(mode=mode)
    path.chmod(mode)
    if owner is not None:
        os.chown(path, owner.uid, owner.gid)
    sync_directory(path.parent)


def revoke_group_access(directory: Path, owner: OsUser | None) -> None:
    """Undo the access that Kubernetes gives a pod's ``fsGroup`` to every file when it mounts a volume.

    PostgreSQL refuses such a data directory or key, and libpq ignores such a password file. Nothing changes unless
    ``directory`` is set-group-ID and writable by its group. Only the files of ``owner`` (by default, of this user) are
    changed. Failures are left to the program that needs the file.
    """
    uid = os.geteuid() if owner is None else owner.uid
    with suppress(OSError):
        if directory.stat().st_mode & _GROUP_ACCESS != _GROUP_ACCESS:
            return
        # Each directory follows its contents, so that an interrupted repair is repeated.
        for _, _, names, parent in os.fwalk(directory.resolve(), topdown=False):
            for name in (*names, "."):
                with suppress(OSError):
                    _revoke_group_access(name, parent, uid)


def _revoke_group_access(name: str, parent: int, uid: int) -> None:
    descriptor = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=parent)
    try:
        status = os.fstat(descriptor)
        if status.st_uid == uid and status.st_mode & stat.S_IWGRP:
            os.fchmod(descriptor, stat.S_IMODE(status.st_mode) & ~_GROUP_ACCESS)
    finally:
        os.close(descriptor)


@contextmanager
def lock_exclusively(path: Path, error_if_locked: Exception) -> Iterator[None]:
    """Hold the ``flock`` of an existing file or directory, without waiting. Also raises `OSError`."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise error_if_locked from None
        yield
    finally:
        os.close(descriptor)


def sync_file(path: Path) -> None:
    descriptor = os.open(path, os.O_RDWR)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def sync_directory(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def supports_reflink(source: Path, probe: Path) -> bool:
    """Return whether a copy of ``source`` at ``probe`` can share its blocks. ``probe`` is created and removed."""
    try:
        with source.open("rb") as original, probe.open("wb") as copy:
            return try_reflink(original.fileno(), copy.fileno())
    except OSError:
        return False
    finally:
        probe.unlink(missing_ok=True)


def try_reflink(original: int, copy: int) -> bool:
    """Make the file descriptor ``copy`` share the blocks of ``original``; return False if that is unsupported."""
    try:
        fcntl.ioctl(copy, _FICLONE, original)
    except OSError:
        return False
    return True


def change_owner(path: Path, user: OsUser | None) -> None:
    """Give a file or a directory tree to ``user``, without following links. Blocks."""
    if user is None:
        return
    for directory, subdirectories, files in os.walk(path, topdown=False):
        for name in (*subdirectories, *files):
            os.lchown(Path(directory, name), user.uid, user.gid)
    os.lchown(path, user.uid, user.gid)
