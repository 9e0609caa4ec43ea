"""The worker's access to the source's primary, for the preflight and the physical copy."""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import PurePath
from typing import Any, Final

import psycopg
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from holdfast.core.model.errors import PostgresError
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.quoting import quote_literal
from holdfast.core.model.session_options import build_options
from holdfast.features.upgrade.timeouts import UpgradeCopyTimeouts
from holdfast.features.upgrade.types import DatabaseFacts, InstallationFacts, Locale, Refusal, ServerFacts
from holdfast.features.upgrade.untrusted_code import UNTRUSTED_CODE
from holdfast.postgres.admin import connect_admin
from holdfast.postgres.inventory import read_database_inventory, read_inventory
from holdfast.postgres.programs import run_executable
from holdfast.postgres.schema import FIRST_NORMAL_OID
from holdfast.postgres.schema_dump import DefinitionsChangedError, dump_unchanged
from holdfast.postgres.session import Connection, format_error

COPY_ROLE: Final = "holdfast_upgrade_copy"
_SLOT: Final = "upgrade_copy"
_STOP_ON_ERROR: Final = "\\set ON_ERROR_STOP on\n"
"""After a failed statement, a name could resolve to another object than the one that was checked."""

_SERVER_QUERY = """
SELECT pg_read_file(current_setting('hba_file')), (SELECT setting FROM pg_config WHERE name = 'BINDIR'),
       pg_get_userbyid(10),
       (SELECT jsonb_object_agg(key, value) || jsonb_build_object('encoding', pg_encoding_to_char(min(encoding)))
          FROM pg_database d, jsonb_each_text(to_jsonb(d)) WHERE datname = 'template0'),
       (SELECT sum(pg_database_size(oid))::bigint FROM pg_database)
"""
_SERVER_LISTS = {
    "invalid_databases": "SELECT datname FROM pg_database WHERE datconnlimit = -2",
    "prepared_transactions": "SELECT format('%L in database %s', gid, database) FROM pg_prepared_xacts",
    "logical_slots": "SELECT slot_name FROM pg_replication_slots WHERE slot_type = 'logical' AND NOT temporary",
}
_DATABASE_LISTS = {
    "low_oid_tables": "SELECT oid::regclass::text FROM pg_class WHERE relnamespace = to_regnamespace('holdfast') "
    f"AND relkind = 'r' AND oid < {FIRST_NORMAL_OID}",
    # Since version 18, pg_trgm follows the database's locale provider instead of libc (release notes).
    "text_search_repairs": """
SELECT DISTINCT format('REINDEX INDEX CONCURRENTLY %s', c.oid::regclass)
  FROM pg_index JOIN pg_class c ON c.oid = indexrelid JOIN pg_opclass o ON o.oid = ANY (indclass), pg_database d
 WHERE datname = current_database() AND NOT relispartition AND relpersistence <> 't'
   AND (concat(indexprs, indpred) ~ (':funcresulttype ' || 'tsvector'::regtype::oid || ' ')
        OR opcname ~ '_trgm_ops$' AND to_jsonb(d) ->> 'datlocprovider' <> 'c')
UNION ALL
SELECT format('UPDATE %s SET %I = DEFAULT', attrelid::regclass, attname) FROM pg_attribute
 WHERE attgenerated = 's' AND atttypid = 'tsvector'::regtype AND attinhcount = 0
""",
}
_DATABASE_QUERY = f"""
SELECT datname, datistemplate AND NOT EXISTS (
           SELECT FROM pg_class WHERE relkind IN ('r', 'S') AND oid >= {FIRST_NORMAL_OID})
  FROM pg_database WHERE datname = current_database()
"""
# The columns for ICU differ between versions. A database's libc version is that of a collation with the same locale.
_LOCALES_QUERY = f"""
WITH d AS (SELECT *, to_jsonb(d) AS j FROM pg_database d WHERE datname = current_database())
SELECT 'libc', datctype::text, NULL, 'database ' || datname FROM d WHERE datctype <> datcollate
UNION ALL
SELECT 'libc', datcollate::text, (
           SELECT pg_collation_actual_version(min(oid)) FROM pg_collation
            WHERE collprovider = 'c' AND coalesce(j ->> 'datlocprovider', 'c') = 'c'
              AND lower(replace(collcollate, '-', '')) = lower(replace(datcollate, '-', ''))),
       'database ' || datname FROM d
UNION ALL
SELECT 'icu', coalesce(j ->> 'datlocale', j ->> 'daticulocale'), j ->> 'datcollversion', 'database ' || datname
  FROM d WHERE j ->> 'datlocprovider' = 'i'
UNION ALL
SELECT CASE collprovider WHEN 'i' THEN 'icu' ELSE 'libc' END,
       coalesce(to_jsonb(c) ->> 'colllocale', to_jsonb(c) ->> 'colliculocale', collcollate::text),
       pg_collation_actual_version(c.oid), format('collation %s in database %s', collname, current_database())
  FROM pg_collation c WHERE collprovider IN ('c', 'i') AND (c.oid >= {FIRST_NORMAL_OID} OR c.oid IN (
       SELECT refobjid FROM pg_depend WHERE refclassid = 'pg_collation'::regclass AND objid >= {FIRST_NORMAL_OID}))
"""
_ADVANCE_QUERY = f"""
SELECT wal_status, (SELECT backup_streamed * 100 / nullif(backup_total, 0) FROM pg_stat_progress_basebackup
                      JOIN pg_stat_activity USING (pid) WHERE usename = '{COPY_ROLE}' LIMIT 1),
       (SELECT pg_replication_slot_advance(slot_name, min(flush_lsn))::text FROM pg_stat_replication
         WHERE usename = '{COPY_ROLE}' HAVING min(flush_lsn) > restart_lsn)
  FROM pg_replication_slots WHERE slot_name = '{_SLOT}'
"""


async def read_installation(session: Connection, databases: Sequence[DatabaseFacts]) -> InstallationFacts:
    """Return the capabilities of a superuser's server, which is left unchanged. Raises psycopg.Error."""
    versions: dict[tuple[str, str], str | None] = {}

    async def fetch(query: str) -> list[str]:
        return [value for (value,) in await (await session.execute(query.encode())).fetchall()]

    for provider, name in {(locale.provider, locale.name) for db in databases for locale in db.locales}:
        with suppress(psycopg.DataError, psycopg.NotSupportedError):
            async with session.transaction(force_rollback=True):
                options = f"provider = {provider}, locale = {quote_literal(name)}"
                await session.execute(f"CREATE COLLATION pg_temp.probe ({options})".encode())
                (version,) = await fetch("SELECT pg_collation_actual_version('pg_temp.probe'::regcollation)")
                versions[provider, name] = version
    parameters = await fetch("SELECT lower(name) FROM pg_settings")
    extensions = await fetch("SELECT name FROM pg_available_extensions")
    return InstallationFacts(frozenset(parameters), frozenset(extensions), versions)


class CopySource:
    """A superuser's connection to one database. All methods can raise `PostgresError`."""

    def __init__(self, connection: psycopg.AsyncConnection[tuple[Any, ...]], dsn: str) -> None:
        self._connection = connection
        self._dsn = dsn

    @classmethod
    @asynccontextmanager
    async def open(cls, dsn: str) -> AsyncIterator[CopySource]:
        lock_timeout = str(UpgradeCopyTimeouts.lock_timeout_ms)
        settings = {"lock_timeout": lock_timeout, "synchronous_commit": "on"}
        try:
            connection = await connect_admin(dsn, settings, connect_timeout=10)
        except psycopg.Error as error:
            raise PostgresError(f"could not connect to PostgreSQL: {format_error(error)}") from error
        async with connection:
            yield cls(connection, dsn)

    async def read_server(self) -> ServerFacts:
        settings = dict(await self.fetch("SELECT name, setting FROM pg_settings"))
        rows = await self.fetch("SELECT lower(name), setting, sourcefile FROM pg_file_settings ORDER BY seqno")
        configured = {name: (value, PurePath(file).name) for name, value, file in rows if name}
        ((hba, bin_dir, superuser, template, size_bytes),) = await self.fetch(_SERVER_QUERY)
        lists = await self._list(_SERVER_LISTS)
        inventory = await read_inventory(self._dsn)
        lists["databases"] = tuple(database.name for database in inventory.databases)
        lists["closed_databases"] = inventory.closed_databases
        lists["tablespaces"] = tuple(t.location for t in inventory.tablespaces if not t.is_in_place)
        lists["in_place_tablespaces"] = tuple(t.name for t in inventory.tablespaces if t.is_in_place)
        return ServerFacts(settings, configured, hba, bin_dir, superuser, template, size_bytes, **lists)

    async def read_database(self) -> DatabaseFacts:
        ((name, is_empty_template),) = await self.fetch(_DATABASE_QUERY)
        locales = tuple(Locale(*row) for row in await self.fetch(_LOCALES_QUERY))
        objects = await read_database_inventory(self.fetch)
        return DatabaseFacts(
            name,
            is_empty_template,
            objects.materialized_views,
            extensions=objects.extensions,
            locales=locales,
            **await self._list(_DATABASE_LISTS),
        )

    async def dump_roles(self) -> str:
        """Return a psql script that creates the roles, without passwords."""
        return await self._dump("pg_dumpall", "--roles-only", "--no-role-passwords")

    async def dump_schema(self) -> tuple[str, list[Refusal]]:
        """Return a psql script that creates this database, or the reasons why a superuser must not run that.

        The check for untrusted code holds for exactly this script.
        """
        ((database,),) = await self.fetch("SELECT current_database()")

        async def check_and_dump(snapshot: str) -> tuple[str, list[Refusal]]:
            if found := await self.fetch(UNTRUSTED_CODE):
                return "", [Refusal(f"in database {database}, {problem}", fix) for problem, fix in found]
            options = ["--schema-only", "--no-tablespaces", "--no-subscriptions", snapshot]
            if database in ("postgres", "template1"):  # initdb creates these
                return f"{_STOP_ON_ERROR}\\connect {database}\n" + await self._dump("pg_dump", *options), []
            return _STOP_ON_ERROR + await self._dump("pg_dump", "--create", *options), []

        try:
            return await dump_unchanged(self.fetch, check_and_dump)
        except DefinitionsChangedError as error:
            problem = f"in database {database}, {error}, so it is not safe to restore as a superuser"
            return "", [Refusal(problem, "stop the schema changes, and try again")]

    async def _dump(self, program: str, *options: str) -> str:
        ((bin_dir,),) = await self.fetch("SELECT setting FROM pg_config WHERE name = 'BINDIR'")
        # Another role may own the function of a login trigger.
        settings = build_options({"event_triggers": "off"} if self._connection.info.server_version >= 170000 else {})
        keywords = conninfo_to_dict(self._dsn)
        variables = {"PGPASSWORD": str(keywords.pop("password", "")), "PGOPTIONS": settings}
        command = [f"{bin_dir}/{program}", *options, "--encoding=UTF8", "--no-password"]
        command.append(f"--lock-wait-timeout={UpgradeCopyTimeouts.lock_timeout_ms}")
        command.append(f"--dbname={make_conninfo('', **keywords)}")
        result = await run_executable(command, None, variables=variables)
        if result.status != 0:
            raise PostgresError(f"could not dump the source's schema: {result.stderr}")
        return result.stdout

    async def begin_copy(self, secret: str) -> None:
        """Create `COPY_ROLE` with a SCRAM ``secret``, and retain WAL until this connection ends."""
        await self.end_copy()
        await self.fetch(f"CREATE ROLE {COPY_ROLE} LOGIN REPLICATION PASSWORD {quote_literal(secret)}")
        await self.fetch(f"SELECT pg_create_physical_replication_slot('{_SLOT}', true, true)")

    async def follow_copy(self) -> int | None:
        """Release the WAL that the copy has received. Return the progress of its base backup, in percent."""
        rows = await self.fetch(_ADVANCE_QUERY)
        if not rows or rows[0][0] == "lost":
            raise PostgresError("the source has removed WAL that the copy needs: raise max_slot_wal_keep_size")
        percent: int | None = rows[0][1]
        return percent

    async def mark_wal(self) -> Lsn:
        """Return an LSN between two records that no failover can discard, because a later commit is acknowledged."""
        ((lsn,),) = await self.fetch("SELECT pg_logical_emit_message(true, 'heartbeat.holdfast', '')::text")
        return Lsn.parse(lsn)

    async def end_copy(self) -> None:
        """Remove `COPY_ROLE` and its sessions."""
        await self.fetch(f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = '{COPY_ROLE}'")
        await self.fetch(f"DROP ROLE IF EXISTS {COPY_ROLE}")

    async def _list(self, queries: dict[str, str]) -> dict[str, Any]:
        return {name: tuple(sorted(row[0] for row in await self.fetch(query))) for name, query in queries.items()}

    async def fetch(self, query: str) -> list[tuple[Any, ...]]:
        try:
            cursor = await self._connection.execute(query.encode())
            return [] if cursor.description is None else await cursor.fetchall()
        except psycopg.Error as error:
            raise PostgresError(format_error(error)) from error
