"""A temporary server on the command's host, with copies of a database's schema and no rows.

The schema contains other roles' code. Therefore one role owns all of a copy, and it is not a superuser there. The
statements for the real tables are derived from a copy, so it lacks the code of less privileged roles, which could
alter every object there. Even a restore evaluates calls with constant arguments, and the checks of domains in literals.
"""

import asyncio
import contextlib
import os
import re
import secrets
import tempfile
from collections.abc import AsyncIterator, Collection, Iterable
from pathlib import Path
from typing import Final

import postgast
import psycopg
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from holdfast.core.model.errors import HostEnvironmentError
from holdfast.core.model.quoting import quote_identifier
from holdfast.features.migrate.session import CATALOG_PATH, MigrationSession
from holdfast.features.migrate.types import PREFIX, MigrationRefusedError
from holdfast.postgres.installation import find_installation
from holdfast.postgres.inventory import bind_fetch
from holdfast.postgres.isolated_server import IsolatedServer, open_isolated_server
from holdfast.postgres.programs import run_executable, run_program
from holdfast.postgres.schema_dump import DefinitionsChangedError, dump_unchanged
from holdfast.postgres.session import Connection
from holdfast.system.account import resolve_os_user

SKIP_HINT: Final = "use --direct, which runs the file as written without a rehearsal"
_SUPERUSER: Final = "holdfast_rehearsal"
_SERVER_SETTINGS: Final = {
    "allow_in_place_tablespaces": "on",
    "enable_seqscan": "off",
    "jit": "off",
    "max_locks_per_transaction": "2048",
    "max_connections": "20",
    "max_parallel_workers": "0",
    "shared_buffers": "32MB",
    "log_min_messages": "fatal",
}
_RESTRICT: Final = re.compile(r"^\\(?:un)?restrict \w+$", re.MULTILINE)
_COMMAND: Final = re.compile(r"(?:\s|--.*\n)*(\w*\s*\w*)")
_CODE_DEFINITIONS: Final = (
    "CREATE FUNCTION",
    "CREATE PROCEDURE",
    "CREATE DOMAIN",
    "ALTER DOMAIN",
    "CREATE MATERIALIZED",
)
_TRUSTED_CODE: Final = """
WITH trusted AS (
    SELECT oid FROM pg_roles WHERE pg_has_role(oid, session_user, 'MEMBER')
        OR NOT rolcanlogin AND pg_has_role(session_user, oid, 'MEMBER')
           AND NOT (SELECT rolsuper FROM pg_roles WHERE rolname = session_user))
SELECT ARRAY(SELECT oid::regprocedure::text FROM pg_proc WHERE oid >= 16384 AND proowner IN (TABLE trusted)
             UNION ALL SELECT oid::regtype::text FROM pg_type WHERE typtype = 'd' AND typowner IN (TABLE trusted)
             UNION ALL SELECT oid::regclass::text FROM pg_class WHERE relkind = 'm' AND relowner IN (TABLE trusted))
"""
"""The routines, domains and materialized views of the login's members and, except for a superuser, its groups."""
_NEW_CODE: Final = """
SELECT oid::regprocedure::text,
       format('CREATE OR REPLACE %s %s.%I(%s) %s LANGUAGE plpgsql SET search_path = pg_catalog AS %L',
       CASE prokind WHEN 'p' THEN 'PROCEDURE' ELSE 'FUNCTION' END, pronamespace::regnamespace, proname,
       pg_get_function_arguments(oid), 'RETURNS ' || pg_get_function_result(oid)
           || CASE provolatile WHEN 'i' THEN ' IMMUTABLE' WHEN 's' THEN ' STABLE' ELSE '' END,
       CASE WHEN proretset OR proargmodes && '{o,b}' OR prorettype = ANY ('{void, event_trigger}'::regtype[])
            THEN 'BEGIN END' ELSE 'BEGIN RETURN NULL; END' END)
FROM pg_proc WHERE xmin = pg_current_xact_id()::xid
UNION ALL
SELECT contypid::regtype::text,
       format('ALTER DOMAIN %1$s DROP CONSTRAINT %2$I; ALTER DOMAIN %1$s ADD CONSTRAINT %2$I CHECK (true) %3$s',
              contypid::regtype, conname, CASE WHEN NOT convalidated THEN 'NOT VALID' END)
FROM pg_constraint WHERE xmin = pg_current_xact_id()::xid AND contype = 'c'
UNION ALL
SELECT oid::regclass::text,
       format('DROP MATERIALIZED VIEW %1$s; CREATE MATERIALIZED VIEW %1$s AS SELECT * FROM (%2$s) AS q WHERE false '
              'WITH NO DATA', oid::regclass, rtrim(pg_get_viewdef(oid), ';'))
FROM pg_class WHERE xmin = pg_current_xact_id()::xid AND relkind = 'm'
"""
"""The objects to which the open transaction has given code, with the statements that remove it."""
_SOURCE: Final = """
SELECT ARRAY(SELECT rolname::text FROM pg_roles), ARRAY(SELECT spcname::text FROM pg_tablespace),
       ARRAY(SELECT format('--exclude-table=%s', oid::regclass) FROM pg_class
             WHERE relkind IN ('r', 'p') AND relnamespace::regnamespace::text !~ '^(pg_|information_schema$)' AND NOT (
                   has_table_privilege(session_user, oid, 'SELECT')
                   AND has_schema_privilege(session_user, relnamespace, 'USAGE'))),
       ARRAY(SELECT pg_get_indexdef(indexrelid) FROM pg_index WHERE NOT indisvalid)
       || ARRAY(SELECT format('REFRESH MATERIALIZED VIEW %s', oid::regclass) FROM pg_class
                WHERE relkind = 'm' AND relispopulated ORDER BY oid)
"""
"""The roles, the tablespaces, the tables that pg_dump cannot lock, and the statements that it omits."""


@contextlib.asynccontextmanager
async def open_scratch_server(major: int, bin_dir: Path | None = None) -> AsyncIterator[ScratchServer]:
    """Start a server of a major version, and remove it afterwards. Raises `HostEnvironmentError`."""
    with tempfile.TemporaryDirectory(prefix="holdfast-rehearsal-") as name:
        directory = Path(name)
        await asyncio.to_thread(directory.chmod, 0o711)
        try:
            installation = find_installation(bin_dir, directory / "programs", None, major)
        except HostEnvironmentError as error:
            raise HostEnvironmentError(f"cannot rehearse the file: {error}. Or {SKIP_HINT}") from error
        if installation.major != major:
            raise HostEnvironmentError(
                f"cannot rehearse the file: this host has {installation}, but the server is version {major}. "
                f"Install that version or set HOLDFAST_PG_BINDIR, or {SKIP_HINT}"
            )
        async with open_isolated_server(installation, resolve_os_user(None), directory / "server") as server:
            options = ["--no-sync", "--encoding=UTF8", f"--username={_SUPERUSER}", str(server.data_dir)]
            result = await run_program(installation, ["initdb", *options], server.user)
            if result.status:
                raise HostEnvironmentError(f"cannot rehearse the file: {result.last_error}. Check $TMPDIR")
            server.spawn(_SERVER_SETTINGS)
            await server.wait_until_ready()
            yield ScratchServer(server)


class ScratchServer:
    """A running temporary server. Its databases are identified by their owners' connection strings."""

    def __init__(self, server: IsolatedServer) -> None:
        self._server = server

    @contextlib.asynccontextmanager
    async def copy_schema(self, source: MigrationSession, more_roles: Iterable[str]) -> AsyncIterator[str]:
        """Yield a database with the schema of ``source``, without the objects that only a superuser can create."""
        ((roles, tablespaces, excluded, omitted),) = await source.read_catalog(_SOURCE)
        user = source.connection.info.user
        await self._create_globals(user, {*roles, *more_roles}, tablespaces)
        options = [f"--exclude-schema={PREFIX}*", f"--lock-wait-timeout={round(1000 * source.limits.lock_wait_s)}"]

        async def dump(snapshot: str) -> tuple[str, list[str]]:
            ((code,),) = await source.fetch(_TRUSTED_CODE)
            return await self.dump(source.dsn, "--no-owner", "--no-privileges", *options, *excluded, snapshot), code

        try:
            async with source.setting("search_path", CATALOG_PATH):
                script, trusted = await dump_unchanged(bind_fetch(source.connection), dump)
        except DefinitionsChangedError as error:
            raise MigrationRefusedError(f"cannot copy the schema: {error}. Try again, or {SKIP_HINT}") from error
        async with self._create_database("template0", user) as dsn:
            await self.run_as_superuser(dsn, f"ALTER SCHEMA public OWNER TO {quote_identifier(user)}")
            async with await psycopg.AsyncConnection.connect(dsn, autocommit=True, prepare_threshold=None) as owner:
                for statement in (*postgast.split(script), *omitted):
                    command = next(_COMMAND.finditer(statement))[1]
                    with contextlib.suppress(psycopg.Error):  # a statement that needs the object is refused later
                        if command == "CREATE EXTENSION":
                            await self.run_as_superuser(dsn, statement)
                        elif command in _CODE_DEFINITIONS:
                            await _create_object(owner, statement, trusted)
                        else:
                            await owner.execute(statement.encode())
            yield dsn

    def clone(self, dsn: str) -> contextlib.AbstractAsyncContextManager[str]:
        """Return the context of a copy of a database that has no sessions."""
        options = conninfo_to_dict(dsn)
        return self._create_database(str(options["dbname"]), str(options["user"]))

    async def run_as_superuser(self, dsn: str, sql: str) -> None:
        async with await psycopg.AsyncConnection.connect(dsn, user=_SUPERUSER, autocommit=True) as connection:
            await connection.execute(f"SET lock_timeout = '1s'; {sql}".encode())

    async def dump(self, dsn: str, *options: str) -> str:
        """Return the schema of any database as SQL. Raises `MigrationRefusedError`."""
        parameters = conninfo_to_dict(dsn)
        variables = {name: value for name, value in os.environ.items() if name.startswith(("PG", "HOME"))}
        if "password" in parameters:
            variables["PGPASSWORD"] = str(parameters.pop("password"))
        parameters.pop("sslpassword", None)  # it must not be on the command line, and has no variable
        command = [self._server.installation.get_program_path("pg_dump"), "--schema-only", "--encoding=UTF8", *options]
        command += ["--no-subscriptions", "--no-password", "--dbname", make_conninfo("", **parameters)]
        result = await run_executable(command, None, variables=variables, working_dir=Path.cwd())
        if result.status:
            raise MigrationRefusedError(
                f"cannot copy the schema: {result.last_error}. Check that `pg_dump -s` works, or {SKIP_HINT}"
            )
        return _RESTRICT.sub("", result.stdout)

    async def _create_globals(self, user: str, roles: set[str], tablespaces: Iterable[str]) -> None:
        admin = await self._server.connect(user=_SUPERUSER)
        statements = []
        for role in (user, *sorted(roles - {user, _SUPERUSER})):
            if not role.startswith("pg_"):
                name = quote_identifier(role)
                statements += [f"CREATE ROLE {name} LOGIN", f"GRANT {name} TO {quote_identifier(user)}"]
        for name in map(quote_identifier, tablespaces):
            statements += [f"CREATE TABLESPACE {name} LOCATION ''", f"GRANT ALL ON TABLESPACE {name} TO PUBLIC"]
        for statement in statements:
            with contextlib.suppress(psycopg.Error):  # it exists
                await admin.execute(statement.encode())

    @contextlib.asynccontextmanager
    async def _create_database(self, template: str, user: str) -> AsyncIterator[str]:
        admin = await self._server.connect(user=_SUPERUSER)
        name = f"copy_{secrets.token_hex(4)}"
        strategy = "STRATEGY file_copy" if self._server.installation.major >= 15 else ""
        await admin.execute(
            f"CREATE DATABASE {name} TEMPLATE {template} OWNER {quote_identifier(user)} {strategy}".encode()
        )
        try:
            # The explicit values override the PG* variables, which describe the real server.
            yield make_conninfo(
                self._server.build_dsn(name),
                user=user,
                hostaddr="",
                options="",
                channel_binding="disable",
                gssencmode="disable",
            )
        finally:
            with contextlib.suppress(psycopg.Error):
                await admin.execute(f"DROP DATABASE {name} WITH (FORCE)".encode())


async def _create_object(owner: Connection, statement: str, trusted: Collection[str]) -> None:
    """Run a statement of a dump, without keeping the code of an object that is not ``trusted``."""
    async with owner.transaction():
        await owner.execute(statement.encode())
        for name, removal in await (await owner.execute(_NEW_CODE)).fetchall():
            if name not in trusted:
                await owner.execute(removal.encode())
