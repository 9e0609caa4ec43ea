"""The SQL objects that an upgrade keeps in every database, and the catalog queries about a user's objects (pure).

The function ``read_fence`` returns ``2 * generation``, plus 1 while writes are refused, and never decreases. The value
is in the function's text, because every transaction sees the newest definition, whatever its snapshot, and only a
superuser can change it. Each writing transaction holds a lock on the table ``marker``, so an exclusive lock on that
table waits for all of them. Its one row is replicated, and shows how far a subscriber has got.
See docs/internals/decisions/2026-12-26-upgrade-fence.md.
"""

import hashlib
import re
from typing import Final

from holdfast.core.model.session_options import ALLOW_DDL, LOGIN_PATTERN
from holdfast.postgres.exemption import exempt

NAME: Final = "holdfast_upgrade"
"""The name of the schema, the role, the triggers, the publications and the subscriptions."""
FENCE_VALUE: Final = f"{NAME}.read_fence()"
LOCK_FENCE: Final = f"LOCK {NAME}.undo IN EXCLUSIVE MODE"
"""Serializes changes of the fence, and the statements that depend on its value."""
SUBSCRIPTION: Final = f"""pg_subscription
 WHERE subname = '{NAME}' AND subdbid = (SELECT oid FROM pg_database WHERE datname = current_database())"""
"""The FROM and WHERE clauses for the upgrade's subscription in the current database."""
SLOT_PATTERN: Final = "^upgrade_.*_[0-9a-f]{8}$"
"""Matches the results of `get_slot_name`."""
DDL_EVENTS: Final = ("ddl_command_start", "ddl_command_end", "sql_drop", "table_rewrite")
_IS_SUPERUSER: Final = "(SELECT rolsuper FROM pg_roles WHERE rolname = current_user)"

INSTALL: Final = exempt(rf"""
CREATE SCHEMA {NAME};
CREATE FUNCTION {NAME}.write_fence(state bigint) RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    EXECUTE format('CREATE OR REPLACE FUNCTION {FENCE_VALUE} RETURNS bigint LANGUAGE plpgsql AS %L',
                   format('BEGIN RETURN %s::bigint; END', state));
END $$;
SELECT {NAME}.write_fence(0);
CREATE TABLE {NAME}.marker (number bigint PRIMARY KEY) USING heap WITH (autovacuum_enabled = off);
INSERT INTO {NAME}.marker VALUES (0);
CREATE TABLE {NAME}.undo (statement text PRIMARY KEY) USING heap WITH (autovacuum_enabled = off);
-- Not a comment, which everyone could read: the hash of a role depends on its password.
CREATE TABLE {NAME}.definitions (hashes jsonb, templates jsonb) USING heap WITH (autovacuum_enabled = off);
INSERT INTO {NAME}.definitions DEFAULT VALUES;

-- Privileges do not suffice, because members of pg_write_all_data may write to every table.
CREATE FUNCTION {NAME}.require_superuser() RETURNS trigger LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF NOT {_IS_SUPERUSER} THEN
        RAISE insufficient_privilege USING MESSAGE = format('permission denied for table %s', TG_RELID::regclass);
    END IF;
    RETURN NULL;
END $$;
CREATE TRIGGER protect BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON {NAME}.marker
    EXECUTE FUNCTION {NAME}.require_superuser();
CREATE TRIGGER protect BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON {NAME}.undo
    EXECUTE FUNCTION {NAME}.require_superuser();
CREATE TRIGGER protect BEFORE INSERT OR UPDATE OR DELETE OR TRUNCATE ON {NAME}.definitions
    EXECUTE FUNCTION {NAME}.require_superuser();
ALTER TABLE {NAME}.definitions ENABLE ALWAYS TRIGGER protect;
ALTER TABLE {NAME}.marker ENABLE ALWAYS TRIGGER protect;
ALTER TABLE {NAME}.undo ENABLE ALWAYS TRIGGER protect;
CREATE PUBLICATION {NAME} FOR TABLE {NAME}.marker;

CREATE FUNCTION {NAME}.check_fence() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    IF pg_replication_origin_session_is_setup() THEN
        RETURN NULL;
    END IF;
    LOCK {NAME}.marker IN ROW SHARE MODE;
    IF {FENCE_VALUE} % 2 = 1 THEN
        RAISE read_only_sql_transaction USING
            MESSAGE = format('cannot run %s on table %s: this cluster is fenced', TG_OP, TG_RELID::regclass),
            DETAIL = 'A major upgrade has made another cluster the writable one, or is doing so.',
            HINT = 'Connect through the proxy. See "holdfast upgrade major status".';
    END IF;
    IF TG_OP = 'TRUNCATE' THEN  -- only partitions are replicated, so a subscriber would fail at the parent's key
        IF EXISTS (SELECT FROM pg_constraint JOIN pg_class c ON c.oid = conrelid
                    WHERE confrelid = TG_RELID AND relkind = 'p') THEN
            RAISE object_not_in_prerequisite_state USING
                MESSAGE = format('cannot truncate table %s during a major upgrade', TG_RELID::regclass),
                DETAIL = 'A partitioned table references it, and logical replication would stop.',
                HINT = 'Use DELETE until "holdfast upgrade major finish".';
        END IF;
    END IF;
    RETURN NULL;
END $$;

CREATE FUNCTION {NAME}.refuse_ddl() RETURNS event_trigger LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    is_refused boolean;
BEGIN
    IF TG_TAG = 'REINDEX' THEN
        RETURN;
    ELSIF current_setting('session_replication_role') = 'replica' AND current_setting('{ALLOW_DDL}', true) = 'on'
          AND {_IS_SUPERUSER} THEN
        RETURN;  -- data loaders also use the first parameter, and other roles can be granted it
    ELSIF TG_EVENT = 'ddl_command_start' THEN  -- a later error would not roll these back, or would come too late
        is_refused := TG_TAG ~ 'SUBSCRIPTION|REFRESH|DROP OWNED' OR current_query() ~* '\mconcurrently\M';
    ELSIF TG_EVENT = 'table_rewrite' THEN
        is_refused := relpersistence <> 't' FROM pg_class WHERE oid = pg_event_trigger_table_rewrite_oid();
    ELSIF TG_EVENT = 'sql_drop' THEN
        is_refused := EXISTS (SELECT FROM pg_event_trigger_dropped_objects() WHERE original AND NOT is_temporary);
    ELSE
        is_refused := EXISTS (SELECT FROM pg_event_trigger_ddl_commands() WHERE schema_name IS DISTINCT FROM 'pg_temp');
    END IF;
    IF is_refused THEN
        RAISE object_not_in_prerequisite_state USING
            MESSAGE = format('cannot run %s during a major upgrade', TG_TAG),
            DETAIL = 'Logical replication would not apply it to the other cluster.',
            HINT = 'Run it after "holdfast upgrade major finish" or "holdfast upgrade major abort".';
    END IF;
END $$;
{" ".join(f"CREATE EVENT TRIGGER {NAME}_{e} ON {e} EXECUTE FUNCTION {NAME}.refuse_ddl();" for e in DDL_EVENTS)}
{" ".join(f"ALTER EVENT TRIGGER {NAME}_{e} ENABLE ALWAYS;" for e in DDL_EVENTS)}

CREATE FUNCTION {NAME}.settle(generation bigint, is_active boolean) RETURNS void LANGUAGE plpgsql SECURITY DEFINER
SET search_path = pg_catalog, pg_temp SET session_replication_role = replica SET {ALLOW_DDL} = 'on' AS $$
DECLARE
    state bigint := 2 * generation + (NOT is_active)::int;
BEGIN
    IF session_user NOT IN ('postgres', '{NAME}') THEN  -- default privileges may have granted EXECUTE
        RAISE insufficient_privilege;
    END IF;
    {LOCK_FENCE};
    IF {FENCE_VALUE} > state OR generation % 2 = 1 THEN
        RETURN;
    ELSIF is_active AND EXISTS (SELECT FROM {SUBSCRIPTION} AND subenabled) THEN
        ALTER SUBSCRIPTION {NAME} DISABLE;
    ELSIF NOT is_active AND EXISTS (SELECT FROM {SUBSCRIPTION} AND NOT subenabled) THEN
        ALTER SUBSCRIPTION {NAME} ENABLE;
    END IF;
    IF {FENCE_VALUE} < state THEN
        PERFORM {NAME}.write_fence(state);
    ELSE  -- the commit must still wait until the standbys have the earlier change
        PERFORM pg_logical_emit_message(true, 'heartbeat.holdfast', '');
    END IF;
END $$;
GRANT USAGE ON SCHEMA {NAME} TO {NAME};
GRANT EXECUTE ON FUNCTION {NAME}.settle TO {NAME};

DO $$
DECLARE
    routine regprocedure;
    grantee text;
BEGIN
    EXECUTE format('GRANT CONNECT ON DATABASE %I TO {NAME}', current_database());
    FOR routine, grantee IN
        SELECT p.oid, CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END
          FROM pg_proc p, aclexplode(coalesce(proacl, acldefault('f', proowner))) a
         WHERE pronamespace = 'pg_catalog'::regnamespace AND a.grantee <> proowner AND a.grantor = proowner
           AND NOT a.is_grantable AND proname ~ '^(lowrite|lo_(create?|from_bytea|import|put|truncate(64)?|unlink))$'
    LOOP
        EXECUTE format('REVOKE EXECUTE ON FUNCTION %s FROM %s', routine, grantee);
        INSERT INTO {NAME}.undo VALUES (format('GRANT EXECUTE ON FUNCTION %s TO %s', routine, grantee));
    END LOOP;
END $$
""")
"""The statements that create the objects in one database, in one transaction. The role must exist.

The trigger functions avoid the word EXECUTE, after which the proxy would check the session's state at every write.
"""

RELATIONS: Final = f"""(
SELECT c.*, nspname, c.oid::regclass::text AS name FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
 WHERE relpersistence <> 't' AND nspname !~ '^pg_' AND nspname NOT IN ('information_schema', '{NAME}')
   AND (current_database(), nspname) <> ('postgres', 'holdfast')) AS c"""
_HAS_NO_KEY: Final = "pg_get_replica_identity_index(c.oid) IS NULL"
_HAS_NO_IDENTITY: Final = f"CASE relkind WHEN 'r' THEN relreplident <> 'f' AND {_HAS_NO_KEY} END"

_READ_COLUMNS: Final = "pg_get_userbyid(relowner), name, oid, nspname, relname, relkind::text"
TABLES: Final = f"SELECT {_READ_COLUMNS} FROM {RELATIONS} WHERE relkind = 'r' ORDER BY relowner, name"
SEQUENCES: Final = f"SELECT name, oid, nspname, relname FROM {RELATIONS} WHERE relkind = 'S'"
UNPREPARED_TABLES: Final = f"""
SELECT name, relkind = 'r', {_HAS_NO_IDENTITY}
  FROM {RELATIONS} WHERE relkind IN ('r', 'p')
   AND NOT EXISTS (SELECT FROM pg_trigger WHERE tgrelid = c.oid AND tgname = '{NAME}')
"""
"""Name, whether the table stores rows, and whether it lacks a replica identity."""
KEYLESS_TABLES: Final = f"""
SELECT name FROM {RELATIONS} WHERE CASE relkind WHEN 'r' THEN {_HAS_NO_KEY} END
   AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indisprimary AND indimmediate AND relreplident = 'f')
"""
"""The tables whose rows a subscriber must find by comparing all columns."""
REFUSALS: Final = f"""
SELECT format('table %s has no replica identity', name),
       format('add a primary key that is not deferrable, or run ALTER TABLE %s REPLICA IDENTITY FULL, which is cheap '
              'if rows are only inserted', name)
  FROM {RELATIONS} WHERE {_HAS_NO_IDENTITY}
UNION ALL
SELECT format('the replica identity of table %s would contain the generated column %I', name, attname),
       'add a primary key or a REPLICA IDENTITY USING INDEX without generated columns'
  FROM {RELATIONS} JOIN pg_attribute ON attrelid = c.oid AND attgenerated <> '' AND NOT attisdropped
 WHERE CASE relkind WHEN 'r' THEN relreplident = 'f' OR {_HAS_NO_KEY} OR EXISTS (
       SELECT FROM pg_index WHERE indexrelid = pg_get_replica_identity_index(c.oid) AND attnum = ANY (indkey)) END
UNION ALL
SELECT format('trigger %I on table %s would also fire for replicated rows', tgname, name),
       'use ALTER TABLE ... ENABLE TRIGGER instead of ENABLE ALWAYS or ENABLE REPLICA'
  FROM {RELATIONS} JOIN pg_trigger ON tgrelid = c.oid WHERE tgenabled IN ('A', 'R') AND tgname <> '{NAME}'
UNION ALL
SELECT format('%s {NAME} was not created by the upgrade', kind), 'rename it' FROM (
    SELECT 'schema' FROM pg_namespace WHERE nspname = '{NAME}' AND pg_get_userbyid(nspowner) <> current_user
    UNION SELECT 'publication' FROM pg_publication
           WHERE pubname = '{NAME}' AND pg_get_userbyid(pubowner) <> current_user
    UNION SELECT 'subscription' FROM {SUBSCRIPTION} AND pg_get_userbyid(subowner) <> current_user
    UNION SELECT 'role' FROM pg_roles WHERE rolname = '{NAME}' AND NOT rolreplication
    UNION SELECT format('on table %s, trigger', tgrelid::regclass) FROM pg_trigger
           WHERE tgname = '{NAME}' AND tgfoid IS DISTINCT FROM to_regprocedure('{NAME}.check_fence()')
) AS reserved (kind)
UNION ALL
SELECT format('the setting %s would make the subscription apply all rows as that role', setting),
       'run ALTER ROLE postgres SET role = none'
  FROM (SELECT setting FROM pg_db_role_setting LEFT JOIN pg_database d ON d.oid = setdatabase, unnest(setconfig) setting
         WHERE setting ~ '^role=' AND setrole IN (0, 'postgres'::regrole)
           AND (setdatabase = 0 OR datname = current_database())
         ORDER BY setrole = 0, setdatabase = 0 LIMIT 1) AS effective
 WHERE setting NOT IN ('role=none', 'role=postgres')
"""
INSTALLED_AT: Final = f"obj_description(to_regnamespace('{NAME}'), 'pg_namespace')::timestamptz"
"""A time after the commit of `INSTALL`, or NULL."""
UNRESTRICTED_SESSIONS: Final = f"""
SELECT format('process %s runs a transaction that began before schema changes were blocked', pid), 'end it'
  FROM pg_stat_activity
 WHERE datname = current_database() AND usesysid NOT IN (SELECT oid FROM pg_roles WHERE rolsuper)
   AND least(xact_start, CASE WHEN state = 'active' THEN query_start END,
             CASE WHEN backend_type = 'walsender' AND state <> 'idle' THEN backend_start END) < {INSTALLED_AT}
"""
"""Problem and fix for each session that may have changed the schema, or can do so without firing the event triggers.

Within a transaction, a session learns of new triggers only when it takes a lock. A WAL sender shows no ``xact_start``.
"""
PREPARED_TRANSACTIONS: Final = (
    "SELECT transaction::text, gid FROM pg_prepared_xacts WHERE database = current_database()"
)
IS_INSTALLED: Final = (
    f"SELECT 1 FROM pg_namespace JOIN pg_roles r ON r.oid = nspowner WHERE nspname = '{NAME}' AND rolsuper"
)
"""Returns a row if the schema exists and is a superuser's; another role could have put its own code there."""

_OWN_ROLES: Final = f"'^(holdfast_replication|{NAME})$|{LOGIN_PATTERN}'"
_PRIVILEGES: Final = f"""ARRAY(
           SELECT DISTINCT ROW(grantee::regrole, privilege_type, is_grantable)::text COLLATE "C"
             FROM aclexplode(acl) WHERE pg_get_userbyid(grantee) !~ {_OWN_ROLES} ORDER BY 1)"""
# Before PostgreSQL 16, a membership has neither inherit_option nor set_option, and behaves as with the values below.
SHARED_DEFINITIONS: Final = f"""
SELECT format('role %I', rolname), ROW(rolsuper, rolinherit, rolcreaterole, rolcreatedb, rolcanlogin, rolreplication,
       rolbypassrls, rolconnlimit, rolvaliduntil, CASE WHEN rolname <> 'postgres' THEN rolpassword END)::text
  FROM pg_authid WHERE rolname !~ {_OWN_ROLES} AND rolname !~ '^pg_'
UNION ALL
SELECT format('membership of %s in %s', member::regrole, roleid::regrole), ROW(bool_or(admin_option),
       bool_or(coalesce((to_jsonb(m) ->> 'inherit_option')::bool, rolinherit)),
       bool_or(coalesce((to_jsonb(m) ->> 'set_option')::bool, true)))::text
  FROM pg_auth_members m JOIN pg_authid r ON r.oid = member
 WHERE rolname !~ {_OWN_ROLES} AND NOT (rolname ~ '^pg_' AND pg_get_userbyid(roleid) ~ '^pg_') GROUP BY member, roleid
UNION ALL
SELECT format('database %I', datname), ROW(datdba::regrole, datallowconn, datconnlimit, {_PRIVILEGES})::text
  FROM pg_database, coalesce(datacl, acldefault('d', datdba)) AS acl WHERE datname <> 'template0'
UNION ALL
SELECT format('setting %s of %s in %s', lower(split_part(setting, '=', 1)), coalesce(rolname, 'all roles'),
              coalesce(datname, 'all databases')), substr(setting, strpos(setting, '='))
  FROM pg_db_role_setting LEFT JOIN pg_authid r ON r.oid = setrole LEFT JOIN pg_database d ON d.oid = setdatabase,
       unnest(setconfig) AS setting WHERE coalesce(rolname, '') !~ {_OWN_ROLES}
UNION ALL
SELECT format('tablespace %I', spcname), ROW(spcowner::regrole, {_PRIVILEGES})::text
  FROM pg_tablespace, coalesce(spcacl, acldefault('t', spcowner)) AS acl
"""
"""Description and state of the objects for which no event trigger fires, in a form that all versions share."""
PARAMETER_PRIVILEGES: Final = f"""
SELECT format('privileges on parameter %s', parname), {_PRIVILEGES}::text
  FROM (SELECT parname, paracl AS acl FROM pg_parameter_acl) AS parameters
"""
"""The same for a catalog that exists from PostgreSQL 15 on."""
DEFINITIONS: Final = f"""
SELECT format('relation %s', name), ROW(relkind, relowner::regrole, ARRAY(
           SELECT ROW(attname, format_type(atttypid, atttypmod))::text FROM pg_attribute
            WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped AND relkind = 'r' ORDER BY attnum))::text
  FROM {RELATIONS}
 WHERE NOT EXISTS (SELECT FROM pg_depend WHERE classid = 'pg_class'::regclass AND objid = c.oid AND deptype = 'e')
UNION ALL
SELECT 'large objects', ROW((SELECT sum(hashtextextended(ROW(oid, lomowner::regrole)::text, 0))
       FROM pg_largeobject_metadata), sum(hashtextextended(ROW(loid, pageno, data)::text, 0)))::text FROM pg_largeobject
"""
"""The same for the objects of one database, which a superuser can change in spite of the event triggers."""
CATALOGS: Final = """
SELECT relname FROM pg_class WHERE relnamespace = 'pg_catalog'::regnamespace AND relkind = 'r' AND NOT relisshared
   AND relname NOT IN ('pg_statistic', 'pg_statistic_ext_data')
"""
"""The catalogs that define the objects of one database."""
_IS_EXPOSED_SEQUENCE: Final = """relkind = 'S' AND NOT (
    SELECT pg_has_role(CASE nspowner WHEN 'pg_database_owner'::regrole THEN datdba ELSE nspowner END, relowner, 'USAGE')
      FROM pg_namespace n, pg_database WHERE n.oid = relnamespace AND datname = current_database())"""
"""True if the schema's owner would gain privileges by giving the sequence's name to a view."""
EXPOSED_SEQUENCE_VALUES: Final = (
    f"SELECT name, pg_sequence_last_value(oid) FROM {RELATIONS} WHERE {_IS_EXPOSED_SEQUENCE}"
)
"""These are read by OID, which yields NULL until the first ``nextval``."""
STORED_RELATIONS: Final = f"""
SELECT {_READ_COLUMNS} FROM {RELATIONS}
 WHERE relkind IN ('r', 'm', 'S') AND relispopulated AND NOT ({_IS_EXPOSED_SEQUENCE}) ORDER BY relowner
"""
"""The other relations that have rows of their own."""
SEQUENCE_CACHE_SIZES: Final = f"SELECT name, seqcache FROM {RELATIONS} JOIN pg_sequence ON seqrelid = c.oid"
_TABLE_VERSION: Final = "count(*), sum(hashtextextended(xmin::text, 0))"
"""Also changes if a row is deleted and inserted again, since the copy may have been made in between."""
VERSIONS: Final = {"r": _TABLE_VERSION, "m": _TABLE_VERSION, "S": "last_value, is_called"}
"""By ``relkind``: the select list for a relation of a template, which is compared with its own earlier state."""
_MAINTAINED_COLUMNS: Final = (
    "{relfilenode, relpages, reltuples, relallvisible, relallfrozen, relfrozenxid, relminmxid, relhasindex, "
    "relhasrules, relhastriggers, relhassubclass}"
)
"""The columns of ``pg_class`` that VACUUM, ANALYZE and REINDEX change."""
LARGE_OBJECT_VERSIONS: Final = """
SELECT ROW(count(*), sum(xmin::text::bigint))::text
  FROM (SELECT xmin FROM pg_largeobject UNION ALL SELECT xmin FROM pg_largeobject_metadata) AS versions
"""
"""A value that changes with every committed write of a large object. It is much cheaper than a hash of the data."""


def build_catalog_version(catalog: str) -> str:
    """Return a query for one row that changes with each write to ``catalog``, apart from routine maintenance."""
    version = "xmin::text::bigint"
    condition = "true"
    if catalog == "pg_class":
        version = f"hashtextextended((to_jsonb(c) - '{_MAINTAINED_COLUMNS}'::text[])::text, 0)"
    elif catalog == "pg_namespace":
        condition = "nspname !~ '^pg_(toast_)?temp_'"  # these outlive their sessions
    return f"SELECT '{catalog}', count(*), sum({version}) FROM {catalog} c WHERE {condition}"


def get_slot_name(database: str) -> str:
    """Return the name of a database's logical slot, which is the same in both clusters."""
    readable = re.sub(r"[^a-z0-9]", "_", database.lower())[:40]
    return f"upgrade_{readable}_{hashlib.sha256(database.encode()).hexdigest()[:8]}"
