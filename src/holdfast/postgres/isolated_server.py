"""A temporary server on a copy of a data directory, without TCP, replication or archiving."""

import asyncio
import secrets
import shutil
import tempfile
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import psycopg
from psycopg.conninfo import make_conninfo

from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.errors import HostEnvironmentError, PostgresError
from holdfast.core.model.quoting import quote_identifier
from holdfast.postgres.environment import build_environment
from holdfast.postgres.installation import Installation
from holdfast.postgres.process import PidFile, Postmaster, kill_server_processes
from holdfast.postgres.server_log import read_log_tail
from holdfast.postgres.session import SUPERUSER_SETTINGS, connect
from holdfast.postgres.shared_memory import find_mapped_shared_memory, find_orphaned_shared_memory, remove_shared_memory
from holdfast.postgres.temporary_directories import kill_programs_in
from holdfast.system.account import OsUser
from holdfast.system.cpu_wait import list_process_tree
from holdfast.system.disk import DiskExecutor
from holdfast.system.files import change_owner, make_directory, write_atomically
from holdfast.system.priority import Subgroup
from holdfast.system.threads import run_in_thread
from holdfast.system.waiting import Wait

Connection = psycopg.AsyncConnection[tuple[Any, ...]]

_ISOLATION_SETTINGS = {
    "listen_addresses": "", "unix_socket_permissions": "0700", "unix_socket_group": "", "ssl": "off",
    "logging_collector": "off", "log_destination": "stderr", "archive_mode": "off", "restore_command": "",
    "archive_cleanup_command": "", "recovery_end_command": "", "primary_conninfo": "", "primary_slot_name": "",
    "recovery_min_apply_delay": "0", "synchronous_standby_names": "", "max_logical_replication_workers": "0",
    "autovacuum": "off", "fsync": "off", "full_page_writes": "off", "huge_pages": "off",
    "session_preload_libraries": "", "local_preload_libraries": "", "restart_after_crash": "off",
    "wal_receiver_status_interval": "1s", "wal_receiver_timeout": "60s", "log_error_verbosity": "default",
}  # fmt: skip
"""These override the copied configuration files, which describe another server."""
_NO_CONNECTIONS = {"PGSERVICE": "none", "PGSERVICEFILE": "/dev/null/connections-are-disabled"}
"""libpq refuses every connection if it cannot read the service file (manual, "The Connection Service File")."""
_SOCKET_PREFIX = "holdfast-restore-"
MIN_PREPARED_TRANSACTIONS = 1000
"""Replay needs a slot for every prepared transaction, and the source may have raised its limit since the backup."""
REPLAY_SETTINGS = {
    "hot_standby": "off",
    "recovery_target_action": "promote",
    "shared_buffers": "128MB",
    "max_connections": "50",
    "superuser_reserved_connections": "0",
    "log_min_messages": "log",
    "log_line_prefix": "",
    "log_statement": "none",
    "log_min_duration_statement": "-1",
    "log_min_error_statement": "panic",
    "lc_messages": "C",
    "log_timezone": "UTC",
    # Background workers of extensions, such as a job scheduler, must not act on a copy.
    "max_worker_processes": "0",
    "max_prepared_transactions": str(MIN_PREPARED_TRANSACTIONS),
}
_POLL_S = 0.02
_SEVERITIES = ("FATAL: ", "PANIC: ")
_REFUSED_LOGIN = "FATAL:  the database system is"


class IsolatedServer:
    """The server of ``data_dir``. Its log and HBA file are in ``work_dir``. Always call `kill` in the end.

    Only ``user`` and root can use its socket, and they need no password. Unless it is given ``primary_conninfo``,
    subscription commands, postgres_fdw and dblink cannot reach any server, so users' code cannot pass on what it reads.
    """

    def __init__(
        self,
        purpose: str,
        installation: Installation,
        user: OsUser | None,
        data_dir: Path,
        work_dir: Path,
        socket_dir: Path,
        port: int = 5432,
    ) -> None:
        self.installation = installation
        self.user = user
        self.data_dir = data_dir
        self.work_dir = work_dir
        self.socket_dir = socket_dir
        self.port = port
        self.log_file = work_dir / "startup.log"
        self.postmaster: Postmaster | None = None
        self._purpose = purpose
        self._sessions: dict[tuple[str, str], Connection] = {}

    def spawn(self, settings: Mapping[str, str], options: Sequence[str] = ()) -> Postmaster:
        """Start the postmaster, without waiting for it. Raises `HostEnvironmentError` and `OSError`."""
        hba_file = self.work_dir / "hba.conf"
        write_atomically(hba_file, "local all all trust\n", self.user)
        own = {"data_directory": self.data_dir, "hba_file": hba_file, "cluster_name": f"holdfast_{self._purpose}"}
        own["external_pid_file"] = self.work_dir / "external.pid"  # the copied setting names the live server's file
        address = {"unix_socket_directories": self.socket_dir, "port": self.port}
        # Prefetching reads WAL ahead of replay, and so asks for segments that replay may never need.
        by_version = {"recovery_prefetch": "off"}
        if self.installation.major < 15:  # an absolute path would be that of the live server
            by_version = {"stats_temp_directory": "pg_stat_tmp"}
        merged = {**_ISOLATION_SETTINGS, **own, **address, **by_version, **settings}
        command = [self.installation.get_program_path("postgres"), "-D", str(self.data_dir)]
        command += [*(f"--{name}={value}" for name, value in merged.items()), *options]
        variables = {} if merged["primary_conninfo"] else _NO_CONNECTIONS
        environment = build_environment(**variables)
        self.postmaster = Postmaster.spawn(
            command, self.log_file, self.user, self.data_dir, asyncio.Event(), environment, Subgroup.BACKGROUND
        )
        return self.postmaster

    async def wait_until_ready(self) -> None:
        """Wait until recovery has ended or, with ``hot_standby``, is consistent. Raises `PostgresError` if it exits."""
        wait = Wait(None, poll_s=_POLL_S)
        while (pid_file := PidFile.read(self.data_dir)) is None or pid_file.status != "ready":
            self.require_alive()
            await wait.pause()

    def build_dsn(self, database: str = "postgres") -> str:
        """Return a superuser's connection string, which needs no password."""
        return make_conninfo(host=str(self.socket_dir), port=self.port, user="postgres", dbname=database)

    async def connect(
        self, database: str = "postgres", user: str = "postgres", settings: Mapping[str, str] | None = None
    ) -> Connection:
        """Return a cached autocommit connection; ``settings`` apply to a new one. Raises `psycopg.Error`."""
        session = self._sessions.get((database, user))
        if session is None or session.closed:
            if user == "postgres":
                no_login_triggers = {"event_triggers": "off"} if self.installation.major >= 17 else {}
                settings = {**SUPERUSER_SETTINGS, **no_login_triggers, **(settings or {})}
            session = self._sessions[database, user] = await connect(
                "",
                settings,
                major=self.installation.major,
                host=str(self.socket_dir),
                port=self.port,
                user=user,
                dbname=database,
                application_name=f"holdfast_{self._purpose}",
                gssencmode="disable",
                prepare_threshold=None,
            )
        return session

    async def create_role(self, databases: Sequence[str]) -> str:
        """Create a login that bypasses policies but has no privilege on any table, and return its name.

        Only for a disposable copy, whose ``databases`` lose their connection limits. Raises `psycopg.Error`.
        """
        role = f"holdfast_copy_{secrets.token_hex(8)}"
        statements = [f"CREATE ROLE {role} LOGIN BYPASSRLS"]
        if self.installation.major >= 17:
            statements.append(f"ALTER ROLE {role} SET event_triggers = off")
        for database in map(quote_identifier, databases):
            statements.append(f"GRANT CONNECT ON DATABASE {database} TO {role}")
            statements.append(f"ALTER DATABASE {database} CONNECTION LIMIT -1")
        session = await self.connect()
        await session.execute("; ".join(statements).encode())
        return role

    def list_pids(self) -> list[int]:
        return [] if self.postmaster is None else list_process_tree(self.postmaster.pid)

    def read_log(self) -> str:
        """Return the end of the server's log; see `read_log_tail`."""
        return read_log_tail(self.log_file)

    def require_alive(self) -> None:
        """Raise `PostgresError`, with the reason from the log, if the server has exited."""
        if self.postmaster is None or self.postmaster.is_alive():
            return
        lines = self.read_log().strip().splitlines()
        fatal = [line for line in lines if any(s in line for s in _SEVERITIES) and _REFUSED_LOGIN not in line]
        if not lines:
            raise PostgresError(f"{self._purpose} server exited without a log message")
        raise PostgresError(f"{self._purpose} server exited: {(fatal or lines)[-1]}")

    async def shut_down(self) -> None:
        """Stop the server with a checkpoint, however long that takes. Raises `PostgresError`."""
        assert self.postmaster is not None
        await self._close_sessions()
        while not await self.postmaster.stop("fast", Timeouts().kill_timeout_ms):
            pass
        if not self.postmaster.exited_cleanly:
            self.require_alive()

    async def kill(self) -> None:
        """Kill the server, also one that an earlier process left in ``data_dir``, and free its shared memory."""
        await self._close_sessions()
        postmaster = self.postmaster or Postmaster.find(self.data_dir, asyncio.Event())
        is_alive = postmaster is not None and postmaster.is_alive()
        pids = [postmaster.pid, *(child.pid for child in postmaster.list_children())] if postmaster and is_alive else []
        shared = find_mapped_shared_memory(*pids) | find_orphaned_shared_memory(self.data_dir)
        await kill_server_processes(self.data_dir, postmaster, Timeouts().kill_timeout_ms, DiskExecutor())
        self.postmaster = None
        remove_shared_memory(shared)

    async def _close_sessions(self) -> None:
        sessions = self._sessions
        self._sessions = {}
        for session in sessions.values():
            await session.close()


@asynccontextmanager
async def open_isolated_server(
    installation: Installation, user: OsUser | None, work_dir: Path, data_dir: Path | None = None
) -> AsyncIterator[IsolatedServer]:
    """Yield a server that has not been started, and that owns ``work_dir``, which is emptied first and then removed.

    ``data_dir`` is inside it by default, and is otherwise kept. Raises `HostEnvironmentError` for any `OSError`.
    """
    work_dir = await asyncio.to_thread(work_dir.resolve)
    server = IsolatedServer("restore", installation, user, data_dir or work_dir / "data", work_dir, work_dir / "socket")
    try:
        await _clean_up(server)
        make_directory(work_dir, user)
        # A socket's path is limited to 107 bytes. The link lets a later run find the directory after a crash.
        server.socket_dir = Path(tempfile.mkdtemp(prefix=_SOCKET_PREFIX, dir="/tmp"))
        (work_dir / "socket").symlink_to(server.socket_dir)
        change_owner(server.socket_dir, user)
        yield server
    except OSError as error:
        raise HostEnvironmentError(
            f"could not restore into {work_dir}: {error}. Check its space and permissions"
        ) from error
    finally:
        await asyncio.shield(_clean_up(server))


async def remove_leftovers(installation: Installation, work_dir: Path) -> None:
    """Stop the server and remove the files that a killed restore left in ``work_dir``."""
    await _clean_up(IsolatedServer("restore", installation, None, work_dir / "data", work_dir, work_dir))


async def _clean_up(server: IsolatedServer) -> None:
    await server.kill()
    await run_in_thread(kill_programs_in, server.work_dir)
    await run_in_thread(remove_work_directory, server.work_dir)


def remove_work_directory(work_dir: Path) -> None:
    """Remove the directory of a stopped `open_isolated_server`, and that of its socket. Blocks."""
    socket_dir = (work_dir / "socket").resolve()
    for directory in (*([socket_dir] if socket_dir.name.startswith(_SOCKET_PREFIX) else []), work_dir):
        shutil.rmtree(directory, ignore_errors=True)
