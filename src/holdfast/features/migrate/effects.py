"""The observed effects of statements on a copy of the schema."""

import re
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from typing import Any, Final

import psycopg
from postgast import pg_query_pb2 as ast

from holdfast.core.model.quoting import quote_identifier
from holdfast.features.migrate.forms import Catalog, Check, Column, Constraint, Effect, Index, Table
from holdfast.features.migrate.insertions import read_insertion
from holdfast.features.migrate.session import MigrationSession
from holdfast.features.migrate.statements import QUERY_KINDS, Statement, find_nodes

_WRITTEN_TABLE: Final = re.compile(r'\b(?:update|delete\s+from|merge\s+into)\s+(?:only\s+)?(?:\S+\.)?(\w+|"[^"]+")')
_RELATIONS: Final = """
SELECT c.oid, coalesce(indrelid, c.oid), relfilenode, pg_stat_get_xact_numscans(c.oid), nspname, relname,
       CASE WHEN indisunique THEN indnkeyatts END
FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace LEFT JOIN pg_index ON indexrelid = c.oid
WHERE coalesce(indrelid, c.oid) = ANY (%s::oid[])
"""
_LOCKS: Final = """
SELECT relation, upper(trim(regexp_replace(left(mode, -4), '([A-Z])', ' \\1', 'g')))
FROM pg_locks LEFT JOIN pg_class c ON c.oid = relation
WHERE pid = pg_backend_pid() AND locktype = 'relation' AND (mode = 'AccessExclusiveLock'
      OR relkind <> 'm' AND mode IN ('ShareLock', 'ShareRowExclusiveLock', 'ExclusiveLock')) ORDER BY 1, 2
"""
_TABLES: Final = """
SELECT c.oid, nspname, relname, relkind FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
WHERE nspname !~ '^(pg_|information_schema$)'
"""
_COLUMNS: Final = """
SELECT attname, attnum, atttypid::regtype::text, attnotnull, atttypmod, format_type(atttypid, atttypmod),
       CASE attcollation WHEN 0 THEN NULL WHEN 'pg_catalog."default"'::regcollation THEN 0 ELSE attcollation END,
       attgenerated <> '', attidentity <> '' OR y.typdefault IS NOT NULL,
       y.typtype <> 'd' AND e.typtype NOT IN ('c', 'd') AND (atttypmod < 0 OR e.typcategory NOT IN ('S', 'V', 'U'))
FROM pg_attribute JOIN pg_type y ON y.oid = atttypid JOIN pg_type e ON e.oid = coalesce(nullif(y.typelem, 0), y.oid)
WHERE attrelid = %s AND attnum > 0 AND NOT attisdropped ORDER BY attnum
"""
_CHECKS: Final = """
SELECT name, key || ARRAY(SELECT m[1]::int2 FROM regexp_matches(tree, ':varattno ([0-9]+)', 'g') AS m), is_unique FROM (
    SELECT indrelid, relname::text, array_remove(indkey::int2[], 0::int2), concat(indexprs, indpred),
           indisunique OR indisexclusion FROM pg_index JOIN pg_class ON oid = indexrelid
    UNION ALL SELECT conrelid, conname, conkey, '', false FROM pg_constraint WHERE contype = 'c'
    UNION ALL SELECT attrelid, '', ARRAY[attnum], '', false FROM pg_attribute WHERE attnotnull AND attnum > 0
    UNION ALL SELECT adrelid, attname, ARRAY[adnum], adbin::text, false
              FROM pg_attrdef JOIN pg_attribute ON (attrelid, attnum) = (adrelid, adnum) WHERE attgenerated <> ''
) AS checks (relation, name, key, tree, is_unique) WHERE relation = %s
"""
_FOREIGN_KEYS: Final = """
SELECT oid, conname, contype, conrelid, conkey, confrelid, confkey, confmatchtype, convalidated
FROM pg_constraint WHERE contype = 'f'
"""
_ENUM_SCHEMA: Final = """
SELECT max(nspname::text) FROM pg_type y JOIN pg_namespace n ON n.oid = typnamespace
WHERE y.oid = %s AND typtype = 'e'
"""
_CONSTRAINTS: Final = """
WITH casts (oid, sql) AS NOT MATERIALIZED (  -- an integer column may have another width before the transaction
    SELECT oid, concat('::', typnamespace::regnamespace, '.', quote_ident(typname)) FROM pg_type
    WHERE oid <> ALL ('{int2,int4,int8}'::regtype[]))
SELECT oid, conname, contype, conrelid, coalesce(conkey, '{}'), confrelid, coalesce(confkey, '{}'), confmatchtype,
       convalidated, pg_get_constraintdef(oid),
       ARRAY(SELECT attname::text FROM unnest(conkey) WITH ORDINALITY k (n, i)
             JOIN pg_attribute ON (attrelid, attnum) = (conrelid, n) ORDER BY i),
       ARRAY(SELECT attname::text FROM unnest(confkey) WITH ORDINALITY k (n, i)
             JOIN pg_attribute ON (attrelid, attnum) = (confrelid, n) ORDER BY i),
       ARRAY(SELECT ARRAY[concat(l.sql, ' OPERATOR(', oprnamespace::regnamespace, '.', oprname, ')'),
                          concat(r.sql, ' COLLATE ' || collnamespace::regnamespace || '.' || quote_ident(collname))]
             FROM unnest(confkey, conpfeqop) WITH ORDINALITY k (n, equality, i) JOIN pg_operator o ON o.oid = equality
                  JOIN pg_attribute ON (attrelid, attnum) = (confrelid, n)
                  LEFT JOIN pg_collation c ON c.oid = attcollation
                  LEFT JOIN casts l ON l.oid = oprleft LEFT JOIN casts r ON r.oid = oprright ORDER BY i),
       concat(confupdtype, confdeltype) ~ '[cnd]'
FROM pg_constraint WHERE %s::oid IN (conrelid, confrelid) AND conparentid = 0 ORDER BY oid
"""
_INDEXES: Final = """
SELECT oid, relname, indrelid FROM pg_index JOIN pg_class ON oid = indexrelid
WHERE relkind = 'i' AND (indrelid = %s OR indrelid IN (SELECT relid FROM pg_partition_tree(%s::oid))) ORDER BY oid
"""


async def read_tables(session: MigrationSession) -> dict[int, Table]:
    """Return the relations outside the system's schemas by OID."""
    return {oid: Table(*rest) for oid, *rest in await session.read_catalog(_TABLES)}


async def read_foreign_keys(session: MigrationSession) -> list[Constraint]:
    """Return all foreign keys, without their optional fields."""
    return [Constraint(*row) for row in await session.read_catalog(_FOREIGN_KEYS)]


async def observe(
    session: MigrationSession, statement: Statement, large: Collection[int], run: Callable[[], Awaitable[object]]
) -> Effect:
    """Call ``run``, which executes ``statement``, and return its effect on the ``large`` tables."""
    if not large:
        await run()
        return Effect(statement)
    target = await _find_target(session, statement)
    watched = [[*large, target]]
    is_query = statement.kind in QUERY_KINDS
    catalog = await _read_catalog(session, target)
    before = {row[0]: row for row in await session.read_catalog(_RELATIONS, watched)}
    scanned = await _explain(session, statement, before) if is_query else set()
    if statement.kind == "DoStmt":  # without rows, its loops and joins end early
        written = {name.strip('"') for name in _WRITTEN_TABLE.findall(statement.text.lower())}
        scanned = {table for _, table, _, _, _, name, _ in before.values() if name.lower() in written}
    await run()
    rewritten = set()
    for oid, table, filenode, scans, *_ in await session.read_catalog(_RELATIONS, watched):
        if oid not in before or statement.kind == "TruncateStmt":
            continue
        if filenode != before[oid][2]:
            rewritten.add(oid)
            scanned.add(table)
        elif scans > before[oid][3] and (oid == table or not is_query):
            scanned.add(table)
    after = await _read_catalog(session, target)
    locks = await read_locks(session)
    schema = None
    if statement.kind == "CreateEnumStmt":
        type_name = quote_identifier(*(part.string.sval for part in statement.node.type_name))
        (type_oid,) = await session.fetch("SELECT pg_catalog.to_regtype(%s)::pg_catalog.oid", [type_name])
        ((schema,),) = await session.read_catalog(_ENUM_SCHEMA, type_oid)
    scanned.intersection_update(large)
    insertion = None if scanned else await read_insertion(session, statement)
    return Effect(
        statement, frozenset(scanned), frozenset(rewritten), locks, target, catalog, after, schema or "", insertion
    )


async def read_locks(session: MigrationSession) -> tuple[tuple[int, str], ...]:
    """Return the OID and the mode of each of the session's locks that blocks clients."""
    return tuple(await session.read_catalog(_LOCKS))


async def find_filled_table(session: MigrationSession, statement: Statement) -> int:
    """Return the OID of the table into which the statement has inserted rows, or else 0."""
    relations = [node.relation for node in find_nodes(statement.node, "InsertStmt")]
    relations += [node.rel for node in find_nodes(statement.node, "IntoClause") if not node.skip_data]
    return await session.find_relation(relations[0].schemaname, relations[0].relname) if relations else 0


async def _find_target(session: MigrationSession, statement: Statement) -> int:
    """Return the OID of the table whose definition, index or existing rows the statement changes, or else 0."""
    node = statement.node
    is_rename = statement.kind == "RenameStmt" and node.HasField("relation")
    if is_rename or statement.kind in ("AlterTableStmt", "IndexStmt", "UpdateStmt", "DeleteStmt"):
        names = [node.relation.schemaname, node.relation.relname]
    elif statement.kind == "DropStmt" and node.remove_type == ast.OBJECT_INDEX and len(node.objects) == 1:
        names = [item.string.sval for item in node.objects[0].list.items]
    else:
        return 0
    oid = await session.find_relation(*names)
    if oid and statement.kind in ("DropStmt", "RenameStmt"):
        for (table,) in await session.read_catalog("SELECT indrelid FROM pg_index WHERE indexrelid = %s", [oid]):
            return int(table)
    return oid


async def _read_catalog(session: MigrationSession, table: int) -> Catalog:
    query = "SELECT relname, relhassubclass FROM pg_class WHERE oid = %s"
    relations = await session.read_catalog(query, [table]) if table else []
    if not relations:
        return Catalog()
    checks = await session.read_catalog(_CHECKS, [table])
    return Catalog(
        {name: Column(*rest) for name, *rest in await session.read_catalog(_COLUMNS, [table])},
        tuple(Constraint(*row) for row in await session.read_catalog(_CONSTRAINTS, [table])),
        tuple(Index(*row) for row in await session.read_catalog(_INDEXES, [table, table])),
        frozenset(Check(name, frozenset(columns), is_unique) for name, columns, is_unique in checks),
        *relations[0],
    )


async def _explain(session: MigrationSession, statement: Statement, relations: Mapping[int, Any]) -> set[int]:
    """Return the tables that a query reads other than by a unique key. On empty tables, it skips most of its scans."""
    try:
        async with session.connection.transaction():
            ((plans,),) = await session.fetch(f"EXPLAIN (FORMAT JSON, VERBOSE) {statement.text}")
    except psycopg.Error:  # the statement itself reports it
        return set()
    by_name = {(schema, name): (table, key_count) for _, table, _, _, schema, name, key_count in relations.values()}
    scanned = set()
    for node in _walk([plan["Plan"] for plan in plans if isinstance(plan, dict)]):
        table, _ = by_name.get((node.get("Schema"), node.get("Relation Name")), (0, None))
        lookup = node["Plans"][-1] if node["Node Type"] == "Bitmap Heap Scan" else node
        _, key_count = by_name.get((node.get("Schema"), lookup.get("Index Name")), (0, None))
        is_by_key = lookup.get("Index Cond", "").count(" = ") == key_count
        if node["Node Type"] != "ModifyTable" and not is_by_key:
            scanned.add(table)
    return scanned


def _walk(nodes: list[dict[str, Any]]) -> Iterator[dict[str, Any]]:
    for node in nodes:
        yield node
        yield from _walk(node.get("Plans", []))
