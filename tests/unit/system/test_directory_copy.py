"""Copying and cancellation of directory tree copies."""

import asyncio
import os
import stat
import threading
from pathlib import Path
from unittest import mock

import pytest

from holdfast.system import directory_copy
from holdfast.system.directory_copy import copy_tree, find_change_ns
from holdfast.system.files import supports_reflink
from holdfast.system.threads import run_in_thread


async def test_tree_is_copied_without_excluded_entries(tmp_path: Path) -> None:
    source, target = tmp_path / "source", tmp_path / "target"
    (source / "base" / "pg_wal").mkdir(parents=True)
    (source / "pg_wal").mkdir()
    (source / "pg_wal" / "0001").write_bytes(b"log")
    (source / "base" / "pg_wal" / "kept").write_bytes(b"excluded at the top level only")
    large = os.urandom(3 * 1024 * 1024 + 17)
    (source / "base" / "large").write_bytes(large)
    (source / "base" / "empty").touch()
    (source / "link").symlink_to("/somewhere/else")
    os.mkfifo(source / "pipe")
    target.mkdir()
    await copy_tree(source, target, ["pg_wal"])
    copied = {str(path.relative_to(target)) for path in target.rglob("*")}
    assert copied == {"base", "base/pg_wal", "base/pg_wal/kept", "base/large", "base/empty", "link"}
    assert (target / "base" / "large").read_bytes() == large
    assert (target / "link").readlink() == Path("/somewhere/else")
    assert stat.S_IMODE((target / "base").stat().st_mode) == 0o700
    assert stat.S_IMODE((target / "base" / "large").stat().st_mode) == 0o600


async def test_cancellation_waits_for_copy_thread_and_stops_writes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source, target = tmp_path / "source", tmp_path / "target"
    source.mkdir()
    target.mkdir()
    for number in range(20):
        (source / str(number)).write_bytes(b"x")
    started, resume = threading.Event(), threading.Event()

    def hang(original: int, copy: int) -> bool:
        started.set()
        resume.wait(60)
        return False

    monkeypatch.setattr(directory_copy, "try_reflink", hang)
    work = asyncio.create_task(copy_tree(source, target))
    assert await asyncio.to_thread(started.wait, 60)
    work.cancel()
    for _ in range(5):
        await asyncio.sleep(0)  # deliver the cancellation
    assert not work.done()
    resume.set()
    with pytest.raises(asyncio.CancelledError):
        await work
    assert [path.stat().st_size for path in target.iterdir()] == [0]


async def test_missing_source_raises(tmp_path: Path) -> None:
    with pytest.raises(FileNotFoundError):
        await copy_tree(tmp_path / "no such directory", tmp_path)


def test_reflink_probe_leaves_no_file(tmp_path: Path) -> None:
    source, probe = tmp_path / "source", tmp_path / "probe"
    source.write_bytes(b"x" * 4096)
    assert supports_reflink(source, probe) in (True, False)
    assert not probe.exists()
    assert supports_reflink(tmp_path / "nothing", probe) is False


async def test_run_in_thread_finishes_work_before_raising_cancellation() -> None:
    started, resume, ended = threading.Event(), threading.Event(), threading.Event()

    def work() -> None:
        started.set()
        resume.wait(60)
        ended.set()

    task = asyncio.create_task(run_in_thread(work))
    await asyncio.to_thread(started.wait, 60)
    task.cancel()
    await asyncio.sleep(0)
    assert not task.done()
    resume.set()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert ended.is_set()


def test_progress_examines_files_only_if_no_directory_has_changed(tmp_path: Path) -> None:
    (tmp_path / "base").mkdir()
    for number in range(100):
        (tmp_path / "base" / str(number)).touch()
    with mock.patch("os.lstat", wraps=os.lstat) as lstat:
        known_ns = find_change_ns(tmp_path, 0)
    assert known_ns > 0
    assert lstat.call_count < 10
    growing = tmp_path / "base" / "99"
    while growing.stat().st_ctime_ns <= known_ns:
        growing.write_bytes(b"x")
    known_ns = find_change_ns(tmp_path, known_ns)
    assert known_ns == growing.stat().st_ctime_ns
    assert find_change_ns(tmp_path, known_ns) == known_ns
