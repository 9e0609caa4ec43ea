"""The refusal of statements that read a large table under a lock that blocks clients, and have no online method."""

from __future__ import annotations

from typing import Final

import psycopg

from holdfast.migrate.catalog import Catalog, Table
from holdfast.migrate.statements import DIRECT_HINT, FileStatement, Sql
from holdfast.migrate.types import SCHEMA

_NULLABLE: Final = """
SELECT attname FROM pg_attribute WHERE attrelid = %s::regclass AND NOT attnotnull
AND (attname = ANY (%s) OR attname IN (
    SELECT k.attname FROM pg_index JOIN pg_attribute k ON k.attrelid = indrelid
    WHERE indexrelid = to_regclass(%s) AND k.attnum = ANY (indkey[0:indnkeyatts - 1])))
"""
_DOMAIN_USERS: Final = """
WITH RECURSIVE domain (oid) AS (
    SELECT to_regtype(%s)::oid UNION SELECT t.oid FROM pg_type t JOIN domain ON typbasetype = domain.oid
)
SELECT oid::regclass::text, CASE WHEN pg_relation_size(oid) > 0 THEN pg_total_relation_size(oid) ELSE 0 END
FROM pg_class WHERE relkind IN ('r', 'm')
  AND oid IN (SELECT attrelid FROM pg_attribute WHERE atttypid IN (TABLE domain))
"""
_PARTITIONING: Final = """
SELECT pg_get_partkeydef(partrelid), (SELECT relname FROM pg_class WHERE oid = partdefid),
       nullif(partdefid, 0)::regclass::text FROM pg_partitioned_table WHERE partrelid = %s::regclass
"""
_UNSIMULATED: Final = """
SELECT FROM CAST(%s AS regclass) AS parent, CAST(%s AS regclass) AS child
WHERE pg_partition_root(parent) <> parent
   OR EXISTS (SELECT FROM pg_constraint WHERE conrelid = child AND contype = 'c' AND NOT convalidated)
   OR EXISTS (SELECT pg_get_constraintdef(oid) FROM pg_constraint
              WHERE conrelid = parent AND contype = 'f' AND conparentid = 0
              EXCEPT SELECT pg_get_constraintdef(oid) FROM pg_constraint WHERE conrelid = child)
"""
"""The causes of a scan that the copies do not show: an ancestor's bounds, a NOT VALID check, and a foreign key."""
_WORK: Final = """
SELECT pg_stat_get_xact_numscans(t), (SELECT count(*) FROM pg_index WHERE indrelid = t) FROM CAST(%s AS regclass) AS t
"""


async def check_primary_key(catalog: Catalog, statement: FileStatement, table: Table, index_name: str) -> None:
    """Refuse ADD PRIMARY KEY USING INDEX on a large table if it must set a column NOT NULL."""
    index = catalog.tables.get((table.schema, index_name))
    parameters = [list(index.columns), index.original or None] if index else [[], None]
    if rows := await catalog.session.fetch(_NULLABLE, [await catalog.get_copy(table), *parameters]):
        raise statement.refuse(
            f"it blocks clients while it searches {table} for nulls. "
            f"Put ALTER COLUMN {rows[0][0]} SET NOT NULL before it, which runs online. {DIRECT_HINT}"
        )


async def check_domain(catalog: Catalog, statement: FileStatement) -> None:
    """Refuse ALTER DOMAIN if it checks the values in large tables. Even VALIDATE CONSTRAINT blocks writes."""
    name = statement.sql[2:]
    action = name.take_name()[1]
    if statement.is_direct or not action.starts("add|validate", "set not null") or action.has("not valid"):
        return
    sizes = dict[str, int](await catalog.session.fetch(_DOMAIN_USERS, [str(name[: len(name) - len(action)])]))
    large = [str(t) for t in catalog.tables.values() if t.is_large and t.copy.removeprefix("pg_temp.") in sizes]
    if large or sum(sizes.values()) > catalog.session.limits.large_table_bytes:
        raise statement.refuse(
            f"it blocks writes to {large[0] if large else max(sizes, key=sizes.__getitem__)} while it reads all rows. "
            f"Add a NOT VALID check to the domain, or constrain the tables, which runs online. {DIRECT_HINT}"
        )


async def check_attachment(catalog: Catalog, statement: FileStatement, parent: Table, action: Sql) -> None:
    """Refuse ATTACH PARTITION if it may read a large partition: the new one, or the default one."""
    name, bounds = action[2:].take_name()
    rows = await catalog.session.fetch(_PARTITIONING, [parent.original]) if parent.original else []
    key, default_name, default_original = rows[0] if rows else ("", None, None)
    new, default = await catalog.find(name), None
    if default_name:
        await catalog.load({default_name} - {table.name for table in catalog.tables.values()})
        default = await catalog.find(Sql.parse(default_original).take_name()[0])
    for table in (t for t in (new, default) if t and t.original and t.is_large):
        if not key or await _may_scan(catalog, parent, key, table, str(bounds), is_new=table is new):
            raise statement.refuse(
                f"it may block the clients of {table} while it reads all rows. In an earlier migration, create the "
                "partitioned table, and give the new partition its indexes, its foreign keys and a valid CHECK "
                f"constraint that implies the bounds, and a default partition one that excludes them. {DIRECT_HINT}"
            )


async def _may_scan(catalog: Catalog, parent: Table, key: str, table: Table, bounds: str, *, is_new: bool) -> bool:
    """Return whether a new partition with ``bounds`` causes work on a copy of ``table``, the new or the default one."""
    session, root = catalog.session, f"pg_temp.{SCHEMA}_parent"
    model, copy = await catalog.get_copy(parent), await catalog.get_copy(table)
    attach = f"ALTER TABLE {root} ATTACH PARTITION {copy}"
    await session.execute("SAVEPOINT attachment")
    setup = f"CREATE TABLE {root} (LIKE {model} INCLUDING INDEXES INCLUDING GENERATED) PARTITION BY {key}"
    await catalog.attempt(setup if is_new else f"{setup}; {attach} DEFAULT")
    before = await session.fetch(_WORK, [copy])
    result = await catalog.attempt(
        f"{attach} {bounds}" if is_new else f"CREATE TABLE {root}_new PARTITION OF {root} {bounds}"
    )
    after = await session.fetch(_WORK, [copy])
    await session.execute("ROLLBACK TO attachment; RELEASE attachment")
    is_unknown = isinstance(result, psycopg.Error) or await session.fetch(
        _UNSIMULATED, [parent.original, table.original]
    )
    return bool(is_unknown) or after != before
