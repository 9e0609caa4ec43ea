"""The conditions under which a table cannot be replaced by a shadow table."""

from collections.abc import Iterable, Sequence
from typing import Final

import postgast

from holdfast.api.client import ClusterClient
from holdfast.core.model.session_options import LOGIN_PATTERN
from holdfast.features.migrate.forms import Shadow, Table
from holdfast.features.migrate.rewrite.definitions import query_catalog
from holdfast.features.migrate.session import MigrationSession
from holdfast.features.migrate.statements import Node, get_kind
from holdfast.features.migrate.types import PREFIX, PREPARED_NAME, NoOnlineFormError

_SPACE_FACTOR: Final = 1.5
"""Allows for wider rows, the sort files of index builds, and the change log."""

TABLE_CONTEXT: Final = """
WITH t AS (SELECT * FROM pg_class WHERE oid = $table),
related AS (
    SELECT * FROM pg_class WHERE oid IN (
        SELECT oid FROM t UNION SELECT unnest(ARRAY[conrelid, confrelid]) FROM pg_constraint
        WHERE contype = 'f' AND (SELECT oid FROM t) IN (conrelid, confrelid))),
dependent AS (SELECT * FROM pg_depend WHERE refclassid = 'pg_class'::regclass AND refobjid = (SELECT oid FROM t)),
ruled AS (
    SELECT c.* FROM pg_class c WHERE c.oid <> (SELECT oid FROM t) AND c.oid IN (
        SELECT ev_class FROM dependent JOIN pg_rewrite r ON r.oid = objid AND classid = 'pg_rewrite'::regclass))
"""
"""Common table expressions: the table, those that share a foreign key with it, and views on it (``ruled``)."""

_PARTS: Final = """,
part (catalog, oid) AS (
    SELECT 'pg_class'::regclass, oid FROM t
    UNION ALL SELECT 'pg_class', indexrelid FROM t JOIN pg_index ON indrelid = t.oid
    UNION ALL SELECT 'pg_constraint', c.oid FROM t JOIN pg_constraint c ON conrelid = t.oid
    UNION ALL SELECT 'pg_attrdef', d.oid FROM t JOIN pg_attrdef d ON adrelid = t.oid
              JOIN pg_attribute ON (attrelid, attnum) = (adrelid, adnum) WHERE attgenerated <> '')
SELECT pg_describe_object(classid, objid, 0) || ' belongs to ' || pg_describe_object(refclassid, refobjid, 0)
FROM part JOIN pg_depend ON (classid, objid) = (catalog, oid) WHERE deptype IN ('e', 'x')
UNION SELECT pg_describe_object(classoid, objoid, objsubid) || ' has a security label'
FROM part JOIN pg_seclabel ON (classoid, objoid) = (catalog, oid)
UNION SELECT format('function %s may depend on the search path; use ALTER FUNCTION ... SET search_path',
                    p.oid::regprocedure)
FROM part JOIN pg_depend ON (classid, objid, refclassid) = (catalog, part.oid, 'pg_proc'::regclass)
     JOIN pg_proc p ON p.oid = refobjid JOIN pg_language l ON l.oid = prolang
WHERE lanname NOT IN ('c', 'internal') AND prosqlbody IS NULL AND coalesce(proconfig::text, '') !~ 'search_path='
UNION SELECT format('constraint %I is not immutable, so old rows may no longer satisfy it', conname)
FROM t JOIN pg_constraint ON conrelid = t.oid AND convalidated
WHERE conbin::text ~ 'SQLVALUEFUNCTION' OR EXISTS (
    SELECT FROM regexp_matches(conbin::text, ':funcid ([0-9]+)', 'g') AS m JOIN pg_proc p ON p.oid = m[1]::oid
    WHERE provolatile <> 'i')
"""
_PROPERTIES: Final = """
SELECT oid::regclass || ' is partitioned or a partition' FROM related WHERE relkind = 'p' OR relispartition
UNION SELECT 'it is not an ordinary table' FROM t WHERE relkind NOT IN ('r', 'p') OR reloftype <> 0
UNION SELECT 'it inherits from ' || inhparent::regclass FROM t JOIN pg_inherits ON inhrelid = oid AND NOT relispartition
UNION SELECT 'its row type has a comment or privileges' FROM t JOIN pg_type y ON y.oid = reltype
      WHERE typacl IS NOT NULL OR obj_description(y.oid, 'pg_type') IS NOT NULL
UNION SELECT 'index ' || indexrelid::regclass || ' is invalid' FROM t JOIN pg_index ON indrelid = oid AND NOT indisvalid
UNION SELECT format('subscription %I writes to it', subname)
      FROM t JOIN pg_subscription_rel ON srrelid = t.oid JOIN pg_subscription s ON s.oid = srsubid
UNION SELECT format('publication %I is FOR ALL TABLES and would publish the shadow table', pubname)
      FROM pg_publication WHERE puballtables
UNION SELECT format('role %s has granted a privilege on it and is not its owner', grantor::regrole)
      FROM t, LATERAL (SELECT relacl UNION ALL SELECT attacl FROM pg_attribute WHERE attrelid = t.oid) AS a (acl),
           aclexplode(nullif(acl, '{}')) WHERE grantor <> relowner
UNION SELECT format('row-level security on %s applies to role %I', oid::regclass, current_user)
      FROM related WHERE row_security_active(oid)
UNION SELECT inhrelid::regclass || ' inherits from it' FROM t JOIN pg_inherits ON inhparent = oid AND relkind = 'r'
UNION SELECT format('temporary view %s reads it', oid::regclass) FROM ruled WHERE relpersistence = 't'
UNION SELECT format('slot %I would decode the shadow table with %s', slot_name, plugin)
      FROM pg_replication_slots WHERE database = current_database() AND plugin <> 'pgoutput'
UNION SELECT format('a trigger of a constraint on %s is disabled', tgrelid::regclass)
      FROM related JOIN pg_trigger ON tgrelid = related.oid WHERE tgisinternal AND tgenabled <> 'O'
UNION SELECT format('column %I of %s may store its OID', attname, attrelid::regclass)
      FROM pg_attribute JOIN pg_class c ON c.oid = attrelid
      WHERE relkind = 'r' AND c.oid >= 16384 AND atttypid IN ('regclass'::regtype, 'regclass[]'::regtype)
"""
_TRIGGER_EVENTS: Final = {"DeleteStmt": 8, "UpdateStmt": 16}
"""The bits of ``pg_trigger.tgtype``."""
_OBSERVERS: Final = f"""
SELECT format('trigger %I would not fire for the changed rows', tgname) FROM t JOIN pg_trigger ON tgrelid = t.oid
WHERE NOT tgisinternal AND tgtype & $events <> 0 AND NOT starts_with(tgname, '{PREFIX}')
UNION SELECT format('rule %I would not apply to the changed rows', rulename) FROM t JOIN pg_rewrite ON ev_class = t.oid
UNION SELECT format('publication %I would not publish the changed rows', pubname)
      FROM t JOIN pg_namespace n ON n.oid = relnamespace
           JOIN pg_publication_tables ON (schemaname, tablename) = (nspname, relname)
"""
_PRIVILEGES: Final = """
SELECT format('role %I does not own %s', current_user, pg_describe_object(catalog, oid, 0)) FROM (
    SELECT 'pg_class'::regclass, oid, relowner FROM (TABLE t UNION ALL TABLE ruled) c
    UNION SELECT 'pg_class', r.oid, r.relowner FROM t JOIN pg_constraint ON confrelid = t.oid
          JOIN related r ON r.oid = conrelid
    UNION SELECT 'pg_statistic_ext', s.oid, stxowner FROM t JOIN pg_statistic_ext s ON stxrelid = t.oid
    UNION SELECT 'pg_publication', p.oid, pubowner FROM t JOIN pg_publication_rel ON prrelid = t.oid
          JOIN pg_publication p ON p.oid = prpubid) AS owned (catalog, oid, owner)
WHERE NOT pg_has_role(owner, 'USAGE')
UNION SELECT format('role %I lacks %s on it', current_user, privilege)
      FROM t, unnest('{SELECT,INSERT,DELETE,TRUNCATE,TRIGGER}'::text[]) privilege
      WHERE pg_has_role(relowner, 'USAGE') AND NOT has_table_privilege(oid, privilege)
UNION SELECT format('role %I lacks CREATE on the database', current_user)
      WHERE NOT has_database_privilege(current_database(), 'CREATE')
UNION SELECT format('role %I lacks REFERENCES on %s', current_user, confrelid::regclass)
      FROM t JOIN pg_constraint ON conrelid = t.oid, unnest(confkey) k
      WHERE NOT has_column_privilege(confrelid, k, 'REFERENCES')
UNION SELECT format('role %I lacks CREATE on schema %s', current_user, schema::regnamespace)
      FROM (SELECT relnamespace FROM t UNION SELECT relnamespace FROM ruled
            UNION SELECT stxnamespace FROM t JOIN pg_statistic_ext ON stxrelid = t.oid) AS s (schema)
      WHERE NOT has_schema_privilege(schema, 'CREATE')
"""
_WEAKER_ROLES: Final = f"""
SELECT format('role %I could add code to %s, which would run as role %I; connect as the owner',
              r.rolname, c.oid::regclass, session_user)
FROM used c JOIN pg_roles r ON pg_has_role(r.oid, relowner, 'MEMBER')
WHERE NOT pg_has_role(r.rolname, session_user, 'MEMBER') AND r.rolname !~ '{LOGIN_PATTERN}'
  AND (r.rolcanlogin OR r.oid = relowner AND EXISTS (
      SELECT FROM pg_roles p
      WHERE pg_has_role(session_user, p.oid, 'MEMBER') AND NOT pg_has_role(r.oid, p.oid, 'MEMBER')
        AND (p.rolsuper OR p.rolcreaterole OR p.rolreplication OR p.rolname ~ '^pg_.*_(server_|all_data)')))
"""
"""The roles that can alter a relation in ``used``, and lack the privileges of the migration's login.

An administrator does not even trust an owner without logins, whose former members may have left code behind.
"""
_PLANNED_RELATIONS: Final = """
WITH RECURSIVE tree (oid) AS (SELECT $table::oid UNION SELECT inhrelid FROM tree JOIN pg_inherits ON inhparent = oid),
used AS (
    SELECT * FROM pg_class WHERE oid IN (TABLE tree UNION SELECT pg_partition_ancestors($table::oid)) AND oid IN (
        SELECT indrelid FROM pg_index WHERE indexprs IS NOT NULL OR indpred IS NOT NULL
        UNION SELECT stxrelid FROM pg_statistic_ext WHERE stxexprs IS NOT NULL
        UNION SELECT partrelid FROM pg_partitioned_table WHERE partexprs IS NOT NULL))
"""
"""The relations from which a query of the table loads any expression, if ``constraint_exclusion`` is off."""
_USED_BYTES: Final = f"""
SELECT coalesce(sum(pg_total_relation_size(oid)), 0)::int8 FROM pg_class
WHERE relkind = 'r' AND relnamespace::regnamespace::text ~ '{PREPARED_NAME}'
"""
_ROW_FUNCTIONS: Final = [
    "array_to_json", "array_to_string", "concat", "concat_ws", "convert_from", "convert_to", "format",
    "gen_random_uuid", "jsonb_build_array", "jsonb_build_object", "random", "to_char", "to_date", "to_json", "to_jsonb",
    "to_number", "uuid_generate_v4", "uuidv4", "uuidv7",
]  # fmt: skip
"""Functions that are not immutable, but are random or depend only on their arguments and the settings."""
_UNKNOWN_CODE: Final = """
WITH custom AS (
    SELECT p.oid FROM pg_proc p JOIN pg_language l ON l.oid = prolang
    WHERE p.oid >= 16384 AND lanname NOT IN ('c', 'internal'))
SELECT 'function ' || proname FROM pg_proc WHERE proname = ANY (%s::name[]) GROUP BY proname
HAVING bool_or(oid IN (TABLE custom)) OR NOT bool_or(provolatile = 'i') AND proname <> ALL (%s::name[])
UNION SELECT 'operator ' || oprname FROM pg_operator WHERE oprname = ANY (%s::name[]) AND oprcode IN (TABLE custom)
UNION SELECT pg_describe_object('pg_cast'::regclass, oid, 0) FROM pg_cast WHERE castfunc IN (TABLE custom)
"""


async def check_login(session: MigrationSession, table: Table) -> None:
    """Raise `NoOnlineFormError` if a query of the table, which can run its owner's code, would elevate that code."""
    query = f"{_PLANNED_RELATIONS} {_WEAKER_ROLES} ORDER BY 1"
    for (problem,) in await session.read_catalog(query.replace("$table", table.oid_sql)):
        raise NoOnlineFormError(problem)


async def check_table(session: MigrationSession, table: Table, shadow: Shadow) -> None:
    """Raise `NoOnlineFormError` for the problems that a rehearsal on a copy of the schema would not show."""
    context = f"{TABLE_CONTEXT}, used AS (TABLE related UNION ALL TABLE ruled)"
    events = sum(_TRIGGER_EVENTS[kind] for kind in shadow.row_changes)
    observers = f"UNION {_OBSERVERS}".replace("$events", str(events)) if events else ""
    query = f"{context} {_PARTS} UNION {_PROPERTIES} UNION {_PRIVILEGES} UNION {_WEAKER_ROLES} {observers} ORDER BY 1"
    if rows := await query_catalog(session, table, query):
        raise NoOnlineFormError(f"{table} cannot be replaced by a copy, because {'; '.join(row[0] for row in rows)}")


async def check_copy(session: MigrationSession, copy: Table) -> None:
    """Raise `NoOnlineFormError` if the file has given a shadow table a part that cannot be evaluated beforehand."""
    for (problem,) in await query_catalog(session, copy, f"{TABLE_CONTEXT} {_PARTS} ORDER BY 1"):
        raise NoOnlineFormError(problem)


async def check_expressions(session: MigrationSession, expressions: Iterable[Node]) -> None:
    """Raise `NoOnlineFormError` unless it is irrelevant when, and how often, the expressions are evaluated."""
    functions = []
    operators = []
    for expression in expressions:
        for _, node in postgast.walk(expression):
            kind = get_kind(node)
            if kind == "FuncCall":
                functions.append(node.funcname[-1].string.sval)
            elif kind == "A_Indirection":  # (value).name can be a function call
                functions += [item.string.sval for item in node.indirection]
            elif kind == "A_Expr":
                operators.append(node.name[-1].string.sval)
    for (name,) in await session.read_catalog(_UNKNOWN_CODE, [functions, _ROW_FUNCTIONS, operators]):
        raise NoOnlineFormError(f"{name} may depend on more than the row")


async def check_space(cluster: ClusterClient, session: MigrationSession, tables: Sequence[Table]) -> None:
    """Raise `NoOnlineFormError` if a node lacks the space for copies of the tables."""
    if not tables:
        return
    sizes = " + ".join(f"pg_total_relation_size({table.oid_sql})" for table in tables)
    ((size_bytes, used_bytes),) = await session.read_catalog(f"SELECT {sizes}, ({_USED_BYTES})")
    needed_bytes = int(size_bytes * _SPACE_FACTOR) - used_bytes
    for node, report in (await cluster.fetch_reports()).items():
        space = report.health.data_space if report and report.health else None
        if space is not None and space.free_bytes < needed_bytes:
            raise NoOnlineFormError(
                f"node {node} has {space.free_bytes // 2**20:,} MB free, but a copy needs {needed_bytes // 2**20:,} MB"
            )
