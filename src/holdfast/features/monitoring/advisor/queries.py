"""Catalog queries for the index advisor."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import aclosing
from functools import partial
from typing import Any, Final

from psycopg.conninfo import make_conninfo

from holdfast.features.monitoring.advisor.proposal import find_seq_scans, propose_index, verify_proposal
from holdfast.features.monitoring.advisor.types import ColumnStats, IndexProposal, TableIndex, TableStats
from holdfast.postgres.admin import new_admin_session
from holdfast.postgres.explain import PlanUnavailableError, make_plan
from holdfast.postgres.instance import Instance

MAX_TABLES: Final = 20
"""Tables examined per plan. A query on a partitioned table may scan hundreds."""

_TABLE_QUERY = """
SELECT c.oid::bigint, greatest(c.reltuples, 0)::float8, pg_relation_size(c.oid)::bigint,
       c.relkind IN ('r', 'm') AND c.relpersistence <> 't' AND NOT c.relispartition
  FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
 WHERE n.nspname = %s AND c.relname = %s AND n.nspname NOT IN ('pg_catalog', 'information_schema')
"""
_COLUMNS_QUERY = """
SELECT a.attname, format_type(a.atttypid, NULL),
       t.typtype = 'e' OR EXISTS (
           SELECT FROM pg_opclass o JOIN pg_am m ON m.oid = o.opcmethod
            WHERE m.amname = 'btree' AND o.opcdefault
              AND o.opcintype = CASE WHEN base = 'varchar'::regtype THEN 'text'::regtype ELSE base END),
       CASE WHEN s.n_distinct < 0 THEN -s.n_distinct * greatest(c.reltuples, 0) ELSE s.n_distinct END::float8,
       coalesce(s.null_frac, 0)::float8, coalesce(s.avg_width, 0)
  FROM pg_attribute a JOIN pg_class c ON c.oid = a.attrelid JOIN pg_type t ON t.oid = a.atttypid
  JOIN pg_namespace n ON n.oid = c.relnamespace
 CROSS JOIN LATERAL (SELECT CASE t.typtype WHEN 'd' THEN t.typbasetype ELSE t.oid END) b (base)
  LEFT JOIN pg_stats s ON s.schemaname = n.nspname
                      AND s.tablename = c.relname AND s.attname = a.attname AND NOT s.inherited
 WHERE a.attrelid = %s::oid AND a.attnum > 0 AND NOT a.attisdropped
"""
_INDEXES_QUERY = """
SELECT i.relname, m.amname = 'btree' AND x.indpred IS NULL, x.indisvalid AND x.indisready,
       ARRAY(SELECT coalesce(a.attname, '') FROM unnest(x.indkey) WITH ORDINALITY AS k (attnum, place)
               LEFT JOIN pg_attribute a ON a.attrelid = x.indrelid AND a.attnum = k.attnum AND k.attnum <> 0
              WHERE k.place <= x.indnkeyatts ORDER BY k.place)::text[]
  FROM pg_index x JOIN pg_class i ON i.oid = x.indexrelid JOIN pg_am m ON m.oid = i.relam
 WHERE x.indrelid = %s::oid ORDER BY i.relname
"""

_CATALOG_SETTINGS: Final = {
    "statement_timeout": "1s",
    "lock_timeout": "100ms",
    "default_transaction_read_only": "on",
    "client_encoding": "UTF8",
}

Fetch = Callable[[str, Sequence[Any]], Awaitable[list[tuple[Any, ...]]]]
"""Function that runs a query and returns its rows. Raises `PostgresError`."""


async def read_table(fetch: Fetch, schema: str, name: str) -> TableStats | None:
    """Return a table's statistics and indexes, or None if it does not exist."""
    table_rows = await fetch(_TABLE_QUERY, (schema, name))
    if not table_rows:
        return None
    ((oid, rows, size_bytes, is_indexable),) = table_rows
    columns = await fetch(_COLUMNS_QUERY, (oid,))
    indexes = await fetch(_INDEXES_QUERY, (oid,))
    return TableStats(
        schema,
        name,
        rows,
        size_bytes,
        is_indexable,
        tuple(ColumnStats(*column) for column in columns),
        tuple(TableIndex(index, tuple(key), is_valid, is_plain) for index, is_plain, is_valid, key in indexes),
    )


async def suggest_index(
    instance: Instance, database: str, user: str, text: str, settings: Mapping[str, str] | None = None
) -> IndexProposal | None:
    """Return an index that would make the statement much cheaper, or None. The statement is never executed.

    ``settings`` override the limits of the sessions. Raises `PlanUnavailableError` or `PostgresError`.
    """
    dsn = make_conninfo(instance.build_superuser_conninfo(), dbname=database)
    limits = {**_CATALOG_SETTINGS, **(settings or {})}
    async with aclosing(new_admin_session(instance, database, settings=limits)) as session:
        return await find_index(dsn, session.fetch, database, user, text, settings=settings)


async def find_index(
    dsn: str,
    fetch: Fetch,
    database: str,
    user: str,
    text: str,
    *,
    is_complete: bool = False,
    settings: Mapping[str, str] | None = None,
) -> IndexProposal | None:
    """Implement `suggest_index`. ``dsn`` and ``fetch`` are the superuser's, for ``database``."""
    plan_of = partial(make_plan, dsn, user, text, is_complete=is_complete, settings=settings)
    plan = await plan_of()
    table_names = sorted({(scan.schema, scan.table) for scan in find_seq_scans(plan)})[:MAX_TABLES]
    tables = [table for name in table_names if (table := await read_table(fetch, *name)) is not None]
    proposal = propose_index(database, plan, tables)
    if proposal is None:
        return None
    try:
        return verify_proposal(proposal, await plan_of(proposal.build_statement(concurrently=False)))
    except PlanUnavailableError:
        return proposal
