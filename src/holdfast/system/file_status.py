"""Tests for files that distinguish "absent" from "unknown".

`Path.exists` and its relatives return False after any error. A failing disk or a missing permission
would then look like an empty data directory, or like a WAL segment that needs no archiving. These functions raise
`OSError` instead, in every version.
"""

import errno
import os
import stat
from fnmatch import fnmatchcase
from pathlib import Path

_ABSENT = (errno.ENOENT, errno.ENOTDIR, errno.ELOOP)


def path_exists(path: os.PathLike[str]) -> bool:
    return _read_mode(path) != 0


def is_regular_file(path: os.PathLike[str]) -> bool:
    return stat.S_ISREG(_read_mode(path))


def is_directory(path: os.PathLike[str]) -> bool:
    return stat.S_ISDIR(_read_mode(path))


def is_symlink(path: os.PathLike[str]) -> bool:
    return stat.S_ISLNK(_read_mode(path, follow_symlinks=False))


def find_paths(directory: Path, pattern: str, *, skip_denied: bool = False) -> list[Path]:
    """Return the sorted paths that match a relative pattern without ``**``. The directory need not exist.

    Use this where an empty result permits a change: `Path.glob` skips a directory after any error.
    Raises `OSError`. With ``skip_denied``, a directory that this user may not list counts as empty.
    """
    if not is_directory(directory):
        return []
    first, _, rest = pattern.partition("/")
    try:
        with os.scandir(directory) as entries:
            paths = sorted(directory / entry.name for entry in entries if fnmatchcase(entry.name, first))
    except OSError as error:
        if error.errno in _ABSENT or (skip_denied and isinstance(error, PermissionError)):
            return []
        raise
    if not rest:
        return paths
    return [found for path in paths for found in find_paths(path, rest, skip_denied=skip_denied)]


def _read_mode(path: os.PathLike[str], *, follow_symlinks: bool = True) -> int:
    """Return the file's type and permissions, or 0 if there is no such file."""
    try:
        return os.stat(path, follow_symlinks=follow_symlinks).st_mode
    except ValueError:  # no file can have this name
        return 0
    except OSError as error:
        if error.errno in _ABSENT:
            return 0
        raise
