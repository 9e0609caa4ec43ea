"""Queries that read the definitions of database objects by name, through the catalog's indexes.

A *name* stands for all routines, relations and types that have it, in any schema. A relation includes its rules,
triggers, policies, defaults, constraints and indexes. Casts, operators and event triggers share the empty name.
Temporary objects are left out: any role can create any number of them, under the names that other roles use.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from holdfast.core.sql.builtin_functions import SESSION_TRAITS, Trait, list_functions
from holdfast.core.sql.catalog_walk import SOURCE_BYTES_MAX, UNNAMED_PARTS, build_part_text, build_walk
from holdfast.proxy.protocol.commit_tracking import TOKEN_SUPPORT_SQL
from holdfast.proxy.protocol.inspection import build_statement, build_transaction
from holdfast.proxy.protocol.server_dependence import DEPENDENCE_SQL, FUNCTIONS_RATED_BY_TEXT
from holdfast.proxy.protocol.stateful_objects import LOCKED_MARK, TOO_LARGE_MARK

LAST_BUILTIN_OID: Final = 16383
"""Objects created after initdb have higher OIDs (FirstNormalObjectId)."""
OID_MAX: Final = 2**32 - 1

_OWNER_BYTES_MAX: Final = 32 * 1024**2
"""Limit on the source texts of one owner's functions in one read."""
_READ_BYTES_MAX: Final = 64 * 1024**2
_TOO_LARGE: Final = f"'{TOO_LARGE_MARK.decode()}'"

CATALOG_SETTINGS: Final = b"".join(
    build_statement(f"SET LOCAL {assignment}")
    for assignment in (
        # The first read grows with the schema. If it timed out, every later transaction would repeat it.
        "statement_timeout = '5min'",
        "lock_timeout = '1s'",
        "search_path = pg_catalog, pg_temp",
        "client_encoding = SQL_ASCII",  # no conversion
        "jit = off",
        "max_parallel_workers_per_gather = 0",
        "enable_seqscan = off",
        "enable_indexscan = on",
    )
)
_SHOW_MESSAGE_LEVEL: Final = b"".join(
    map(build_statement, ("SET LOCAL client_min_messages TO DEFAULT", "SHOW client_min_messages"))
)


def _is_permanent(namespace: str) -> str:
    return f"NOT pg_is_other_temp_schema({namespace}) AND {namespace} <> pg_my_temp_schema()"


_UNNAMED_VERSIONS: Final = " ".join(
    f"UNION ALL SELECT '', oid, xmin::text FROM {catalog.name} WHERE oid >= 16384" for catalog in UNNAMED_PARTS
)
# Each part of a relation depends on it, and replacing a part rewrites these rows of pg_depend. A table without parts
# gets no checksum, so that its definition need not be read. `postgres.catalog_version` must cover the same rows.
_VERSIONS_SQL: Final = f"""
WITH objects (oid, name) AS NOT MATERIALIZED (
  SELECT oid, CASE WHEN {_is_permanent("pronamespace")} THEN proname END FROM pg_proc
  UNION ALL SELECT oid, CASE WHEN relkind NOT IN (%(ignored_kinds)s) AND relpersistence <> 't' THEN relname END
    FROM pg_class
  UNION ALL SELECT oid, CASE WHEN typtype IN ('d', 'r', 'm') AND {_is_permanent("typnamespace")} THEN typname END
    FROM pg_type
), created AS (SELECT * FROM objects WHERE oid > $2::oid
), swept AS (%(sweep)s
), asked AS (SELECT $1::name[] || ARRAY(SELECT name FROM created UNION ALL SELECT name FROM swept%(changed)s))
SELECT name::text, count(*)::text, sum(oid::int8)::text, sum(hashtext(version))::text FROM (
  SELECT proname, oid, concat(xmin, ctid) FROM pg_proc WHERE proname = ANY ((TABLE asked)::name[])
    AND {_is_permanent("pronamespace")}
  UNION ALL SELECT relname, oid, nullif(concat(relpersistence = 'u' OR relkind IN ('f', 'S'),
      (SELECT sum(hashtext(concat(d.xmin, d.ctid))) FROM pg_depend d
        WHERE refclassid = c.tableoid AND refobjid = c.oid AND (deptype <> 'i' OR classid = 'pg_rewrite'::regclass)),
      (SELECT sum(refobjid::int8) FROM pg_depend
        WHERE classid = c.tableoid AND objid = c.oid AND refclassid <> 'pg_namespace'::regclass)), 'f')
    FROM pg_class c WHERE relname = ANY ((TABLE asked)::name[]) AND relkind NOT IN (%(ignored_kinds)s)
      AND relpersistence <> 't'
  UNION ALL SELECT typname, oid, concat(xmin, ARRAY(SELECT oid FROM pg_constraint WHERE contypid = t.oid))
    FROM pg_type t WHERE typname = ANY ((TABLE asked)::name[]) AND typtype IN ('d', 'r', 'm')
      AND {_is_permanent("typnamespace")}
  {_UNNAMED_VERSIONS}%(builtin_version)s
) AS versions (name, oid, version) WHERE oid::int8 >= 16384 GROUP BY name
UNION ALL SELECT '', ({TOKEN_SUPPORT_SQL})::text, (SELECT max(oid) FROM created)::text,
  (SELECT max(oid) FROM swept HAVING count(*) = $4::int)::text"""
_SWEEP_SQL: Final = "SELECT * FROM objects WHERE oid > $3::oid ORDER BY oid LIMIT $4::int"
_NO_SWEEP_SQL: Final = "SELECT $3::oid AS oid, NULL::name AS name WHERE false"
_CHANGED_SQL: Final = """
  UNION ALL SELECT name FROM objects WHERE oid = ANY (ARRAY(SELECT oid FROM (
    SELECT oid, xmin FROM pg_proc WHERE oid >= 16384
    UNION ALL SELECT oid, xmin FROM pg_class WHERE oid >= 16384
    UNION ALL SELECT ev_class, xmin FROM pg_rewrite WHERE oid >= 16384
    UNION ALL SELECT polrelid, xmin FROM pg_policy WHERE oid >= 16384
    UNION ALL SELECT inhparent, xmin FROM pg_inherits WHERE inhrelid >= 16384
    UNION ALL SELECT contypid, xmin FROM pg_constraint WHERE contypid >= 16384
  ) AS parts WHERE age(xmin) BETWEEN 0 AND age($5::xid)))"""
_SHOW_HORIZON: Final = build_statement("SELECT pg_snapshot_xmin(pg_current_snapshot())::xid::text")

_KEYS: Final = """
  SELECT name || CASE WHEN owner_class = 'pg_proc'::regclass THEN '('
      WHEN owner_class = 'pg_type'::regclass OR role IN ('read', 'refresh') THEN '' ELSE '=' END
    WHERE name <> ''%(rule_condition)s
  UNION ALL SELECT ' ' || oprname FROM pg_operator
    WHERE catalog = 'pg_operator'::regclass AND oid = owner AND oprnamespace NOT IN (TABLE temporary)
  UNION ALL SELECT coalesce(typname::text, '')
    FROM pg_cast k LEFT JOIN pg_type t ON t.oid IN (castsource, casttarget) AND t.oid::int8 >= 16384
    WHERE catalog = 'pg_cast'::regclass AND k.oid = owner
      AND NOT EXISTS (SELECT FROM pg_type WHERE oid IN (castsource, casttarget) AND typnamespace IN (TABLE temporary))
  UNION ALL SELECT unnest('{create,alter,drop,grant,revoke,refresh}'::text[]) FROM pg_event_trigger
    WHERE catalog = 'pg_event_trigger'::regclass AND oid = owner AND evtname <> 'holdfast_subscriptions'"""
"""The keys (see `stateful_objects`) by which a statement reaches a row of ``parts``."""
_CALLS: Final = "(SELECT string_agg(call, ';') FROM builtin b WHERE b.oid = ANY (used_routines))"

# Only the expressions that call one of the built-in functions are deparsed, because that locks their relations.
# C functions have no source: those named like set_limit count as setters. octet_length reads no TOAST data. Where a
# total is limited, the smallest texts are read.
_DEFINITIONS_SQL: Final = f"""
WITH builtin AS (
  SELECT oid, prosrc, proname || '(' AS call FROM pg_proc WHERE oid::int8 < 16384
    AND proname = ANY ('{{{", ".join(list_functions(SESSION_TRAITS | Trait.LOCKS))}%(functions)s}}')
), locked AS MATERIALIZED (
  SELECT classid, objid FROM pg_depend WHERE refclassid = 'pg_class'::regclass AND refobjid = ANY (ARRAY(
    SELECT relation FROM pg_lock_status() WHERE mode = 'AccessExclusiveLock'
      AND database = (SELECT oid FROM pg_database WHERE datname = current_database())))
), temporary AS MATERIALIZED (SELECT oid FROM pg_namespace WHERE nspname ~ '^pg_temp_'
), routines AS (
  SELECT tableoid, *, octet_length(prosrc) <= {SOURCE_BYTES_MAX} AND sum(octet_length(prosrc))
      OVER (PARTITION BY proowner ORDER BY octet_length(prosrc), oid) <= {_OWNER_BYTES_MAX} AS fits
    FROM pg_proc WHERE proname = ANY ($1::name[]) AND oid::int8 >= 16384 AND pronamespace NOT IN (TABLE temporary)
), relations AS (
  SELECT tableoid, oid, relname, relkind, relpersistence FROM pg_class
  WHERE relname = ANY ($1::name[]) AND oid::int8 >= 16384 AND relkind NOT IN (%(ignored_kinds)s)
    AND relpersistence <> 't'
), types AS (
  SELECT tableoid, oid, typname FROM pg_type WHERE typname = ANY ($1::name[]) AND oid::int8 >= 16384
    AND typtype IN ('d', 'r', 'm') AND typnamespace NOT IN (TABLE temporary)
), {build_walk("'' = ANY ($1::name[])")}, keyed AS (
  SELECT key, parts.* FROM parts, LATERAL ({_KEYS}) AS keys (key)
), objects (name, key, body) AS (
  SELECT proname::text, proname || '(', CASE (SELECT lanname FROM pg_language l WHERE l.oid = prolang)
      WHEN 'internal' THEN (SELECT min(call) FROM builtin b WHERE b.prosrc = p.prosrc)
      WHEN 'c' THEN CASE WHEN provolatile = 'v' AND proname ~ '(^|_)(re)?set(_|$)' AND proname !~ '^pg_stat_'
        THEN 'reset' END ELSE CASE WHEN fits THEN prosrc ELSE {_TOO_LARGE} END END
    FROM routines p
  UNION ALL SELECT relname, relname, 'unlogged' FROM relations WHERE relpersistence = 'u' AND relkind = 'r'
  UNION ALL SELECT relname, relname || '=', 'holdfast_remote' FROM relations WHERE relkind = 'f'
  UNION ALL SELECT relname, relname || '=', 'holdfast_token_sensitive' FROM relations r
    WHERE relpersistence = 'u' AND relkind = 'r'
      OR EXISTS (SELECT FROM pg_trigger WHERE tgrelid = r.oid AND tgdeferrable AND NOT tgisinternal)
      OR EXISTS (SELECT FROM pg_rewrite WHERE ev_class = r.oid AND ev_type <> '1')
  UNION ALL SELECT name, name || '=', 'update pg_settings' FROM parts
    WHERE catalog = 'pg_rewrite'::regclass AND 'pg_settings'::regclass::oid = ANY (used_relations)
  UNION ALL SELECT name, key, CASE WHEN is_too_large THEN {_TOO_LARGE}
      WHEN (class, oid) IN (TABLE locked) THEN '{LOCKED_MARK.decode()}' ELSE {build_part_text(_CALLS)} END
    FROM keyed parts WHERE is_too_large OR used_routines && ARRAY(SELECT oid FROM builtin)
), uses AS (
  SELECT name, key, class, used_class, CASE used_class
      WHEN 'pg_proc'::regclass THEN (SELECT proname || '(' FROM pg_proc WHERE oid = used)
      WHEN 'pg_operator'::regclass THEN (SELECT ' ' || oprname FROM pg_operator WHERE oid = used)
      WHEN 'pg_class'::regclass THEN (
        SELECT relname::text FROM pg_class WHERE oid = used AND relkind NOT IN (%(ignored_kinds)s))
      WHEN 'pg_type'::regclass THEN (
        SELECT coalesce((SELECT typname FROM pg_type WHERE oid = t.typelem AND typarray = t.oid), typname)::text
        FROM pg_type t WHERE oid = used) END AS used
  FROM dependencies parts, LATERAL ({_KEYS}) AS keys (key)
  WHERE deptype = 'n' AND class <> 'pg_cast'::regclass OR used_class = 'pg_proc'::regclass
    OR class = 'pg_type'::regclass AND used_class = class
)
SELECT name, key, '', CASE WHEN octet_length(body) > {SOURCE_BYTES_MAX} OR sum(octet_length(body))
    OVER (ORDER BY octet_length(body) ROWS UNBOUNDED PRECEDING) > {_READ_BYTES_MAX} THEN {_TOO_LARGE} ELSE body END
  FROM objects WHERE body <> ''
UNION ALL SELECT proname, 'holdfast_call_' || oid || '(', proname || '(', '' FROM routines
UNION ALL SELECT proname, proname || '(', '', 'holdfast_remote' FROM routines
  WHERE proname ~ '^dblink(_exec|_open|_send_query)?$'
UNION ALL SELECT DISTINCT name, key, used, '' FROM uses WHERE used <> ''
UNION ALL SELECT DISTINCT name, CASE WHEN key ~ '[(=]$' THEN key ELSE key || '=' END, used || '=', '' FROM uses
  WHERE used <> '' AND used_class = 'pg_class'::regclass AND class IN ('pg_rewrite'::regclass, 'pg_proc'::regclass)
UNION ALL SELECT name, name || '=', (SELECT relname || '=' FROM pg_class WHERE oid = used_relations[1]), ''
  FROM parts WHERE role IN ('child', 'cascade')%(dependence)s"""

_ROUTING_PARTS: Final = {
    "ignored_kinds": "'i', 'I', 't'",
    "builtin_version": " UNION ALL SELECT '', 16384, 'built-in'",
    "functions": f", {FUNCTIONS_RATED_BY_TEXT}",
    "rule_condition": " AND role <> 'refresh'",
    "dependence": DEPENDENCE_SQL,
}
"""The variable parts of both queries, for a standby that receives routed reads."""
_DEFAULT_PARTS: Final = dict.fromkeys(_ROUTING_PARTS, "") | {"ignored_kinds": "'i', 'I', 't', 'S'"}


def build_versions_query(
    names: Iterable[bytes],
    newest_oid: int,
    swept_oid: int,
    sweep_size: int,
    *,
    is_for_routing: bool = False,
    horizon: bytes = b"",
) -> bytes:
    """Return the messages that read the versions of ``names``, and of further names that are selected by OID.

    These are all objects after ``newest_oid``, and ``sweep_size`` objects after ``swept_oid``. A ``horizon`` adds
    those that this transaction ID or a later one has changed. The rows are:

    - With ``is_for_routing``, before all others, the ``horizon`` for a later query.
    - First the default of ``client_min_messages``, which a configuration reload changes without notice.
    - For each name that exists: the name, its number of objects, a checksum of their OIDs, and a checksum of their
      definitions, which is empty if there is nothing to read.
    - Last an empty value, `TOKEN_SUPPORT_SQL`, the newest OID if it is higher, and the last OID of the sweep
      unless it is complete.
    """
    parts = _ROUTING_PARTS if is_for_routing else _DEFAULT_PARTS
    selection = {"sweep": _SWEEP_SQL if sweep_size else _NO_SWEEP_SQL, "changed": _CHANGED_SQL if horizon else ""}
    sql = _VERSIONS_SQL % (parts | selection)
    numbers = [b"%d" % number for number in (newest_oid, swept_oid, sweep_size)]
    if horizon:
        numbers.append(horizon)
    statement = build_statement(sql, _build_array(names), *numbers)
    return build_transaction(CATALOG_SETTINGS, _SHOW_HORIZON if is_for_routing else b"", _SHOW_MESSAGE_LEVEL, statement)


def build_definitions_query(names: Iterable[bytes], *, is_for_routing: bool = False) -> bytes:
    """Return the messages that read the definitions of ``names``. Each row has the arguments of a `Definition`."""
    sql = _DEFINITIONS_SQL % (_ROUTING_PARTS if is_for_routing else _DEFAULT_PARTS)
    return build_transaction(CATALOG_SETTINGS, build_statement(sql, _build_array(names)))


def _build_array(names: Iterable[bytes]) -> bytes:
    escaped = (name.replace(b"\\", b"\\\\").replace(b'"', b'\\"') for name in names)
    return b'{"%b"}' % b'","'.join(escaped)
