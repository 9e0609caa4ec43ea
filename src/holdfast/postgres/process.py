"""Control of the postmaster process, which outlives the agent: start, adoption, monitoring, shutdown and kill."""

import asyncio
import contextlib
import os
import re
import signal
import subprocess
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from pathlib import Path
from typing import Literal

import psutil
import structlog

from holdfast.core.model.errors import HostEnvironmentError, PostgresError
from holdfast.postgres.programs import build_user_arguments
from holdfast.system import linux
from holdfast.system.account import OsUser
from holdfast.system.cpu_wait import list_process_tree
from holdfast.system.disk import BOOT_ID, DiskExecutor, DiskTimeoutError
from holdfast.system.priority import Subgroup, apply_priority
from holdfast.system.procfs import read_counters, read_kernel_file, read_process_state
from holdfast.system.waiting import Wait

_log = structlog.get_logger(__name__)

StopMode = Literal["fast", "immediate"]
_SIGNALS = {"fast": signal.SIGINT, "immediate": signal.SIGQUIT}
_POLL_S = 0.002
_POLL_WITHOUT_PIDFD_S = 0.05
_LOCK_FILE_WRITE_S = 5
"""Age from which an empty lock file is not one that a starting postmaster is about to fill."""
_MAX_WATCHED_CHILDREN = 64
_PROGRESS_SAMPLES = 10
"""Samples of the checkpointer's activity within the timeout of a shutdown."""
_SHUTDOWN_PROCESS = re.compile(r": (checkpointer|walsender|archiver|logger|stats collector|io worker)\b")
"""Titles of the children that remain during the shutdown checkpoint."""
_LOGIN_PROCESS = re.compile(r"^$| (authentication|startup|initializing)$")
"""Titles of a backend that is not ready for its first statement."""
_RECOVERY_PROCESS = re.compile(r": (startup|walreceiver)\b")
_PROCESS_NAMES = ("postgres", "postmaster")
"""Up to PostgreSQL 15, service files may start the server through the link ``postmaster``."""


@dataclass(frozen=True, slots=True)
class PidFile:
    """The contents of `postmaster.pid`. `status` is empty until the postmaster has opened its sockets."""

    pid: int
    status: str

    @classmethod
    def read(cls, data_dir: Path) -> PidFile | None:
        """Return None if the file is missing or incomplete, or was written in single-user mode."""
        try:
            lines = (data_dir / "postmaster.pid").read_text().splitlines()
            pid = int(lines[0])
            status = lines[7].strip() if len(lines) > 7 else ""
        except OSError, ValueError, IndexError:
            return None
        return cls(pid, status) if pid > 0 else None


class Postmaster:
    """A running postmaster. The `exited` event is set when it exits."""

    def __init__(self, process: psutil.Process, child: subprocess.Popen[bytes] | None, exited: asyncio.Event) -> None:
        self.process = process
        self.exited = exited
        self._child = child
        self._pidfd: int | None = None
        self._poller: asyncio.Task[None] | None = None
        self._watch()

    @property
    def pid(self) -> int:
        return self.process.pid

    @cached_property
    def unique_id(self) -> str | None:
        """The boot ID, the PID and the start time in clock ticks (proc(5)); None if they cannot be read."""
        try:
            start_ticks = read_kernel_file(f"/proc/{self.pid}/stat").rpartition(b")")[2].split()[19]
            return f"{BOOT_ID.read_text().strip()}:{self.pid}:{int(start_ticks)}"
        except OSError, IndexError:
            return None

    @classmethod
    def spawn(
        cls,
        arguments: Sequence[str],
        log_file: Path,
        user: OsUser | None,
        working_dir: Path,
        exited: asyncio.Event,
        environment: Mapping[str, str],
        subgroup: Subgroup = Subgroup.POSTGRESQL,
    ) -> Postmaster:
        """Start a postmaster in a new process session, with only ``environment``. Raises `HostEnvironmentError`."""
        try:
            descriptor = os.open(log_file, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_NOFOLLOW, 0o600)
            try:
                child = subprocess.Popen(
                    arguments,
                    stdin=subprocess.DEVNULL,
                    stdout=descriptor,
                    stderr=descriptor,
                    cwd=working_dir,
                    env=environment,
                    start_new_session=True,
                    **build_user_arguments(user),
                )
            finally:
                os.close(descriptor)
        except OSError as error:
            raise HostEnvironmentError(f"cannot start {arguments[0]}: {error}") from error
        apply_priority(child.pid, subgroup)
        return cls(psutil.Process(child.pid), child, exited)

    @classmethod
    def find(cls, data_dir: Path, exited: asyncio.Event) -> Postmaster | None:
        """Return the postmaster running on `data_dir`, or None if `postmaster.pid` is stale or missing."""
        pid_file = PidFile.read(data_dir)
        if pid_file is None:
            return None
        try:
            process = psutil.Process(pid_file.pid)
            if not _is_postmaster_of(process, data_dir):
                return None
            postmaster = cls(process, None, exited)
        except psutil.NoSuchProcess, psutil.AccessDenied, ProcessLookupError:
            return None
        if not process.is_running():  # the PID was reused before the watch began
            postmaster.stop_watching()
            exited.set()
            return None
        return postmaster

    @property
    def exited_cleanly(self) -> bool:
        """True if the postmaster is known to have exited with status 0, which implies that no child is left."""
        return self._child is not None and self._child.returncode == 0

    @property
    def was_killed(self) -> bool:
        """True if a signal is known to have ended the postmaster."""
        return self._child is not None and (self._child.returncode or 0) < 0

    def is_alive(self) -> bool:
        if self.exited.is_set():
            return False
        if self._child is not None:
            return self._child.poll() is None
        return _is_alive(self.process)

    def signal(self, number: signal.Signals) -> None:
        if not self.exited.is_set():
            with contextlib.suppress(psutil.NoSuchProcess):
                self.process.send_signal(number)

    def kill(self) -> None:
        """Send SIGKILL to the postmaster and its children, without waiting. SIGSTOP first keeps it from forking."""
        self.signal(signal.SIGSTOP)
        _kill((*self.list_children(), self.process))

    async def stop(
        self, mode: StopMode, deadline_ms: int, on_progress: Callable[[], None] | None = None, limit_ms: int = 0
    ) -> bool:
        """Request a shutdown, and return whether it completed in time.

        With ``on_progress``, the time starts again whenever the shutdown checkpoint is seen to advance, and it is then
        called. The total is limited to ``limit_ms``, or to ``deadline_ms`` if that is longer.
        """
        self.signal(_SIGNALS[mode])
        if mode == "immediate":  # this is fencing, and the kill that follows loses nothing more
            return await self.wait(deadline_ms)
        if on_progress is None:
            return await self._wait_for_shutdown(deadline_ms)
        previous: tuple[int, int] | None = None
        idle_samples = 0
        limit_s = time.monotonic() + max(deadline_ms, limit_ms) / 1000
        while not await self._wait_for_shutdown(deadline_ms // _PROGRESS_SAMPLES):
            if time.monotonic() >= limit_s:
                return False
            activity = await asyncio.to_thread(read_checkpointer_activity, self.pid)
            if previous is not None and activity not in (None, previous):
                idle_samples = 0
                on_progress()
            elif (idle_samples := idle_samples + 1) == _PROGRESS_SAMPLES:
                return False
            previous = activity or previous
        return True

    async def _wait_for_shutdown(self, deadline_ms: int) -> bool:
        """Return whether the postmaster exited in time, not counting the time that the server waits for a CPU."""
        with contextlib.suppress(TimeoutError):
            async with Wait(deadline_ms / 1000, partial(list_process_tree, self.pid)):
                await self.exited.wait()
        return self.exited.is_set()

    async def wait(self, deadline_ms: int) -> bool:
        """Return whether the postmaster exited in time."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(deadline_ms / 1000):
                await self.exited.wait()
        return self.exited.is_set()

    def list_children(self) -> list[psutil.Process]:
        """Return all descendants. Each has its own session, so signaling the process group would miss them."""
        try:
            return self.process.children(recursive=True)
        except psutil.NoSuchProcess:
            return []

    def stop_watching(self) -> None:
        if self._pidfd is not None:
            asyncio.get_running_loop().remove_reader(self._pidfd)
            os.close(self._pidfd)
            self._pidfd = None
        if self._poller is not None:
            self._poller.cancel()
            self._poller = None

    def _watch(self) -> None:
        loop = asyncio.get_running_loop()
        self.exited.clear()
        try:
            self._pidfd = linux.pidfd_open(self.pid)
        except ProcessLookupError:
            self._on_exit()
        except OSError:  # an old kernel, or a sandbox that forbids it
            self._poller = loop.create_task(self._poll())
        else:
            loop.add_reader(self._pidfd, self._on_exit)

    def _on_exit(self) -> None:
        self.stop_watching()
        if self._child is not None:
            try:
                self._child.wait(timeout=1)  # reap
            except subprocess.TimeoutExpired:
                _log.warning("postmaster exited but cannot be reaped yet", pid=self.pid)
        _log.info("postmaster exited", pid=self.pid, status=self._child.returncode if self._child else None)
        self.exited.set()

    async def _poll(self) -> None:
        await Wait(None, poll_s=_POLL_WITHOUT_PIDFD_S).until(lambda: not self.is_alive())
        self._poller = None
        self._on_exit()


async def kill_server_processes(
    data_dir: Path, postmaster: Postmaster | None, deadline_ms: int, disk: DiskExecutor
) -> None:
    """Kill every process of the server. The postmaster first receives SIGSTOP so that it cannot fork.

    Raises `PostgresError` if a process survives, for example in uninterruptible sleep on stalled storage.
    """
    wait = Wait.fixed(deadline_ms / 1000, poll_s=_POLL_S)
    while True:
        processes: set[psutil.Process] = set()
        if postmaster is not None and postmaster.is_alive():
            postmaster.signal(signal.SIGSTOP)
            processes = {postmaster.process, *postmaster.list_children()}
            _kill(processes)  # before any file system access, which may hang
        try:
            orphans = await disk.call("processes", partial(find_server_processes, data_dir), deadline_ms)
        except DiskTimeoutError:
            _log.warning("could not search for orphaned processes: the file system is not responding")
            orphans = []
        processes.update(orphans)
        processes = {p for p in processes if _is_alive(p)}
        if not processes:
            break
        _kill(processes)
        await _wait_for_exit(processes, wait, postmaster)
    if postmaster is not None:
        await postmaster.exited.wait()


def _kill(processes: Iterable[psutil.Process]) -> None:
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()


async def _wait_for_exit(processes: Iterable[psutil.Process], wait: Wait, postmaster: Postmaster | None) -> None:
    waiting = list(processes)
    while waiting := [p for p in waiting if _is_alive(p)]:
        if postmaster is not None:
            postmaster.is_alive()  # reaps it
        if not await wait.pause():
            pids = ", ".join(str(p.pid) for p in waiting)
            raise PostgresError(f"processes {pids} did not exit after SIGKILL: the storage may be unresponsive")


def remove_stale_lock_file(path: Path) -> None:
    """Remove a lock file of PostgreSQL whose PID now belongs to another program, as is common after a reboot.

    PostgreSQL takes any process or thread of its user for the owner, and refuses to start (miscinit.c, CreateLockFile).
    It removes the file itself if the PID is unused, after a check of the shared memory.
    """
    try:
        lines = path.read_text(errors="replace").splitlines()
        modified_s = path.stat().st_mtime
        if not lines or not lines[0].removeprefix("-").isdigit():  # a power loss can leave it empty
            is_stale = time.time() - modified_s > _LOCK_FILE_WRITE_S
        else:
            owner = psutil.Process(abs(int(lines[0])))  # negative in single-user mode
            is_server = _is_alive(owner) and owner.name().startswith(_PROCESS_NAMES)
            is_stale = not is_server or not os.path.samefile(owner.cwd(), lines[1])
        if is_stale:
            _log.info("removing a stale lock file", path=str(path))
            path.unlink()
    except OSError, IndexError, psutil.Error:
        return  # PostgreSQL decides


def find_server_processes(data_dir: Path) -> list[psutil.Process]:
    """Return the server processes whose working directory is `data_dir`, including orphans."""
    try:
        directory = os.stat(data_dir)
    except OSError:
        return []
    processes = []
    for name in os.listdir("/proc"):
        if name.isdigit() and int(name) != os.getpid() and _has_cwd(int(name), directory):
            with contextlib.suppress(psutil.NoSuchProcess):
                process = psutil.Process(int(name))
                if process.name().startswith(_PROCESS_NAMES):
                    processes.append(process)
    return processes


def read_child_titles(pid: int, known: Collection[int] = ()) -> dict[int, str]:
    """Return the title of each child process by PID. It is empty if the child has not set one yet.

    All of `/proc` is searched, because the kernel's `children` file can omit a child while another exits (proc(5)). A
    caller that repeats the call passes the previous result as ``known``, and only that file is read. A new child may
    then appear one call late, but a known one is never omitted.
    """
    parent_title = _read_command_line(pid)
    children = _update_children(pid, known) if known else _find_children(pid)
    return {child: "" if (title := _read_command_line(child)) == parent_title else title for child in children}


def find_unidentified_children(postmaster_pid: int, untitled: Collection[int]) -> set[int]:
    """Return those of the ``untitled`` children that are not known to serve a client.

    A backend has no title until its client has sent the startup packet, which can take `authentication_timeout`. It is
    the only child that has a socket of its own at that stage. A child whose descriptors are unreadable is returned.
    """
    try:
        inherited = _list_sockets(postmaster_pid)
    except OSError:
        return set(untitled)
    parent_title = _read_command_line(postmaster_pid)
    unidentified = set(untitled)
    for child in untitled:
        with contextlib.suppress(OSError):
            # The title is read last, because a walreceiver opens its socket after it has set one.
            if _list_sockets(child) - inherited and _read_command_line(child) == parent_title:
                unidentified.remove(child)
    return unidentified


def _list_sockets(pid: int) -> set[str]:
    """Return the names of a process's sockets, which contain their inode numbers. Raises `OSError`."""
    targets = set()
    for descriptor in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):  # it has been closed
            targets.add(str(descriptor.readlink()))
    return {target for target in targets if target.startswith("socket:")}


def _find_children(pid: int) -> list[int]:
    """Search `/proc`. This delays an election, so other users' processes are skipped without opening a file."""
    children = []
    with contextlib.suppress(OSError), os.scandir("/proc") as entries:
        owner = os.stat(f"/proc/{pid}").st_uid
        for entry in entries:
            with contextlib.suppress(OSError):  # the process has exited
                if entry.name.isdigit() and entry.stat().st_uid == owner and _is_child(int(entry.name), pid):
                    children.append(int(entry.name))
    return children


def _update_children(pid: int, known: Collection[int]) -> list[int]:
    try:
        listed = _list_children(pid)
    except OSError:  # a kernel without CONFIG_PROC_CHILDREN
        return _find_children(pid)
    return listed + [child for child in set(known).difference(listed) if _is_child(child, pid)]


def _list_children(pid: int) -> list[int]:
    return [int(child) for child in read_kernel_file(f"/proc/{pid}/task/{pid}/children").split()]


def list_login_processes(postmaster_pid: int) -> list[int]:
    """Return the PIDs of the postmaster and of the backends that are logging in."""
    return _select_processes(postmaster_pid, _LOGIN_PROCESS)


def list_recovery_processes(postmaster_pid: int) -> list[int]:
    """Return the PIDs of the postmaster, the startup process and the WAL receiver."""
    return _select_processes(postmaster_pid, _RECOVERY_PROCESS)


def _select_processes(postmaster_pid: int, title_pattern: re.Pattern[str]) -> list[int]:
    """Search only the oldest and the newest children, because this runs in the event loop."""
    try:
        children = _list_children(postmaster_pid)
    except OSError:
        children = []
    parent_title = _read_command_line(postmaster_pid)
    selected = [postmaster_pid]
    for child in {*children[:_MAX_WATCHED_CHILDREN], *children[-_MAX_WATCHED_CHILDREN:]}:
        if title_pattern.search(_read_command_line(child).removeprefix(parent_title)):
            selected.append(child)
    return selected


def _is_runnable(pid: int) -> bool:
    state = read_process_state(pid)
    return state is not None and state[0] == "R"


def read_timeslice_counts(pid: int) -> dict[int, int] | None:
    """Return the scheduler timeslice counts of a postmaster and its oldest children, or None if unavailable.

    The result changes as long as any of them runs, whereas a sum could stay constant when processes are replaced. The
    `children` file is exact while they are all blocked (proc(5)). The oldest include the background processes.
    The result is also None if one of them is runnable, because waiting for a CPU is not a hang.
    """
    try:
        watched = (pid, *_list_children(pid)[:_MAX_WATCHED_CHILDREN])
        if any(_is_runnable(each) for each in watched):
            return None
        counts = {each: int(read_kernel_file(f"/proc/{each}/schedstat").split()[2]) for each in watched}
    except OSError, ValueError, IndexError:
        return None
    return counts if any(counts.values()) else None  # all zero if scheduler statistics are disabled


def read_checkpointer_activity(postmaster_pid: int) -> tuple[int, int] | None:
    """Return a value that changes while the checkpointer writes or syncs files; None until the backends have exited.

    It consists of the number of writes and, during a wait for storage, of timeslices: a long fsync wakes the process
    whenever a request completes. Other timeslices are no progress, because it polls while it waits for walsenders.
    """
    titles = read_child_titles(postmaster_pid)
    if any(title and not _SHUTDOWN_PROCESS.search(title) for title in titles.values()):
        return None  # the writes belong to an ordinary checkpoint
    for pid, title in titles.items():
        if ": checkpointer" in title and (state := read_process_state(pid)) is not None:
            with contextlib.suppress(OSError):
                timeslices = int(read_kernel_file(f"/proc/{pid}/schedstat").split()[2]) if state[0] == "D" else 0
                return read_counters(f"/proc/{pid}/io", b"syscw:")[0], timeslices
    return None


def read_idle_startup_process(postmaster_pid: int) -> tuple[int, str] | None:
    """Return the PID and title, which names a WAL segment, of the startup process; None unless it is sleeping."""
    for pid, title in read_child_titles(postmaster_pid).items():
        if ": startup" in title and (state := read_process_state(pid)) is not None and state[0] == "S":
            return pid, title
    return None


def is_startup_process_stopped(postmaster_pid: int) -> bool:
    """Return whether a signal or a debugger has stopped the startup process."""
    pids = [pid for pid, title in read_child_titles(postmaster_pid).items() if ": startup" in title]
    return any(state is not None and state[0] in "Tt" for state in map(read_process_state, pids))


def read_runnable_ms(pid: int) -> float | None:
    """Return the total time that a process has run or waited for a CPU, or None if unavailable."""
    try:
        ran_ns, waited_ns = read_kernel_file(f"/proc/{pid}/schedstat").split()[:2]
        return (int(ran_ns) + int(waited_ns)) / 1e6 or None
    except OSError, ValueError:
        return None


def _is_child(pid: int, parent: int) -> bool:
    state = read_process_state(pid)
    return state is not None and state[0] != "Z" and state[1] == parent


def _read_command_line(pid: int) -> str:
    try:
        return read_kernel_file(f"/proc/{pid}/cmdline").replace(b"\0", b" ").decode(errors="replace").strip()
    except OSError:
        return ""


def _is_postmaster_of(process: psutil.Process, data_dir: Path) -> bool:
    """Return whether the process is the postmaster of `data_dir`, and not another process that reused its PID.

    Start times are not compared, because the clock may have been set since.
    """
    if not _is_alive(process) or not process.name().startswith(_PROCESS_NAMES):
        return False
    directory = os.stat(data_dir)
    if not _has_cwd(process.pid, directory):
        return False
    parent = process.ppid()
    is_backend = parent and _has_cwd(parent, directory) and psutil.Process(parent).name().startswith(_PROCESS_NAMES)
    return not is_backend


def _has_cwd(pid: int, directory: os.stat_result) -> bool:
    try:
        cwd_stat = os.stat(f"/proc/{pid}/cwd")
    except OSError:
        return False
    return (cwd_stat.st_dev, cwd_stat.st_ino) == (directory.st_dev, directory.st_ino)


def _is_alive(process: psutil.Process) -> bool:
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False
