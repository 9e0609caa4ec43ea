"""The query that returns every property of a table as SQL (manual, "System Catalogs")."""

from typing import Any, Final

from holdfast.features.migrate.forms import Table
from holdfast.features.migrate.rewrite.types import NAME_END, NAME_START, Definition, Stage
from holdfast.features.migrate.session import MigrationSession
from holdfast.features.migrate.types import PREPARED_NAME


def _mark(name: str) -> str:
    return f"('{NAME_START}' || {name} || '{NAME_END}')"


def _comment(kind: str, name: str, oid: str, catalog: str) -> str:
    return f"'COMMENT ON {kind} ' || {name} || ' IS ' || quote_literal(obj_description({oid}, '{catalog}'))"


def _options(array: str, prefix: str = "") -> str:
    """Return the options that a user has set. PostgreSQL 15.20 also keeps a column's version among them."""
    return (
        f"(SELECT '(' || string_agg(format('{prefix}%I = %L', option_name, option_value), ', ') || ')' "
        f"FROM pg_options_to_table({array}) WHERE option_name <> 'pg_attver')"
    )


def _grants(acl: str, target: str, columns: str = "''") -> str:
    """Return the GRANT statements in the order of the ACL, which pg_dump keeps."""
    return f"""(
        SELECT string_agg(format('GRANT %s%s ON %s TO %s%s', privilege_type, {columns}, {target},
                                 coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC'),
                                 CASE WHEN is_grantable THEN ' WITH GRANT OPTION' END), '; ' ORDER BY ordinality)
        FROM aclexplode(nullif({acl}, '{{}}')) WITH ORDINALITY)"""


def _replace_grants(relation: str, kind: str, target: str) -> str:
    """Return the statements that replace a new relation's default privileges, unless both have the built-in ones."""
    return f"""CASE WHEN {relation}.relacl <> acldefault('{kind}', {relation}.relowner)
                      OR EXISTS (SELECT FROM pg_default_acl) THEN concat_ws('; ',
        (SELECT format('REVOKE ALL ON %s FROM PUBLIC, %s', {target},
                       string_agg(role::regrole::text, ', ' ORDER BY role))
         FROM (SELECT (aclexplode(defaclacl)).grantee FROM pg_default_acl UNION SELECT {relation}.relowner) AS r (role)
         WHERE role <> 0),
        {_grants(f"coalesce({relation}.relacl, acldefault('{kind}', {relation}.relowner))", target)}) END"""


def _firing(kind: str, name: str, state: str) -> str:
    return (
        f"t.alter || CASE {state} WHEN 'D' THEN 'DISABLE' WHEN 'R' THEN 'ENABLE REPLICA' "
        f"WHEN 'A' THEN 'ENABLE ALWAYS' END || ' {kind} ' || quote_ident({name})"
    )


def _retarget(definition: str, keyword: str) -> str:
    return f"replace({definition}, ' {keyword} ' || t.name || ' ', ' {keyword} ' || t.ref || ' ')"


_CONSTRAINT_COMMENT: Final = _comment(
    "CONSTRAINT", "quote_ident(c.conname) || ' ON ' || t.ref", "c.oid", "pg_constraint"
)
_TABLE: Final = f"""
SELECT 'like', 0, 'table', concat_ws(' ', t.relpersistence, t.relowner::regrole, t.relam, t.reltablespace), '', ''
FROM t
UNION ALL
SELECT 'like', 0, 'columns', string_agg(concat_ws(' ', attname, format_type(atttypid, atttypmod), attnotnull,
           attcollation::regcollation, attgenerated, attstorage, attcompression, pg_get_expr(adbin, adrelid)),
           ', ' ORDER BY attnum), '', ''
FROM a LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum)
UNION ALL
SELECT 'like', 0, 'constraint ' || quote_ident(conname), pg_get_constraintdef(c.oid), '', ''
FROM t JOIN pg_constraint c ON conrelid = t.oid WHERE contype IN ('c', 'n') AND convalidated
UNION ALL
SELECT 'table', 1, 'options', concat_ws('; ', t.alter || 'SET ' || {_options("t.reloptions")},
       t.alter || 'SET ' || {_options("(SELECT reloptions FROM pg_class WHERE oid = t.reltoastrelid)", "toast.")},
       t.alter || 'REPLICA IDENTITY ' || CASE t.relreplident WHEN 'f' THEN 'FULL' WHEN 'n' THEN 'NOTHING' END), '', ''
FROM t
UNION ALL
SELECT 'attached', 1, 'row-level security, comment or privileges', concat_ws('; ',
       CASE WHEN t.relrowsecurity THEN t.alter || 'ENABLE ROW LEVEL SECURITY' END,
       {_comment("TABLE", "t.ref", "t.oid", "pg_class")}, {_replace_grants("t", "r", "t.ref")}), '', ''
FROM t
UNION ALL
SELECT 'table', 2, 'column ' || a.name, concat_ws('; ',
       CASE WHEN attstattarget >= 0 THEN t.alter || 'ALTER ' || a.name || ' SET STATISTICS ' || attstattarget END,
       t.alter || 'ALTER ' || a.name || ' SET ' || {_options("attoptions")}), '', ''
FROM t, a
UNION ALL
SELECT 'attached', 2, 'comment or privileges of column ' || a.name, concat_ws('; ',
       'COMMENT ON COLUMN ' || t.ref || '.' || a.name || ' IS ' || quote_literal(col_description(t.oid, attnum)),
       {_grants("attacl", "t.ref", "' (' || a.name || ')'")}), '', ''
FROM t, a
UNION ALL
SELECT 'attached', 2, 'comment on ' || quote_ident(conname), {_CONSTRAINT_COMMENT}, '', ''
FROM t JOIN pg_constraint c ON conrelid = t.oid WHERE contype IN ('c', 'n') AND convalidated
UNION ALL
SELECT 'table', 3, 'sequence ' || quote_ident(s.relname), concat_ws('; ',
       format('%sALTER %s ADD GENERATED %s AS IDENTITY (SEQUENCE NAME %s)', t.alter, a.name,
              CASE attidentity WHEN 'a' THEN 'ALWAYS' ELSE 'BY DEFAULT' END, ref.name),
       format('ALTER SEQUENCE %s AS %s INCREMENT %s MINVALUE %s MAXVALUE %s START %s RESTART CACHE %s %s CYCLE',
              ref.name, seqtypid::regtype, seqincrement, seqmin, seqmax, seqstart, seqcache,
              CASE WHEN NOT seqcycle THEN 'NO' END),
       {_comment("SEQUENCE", "ref.name", "s.oid", "pg_class")}, {_replace_grants("s", "s", "'SEQUENCE ' || ref.name")}),
       '', ''
FROM t, dependent d JOIN a ON attnum = refobjsubid JOIN pg_sequence ON seqrelid = objid
     JOIN pg_class s ON s.oid = objid, LATERAL (SELECT t.schema || quote_ident(s.relname)) AS ref (name)
WHERE classid = 'pg_class'::regclass AND deptype = 'i'
UNION ALL
SELECT 'table', 4, 'statistics object ' || quote_ident(stxname), concat_ws('; ',
       'CREATE STATISTICS ' || ref.name || left(substr(pg_get_statisticsobjdef(s.oid),
           length(format('CREATE STATISTICS %s.%I ', stxnamespace::regnamespace, stxname))), -length(t.name)) || t.ref,
       'ALTER STATISTICS ' || ref.name || ' OWNER TO ' || stxowner::regrole,
       CASE WHEN stxstattarget >= 0 THEN 'ALTER STATISTICS ' || ref.name || ' SET STATISTICS ' || stxstattarget END,
       {_comment("STATISTICS", "ref.name", "s.oid", "pg_statistic_ext")}), '', ''
FROM t JOIN pg_statistic_ext s ON stxrelid = t.oid,
     LATERAL (SELECT {_mark("stxnamespace::regnamespace")} || '.' || quote_ident(stxname)) AS ref (name)
"""
_INDEXES: Final = f"""
SELECT 'index', 5, quote_ident(i.relname), concat_ws('; ',
       format('SET LOCAL default_tablespace = %L',
              coalesce((SELECT spcname FROM pg_tablespace WHERE oid = i.reltablespace), '')),
       coalesce(t.alter || 'ADD CONSTRAINT ' || quote_ident(conname) || ' ' || pg_get_constraintdef(c.oid),
                {_retarget("pg_get_indexdef(i.oid)", "ON")}),
       'ALTER INDEX ' || ref.name || ' SET ' || {_options("i.reloptions")},
       (SELECT string_agg(format('ALTER INDEX %s ALTER %s SET STATISTICS %s', ref.name, attnum, attstattarget), '; '
                          ORDER BY attnum) FROM pg_attribute WHERE attrelid = i.oid AND attstattarget >= 0),
       CASE WHEN indisclustered THEN t.alter || 'CLUSTER ON ' || quote_ident(i.relname) END,
       CASE WHEN indisreplident THEN t.alter || 'REPLICA IDENTITY USING INDEX ' || quote_ident(i.relname) END,
       {_comment("INDEX", "ref.name", "i.oid", "pg_class")}, {_CONSTRAINT_COMMENT}),
       coalesce(t.alter || 'DROP CONSTRAINT ' || quote_ident(conname), 'DROP INDEX ' || ref.name), ''
FROM t JOIN pg_index ON indrelid = t.oid JOIN pg_class i ON i.oid = indexrelid
     LEFT JOIN pg_constraint c ON conrelid = t.oid AND conindid = i.oid AND contype IN ('p', 'u', 'x'),
     LATERAL (SELECT t.schema || quote_ident(i.relname)) AS ref (name)
"""
_ATTACHED: Final = f"""
SELECT 'attached', 6 + c.oid::int8 / 1e10,  -- the actions of foreign keys run in the order of their creation
       format('constraint %I on %s', conname, conrelid::regclass), concat_ws('; ',
       format('ALTER TABLE %s ADD CONSTRAINT %I %s%s', t.ref, conname,
              replace(pg_get_constraintdef(c.oid), ') REFERENCES ' || confrelid::regclass || '(',
                      ') REFERENCES ' || {_mark("confrelid::regclass")} || '('),
              CASE WHEN convalidated THEN ' NOT VALID' END), {_CONSTRAINT_COMMENT}),
       format('ALTER TABLE %s DROP CONSTRAINT %I', t.ref, conname),
       CASE WHEN convalidated THEN format('ALTER TABLE %s VALIDATE CONSTRAINT %I', t.ref, conname) ELSE '' END
FROM pg_constraint c, LATERAL (SELECT {_mark("conrelid::regclass")}) AS t (ref)
WHERE (SELECT oid FROM t) IN (conrelid, confrelid) AND (contype = 'f' OR contype IN ('c', 'n') AND NOT convalidated)
UNION ALL
SELECT 'attached', 7, 'trigger ' || quote_ident(tgname), concat_ws('; ', {_retarget("pg_get_triggerdef(g.oid)", "ON")},
       {_firing("TRIGGER", "tgname", "tgenabled")}, {_comment("TRIGGER", "ref.name", "g.oid", "pg_trigger")},
       {_CONSTRAINT_COMMENT}), 'DROP TRIGGER ' || ref.name, ''
FROM t JOIN pg_trigger g ON tgrelid = t.oid AND NOT tgisinternal LEFT JOIN pg_constraint c ON c.oid = tgconstraint,
     LATERAL (SELECT quote_ident(tgname) || ' ON ' || t.ref) AS ref (name)
UNION ALL
SELECT 'attached', 7, 'rule ' || quote_ident(rulename), concat_ws('; ',
       replace(pg_get_ruledef(r.oid), ' TO ' || t.name, ' TO ' || t.ref), {_firing("RULE", "rulename", "ev_enabled")},
       {_comment("RULE", "ref.name", "r.oid", "pg_rewrite")}), 'DROP RULE ' || ref.name, ''
FROM t JOIN pg_rewrite r ON ev_class = t.oid, LATERAL (SELECT quote_ident(rulename) || ' ON ' || t.ref) AS ref (name)
UNION ALL
SELECT 'attached', 7, 'policy ' || quote_ident(polname), concat_ws('; ',
       format('CREATE POLICY %s AS %s FOR %s TO %s%s%s', ref.name,
              CASE WHEN polpermissive THEN 'PERMISSIVE' ELSE 'RESTRICTIVE' END,
              CASE polcmd WHEN 'r' THEN 'SELECT' WHEN 'a' THEN 'INSERT' WHEN 'w' THEN 'UPDATE' WHEN 'd' THEN 'DELETE'
                          ELSE 'ALL' END,
              (SELECT string_agg(coalesce(nullif(r, 0)::regrole::text, 'PUBLIC'), ', ') FROM unnest(polroles) r),
              ' USING (' || pg_get_expr(polqual, polrelid) || ')',
              ' WITH CHECK (' || pg_get_expr(polwithcheck, polrelid) || ')'),
       {_comment("POLICY", "ref.name", "p.oid", "pg_policy")}), 'DROP POLICY ' || ref.name, ''
FROM t JOIN pg_policy p ON polrelid = t.oid, LATERAL (SELECT quote_ident(polname) || ' ON ' || t.ref) AS ref (name)
UNION ALL
SELECT 'attached', 7, 'forced row-level security', t.alter || 'FORCE ROW LEVEL SECURITY',
       t.alter || 'NO FORCE ROW LEVEL SECURITY', ''
FROM t WHERE t.relforcerowsecurity
"""
_EXTERNAL: Final = f"""
SELECT 'external', 8, 'sequence ' || objid::regclass, format('ALTER SEQUENCE %s OWNED BY %s.%s', objid::regclass,
       t.name, a.name), format('ALTER SEQUENCE %s OWNED BY NONE', objid::regclass), ''
FROM t, dependent JOIN a ON attnum = refobjsubid JOIN pg_sequence ON seqrelid = objid
WHERE classid = 'pg_class'::regclass AND deptype = 'a'
UNION ALL
SELECT 'external', 8, pg_describe_object('pg_rewrite'::regclass, r.oid, 0), CASE WHEN rulename = '_RETURN'
       THEN format('CREATE OR REPLACE VIEW %s%s AS %s', v.oid::regclass, ' WITH ' || {_options("v.reloptions")},
                   pg_get_viewdef(v.oid))
       ELSE 'CREATE OR REPLACE' || substr(pg_get_ruledef(r.oid), length('CREATE ')) END, '', ''
FROM t, pg_rewrite r JOIN pg_class v ON v.oid = ev_class
WHERE ev_class <> t.oid AND r.oid IN (SELECT objid FROM dependent WHERE classid = 'pg_rewrite'::regclass)
  AND v.relnamespace::regnamespace::text !~ '{PREPARED_NAME}'
UNION ALL
SELECT 'external', 8, 'publication ' || quote_ident(pubname), format('ALTER PUBLICATION %I ADD TABLE ONLY %s%s%s',
       pubname, t.name, (SELECT ' (' || string_agg(a.name, ', ' ORDER BY attnum) || ')' FROM a
                         WHERE attnum = ANY (COLUMN_LIST)), ' WHERE (' || ROW_FILTER || ')'),
       format('ALTER PUBLICATION %I DROP TABLE ONLY %s', pubname, t.name), ''
FROM t JOIN pg_publication_rel r ON prrelid = t.oid JOIN pg_publication p ON p.oid = prpubid
"""
_QUERY: Final = f"""
WITH t AS (
    SELECT *, oid::regclass::text AS name, {_mark("oid::regclass")} AS ref,
           'ALTER TABLE ' || {_mark("oid::regclass")} || ' ' AS alter,
           {_mark("relnamespace::regnamespace")} || '.' AS schema
    FROM pg_class WHERE oid = $table),
a AS (
    SELECT *, quote_ident(attname) AS name FROM pg_attribute
    WHERE attrelid = (SELECT oid FROM t) AND attnum > 0 AND NOT attisdropped),
dependent AS (SELECT * FROM pg_depend WHERE refclassid = 'pg_class'::regclass AND refobjid = (SELECT oid FROM t))
SELECT stage, name, creation, removal, validation
FROM ({_TABLE} UNION ALL {_INDEXES} UNION ALL {_ATTACHED} UNION ALL {_EXTERNAL})
     AS d (stage, position, name, creation, removal, validation)
WHERE creation <> '' ORDER BY position, name COLLATE "C"
"""


async def query_catalog(session: MigrationSession, table: Table, query: str) -> list[tuple[Any, ...]]:
    """Run a query in which ``$table`` stands for the OID of ``table``. Names come out qualified."""
    return await session.read_catalog(query.replace("$table", table.oid_sql))


async def read_definitions(session: MigrationSession, table: Table) -> tuple[Definition, ...]:
    """Return the definitions of a table in an order in which they can be created."""
    has_row_filters = session.connection.info.server_version >= 150000
    query = _QUERY.replace("ROW_FILTER", "pg_get_expr(prqual, prrelid)" if has_row_filters else "NULL")
    query = query.replace("COLUMN_LIST", "prattrs::int2[]" if has_row_filters else "NULL::int2[]")
    return tuple(
        Definition(Stage(stage), name, _keep_array_casts(create), drop, validate)
        for stage, name, create, drop, validate in await query_catalog(session, table, query)
    )


def _keep_array_casts(sql: str) -> str:
    """Make the deparsed form of ``varchar_column IN (...)`` parse to the same expression again.

    The parser would move the cast of the array to its elements, and pg_dump would show that.
    """
    return sql.replace("::character varying])::text[]", "::character varying]::character varying[])::text[]")
