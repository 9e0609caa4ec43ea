"""The proof of a foreign key that has actions, which rejects no write and changes no row.

A temporary key would either reject a deletion that the final key cascades, or cascade it before the commit. Instead,
triggers log the keys that clients write or remove. All rows are examined once, and the logged keys again when the
tables are locked. A violation fails the migration, as it does in psql.
"""

import time
from collections.abc import Iterator, Sequence
from typing import Final

import psycopg

from holdfast.features.migrate.forms import Prebuilt, Reference, Table
from holdfast.features.migrate.rewrite.definitions import query_catalog
from holdfast.features.migrate.rewrite.preflight import check_login
from holdfast.features.migrate.rewrite.rules import build_recorder, build_trigger, join_statements
from holdfast.features.migrate.session import ConflictError, MigrationSession
from holdfast.features.migrate.types import MigrationError, NoOnlineFormError

MIGRATION_KEY_CHECK_TIMEOUT_MS = 1000
"""Time for which clients wait while their last writes are checked against a new foreign key. It is then tried again."""


_PROBLEMS: Final = """
SELECT problem FROM pg_class, LATERAL (VALUES
    (relkind <> 'r', 'it is partitioned'),
    (NOT pg_has_role(relowner, 'USAGE'), 'the role does not own it'),
    (row_security_active(oid), 'row-level security applies to the role'),
    (NOT has_database_privilege(current_database(), 'CREATE'), 'the role lacks CREATE on the database')
) AS problems (applies, problem) WHERE oid = $table AND applies
"""


class KeyLog:
    """The logs of one key. They are unlogged, so no publication has them, and each new session starts them again."""

    def __init__(self, session: MigrationSession, proof: Prebuilt, reference: Reference) -> None:
        self._session = session
        self._proof = proof
        self._reference = reference
        self._schema = proof.name
        self._version = f"""
            SELECT g.xmin::text AS writer, pg_get_triggerdef(g.oid), relfilenode
            FROM pg_trigger g JOIN pg_class c ON c.oid = tgrelid WHERE starts_with(tgname, '{proof.name}')"""
        """A query whose result changes if a trigger may have missed a write, or a name has changed."""

    async def check_tables(self) -> None:
        """Raise `NoOnlineFormError` unless the role can log and read all rows of both tables."""
        for table in (self._proof.table, self._reference.parent):
            for (problem,) in await query_catalog(self._session, table, _PROBLEMS):
                raise NoOnlineFormError(
                    f"{self._proof.title} has an action, and the writes to {table} cannot be logged, because "
                    f"{problem}; add it as NOT VALID, and validate it in a later transaction"
                )

    async def start(self) -> None:
        """Create the logs, and examine all rows. Raises `MigrationError`."""
        reference = self._reference
        statements = [
            f"CREATE SCHEMA {self._schema}",
            *self._build_log("removed", reference.parent, reference.referenced, "DELETE", "OLD"),
            *self._build_log("written", self._proof.table, reference.own, "INSERT", "NEW"),
            f"CREATE UNLOGGED TABLE {self._schema}.holdfast_version AS {self._version}",
        ]

        async def create() -> None:  # the locks wait for every open write, so each later one is in a log
            await self._session.confirm_commit()
            await self._session.execute(join_statements(statements))

        await self._session.own_transaction(create)
        await self._session.own_transaction(self._examine_all)
        self._session.report(f"examining the writes since the scan for {self._proof.title}")
        await self._session.own_transaction(self.catch_up)

    def _build_log(self, name: str, table: Table, key: Sequence[str], event: str, row: str) -> Iterator[str]:
        log = f"{self._schema}.holdfast_{name}"
        columns = list(dict.fromkeys(key))
        values = {side: ", ".join(f"{side}.{column}" for column in columns) for side in ("OLD", "NEW")}
        record = f"{log}_record({values[row]})"
        if_changed = f"CASE WHEN NOT record_image_eq(ROW({values['OLD']}), ROW({values['NEW']})) THEN {record} END"
        yield f"""CREATE UNLOGGED TABLE {log} AS SELECT {", ".join(columns)}, now() AS holdfast_logged_at
                  FROM ONLY {table.sql} WITH NO DATA"""
        yield build_recorder(self._schema, f"{log}_record", log, columns)
        yield build_trigger(self._schema, f"{name}_0", table, event, record)
        yield build_trigger(self._schema, f"{name}_1", table, "UPDATE", if_changed)

    async def catch_up(self) -> None:
        """Consume the logs in the open READ COMMITTED transaction. Raises `MigrationError`.

        Entries and rows are read with one snapshot, so a later violation has an entry that is not consumed.
        """
        reference = self._reference
        if await self._session.read_catalog(f"TABLE {self._schema}.holdfast_version EXCEPT {self._version}"):
            raise MigrationError(f"a table of {self._proof.title} was truncated or altered during the preparation")
        columns = ", ".join(dict.fromkeys(reference.own))
        query = f"""
            WITH written AS (DELETE FROM {self._schema}.holdfast_written RETURNING {columns}),
            removed AS (DELETE FROM {self._schema}.holdfast_removed RETURNING *),
            affected AS MATERIALIZED (
                SELECT * FROM written AS c WHERE NOT EXISTS (SELECT FROM removed AS p WHERE {reference.matches})
                UNION ALL SELECT {columns} FROM ONLY {self._proof.table.sql} AS c
                WHERE EXISTS (TABLE removed) AND EXISTS (SELECT FROM removed AS p WHERE {reference.matches}))
            SELECT FROM affected AS c WHERE {reference.is_checked} AND NOT EXISTS (
                SELECT FROM ONLY {reference.parent.sql} AS p WHERE {reference.matches} OFFSET 0) LIMIT 1"""
        async with self._session.setting("enable_seqscan", "off"), self._session.setting("jit", "off"):
            is_suspect = await self._has_rows(query)
        if is_suspect:  # the row that was written may since have been deleted
            await self._examine_all()

    async def finish(self) -> None:
        """Lock both tables, and complete the proof. Raises `MigrationError` and `ConflictError`."""
        table = self._proof.table
        await self._session.execute(f"LOCK ONLY {self._reference.parent.sql}, ONLY {table.sql}")
        deadline = time.monotonic() + MIGRATION_KEY_CHECK_TIMEOUT_MS / 1000
        try:
            async with self._session.setting("statement_timeout", str(MIGRATION_KEY_CHECK_TIMEOUT_MS)):
                await self.catch_up()
        except psycopg.errors.QueryCanceled as error:
            if time.monotonic() < deadline:  # an operator has cancelled it
                raise
            raise ConflictError(f"{table} may need an index to check new writes against {self._proof.title}") from error

    async def _examine_all(self) -> None:
        if await self._has_rows(self._proof.violations):
            raise MigrationError(f"a row of {self._proof.table} violates {self._proof.title}")

    async def _has_rows(self, query: str) -> bool:
        session = self._session
        table = self._proof.table
        # The lock blocks no client, and keeps the owner from adding code after the check.
        await session.execute(f"LOCK ONLY {table.sql} IN SHARE UPDATE EXCLUSIVE MODE")
        await check_login(session, table)
        async with session.setting("row_security", "off"), session.setting("constraint_exclusion", "off"):
            return bool(await session.read_catalog(query))


def list_key_logs(session: MigrationSession, items: Sequence[Prebuilt]) -> list[KeyLog]:
    return [KeyLog(session, item, item.logged) for item in items if item.logged is not None]
