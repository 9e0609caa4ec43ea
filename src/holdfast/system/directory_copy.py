"""Cancellable directory copy. It runs in a thread, so that no child process can outlive the agent."""

import asyncio
import contextlib
import os
import threading
from collections.abc import Callable, Iterable
from pathlib import Path

from holdfast.system.file_status import is_symlink
from holdfast.system.files import try_reflink

_CHUNK_BYTES = 8 * 1024 * 1024
PathPredicate = Callable[[str], bool]
"""Paths are strings, because building a `Path` costs more than the hard link that most files need."""


async def copy_tree(
    source: Path,
    target: Path,
    excluded: Iterable[str] = (),
    is_zeroed: PathPredicate = lambda _: False,
    is_linked: PathPredicate = lambda _: False,
) -> None:
    """Copy ``source`` into the existing directory ``target``, using reflinks if possible. Raises `OSError`.

    ``excluded`` names top-level entries. A file for which ``is_zeroed`` is true becomes a sparse file of the same size,
    and one for which ``is_linked`` is true a hard link. Cancellation waits until the thread has stopped writing.
    """
    cancelled = threading.Event()
    task = asyncio.ensure_future(
        asyncio.to_thread(_copy_directory, source, target, frozenset(excluded), is_zeroed, is_linked, cancelled)
    )
    try:
        await asyncio.shield(task)
    except asyncio.CancelledError:
        cancelled.set()
        await asyncio.wait([task])
        raise


def _copy_directory(
    source: Path,
    target: Path,
    excluded: frozenset[str],
    is_zeroed: PathPredicate,
    is_linked: PathPredicate,
    cancelled: threading.Event,
) -> None:
    pending = [(str(source), str(target))]
    while pending:
        source_dir, target_dir = pending.pop()
        for entry in os.scandir(source_dir):
            if cancelled.is_set():
                return
            if entry.name in excluded and source_dir == str(source):
                continue
            copy = f"{target_dir}/{entry.name}"
            if is_symlink(entry):
                os.symlink(os.readlink(entry.path), copy)
            elif entry.is_dir(follow_symlinks=False):
                os.mkdir(copy, 0o700)
                _copy_ownership(copy, entry.stat(follow_symlinks=False))
                pending.append((entry.path, copy))
            elif not entry.is_file(follow_symlinks=False):
                continue
            elif is_linked(entry.path):
                os.link(entry.path, copy)
            else:
                file_stat = entry.stat(follow_symlinks=False)
                if is_zeroed(entry.path):
                    Path(copy).touch(0o600, exist_ok=False)
                    os.truncate(copy, file_stat.st_size)
                else:
                    _copy_file(entry.path, copy, cancelled)
                _copy_ownership(copy, file_stat)


def _copy_file(source: str, target: str, cancelled: threading.Event) -> None:
    with open(source, "rb", buffering=0) as original, open(target, "xb", buffering=0) as copy:
        os.fchmod(copy.fileno(), 0o600)
        if try_reflink(original.fileno(), copy.fileno()):
            return
        while not cancelled.is_set() and os.sendfile(copy.fileno(), original.fileno(), None, _CHUNK_BYTES):
            pass


def _copy_ownership(copy: str, file_stat: os.stat_result) -> None:
    if os.geteuid() == 0:
        os.chown(copy, file_stat.st_uid, file_stat.st_gid)


def find_change_ns(root: Path, known_ns: int) -> int:
    """Return the time of a change below ``root`` that is later than ``known_ns``, or else ``known_ns``.

    Files are examined only if no directory has changed, which one does for each file of a running copy.
    """
    listing = [(directory, names) for directory, _, names in os.walk(root)]
    newest_ns = _read_newest_ns(directory for directory, _ in listing)
    if newest_ns <= known_ns:
        newest_ns = _read_newest_ns(f"{directory}/{name}" for directory, names in listing for name in names)
    return max(newest_ns, known_ns)


def _read_newest_ns(paths: Iterable[str]) -> int:
    newest_ns = 0
    for path in paths:
        with contextlib.suppress(OSError):
            newest_ns = max(newest_ns, os.lstat(path).st_ctime_ns)
    return newest_ns
