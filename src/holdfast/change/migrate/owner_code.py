"""The check that an online form runs no code of a table's owner with the privileges of another login.

Online forms query and fill tables, and create their dependent objects again. That evaluates expressions which the
file's own statements would not evaluate, or only as the owner.
"""

from __future__ import annotations

from typing import Final

from holdfast.change.migrate.forms import Table
from holdfast.change.migrate.session import MigrationSession
from holdfast.change.migrate.types import NoOnlineFormError

_OWNER_CODE: Final = r"""
WITH RECURSIVE
login AS (SELECT oid FROM pg_roles WHERE rolname = session_user),
replaced (oid) AS (SELECT $table::oid WHERE $is_replaced),
queried (oid) AS (
    SELECT $table::oid
    UNION SELECT unnest(ARRAY[conrelid, confrelid]) FROM pg_constraint
          WHERE contype = 'f' AND (TABLE replaced) IN (conrelid, confrelid)
    UNION SELECT inhrelid FROM queried JOIN pg_inherits ON inhparent = oid),
evaluated (classid, objid, relation, tree) AS (
    SELECT tableoid, oid, oid, NULL FROM pg_class
    WHERE oid IN (TABLE replaced) OR relkind = 'p' AND oid IN (TABLE queried)
    UNION ALL SELECT 'pg_class'::regclass, indexrelid, indrelid, NULL FROM pg_index WHERE indrelid IN (TABLE queried)
    UNION ALL SELECT tableoid, oid, stxrelid, NULL FROM pg_statistic_ext WHERE stxrelid IN (TABLE queried)
    UNION ALL SELECT tableoid, oid, conrelid, conbin::text FROM pg_constraint
              WHERE conrelid IN (TABLE queried)
    UNION ALL SELECT d.tableoid, d.oid, adrelid, NULL
              FROM pg_attrdef d JOIN pg_attribute ON (attrelid, attnum) = (adrelid, adnum)
              WHERE adrelid IN (TABLE queried) AND attgenerated <> ''),
used (relation, classid, objid) AS (
    SELECT relation, refclassid, refobjid FROM evaluated JOIN pg_depend USING (classid, objid)
    WHERE refclassid IN ('pg_proc'::regclass, 'pg_operator'::regclass, 'pg_type'::regclass)
    -- Views, policies, triggers and defaults are only parsed, which checks the domains in their literals.
    UNION SELECT coalesce(r.ev_class, attached.refobjid), d.refclassid, d.refobjid
    FROM pg_depend attached JOIN pg_depend d USING (classid, objid)
         LEFT JOIN pg_rewrite r ON (r.tableoid, r.oid) = (classid, objid)
    WHERE attached.refclassid = 'pg_class'::regclass AND attached.refobjid IN (TABLE replaced)
      AND d.refclassid = 'pg_type'::regclass),
code (relation, classid, objid) AS (
    SELECT * FROM used WHERE (classid, objid) NOT IN (
        SELECT classid, objid FROM pg_depend WHERE deptype = 'e'
        UNION ALL SELECT tableoid, unnest(ARRAY[oid, typarray]) FROM pg_type WHERE typtype = 'e')
    -- A check can also call a function of PostgreSQL or an extension that acts on the owner's arguments.
    UNION SELECT relation, p.tableoid, p.oid
    FROM evaluated, regexp_matches(tree, ':funcid (\d+)', 'g') AS called, pg_proc p
    WHERE p.oid = called[1]::oid AND (provolatile = 'v' OR proname ~ '_to_xml'))
SELECT pg_describe_object(classid, objid, 0), relation::regclass::text, session_user
FROM code JOIN pg_class c ON c.oid = relation WHERE NOT pg_has_role(relowner, (TABLE login), 'MEMBER') ORDER BY 1, 2
"""


async def check_owner_code(session: MigrationSession, table: Table, *, is_replaced: bool) -> None:
    """Raise `NoOnlineFormError` if querying the table, or replacing it by a copy, could run another role's code."""
    query = _OWNER_CODE.replace("$is_replaced", str(is_replaced)).replace("$table", table.oid_sql)
    for code, relation, login in await session.read_catalog(query):
        raise NoOnlineFormError(f"it would use {code} as role {login}; connect as the owner of {relation}")
