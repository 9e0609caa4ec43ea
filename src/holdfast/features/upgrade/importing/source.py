"""Access to the source of an import, as a role that is no superuser. Everything here raises `HoldfastError`."""

import asyncio
import tempfile
from pathlib import Path
from typing import Final

import psycopg
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from holdfast.core.model.errors import ConfigurationError, HoldfastError, PostgresError
from holdfast.core.model.quoting import quote_identifier, quote_literal
from holdfast.core.model.session_options import SERVER_DEFAULT, build_options
from holdfast.features.upgrade.comparison import Scan, TableDigest, scan_table
from holdfast.features.upgrade.importing import objects, rules
from holdfast.features.upgrade.importing.types import Database, ImportState, Membership, Role, Setting, SharedObjects
from holdfast.features.upgrade.inspection import run_dump
from holdfast.features.upgrade.objects import CATALOGS, build_catalog_version, build_table_refusals
from holdfast.features.upgrade.session import Session
from holdfast.features.upgrade.timeouts import ImportTimeouts
from holdfast.features.upgrade.untrusted_code import FOREIGN_CODE
from holdfast.postgres.exemption import exempt
from holdfast.postgres.owner_login import read_table
from holdfast.postgres.programs import run_executable
from holdfast.postgres.schema_dump import DefinitionsChangedError, dump_unchanged
from holdfast.postgres.session import DATABASE, Connection, connect

_URI_KEYWORDS: Final = frozenset({"host", "port", "user", "dbname", "sslmode", "sslrootcert", "channel_binding"})
_SETTINGS: Final = {
    "synchronous_commit": "on",
    "lock_timeout": str(ImportTimeouts.lock_timeout_ms),
    # The session of a lost host must not keep its locks.
    "client_connection_check_interval": "1s",
    "tcp_keepalives_idle": str(ImportTimeouts.keepalive_s),
    "tcp_keepalives_interval": str(ImportTimeouts.keepalive_s),
}
_DUMP_OPTIONS: Final = (
    "--schema-only",
    "--format=custom",
    "--no-publications",
    "--no-subscriptions",
    "--exclude-schema=pg_catalog",  # a privilege on a function such as lo_export gives access to the host
)


def parse_uri(uri: str) -> dict[str, str]:
    """Return libpq's keywords, with defaults. Raises `ConfigurationError`, which does not repeat a password."""
    try:
        keywords = {name: str(value) for name, value in conninfo_to_dict(uri).items()}
    except psycopg.Error:
        raise ConfigurationError("the source's URI is invalid: use postgresql://USER@HOST:PORT") from None
    if "password" in keywords:
        raise ConfigurationError(
            "the source's URI has a password, which other users of this host can see: use --password-file or PGPASSWORD"
        )
    if unknown := ", ".join(sorted(keywords.keys() - _URI_KEYWORDS)):
        raise ConfigurationError(f"the source's URI has {unknown}: use only {', '.join(sorted(_URI_KEYWORDS))}")
    host = keywords.get("host", "")
    if not host or host.startswith(("/", "@")) or "," in host or not keywords.get("user"):
        raise ConfigurationError("the source's URI needs a user and one host: use postgresql://USER@HOST:PORT")
    return {"port": "5432", "dbname": DATABASE, "sslmode": "verify-full", **keywords}


def build_conninfo(uri: str, password: str) -> str:
    return make_conninfo(
        password=password,
        gssencmode="disable",
        keepalives_idle=ImportTimeouts.keepalive_s,
        keepalives_interval=ImportTimeouts.keepalive_s,
        tcp_user_timeout=ImportTimeouts.lock_timeout_ms,
        **parse_uri(uri),
    )


async def read_defaults(session: Session, *names: str) -> dict[str, str]:
    """Return the values of parameters in a new session that does not override them."""
    with session.translate_errors():
        async with await connect(session.dsn, dict.fromkeys(names, SERVER_DEFAULT)) as connection:
            query = "SELECT name, pg_catalog.current_setting(name) FROM pg_catalog.unnest(%s::pg_catalog.text[]) name"
            return dict(await (await connection.execute(exempt(query).encode(), [list(names)])).fetchall())


class SourceSession(Session):
    """A connection to one database of the source."""

    def __init__(self, conninfo: str, database: str) -> None:
        super().__init__(conninfo, database, objects.NAME)
        self.label = f"database {database} of the source"

    async def _open(self) -> Connection:
        return await connect(self.dsn, _SETTINGS, prepare_threshold=None)

    async def try_replication(self) -> None:
        with self.translate_errors():
            await (await connect(self.dsn, replication="database")).close()

    async def read_system_identifier(self) -> str:
        return str(await self.fetch_value("SELECT system_identifier FROM pg_control_system()"))

    async def run_ddl(self, statement: str) -> None:
        """Run a statement with the usual search path, on which the source's event triggers may rely."""
        await self.fetch(exempt(f'SET search_path = "$user", public; {statement}; RESET search_path'))

    async def publish(self, publication: str, table: str) -> None:
        """Add a table, unless its UPDATE statements would then fail. The lock blocks neither readers nor writers."""
        only = f"(SELECT * FROM {objects.RELATIONS} WHERE oid = {quote_literal(table)}::regclass) AS c"
        async with self.transaction(""):
            await self.run_ddl(f"ALTER PUBLICATION {publication} ADD TABLE ONLY {table}")
            if problem := await self.fetch_value(build_table_refusals(only)):
                raise PostgresError(f"in {self.label}, {problem}: run `holdfast adopt abort`, and begin again")

    async def dump_schema(self, bin_dir: str) -> str:
        """Return SQL for the carried objects, after a check that a superuser may run exactly that."""
        with tempfile.TemporaryDirectory(prefix="holdfast-import-") as directory:
            archive = Path(directory, "schema")
            listing = Path(directory, "list")

            async def check_and_dump(snapshot: str) -> None:
                if problem := await self.fetch_value(FOREIGN_CODE) or await self.fetch_value(objects.REFUSALS):
                    raise HoldfastError(f"in {self.label}, {problem}: undo that change")
                options = (*_DUMP_OPTIONS, snapshot, f"--file={archive}")
                await run_dump(f"{bin_dir}/pg_dump", self.dsn, build_options(), *options)

            try:
                await dump_unchanged(self.fetch, check_and_dump)
            except DefinitionsChangedError as error:
                raise HoldfastError(f"in {self.label}, {error}: stop the schema changes, and try again") from error
            entries = rules.select_entries(await _read_archive(bin_dir, archive, "--list"))
            await asyncio.to_thread(listing.write_bytes, entries.encode())
            script = await _read_archive(bin_dir, archive, f"--use-list={listing}", "--no-tablespaces", "--file=-")
        return rules.remove_psql_commands(script)

    async def read_catalog_version(self) -> dict[str, object]:
        """Return values that change with any DDL. Unlike a dump, they need no new connection."""
        condition = "has_table_privilege(oid, 'SELECT') AND relname !~ '^pg_largeobject'"
        catalogs = await self.fetch_column(f"{CATALOGS} AND {condition}")
        rows = await self.fetch(" UNION ALL ".join(map(build_catalog_version, catalogs)))
        return {catalog: version for catalog, *version in rows}

    async def has_rows(self, oid: int, name_parts: tuple[str, str], condition: str) -> bool:
        with self.translate_errors():
            return await read_table(await self.connect(), oid, name_parts, "count(*)", condition) != [(0,)]

    async def scan_tables(self, only: list[str] | None, scan: Scan) -> dict[str, TableDigest]:
        connection = await self.connect()
        with self.translate_errors():
            return {
                table: await scan_table(connection, connection, oid, (schema, name), scan)
                for _, table, oid, schema, name, _ in await self.fetch(objects.TABLES)
                if only is None or table in only
            }


async def _read_archive(bin_dir: str, archive: Path, *options: str) -> str:
    result = await run_executable([f"{bin_dir}/pg_restore", *options, str(archive)], None)
    if result.status != 0:
        raise PostgresError(f"could not read the source's schema: {result.last_error}")
    return result.stdout


class Source:
    """The sessions in the imported databases, and one outside them."""

    def __init__(self, state: ImportState) -> None:
        self._state = state
        self.control = SourceSession(state.conninfo, state.control_database)
        self.sessions = {name: SourceSession(state.conninfo, name) for name in state.databases}

    async def aclose(self) -> None:
        for session in (*self.sessions.values(), self.control):
            await session.aclose()

    async def lock(self) -> None:
        """Exclude the other workers of this import, such as one on a former primary, until the session ends."""
        if await self.control.read_system_identifier() != self._state.system_identifier:
            raise HoldfastError("the source's address now leads to another server: run `holdfast adopt --from` again")
        await self.control.fetch("SELECT pg_advisory_lock(hashtextextended(%s, 0))", self._state.prefix)

    async def read_shared(self) -> SharedObjects:
        control = self.control
        databases = [Database(*row) for row in await control.fetch(objects.DATABASES)]
        return SharedObjects(
            [Role(*row) for row in await control.fetch(objects.ROLES)],
            [Membership(*row) for row in await control.fetch(objects.MEMBERSHIPS)],
            [Setting(*row) for row in await control.fetch(objects.SETTINGS)],
            [database for database in databases if database.name in self.sessions],
        )

    async def list_present_names(self) -> list[str]:
        """Return the names of the imported databases, which may have been renamed or dropped."""
        query = "SELECT datname FROM pg_database WHERE oid = ANY (%s::oid[])"
        return await self.control.fetch_column(query, list(self._state.databases.values()))

    async def allow_connections(self, *, is_allowed: bool) -> None:
        names = map(quote_identifier, await self.list_present_names())
        await self.control.fetch("; ".join(f"ALTER DATABASE {name} ALLOW_CONNECTIONS {is_allowed}" for name in names))

    async def is_closed(self) -> bool:
        return bool(await self.control.fetch(objects.CLOSED_DATABASES, self._state.prefix))

    async def read_closure(self) -> list[str]:
        """Return the row versions of the closed databases, which change if one is opened even briefly."""
        query = "SELECT xmin::text FROM pg_database WHERE oid = ANY (%s::oid[]) AND NOT datallowconn ORDER BY oid"
        return await self.control.fetch_column(query, list(self._state.databases.values()))

    async def list_possible_writers(self, *, terminates: bool = False) -> list[str]:
        """Describe whatever could still change a closed database.

        The order of the queries matters: a backend starts, is a session, and then leaves a prepared transaction.
        """
        control = self.control
        oids = list(self._state.databases.values())
        own = [await session.fetch_value("SELECT pg_backend_pid()") for session in self.sessions.values()]
        writers = ["a session that is starting"] if await control.fetch(objects.STARTING_SESSIONS, oids) else []
        for pid, description in await control.fetch(objects.OTHER_SESSIONS, oids, own, self._state.prefix):
            writers.append(description)
            try:
                await control.fetch("SELECT pg_terminate_backend(%s::int) WHERE %s", pid, terminates)
            except PostgresError as error:
                if not isinstance(error.__cause__, psycopg.errors.InsufficientPrivilege):  # as for a superuser's
                    raise
        return writers + await self.list_prepared_transactions()

    async def list_prepared_transactions(self) -> list[str]:
        return await self.control.fetch_column(objects.PREPARED_TRANSACTIONS, list(self.sessions))
