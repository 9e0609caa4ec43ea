"""Preamble of a recovery script, which connects to a database and runs each statement as the table's owner.

Triggers, checks and index expressions are the owner's code, and the script is usually run by a superuser
(docs/internals/decisions/2026-12-25-user-code-runs-as-its-owner.md).
"""

from __future__ import annotations

import re
from typing import Final
from urllib.parse import quote, unquote

from holdfast.core.model.quoting import quote_literal, quote_regclass, quote_statement
from holdfast.core.model.session_options import build_parameters
from holdfast.postgres.as_owner import build_revocation

CONNECT: Final = "\\connect "
FINISH: Final = "CALL pg_temp.holdfast_finish();"
"""Must precede each COMMIT, which would run deferred triggers and held cursors as the session's user."""
_BY_URI: Final = "-reuse-previous=on postgresql:///"
_NO_ERROR_ROLLBACK: Final = " \\set ON_ERROR_ROLLBACK off"
"""With this psql option on, a COMMIT would go ahead after `FINISH` has failed."""
_PLAIN_NAME: Final = re.compile(r"[a-z_][a-z0-9_]*")

_SETTING_NAMES: Final = (
    "client_encoding", "standard_conforming_strings", "search_path", "row_security", "datestyle", "intervalstyle",
    "timezone", "lc_monetary", "extra_float_digits", "bytea_output", "array_nulls", "xmloption",
    "default_transaction_isolation",
)  # fmt: skip
_SETTINGS: Final = "\n".join(
    f"SET {name} = {value if name == 'search_path' else quote_literal(value)};"
    for name, value in build_parameters().items()
    if name in _SETTING_NAMES
)

# No line may begin like a transaction header or a psql command, because `extract` relies on those.
_PROCEDURES: Final = f"""\
-- These procedures run each statement with the privileges of its table's owner, never with yours if they are higher.
CREATE PROCEDURE pg_temp.holdfast_verify(runner oid) LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
BEGIN
  -- User code has run, and may have changed settings or the function that it ran in.
  {_SETTINGS.replace(chr(10), chr(10) + "  ")}
  PERFORM FROM pg_proc WHERE oid = to_regprocedure('pg_temp.holdfast_run(text)')
      AND proowner = runner AND prosecdef AND prorettype = 'int8'::regtype AND NOT proretset
      AND proacl = ARRAY[makeaclitem(runner, runner, 'EXECUTE', false)];
  IF NOT FOUND THEN
    RAISE 'code of role % changed function holdfast_run', runner::regrole;
  END IF;
END $$;
CREATE TEMPORARY TABLE holdfast_guard ();
CREATE FUNCTION pg_temp.holdfast_call(statement text) RETURNS int8 LANGUAGE plpgsql AS $$
DECLARE
  runner oid := (SELECT proowner FROM pg_proc WHERE oid = to_regprocedure('pg_temp.holdfast_run(text)'));
  changed int8;
BEGIN
  -- Any role could drop these procedures with DISCARD TEMP and replace them, but not while a temporary table is in use.
  SELECT pg_temp.holdfast_run(statement), count(*) INTO changed FROM pg_temp.holdfast_guard;
  CALL pg_temp.holdfast_verify(runner);
  RETURN changed;
END $$;
CREATE FUNCTION pg_temp.holdfast_fire(int) RETURNS int8 LANGUAGE plpgsql IMMUTABLE AS $$
BEGIN
  RETURN pg_temp.holdfast_call('SET CONSTRAINTS ALL IMMEDIATE'::pg_catalog.text);
END $$;
CREATE PROCEDURE pg_temp.holdfast_fire_deferred() LANGUAGE plpgsql AS $$
DECLARE
  runner oid := (SELECT proowner FROM pg_proc WHERE oid = to_regprocedure('pg_temp.holdfast_run(text)') AND prosecdef);
BEGIN
  EXECUTE 'CLOSE ALL';
  IF runner IS NOT NULL AND EXISTS (SELECT FROM pg_trigger WHERE tgdeferrable) THEN
    -- An index build is a security-restricted operation, in which a trigger cannot defer another one.
    CREATE TEMPORARY TABLE holdfast_restricted AS SELECT 1 AS one;
    CREATE INDEX ON pg_temp.holdfast_restricted (pg_temp.holdfast_fire(one));
    DROP TABLE pg_temp.holdfast_restricted;
    SET CONSTRAINTS ALL DEFERRED;
  END IF;
END $$;
CREATE PROCEDURE pg_temp.holdfast_finish() LANGUAGE plpgsql AS $$
DECLARE
  runner oid := (SELECT proowner FROM pg_proc WHERE oid = to_regprocedure('pg_temp.holdfast_run(text)'));
BEGIN
  CALL pg_temp.holdfast_fire_deferred();
  -- After the commit, a member of pg_read_all_data could call or alter this function from another session.
  -- It is not dropped, because the backend would keep the memory of every earlier one.
  IF runner IS NOT NULL THEN
    CREATE OR REPLACE FUNCTION pg_temp.holdfast_run(text) RETURNS int8 LANGUAGE plpgsql AS 'BEGIN RETURN 0; END';
    ALTER FUNCTION pg_temp.holdfast_run(text) OWNER TO CURRENT_USER;
    EXECUTE format('ALTER FUNCTION pg_temp.holdfast_run(text) RENAME TO holdfast_idle_%s', runner);
  END IF;
END $$;
CREATE FUNCTION pg_temp.holdfast_runner(target oid) RETURNS oid LANGUAGE plpgsql AS $$
DECLARE
  runner oid := (SELECT relowner FROM pg_class WHERE oid = target);
  others oid[];
BEGIN
  IF (SELECT rolsuper FROM pg_roles WHERE oid = runner) THEN
    -- GRANT ALL lets other roles attach triggers, also through partitions and foreign keys.
    WITH RECURSIVE reached (id) AS (
      SELECT target UNION SELECT child FROM reached JOIN (
        SELECT inhparent, inhrelid FROM pg_inherits UNION ALL SELECT confrelid, conrelid FROM pg_constraint
         WHERE confdeltype IN ('c', 'n', 'd') OR confupdtype IN ('c', 'n', 'd')
      ) AS edges (parent, child) ON parent = id)
    SELECT array_agg(DISTINCT author) INTO others
      FROM reached JOIN pg_class c ON c.oid = id JOIN pg_trigger t ON tgrelid = id AND NOT tgisinternal,
           LATERAL (SELECT proowner FROM pg_proc WHERE oid = tgfoid UNION ALL SELECT c.relowner
                    UNION ALL SELECT grantee FROM aclexplode(c.relacl)
                               WHERE privilege_type = 'TRIGGER' AND tgqual IS NOT NULL) AS authors (author)
     WHERE author NOT IN (SELECT oid FROM pg_roles WHERE rolsuper);
    IF cardinality(others) > 1 OR others[1] = 0 THEN
      RAISE 'table % belongs to a superuser, but several other roles control its triggers', target::regclass
        USING HINT = 'Give the table to an unprivileged role, or run the statement as such a role.';
    END IF;
    runner := coalesce(others[1], runner);
  END IF;
  RETURN CASE WHEN pg_has_role(runner, 'USAGE') THEN runner ELSE to_regrole(quote_ident(current_user))::oid END;
END $$;
CREATE PROCEDURE pg_temp.holdfast_apply(name text, statement text) LANGUAGE plpgsql AS $$
DECLARE
  target oid := name::regclass;
  runner oid := pg_temp.holdfast_runner(target);
  is_forced bool := (SELECT relforcerowsecurity AND pg_has_role(relowner, 'USAGE') FROM pg_class WHERE oid = target);
  changed int8;
  prepared text;
BEGIN
  PERFORM FROM pg_proc WHERE oid = to_regprocedure('pg_temp.holdfast_run(text)') AND proowner = runner AND prosecdef;
  IF NOT FOUND THEN
    CALL pg_temp.holdfast_finish();
    -- A function with its own search path looks for tables and types in the temporary schema first.
    PERFORM FROM pg_depend LEFT JOIN pg_class c ON classid = c.tableoid AND objid = c.oid
                           LEFT JOIN pg_type t ON classid = t.tableoid AND objid = t.oid
      WHERE refclassid = 'pg_namespace'::regclass AND refobjid = pg_my_temp_schema()
        AND NOT pg_has_role(coalesce(relowner, typowner), runner, 'USAGE');
    IF FOUND THEN
      RAISE 'cannot change table %, because another role has left temporary objects', name
        USING HINT = 'Run this transaction, or each owner''s part of it, in a new session.';
    END IF;
    FOR prepared IN SELECT p.name FROM pg_prepared_statements p WHERE from_sql LOOP
      EXECUTE format('DEALLOCATE %I', prepared);  -- another role may have replaced it
    END LOOP;
    -- Roles never share a function, because a cursor or a cached expression keeps the permission to call it.
    PERFORM FROM pg_proc WHERE oid = to_regprocedure(format('pg_temp.holdfast_idle_%s(text)', runner))
        AND pg_get_userbyid(proowner) = current_user;
    IF FOUND THEN
      EXECUTE format('ALTER FUNCTION pg_temp.holdfast_idle_%s(text) RENAME TO holdfast_run', runner);
    END IF;
    CREATE OR REPLACE FUNCTION pg_temp.holdfast_run(text) RETURNS int8 LANGUAGE plpgsql SECURITY DEFINER
      AS 'DECLARE n int8; BEGIN EXECUTE $1; GET DIAGNOSTICS n = ROW_COUNT; RETURN n; END';
    EXECUTE format('ALTER FUNCTION pg_temp.holdfast_run(text) OWNER TO %s', runner::regrole);
    {build_revocation("pg_temp.holdfast_run(text)")}
  END IF;
  IF is_forced THEN
    EXECUTE format('ALTER TABLE %s NO FORCE ROW LEVEL SECURITY', target::regclass);
  END IF;
  changed := pg_temp.holdfast_call(statement);
  IF is_forced THEN
    CALL pg_temp.holdfast_fire_deferred();
    EXECUTE format('ALTER TABLE %s FORCE ROW LEVEL SECURITY', target::regclass);
  END IF;
  IF changed = 0 THEN
    RAISE WARNING 'no row of % was changed', name;
  END IF;
END $$;
"""


def build_preamble(database: str) -> str:
    """Return the lines that precede the transactions of a database."""
    # psql takes a name with "=" for a connection string, and a newline ends the command even within quotes.
    target = f'"{database}"' if _PLAIN_NAME.fullmatch(database) else _BY_URI + quote(database, safe="")
    return f"\n{CONNECT}{target}{_NO_ERROR_ROLLBACK}\n{_SETTINGS}\nSET role = none;\n{_PROCEDURES}"


def parse_connect(line: str) -> str:
    """Return the database that a line beginning with `CONNECT` names."""
    return unquote(line.removeprefix(CONNECT).removeprefix(_BY_URI).split()[0].strip('"'))


def build_call(schema: str, table: str, statement: str) -> str:
    """Return the line that runs a statement as the owner of a table."""
    return f"CALL pg_temp.holdfast_apply({quote_regclass(schema, table)}, {quote_statement(statement)});"
