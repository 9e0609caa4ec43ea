"""The state shared by all operations on a server: paths, postmaster, configuration and connections."""

import asyncio
import contextlib
import os
import pwd
import shutil
import signal
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Literal, Protocol

import structlog
from psycopg.conninfo import make_conninfo

from holdfast.core.config.settings import PostgresSettings
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.errors import (
    ConfigurationError,
    HoldfastError,
    HostEnvironmentError,
    PostgresError,
    RecoveryError,
)
from holdfast.core.model.lsn import TimelineHistory, WalPosition
from holdfast.core.model.outcome import EpochStart
from holdfast.postgres.config import ConfigWriter, RuntimeConfig, read_secret
from holdfast.postgres.environment import build_server_environment
from holdfast.postgres.installation import Installation, require_installation
from holdfast.postgres.last_receive_time import WalReceiveTracker
from holdfast.postgres.layout import InstanceLayout
from holdfast.postgres.lease_watchdog import LeaseWatchdog
from holdfast.postgres.process import (
    PidFile,
    Postmaster,
    StopMode,
    kill_server_processes,
    list_login_processes,
    list_recovery_processes,
    remove_stale_lock_file,
)
from holdfast.postgres.recovery_parameters import build_recovery_options
from holdfast.postgres.session import UNLOGGED, AgentAuthenticationError, ProbeRole, SuperuserSession
from holdfast.postgres.standby_names_reload import ReloadTracker
from holdfast.postgres.startup_errors import ServerLogCursor, prune_logs
from holdfast.postgres.startup_sync import should_use_syncfs
from holdfast.postgres.tablespaces import create_location, read_new_location, require_tablespaces
from holdfast.postgres.temporary_directories import remove_stale_staging
from holdfast.postgres.unexpected_promotion import clear_record, is_promoted_externally, record_standby
from holdfast.postgres.wal.control_file import WalEndFinder, read_control
from holdfast.postgres.wal.min_recovery_point import clear_outdated_recovery_point, is_control_file_intact
from holdfast.postgres.wal.retention import CheckpointTracker
from holdfast.postgres.wal.shutdown_checkpoint import read_clean_shutdown
from holdfast.postgres.wal.timelines import list_timelines, remove_histories_above
from holdfast.system import schedule
from holdfast.system.account import resolve_os_user
from holdfast.system.disk import DiskExecutor, DiskTimeoutError
from holdfast.system.file_status import path_exists
from holdfast.system.files import remove_durably, write_durably
from holdfast.system.waiting import Wait

_log = structlog.get_logger(__name__)
_POLL_S = 0.002
_STARTED_STATUSES = frozenset({"starting", "ready", "standby"})
_SETTINGS_PURPOSE = "settings"
"""All configuration writes share one disk queue, so that a stalled write cannot overwrite a later one."""
_PROBE_SESSIONS = frozenset({"poll", "activity", "load", "durability", "maintenance"})
"""Purposes of the sessions that only observe the server, and therefore run as the probe role."""
_CLEANUP_PURPOSE = "cleanup"
_VITAL_SESSIONS = frozenset({"poll", "heartbeat"})
_RELOAD_STATE_QUERY = """
SELECT extract(epoch FROM pg_conf_load_time())::text,
       current_setting('synchronous_standby_names'), current_setting('primary_conninfo') <> ''
"""


class ChangeTrial(Protocol):
    """A change that is tested on a standby, and that a primary must never have."""

    async def prepare_start(self, *, standby: bool) -> Installation:
        """Remove the change unless this is the start that tests it, and return the binaries to start."""

    async def prepare_promotion(self) -> bool:
        """Remove the change; return False if the HA loop must first restart the server. Raises `PostgresError`."""


class Instance:
    """One PostgreSQL instance. The HA loop uses it through `Server`."""

    def __init__(
        self, settings: PostgresSettings, node: str, installation: Installation, timeouts: Timeouts, state_dir: Path
    ) -> None:
        self.settings = settings
        self.node = node
        self.installation = installation
        self.timeouts = timeouts
        self.state_dir = state_dir
        self.user = resolve_os_user(settings.os_user)
        self.layout = InstanceLayout(settings.data_dir.resolve(), settings.socket_dir.absolute(), self.user)
        self.configuration = ConfigWriter(settings, node, installation, self.layout)
        self.lease_watchdog = LeaseWatchdog(self.layout.data_dir)
        self.exited = asyncio.Event()
        self.exited.set()
        self.postmaster: Postmaster | None = None
        self.runtime = RuntimeConfig()
        self.is_config_applied = False
        """True if the server is known to use `runtime`."""
        self.reload_tracker = ReloadTracker()
        self.is_wal_end_known = False
        """True once this standby has replayed all local WAL."""
        self.receive_tracker = WalReceiveTracker()
        self.last_receive_s: float | None = None
        """The latest event loop time at which the standby can have received WAL before it was detached."""
        self.has_accepted_connection = False
        self.promoting_to: int | None = None
        self.is_changing_upstream = False
        """True from the choice of another upstream until the standby streams from it."""
        self.is_adopted = False
        """True if this process did not start the postmaster."""
        self.startup_settings: dict[str, str] | None = None
        """Settings of this postmaster that no reload changes; None until they have been read."""
        self.command_line: dict[str, str] = {}
        self.smart_shutdown_pid: int | None = None
        """The last postmaster that was found in a smart shutdown."""
        self.restart_pid: int | None = None
        """The postmaster of a standby that the operator wants restarted."""
        self.before_standby_start: Callable[[], None] | None = None
        """Blocking function that changes the data directory while the server is stopped."""
        self.before_rejoin: Callable[[], None] | None = None
        """Blocking function that reads the stopped server's files, which a rewind or a clone may then remove."""
        self.before_promotion: Callable[[], Awaitable[None]] | None = None
        """Coroutine function that limits its own duration and raises nothing."""
        self.change_trial: ChangeTrial | None = None
        self.promoted_externally = self.is_rewound = False
        """Both as of the last `inspect_data_dir`."""
        self.log_cursor: ServerLogCursor | None = None
        self.undone_standby_names: str | None = None
        """The last ``synchronous_standby_names`` from outside Holdfast that `apply_config` found in effect."""
        self.checkpoints = CheckpointTracker()
        self.disk = DiskExecutor()
        self.system_identifier = self.layout.read_system_identifier() if self.layout.is_complete() else None
        """The result of the last `inspect_data_dir`; None unless the data directory is complete."""
        self.primary_history: tuple[int, TimelineHistory] | None = None
        """Cached timeline and history while this postmaster is a primary."""
        self.epoch_starts: dict[int, EpochStart] = {}
        """The epoch records seen since the server started, from which deleted rows are restored."""
        self._sessions: dict[str, SuperuserSession] = {}
        self._probe_role = ProbeRole()
        self.password = ""
        """Cached superuser password, so that a stalled disk does not block the event loop."""
        self._config_lock = asyncio.Lock()
        self._hba_reload_pending = False
        self._peers_pending = False
        self._prune_after = 0.0
        self._cleanup_task: asyncio.Task[None] | None = None
        self._exit_task: asyncio.Task[None] | None = None

    @property
    def running(self) -> bool:
        return self.postmaster is not None and not self.exited.is_set() and not self.is_exiting

    @property
    def is_exiting(self) -> bool:
        """True if the server counts as stopped after `stop_writing`, but its processes have not all exited."""
        return self._exit_task is not None and not self._exit_task.done()

    def require_postmaster(self) -> Postmaster:
        """Return the postmaster. Raises `PostgresError` if it has exited or was never started."""
        if self.postmaster is None or self.exited.is_set():
            raise PostgresError(f"the server in {self.layout.data_dir} is not running")
        return self.postmaster

    async def select_programs(self, major: int | None) -> None:
        """Use the programs of version ``major`` from now on. Raises `HoldfastError` if the host lacks them."""
        if major not in (None, self.installation.major):
            self.installation = await asyncio.to_thread(require_installation, self.settings, self.state_dir, major)
            _log.info("selected the programs", node=self.node, installation=str(self.installation))

    async def start(self, *, standby: bool) -> None:
        """Start the postmaster with the barrier set and no upstream. See `Server.start`."""
        if self.running:
            raise PostgresError(f"the server in {self.layout.data_dir} is already running (PID {self.postmaster_pid})")
        with contextlib.suppress(HostEnvironmentError):  # the next check also names the data directory
            await self.select_programs(await asyncio.to_thread(self.layout.read_major_version))
        await asyncio.to_thread(self.check_startable)
        await self.inspect_data_dir()
        await self.kill_orphans()
        await self._prepare_tablespaces()
        await self._remove_unreached_histories()
        if standby and await clear_outdated_recovery_point(self.installation, self.layout.data_dir, self.user):
            _log.info("cleared the outdated minimum recovery point of a crashed primary", node=self.node)
        self.configuration.uses_syncfs = await asyncio.to_thread(should_use_syncfs, self.layout)
        runtime = RuntimeConfig()
        binaries = None if self.change_trial is None else await self.change_trial.prepare_start(standby=standby)
        options = self.configuration.build_pinned_options()
        self.postmaster = await self.spawn(runtime, self.exited, standby=standby, options=options, binaries=binaries)
        self._reset_postmaster_state(runtime, adopted=False)
        self.promoted_externally = False
        await self._wait_for_sockets()

    async def spawn(
        self,
        runtime: RuntimeConfig,
        exited: asyncio.Event,
        *,
        standby: bool,
        options: Sequence[str] = (),
        binaries: Installation | None = None,
    ) -> Postmaster:
        """Write the configuration and start a postmaster. Raises `HostEnvironmentError` or `ConfigurationError`."""
        try:
            prepare = partial(self._prepare_start, runtime, standby)
            await self.disk.call(_SETTINGS_PURPOSE, prepare, self.timeouts.postmaster_listen_timeout_ms)
        except OSError as error:
            raise HostEnvironmentError(f"cannot prepare {self.layout.data_dir} to start PostgreSQL: {error}") from error
        if standby:
            options = (*options, *await build_recovery_options(self.installation, self.layout.data_dir, self.user))
        command = [
            (binaries or self.installation).get_program_path("postgres"),
            "-D",
            str(self.layout.data_dir),
            *options,
        ]
        environment = build_server_environment(self.user)
        return Postmaster.spawn(command, self.layout.startup_log, self.user, self.layout.data_dir, exited, environment)

    async def adopt(self) -> bool:
        """Take over a running postmaster, and return whether there is one."""
        if self.running or self.is_exiting:
            return self.running
        try:
            state = await self.run_disk_io("adoption", self._inspect_postmaster)
        except DiskTimeoutError, OSError:
            return False
        postmaster = None if state is None else Postmaster.find(self.layout.data_dir, self.exited)
        if state is None or postmaster is None:
            return False
        self.postmaster = postmaster
        runtime, self.log_cursor = state
        self._reset_postmaster_state(runtime, adopted=True)
        postmaster.signal(signal.SIGHUP)  # the files may have changed since it read them
        await self.inspect_data_dir()
        _log.info("adopted a running postmaster", pid=postmaster.pid, node=self.node)
        return True

    def _inspect_postmaster(self) -> tuple[RuntimeConfig, ServerLogCursor] | None:
        if PidFile.read(self.layout.data_dir) is None:
            return None
        return self.configuration.read_runtime_config(), ServerLogCursor(self.layout)

    async def is_unreachable(self) -> bool:
        """Return whether an adopted postmaster that the agent has never reached is stopping or listens elsewhere."""
        if not self.is_adopted or self.has_accepted_connection:
            return False

        def is_suspect() -> bool:
            pid_file = PidFile.read(self.layout.data_dir)
            status = "" if pid_file is None else pid_file.status
            return status == "stopping" or (status in _STARTED_STATUSES and not path_exists(self.configuration.socket))

        return await self.run_disk_io("socket", is_suspect) and not await self._is_reachable()

    @contextlib.asynccontextmanager
    async def prevent_postmaster_start(self) -> AsyncIterator[list[int]]:
        """Kill every postmaster that is started on the data directory meanwhile; yield the list of their PIDs."""
        killed: list[int] = []

        async def watch() -> None:
            async for _ in schedule.every(self.timeouts.loop_interval_ms / 1000, immediately=True):
                with contextlib.suppress(PostgresError, OSError):
                    pid_file = await self.disk.call("exclusion", partial(PidFile.read, self.layout.data_dir), None)
                    if pid_file and (postmaster := Postmaster.find(self.layout.data_dir, asyncio.Event())):
                        _log.warning("killing a postmaster on a data directory under repair", pid=postmaster.pid)
                        killed.append(postmaster.pid)
                        await self.kill_processes(self.layout.data_dir, postmaster)

        watcher = asyncio.create_task(watch())
        try:
            yield killed
        finally:
            watcher.cancel()

    async def _is_reachable(self) -> bool:
        """Return whether the agent's connections reach this instance, not another server at the same address."""
        session = self.new_session()
        try:
            ((data_dir,),) = await session.fetch("SELECT current_setting('data_directory')")
            return await asyncio.to_thread(Path(data_dir).samefile, self.layout.data_dir)
        except PostgresError, OSError:
            return False
        finally:
            await session.close()

    async def stop(
        self,
        mode: StopMode,
        deadline_ms: int,
        *,
        escalate: bool,
        on_progress: Callable[[], None] | None = None,
        limit_ms: int = Timeouts.max_stop_ms,
    ) -> None:
        """Stop the server, taking at most ``limit_ms`` while its checkpoint makes progress. See `Server.stop`."""
        if mode == "fast":
            await self._wait_for_exit()
        if self.running:
            stopped = await self.require_postmaster().stop(mode, deadline_ms, on_progress, limit_ms)
            if not stopped and not escalate:
                raise PostgresError(f"PostgreSQL did not stop within {deadline_ms} ms ({mode} shutdown)")
        if mode == "fast" and self.exited.is_set() and self.postmaster is not None and self.postmaster.exited_cleanly:
            await self.close_sessions()  # no process is left, and searching would prolong a switchover
        else:
            await self.kill()

    async def stop_writing(self, deadline_ms: int, on_progress: Callable[[], None]) -> None:
        """Shut a primary down, and return once its shutdown checkpoint is on disk. See `Server.stop_writing`."""

        def report() -> None:
            if not self.is_exiting:
                on_progress()

        limit_ms = self.timeouts.hold_timeout_ms // 2  # the rest is for a failover, before held statements fail
        task = asyncio.create_task(self.stop("fast", deadline_ms, escalate=True, on_progress=report, limit_ms=limit_ms))
        try:
            while not (await asyncio.wait([task], timeout=_POLL_S))[0]:
                with contextlib.suppress(DiskTimeoutError):
                    if await self.run_disk_io("control", partial(read_clean_shutdown, self.layout.data_dir)):
                        self._exit_task = task
                        return
        except asyncio.CancelledError:
            task.cancel()
            raise
        task.result()

    async def _wait_for_exit(self) -> None:
        if self._exit_task is not None and self.is_exiting:
            await asyncio.wait([self._exit_task])

    async def run_disk_io[T](self, purpose: str, function: Callable[[], T]) -> T:
        """Run ``function`` on a thread. Raises `DiskTimeoutError` after ``agent_statement_timeout_ms``."""
        return await self.disk.call(purpose, function, self.timeouts.agent_statement_timeout_ms)

    async def kill_processes(self, data_dir: Path, postmaster: Postmaster | None) -> None:
        await kill_server_processes(data_dir, postmaster, self.timeouts.kill_timeout_ms, self.disk)

    async def kill(self) -> None:
        await self.kill_processes(self.layout.data_dir, self.postmaster)
        await self.close_sessions()

    async def remove_salvage_server(self) -> None:
        """Kill and remove what a salvage has left. Raises `PostgresError` if a process survives."""
        if await asyncio.to_thread(path_exists, self.salvage_dir):
            await self.kill_processes(self.salvage_dir / "data", None)
            await asyncio.to_thread(shutil.rmtree, self.salvage_dir, ignore_errors=True)

    async def kill_orphans(self) -> None:
        """Kill processes left by a dead postmaster or rewind. Raises `PostgresError` if a postmaster is running."""
        await self._wait_for_exit()
        if (postmaster := Postmaster.find(self.layout.data_dir, asyncio.Event())) is not None:
            postmaster.stop_watching()
            raise PostgresError(
                f"a server is running in {self.layout.data_dir} (PID {postmaster.pid}): adopt or kill it first"
            )
        await self.kill_processes(self.layout.data_dir, None)
        for lock_file in (self.layout.data_dir / "postmaster.pid", Path(f"{self.configuration.socket}.lock")):
            await asyncio.to_thread(remove_stale_lock_file, lock_file)
        await self.remove_salvage_server()

    async def remove_stale_staging(self) -> None:
        """Remove leftover staging directories. Raises `DiskTimeoutError` if a removal is already in progress."""
        await self.disk.call(_CLEANUP_PURPOSE, partial(remove_stale_staging, self.layout), None)

    async def _clean_up_staging(self) -> None:
        with contextlib.suppress(DiskTimeoutError, OSError):
            await self.remove_stale_staging()

    @property
    def salvage_dir(self) -> Path:
        """The directory of the isolated copy from which lost rows are extracted."""
        configured = self.settings.salvage_dir
        return self.layout.agent_dir / "salvage" if configured is None else configured / f"holdfast-salvage-{self.node}"

    @property
    def postmaster_pid(self) -> int | None:
        return self.postmaster.pid if self.postmaster is not None and not self.exited.is_set() else None

    def find_exit_error(self) -> HoldfastError | None:
        """Return the error that the server has logged since its start, if any."""
        return self.log_cursor.find_exit_error() if self.log_cursor is not None else None

    async def apply_config(self, runtime: RuntimeConfig | None = None) -> None:
        """Write the settings, reload, and wait until new sessions use them. Raises `PostgresError`.

        Without ``runtime``, the current one is kept.
        """
        async with self._config_lock:
            runtime = runtime or self.runtime
            postmaster = self.require_postmaster()
            session = self.get_session("work")
            deadline_ms = self.timeouts.reload_timeout_ms
            expected = (runtime.synchronous_names, runtime.upstream is not None)
            # If the queried settings change, seeing the new values proves the reload. Otherwise, the load time does.
            previous_loaded_at = None
            current = (self.runtime.synchronous_names, self.runtime.upstream is not None)
            if not self.is_config_applied or current == expected:
                ((previous_loaded_at, names, _),) = await session.fetch(_RELOAD_STATE_QUERY, deadline_ms=deadline_ms)
                if self.is_config_applied and names != self.runtime.synchronous_names:
                    self.undone_standby_names = names
            self.runtime = runtime
            self.is_config_applied = False
            try:
                await self.run_disk_io(_SETTINGS_PURPOSE, partial(self.configuration.write, runtime))
            except OSError as error:
                raise PostgresError(f"cannot write PostgreSQL's settings: {error}") from error
            postmaster.signal(signal.SIGHUP)
            wait = Wait(deadline_ms / 1000, self.list_responding_pids, poll_s=_POLL_S)
            while True:
                # The postmaster reloads before it signals its children, so new sessions have these values too.
                loaded_at, *actual = (await session.fetch(_RELOAD_STATE_QUERY, deadline_ms=deadline_ms))[0]
                if loaded_at != previous_loaded_at and tuple(actual) == expected:
                    self.is_config_applied = True
                    return
                if not await wait.pause():
                    raise PostgresError(f"PostgreSQL did not reload its configuration within {deadline_ms} ms")

    async def reload_hba(self) -> None:
        """Write `pg_hba.conf` and wait until it applies to new sessions. Raises `PostgresError`."""
        async with self._config_lock:
            postmaster = self.require_postmaster()
            try:
                write = self.configuration.write_hba
                self._hba_reload_pending |= await self.run_disk_io(_SETTINGS_PURPOSE, write)
            except OSError as error:
                raise PostgresError(f"cannot write pg_hba.conf: {error}") from error
            if not self._hba_reload_pending:
                return
            deadline_ms = self.timeouts.reload_timeout_ms
            previous_loaded_at = await self._read_conf_load_time()
            postmaster.signal(signal.SIGHUP)
            wait = Wait(deadline_ms / 1000, self.list_responding_pids, poll_s=_POLL_S)
            # The postmaster accepts the next connection only after it has completed the reload.
            while (loaded_at := await self._read_conf_load_time()) == previous_loaded_at:
                if loaded_at is None:
                    raise AgentAuthenticationError(
                        "agent authentication failed: check the server log and pg_ident.conf"
                    )
                if not await wait.pause():
                    raise PostgresError(f"PostgreSQL did not reload pg_hba.conf within {deadline_ms} ms")
            self._hba_reload_pending = False

    async def allow_peers(self, addresses: Sequence[str]) -> None:
        """Let the replication role connect from these IP addresses, keeping the operator's edits of `pg_hba.conf`.

        Raises `PostgresError` and `OSError`.
        """
        if list(addresses) != list(self.configuration.peer_addresses):
            self._peers_pending = True
            await self.run_disk_io("peers", partial(self.configuration.write_peers, addresses))
        if self._peers_pending and self.running:  # a server that is being started may have the previous rules
            await self.restore_managed_hba()
            self._peers_pending = False

    async def reload_certificates(self) -> None:
        """Make the server use the host's current certificates for new connections. Raises PostgresError and OSError."""
        async with self._config_lock:
            await self.run_disk_io("certificates", self.configuration.tls.install)
            if self.running:
                self.require_postmaster().signal(signal.SIGHUP)

    async def refresh_passfile(self) -> None:
        """Give a standby's next walreceiver the current replication password. Raises `PostgresError`."""
        path = self.layout.passfile

        def refresh() -> None:
            if path_exists(path):  # an election removes the file, which must not come back
                self.configuration.write_passfile(path)

        async with self._config_lock:
            try:
                if self.running and self.runtime.upstream is not None:
                    await self.run_disk_io(_SETTINGS_PURPOSE, refresh)
            except OSError as error:
                raise PostgresError(f"cannot write {path}: {error}") from error

    async def restore_managed_hba(self) -> None:
        """See `ConfigWriter.restore_managed_hba`; reload afterwards. Raises PostgresError and OSError."""
        async with self._config_lock:
            postmaster = self.require_postmaster()
            await self.run_disk_io(_SETTINGS_PURPOSE, self.configuration.restore_managed_hba)
            postmaster.signal(signal.SIGHUP)

    async def _read_conf_load_time(self) -> object:
        """Return the time of the last reload, or None if the agent cannot authenticate."""
        try:
            return (
                await self.get_session("hba").fetch(_RELOAD_STATE_QUERY, deadline_ms=self.timeouts.reload_timeout_ms)
            )[0][0]
        except AgentAuthenticationError:
            return None

    async def set_agent_auth(self, *, password: bool) -> None:
        """Switch the agent between password and peer authentication. Raises `PostgresError`."""
        try:
            user = None if password else pwd.getpwuid(os.geteuid()).pw_name
        except KeyError as error:
            raise AgentAuthenticationError(
                f"could not look up the name of the agent's user ID {os.geteuid()}"
            ) from error
        if user != self.configuration.agent_user:
            _log.warning("changed agent authentication", method="peer" if user else "password", node=self.node)
            self._hba_reload_pending = True  # stays set if the write fails or times out
        elif not self._hba_reload_pending:
            return
        self.configuration.agent_user = user
        await self.reload_hba()

    async def update_config(self, **fields: object) -> None:
        """Change these fields of the `RuntimeConfig`, and apply it. Raises like `apply_config`."""
        await self.apply_config(replace(self.runtime, **fields))  # type: ignore[arg-type]

    def get_session(
        self,
        purpose: str,
        synchronous_commit: Literal["local", "on"] = "local",
        settings: Mapping[str, str] | None = None,
    ) -> SuperuserSession:
        """Return the persistent session for `purpose`.

        Separate sessions keep one hung statement from blocking others.
        """
        if purpose not in self._sessions:
            is_probe = purpose in _PROBE_SESSIONS
            settings = {**UNLOGGED, **(settings or {})}
            self._sessions[purpose] = self.new_session(synchronous_commit, settings=settings, is_probe=is_probe)
        return self._sessions[purpose]

    def new_session(
        self,
        synchronous_commit: Literal["local", "on"] = "local",
        *,
        database: str = "postgres",
        settings: Mapping[str, str] | None = None,
        is_probe: bool = False,
    ) -> SuperuserSession:
        """Return a new session, which the caller must close."""
        self._load_password()
        if is_probe:
            settings = {**UNLOGGED, **(settings or {})}
        return SuperuserSession(
            self._get_session_host,
            self.settings.port,
            lambda: self.password,
            self.timeouts.agent_statement_timeout_ms,
            synchronous_commit,
            database,
            settings,
            lambda: self.installation.major,  # a session may outlast a major upgrade
            self._probe_role if is_probe else None,
            self._list_login_pids,
        )

    def _list_login_pids(self) -> list[int]:
        pid = self.postmaster_pid
        return [] if pid is None else list_login_processes(pid)

    def list_responding_pids(self) -> list[int]:
        """Return the server processes on which polls, heartbeats and reloads depend. Clients' backends are not."""
        pid = self.postmaster_pid
        if pid is None:
            return []
        pids = [pid] if self.has_accepted_connection else list_recovery_processes(pid)
        for purpose in _VITAL_SESSIONS.intersection(self._sessions):
            pids += self._sessions[purpose].list_pids()
        return pids

    def build_superuser_conninfo(self) -> str:
        """Return a connection string without a database. It contains the password; never log it."""
        self._load_password()
        host = self._get_session_host()
        port = self.settings.port
        return make_conninfo(
            host=host,
            port=port,
            user="postgres",
            password=self.password,
            gssencmode="disable",
            fallback_application_name="holdfast_worker",
        )

    def _load_password(self) -> None:
        self.password = self.password or read_secret(
            self.settings.superuser_password_file, "postgres.superuser_password_file"
        )

    def _get_session_host(self) -> str:
        """Return the socket directory, or the TCP address if the socket file of the running server was removed."""
        is_removed = self.running and not path_exists(self.configuration.socket)
        return self.settings.local_address if is_removed else str(self.layout.socket_dir)

    async def prune_logs_if_due(self) -> None:
        now = asyncio.get_running_loop().time()
        if now >= self._prune_after:
            self._prune_after = now + self.timeouts.log_prune_interval_ms / 1000
            with contextlib.suppress(DiskTimeoutError, OSError):
                await self.run_disk_io("logs", partial(prune_logs, self.layout))

    async def inspect_data_dir(self) -> bool:
        """Return whether the data directory is complete. If the disk does not respond, return the last result."""
        with contextlib.suppress(DiskTimeoutError):
            self.system_identifier = await self.run_disk_io("directory", self._read_system_identifier)
        return self.system_identifier is not None

    def _read_system_identifier(self) -> str | None:
        if not self.layout.is_complete():
            return None
        with contextlib.suppress(OSError):
            self.promoted_externally = is_promoted_externally(self.layout)
            self.is_rewound = path_exists(self.layout.rewound_marker)
        return self.layout.read_system_identifier()

    async def close_sessions(self) -> None:
        sessions = self._sessions
        self._sessions = {}
        for session in sessions.values():
            await session.close()

    async def close(self) -> None:
        """Close all sessions and stop watching the postmaster, which keeps running."""
        await self.close_sessions()
        for task in (self._cleanup_task, self._exit_task):
            if task is not None:
                task.cancel()
        if self.postmaster is not None:
            self.postmaster.stop_watching()

    async def find_end_of_wal(self) -> WalPosition:
        """Return the end of WAL of the stopped server."""
        self.require_stopped()
        # The position is published, so a start by the operator or a service manager must not continue this WAL.
        with contextlib.suppress(DiskTimeoutError, OSError):
            await self.run_disk_io(_SETTINGS_PURPOSE, self.configuration.write_barrier)
        if self.before_rejoin is not None:
            with contextlib.suppress(DiskTimeoutError, OSError):
                await self.run_disk_io("before rejoin", self.before_rejoin)
        return await WalEndFinder(self.installation, self.layout.data_dir, self.user).find_end()

    def require_stopped(self) -> None:
        """Raise `PostgresError` unless the data directory is complete and the server is stopped."""
        if self.running:
            raise PostgresError(f"the server in {self.layout.data_dir} is running: stop it first")
        if not self.layout.is_complete():
            raise PostgresError(f"{self.layout.data_dir} holds no complete data directory")

    def check_startable(self) -> None:
        """Raise `HoldfastError` unless the data directory is complete and of the programs' version."""
        if not self.layout.is_complete():
            raise PostgresError(f"{self.layout.data_dir} holds no complete data directory: initialize or clone it")
        major = self.layout.read_major_version()
        if major != self.installation.major:
            raise ConfigurationError(
                f"postgres.data_dir = {str(self.layout.data_dir)!r} was created by PostgreSQL {major}, and "
                f"postgres.bin_dir is {self.installation}: use the binaries of version {major}"
            )

    async def _prepare_tablespaces(self) -> None:
        """Check the existing tablespaces, and create the directory of a new one that the previous start lacked."""
        try:
            await require_tablespaces(self.layout, self.node, self.installation.major)
            if self.log_cursor is None:
                return
            lsn = await asyncio.to_thread(self.log_cursor.find_tablespace_failure)
            location = None if lsn is None else await read_new_location(self.installation, self.layout, lsn)
            if location is not None and await create_location(self.layout, location):
                _log.warning("created the directory of a new tablespace", path=str(location), node=self.node)
        except OSError as error:
            raise HostEnvironmentError(f"could not check the tablespace directories: {error}") from error

    async def _remove_unreached_histories(self) -> None:
        """Remove history files beyond the end of WAL: placeholders, and the file of an abandoned promotion.

        Recovery would target the newest of them. Files of timelines that the WAL does reach must stay, or recovery
        would stop before acknowledged commits.
        """
        wal_dir = self.layout.wal_dir
        timelines = await asyncio.to_thread(list_timelines, wal_dir)
        if not timelines:
            return
        control = await read_control(self.installation, self.layout.data_dir, self.user)
        if timelines[-1] <= control.newest_timeline:
            return
        end = await WalEndFinder(self.installation, self.layout.data_dir, self.user).find_end()
        newest = max(end.timeline, control.newest_timeline)
        removed = await asyncio.to_thread(remove_histories_above, wal_dir, newest)
        if removed:
            _log.info(
                "removed history files beyond the end of WAL", timelines=removed, end=str(end.lsn), node=self.node
            )

    def _prepare_start(self, runtime: RuntimeConfig, standby: bool) -> None:
        self.layout.prepare()
        prune_logs(self.layout)
        write_durably(self.layout.startup_log, b"", self.user)
        data_dir = self.layout.data_dir
        remove_durably(data_dir / "recovery.signal")
        if standby:
            write_durably(data_dir / "standby.signal", b"", self.user)
            record_standby(self.layout)
            if self.before_standby_start is not None:
                self.before_standby_start()
        else:
            clear_record(self.layout)
            remove_durably(data_dir / "standby.signal")
        hosts = self.configuration.choose_listen_addresses()
        with contextlib.suppress(FileNotFoundError):  # the server gives the better message for a missing pg_wal
            self.configuration.measure_host()
        self.configuration.write(runtime)
        for host in hosts:  # PostgreSQL itself starts if any one of them is available
            self._check_port("0.0.0.0" if host == "*" else host)
        self.log_cursor = ServerLogCursor(self.layout)

    def _check_port(self, host: str) -> None:
        port = self.settings.port
        setting = "listen_addresses" if self.settings.listen_addresses else "host"
        try:
            family, kind, _, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
            with socket.socket(family, kind) as probe:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                probe.bind(address)
        except OSError as error:
            raise HostEnvironmentError(
                f"cannot listen on postgres.{setting} = {host!r}, postgres.port = {port}: {error.strerror}; "
                "choose another port or address, or stop the process that uses it"
            ) from error

    def _reset_postmaster_state(self, runtime: RuntimeConfig, *, adopted: bool) -> None:
        self.runtime = runtime
        self.is_config_applied = True
        self.is_adopted = adopted
        self.startup_settings = None
        self.command_line = {}
        self.is_wal_end_known = False
        self.has_accepted_connection = False
        self.promoting_to = None
        self.primary_history = None
        self.epoch_starts = {}
        self._hba_reload_pending = False
        self._cleanup_task = asyncio.create_task(self._clean_up_staging())

    def _has_failed_on_data(self) -> bool:
        """Return whether a failed start got past the settings. Of the data, only the control file is read earlier."""
        has_begun_recovery = self.log_cursor is not None and self.log_cursor.has_collector_output()
        return has_begun_recovery or not is_control_file_intact(self.layout.data_dir)

    async def _wait_for_sockets(self) -> None:
        """Wait until the postmaster listens, so that an unusable port or directory is reported immediately."""
        postmaster = self.postmaster
        assert postmaster is not None
        wait = Wait.fixed(self.timeouts.postmaster_listen_timeout_ms / 1000, poll_s=_POLL_S)
        while not wait.has_expired():
            if not postmaster.is_alive():
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(5):
                        await self.exited.wait()
                error = await asyncio.to_thread(self.find_exit_error)
                error = error or PostgresError(f"PostgreSQL exited during startup; see {self.layout.startup_log}")
                if isinstance(error, PostgresError) and await asyncio.to_thread(self._has_failed_on_data):
                    raise RecoveryError(str(error))
                raise error
            pid_file = await asyncio.to_thread(PidFile.read, self.layout.data_dir)
            if pid_file is not None and pid_file.pid == postmaster.pid and pid_file.status in _STARTED_STATUSES:
                return
            await wait.pause()
        _log.warning("postmaster is slow to open its sockets", pid=postmaster.pid, node=self.node)
