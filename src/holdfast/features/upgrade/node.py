"""The first node of the target: a physical copy of the source, recovered to an LSN and converted by pg_upgrade.

PostgreSQL manual, "pg_upgrade"; the recovery follows "pg_createsubscriber", "How It Works".
"""

import math
import re
import shlex
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from typing import Final

import psycopg
from psycopg.conninfo import make_conninfo

from holdfast.core.config.settings import NodeSettings
from holdfast.core.model.errors import HostEnvironmentError, PostgresError
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.quoting import quote_literal
from holdfast.core.model.session_options import SAFE_SEARCH_PATH
from holdfast.features.upgrade import rules
from holdfast.features.upgrade.inspection import COPY_ROLE, read_installation
from holdfast.features.upgrade.types import DatabaseFacts, InstallationFacts, ServerFacts
from holdfast.features.upgrade.untrusted_code import UNTRUSTED_CODE
from holdfast.postgres.analyze import analyze_as_owners
from holdfast.postgres.config import REPLICATION_ROLE, quote_setting, read_secret
from holdfast.postgres.installation import Installation
from holdfast.postgres.instance import Instance
from holdfast.postgres.isolated_server import REPLAY_SETTINGS, IsolatedServer, open_isolated_server
from holdfast.postgres.programs import ProgramResult, run_executable, run_program
from holdfast.postgres.schema import OWNERSHIP_CHECKS
from holdfast.postgres.server_log import read_log_tail
from holdfast.postgres.session import format_error
from holdfast.postgres.temporary_directories import kill_programs_in
from holdfast.postgres.tls import build_verification_options
from holdfast.postgres.volumes import is_empty, list_entries, merge_missing, remove_entry
from holdfast.postgres.wal.control_file import read_control
from holdfast.postgres.wal.timelines import format_history_name
from holdfast.system.account import OsUser
from holdfast.system.cgroups import count_cpus
from holdfast.system.file_status import path_exists
from holdfast.system.files import make_directory, remove_durably, write_durably
from holdfast.system.orphans import OWNER_VARIABLE
from holdfast.system.threads import run_in_thread

_REQUIRED_PARAMETERS: Final = ("shared_preload_libraries", "dynamic_library_path", "max_locks_per_transaction")
"""With those of extensions, the only parameters under which the copy runs. Others can make pg_upgrade fail."""
_RESTORE_OPTIONS: Final = (
    f"-c role=none -c search_path={SAFE_SEARCH_PATH} -c default_transaction_read_only=off -c statement_timeout=0"
)
"""Overrides what a database's owner can set with ALTER DATABASE."""
_AUTO_CONF: Final = "postgresql.auto.conf"
_REPORT_LINES: Final = 30
_OUTDATED_QUERY: Final = "SELECT name FROM pg_available_extensions WHERE installed_version <> default_version"


class Workspace:
    """A directory in which pg_upgrade converts `old_dir` into `new_dir`.

    Methods raise `PostgresError`, `HostEnvironmentError` and `OSError`.
    """

    def __init__(self, new: Installation, user: OsUser | None, work_dir: Path) -> None:
        self.new = new
        self.user = user
        self.work_dir = work_dir
        self.old_dir = work_dir / "old"
        self.new_dir = work_dir / "new"

    async def kill_programs(self) -> None:
        """End the programs and servers that a killed process has left."""
        await run_in_thread(kill_programs_in, self.work_dir)
        for data_dir in (self.old_dir, self.new_dir):
            async with self.open_server(self.new, data_dir):
                pass

    async def initialize(self, installation: Installation, data_dir: Path, source: ServerFacts, *extra: str) -> None:
        """Create an empty cluster that matches ``source``."""
        options = [*rules.build_initdb_options(source, installation.major), *extra]
        await self.run(installation, ["initdb", "--no-sync", "--auth=trust", "-D", str(data_dir), *options])

    def configure(self, data_dir: Path, parameters: Mapping[str, str]) -> None:
        """Make the server of ``data_dir`` load the source's libraries."""
        needed = {name: value for name, value in parameters.items() if name in _REQUIRED_PARAMETERS or "." in name}
        write_durably(data_dir / _AUTO_CONF, _render(needed), self.user)

    @asynccontextmanager
    async def run_server(
        self, installation: Installation, data_dir: Path, settings: Mapping[str, str] | None = None
    ) -> AsyncIterator[IsolatedServer]:
        """Yield a server that accepts writes, without TCP or background workers, and then shut it down."""
        async with self.open_server(installation, data_dir) as server:
            server.spawn({**(settings or {}), **REPLAY_SETTINGS})
            await server.wait_until_ready()
            try:
                yield server
            except psycopg.Error as error:
                raise PostgresError(f"a statement on the copy failed: {format_error(error)}") from error
            await server.shut_down()

    async def inspect_installation(self, source: ServerFacts, databases: Sequence[DatabaseFacts]) -> InstallationFacts:
        """Return the capabilities of the new version, from the empty cluster in `new_dir`."""
        async with self.run_server(self.new, self.new_dir) as server:
            return await read_installation(await server.connect(user=source.bootstrap_superuser), databases)

    async def restore_schema(self, old: Installation, source: ServerFacts, script: str) -> None:
        """Run the psql scripts of `CopySource` in the empty cluster in `old_dir`."""
        async with self.run_server(old, self.old_dir) as server:
            dsn = make_conninfo(server.build_dsn(), user=source.bootstrap_superuser)
            restored = await self._run_restore(old, ["psql", "-Xq", f"--dbname={dsn}"], script)
        expected = f'role "{source.bootstrap_superuser}" already exists'
        if errors := [line for line in restored.stderr.splitlines() if "ERROR: " in line and expected not in line]:
            raise PostgresError(f"install the source's extensions and locales for {old} on this host ({errors[0]})")
        if restored.status != 0:
            raise PostgresError(f"psql failed: {restored.stderr}")

    async def _run_restore(
        self, installation: Installation, command: Sequence[str], script: str | None = None
    ) -> ProgramResult:
        arguments = [installation.get_program_path(command[0]), *command[1:]]
        variables = {"PGOPTIONS": _RESTORE_OPTIONS, OWNER_VARIABLE: str(self.work_dir)}
        return await run_executable(arguments, self.user, stdin=script, working_dir=self.work_dir, variables=variables)

    async def convert(self, old: Installation, source: ServerFacts, parameters: Mapping[str, str]) -> None:
        """Run pg_upgrade from `old_dir` into the empty cluster in `new_dir`. A failure includes its reports."""
        self.configure(self.new_dir, parameters)
        await self.run_pg_upgrade(old, self.old_dir, source.bootstrap_superuser, {})

    async def run_pg_upgrade(
        self, old: Installation, old_dir: Path, superuser: str, old_settings: Mapping[str, str]
    ) -> None:
        """Link the files of ``old_dir`` into `new_dir`, without syncing. ``old_settings`` override its files."""
        async with self.open_server(self.new, self.new_dir) as server:
            command = ["pg_upgrade", "--link", f"--jobs={math.ceil(count_cpus())}", f"--socketdir={server.socket_dir}"]
            command += ["-b", str(old.bin_dir), "-B", str(self.new.bin_dir), "-d", str(old_dir)]
            command += ["-D", str(self.new_dir), "--no-sync", f"--username={superuser}"]
            command += ["-o", _format_options(build_passive_settings(old) | dict(old_settings))]
            command += ["-O", _format_options(build_passive_settings(self.new))]
            result = await self._run_restore(self.new, command)
        if result.status != 0:
            cause = f"signal {-result.status}" if result.status < 0 else f"exit status {result.status}"
            raise PostgresError(f"pg_upgrade failed with {cause}:\n{self._describe_failure(result.combined_output)}")

    def _describe_failure(self, output: str) -> str:
        """Return the end of the output, the objects that it lists in files, and the errors in its logs."""
        lines = output.splitlines()
        lines = lines[max((n + 1 for n, line in enumerate(lines) if line.endswith(" ok")), default=0) :]
        for path in sorted(self.new_dir.glob("pg_upgrade_output.d/**/*.*")):
            if path.suffix == ".txt":
                lines += path.read_text(errors="replace").splitlines()[:_REPORT_LINES]
            elif path.suffix == ".log" and path.name in output:
                marks = ("ERROR:", "FATAL:", "from TOC entry")
                lines += [line for line in read_log_tail(path).splitlines() if any(m in line for m in marks)]
        return "\n".join(f"    {line}" for line in lines if line.strip() and str(self.work_dir) not in line)

    def open_server(self, installation: Installation, data_dir: Path) -> AbstractAsyncContextManager[IsolatedServer]:
        return open_isolated_server(installation, self.user, self.work_dir / "server", data_dir)

    async def run(self, installation: Installation, command: Sequence[str]) -> None:
        result = await run_program(installation, command, self.user, working_dir=self.work_dir)
        if result.status != 0:
            raise PostgresError(f"{command[0]} failed: {result.stderr}")


class FirstNode(Workspace):
    """The files of the target's first node. Its agent sees an empty data directory until `install`.

    Methods raise `PostgresError`, `HostEnvironmentError` and `OSError`.
    """

    def __init__(self, settings: NodeSettings, new: Installation) -> None:
        self.settings = settings
        self.instance = Instance(settings.postgres, settings.node.name, new, settings.timeouts, settings.node.state_dir)
        self.layout = self.instance.layout
        super().__init__(new, self.instance.user, self.layout.staging_dir.with_name("upgrade"))
        self._tablespaces_file = self.work_dir / "tablespaces"
        """The tablespace locations that were empty before the copy began to fill them."""

    async def discard(self) -> None:
        """End the processes of a killed command, and remove everything that `install` has not moved."""
        if not path_exists(self.work_dir):
            return
        await self.kill_programs()
        for entry in (*self._list_tablespace_entries("PG_"), self.work_dir):
            await run_in_thread(remove_entry, entry)

    async def reset(self) -> None:
        await self.discard()
        self.layout.prepare()
        make_directory(self.work_dir.parent, self.user)
        make_directory(self.work_dir, self.user)

    def store_credentials(self, host: str, port: int, password: str, ca_file: Path | None) -> str:
        """Return a connection string for `COPY_ROLE`, which names files that the server's user can read."""
        passfile = self.work_dir / "source.pass"
        ca_copy = self.work_dir / "source-ca.crt"
        write_durably(passfile, f"*:*:*:{COPY_ROLE}:{password}\n", self.user)
        if ca_file is not None:
            write_durably(ca_copy, ca_file.read_bytes(), self.user)
        tls = build_verification_options(ca_file and ca_copy)
        return make_conninfo(host=host, port=port, user=COPY_ROLE, passfile=str(passfile), connect_timeout=10, **tls)

    async def copy(self, old: Installation, conninfo: str, source: ServerFacts) -> None:
        """Take a base backup. Tablespaces keep their locations."""
        if used := [path for path in source.tablespaces if not is_empty(Path(path))]:
            raise HostEnvironmentError(f"tablespace directory {used[0]} is not empty on this host: empty it")
        write_durably(self._tablespaces_file, "".join(f"{path}\n" for path in source.tablespaces), self.user)
        options = ["--checkpoint=fast", "--no-sync", "--no-manifest", "--no-password"]
        await self.run(old, ["pg_basebackup", "-D", str(self.old_dir), f"--dbname={conninfo}", *options])

    async def recover(self, old: Installation, conninfo: str, lsn: Lsn, parameters: Mapping[str, str]) -> None:
        """Replay the records that begin before ``lsn``, and promote. Logical decoding from ``lsn`` skips these."""
        files = {"postgresql.conf": "", "pg_hba.conf": "local all all trust\n", "standby.signal": ""}
        for name, text in files.items():
            write_durably(self.old_dir / name, text, self.user)
        self.configure(self.old_dir, parameters)
        settings = {"primary_conninfo": conninfo, "recovery_target_timeline": "current"}
        settings |= {"recovery_target_lsn": str(lsn), "recovery_target_inclusive": "off"}
        async with self.run_server(old, self.old_dir, settings) as server:
            session = await server.connect()
            # Their commits would arrive by logical replication, but pg_upgrade cannot keep them.
            for gid, database in await (
                await session.execute("SELECT gid, database FROM pg_prepared_xacts")
            ).fetchall():
                await (await server.connect(database)).execute(f"ROLLBACK PREPARED {quote_literal(gid)}".encode())
            await _require_trusted_code(server)

    async def detach_from_source(self, server: IsolatedServer, databases: Sequence[str]) -> list[str]:
        """Set the target's passwords, remove the source's epochs and collect statistics. Return notices."""
        session = await server.connect()
        notices = []
        for role, kind in (("postgres", "superuser"), (REPLICATION_ROLE, "replication")):
            setting = f"{kind}_password_file"
            password = read_secret(getattr(self.settings.postgres, setting), f"postgres.{setting}")
            query = "SELECT rolpassword FROM pg_authid WHERE rolname = %s"
            ((stored,),) = await (await session.execute(query, (role,))).fetchall()
            if rules.is_secret_of(stored or "", password):
                continue  # a proxy logs in for a moved session with keys that are valid only for this salt
            if kind == "superuser":
                notices.append(f"role {role} has another password in the target, so its sessions cannot move")
            secret = session.pgconn.encrypt_password(password.encode(), role.encode(), b"scram-sha-256").decode()
            await session.execute(f"ALTER ROLE {role} PASSWORD {quote_literal(secret)}".encode())
        await session.execute("; ".join(OWNERSHIP_CHECKS.values()).encode())
        await session.execute(f"DROP ROLE {COPY_ROLE}; TRUNCATE holdfast.epochs, holdfast.heartbeat".encode())
        for database in databases:
            session = await server.connect(database)
            # An update could change tables that are being replicated.
            for (name,) in await (await session.execute(_OUTDATED_QUERY)).fetchall():
                if (database, name) == ("postgres", "pg_stat_statements"):
                    await session.execute("ALTER EXTENSION pg_stat_statements UPDATE")
                else:
                    notices.append(f"after the upgrade, run ALTER EXTENSION {name} UPDATE in database {database}")
            for failure in await analyze_as_owners(server.build_dsn(database)):
                notices.append(f"run ANALYZE in the target's database {database}: {failure}")
            await session.close()
        return notices

    async def complete(self, source: ServerFacts, base_parameters: Mapping[str, str], timeline: int) -> None:
        """Write ``postgresql.conf``, begin ``timeline``, remove the old version's files, and sync the rest."""
        conf = self.new_dir / "postgresql.conf"
        write_durably(conf, f"{conf.read_text()}\n# From the source cluster\n{_render(base_parameters)}", self.user)
        self.configure(self.new_dir, {})
        if path_exists(ident := self.old_dir / "pg_ident.conf"):
            write_durably(self.new_dir / ident.name, ident.read_bytes(), self.user)
        for entry in (*self._list_tablespace_entries(f"PG_{source.major}_"), self.old_dir):
            await run_in_thread(remove_entry, entry)
        await self._skip_timelines(timeline)
        await self.run(self.new, ["initdb", "--sync-only", "-D", str(self.new_dir)])

    async def _skip_timelines(self, timeline: int) -> None:
        segment = f"{timeline:08X}{0:016X}"  # a minimum: the WAL continues in the next unused segment
        await self.run(self.new, ["pg_resetwal", f"--next-wal-file={segment}", "-D", str(self.new_dir)])
        control = await read_control(self.new, self.new_dir, self.user)
        start = Lsn(control.checkpoint - control.checkpoint % control.segment_bytes)
        write_durably(self.new_dir / "pg_wal" / format_history_name(timeline), f"1\t{start}\tupgraded\n", self.user)

    async def install(self, register: Callable[[Instance, int], Awaitable[None]]) -> None:
        """Move the result to the data directory and ``register`` it, unless that has been done."""
        layout = self.layout
        if is_empty(layout.data_dir) or path_exists(layout.restore_marker):
            if not path_exists(self.new_dir):
                raise HostEnvironmentError(f"the upgraded copy {self.new_dir} is missing: abort, and start again")
            write_durably(layout.restore_marker, b"", self.user)  # the agent does not start meanwhile
            make_directory(layout.data_dir, self.user)
            layout.data_dir.chmod(0o700)
            await run_in_thread(merge_missing, self.new_dir, layout.data_dir)
            await register(self.instance, (await read_control(self.new, layout.data_dir, self.user)).timeline)
            remove_durably(layout.restore_marker)
        await run_in_thread(shutil.rmtree, self.work_dir, ignore_errors=True)

    def _list_tablespace_entries(self, prefix: str) -> list[Path]:
        locations = self._tablespaces_file.read_text().splitlines() if path_exists(self._tablespaces_file) else []
        return [entry for path in locations for entry in list_entries(Path(path)) if entry.name.startswith(prefix)]


async def _require_trusted_code(copy: IsolatedServer) -> None:
    """Check what pg_upgrade will restore, which includes templates and databases that are newer than the preflight."""
    session = await copy.connect()
    cursor = await session.execute("SELECT datname FROM pg_database WHERE datallowconn")
    for (database,) in await cursor.fetchall():
        async with await copy.connect(database) as session:
            found = await (await session.execute(UNTRUSTED_CODE)).fetchone()
        if found is not None:
            raise PostgresError(f"in database {database}, {found[0]}: run `holdfast upgrade major abort`")


def build_passive_settings(installation: Installation) -> dict[str, str]:
    """Return the settings with which neither a background worker nor a login trigger changes a table."""
    return {"max_worker_processes": "0", **({"event_triggers": "off"} if installation.major >= 17 else {})}


def _format_options(settings: Mapping[str, str]) -> str:
    """Return options for pg_upgrade, which puts them in double quotes for a shell. pg_ctl uses a second shell."""
    options = shlex.join(f"--{name}={value}" for name, value in settings.items())
    return re.sub(r'[\\"$`]', r"\\\g<0>", options)


def _render(parameters: Mapping[str, str]) -> str:
    return "".join(f"{name} = {quote_setting(value)}\n" for name, value in parameters.items())
