"""The unique keys by which a table is processed in ranges. A key's value is a list of SQL literals."""

from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

from holdfast.core.model.quoting import quote_identifier
from holdfast.features.migrate.forms import Table
from holdfast.features.migrate.session import MigrationSession

_KEYS: Final = """
SELECT quote_ident(i.relname), array_agg(attname::text ORDER BY n)
FROM pg_index JOIN pg_class i ON i.oid = indexrelid
     CROSS JOIN generate_series(0, indnkeyatts - 1) n JOIN pg_opclass o ON o.oid = indclass[n]
     JOIN pg_attribute ON (attrelid, attnum) = (indrelid, indkey[n]) JOIN pg_type y ON y.oid = atttypid
WHERE indrelid = {} AND indisunique AND indisvalid AND indimmediate AND indpred IS NULL AND indexprs IS NULL
GROUP BY i.relname, indisprimary
HAVING bool_and(attnotnull AND attgenerated = '' AND opcdefault AND indoption[n] = 0 AND indcollation[n] = attcollation
       AND typnamespace = 'pg_catalog'::regnamespace AND typcategory IN ('B', 'D', 'I', 'N', 'S', 'U')
       AND typname NOT IN ('float4', 'float8', 'money')  -- their text depends on settings
       AND NOT EXISTS (SELECT FROM pg_constraint WHERE conrelid = attrelid AND contype = 'n' AND NOT convalidated
                                                   AND attnum = ANY (conkey)))
ORDER BY indisprimary DESC, count(*), 1
"""


@dataclass(frozen=True, slots=True)
class TableKey:
    """A unique index on NOT NULL columns of built-in types. Only ``index`` is quoted."""

    table: Table
    index: str
    columns: tuple[str, ...]

    def qualify(self, alias: str) -> str:
        return ", ".join(quote_identifier(alias, column) for column in self.columns)

    def in_range(self, after: str | None, last: str, alias: str) -> str:
        """Return the condition for the keys above ``after`` and up to ``last``."""
        upper = f"({self.qualify(alias)}) OPERATOR(pg_catalog.<=) ({last})"
        return upper if after is None else f"{upper} AND ({self.qualify(alias)}) OPERATOR(pg_catalog.>) ({after})"

    async def find_last(self, session: MigrationSession, integers: Collection[str] = ()) -> str | None:
        """Return the largest key, or None if the table is empty. The columns in ``integers`` are sorted as such."""
        return await self._find(session, "true", "DESC", 0, integers)

    async def find_end(self, session: MigrationSession, after: str | None, last: str, rows: int) -> str:
        """Return the end of the range with the ``rows`` rows that follow ``after``. It is at most ``last``."""
        return await self._find(session, self.in_range(after, last, "t"), "ASC", rows - 1) or last

    async def _find(
        self, session: MigrationSession, condition: str, direction: str, offset: int, integers: Collection[str] = ()
    ) -> str | None:
        names = [quote_identifier(column) for column in self.columns]
        # JSON text is independent of DateStyle.
        values = ", ".join(f"quote_literal(to_jsonb({name}) #>> '{{}}')" for name in names)
        order = ", ".join(f"{quote_identifier(c)}{'::int8' if c in integers else ''} {direction}" for c in self.columns)
        rows = await session.read_catalog(
            f"SELECT concat_ws(', ', {values}) FROM (SELECT {self.qualify('t')} FROM {self.table.sql} AS t "
            f"WHERE {condition} ORDER BY {order} OFFSET {offset} LIMIT 1) AS found"
        )
        return str(rows[0][0]) if rows else None


async def read_keys(session: MigrationSession, table: Table) -> list[TableKey]:
    """Return the usable keys of a table, the primary key first."""
    rows = await session.read_catalog(_KEYS.format(table.oid_sql))
    return [TableKey(table, index, tuple(columns)) for index, columns in rows]
