"""EXPLAIN of a client's statement, with no more privileges than the client has.

Planning may call functions written by the client, so the agent's superuser never parses the statement. It is planned
inside a SECURITY DEFINER function owned by the client's role, where the role cannot be reset (PostgreSQL manual, "SET
ROLE"). The transaction is read-only, has short timeouts, and is rolled back.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from holdfast.core.model.errors import PostgresError
from holdfast.core.sql.lexer import split_standard
from holdfast.postgres.as_owner import build_revocation
from holdfast.postgres.session import SuperuserSession, is_rejection

NO_LOGGING_SETTINGS: Final[Mapping[str, str]] = {
    "log_min_messages": "panic",
    "log_min_error_statement": "panic",
    "log_statement": "none",
    "log_min_duration_statement": "-1",
    "log_min_duration_sample": "-1",
    "log_transaction_sample_rate": "0",
    "log_duration": "off",
    "track_activities": "off",
    "auto_explain.log_min_duration": "-1",
    "pg_stat_statements.track": "none",
    "pgaudit.log": "none",
}
"""Settings that keep the statement's constants out of the server log and statistics."""

_LIMITS: Final[Mapping[str, str]] = {
    "statement_timeout": "1s",
    "lock_timeout": "100ms",
    "idle_in_transaction_session_timeout": "10s",
    "row_security": "on",
    "plan_cache_mode": "force_generic_plan",
    "standard_conforming_strings": "on",
    "jit": "off",
    "client_encoding": "UTF8",
}
PLANNING_SETTINGS: Final = {**NO_LOGGING_SETTINGS, **_LIMITS}

# Every name is qualified, because the database's owner or a third role's code may choose the search path.
_PLAN_FUNCTION_SQL = """
CREATE FUNCTION pg_temp.holdfast_plan(statement text, path text) RETURNS json
LANGUAGE plpgsql SECURITY DEFINER AS $function$
DECLARE
    parameters int;
    plan json;
BEGIN
    PERFORM pg_catalog.set_config('search_path', path, true);
    EXECUTE statement;
    SELECT pg_catalog.cardinality(parameter_types) INTO STRICT parameters
      FROM pg_catalog.pg_prepared_statements WHERE name OPERATOR(pg_catalog.=) 'holdfast_planned';
    EXECUTE pg_catalog.concat('EXPLAIN (FORMAT JSON, VERBOSE) EXECUTE holdfast_planned',
        CASE WHEN parameters OPERATOR(pg_catalog.>) 0
             THEN pg_catalog.concat('(NULL', pg_catalog.repeat(', NULL', parameters OPERATOR(pg_catalog.-) 1), ')') END)
      INTO plan;
    RETURN CASE WHEN pg_catalog.length(plan::pg_catalog.text) OPERATOR(pg_catalog.<=) 1000000 THEN plan END;
END
$function$
"""
_REVOKE_SQL = f"DO $$ BEGIN {build_revocation('pg_temp.holdfast_plan(text, text)')} END $$"
_ALTER_OWNER_QUERY = "SELECT format('ALTER FUNCTION pg_temp.holdfast_plan(text, text) OWNER TO %%I', %s::text)"
# Planning runs functions. Since the statement ran, the owner of a table, schema or database may have changed what its
# names refer to, and no rollback undoes an access to the host. A superuser is a member of every role.
_HOST_ACCESS_QUERY = """
SELECT 1 FROM unnest('{pg_execute_server_program, pg_read_server_files, pg_write_server_files}'::name[]) AS host_role
 WHERE pg_has_role(%s::name, host_role, 'USAGE')
"""
_CLIENT_CONTEXT_QUERY = """
SELECT %s::int < (SELECT setting::int - 1 FROM pg_settings WHERE name = 'track_activity_query_size'),
       coalesce(
           (SELECT substr(setting, 13)
              FROM pg_db_role_setting s, unnest(s.setconfig) AS setting
              LEFT JOIN pg_roles r ON r.rolname = %s::text
             WHERE setting LIKE 'search\\_path=%%' AND s.setrole IN (0, r.oid)
               AND s.setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database()))
             ORDER BY s.setrole = 0, s.setdatabase = 0 LIMIT 1),
           (SELECT setting FROM pg_file_settings WHERE name = 'search_path' AND applied),
           '"$user", public')
"""

_READ_KEYWORDS: Final = frozenset(("select", "with", "values", "table", ""))
_WRITE_KEYWORDS: Final = frozenset(("insert", "update", "delete"))


class PlanUnavailableError(PostgresError):
    """Failure to plan a statement. The message never quotes the statement."""

    server_message: str | None = None
    """The server's reason for rejecting the statement, which may quote it."""


def build_prepare_statement(text: str) -> str:
    """Wrap a single plannable statement in PREPARE. Raises `PlanUnavailableError` for any other input.

    The parentheses make a semicolon a syntax error, so the text cannot inject a second statement.
    """
    statements = split_standard(text.encode(errors="replace"))
    keyword = statements[0].word(0) if len(statements) == 1 else None
    body = statements[0].text.encode("latin-1").decode() if statements else ""
    if keyword in _READ_KEYWORDS:
        return f"PREPARE holdfast_planned AS (\n{body}\n)"
    if keyword in _WRITE_KEYWORDS:
        return f"PREPARE holdfast_planned AS WITH holdfast_planned AS (\n{body}\n) SELECT 1"
    raise PlanUnavailableError("not a single SELECT, INSERT, UPDATE or DELETE statement")


async def make_plan(
    session: SuperuserSession, user: str, text: str, index: str | None = None, *, is_complete: bool = False
) -> Mapping[str, Any]:
    """Return the generic plan (``Plan`` in EXPLAIN's JSON) of a statement as ``user``. Raises `PlanUnavailableError`.

    ``session`` must be new and use `PLANNING_SETTINGS`; it is closed afterwards. ``index`` is a CREATE INDEX statement
    to simulate with hypopg. Unless ``is_complete``, the text may have been truncated by pg_stat_activity.
    """
    prepare_sql = build_prepare_statement(text)
    size_bytes = len(text.encode(errors="replace"))
    try:
        await session.fetch("BEGIN READ WRITE")
        if await session.fetch(_HOST_ACCESS_QUERY, (user,)):
            raise PlanUnavailableError("not planned, because its user is a superuser or can access the host")
        ((fits, search_path),) = await session.fetch(_CLIENT_CONTEXT_QUERY, (size_bytes, user))
        if not (is_complete or fits):
            raise PlanUnavailableError("statement text is truncated. Raise track_activity_query_size")
        if index is not None:
            await _create_hypothetical_index(session, index)
        await session.fetch(_PLAN_FUNCTION_SQL)
        ((alter_owner_sql,),) = await session.fetch(_ALTER_OWNER_QUERY, (user,))
        await session.fetch(alter_owner_sql)
        await session.fetch(_REVOKE_SQL)
        await session.fetch("SET TRANSACTION READ ONLY")
        # The client's code may now change the session, so it must not be reused.
        ((explained,),) = await session.fetch(
            "SELECT pg_temp.holdfast_plan(%s::text, %s::text)", (prepare_sql, search_path)
        )
    except PlanUnavailableError:
        raise
    except PostgresError as error:
        # The server's message may quote the statement.
        code = getattr(error.__cause__, "sqlstate", None)
        failure = PlanUnavailableError(f"could not plan the statement (SQLSTATE {code})")
        failure.server_message = str(error).removeprefix("PostgreSQL: ") if is_rejection(error) else None
        raise failure from None
    finally:
        await session.close()
    if explained is None:
        raise PlanUnavailableError("plan is too large")
    plan: Mapping[str, Any] = explained[0]["Plan"]
    return plan


async def _create_hypothetical_index(session: SuperuserSession, index: str) -> None:
    schemas = await session.fetch(
        "SELECT quote_ident(n.nspname) FROM pg_extension e JOIN pg_namespace n ON n.oid = e.extnamespace "
        "WHERE e.extname = 'hypopg'"
    )
    if not schemas:
        raise PlanUnavailableError("extension hypopg is not installed")
    await session.fetch(f"SELECT {schemas[0][0]}.hypopg_create_index(%s::text)", (index,))
