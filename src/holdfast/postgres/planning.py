"""The plan of a statement that a client sent, made without running it, and with no more rights than the client had.

To plan a statement may call functions that its sender has written. So nothing of its text is looked at by the superuser
as who the agent comes: all of that happens inside of a function that belongs to the sender and runs with his rights
(SECURITY DEFINER), in which the role cannot be changed back (PostgreSQL manual, "SET ROLE"). The transaction reads
only, has little time, and is rolled back with the function.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from holdfast.model.errors import PostgresError
from holdfast.postgres.session import Session
from holdfast.wire.sql import split_statements

QUIET: Final[Mapping[str, str]] = {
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
"""The values in a statement are in no log because of us."""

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
PLANNING: Final = {**QUIET, **_LIMITS}
"""The settings of a session for `make_plan`."""

_FUNCTION = """
CREATE FUNCTION pg_temp.holdfast_plan(statement text, path text) RETURNS json
LANGUAGE plpgsql SECURITY DEFINER AS $function$
DECLARE
    parameters int;
    plan json;
BEGIN
    PERFORM pg_catalog.set_config('search_path', path, true);
    EXECUTE statement;
    SELECT pg_catalog.cardinality(parameter_types) INTO STRICT parameters
      FROM pg_catalog.pg_prepared_statements WHERE name = 'holdfast_planned';
    EXECUTE 'EXPLAIN (FORMAT JSON, VERBOSE) EXECUTE holdfast_planned'
        || CASE WHEN parameters > 0 THEN '(NULL' || pg_catalog.repeat(', NULL', parameters - 1) || ')' ELSE '' END
      INTO plan;
    RETURN CASE WHEN pg_catalog.length(plan::text) <= 1000000 THEN plan END;
END
$function$
"""
_OWNER = "SELECT format('ALTER FUNCTION pg_temp.holdfast_plan(text, text) OWNER TO %%I', %s::text)"
_SENDER = """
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

_READS: Final = frozenset(("select", "with", "values", "table", ""))
_WRITES: Final = frozenset(("insert", "update", "delete"))


class NoPlan(PostgresError):
    """The statement cannot be planned. The reason names nothing that is in it."""


def to_prepare(text: str) -> str:
    """The order that prepares a statement; raises NoPlan for several, or one that has no plan.

    In parentheses a semicolon is an error: whatever is in the text, no second statement is run with it.
    """
    found = split_statements(text.encode(errors="replace"))
    word = found[0].word(0) if len(found) == 1 else None
    own = found[0].text.encode("latin-1").decode() if found else ""
    if word in _READS:
        return f"PREPARE holdfast_planned AS (\n{own}\n)"
    if word in _WRITES:
        return f"PREPARE holdfast_planned AS WITH holdfast_planned AS (\n{own}\n) SELECT 1"
    raise NoPlan("it is not one statement that reads or writes rows")


async def make_plan(session: Session, user: str, text: str, index: str | None = None) -> Mapping[str, Any]:
    """The plan (``Plan`` of EXPLAIN) of what ``user`` sent, for any values of its parameters.

    ``session`` is a fresh one with the settings `PLANNING`, and of no use to anybody afterwards. ``index``: a CREATE
    INDEX that the planner is to take for done (extension hypopg). Raises NoPlan.
    """
    order, size_bytes = to_prepare(text), len(text.encode(errors="replace"))
    try:
        await session.fetch("BEGIN READ WRITE")
        ((is_whole, path),) = await session.fetch(_SENDER, (size_bytes, user))
        if not is_whole:
            raise NoPlan("it is longer than the server remembers: raise track_activity_query_size")
        if index is not None:
            await _assume(session, index)
        await session.fetch(_FUNCTION)
        ((owner,),) = await session.fetch(_OWNER, (user,))
        await session.fetch(owner)
        await session.fetch("SET TRANSACTION READ ONLY")
        # From here on the session may be as the sender wants it: it is used for nothing more.
        ((found,),) = await session.fetch("SELECT pg_temp.holdfast_plan(%s::text, %s::text)", (order, path))
    except NoPlan:
        raise
    except PostgresError as error:
        # What the server says may quote the statement.
        code = getattr(error.__cause__, "sqlstate", None)
        raise NoPlan(f"PostgreSQL does not plan it (SQLSTATE {code})") from None
    finally:
        await session.close()
    if found is None:
        raise NoPlan("its plan is too long")
    plan: Mapping[str, Any] = found[0]["Plan"]
    return plan


async def _assume(session: Session, index: str) -> None:
    schemas = await session.fetch(
        "SELECT quote_ident(n.nspname) FROM pg_extension e JOIN pg_namespace n ON n.oid = e.extnamespace "
        "WHERE e.extname = 'hypopg'"
    )
    if not schemas:
        raise NoPlan("the extension hypopg is not there")
    await session.fetch(f"SELECT {schemas[0][0]}.hypopg_create_index(%s::text)", (index,))
