"""Queries on the temporary server that holds the past state of a table. They raise psycopg.Error.

Until the export, they read only catalogs, so the replayed lock of the dropping transaction does not block them.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass

from holdfast.core.model.quoting import quote_identifier, quote_literal
from holdfast.features.backup.rescue.cascades import Dependent, ForeignKey, follow_foreign_keys
from holdfast.features.backup.rescue.types import FIRST_USER_OID, RescueSubject, SourceColumn, SourceTable
from holdfast.postgres.event_triggers import run_without_event_triggers
from holdfast.postgres.inventory import bind_fetch
from holdfast.postgres.session import Connection

_TABLE_QUERY = """
SELECT c.oid, c.relowner, c.relrowsecurity,
       c.relkind = 'r' AND EXISTS (SELECT FROM pg_inherits WHERE inhparent = c.oid)
  FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
 WHERE n.nspname = %s AND c.relname = %s AND c.relkind IN ('r', 'p')
"""
_HEAPS_QUERY = """
WITH RECURSIVE tree (oid) AS (
    SELECT %s::oid
    UNION ALL
    SELECT c.oid FROM tree t JOIN pg_inherits i ON i.inhparent = t.oid JOIN pg_class c ON c.oid = i.inhrelid
     WHERE c.relispartition
)
SELECT c.oid, n.nspname, c.relname, c.relpersistence = 'p', pg_relation_filepath(c.oid),
       ARRAY[c.relfilenode] || ARRAY(SELECT relfilenode FROM pg_class WHERE oid = c.reltoastrelid)
       || ARRAY(SELECT x.relfilenode FROM pg_index JOIN pg_class x ON x.oid = indexrelid
                 WHERE indrelid = c.reltoastrelid)
  FROM tree JOIN pg_class c USING (oid) JOIN pg_namespace n ON n.oid = c.relnamespace
 WHERE c.relkind = 'r' ORDER BY 2, 3
"""
_COLUMNS_QUERY = """
WITH RECURSIVE base (attnum, oid, modifier) AS (
    SELECT attnum, atttypid, atttypmod FROM pg_attribute
     WHERE attrelid = %(oid)s::oid AND attnum > 0 AND NOT attisdropped AND attgenerated <> 'v'
    UNION ALL
    SELECT b.attnum, t.typbasetype, t.typtypmod FROM base b JOIN pg_type t USING (oid) WHERE t.typtype = 'd'
)
SELECT a.attname, a.atttypid, a.atttypmod, format_type(a.atttypid, a.atttypmod), b.oid, b.modifier, a.attcollation,
       ARRAY(SELECT enumlabel::text FROM pg_enum WHERE enumtypid IN (t.oid, t.typelem))
  FROM base b JOIN pg_type t USING (oid) JOIN pg_attribute a ON a.attrelid = %(oid)s::oid AND a.attnum = b.attnum
 WHERE t.typtype <> 'd' ORDER BY a.attnum
"""
# pg_partition_tree would lock the tables.
_FOREIGN_KEYS_QUERY = """
WITH RECURSIVE edge AS (SELECT inhparent, inhrelid FROM pg_inherits JOIN pg_class ON oid = inhrelid AND relispartition),
tree (ancestor, partition) AS (
    TABLE edge UNION ALL SELECT ancestor, inhrelid FROM tree JOIN edge ON inhparent = partition
),
key AS (
    SELECT *, ARRAY(SELECT attname::text FROM unnest(conkey) WITH ORDINALITY AS k (attnum, n)
                      JOIN pg_attribute USING (attnum) WHERE attrelid = conrelid ORDER BY n) AS columns
      FROM pg_constraint WHERE contype IN ('f', 'p')
)
SELECT n.nspname, c.relname, c.relpersistence = 'p', k.conname, c.oid, k.columns, coalesce(own.columns, '{}'),
       pn.nspname, p.relname,
       p.oid || ARRAY(SELECT partition FROM tree WHERE ancestor = p.oid
                      UNION SELECT ancestor FROM tree WHERE partition = p.oid),
       ARRAY(SELECT attname::text FROM unnest(k.confkey) WITH ORDINALITY AS f (attnum, place)
               JOIN pg_attribute USING (attnum) WHERE attrelid = p.oid ORDER BY place),
       k.confdeltype::text, k.confupdtype::text
  FROM key k JOIN pg_class c ON c.oid = k.conrelid JOIN pg_namespace n ON n.oid = c.relnamespace
  JOIN pg_class p ON p.oid = k.confrelid JOIN pg_namespace pn ON pn.oid = p.relnamespace
  LEFT JOIN key own ON own.conrelid = c.oid AND own.contype = 'p'
 WHERE k.conparentid = 0 ORDER BY 1, 2, 4
"""
# A partition is listed under the name of its root, unless that would include the subject's rows again.
_REMOVED_HEAPS_QUERY = """
SELECT c.oid, n.nspname, r.relname, c.relpersistence = 'p', pg_relation_filepath(c.oid), '{}'::oid[]
  FROM pg_class c
  JOIN pg_class r ON r.oid = coalesce(nullif(pg_partition_root(c.oid), pg_partition_root(%(first)s::oid))::oid, c.oid)
  JOIN pg_namespace n ON n.oid = r.relnamespace
 WHERE c.relkind = 'r' AND c.oid <> ALL (%(own)s::oid[])
   AND CASE WHEN c.relpersistence <> 't' THEN pg_relation_filepath(c.oid) = ANY (%(files)s::text[]) END
 ORDER BY r.oid
"""
_DEPENDENT_OBJECTS_QUERY = """
SELECT DISTINCT regexp_replace(pg_describe_object(classid, objid, objsubid), '^rule _RETURN on ', '')
  FROM pg_class c JOIN pg_depend d
    ON (refclassid, refobjid) IN (('pg_class'::regclass, c.oid), ('pg_type'::regclass, c.reltype))
 WHERE c.oid = %s::oid AND deptype = 'n' AND NOT EXISTS (
       SELECT FROM pg_depend o WHERE (o.classid, o.objid) = (d.classid, d.objid) AND (o.deptype = 'P'
           OR o.deptype IN ('a', 'i') AND (o.refclassid, o.refobjid) = ('pg_class'::regclass, c.oid)))
 ORDER BY 1
"""
_GENERATING_QUERY = "SELECT DISTINCT attrelid FROM pg_attribute WHERE attgenerated = 's' AND attrelid = ANY (%s::oid[])"
_PLANNER_OBJECTS_QUERY = """
SELECT CASE WHEN conname IS NULL THEN format('DROP INDEX %%s CASCADE', root)
            ELSE format('ALTER TABLE %%s DROP CONSTRAINT %%I CASCADE', conrelid::regclass, conname) END
  FROM pg_index CROSS JOIN coalesce(pg_partition_root(indexrelid), indexrelid::regclass) AS root
  LEFT JOIN pg_constraint ON conindid = root AND contype <> 'f'
 WHERE indrelid = ANY (%(oids)s::oid[])
 UNION
SELECT format('DROP STATISTICS %%s.%%I', stxnamespace::regnamespace, stxname)
  FROM pg_statistic_ext WHERE stxrelid = ANY (%(oids)s::oid[])
"""
"""The removal of what the planner could fail on: index files hold only zeros, and expressions can raise errors."""
_BULK_FILES_QUERY = f"""
SELECT relfilenode FROM pg_class
 WHERE oid >= {FIRST_USER_OID} AND relfilenode <> 0
   AND relam IN (SELECT oid FROM pg_am WHERE amname IN ('heap', 'btree'))
"""


@dataclass(frozen=True, slots=True)
class Heap:
    """A table or leaf partition. ``filenodes`` also covers its TOAST table and TOAST index."""

    oid: int
    schema: str
    name: str
    is_logged: bool
    file: str
    filenodes: list[int]


async def list_heaps(connection: Connection, subject: RescueSubject) -> list[Heap]:
    """Return the relations that hold the rows of the table that has the subject's name, if there is one."""
    row = await (await connection.execute(_TABLE_QUERY, (subject.schema, subject.name))).fetchone()
    return [] if row is None else [Heap(*r) for r in await (await connection.execute(_HEAPS_QUERY, row[:1])).fetchall()]


async def describe_table(connection: Connection, subject: RescueSubject) -> SourceTable:
    cursor = await connection.execute(_TABLE_QUERY, (subject.schema, subject.name))
    ((oid, owner_oid, has_row_security, has_children),) = await cursor.fetchall()
    columns = await (await connection.execute(_COLUMNS_QUERY, {"oid": oid})).fetchall()
    return SourceTable(owner_oid, has_row_security, has_children, tuple(SourceColumn(*row) for row in columns))


async def list_referencing_tables(connection: Connection, subject: RescueSubject) -> list[Dependent]:
    """Return the tables that foreign keys change, at any depth, when the subject's rows are deleted or updated."""
    candidates = []
    for row in await (await connection.execute(_FOREIGN_KEYS_QUERY)).fetchall():
        schema, table, is_logged, name, oid, columns, primary_key, parent_schema, parent, *rest = row
        key = ForeignKey(name, oid, columns, primary_key, (parent_schema, parent), *rest)
        candidates.append(Dependent((schema, table), is_logged, key))
    return follow_foreign_keys(await _find_oid(connection, subject), candidates)


async def list_other_heaps(connection: Connection, own: Sequence[Heap], files: Collection[str]) -> list[Heap]:
    """Return the tables besides ``own`` that have one of ``files``, with the names under which to rescue them."""
    parameters = {"first": own[0].oid, "own": [heap.oid for heap in own], "files": list(files)}
    return [Heap(*row) for row in await (await connection.execute(_REMOVED_HEAPS_QUERY, parameters)).fetchall()]


async def list_dependent_objects(connection: Connection, subject: RescueSubject) -> tuple[str, ...]:
    """Describe the objects because of which a DROP of the subject needs CASCADE."""
    cursor = await connection.execute(_DEPENDENT_OBJECTS_QUERY, (await _find_oid(connection, subject),))
    return tuple(description for (description,) in await cursor.fetchall())


async def _find_oid(connection: Connection, subject: RescueSubject) -> int:
    (row,) = await (await connection.execute(_TABLE_QUERY, (subject.schema, subject.name))).fetchall()
    return int(row[0])


async def find_files(connection: Connection, heaps: Sequence[Heap]) -> list[str | None]:
    """Return the current file of each relation, or None if it has been dropped."""
    query = "SELECT pg_relation_filepath(oid) FROM unnest(%s::oid[]) WITH ORDINALITY AS h (oid, n) ORDER BY n"
    return [file for (file,) in await (await connection.execute(query, ([h.oid for h in heaps],))).fetchall()]


async def list_bulk_files(connection: Connection) -> set[int]:
    """Return the filenodes of users' tables and B-trees, whose pages replay never reads before it has replaced them."""
    return {filenode for (filenode,) in await (await connection.execute(_BULK_FILES_QUERY)).fetchall()}


async def prepare_export(
    connection: Connection, heaps: Sequence[Heap], columns: Sequence[SourceColumn], encoding: str, role: str
) -> tuple[str, int]:
    """Let ``role`` read the tables of a promoted, disposable server. Return its script, and their size in bytes."""
    oids = [heap.oid for heap in heaps]
    cursor = await connection.execute("SELECT gid FROM pg_prepared_xacts WHERE database = current_database()")
    for (gid,) in await cursor.fetchall():  # the DROP may be one of them
        await connection.execute(f"ROLLBACK PREPARED {quote_literal(gid)}".encode())
    # COPY refuses generated columns unless it is given a query, which is planned.
    queried = [oid for (oid,) in await (await connection.execute(_GENERATING_QUERY, (oids,))).fetchall()]
    fetch = bind_fetch(connection)
    for (removal,) in await (await connection.execute(_PLANNER_OBJECTS_QUERY, {"oids": queried})).fetchall():
        await run_without_event_triggers(fetch, removal)
    names = ", ".join(quote_identifier(column.name) for column in columns)
    script = ""
    for heap in heaps:
        table = quote_identifier(heap.schema, heap.name)
        usage = f"GRANT USAGE ON SCHEMA {quote_identifier(heap.schema)} TO {role}"
        await run_without_event_triggers(fetch, usage, f"GRANT SELECT ON {table} TO {role}")
        if heap.oid in queried:
            script += f"COPY (SELECT {names} FROM ONLY {table}) {build_copy_clause((), 'TO STDOUT', encoding)};\n"
        else:
            script += f"COPY {table} {build_copy_clause(columns, 'TO STDOUT', encoding)};\n"
    cursor = await connection.execute("SELECT pg_table_size(oid) FROM unnest(%s::oid[]) AS oid", (oids,))
    return script, sum(size for (size,) in await cursor.fetchall())


def build_copy_clause(columns: Sequence[SourceColumn], direction: str, encoding: str) -> str:
    """Return the part of a COPY statement after the table. The data stays in the database's encoding."""
    names = ", ".join(quote_identifier(column.name) for column in columns)
    return f"{f'({names}) ' if names else ''}{direction} (ENCODING {quote_literal(encoding)})"
