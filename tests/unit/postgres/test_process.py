"""What the agent concludes from /proc about the server's processes, and the patience of a shutdown."""

import asyncio
import itertools
import signal
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import psutil
import pytest

from holdfast.postgres import process, standby_names_reload
from holdfast.postgres.process import PidFile, Postmaster
from holdfast.postgres.standby_names_reload import ReloadTracker
from holdfast.system import linux, procfs
from tests.support.simulated_time import in_simulated_time


class Proc(dict[str, bytes]):
    """The files of postmaster 1 and its children."""

    def add(self, pid: int, title: str, state: str = "S", timeslices: int = 5, parent: int = 1) -> None:
        title = f"postgres: n1: {title}" if title else "postgres\0-D"
        self[f"/proc/{pid}/cmdline"] = title.encode()
        self[f"/proc/{pid}/stat"] = f"{pid} (a) b) {state} {parent} 0".encode()
        self[f"/proc/{pid}/schedstat"] = f"1000000 2000000 {timeslices} 9".encode()
        self[f"/proc/{pid}/io"] = b"syscr: 1\nsyscw: 40\n"
        children = f"/proc/{parent}/task/{parent}/children"
        self[children] = self.get(children, b"") + b" %d" % pid

    def read(self, path: str) -> bytes:
        if path not in self:
            raise FileNotFoundError(path)
        return self[path]


@pytest.fixture
def proc(monkeypatch: pytest.MonkeyPatch) -> Proc:
    files = Proc({"/proc/1/task/1/children": b""})
    files.add(1, "", parent=0)
    for module in (process, procfs):
        monkeypatch.setattr(module, "read_kernel_file", files.read)
    monkeypatch.setattr(process, "_find_children", process._list_children)
    return files


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("1" + "\n" * 7 + "ready   \nmore\n", PidFile(1, "ready")),
        ("1" + "\nx" * 6, PidFile(1, "")),
        *((text, None) for text in ("", "x", "0", "-7")),
    ],
)
def test_pid_file_names_a_postmaster_and_its_status(tmp_path: Path, text: str, expected: PidFile | None) -> None:
    assert PidFile.read(tmp_path) is None
    (tmp_path / "postmaster.pid").write_text(text)
    assert PidFile.read(tmp_path) == expected


def test_known_child_that_the_kernel_omits_is_kept_while_it_lives(proc: Proc) -> None:
    for pid, state, parent in ((2, "S", 1), (3, "Z", 1), (4, "S", 9), (5, "S", 1)):
        proc.add(pid, "" if pid == 5 else "walreceiver", state, parent=parent)
    proc["/proc/1/task/1/children"] = b"5"
    assert process.read_child_titles(1, known=[2, 3, 4, 6]) == {2: "postgres: n1: walreceiver", 5: ""}


def test_processes_are_selected_by_title_among_the_oldest_and_the_newest(
    proc: Proc, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(process, "_MAX_WATCHED_CHILDREN", 2)
    titles = [
        "startup recovering",
        "",
        "app app [local] authentication",
        "walreceiver streaming",
        "app app [local] idle",
    ]
    for pid, title in enumerate(titles, 2):
        proc.add(pid, title)
    assert (sorted(process.list_recovery_processes(1)), process.list_login_processes(1)) == ([1, 2, 5], [1, 3])
    assert process.list_login_processes(9) == [9]


@pytest.mark.parametrize(
    ("state", "timeslices", "expected"),
    [("S", 7, {1: 0, 2: 7}), ("D", 7, {1: 0, 2: 7}), ("R", 7, None), ("S", 0, None)],
)
def test_timeslices_count_only_if_no_process_waits_for_a_cpu(
    proc: Proc, state: str, timeslices: int, expected: dict[int, int] | None
) -> None:
    proc.add(1, "", timeslices=0, parent=0)
    proc.add(2, "checkpointer", state, timeslices)
    assert process.read_timeslice_counts(1) == expected


@pytest.mark.parametrize(
    ("schedstat", "runnable_ms", "counts"),
    [
        (b"1000000 2000000 5", 3, {1: 5}),
        (b"0 0 0", None, None),
        (b"1", None, None),
        (b"x x x", None, None),
        (None, None, None),
    ],
)
def test_scheduler_statistics_are_optional(
    proc: Proc, schedstat: bytes | None, runnable_ms: int | None, counts: dict[int, int] | None
) -> None:
    del proc["/proc/1/schedstat"]
    proc.update({} if schedstat is None else {"/proc/1/schedstat": schedstat})
    assert (process.read_runnable_ms(1), process.read_timeslice_counts(1)) == (runnable_ms, counts)


@pytest.mark.parametrize(
    ("other", "state", "activity"), [("logger", "S", (40, 0)), ("", "D", (40, 5)), ("app app [local] idle", "D", None)]
)
def test_checkpointer_shows_progress_only_after_the_backends_have_exited(
    proc: Proc, other: str, state: str, activity: tuple[int, int] | None
) -> None:
    proc.add(2, other, "D", 99)
    assert process.read_checkpointer_activity(1) is None
    proc.add(3, "checkpointer", state)
    assert process.read_checkpointer_activity(1) == activity


@pytest.mark.parametrize("state", "SRTt")
def test_state_of_the_startup_process_is_not_that_of_another_child(proc: Proc, state: str) -> None:
    proc.add(2, "logger", "S")
    proc.add(3, "checkpointer", "T")
    proc.add(4, "startup waiting", state)
    assert process.read_idle_startup_process(1) == ((4, "postgres: n1: startup waiting") if state == "S" else None)
    assert process.is_startup_process_stopped(1) is (state in "Tt")
    del proc["/proc/4/stat"]
    assert (process.read_idle_startup_process(1), process.is_startup_process_stopped(1)) == (None, False)


def now_s() -> float:
    return asyncio.get_running_loop().time()


@pytest.fixture
def watch(monkeypatch: pytest.MonkeyPatch) -> Callable[[float], Postmaster]:
    """Return a function that adopts a postmaster which exits at a given time, on a kernel without pidfd_open."""
    monkeypatch.setattr(linux, "pidfd_open", Mock(side_effect=PermissionError))
    monkeypatch.setattr(process, "time", SimpleNamespace(monotonic=now_s))
    monkeypatch.setattr(asyncio, "to_thread", AsyncMock(side_effect=lambda function, pid: function(pid)))
    return lambda exit_s: Postmaster(Mock(pid=1, is_running=lambda: now_s() < exit_s), None, asyncio.Event())


@pytest.mark.parametrize(("mode", "number"), [("fast", signal.SIGINT), ("immediate", signal.SIGQUIT)])
@pytest.mark.parametrize("exit_s", [0.5, 2])
@in_simulated_time
async def test_shutdown_has_a_deadline(
    watch: Callable[[float], Postmaster], mode: process.StopMode, number: int, exit_s: float
) -> None:
    postmaster = watch(exit_s)
    assert await postmaster.stop(mode, 1000) is (exit_s < 1)
    assert now_s() == pytest.approx(1) if exit_s > 1 else now_s() < 0.6
    assert postmaster.is_alive() is (exit_s > 1)
    assert (postmaster.exited_cleanly, postmaster.was_killed) == (False, False)
    postmaster.stop_watching()
    postmaster.process.send_signal.assert_called_once_with(number)  # type: ignore[attr-defined]


@pytest.mark.parametrize(
    ("writes", "limit_ms", "is_stopped", "samples", "advances"),
    [
        ([1], 9000, False, 10, 0),
        ([None], 9000, False, 10, 0),
        ([1, None, 2, 2, 3], 9000, False, 15, 2),
        (range(1, 99), 2000, False, 20, 18),
        (range(1, 99), 0, False, 10, 8),
        (range(1, 99), 9000, True, 25, 23),
    ],
)
@in_simulated_time
async def test_deadline_starts_again_while_the_shutdown_checkpoint_advances(
    watch: Callable[[float], Postmaster],
    writes: list[int | None],
    limit_ms: int,
    is_stopped: bool,
    samples: int,
    advances: int,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    counts = itertools.chain(writes, itertools.repeat(writes[-1]))
    monkeypatch.setattr(process, "read_checkpointer_activity", lambda pid: (count := next(counts)) and (count, 0))
    postmaster, on_progress = watch(24.2), Mock()
    assert await postmaster.stop("fast", 10_000, on_progress, 10 * limit_ms) is is_stopped
    assert (round(now_s() + 0.4), on_progress.call_count) == (samples, advances)
    postmaster.stop_watching()


@in_simulated_time
async def test_process_that_has_vanished_causes_no_error(
    watch: Callable[[float], Postmaster], monkeypatch: pytest.MonkeyPatch
) -> None:
    gone = Mock(side_effect=psutil.NoSuchProcess(1))
    postmaster = Postmaster(
        Mock(pid=-1, send_signal=gone, children=gone, kill=gone, is_running=gone), None, asyncio.Event()
    )
    postmaster.kill()
    assert (postmaster.unique_id, await postmaster.wait(1000)) == (None, True)
    monkeypatch.setattr(linux, "pidfd_open", Mock(side_effect=ProcessLookupError))
    assert watch(9).exited.is_set()


ASLEEP, SIGNALED = "State:\tS (sleeping)\nSigPnd:\t0002\nShdPnd:\t0000", "State:\tS\nShdPnd:\t0001"


@pytest.mark.parametrize("busy", ["State:\tR (running)", SIGNALED, "SigPnd:\t0003"])
def test_reload_is_applied_once_each_process_was_seen_idle_after_the_signal(
    busy: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def is_applied(postmaster: str, child: str, idle: dict[int, bool], loaded_at: str = "first") -> bool:
        for pid, status in ((1, postmaster), (2, child)):
            (tmp_path / str(pid)).write_text(status)
        return tracker.is_applied(loaded_at, idle, 1)

    monkeypatch.setattr(standby_names_reload, "Path", lambda path: tmp_path / path.split("/")[2])
    tracker = ReloadTracker()
    assert not is_applied(busy, ASLEEP, {})
    assert not is_applied(ASLEEP, busy, {2: True, 3: True})
    assert not is_applied(busy, ASLEEP, {2: True})
    assert not is_applied(busy, busy, {2: False})
    assert is_applied(busy, busy, {2: True, 4: False}), "a later child has inherited the settings"
    assert not is_applied(ASLEEP, ASLEEP, {2: True}, "second")
