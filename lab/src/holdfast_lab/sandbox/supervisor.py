"""The supervisor of a sandbox: starts the processes in plan.json, restarts them, and stops them in order.

The death of an agent must not stop its PostgreSQL, and no PostgreSQL may survive a shutdown. A supervisor that replaces
a killed one adopts the remaining processes, which it identifies by their command lines.

A ``tied`` supervisor stops everything, and optionally removes the directory, when its standard input is closed. The
line ``keep`` on standard input detaches it.
"""

import asyncio
import contextlib
import fcntl
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import IO, Any

from holdfast.postgres.shared_memory import find_mapped_shared_memory, find_orphaned_shared_memory, remove_shared_memory
from holdfast.system.files import write_atomically
from holdfast_lab.sandbox.log_rotation import rotate_log
from holdfast_lab.sandbox.processes import ProcessHandle, find_descendants, find_postmaster, kill_postgres
from holdfast_lab.sandbox.supervisor_plan import (
    EXIT_BAD_INPUT,
    STABLE_UPTIME_S,
    ProcessSpec,
    ProcessState,
    RunFiles,
    SupervisorPlan,
    SupervisorState,
)

_LOG_ROTATION_INTERVAL_S = 60.0


class AlreadySupervisedError(Exception):
    """Another supervisor holds the directory's lock."""


def find_by_command(commands: Iterable[tuple[str, ...]]) -> dict[tuple[str, ...], ProcessHandle]:
    """Find running processes by command line prefix. Each prefix names a file, so it is unique to its cluster."""
    wanted = tuple(commands)
    processes: dict[tuple[str, ...], ProcessHandle] = {}
    for entry in os.listdir("/proc"):
        if not entry.isdigit():
            continue
        try:
            argv = Path(f"/proc/{entry}/cmdline").read_bytes().split(b"\0")[:-1]
        except OSError:
            continue
        running = tuple(os.fsdecode(argument) for argument in argv)
        command = next((c for c in wanted if running[: len(c)] == c), None)
        if command is None or _is_fork(int(entry)):
            continue
        if (process := ProcessHandle.from_pid(int(entry))) is not None:
            processes[command] = process
    return processes


def _is_fork(pid: int) -> bool:
    """Return whether a process has its parent's command line, as an agent's background process has."""
    try:
        parent_pid = int(Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[1])
        return Path(f"/proc/{parent_pid}/cmdline").read_bytes() == Path(f"/proc/{pid}/cmdline").read_bytes()
    except OSError:
        return False


async def wait_for_exit(process: ProcessHandle, timeout_s: float | None = None) -> bool:
    """Wait for a process, which need not be a child, to exit. Return False on timeout."""
    descriptor = process.open_pidfd()
    if descriptor is None:
        return True
    ended = asyncio.Event()
    loop = asyncio.get_running_loop()
    loop.add_reader(descriptor, ended.set)
    try:
        async with asyncio.timeout(timeout_s):
            await ended.wait()
    except TimeoutError:
        return False
    finally:
        loop.remove_reader(descriptor)
        os.close(descriptor)
    return True


class Supervisor:
    """Keeps the processes of one plan running until it is stopped."""

    def __init__(self, run: Path, *, tied: bool = False, remove: Path | None = None) -> None:
        self._files = RunFiles(run)
        self._remove_dir = remove
        self._tied = tied
        self._plan = SupervisorPlan.load(self._files.plan)
        self._state = SupervisorState(ProcessHandle.from_pid(os.getpid()))
        self._children: dict[str, subprocess.Popen[bytes]] = {}
        self._stop = asyncio.Event()
        self._lock: IO[str] | None = None
        self._all_started = asyncio.Event()
        self._log = _LazyLogger()

    async def run(self) -> None:
        """Run until SIGTERM, SIGINT, SIGHUP or, if tied, the end of standard input. SIGUSR1 starts new processes.

        Raises `AlreadySupervisedError`.
        """
        self._acquire_lock()
        loop = asyncio.get_running_loop()
        for signum in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            loop.add_signal_handler(signum, self._stop.set)
        if self._tied:
            os.set_blocking(sys.stdin.fileno(), False)
            loop.add_reader(sys.stdin.fileno(), self._on_stdin)
        found = find_by_command(spec.command for spec in self._plan.processes)
        for spec in self._plan.processes:  # record all orphans before the state is first written
            if spec.command in found:
                self._state.processes[spec.name] = ProcessState(found[spec.command], adopted=True)
        tasks = [asyncio.create_task(self._monitor_process(s.name, found.get(s.command))) for s in self._plan.processes]
        for monitor in tasks:
            monitor.add_done_callback(self._on_monitor_done)
        monitors = dict(zip((spec.name for spec in self._plan.processes), tasks, strict=True))
        loop.add_signal_handler(signal.SIGUSR1, self._start_new_processes, monitors, tasks)
        background_tasks = [asyncio.create_task(work()) for work in (self._log_started, self._rotate_logs)]
        try:
            await self._stop.wait()
        finally:
            self._state.stopping = True
            for task in (*tasks, *background_tasks):
                task.cancel()
            await asyncio.gather(*tasks, *background_tasks, return_exceptions=True)
            with contextlib.suppress(OSError):
                self._write_state()
            await self._shut_down()

    def _start_new_processes(self, monitors: dict[str, asyncio.Task[None]], tasks: list[asyncio.Task[None]]) -> None:
        """Start the processes that have been added to the plan."""
        with contextlib.suppress(OSError, ValueError):  # keep the last valid plan
            self._plan = SupervisorPlan.load(self._files.plan)
        for spec in () if self._stop.is_set() else self._plan.processes:
            if spec.name not in monitors or monitors[spec.name].done():
                monitors[spec.name] = monitor = asyncio.create_task(self._monitor_process(spec.name, None))
                monitor.add_done_callback(self._on_monitor_done)
                tasks.append(monitor)

    def _on_monitor_done(self, monitor: asyncio.Task[None]) -> None:
        """Shut down if a monitor fails, for example because the directory was removed."""
        if not monitor.cancelled() and (error := monitor.exception()) is not None:
            self._log("supervisor.failed", error=str(error))
            self._stop.set()

    async def _log_started(self) -> None:
        await self._all_started.wait()
        self._log("supervisor.started", tied=self._tied, adopted=[s.name for s in self._list_adopted()])

    async def _rotate_logs(self) -> None:
        while True:
            await asyncio.sleep(_LOG_ROTATION_INTERVAL_S)
            for spec in self._plan.processes:
                with contextlib.suppress(OSError):  # for example, a full disk; retried next time
                    await asyncio.to_thread(rotate_log, Path(spec.log_file))

    def _acquire_lock(self) -> None:
        self._lock = self._files.lock.open("a")
        try:
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise AlreadySupervisedError(str(self._files.lock.parent)) from None

    def _on_stdin(self) -> None:
        try:
            data = os.read(sys.stdin.fileno(), 4096)
        except BlockingIOError:
            return
        if b"keep" in data:
            self._remove_dir = None
            self._log("supervisor.detached")
        elif not data:
            self._log("supervisor.parent_exited")
            self._stop.set()
        else:
            return
        asyncio.get_running_loop().remove_reader(sys.stdin.fileno())

    def _list_adopted(self) -> list[ProcessSpec]:
        return [s for s in self._plan.processes if (state := self._state.processes.get(s.name)) and state.adopted]

    def _write_state(self) -> None:
        write_atomically(self._files.state, self._state.to_json(), None, 0o644)

    async def _monitor_process(self, name: str, orphan: ProcessHandle | None) -> None:
        delay_ms = 0
        first = self._plan.get_spec(name)
        if orphan is None and first is not None and first.delay_ms:
            await asyncio.sleep(first.delay_ms / 1000)
        loop = asyncio.get_running_loop()
        state = self._state.processes.setdefault(name, ProcessState())
        while True:
            if orphan is not None:
                state.process = orphan
                state.adopted = True
                orphan = None
            else:
                with contextlib.suppress(OSError, ValueError):  # keep the last valid plan
                    self._plan = SupervisorPlan.load(self._files.plan)
                spec = self._plan.get_spec(name)
                if spec is None:
                    del self._state.processes[name]
                    self._write_state()
                    return
                state.process = self._start(spec)
                state.adopted = False
            self._write_state()
            if len(self._state.processes) == len(self._plan.processes):
                self._all_started.set()
            started_at = loop.time()
            if state.process is not None:
                await wait_for_exit(state.process)
            state.last_status = self._reap(name)
            state.process = None
            state.restarts = state.restarts + 1
            if loop.time() - started_at >= STABLE_UPTIME_S:
                delay_ms = 0
                state.quick_exits *= state.last_status == EXIT_BAD_INPUT
            state.quick_exits += 1
            self._log("process.ended", name=name, status=state.last_status, restart_in_ms=delay_ms)
            self._write_state()
            await asyncio.sleep(delay_ms / 1000)
            delay_ms = min(max(2 * delay_ms, self._plan.restart_min_ms), self._plan.restart_max_ms)

    def _start(self, spec: ProcessSpec) -> ProcessHandle | None:
        """Start a process in a new session, appending its output to its log file."""
        try:
            with Path(spec.log_file).open("ab") as log:
                child = subprocess.Popen(
                    (*spec.command, *spec.extra),
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=subprocess.STDOUT,
                    cwd="/",
                    env=_build_environment(spec),
                    start_new_session=True,
                    user=spec.user,
                    group=_get_group_id(spec.user),
                    extra_groups=[] if spec.user else None,
                    umask=0o077,
                )
        except (OSError, KeyError) as error:
            with contextlib.suppress(OSError), Path(spec.log_file).open("a") as log:
                log.write(f"cannot be started: {error}\n")
            return None
        self._children[spec.name] = child
        return ProcessHandle.from_pid(child.pid)

    def _reap(self, name: str) -> int | None:
        child = self._children.pop(name, None)
        return child.wait() if child is not None else None

    async def _shut_down(self) -> None:
        self._log("supervisor.stopping", remove=str(self._remove_dir) if self._remove_dir else None)
        # A cluster that is about to be removed needs no clean shutdown.
        await (kill_all if self._remove_dir else stop_in_order)(self._plan, self._state, self._log)
        for name in list(self._children):
            self._reap(name)
        self._files.state.unlink(missing_ok=True)
        self._log("supervisor.ended")
        if self._remove_dir is not None:
            _remove_cluster(self._remove_dir)


async def stop_processes(files: RunFiles) -> bool:
    """Stop a directory's supervisor and any process that a killed supervisor left. Return whether anything ran."""
    state = SupervisorState.load(files.state)
    supervised = state.is_alive
    if supervised and state.supervisor is not None:
        state.supervisor.send_signal(signal.SIGTERM)
        await wait_for_exit(state.supervisor)
    if files.plan.exists():
        plan = SupervisorPlan.load(files.plan)
        state = SupervisorState.load(files.state)
        if _find_running(plan, state) or any(s.data_dir and find_postmaster(Path(s.data_dir)) for s in plan.processes):
            await stop_in_order(plan, state, lambda event, **detail: None)
            files.state.unlink(missing_ok=True)
            return True
    return supervised


async def stop_in_order(plan: SupervisorPlan, state: SupervisorState, log: Callable[..., Any]) -> None:
    """Stop the processes stage by stage, and standbys before the primary, to avoid triggering a failover."""
    running = _find_running(plan, state)
    for stage in sorted({spec.stage for spec in plan.processes}):
        specs = [s for s in plan.processes if s.stage == stage]
        standbys = [s for s in specs if s.data_dir and (Path(s.data_dir) / "standby.signal").exists()]
        for batch in (standbys, [s for s in specs if s not in standbys]):
            await asyncio.gather(*(_stop_process(s, running[s.name], log) for s in batch if s.name in running))
            dirs = [path for s in batch if s.data_dir for path in _list_data_dirs(Path(s.data_dir))]
            await asyncio.gather(*(_stop_postgres(d, plan.postgres_stop_ms, log) for d in dirs))


async def kill_all(plan: SupervisorPlan, state: SupervisorState, log: Callable[..., Any]) -> None:
    """Kill all processes of a cluster that is about to be removed."""
    running = set(_find_running(plan, state).values())
    # A killed agent leaves children such as initdb and pg_basebackup behind.
    helpers = map(ProcessHandle.from_pid, find_descendants(*(process.pid for process in running)))
    targets = running | {helper for helper in helpers if helper is not None}
    servers = {p.pid for spec in plan.processes if spec.data_dir and (p := find_postmaster(Path(spec.data_dir)))}
    shared = find_mapped_shared_memory(*servers, *find_descendants(*servers))
    for spec in plan.processes:
        if spec.data_dir:
            shared |= find_orphaned_shared_memory(Path(spec.data_dir))  # left by a server that was killed earlier
    for process in targets:
        process.send_signal(signal.SIGKILL)
    await asyncio.gather(*(wait_for_exit(process) for process in targets))
    for spec in plan.processes:
        if spec.data_dir:
            await _kill_postgres(Path(spec.data_dir), log)
    remove_shared_memory(shared)


def _find_running(plan: SupervisorPlan, state: SupervisorState) -> dict[str, ProcessHandle]:
    by_command = find_by_command(spec.command for spec in plan.processes)
    running = {spec.name: by_command[spec.command] for spec in plan.processes if spec.command in by_command}
    for name, process_state in state.processes.items():
        if process_state.process is not None and process_state.process.is_alive():
            running[name] = process_state.process
    return running


async def _stop_process(spec: ProcessSpec, process: ProcessHandle, log: Callable[..., Any]) -> None:
    process.send_signal(signal.SIGTERM)
    process.send_signal(signal.SIGCONT)  # a stopped process must be resumed to handle SIGTERM
    if await wait_for_exit(process, spec.stop_ms / 1000):
        return
    if not spec.may_kill:
        log("process.slow_to_stop", name=spec.name, pid=process.pid)
        await wait_for_exit(process)
        return
    log("process.killed", name=spec.name, pid=process.pid, reason=f"did not stop within {spec.stop_ms} ms")
    process.send_signal(signal.SIGKILL)
    await wait_for_exit(process)


def _list_data_dirs(data_dir: Path) -> list[Path]:
    """Return a node's data directory and those of its agent's private servers, such as a delayed standby."""
    agent_dir = data_dir.with_name(f"{data_dir.name}.holdfast")
    return [data_dir, *agent_dir.glob("*/data"), *agent_dir.glob("*/*/data")]


async def _stop_postgres(data_dir: Path, stop_ms: int, log: Callable[..., Any]) -> None:
    """Stop a PostgreSQL server that has lost its agent: fast shutdown, then SIGKILL after ``stop_ms``."""
    postmaster = find_postmaster(data_dir)
    if postmaster is None:
        return
    log("postgres.orphaned", data_dir=str(data_dir), pid=postmaster.pid)
    postmaster.send_signal(signal.SIGCONT)
    postmaster.send_signal(signal.SIGINT)
    if not await wait_for_exit(postmaster, stop_ms / 1000):
        await _kill_postgres(data_dir, log)


async def _kill_postgres(data_dir: Path, log: Callable[..., Any]) -> None:
    if (postmaster := find_postmaster(data_dir)) is not None:
        log("postgres.killed", data_dir=str(data_dir), processes=kill_postgres(data_dir))
        await wait_for_exit(postmaster)


def _build_environment(spec: ProcessSpec) -> dict[str, str]:
    excluded = spec.excluded_env_prefix
    return {name: value for name, value in os.environ.items() if not (excluded and name.startswith(excluded))}


def _get_group_id(user: str | None) -> int | None:
    if user is None:
        return None
    import pwd

    return pwd.getpwnam(user).pw_gid


def _remove_cluster(root: Path) -> None:
    from holdfast_lab.sandbox.layout import ClusterLayout, remove_cluster

    remove_cluster(ClusterLayout(root))
    shutil.rmtree(root, ignore_errors=True)


class _LazyLogger:
    """JSON log on standard error. structlog is imported on first use because that is slower than starting a process."""

    def __init__(self) -> None:
        self._write: Callable[..., Any] | None = None

    def __call__(self, event: str, **detail: Any) -> None:
        if self._write is None:
            import structlog

            structlog.configure(
                processors=[structlog.processors.TimeStamper(fmt="iso", utc=True), structlog.processors.JSONRenderer()],
                logger_factory=structlog.PrintLoggerFactory(sys.stderr),
            )
            self._write = structlog.get_logger().info
        self._write(event, **detail)
