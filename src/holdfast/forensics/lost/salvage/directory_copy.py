"""Copies a directory so that the copy can be given up at any time, and dies with us: no process of its own does it."""

from __future__ import annotations

import asyncio
import fcntl
import os
import stat
import threading
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")

_FICLONE = 0x40049409
"""ioctl_ficlone(2)."""
_CHUNK_BYTES = 8 * 1024 * 1024


async def copy_tree(source: Path, target: Path, excluded: Iterable[str] = ()) -> None:
    """Copy what is in ``source`` into ``target``, which is there; blocks are shared where the file system can.

    ``left_out`` names entries at the top. When it is cancelled nobody writes to ``target`` any more. Raises OSError.
    """
    cancelled = threading.Event()
    task = asyncio.ensure_future(asyncio.to_thread(_copy_directory, source, target, frozenset(excluded), cancelled))
    try:
        await asyncio.shield(task)
    except asyncio.CancelledError:
        cancelled.set()
        await asyncio.wait([task])
        raise


async def run_in_thread(function: Callable[P, T], *arguments: P.args, **keywords: P.kwargs) -> T:
    """`asyncio.to_thread` that is not cancelled before the thread has ended: what follows may undo its work."""
    task = asyncio.ensure_future(asyncio.to_thread(function, *arguments, **keywords))
    try:
        return await asyncio.shield(task)
    except asyncio.CancelledError:
        await asyncio.wait([task])
        raise


def supports_reflink(source: Path, probe: Path) -> bool:
    """Whether copies cost no room; ``probe`` is made and removed."""
    try:
        with source.open("rb") as original, probe.open("wb") as copy:
            return _try_reflink(original.fileno(), copy.fileno())
    except OSError:
        return False
    finally:
        probe.unlink(missing_ok=True)


def _try_reflink(original: int, copy: int) -> bool:
    try:
        fcntl.ioctl(copy, _FICLONE, original)
    except OSError:
        return False
    return True


def _copy_directory(source: Path, target: Path, excluded: frozenset[str], cancelled: threading.Event) -> None:
    pending = [(source, target)]
    while pending:
        source_dir, target_dir = pending.pop()
        for entry in os.scandir(source_dir):
            if cancelled.is_set():
                return
            if source_dir == source and entry.name in excluded:
                continue
            file_stat, copy = entry.stat(follow_symlinks=False), target_dir / entry.name
            if stat.S_ISLNK(file_stat.st_mode):
                copy.symlink_to(os.readlink(entry.path))
            elif stat.S_ISDIR(file_stat.st_mode):
                copy.mkdir(mode=0o700)
                _copy_ownership(copy, file_stat)
                pending.append((Path(entry.path), copy))
            elif stat.S_ISREG(file_stat.st_mode):
                _copy_file(Path(entry.path), copy, cancelled)
                _copy_ownership(copy, file_stat)


def _copy_file(source: Path, target: Path, cancelled: threading.Event) -> None:
    with source.open("rb") as original, target.open("xb") as copy:
        os.fchmod(copy.fileno(), 0o600)
        if _try_reflink(original.fileno(), copy.fileno()):
            return
        while not cancelled.is_set() and os.sendfile(copy.fileno(), original.fileno(), None, _CHUNK_BYTES):
            pass


def _copy_ownership(copy: Path, file_stat: os.stat_result) -> None:
    if os.geteuid() == 0:
        os.chown(copy, file_stat.st_uid, file_stat.st_gid)
