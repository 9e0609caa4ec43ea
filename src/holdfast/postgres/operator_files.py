"""The operator's files in a server's directories, which are set aside while they would break a rewind or a clone.

pg_rewind deletes or overwrites every file of its target and fails on one that it cannot write. Both pg_rewind and
pg_basebackup fail on a file that the source server cannot read (PostgreSQL manual, "pg_rewind", Warning).
All functions block, and may raise OSError.
"""

import contextlib
import errno
import os
import re
import shutil
from collections.abc import Iterable
from pathlib import Path
from urllib.parse import quote, unquote

from holdfast.postgres import volumes
from holdfast.postgres.layout import InstanceLayout
from holdfast.system.file_status import is_directory, is_regular_file, is_symlink
from holdfast.system.files import make_directory, sync_directory, sync_file

_TEMPORARY = re.compile(r"\..+\.\w{8}")
"""A temporary file of `files.write_atomically`, which belongs to the agent for a moment."""


def find_foreign(layout: InstanceLayout, major: int) -> list[Path]:
    """Return the top-level entries of the data, WAL and tablespace directories that are not this server's."""
    patterns = volumes.Volumes(None, None, volumes.read_tablespace_links(layout.data_dir)).build_entry_patterns(major)
    patterns |= {layout.wal_dir.resolve(): volumes.WAL_ENTRY, layout.data_dir: volumes.DATA_ENTRY}
    return [
        entry
        for directory, pattern in patterns.items()
        if _is_server_writable(layout, directory)
        for entry in volumes.list_entries(directory)
        if not pattern.fullmatch(entry.name)
        and not (directory == layout.data_dir and entry.name in volumes.CONFIGURATION_FILES)
        and not any(other.is_relative_to(entry) for other in patterns)
    ]


def find_unreadable(layout: InstanceLayout, major: int) -> list[Path]:
    """Return the foreign entries that the server cannot read, and therefore neither uses nor can send."""
    entries = (entry for entry in find_foreign(layout, major) if not _TEMPORARY.fullmatch(entry.name))
    return [entry for entry in entries if not has_access(layout, entry, os.R_OK)]


def protect_from_rewind(layout: InstanceLayout, major: int) -> None:
    """Set aside all foreign entries, and the configuration files that pg_rewind could not overwrite."""
    files = [path for name in volumes.CONFIGURATION_FILES if is_regular_file(path := layout.data_dir / name)]
    unwritable = [path for path in files if is_symlink(path) or not has_access(layout, path, os.W_OK)]
    set_aside(layout, [*find_foreign(layout, major), *unwritable])


def set_aside(layout: InstanceLayout, entries: Iterable[Path]) -> None:
    """Move entries out of the server's directories until `restore_set_aside` is called."""
    for entry in entries:
        is_tree = is_directory(entry) and not is_symlink(entry) and entry.name != volumes.LOST_AND_FOUND
        if is_tree and entry.parent != layout.data_dir:
            raise OSError(errno.EBUSY, "directory may be in use by another program", str(entry))
        make_directory(layout.set_aside_dir, layout.owner)
        saved = layout.set_aside_dir / quote(str(entry), safe="")
        if os.path.lexists(saved):
            raise OSError(errno.EEXIST, "an earlier file of this name is still set aside", str(saved))
        try:
            move_entry(entry, saved)
        except PermissionError:
            if entry.name != volumes.LOST_AND_FOUND:
                raise
            entry.rmdir()  # only root can move it; this fails unless it is empty, and fsck creates it when needed


def restore_set_aside(layout: InstanceLayout, *, replace: bool) -> None:
    """Return the entries that were set aside. ``replace`` those that pg_rewind has copied from its source meanwhile."""
    for saved in volumes.list_entries(layout.set_aside_dir):
        entry = Path(unquote(saved.name))
        if (
            not entry.is_absolute()
            or not _is_server_writable(layout, entry.parent)
            or (os.path.lexists(entry) and not replace)
        ):
            continue
        if all(is_directory(path) and not is_symlink(path) for path in (entry, saved)):
            with contextlib.suppress(OSError):
                volumes.merge_missing(entry, saved, overwrite=volumes.is_extension_data(entry))
        volumes.remove_entry(entry)
        move_entry(saved, entry)


def move_entry(source: Path, target: Path) -> None:
    """Move an entry, also to another file system. ``target`` appears only when it is complete."""
    try:
        source.rename(target)
    except OSError as error:
        if error.errno != errno.EXDEV or source.is_mount():
            raise
        incomplete = target.with_name(".holdfast-incomplete")
        volumes.remove_entry(incomplete)
        copy_entry(source, incomplete)
        incomplete.rename(target)
        sync_directory(target.parent)
        volumes.remove_entry(source)


def copy_entry(source: Path, target: Path) -> None:
    file_stat = source.lstat()
    if is_symlink(source):
        target.symlink_to(source.readlink())
    elif is_directory(source):
        target.mkdir(mode=0o700)
        for entry in source.iterdir():
            copy_entry(entry, target / entry.name)
        sync_directory(target)
    else:
        shutil.copyfile(source, target)
        sync_file(target)
    shutil.copystat(source, target, follow_symlinks=False)
    with contextlib.suppress(PermissionError):
        os.lchown(target, file_stat.st_uid, file_stat.st_gid)


def _is_server_writable(layout: InstanceLayout, directory: Path) -> bool:
    """Return whether the server may change a directory. An agent that runs as root must not follow links elsewhere."""
    return is_directory(directory) and has_access(layout, directory, os.W_OK)


def has_access(layout: InstanceLayout, path: Path, access: int) -> bool:
    """Return whether the server's user has ``access`` (``os.R_OK`` or ``os.W_OK``); True if there is no such file."""
    try:
        file_stat = path.stat()
    except FileNotFoundError:
        return True
    except PermissionError:
        return False
    if layout.owner is None:
        return os.access(path, access)
    is_in_group = file_stat.st_gid == layout.owner.gid or _has_acl(path)  # an ACL grants at most the group's bits
    shift = 6 if file_stat.st_uid == layout.owner.uid else 3 if is_in_group else 0
    return bool(file_stat.st_mode >> shift & access)


def _has_acl(path: Path) -> bool:
    with contextlib.suppress(OSError):
        return "system.posix_acl_access" in os.listxattr(path)
    return False
