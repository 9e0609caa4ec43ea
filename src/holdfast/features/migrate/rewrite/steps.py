"""The preparation of a shadow table: create it, copy the rows, build its indexes and verify it.

Triggers only append the keys of changed rows to a log, which the command applies to the shadow table. A client
therefore never waits for the copy and never evaluates a conversion. The progress is read from the objects themselves.
"""

import time
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import Final

import psycopg

from holdfast.core.model.quoting import quote_identifier
from holdfast.features.migrate.forms import Shadow, Table
from holdfast.features.migrate.keys import TableKey, read_keys
from holdfast.features.migrate.pacing import Pacer
from holdfast.features.migrate.rewrite.definitions import query_catalog, read_definitions
from holdfast.features.migrate.rewrite.preflight import check_copy, check_expressions, check_table
from holdfast.features.migrate.rewrite.rules import TRIGGER_COUNT, Transfer, find_differences, join_statements
from holdfast.features.migrate.rewrite.types import Definition, Stage, select_stages
from holdfast.features.migrate.session import MigrationSession, Row
from holdfast.features.migrate.statements import Node, copy_node, format_statement, get_kind
from holdfast.features.migrate.types import PREFIX, PREPARED_NAME, MigrationError, NoOnlineFormError, name_preparation

_CHANGES_PER_BATCH: Final = 2000
_SETTINGS: Final = (
    "search_path", "TimeZone", "DateStyle", "IntervalStyle", "extra_float_digits", "bytea_output", "lc_monetary",
    "lc_numeric", "lc_time", "default_text_search_config", "xmloption", "default_tablespace",
)  # fmt: skip
_FACTS: Final = """
SELECT oid::regclass::text, relnamespace::regnamespace::text, relowner::regrole::text,
       CASE relpersistence WHEN 'u' THEN 'UNLOGGED' ELSE '' END,
       concat('USING ', (SELECT quote_ident(amname) FROM pg_am WHERE oid = relam),
              ' TABLESPACE ' || (SELECT quote_ident(spcname) FROM pg_tablespace WHERE oid = reltablespace)),
       ARRAY(SELECT ARRAY[stxnamespace::regnamespace::text, stxowner::regrole::text]
             FROM pg_statistic_ext WHERE stxrelid = t.oid),
       ARRAY(SELECT quote_ident(conname) FROM pg_constraint WHERE conrelid = t.oid AND NOT convalidated),
       ARRAY(SELECT DISTINCT coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC')
             FROM pg_default_acl, aclexplode(nullif(defaclacl, '{}')) WHERE grantee <> relowner)
FROM pg_class t WHERE oid = $table
"""
_FOREIGN_KEYS: Final = f"""
SELECT conname FROM pg_constraint
WHERE contype = 'f' AND $table IN (conrelid, confrelid) AND conname !~ '{PREPARED_NAME}'
"""
_STORED_COLUMNS: Final = """
SELECT attname FROM pg_attribute
WHERE attrelid = $table AND attnum > 0 AND NOT attisdropped AND attgenerated = '' ORDER BY attnum
"""


class Rewrite:
    """One shadow table. It is in a schema of its own, so that it and its parts have their final names."""

    _key: TableKey
    _transfer: Transfer

    def __init__(
        self,
        session: MigrationSession,
        shadow: Shadow,
        pacer: Pacer,
        definitions: list[Definition],
        version: Row,
        settings: dict[str, str],
    ) -> None:
        self.shadow = shadow
        self.table = shadow.table
        self.definitions = definitions
        statements = [format_statement(node) for node in shadow.statements.values()]
        self.name = name_preparation(definitions, version, settings, statements, shadow.values, shadow.deletions)
        self.copy = Table(self.name, shadow.final_name)
        self.empty = Table(f"{self.name}_empty", shadow.table.name)
        """The table on which the file's statements run. It exists only within their transaction."""
        self.empty_oid = 0
        """The OID of that table while it has the place of the original."""
        self._session = session
        self._pacer = pacer
        self._version = version
        self._settings = settings
        self._indexes: list[Definition] = []

    @classmethod
    async def open(cls, session: MigrationSession, shadow: Shadow, pacer: Pacer) -> Rewrite:
        """Examine the table, without changing anything. Raises `NoOnlineFormError`."""
        table = shadow.table
        definitions = [d for d in await read_definitions(session, table) if not is_preparation(d)]
        await check_table(session, table, shadow)
        await check_expressions(session, shadow.expressions)
        if {name for (name,) in await query_catalog(session, table, _FOREIGN_KEYS)} != shadow.foreign_keys:
            raise NoOnlineFormError(f"the foreign keys of {table} are not those that the rehearsal has seen")
        (version,) = await session.read_catalog(_build_version_query(table))
        (values,) = await session.fetch("SELECT " + ", ".join(f"pg_catalog.current_setting('{n}')" for n in _SETTINGS))
        return cls(session, shadow, pacer, definitions, version, dict(zip(_SETTINGS, values, strict=True)))

    async def fill(self, *, is_resumed: bool) -> None:
        """Create or complete the shadow table with its rows and indexes."""
        session = self._session

        async def create() -> None:
            if is_resumed:  # a second, empty table shows which indexes the first one needs
                await session.execute(f"ALTER SCHEMA {self.name} RENAME TO {self.name}_resumed")
            await self._create()
            if not is_resumed:  # the lock waits for every open write, so each later one is in the log
                await session.confirm_commit()
                await session.execute(join_statements(self._transfer.build_triggers()))

        await session.own_transaction(create, end="ROLLBACK" if is_resumed else "COMMIT")
        await self.check_definitions()
        relations = f"SELECT quote_ident(relname) FROM pg_class WHERE relnamespace = '{self.name}'::regnamespace"
        existing = {name for (name,) in await session.read_catalog(relations)}
        if "holdfast_copied" not in existing:
            await self._copy_rows()
            await self._execute(f"CREATE VIEW {self.name}.holdfast_copied AS SELECT")
        await self.catch_up()  # for unique indexes, the copy must equal the table at one instant
        for index in self._indexes:
            if index.name not in existing:
                session.report(f"building index {index.name}")
                await self._execute(index.create)
        await self._execute(f"ANALYZE {self.copy.sql}")

    async def _execute(self, sql: str) -> None:
        await self._session.own_transaction(lambda: self._session.execute(join_statements([sql])))

    async def _transaction[T](self, work: Callable[[], Awaitable[T]]) -> T:
        async def run() -> T:
            await self.check_version()
            return await work()

        return await self._session.own_transaction(run)

    async def check_version(self) -> None:
        """Lock the table against TRUNCATE and rewrites, which fire no row trigger, and fail if there has been one."""
        await self._session.execute(f"LOCK ONLY {self.table.sql} IN ACCESS SHARE MODE")
        if await self._session.fetch(_build_version_query(self.table)) != [self._version]:
            raise MigrationError(f"{self.table} was truncated, rewritten or replaced during the copy")

    async def check_definitions(self) -> None:
        """Raise `MigrationError` if the table has been altered, or the log may be incomplete."""
        definitions = await read_definitions(self._session, self.table)
        own = [d for d in definitions if is_preparation(d)]
        if sum(f" ENABLE ALWAYS TRIGGER {self.name}_" in d.create for d in own) != TRIGGER_COUNT:
            raise MigrationError(f"a trigger {self.name}_* on {self.table} was disabled or dropped during the copy")
        if changed := find_differences(self.definitions, (d for d in definitions if d not in own)):
            raise MigrationError(f"{self.table} was altered during the copy: {', '.join(changed)}")

    async def clone_table(self, target_schema: str) -> None:
        """Create a schema with a table that has the columns, checks and indexes of the original, and no rows."""
        session = self._session
        copy = quote_identifier(target_schema, self.table.name)
        (facts,) = await query_catalog(session, self.table, _FACTS)
        name, schema, owner, unlogged, storage, statistics, unvalidated, grantees = facts
        names = {name: copy, schema: target_schema} | {row[0]: target_schema for row in statistics}
        statements = [
            f"CREATE SCHEMA {target_schema}",
            f"GRANT CREATE ON SCHEMA {target_schema} TO {', '.join({owner, *(row[1] for row in statistics)})}",
            f"CREATE {unlogged} TABLE {copy} (LIKE {name} INCLUDING DEFAULTS INCLUDING GENERATED "
            f"INCLUDING CONSTRAINTS INCLUDING STORAGE INCLUDING COMPRESSION) {storage}",
            f"ALTER TABLE {copy} OWNER TO {owner}",
            *(f"REVOKE ALL ON {copy} FROM {grantee}" for grantee in grantees),  # the default privileges
            *(f"ALTER TABLE {copy} DROP CONSTRAINT IF EXISTS {constraint}" for constraint in unvalidated),
            *(d.rename(names).create for d in select_stages(self.definitions, Stage.TABLE, Stage.INDEX)),
            f"ALTER TABLE {copy} ENABLE ROW LEVEL SECURITY",  # against members of pg_write_all_data
        ]
        async with session.setting("default_tablespace", ""):
            await session.execute(join_statements(statements))

    async def _create(self) -> None:
        """Clone the table, and let PostgreSQL apply the file's statements to the clone."""
        session = self._session
        await self.clone_table(self.name)
        ((role,),) = await session.fetch("SELECT current_user")
        async with session.setting("search_path", self._settings["search_path"]):
            for node in self.shadow.statements.values():
                await session.execute(self._retarget(node))
            await self._plan_transfer()
            await session.execute(self._transfer.build_view(role))
        await check_copy(session, self.copy)
        indexes = select_stages(await read_definitions(session, self.copy), Stage.INDEX)
        self._indexes = [index for index in indexes if index.name != self._key.index]
        await session.execute(join_statements((self._transfer.build_log(), *(index.drop for index in self._indexes))))

    def _retarget(self, original: Node) -> str:
        if get_kind(original) == "DropStmt":
            return f"DROP INDEX {quote_identifier(self.name, original.objects[0].list.items[-1].string.sval)}"
        node = copy_node(original)
        node.relation.schemaname = self.name
        return format_statement(node)

    async def _plan_transfer(self) -> None:
        values = self.shadow.values
        stored = [name for (name,) in await query_catalog(self._session, self.copy, _STORED_COLUMNS)]
        if not set(stored) <= set(values):
            raise NoOnlineFormError(f"the columns of {self.table} are not those that the rehearsal has seen")
        old_keys = [key.columns for key in await read_keys(self._session, self.table)]
        keys = await read_keys(self._session, self.copy)
        keys = [key for key in keys if tuple(values[name].key_source for name in key.columns) in old_keys]
        if not keys:
            raise NoOnlineFormError(f"{self.table} has no unique index on NOT NULL columns whose values stay the same")
        self._key = keys[0]
        self._transfer = Transfer(self.shadow, self.name, self._key.columns, stored)

    async def _copy_rows(self) -> None:
        """Copy from the last copied key up to the key that is now the highest. Later rows are in the log."""
        session = self._session
        source = replace(self._key, table=self.table, columns=self._transfer.source_key)
        in_view = replace(self._key, columns=self._transfer.log_key)
        after = await self._transaction(lambda: self._key.find_last(session, self._transfer.converted_key))
        last = await self._transaction(lambda: source.find_last(session))
        batches = self._pacer.start_batches(f"copying {self.table}")

        async def run_batch(lower: str | None, limit: str) -> tuple[str, int]:
            upper = await source.find_end(session, lower, limit, batches.begin())
            with batches.measure():
                return upper, await session.execute(self._transfer.copy_rows(in_view.in_range(lower, upper, "r")))

        while last is not None and after != last:
            after, rows = await self._transaction(partial(run_batch, after, last))
            await batches.finish(rows)

    async def apply_changes(self, limit: int | None = None) -> int:
        """Apply log entries to the shadow table, and return their number."""
        async with self._session.setting("enable_seqscan", "off"):
            ((count,),) = await self._session.fetch(self._transfer.apply_changes(limit))
        return int(count)

    async def catch_up(self) -> None:
        """Apply the log in paced batches until one of them has consumed all of it."""
        limit = _CHANGES_PER_BATCH
        while True:
            started_s = time.monotonic()
            try:
                count = await self._transaction(partial(self.apply_changes, limit))
            except psycopg.errors.UniqueViolation, psycopg.errors.ExclusionViolation:
                # The other row may have changed too, with an entry after this batch.
                count = await self._transaction(self.apply_changes)
            if count < limit:
                return
            limit += limit // 10  # so that it overtakes the clients in the end
            await self._pacer.pause(time.monotonic() - started_s)

    async def verify(self) -> None:
        """Raise `MigrationError` unless both tables have the same rows in the columns that are not converted."""
        self._session.report(f"verifying the copy of {self.table}")
        original, copy = await self._transaction(lambda: self._session.fetch(self._transfer.compare()))
        if original != copy:
            raise MigrationError(f"the {original[0]:,} rows of {self.table} differ from the {copy[0]:,} of its copy")


def is_preparation(definition: Definition) -> bool:
    return definition.name.startswith((f"trigger {PREFIX}", f"constraint {PREFIX}"))


def _build_version_query(table: Table) -> str:
    """Return a query whose result changes if the rows, or the labels of their enum values, change without a trigger."""
    labels = f"""SELECT sum(hashtext(e.oid::text || enumlabel)) FROM pg_enum e JOIN pg_type y ON y.oid = enumtypid
                 WHERE typnamespace::regnamespace::text !~ '{PREPARED_NAME}'"""
    return f"SELECT oid, relfilenode, ({labels}) FROM pg_class WHERE oid = {table.oid_sql}"
