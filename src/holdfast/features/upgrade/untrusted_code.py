"""The catalog query for code of other roles that PostgreSQL would run as a superuser during an upgrade (pure).

See docs/internals/decisions/2026-12-28-upgrade-untrusted-code.md.
"""

from typing import Final

# Stored expressions are searched as text, because pg_depend omits built-in functions.
UNTRUSTED_CODE: Final = r"""
WITH RECURSIVE
expression (classid, objid, tree, relation, domain) AS (
    SELECT tableoid, oid, conbin::text, conrelid, contypid FROM pg_constraint
    UNION ALL SELECT 'pg_class'::regclass, indexrelid, concat(indexprs, indpred), indrelid, 0 FROM pg_index
    UNION ALL SELECT 'pg_class'::regclass, partrelid, partexprs::text, partrelid, 0 FROM pg_partitioned_table
    UNION ALL SELECT tableoid, oid, stxexprs::text, stxrelid, 0 FROM pg_statistic_ext
    UNION ALL SELECT tableoid, oid, tgqual::text, tgrelid, 0 FROM pg_trigger WHERE tgenabled IN ('A', 'R')
    UNION ALL SELECT d.tableoid, d.oid, adbin::text, adrelid, 0
                FROM pg_attrdef d JOIN pg_attribute ON (attrelid, attnum) = (adrelid, adnum) WHERE attgenerated <> ''
),
used (classid, objid, refclassid, refobjid) AS (
    SELECT classid, objid, refclassid, refobjid FROM pg_depend
     WHERE refclassid IN ('pg_proc'::regclass, 'pg_operator'::regclass)
       AND CASE -- Every kind of object counts, unless neither restoring it nor applying a row evaluates it.
           WHEN classid = ANY ('{pg_proc, pg_operator, pg_rewrite, pg_policy}'::regclass[]) THEN false
           WHEN classid = ANY ('{pg_attrdef, pg_trigger}'::regclass[])
               THEN (classid, objid) IN (SELECT classid, objid FROM expression)
           WHEN classid = 'pg_type'::regclass THEN objid NOT IN (SELECT oid FROM pg_type WHERE typtype = 'd')
           ELSE classid <> 0 END
    UNION
    SELECT u.classid, u.objid, d.refclassid, d.refobjid
      FROM used u JOIN pg_depend d ON (d.classid, d.objid) = (u.refclassid, u.refobjid)
     WHERE d.refclassid IN ('pg_proc'::regclass, 'pg_operator'::regclass)
),
routine (classid, objid, schema, name, author) AS (
    SELECT p.tableoid, p.oid, pronamespace, proname, CASE WHEN lanname NOT IN ('internal', 'c') THEN proowner END
      FROM pg_proc p JOIN pg_language l ON l.oid = prolang
    UNION ALL SELECT tableoid, oid, oprnamespace, oprname, oprowner FROM pg_operator
),
finding (classid, objid, code, fix) AS (
    -- A restore resolves names again, and may then choose an overload.
    SELECT u.classid, u.objid, format('%s of role %I', pg_describe_object(o.classid, o.objid, 0), rolname),
           CASE WHEN o.classid = 'pg_proc'::regclass AND o.objid IN (SELECT oid FROM pg_proc WHERE prosecdef)
           THEN 'drop the object that uses it until the upgrade has finished'
           ELSE format('review it and everything that it calls, and run ALTER %s %s OWNER TO postgres',
                       upper(i.type), i.identity) END
      FROM used u JOIN routine r ON (r.classid, r.objid) = (u.refclassid, u.refobjid)
      JOIN routine o ON (o.classid, o.schema, o.name) = (r.classid, r.schema, r.name)
      JOIN pg_roles a ON a.oid = o.author AND NOT rolsuper, pg_identify_object(o.classid, o.objid, 0) i
    UNION
    -- A superuser's function can still act on the arguments that the owner chose, as query_to_xml and lo_export do.
    SELECT e.classid, e.objid, format('a call of %s by role %I', p.oid::regprocedure, a.rolname),
           'drop the object until the upgrade has finished, or use a STABLE function that this role may execute'
      FROM expression e LEFT JOIN pg_class c ON c.oid = relation LEFT JOIN pg_type t ON t.oid = domain
      JOIN pg_roles a ON a.oid = coalesce(relowner, typowner) AND NOT a.rolsuper
     CROSS JOIN regexp_matches(tree, ':(?:op)?funcid (\d+)', 'g') AS called
      JOIN pg_proc p ON p.oid = called[1]::oid
     WHERE NOT has_function_privilege(a.oid, p.oid, 'EXECUTE')
        OR (pronamespace = 'pg_catalog'::regnamespace AND proname ~ '_to_xml')
        OR (provolatile = 'v' AND p.oid <> ALL ('{clock_timestamp(), random(), gen_random_uuid()}'::regprocedure[]))
)
SELECT format('%s %s could run %s as a superuser', i.type, i.identity, code), fix
  FROM finding, pg_identify_object(classid, objid, 0) i
 WHERE coalesce(i.schema, '') !~ '^pg_temp' ORDER BY 1
"""
"""Problem and fix for each such use in the current database. The query itself evaluates no stored expression."""
