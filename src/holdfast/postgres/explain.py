"""EXPLAIN of a client's statement, with no more privileges than the client has.

Planning may call functions written by the client, so the statement is only sent through an owner login. The transaction
is read-only, has short timeouts, and is rolled back.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Mapping
from typing import Any, Final

import psycopg

from holdfast.core.model.errors import PostgresError
from holdfast.core.model.quoting import quote_literal
from holdfast.core.sql.lexer import split_standard
from holdfast.postgres.admin import connect_admin
from holdfast.postgres.owner_login import NO_LOGIN_TRIGGERS, create_login
from holdfast.postgres.session import Connection, format_error, is_rejection

PLANNING_TIMEOUT_MS = 60_000
"""Time for planning one query on the restored backup of `holdfast migrate check --rehearse`."""


_NO_LOGGING_SETTINGS: Final[Mapping[str, str]] = {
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
    "default_transaction_read_only": "on",
}
# Every name is qualified, because the database's owner or a third role's code may choose the search path.
_PARAMETERS_QUERY = "SELECT pg_catalog.cardinality(parameter_types) FROM pg_catalog.pg_prepared_statements"
_EXPLAIN_SQL = """
DO $$ DECLARE plan pg_catalog.text; BEGIN
    EXECUTE 'EXPLAIN (FORMAT JSON, VERBOSE) EXECUTE holdfast_planned{arguments}' INTO plan;
    PERFORM pg_catalog.set_config('holdfast.plan', pg_catalog.left(plan, {length}), true);
END $$
"""
"""The server truncates the plan, whose size the client can choose."""
_PLAN_LENGTH_MAX: Final = 1_000_000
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
           '"$user", public'),
       (SELECT extnamespace::regnamespace::text FROM pg_extension WHERE extname = 'hypopg')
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
    dsn: str,
    user: str,
    text: str,
    index: str | None = None,
    *,
    is_complete: bool = False,
    settings: Mapping[str, str] | None = None,
) -> Mapping[str, Any]:
    """Return the generic plan (``Plan`` in EXPLAIN's JSON) of a statement as ``user``. Raises `PlanUnavailableError`.

    ``dsn`` is the superuser's. ``index`` is a CREATE INDEX statement to simulate with hypopg. Unless ``is_complete``,
    the text may have been truncated by pg_stat_activity. ``settings`` override the limits.
    """
    statements = [build_prepare_statement(text)]
    limits = {**_LIMITS, **(settings or {})}
    try:
        async with asyncio.timeout(PLANNING_TIMEOUT_MS / 1000):  # a function can ignore statement_timeout
            async with await connect_admin(dsn, limits, close_on_cancel=True) as admin:
                cursor = await admin.execute(_CLIENT_CONTEXT_QUERY, (len(text.encode(errors="replace")), user))
                ((fits, search_path, hypopg_schema),) = await cursor.fetchall()
            if not (is_complete or fits):
                raise PlanUnavailableError("statement text is truncated. Raise track_activity_query_size")
            if index is not None:
                if hypopg_schema is None:
                    raise PlanUnavailableError("extension hypopg is not installed")
                statements.insert(
                    0, f"SELECT {hypopg_schema}.hypopg_create_index({quote_literal(index)}::pg_catalog.text)"
                )
            async with create_login(dsn, user, {**_NO_LOGGING_SETTINGS, **NO_LOGIN_TRIGGERS}) as login:
                return await _explain(await login.connect(dsn, {**limits, "search_path": search_path}), statements)
    except PlanUnavailableError:
        raise
    except (PostgresError, psycopg.Error, TimeoutError) as error:
        raise PlanUnavailableError(f"not planned: {str(error).strip() or 'timeout'}") from error


async def _explain(session: Connection, statements: list[str]) -> Mapping[str, Any]:
    """Run ``statements``, return the plan of the one that they prepare, and close the session without a commit."""
    try:
        for statement in ("BEGIN", *statements):
            await session.execute(statement.encode(), binary=True)  # this protocol accepts only a single statement
        (count,) = await (await session.execute(_PARAMETERS_QUERY)).fetchone() or (0,)
        arguments = f"({', '.join(['NULL'] * count)})" if count else ""
        await session.execute(_EXPLAIN_SQL.format(arguments=arguments, length=_PLAN_LENGTH_MAX).encode())
        ((explained,),) = await (await session.execute("SHOW holdfast.plan")).fetchall()
    except psycopg.Error as error:
        # The server's message may quote the statement.
        failure = PlanUnavailableError(f"could not plan the statement (SQLSTATE {error.sqlstate})")
        failure.server_message = format_error(error) if is_rejection(error) else None
        raise failure from None
    finally:
        await session.close()
    try:
        plan: Mapping[str, Any] = json.loads(explained)[0]["Plan"]
    except json.JSONDecodeError:
        raise PlanUnavailableError("plan is too large") from None
    return plan
