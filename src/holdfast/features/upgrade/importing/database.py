"""The copying of one database into the cluster."""

import json
from collections.abc import Mapping
from typing import Any, Final

import psycopg
from psycopg.conninfo import make_conninfo

from holdfast.core.model.errors import PostgresError
from holdfast.core.model.quoting import quote_literal
from holdfast.core.model.session_options import SERVER_DEFAULT, build_options
from holdfast.features.upgrade.comparison import Comparison, Scan, TableDigest, compare_tables
from holdfast.features.upgrade.importing import objects, rules
from holdfast.features.upgrade.importing.objects import NAME, SUBSCRIPTION
from holdfast.features.upgrade.importing.source import SourceSession
from holdfast.features.upgrade.importing.types import ImportState
from holdfast.features.upgrade.session import (
    BEGIN_SNAPSHOT,
    Session,
    build_subscription_options,
    drop_slots,
    drop_subscription,
    read_sequences,
    scan_as_owners,
    set_sequences,
    split_sequences,
)
from holdfast.features.upgrade.untrusted_code import FOREIGN_CODE
from holdfast.postgres.exemption import exempt
from holdfast.postgres.owner_login import create_login
from holdfast.postgres.session import format_error

_CHUNK_BYTES: Final = 4 * 2**20
_EXCHANGE_ROLE_NAMES: Final = f"""
CREATE ROLE {NAME}_renamer SUPERUSER;
SET SESSION AUTHORIZATION {NAME}_renamer;
ALTER ROLE {rules.RESERVED_NAME} RENAME TO {NAME}_renamed;
ALTER ROLE {rules.map_name(rules.RESERVED_NAME)} RENAME TO {rules.RESERVED_NAME};
ALTER ROLE {NAME}_renamed RENAME TO {rules.map_name(rules.RESERVED_NAME)};
RESET SESSION AUTHORIZATION;
DROP ROLE {NAME}_renamer
"""
"""Run before and after a restore, in its transaction, because pg_restore cannot map roles. No other session sees it."""


class DatabaseCopy:
    """A database of the source and its copy. Methods are idempotent, and raise `HoldfastError`."""

    def __init__(self, state: ImportState, source: SourceSession, dsn: str) -> None:
        self._state = state
        self.name = source.database
        self.source = source
        self.target = Session(dsn, rules.map_name(self.name), NAME)

    async def _dump_schema(self) -> str:
        bin_dir = await self.target.fetch_value("SELECT setting FROM pg_config WHERE name = 'BINDIR'")
        return await self.source.dump_schema(bin_dir)

    async def _read_record(self) -> dict[str, Any]:
        return dict(json.loads(await self.target.fetch_value(f"SELECT document FROM {NAME}.state") or "{}"))

    async def _update_record(self, **values: object) -> None:
        await self.target.fetch(
            f"UPDATE {NAME}.state SET document = %s", json.dumps(await self._read_record() | values)
        )

    async def restore_schema(self) -> None:
        """Create the objects and the fence in one transaction."""
        target = self.target
        if await target.fetch(objects.HAS_STATE):
            return
        script = await self._dump_schema()
        exchange = _EXCHANGE_ROLE_NAMES if rules.RESERVED_NAME in self._state.roles else ""
        async with target.transaction(exchange):
            await target.fetch(exempt(script))
            await target.fetch(f"RESET ALL; {exchange}")
            # The subscription relies on this result, and this version may resolve a name differently.
            if problem := await target.fetch_value(FOREIGN_CODE):
                raise PostgresError(f"in {self.source.label}, {problem}: undo that change")
            await target.fetch(exempt(f"{objects.CREATE_STATE}; {objects.CREATE_FENCE}"))
            # In PostgreSQL 15.18 (not 18.6), a new unlogged sequence has a "bad magic number" on a promoted standby.
            unlogged = await target.fetch_column(f"{objects.SEQUENCES} AND relpersistence = 'u'")
            await target.fetch("; ".join(f"ALTER SEQUENCE {name} SET LOGGED" for name in unlogged))
            await self._update_record(definitions=rules.hash_definitions(script), unlogged_sequences=unlogged)

    async def release(self) -> None:
        """Drop the subscription and the fence."""
        await drop_subscription(self.target, NAME)
        if await self.target.fetch(objects.HAS_STATE):
            record = await self._read_record()
            statements = [f"ALTER SEQUENCE {name} SET UNLOGGED" for name in record["unlogged_sequences"]]
            await self.target.fetch("; ".join((*statements, f"DROP SCHEMA {NAME} CASCADE")))

    async def is_subscribed(self) -> bool:
        return bool(await self.target.fetch(f"SELECT 1 FROM {SUBSCRIPTION}"))

    async def _list_unpublished(self) -> list[str]:
        published = await self.source.fetch_column(objects.PUBLISHED_TABLES, self._state.prefix)
        return sorted(set(await self.target.fetch_column(f"SELECT name FROM {objects.LOGGED_TABLES}")) - set(published))

    async def subscribe(self) -> None:
        """Publish the tables and begin to copy them. This waits for the source's transactions in progress."""
        if await self.is_subscribed():
            return
        source = self.source
        publication = self._state.prefix
        slot = self._state.get_slot(self.name)
        if not await source.fetch("SELECT 1 FROM pg_publication WHERE pubname = %s", publication):
            await source.run_ddl(f"CREATE PUBLICATION {publication}")
        for table in await self._list_unpublished():
            await source.publish(publication, table)
        await drop_slots(source, f"slot_name = '{slot}'")  # an interrupted attempt may still be creating it
        await source.fetch(
            f"SET LOCAL lock_timeout = 0; SELECT pg_create_logical_replication_slot('{slot}', 'pgoutput')"
        )
        options = await build_subscription_options(self.target, slot)
        await self._set_connection("CREATE", f"PUBLICATION {publication} WITH ({options})")

    async def update_connection(self) -> None:
        if await self.is_subscribed():
            await self._set_connection("ALTER")

    async def _set_connection(self, verb: str, clauses: str = "") -> None:
        conninfo = make_conninfo(self.source.dsn, options=build_options({"client_encoding": SERVER_DEFAULT}))
        await self.target.fetch("SET track_activities = off")  # members of pg_monitor would see the password
        await self.target.fetch(f"{verb} SUBSCRIPTION {NAME} CONNECTION {quote_literal(conninfo)} {clauses}")

    async def list_stranded_tables(self) -> set[str]:
        """Return the tables whose own slot is gone although they have not caught up.

        A worker drops that slot just before it commits, so a crash of either server in between leaves it so forever.
        """
        finished = await self.target.fetch(objects.FINISHED_COPIES)
        slots = await self.source.fetch_column("SELECT slot_name FROM pg_replication_slots WHERE wal_status <> 'lost'")
        return {table for table, slot in finished if slot not in slots}

    async def copy_again(self, tables: set[str]) -> None:
        """Discard the rows of ``tables``, and of those of an interrupted call, and make the subscription copy them."""
        record = await self._read_record()
        if not (pending := sorted(tables.union(record.get("stranded", ())))):
            return
        await self._update_record(stranded=pending)
        publication = self._state.prefix
        refresh = f"ALTER SUBSCRIPTION {NAME} REFRESH PUBLICATION"
        for table in set(pending).difference(await self._list_unpublished()):
            await self.source.run_ddl(f"ALTER PUBLICATION {publication} DROP TABLE ONLY {table}")
        await self.target.fetch(refresh)
        for table in pending:
            await self.target.fetch(exempt(f"DELETE FROM ONLY {table}"))  # a foreign key would prevent TRUNCATE
            await self.source.publish(publication, table)
        await self.target.fetch(refresh)
        await self._update_record(stranded=[])

    async def list_schema_changes(self) -> list[str]:
        definitions = rules.hash_definitions(await self._dump_schema())
        changes = rules.list_differences((await self._read_record())["definitions"], definitions)
        return changes + [f"table {table} has left the publication" for table in await self._list_unpublished()]

    async def copy_unreplicated(self, settings: Mapping[str, str]) -> None:
        """Copy from the closed source what a subscription does not. Views are refreshed with ``settings``."""
        with self.target.translate_errors():
            await self._copy_unlogged_tables()
            await self._copy_large_objects()
            await self._refresh_views(settings)
        states = await read_sequences(self.source, await self.source.fetch_column(objects.SEQUENCES))
        for batch in split_sequences([(name, *state) for name, state in states.items()]):
            await set_sequences(self.target, batch)

    async def _copy_unlogged_tables(self) -> None:
        reader = (await self.source.connect()).cursor()
        writer = (await self.target.connect()).cursor()
        for table, columns in await self.target.fetch(objects.UNLOGGED_TABLES):
            await self.target.fetch(exempt(f"DELETE FROM ONLY {table}"))
            async with (
                reader.copy(exempt(f"COPY {table} {columns} TO STDOUT (ENCODING 'SQL_ASCII')").encode()) as rows,
                writer.copy(exempt(f"COPY {table} {columns} FROM STDIN (ENCODING 'SQL_ASCII')").encode()) as copy,
            ):
                async for row in rows:
                    await copy.write(row)

    async def _copy_large_objects(self) -> None:
        target = self.target
        while earlier := await target.fetch_column(objects.LARGE_OBJECTS, 0):
            await target.fetch("SELECT lo_unlink(unnest(%s::oid[]))", earlier)
        last_oid = 0
        while batch := await self.source.fetch(objects.LARGE_OBJECTS, last_oid):
            async with target.transaction(""):
                for oid, owner, comment, grants in batch:
                    statements = rules.build_ownership(f"LARGE OBJECT {oid:d}", owner, comment, grants)
                    await target.fetch("; ".join((f"SELECT lo_create({oid:d})", *statements)))
                    offset = 0
                    while data := await self.source.fetch_value(f"SELECT lo_get({oid:d}, {offset}, {_CHUNK_BYTES})"):
                        await target.fetch(f"SELECT lo_put({oid:d}, {offset}, %s)", data)
                        offset += len(data)
            last_oid = batch[-1][0]

    async def _refresh_views(self, settings: Mapping[str, str]) -> None:
        """Refresh each materialized view in its owner's login, after those that it reads, even through a function."""
        views = await self.source.fetch(objects.MATERIALIZED_VIEWS)
        for name, _, _ in views:
            await self.target.fetch(exempt(f"REFRESH MATERIALIZED VIEW {name} WITH NO DATA"))
        pending = [(name, rules.map_name(owner)) for name, owner, is_populated in views if is_populated]
        while pending:
            postponed = [(name, owner) for name, owner in pending if not await self._refresh(name, owner, settings)]
            if postponed == pending:
                raise PostgresError(f"materialized view {pending[0][0]} reads one without data: refresh that one first")
            pending = postponed

    async def _refresh(self, view: str, owner: str, settings: Mapping[str, str]) -> bool:
        dsn = self.target.dsn
        async with (
            create_login(dsn, owner) as login,
            await login.connect(dsn, {**settings, "row_security": "on"}) as session,
        ):
            try:
                await session.execute(f"REFRESH MATERIALIZED VIEW {view}; ANALYZE {view}".encode())
            except psycopg.errors.ObjectNotInPrerequisiteState:
                return False
            except psycopg.Error as error:
                raise PostgresError(
                    f"could not refresh materialized view {view} in {self.target.label}: {format_error(error)}. "
                    "To leave it empty, refresh it WITH NO DATA in the source"
                ) from error
        return True

    async def compare_rows(self) -> Comparison:
        """Compare all tables. The source is closed, so its scans need no common snapshot."""

        async def scan_target(only: list[str] | None, scan: Scan) -> dict[str, TableDigest]:
            return await scan_as_owners(self.target, [row for row in tables if only is None or row[1] in only], scan)

        tables = await self.target.fetch(f"{BEGIN_SNAPSHOT}; {objects.TABLES}")
        try:
            return await compare_tables({"the source": self.source.scan_tables, "the cluster": scan_target})
        finally:
            await self.target.fetch("ROLLBACK")
