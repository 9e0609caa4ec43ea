"""Cancellable directory copy. It runs in a thread, so that no child process can outlive the agent."""

from __future__ import annotations

import asyncio
import os
import stat
import threading
from collections.abc import Callable, Iterable
from pathlib import Path

from holdfast.system.files import try_reflink

_CHUNK_BYTES = 8 * 1024 * 1024
PathPredicate = Callable[[Path], bool]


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
    pending = [(source, target)]
    while pending:
        source_dir, target_dir = pending.pop()
        for entry in os.scandir(source_dir):
            if cancelled.is_set():
                return
            if source_dir == source and entry.name in excluded:
                continue
            file_stat = entry.stat(follow_symlinks=False)
            copy = target_dir / entry.name
            if stat.S_ISLNK(file_stat.st_mode):
                copy.symlink_to(os.readlink(entry.path))
            elif stat.S_ISDIR(file_stat.st_mode):
                copy.mkdir(mode=0o700)
                _copy_ownership(copy, file_stat)
                pending.append((Path(entry.path), copy))
            elif stat.S_ISREG(file_stat.st_mode) and is_linked(Path(entry.path)):
                os.link(entry.path, copy)
            elif stat.S_ISREG(file_stat.st_mode):
                if is_zeroed(Path(entry.path)):
                    copy.touch(0o600, exist_ok=False)
                    os.truncate(copy, file_stat.st_size)
                else:
                    _copy_file(Path(entry.path), copy, cancelled)
                _copy_ownership(copy, file_stat)


def _copy_file(source: Path, target: Path, cancelled: threading.Event) -> None:
    with source.open("rb") as original, target.open("xb") as copy:
        os.fchmod(copy.fileno(), 0o600)
        if try_reflink(original.fileno(), copy.fileno()):
            return
        while not cancelled.is_set() and os.sendfile(copy.fileno(), original.fileno(), None, _CHUNK_BYTES):
            pass


def _copy_ownership(copy: Path, file_stat: os.stat_result) -> None:
    if os.geteuid() == 0:
        os.chown(copy, file_stat.st_uid, file_stat.st_gid)
