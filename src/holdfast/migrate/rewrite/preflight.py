"""The conditions under which a table cannot be replaced by a shadow table."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Final

from holdfast.migrate.context import MigrationContext
from holdfast.migrate.rewrite.definitions import query_catalog
from holdfast.migrate.session import MigrationSession
from holdfast.migrate.types import MigrationRefusedError

_SPACE_FACTOR: Final = 1.5
"""Allows for wider rows, the sort files of index builds, and the change log."""

TABLE_CONTEXT: Final = """
WITH t AS (SELECT * FROM pg_class WHERE oid = current_setting('holdfast.rewritten_table')::oid),
related AS (
    SELECT * FROM pg_class WHERE oid IN (
        SELECT oid FROM t UNION SELECT unnest(ARRAY[conrelid, confrelid]) FROM pg_constraint
        WHERE contype = 'f' AND (SELECT oid FROM t) IN (conrelid, confrelid))),
forced AS (SELECT oid FROM related WHERE row_security_active(oid) AND pg_has_role(relowner, 'USAGE')),
dependent AS (SELECT * FROM pg_depend WHERE refclassid = 'pg_class'::regclass AND refobjid = (SELECT oid FROM t)),
ruled AS (
    SELECT c.* FROM pg_class c WHERE c.oid <> (SELECT oid FROM t) AND c.oid IN (
        SELECT ev_class FROM dependent JOIN pg_rewrite r ON r.oid = objid AND classid = 'pg_rewrite'::regclass))
"""
"""Common table expressions: the table, those that share a foreign key with it, and views on it (``ruled``)."""

_DEPENDENTS: Final = """,
part (catalog, oid) AS (
    SELECT 'pg_class'::regclass, oid FROM t
    UNION ALL SELECT 'pg_type', unnest(ARRAY[y.oid, typarray]) FROM t JOIN pg_type y ON y.oid = reltype
    UNION ALL SELECT 'pg_class', objid FROM dependent JOIN pg_sequence ON seqrelid = objid WHERE deptype = 'i'
    UNION ALL SELECT 'pg_class', indexrelid FROM t JOIN pg_index ON indrelid = t.oid
    UNION ALL SELECT 'pg_constraint', c.oid FROM t JOIN pg_constraint c ON conrelid = t.oid
    UNION ALL SELECT 'pg_attrdef', d.oid FROM t JOIN pg_attrdef d ON adrelid = t.oid
    UNION ALL SELECT 'pg_trigger', g.oid FROM t JOIN pg_trigger g ON tgrelid = t.oid
    UNION ALL SELECT 'pg_policy', p.oid FROM t JOIN pg_policy p ON polrelid = t.oid
    UNION ALL SELECT 'pg_rewrite', r.oid FROM t JOIN pg_rewrite r ON ev_class = t.oid
    UNION ALL SELECT 'pg_statistic_ext', s.oid FROM t JOIN pg_statistic_ext s ON stxrelid = t.oid),
preserved (catalog, oid) AS (
    TABLE part
    UNION ALL SELECT 'pg_constraint', c.oid FROM t JOIN pg_constraint c ON confrelid = t.oid
    UNION ALL SELECT 'pg_publication_rel', r.oid FROM t JOIN pg_publication_rel r ON prrelid = t.oid
    UNION ALL SELECT 'pg_class', objid FROM dependent JOIN pg_sequence ON seqrelid = objid
    UNION ALL SELECT 'pg_rewrite', r.oid FROM ruled JOIN pg_rewrite r ON ev_class = ruled.oid
              WHERE relkind <> 'm' AND relpersistence <> 't')
SELECT pg_describe_object(classid, objid, objsubid) || ' depends on ' || pg_describe_object(refclassid, refobjid, 0)
FROM part JOIN pg_depend ON (refclassid, refobjid) = (catalog, oid)
WHERE deptype <> 'i' AND (classid, objid) NOT IN (TABLE preserved)
   OR deptype = 'n' AND refobjsubid = 0 AND (  -- CREATE TABLE LIKE would keep the reference to the old table
      classid = 'pg_attrdef'::regclass
      OR classid = 'pg_constraint'::regclass AND objid IN (SELECT oid FROM pg_constraint WHERE contype = 'c'))
UNION
SELECT pg_describe_object(classid, objid, 0) || ' belongs to ' || pg_describe_object(refclassid, refobjid, 0)
FROM part JOIN pg_depend ON (classid, objid) = (catalog, oid) WHERE deptype IN ('e', 'x')
UNION
SELECT pg_describe_object(classoid, objoid, objsubid) || ' has a security label'
FROM part JOIN pg_seclabel ON (classoid, objoid) = (catalog, oid)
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
UNION SELECT format('restrictive policy %I on %s hides rows from role %I, which lacks BYPASSRLS', polname,
                    polrelid::regclass, current_user)
      FROM forced JOIN pg_policy ON polrelid = forced.oid WHERE NOT polpermissive AND polcmd IN ('r', '*')
       AND polqual IS NOT NULL
       AND EXISTS (SELECT FROM unnest(polroles) r WHERE r = 0 OR pg_has_role(nullif(r, 0), 'USAGE'))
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
UNION SELECT format('role %I lacks REFERENCES on %s', current_user, confrelid::regclass)
      FROM t JOIN pg_constraint ON conrelid = t.oid, unnest(confkey) k
      WHERE NOT has_column_privilege(confrelid, k, 'REFERENCES')
UNION SELECT format('role %I lacks CREATE on schema %s', current_user, schema::regnamespace)
      FROM (SELECT relnamespace FROM t UNION SELECT relnamespace FROM ruled
            UNION SELECT stxnamespace FROM t JOIN pg_statistic_ext ON stxrelid = t.oid) AS s (schema)
      WHERE NOT has_schema_privilege(schema, 'CREATE')
"""
_COLUMN_USERS: Final = """
SELECT DISTINCT attname, pg_describe_object(classid, objid, 0)
FROM dependent JOIN pg_attribute ON (attrelid, attnum) = (refobjid, refobjsubid)
WHERE classid IN ('pg_rewrite'::regclass, 'pg_publication_rel'::regclass) ORDER BY 1, 2
"""


def refuse(table: str, problems: Iterable[str], hint: str = "") -> MigrationRefusedError:
    hint = hint or "Remove the cause, or run the statement directly in a maintenance window"
    return MigrationRefusedError(f"cannot rewrite {table} online: {'; '.join(problems)}. {hint}")


async def check_table(session: MigrationSession, table: str) -> None:
    """Raise `MigrationRefusedError` unless the swap preserves every object that depends on the table."""
    query = f"{TABLE_CONTEXT} {_DEPENDENTS} UNION {_PROPERTIES} UNION {_PRIVILEGES} ORDER BY 1"
    if rows := await query_catalog(session, table, query):
        raise refuse(table, (problem for (problem,) in rows))


async def check_column_users(session: MigrationSession, table: str, retyped: Sequence[str]) -> None:
    """Refuse, like ALTER TABLE, to change the type of a column that a view, a rule or a publication uses."""
    rows = await query_catalog(session, table, TABLE_CONTEXT + _COLUMN_USERS)
    if problems := [f"{user} uses column {column}" for column, user in rows if column in retyped]:
        raise refuse(table, problems, "Drop that object before the statement, and create it again afterwards")


async def check_space(context: MigrationContext, table: str, reserved_bytes: int) -> int:
    """Return the bytes that the rewrite needs on each node. Raises `MigrationRefusedError` if a node lacks them."""
    ((size_bytes,),) = await context.session.read("SELECT pg_total_relation_size(%s)", [table])
    needed_bytes = int(size_bytes * _SPACE_FACTOR)
    reports = await context.cluster.fetch_reports() if context.cluster else {}
    total_bytes = reserved_bytes + needed_bytes
    problems = [
        f"node {node} has {space.free_bytes // 2**20:,} MB free, but needs {total_bytes // 2**20:,} MB"
        for node, report in reports.items()
        if report and report.health and (space := report.health.data_space)
        if space.free_bytes < total_bytes
    ]
    if problems:
        raise refuse(table, problems, "Add disk space: both tables exist until `holdfast migrate contract`")
    return needed_bytes
