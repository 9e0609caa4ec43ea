"""What the parts of a server share: its paths, its process, its settings in force and its sessions."""

from __future__ import annotations

import asyncio
import contextlib
import os
import pwd
import shutil
import signal
import socket
from collections.abc import AsyncIterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Literal

import structlog

from holdfast.model.errors import ConfigurationError, EnvironmentFault, HoldfastError, PostgresError
from holdfast.model.lsn import History, Position
from holdfast.model.outcome import EpochStart
from holdfast.model.settings import PostgresSettings
from holdfast.model.timeouts import Timeouts
from holdfast.postgres.account import run_as
from holdfast.postgres.anchor import Checkpoints
from holdfast.postgres.config import Configuration, Runtime, read_secret
from holdfast.postgres.control import LogReader, read_control
from holdfast.postgres.disk import Disk, DiskSilent
from holdfast.postgres.faults import LogMark, prune_logs
from holdfast.postgres.files import remove_durably, write_durably
from holdfast.postgres.guard import Guard
from holdfast.postgres.hearing import Hearing
from holdfast.postgres.installation import Installation
from holdfast.postgres.layout import Layout
from holdfast.postgres.leftovers import remove_leftovers, tidy
from holdfast.postgres.process import PidFile, Postmaster, StopMode, kill_everything
from holdfast.postgres.recovery_parameters import build_recovery_options
from holdfast.postgres.reload import Reload
from holdfast.postgres.session import LockedOut, Session
from holdfast.postgres.standby_record import clear_record, is_promoted_externally, record_standby
from holdfast.postgres.timelines import remove_histories_above, timelines_on_disk

_log = structlog.get_logger(__name__)
_POLL_S = 0.002
_STARTED = frozenset({"starting", "ready", "standby"})
_SETTINGS = "settings"
"""Whatever writes them is one purpose: a write that hung never ends after a later one."""
_LEFTOVERS = "leftovers"
_RELOADED = """
SELECT extract(epoch FROM pg_conf_load_time())::text,
       current_setting('synchronous_standby_names'), current_setting('primary_conninfo') <> ''
"""


class Instance:
    """One server with its process and sessions. ``Server`` is its face."""

    def __init__(
        self, settings: PostgresSettings, node: str, installation: Installation, timeouts: Timeouts, state_dir: Path
    ) -> None:
        self.settings = settings
        self.node = node
        self.installation = installation
        self.timeouts = timeouts
        self.state_dir = state_dir
        self.user = run_as(settings.os_user)
        self.layout = Layout(settings.data_dir.resolve(), settings.socket_dir.absolute(), self.user)
        self.configuration = Configuration(settings, node, installation, self.layout)
        self.guard = Guard(self.layout.data_dir)
        self.exited = asyncio.Event()
        self.exited.set()
        self.postmaster: Postmaster | None = None
        self.runtime = Runtime()
        self.in_force = False
        """Whether the server is known to use ``runtime``."""
        self.reload = Reload()
        self.end_known = False
        """Whether this postmaster's standby has once come to the end of its local log."""
        self.hearing = Hearing()
        self.heard_s: float | None = None
        """When the standby, detached since, last can have received log (seconds on the loop's clock)."""
        self.accepted = False
        """Whether this postmaster has ever accepted a session."""
        self.promoting_to: int | None = None
        self.is_adopted = False
        """True if this process did not start the postmaster."""
        self.startup_settings: dict[str, str] | None = None
        """Settings of this postmaster that no reload changes; None until they have been read."""
        self.command_line: dict[str, str] = {}
        self.smart_shutdown_pid: int | None = None
        """The last postmaster that was found waiting for its sessions to end."""
        self.promoted_externally = False
        """See `is_promoted_externally`; as of the last look at the data directory."""
        self.log_mark: LogMark | None = None
        self.checkpoints = Checkpoints()
        self.disk = Disk()
        self.identifier = self.layout.system_identifier() if self.layout.complete() else None
        """The system identifier of a complete data directory, as of the last look at it."""
        self.own_history: tuple[int, History] | None = None
        """The timeline that this life of the server leads, with its history, which does not change any more."""
        self.epoch_starts: dict[int, EpochStart] = {}
        """The epoch records seen since the server started, from which deleted rows are restored."""
        self._sessions: dict[str, Session] = {}
        self.password = ""
        """The superuser's, as its file had it last: read beside the loop, which a silent disk must not hold up."""
        self._changing = asyncio.Lock()
        self._hba_unread = False
        """Whether this postmaster may not have read pg_hba.conf since it was changed."""
        self._prune_after = 0.0
        self._tidying: asyncio.Task[None] | None = None

    # -- the process -------------------------------------------------------------------------------------------------

    @property
    def running(self) -> bool:
        """Whether there is a postmaster that we know of."""
        return self.postmaster is not None and not self.exited.is_set()

    def running_postmaster(self) -> Postmaster:
        """The postmaster; raises PostgresError if there is none."""
        if self.postmaster is None or self.exited.is_set():
            raise PostgresError(f"the server in {self.layout.data_dir} does not run")
        return self.postmaster

    async def start(self, *, standby: bool) -> None:
        """Start the postmaster; see ``Server.start``."""
        if self.running:
            raise PostgresError(f"the server in {self.layout.data_dir} runs already (process {self.postmaster_pid})")
        await asyncio.to_thread(self._check_startable)
        await self.look_at_directory()
        await self.end_orphans()
        await self._drop_foreign_histories()
        runtime = Runtime()
        options = self.configuration.build_pinned_options()
        self.postmaster = await self.spawn(runtime, self.exited, standby=standby, options=options)
        self._new_life(runtime, adopted=False)
        self.promoted_externally = False
        await self._wait_until_it_exists()

    async def spawn(
        self, runtime: Runtime, exited: asyncio.Event, *, standby: bool, options: Sequence[str] = ()
    ) -> Postmaster:
        """Write the files and start a postmaster; raises EnvironmentFault or ConfigurationError."""
        try:
            prepare = partial(self._prepare_start, runtime, standby)
            await self.disk.call(_SETTINGS, prepare, self.timeouts.postmaster_ms)
        except OSError as error:
            raise EnvironmentFault(f"cannot prepare the start in {self.layout.data_dir}: {error}") from error
        if standby:
            options = (*options, *await build_recovery_options(self.installation, self.layout.data_dir, self.user))
        return Postmaster.spawn(
            [self.installation.program("postgres"), "-D", str(self.layout.data_dir), *options],
            self.layout.startup_log,
            self.user,
            self.layout.data_dir,
            exited,
        )

    async def adopt(self) -> bool:
        """Pick up a running postmaster; see ``Server.adopt``."""
        if self.running:
            return True
        try:
            found = await self.disk.call("adoption", self._inspect_postmaster, self.timeouts.statement_ms)
        except (DiskSilent, OSError):
            return False
        postmaster = None if found is None else Postmaster.find(self.layout.data_dir, self.exited)
        if found is None or postmaster is None:
            return False
        self.postmaster, (runtime, self.log_mark) = postmaster, found
        self._new_life(runtime, adopted=True)
        postmaster.signal(signal.SIGHUP)  # the files may have changed since it read them
        await self.look_at_directory()
        _log.info("adopted a running postmaster", pid=postmaster.pid, node=self.node)
        return True

    def _inspect_postmaster(self) -> tuple[Runtime, LogMark] | None:
        if PidFile.read(self.layout.data_dir) is None:
            return None
        return self.configuration.read_back(), LogMark(self.layout)

    async def is_out_of_reach(self) -> bool:
        """Return whether an adopted postmaster is stopping, or listens on neither the agent's socket nor its port."""
        if not self.is_adopted or self.accepted:
            return False

        def is_suspect() -> bool:
            found = PidFile.read(self.layout.data_dir)
            status = "" if found is None else found.status
            return status == "stopping" or (status in _STARTED and not self.configuration.socket.exists())

        return await self.disk.call("socket", is_suspect, self.timeouts.statement_ms) and not await self._is_reached()

    @contextlib.asynccontextmanager
    async def excluding_postmasters(self) -> AsyncIterator[list[int]]:
        """Kill every postmaster that is started on the data directory meanwhile; yield the list of their PIDs."""
        killed: list[int] = []

        async def watch() -> None:
            while True:
                with contextlib.suppress(PostgresError, OSError):
                    found = await self.disk.call("exclusion", partial(PidFile.read, self.layout.data_dir), None)
                    if found and (postmaster := Postmaster.find(self.layout.data_dir, asyncio.Event())):
                        _log.warning("killing a postmaster on a data directory under repair", pid=postmaster.pid)
                        killed.append(postmaster.pid)
                        await kill_everything(self.layout.data_dir, postmaster, self.timeouts.kill_ms, self.disk)
                await asyncio.sleep(self.timeouts.tick_interval_ms / 1000)

        watcher = asyncio.create_task(watch())
        try:
            yield killed
        finally:
            watcher.cancel()

    async def _is_reached(self) -> bool:
        """Whether the agent's sessions lead to its own server, and not to whoever else may listen there."""
        session = self.new_session()
        try:
            ((data_dir,),) = await session.fetch("SELECT current_setting('data_directory')")
            return await asyncio.to_thread(Path(data_dir).samefile, self.layout.data_dir)
        except (PostgresError, OSError):
            return False
        finally:
            await session.close()

    async def stop(self, mode: StopMode, deadline_ms: int, *, escalate: bool) -> None:
        """Stop the postmaster; see ``Server.stop``."""
        if self.running:
            ended = await self.running_postmaster().stop(mode, deadline_ms)
            if not ended and not escalate:
                raise PostgresError(f"PostgreSQL did not stop within {deadline_ms} ms ({mode} shutdown)")
        if mode == "fast" and self.exited.is_set() and self.postmaster is not None and self.postmaster.ended_well:
            await self.close_sessions()  # nothing is left to kill, and a search would take part of a switchover's stall
        else:
            await self.kill()

    async def kill(self) -> None:
        """End every process of the server."""
        await kill_everything(self.layout.data_dir, self.postmaster, self.timeouts.kill_ms, self.disk)
        await self.close_sessions()

    async def end_orphans(self) -> None:
        """End what a dead postmaster or rewind left behind; raises PostgresError if a postmaster is alive there."""
        found = Postmaster.find(self.layout.data_dir, asyncio.Event())
        if found is not None:
            found.release()
            raise PostgresError(
                f"a server runs in {self.layout.data_dir} (process {found.pid}): adopt or kill it first"
            )
        await kill_everything(self.layout.data_dir, None, self.timeouts.kill_ms, self.disk)
        if await asyncio.to_thread(self.salvage_dir.exists):  # its agent was killed while it read lost rows
            await kill_everything(self.salvage_dir / "data", None, self.timeouts.kill_ms, self.disk)
            await asyncio.to_thread(shutil.rmtree, self.salvage_dir, ignore_errors=True)

    async def remove_leftovers(self) -> None:
        """See `leftovers.remove_leftovers`; raises DiskSilent while that is being done already."""
        await self.disk.call(_LEFTOVERS, partial(remove_leftovers, self.layout), None)

    async def _tidy(self) -> None:
        with contextlib.suppress(DiskSilent, OSError):
            await self.disk.call(_LEFTOVERS, partial(tidy, self.layout), None)

    @property
    def salvage_dir(self) -> Path:
        """Where the isolated copy is from which lost rows are read."""
        chosen = self.settings.salvage_dir
        return self.layout.side_dir / "salvage" if chosen is None else chosen / f"holdfast-salvage-{self.node}"

    @property
    def postmaster_pid(self) -> int | None:
        """The postmaster's process id, None if there is none."""
        return self.postmaster.pid if self.postmaster is not None and not self.exited.is_set() else None

    def why_it_ended(self) -> HoldfastError | None:
        """What the server complained of since its start, translated; None if it did not."""
        return self.log_mark.fault() if self.log_mark is not None else None

    # -- settings in force -------------------------------------------------------------------------------------------

    async def apply(self, runtime: Runtime) -> None:
        """Write the settings, reload, and wait until every new session uses them; raises PostgresError."""
        async with self._changing:
            postmaster = self.running_postmaster()
            session = self.session("work")
            deadline_ms = self.timeouts.reload_confirm_ms
            wanted = (runtime.synchronous_names, runtime.upstream is not None)
            before = None  # what is in force differs visibly from what is wanted, so that seeing that is enough
            if not self.in_force or (self.runtime.synchronous_names, self.runtime.upstream is not None) == wanted:
                before = (await session.fetch(_RELOADED, deadline_ms=deadline_ms))[0][0]
            self.runtime, self.in_force = runtime, False
            try:
                await self.disk.call(_SETTINGS, partial(self.configuration.write, runtime), self.timeouts.statement_ms)
            except OSError as error:
                raise PostgresError(f"cannot write PostgreSQL's settings: {error}") from error
            postmaster.signal(signal.SIGHUP)
            deadline = asyncio.get_running_loop().time() + deadline_ms / 1000
            while True:
                # The postmaster reads the files before it signals its children: what this session sees, new ones use.
                at, *found = (await session.fetch(_RELOADED, deadline_ms=deadline_ms))[0]
                if at != before and tuple(found) == wanted:
                    self.in_force = True
                    return
                if asyncio.get_running_loop().time() > deadline:
                    raise PostgresError(f"PostgreSQL did not take its new settings within {deadline_ms} ms")
                await asyncio.sleep(_POLL_S)

    async def reload_hba(self) -> None:
        """Bring ``pg_hba.conf`` alone to what it should say, until new sessions meet it; raises PostgresError."""
        async with self._changing:
            postmaster = self.running_postmaster()
            try:
                write = self.configuration.write_hba
                self._hba_unread |= await self.disk.call(_SETTINGS, write, self.timeouts.statement_ms)
            except OSError as error:
                raise PostgresError(f"cannot write pg_hba.conf: {error}") from error
            if not self._hba_unread:
                return
            deadline_ms = self.timeouts.reload_confirm_ms
            before = await self._reloaded_at()
            postmaster.signal(signal.SIGHUP)
            deadline = asyncio.get_running_loop().time() + deadline_ms / 1000
            # The postmaster takes in the next session only when it is done with all of the reload.
            while (at := await self._reloaded_at()) == before:
                if at is None:
                    raise LockedOut("PostgreSQL does not let its agent in; its log says why (pg_ident.conf?)")
                if asyncio.get_running_loop().time() > deadline:
                    raise PostgresError(f"PostgreSQL did not read its pg_hba.conf within {deadline_ms} ms")
                await asyncio.sleep(_POLL_S)
            self._hba_unread = False

    async def restore_own_hba(self) -> None:
        """See `Configuration.restore_own_hba`; reload afterwards. Raises PostgresError and OSError."""
        async with self._changing:
            postmaster = self.running_postmaster()
            await self.disk.call(_SETTINGS, self.configuration.restore_own_hba, self.timeouts.statement_ms)
            postmaster.signal(signal.SIGHUP)

    async def _reloaded_at(self) -> object:
        """When the server last read its files; None while it does not let the agent in."""
        try:
            return (await self.session("hba").fetch(_RELOADED, deadline_ms=self.timeouts.reload_confirm_ms))[0][0]
        except LockedOut:
            return None

    async def know_agent_by(self, *, password: bool) -> None:
        """Let new sessions of the agent in by its password, or else as the system user that it runs as.

        Raises PostgresError.
        """
        try:
            user = None if password else pwd.getpwuid(os.geteuid()).pw_name
        except KeyError as error:
            raise LockedOut(f"the system has no name for the agent's user {os.geteuid()}") from error
        if user != self.configuration.agent_user:
            _log.warning("the agent is let in by its " + ("system user" if user else "password"), node=self.node)
            self._hba_unread = True  # also if it cannot be written now, or is written later than anybody waits for
        elif not self._hba_unread:
            return
        self.configuration.agent_user = user
        await self.reload_hba()

    async def change(self, **fields: object) -> None:
        """``apply`` with some fields of the settings in force changed."""
        await self.apply(replace(self.runtime, **fields))  # type: ignore[arg-type]

    # -- sessions ----------------------------------------------------------------------------------------------------

    def session(
        self,
        purpose: str,
        synchronous_commit: Literal["local", "on"] = "local",
        settings: Mapping[str, str] | None = None,
    ) -> Session:
        """The held session for a purpose; a statement that hangs holds up only its own purpose."""
        if purpose not in self._sessions:
            self._sessions[purpose] = self.new_session(synchronous_commit, settings=settings)
        return self._sessions[purpose]

    def new_session(
        self,
        synchronous_commit: Literal["local", "on"] = "local",
        *,
        database: str = "postgres",
        settings: Mapping[str, str] | None = None,
    ) -> Session:
        """A session of its own, with these settings of PostgreSQL; the caller closes it."""
        self.password = self.password or read_secret(
            self.settings.superuser_password_file, "postgres.superuser_password_file"
        )
        return Session(
            self._session_host,
            self.settings.port,
            lambda: self.password,
            self.timeouts.statement_ms,
            synchronous_commit,
            database,
            settings,
            self.installation.major,
        )

    def _session_host(self) -> str:
        """The socket's directory; or the address, if somebody has removed the socket of a running server."""
        is_removed = self.running and not self.configuration.socket.exists()
        return self.settings.host if is_removed else str(self.layout.socket_dir)

    async def prune_logs_sometimes(self) -> None:
        """Remove old server logs, at most once in an interval."""
        now = asyncio.get_running_loop().time()
        if now >= self._prune_after:
            self._prune_after = now + self.timeouts.log_prune_interval_ms / 1000
            with contextlib.suppress(DiskSilent, OSError):
                await self.disk.call("logs", partial(prune_logs, self.layout), self.timeouts.statement_ms)

    async def look_at_directory(self) -> bool:
        """Whether there is a complete data directory; while its file system is silent, what was seen last."""
        with contextlib.suppress(DiskSilent):
            self.identifier = await self.disk.call("directory", self._identify, self.timeouts.statement_ms)
        return self.identifier is not None

    def _identify(self) -> str | None:
        if not self.layout.complete():
            return None
        with contextlib.suppress(OSError):
            self.promoted_externally = is_promoted_externally(self.layout)
        return self.layout.system_identifier()

    async def close_sessions(self) -> None:
        """Close the held sessions."""
        sessions, self._sessions = self._sessions, {}
        for session in sessions.values():
            await session.close()

    async def close(self) -> None:
        """Let go of the process and the sessions; the server runs on."""
        await self.close_sessions()
        if self._tidying is not None:
            self._tidying.cancel()
        if self.postmaster is not None:
            self.postmaster.release()

    # -- the stopped directory ---------------------------------------------------------------------------------------

    async def end_of_log(self) -> Position:
        """Where the log of the stopped directory ends."""
        self.require_stopped()
        # The position is published, so a start by the operator or a service manager must not continue this WAL.
        with contextlib.suppress(DiskSilent, OSError):
            await self.disk.call(_SETTINGS, self.configuration.write_barrier, self.timeouts.statement_ms)
        return await LogReader(self.installation, self.layout.data_dir, self.user).end()

    def require_stopped(self) -> None:
        """Raises PostgresError unless there is a complete data directory that nobody runs."""
        if self.running:
            raise PostgresError(f"the server in {self.layout.data_dir} runs: stop it first")
        if not self.layout.complete():
            raise PostgresError(f"{self.layout.data_dir} holds no complete data directory")

    def _check_startable(self) -> None:
        if not self.layout.complete():
            raise PostgresError(f"{self.layout.data_dir} holds no complete data directory: initialize or clone it")
        major = self.layout.major_version()
        if major != self.installation.major:
            raise ConfigurationError(
                f"postgres.data_dir = {str(self.layout.data_dir)!r} was made by PostgreSQL {major}, and "
                f"postgres.bin_dir is {self.installation}: use the programs of version {major}"
            )
        other = PidFile.read(self.layout.data_dir)
        if other is not None and Path(f"/proc/{other.pid}").exists() and other.pid != self.postmaster_pid:
            _log.warning("a pid file names a process that lives", pid=other.pid, node=self.node)

    async def _drop_foreign_histories(self) -> None:
        """Remove what names timelines that this log does not have: placeholders, and an abandoned promotion's file.

        A start would aim at the newest of them. A timeline that the log does reach keeps its file and those below it,
        or the start would stop short of log that was acknowledged.
        """
        wal_dir = self.layout.wal_dir
        there = await asyncio.to_thread(timelines_on_disk, wal_dir)
        if not there:
            return
        control = await read_control(self.installation, self.layout.data_dir, self.user)
        if there[-1] <= control.newest_timeline:
            return
        end = await LogReader(self.installation, self.layout.data_dir, self.user).end()
        newest = max(end.timeline, control.newest_timeline)
        removed = await asyncio.to_thread(remove_histories_above, wal_dir, newest)
        if removed:
            _log.info("removed history files above the log's end", timelines=removed, end=str(end.lsn), node=self.node)

    def _prepare_start(self, runtime: Runtime, standby: bool) -> None:
        self.layout.prepare()
        prune_logs(self.layout)
        write_durably(self.layout.startup_log, b"", self.user)
        data_dir = self.layout.data_dir
        remove_durably(data_dir / "recovery.signal")
        if standby:
            write_durably(data_dir / "standby.signal", b"", self.user)
            record_standby(self.layout)
        else:
            clear_record(self.layout)
            remove_durably(data_dir / "standby.signal")
        self.configuration.write(runtime)
        self._check_port()
        self.log_mark = LogMark(self.layout)

    def _check_port(self) -> None:
        host, port = self.settings.host, self.settings.port
        try:
            family, kind, _, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
            with socket.socket(family, kind) as probe:
                probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
                probe.bind(address)
        except OSError as error:
            raise EnvironmentFault(
                f"cannot listen on postgres.host = {host!r}, postgres.port = {port}: {error.strerror}; "
                "choose another port or address, or end the process that has it"
            ) from error

    def _new_life(self, runtime: Runtime, *, adopted: bool) -> None:
        self.runtime, self.in_force = runtime, True
        self.is_adopted = adopted
        self.startup_settings, self.command_line = None, {}
        self.end_known = False
        self.accepted = False
        self.promoting_to = None
        self.own_history = None
        self.epoch_starts = {}
        self._hba_unread = False
        self._tidying = asyncio.create_task(self._tidy())

    async def _wait_until_it_exists(self) -> None:
        """Until its sockets are open, so that a port or directory that it cannot have is told at once."""
        postmaster = self.postmaster
        assert postmaster is not None
        deadline = asyncio.get_running_loop().time() + self.timeouts.postmaster_ms / 1000
        while asyncio.get_running_loop().time() < deadline:
            if not postmaster.alive():
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(5):
                        await self.exited.wait()
                fault = await asyncio.to_thread(self.why_it_ended)
                raise fault or PostgresError(f"PostgreSQL ended right after its start; see {self.layout.startup_log}")
            recorded = await asyncio.to_thread(PidFile.read, self.layout.data_dir)
            if recorded is not None and recorded.pid == postmaster.pid and recorded.status in _STARTED:
                return
            await asyncio.sleep(_POLL_S)
        _log.warning("postmaster takes long to open its sockets", pid=postmaster.pid, node=self.node)
