"""The SQL objects of an import in the cluster, and its catalog queries, which need no superuser (pure)."""

from typing import Final

from holdfast.features.upgrade.objects import READ_COLUMNS, build_subscription, build_table_refusals
from holdfast.features.upgrade.untrusted_code import build_is_dumped

NAME: Final = "holdfast_import"
"""The name of the schemas, triggers and subscriptions in the cluster, and of the sessions."""
SUBSCRIPTION: Final = build_subscription(NAME)

CREATE_STATE: Final = f"""
CREATE SCHEMA {NAME};
CREATE TABLE {NAME}.state (document text) USING heap;
ALTER TABLE {NAME}.state REPLICA IDENTITY FULL, ENABLE ROW LEVEL SECURITY;
INSERT INTO {NAME}.state DEFAULT VALUES
"""
"""Row-level security without a policy also excludes the members of ``pg_read_all_data`` and ``pg_write_all_data``."""
HAS_STATE: Final = f"SELECT 1 FROM pg_namespace WHERE nspname = '{NAME}' AND pg_get_userbyid(nspowner) = current_user"

_IS_DUMPED: Final = build_is_dumped("c.tableoid", "c.oid")
RELATIONS: Final = f"""(
SELECT c.*, nspname, c.oid::regclass::text AS name FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
 WHERE nspname !~ '^pg_' AND nspname <> '{NAME}' AND {_IS_DUMPED}) AS c"""
_FUNCTIONS: Final = f"""(
SELECT * FROM pg_proc c WHERE {_IS_DUMPED} AND pronamespace::regnamespace::text !~ '^pg_temp') AS c"""

CREATE_FENCE: Final = f"""
CREATE FUNCTION {NAME}.refuse_write() RETURNS trigger LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    RAISE read_only_sql_transaction USING
        MESSAGE = format('cannot run %s on table %s during an import', TG_OP, TG_RELID::regclass),
        HINT = 'Write to the source until "holdfast adopt cutover" has completed.';
END $$;
CREATE FUNCTION {NAME}.refuse_ddl() RETURNS event_trigger LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF TG_TAG <> 'REFRESH MATERIALIZED VIEW' THEN
        RAISE read_only_sql_transaction USING
            MESSAGE = format('cannot run %s during an import', TG_TAG),
            HINT = 'Run it after "holdfast adopt cutover".';
    END IF;
END $$;
CREATE EVENT TRIGGER {NAME} ON ddl_command_start EXECUTE FUNCTION {NAME}.refuse_ddl();
DO $$
DECLARE
    relation text;
BEGIN
    FOR relation IN SELECT name FROM {RELATIONS} WHERE relkind IN ('r', 'p') LOOP
        EXECUTE format('CREATE TRIGGER {NAME} BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON %s '
                       'EXECUTE FUNCTION {NAME}.refuse_write()', relation);
    END LOOP;
END $$
"""
"""These triggers fire neither for a subscription nor in an administrative session."""

TABLES: Final = f"SELECT {READ_COLUMNS} FROM {RELATIONS} WHERE relkind = 'r' ORDER BY relowner, name"
LOGGED_TABLES: Final = f"(SELECT * FROM {RELATIONS} WHERE relkind = 'r' AND relpersistence = 'p') AS c"
PUBLISHED_TABLES: Final = """
SELECT prrelid::regclass::text FROM pg_publication_rel JOIN pg_publication p ON p.oid = prpubid WHERE pubname = %s
"""
UNLOGGED_TABLES: Final = f"""
SELECT name, (SELECT coalesce('(' || string_agg(quote_ident(attname), ', ') || ')', '') FROM pg_attribute
               WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped AND attgenerated = '')
  FROM {RELATIONS} WHERE relkind = 'r' AND relpersistence = 'u'
"""
SEQUENCES: Final = f"SELECT name FROM {RELATIONS} WHERE relkind = 'S'"
MATERIALIZED_VIEWS: Final = f"""
SELECT name, pg_get_userbyid(relowner), relispopulated FROM {RELATIONS} WHERE relkind = 'm' ORDER BY oid
"""
HAS_OBJECTS: Final = f"""
SELECT EXISTS (SELECT FROM {RELATIONS}) OR EXISTS (SELECT FROM {_FUNCTIONS})
    OR EXISTS (SELECT FROM pg_largeobject_metadata)
"""
EXTENSION_TABLES: Final = r"""
SELECT extname, relation::regclass::text, relation, ARRAY[nspname, relname]::text[],
       coalesce(nullif(regexp_replace(condition, '^\s*(where\M)?', '', 'i'), ''), 'true'), row_security_active(relation)
       OR NOT (has_table_privilege(relation, 'SELECT') AND has_schema_privilege(relnamespace, 'USAGE'))
       OR NOT pg_has_role(relowner, current_user, 'MEMBER')
  FROM pg_extension, unnest(extconfig, extcondition) AS config (relation, condition), pg_class c, pg_namespace n
 WHERE c.oid = relation AND n.oid = relnamespace AND relkind <> 'S'
"""
"""The tables in which extensions keep users' rows, the condition for those, and whether they cannot be read safely."""
HAS_MONEY: Final = """
SELECT 1 FROM pg_attribute WHERE atttypid = ANY ('{money, _money}'::regtype[])
UNION SELECT 1 FROM pg_type WHERE typbasetype = ANY ('{money, _money}'::regtype[])
"""

REFUSALS: Final = f"""
{build_table_refusals(LOGGED_TABLES)}
UNION ALL
SELECT format('role %I cannot publish and close the database', current_user),
       format('grant it the role %s and the CREATE privilege', datdba::regrole)
  FROM pg_database WHERE datname = current_database()
   AND NOT (pg_has_role(datdba, 'USAGE') AND has_database_privilege(oid, 'CREATE'))
UNION ALL
SELECT format('role %I lacks the privileges of %s, which owns %s', current_user, owner::regrole, min(name)),
       format('run GRANT %s TO %I', owner::regrole, current_user)
  FROM (SELECT relowner, name FROM {RELATIONS} WHERE relkind = 'r'
        UNION SELECT lomowner, 'large objects' FROM pg_largeobject_metadata) AS owned (owner, name)
 WHERE NOT pg_has_role(owner, 'USAGE') GROUP BY owner
UNION ALL
SELECT format('role %I cannot read %s', current_user, name), 'grant it SELECT, and USAGE on the schema'
  FROM {RELATIONS} WHERE relkind IN ('r', 'p', 'S')
   AND NOT (has_table_privilege(oid, 'SELECT') AND has_schema_privilege(relnamespace, 'USAGE'))
UNION ALL
SELECT format('row-level security can hide rows of table %s from role %I', name, current_user),
       'give that role BYPASSRLS'
  FROM {RELATIONS} WHERE relkind = 'r' AND row_security_active(oid)
UNION ALL
SELECT format('%s %I on table %s would fire for the statements of the import', kind, object, name),
       'use ENABLE instead of ENABLE ALWAYS or ENABLE REPLICA'
  FROM {RELATIONS} JOIN (
       SELECT 'rule', rulename, ev_class, ev_enabled FROM pg_rewrite
       UNION ALL SELECT 'trigger', tgname, tgrelid, tgenabled FROM pg_trigger) AS fired (kind, object, relation, mode)
    ON relation = c.oid WHERE mode IN ('A', 'R') AND (kind = 'rule' OR relpersistence = 'u')
UNION ALL
SELECT format('constraint %s is NOT VALID, but would be checked for every copied row',
              (pg_identify_object(tableoid, oid, 0)).identity), 'validate it, or drop it until the cutover'
  FROM pg_constraint WHERE NOT convalidated
   AND (contypid <> 0 OR contype = 'n'
        OR contype = 'c' AND conrelid IN (SELECT oid FROM {RELATIONS} WHERE relkind = 'r'))
UNION ALL
SELECT format('function %s uses the untrusted language %s', c.oid::regprocedure, lanname),
       'drop it, and create it as a superuser after the cutover'
  FROM {_FUNCTIONS} JOIN pg_language l ON l.oid = prolang WHERE NOT lanpltrusted AND prokind <> 'a'
   AND NOT EXISTS (SELECT FROM pg_depend WHERE (classid, objid, deptype) = ('pg_proc'::regclass, c.oid, 'i'))
UNION ALL
SELECT format('%s belongs to %s, which can access the host', name, owner::regrole), 'give it another owner'
  FROM (SELECT relowner, name FROM {RELATIONS}
        UNION SELECT proowner, oid::regprocedure::text FROM {_FUNCTIONS}) AS owned (owner, name)
 WHERE pg_get_userbyid(owner) ~ '^pg_.*_server_'
UNION ALL
SELECT format('foreign server %I uses %I, which might access the host', srvname, fdwname),
       'drop it, and create it as a superuser after the cutover'
  FROM pg_foreign_server JOIN pg_foreign_data_wrapper w ON w.oid = srvfdw
 WHERE fdwname NOT IN ('postgres_fdw', 'dblink_fdw')
UNION ALL
SELECT 'the name of schema {NAME} is reserved', 'rename it' FROM pg_namespace WHERE nspname = '{NAME}'
"""
"""Problem and fix for each object of the current database that prevents an import."""
NOTICES: Final = f"""
SELECT format('event trigger %I is not carried, because it would run for superusers', evtname)
  FROM pg_event_trigger c WHERE {_IS_DUMPED}
UNION ALL
SELECT format('publication %I is not carried', pubname) FROM pg_publication WHERE pubname !~ '^{NAME}_'
UNION ALL
SELECT format('subscription %I is not carried, and must be disabled before the cutover', subname)
  FROM pg_subscription JOIN pg_database d ON d.oid = subdbid WHERE datname = current_database()
UNION ALL
SELECT format('logical slot %I is not carried', slot_name) FROM pg_replication_slots
 WHERE database = current_database() AND slot_name !~ '^({NAME}|pg_[0-9]+_sync)_'
UNION ALL
SELECT format('the user mapping of %I for server %I is not carried', usename, srvname) FROM pg_user_mappings
UNION ALL
SELECT format('the value of sequence %s of extension %I is not carried', c.oid::regclass, extname)
  FROM pg_extension JOIN pg_class c ON c.oid = ANY (extconfig) WHERE relkind = 'S'
UNION ALL
SELECT format('invalid index %s is not carried', name) FROM {RELATIONS} JOIN pg_index ON indexrelid = c.oid
 WHERE relkind = 'i' AND NOT indisvalid
UNION ALL
SELECT format('changed privileges in schema pg_catalog are not carried (%s)', string_agg(DISTINCT name, ', '))
  FROM (SELECT tableoid, oid, proname::text, pronamespace, proacl FROM pg_proc
        UNION ALL SELECT tableoid, oid, relname, relnamespace, relacl FROM pg_class) AS o (class, id, name, schema, acl)
  LEFT JOIN pg_init_privs ON (classoid, objoid, objsubid) = (class, id, 0)
 WHERE schema = 'pg_catalog'::regnamespace AND acl IS DISTINCT FROM initprivs HAVING count(*) > 0
UNION ALL
SELECT format(CASE relkind WHEN 'm' THEN 'materialized view %s is refreshed' ELSE 'unlogged table %s is copied' END
              || ' during the cutover', name)
  FROM {RELATIONS} WHERE (relkind = 'm' AND relispopulated) OR (relkind = 'r' AND relpersistence = 'u')
UNION ALL
SELECT format('large objects (%s) are copied during the cutover', count(*)) FROM pg_largeobject_metadata
HAVING count(*) > 0
"""

SERVER_REFUSALS: Final = """
SELECT 'the source is a standby', 'name its primary' WHERE pg_is_in_recovery()
UNION ALL
SELECT 'the source does not have wal_level = logical', 'set it (on RDS, rds.logical_replication = 1) and restart'
 WHERE current_setting('wal_level') <> 'logical'
UNION ALL
SELECT 'the subscriptions would count as synchronous standbys of the source', 'replace * in synchronous_standby_names'
 WHERE strpos(current_setting('synchronous_standby_names'), '*') > 0
UNION ALL
SELECT format('role %I cannot see other sessions', current_user), 'grant it pg_monitor'
 WHERE NOT pg_has_role('pg_read_all_stats', 'USAGE')
"""
SERVER_NOTICES: Final = """
SELECT format('tablespace %I is not carried; its objects move to the default one', spcname)
  FROM pg_tablespace WHERE oid >= 16384
UNION ALL
SELECT 'the source has no max_slot_wal_keep_size, so its WAL grows without limit if the replication stops'
 WHERE current_setting('max_slot_wal_keep_size') = '-1'
"""
SOURCE_CAPACITY: Final = """
SELECT name, setting::int, used + 2 FROM pg_settings JOIN (VALUES
    ('max_replication_slots', (SELECT count(*) FROM pg_replication_slots)),
    ('max_wal_senders', (SELECT count(*) FROM pg_stat_replication))) AS limits (name, used) USING (name)
"""
"""The limits of which each database needs one unit, with the number that is used or that the copying needs."""
TARGET_CAPACITY: Final = """
SELECT name, setting::int, used + (SELECT count(*) FROM pg_subscription) FROM pg_settings JOIN (VALUES
    ('max_logical_replication_workers', 1), ('max_worker_processes', 3), ('max_replication_slots', 2),
    ('max_active_replication_origins', 2)) AS limits (name, used) USING (name)
"""

ROLES: Final = """
SELECT rolname, json_build_object('SUPERUSER', rolsuper, 'INHERIT', rolinherit, 'CREATEROLE', rolcreaterole,
           'CREATEDB', rolcreatedb, 'LOGIN', rolcanlogin, 'REPLICATION', rolreplication, 'BYPASSRLS', rolbypassrls),
       rolconnlimit, rolvaliduntil::text, shobj_description(oid, 'pg_authid')
  FROM pg_roles WHERE rolname !~ '^pg_' ORDER BY 1
"""
MEMBERSHIPS: Final = """
SELECT pg_get_userbyid(roleid), pg_get_userbyid(member), bool_or(admin_option),
       bool_or((to_jsonb(m) ->> 'inherit_option')::bool), bool_or((to_jsonb(m) ->> 'set_option')::bool)
  FROM pg_auth_members m WHERE NOT (member = 'pg_monitor'::regrole AND roleid < 16384) GROUP BY 1, 2 ORDER BY 1, 2
"""
SETTINGS: Final = """
SELECT rolname, datname, split_part(setting, '=', 1), substr(setting, strpos(setting, '=') + 1)
  FROM pg_db_role_setting LEFT JOIN pg_roles r ON r.oid = setrole LEFT JOIN pg_database d ON d.oid = setdatabase,
       unnest(setconfig) AS setting ORDER BY 1, 2, 3
"""
_GRANTS: Final = """ARRAY(
    SELECT json_build_array(pg_get_userbyid(nullif(grantee, 0)), privilege_type, is_grantable) FROM aclexplode(acl))"""
DATABASES: Final = f"""
SELECT datname, oid, pg_get_userbyid(datdba), concat_ws(' ',
           format('ENCODING %L LC_COLLATE %L LC_CTYPE %L', pg_encoding_to_char(encoding), datcollate, datctype),
           CASE j ->> 'datlocprovider' WHEN 'i' THEN 'LOCALE_PROVIDER icu ICU_LOCALE '
                                       WHEN 'b' THEN 'LOCALE_PROVIDER builtin BUILTIN_LOCALE ' END
               || quote_literal(coalesce(j ->> 'datlocale', j ->> 'daticulocale')),
           'ICU_RULES ' || quote_literal(j ->> 'daticurules')),
       datconnlimit, datistemplate, shobj_description(oid, 'pg_database'), {_GRANTS}
  FROM pg_database d, to_jsonb(d) AS j, coalesce(datacl, acldefault('d', datdba)) AS acl
 WHERE datname <> 'template0' AND datconnlimit <> -2 ORDER BY 1
"""
LARGE_OBJECTS: Final = f"""
SELECT oid, pg_get_userbyid(lomowner), obj_description(oid, 'pg_largeobject'),
       CASE WHEN acl IS NOT NULL THEN {_GRANTS} END
  FROM (SELECT oid, lomowner, lomacl AS acl FROM pg_largeobject_metadata WHERE oid > %s::oid ORDER BY 1 LIMIT 200) AS o
"""
"""The next few after an OID. A transaction needs a lock for each."""

CLOSED_DATABASES: Final = """
SELECT 1 FROM pg_database d JOIN pg_replication_slots ON datoid = d.oid
 WHERE NOT datallowconn AND starts_with(slot_name, %s)
"""
"""A completed cutover has dropped the slots."""
STARTING_SESSIONS: Final = """
SELECT 1 FROM pg_locks WHERE classid = 'pg_database'::regclass AND objid = ANY (%s::oid[]) AND mode = 'RowExclusiveLock'
"""
"""A backend holds this lock from before it checks ``datallowconn`` until it is in ``pg_stat_activity``."""
OTHER_SESSIONS: Final = """
SELECT pid, format('process %%s (%%s) in database %%I', pid, concat_ws(', ', usename, nullif(application_name, ''),
                   host(client_addr), coalesce(state, backend_type)), datname)
  FROM pg_stat_activity WHERE datid = ANY (%s::oid[]) AND pid <> ALL (%s::int[])
   AND coalesce(backend_type, '') NOT IN ('autovacuum worker', 'parallel worker')
   AND NOT EXISTS (SELECT FROM pg_replication_slots WHERE active_pid = pid AND starts_with(slot_name, %s))
"""
PREPARED_TRANSACTIONS: Final = """
SELECT format('prepared transaction %%L in database %%I', gid, database) FROM pg_prepared_xacts
 WHERE database = ANY (%s::name[])
"""
SLOT: Final = """
SELECT restart_lsn IS NULL OR wal_status = 'lost' OR to_jsonb(s) ->> 'invalidation_reason' IS NOT NULL,
       greatest(pg_current_wal_lsn() - confirmed_flush_lsn, 0)::bigint,
       greatest(pg_current_wal_lsn() - restart_lsn, 0)::bigint
  FROM pg_replication_slots s WHERE slot_name = %s
"""
# latest_end_lsn is that of the last keepalive message, which the worker reads after all earlier transactions.
SUBSCRIPTION_PROGRESS: Final = f"""
SELECT (SELECT count(*) FROM {LOGGED_TABLES}),
       (SELECT count(*) FROM pg_subscription_rel WHERE srsubid = s.oid AND srsubstate = 'r'),
       (SELECT coalesce(sum(bytes_processed), 0)::bigint FROM pg_stat_progress_copy WHERE datid = s.subdbid),
       greatest(latest_end_lsn - '0/0', (
           SELECT remote_lsn - '0/0' FROM pg_replication_origin_status WHERE external_id = 'pg_' || s.oid), 0)::bigint,
       pid, ARRAY(SELECT pid FROM pg_stat_subscription WHERE subid = s.oid AND relid IS NOT NULL)
  FROM (SELECT oid, subdbid FROM {SUBSCRIPTION}) AS s LEFT JOIN pg_stat_subscription ON subid = s.oid AND relid IS NULL
"""
FINISHED_COPIES: Final = """
SELECT srrelid::regclass::text, format('pg_%s_sync_%s_%s', srsubid, srrelid, system_identifier)
  FROM pg_subscription_rel, pg_control_system() WHERE srsubstate = 'f'
"""
"""The tables that have been copied but have not caught up, each with the slot that it needs for that."""
