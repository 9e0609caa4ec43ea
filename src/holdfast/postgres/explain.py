"""EXPLAIN of a client's statement, with no more privileges than the client has.

Planning may call functions, so the statement is only sent through an owner login. The transaction is read-only, has
short timeouts, and is rolled back.

The search path of the client's session is unknown, and names may have changed since it ran. The statement therefore
sees only schemas that no other role can change, and those that the client's role has put in its own ``search_path``.
"""

import asyncio
import json
import re
from collections.abc import Mapping
from typing import Any, Final

import psycopg

from holdfast.core.model.errors import PostgresError
from holdfast.core.model.quoting import format_name, quote_identifier, quote_literal
from holdfast.core.sql.lexer import split_standard
from holdfast.core.sql.schemas import list_schemas
from holdfast.postgres.admin import connect_admin
from holdfast.postgres.inventory import Fetch, bind_fetch
from holdfast.postgres.owner_login import NO_LOGIN_TRIGGERS, create_login
from holdfast.postgres.session import Connection

PLANNING_TIMEOUT_MS = 60_000
"""Limit of one call of `make_plan`, including the creation of its login."""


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
# Every name is qualified, because a third role's code may change the search path.
_PARAMETERS_QUERY = "SELECT pg_catalog.cardinality(parameter_types) FROM pg_catalog.pg_prepared_statements"
_EXPLAIN_SQL = """
DO $$ DECLARE plan pg_catalog.text; BEGIN
    EXECUTE 'EXPLAIN (FORMAT JSON, VERBOSE) EXECUTE holdfast_planned{arguments}' INTO plan;
    PERFORM pg_catalog.set_config('holdfast.plan', pg_catalog.left(plan, {length}), true);
END $$
"""
"""The server truncates the plan, whose size the client can choose."""
_PLAN_LENGTH_MAX: Final = 1_000_000
_TEXT_LIMIT_QUERY: Final = "SELECT setting::int - 1 FROM pg_settings WHERE name = 'track_activity_query_size'"
_HYPOPG_QUERY: Final = "SELECT extnamespace::regnamespace::text FROM pg_extension WHERE extname = 'hypopg'"
_SEARCH_PATH_QUERY: Final = """
SELECT left(setting, 10000), s.setrole <> 0
  FROM pg_db_role_setting s, unnest(s.setconfig) AS entry, substr(entry, 13) AS setting, pg_roles r, pg_database d
 WHERE starts_with(entry, 'search_path=') AND r.rolname = %s::text AND d.datname = current_database()
   AND s.setdatabase IN (0, d.oid) AND (s.setrole = r.oid OR s.setrole = 0 AND pg_has_role(d.datdba, r.oid, 'MEMBER'))
 ORDER BY s.setrole = 0, s.setdatabase = 0 LIMIT 1
"""
"""A role's default, and whether it is its own. The database's counts only if its owner is a member."""
_SERVER_PATH_QUERY: Final = """
SELECT coalesce((SELECT setting FROM pg_file_settings WHERE name = 'search_path' AND applied), '"$user", public'), false
"""
_SCHEMAS_QUERY: Final = """
SELECT nspname, NOT EXISTS (
           SELECT FROM (SELECT nspowner
                        UNION SELECT grantee FROM aclexplode(nspacl) WHERE privilege_type = 'CREATE'
                        UNION SELECT relowner FROM pg_class WHERE relnamespace = n.oid
                        UNION SELECT proowner FROM pg_proc WHERE pronamespace = n.oid
                        UNION SELECT typowner FROM pg_type WHERE typnamespace = n.oid
                        UNION SELECT oprowner FROM pg_operator WHERE oprnamespace = n.oid) AS writers (role)
            WHERE CASE role WHEN 0 THEN true
                  WHEN 'pg_database_owner'::regrole THEN NOT pg_has_role(d.datdba, %(user)s::name, 'MEMBER')
                  ELSE NOT pg_has_role(role, %(user)s::name, 'MEMBER') END)
  FROM pg_namespace n, pg_database d WHERE nspname = ANY (%(names)s::text[]) AND d.datname = current_database()
"""
"""Whether each schema, and all in it, can be changed only by roles that already have the privileges of a role."""
_PATH_ENTRY: Final = re.compile(r'"((?:[^"]|"")*)"|([^\s,]+)')

_UNDEFINED_STATES: Final = ("42P01", "42883", "42704")
"""An undefined table, function or other object."""
_READ_KEYWORDS: Final = frozenset(("select", "with", "values", "table", ""))
_WRITE_KEYWORDS: Final = frozenset(("insert", "update", "delete"))


class PlanUnavailableError(PostgresError):
    """Failure to plan a statement. The message never quotes the statement."""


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
            # While this session is open, no other database can take the name.
            async with await connect_admin(dsn, limits, close_on_cancel=True) as admin:
                fetch = bind_fetch(admin)
                ((length_max,),) = await fetch(_TEXT_LIMIT_QUERY)
                if not is_complete and len(text.encode(errors="replace")) >= length_max:
                    raise PlanUnavailableError("statement text is truncated. Raise track_activity_query_size")
                if index is not None:
                    statements = [*await _build_simulation(fetch, index), *statements]
                search_path, refusal = await _choose_search_path(admin, user, "; ".join(statements))
                async with create_login(dsn, user, {**_NO_LOGGING_SETTINGS, **NO_LOGIN_TRIGGERS}) as login:
                    session = await login.connect(dsn, {**limits, "search_path": search_path})
                    return await _explain(session, statements, refusal)
    except PlanUnavailableError:
        raise
    except (PostgresError, psycopg.Error, TimeoutError) as error:
        raise PlanUnavailableError(f"not planned: {str(error).strip() or 'timeout'}") from error


async def _build_simulation(fetch: Fetch, index: str) -> list[str]:
    for (schema,) in await fetch(_HYPOPG_QUERY):
        # hypopg's own query has unqualified operators. It crashes the server if a user's operator changes the result.
        # The rollback restores the search path, and keeps the index.
        return [
            "SAVEPOINT simulation",
            "SET LOCAL search_path = pg_catalog, pg_temp",
            # Without an index, which another function of this name would not create, the plan would prove nothing.
            f"SELECT 1 / count(indexrelid) FROM {schema}.hypopg_create_index({quote_literal(index)}::text)",
            "ROLLBACK TO simulation",
        ]
    raise PlanUnavailableError("extension hypopg is not installed")


async def _choose_search_path(admin: Connection, user: str, text: str) -> tuple[str, str | None]:
    """Return a search path for ``user``, and the reason if it lacks a schema of the role's default.

    Raises `PlanUnavailableError` if ``text`` names a schema that the role must not use.
    """
    row = await (await admin.execute(_SEARCH_PATH_QUERY, (user,))).fetchone()
    ((setting, is_own),) = [row] if row else await (await admin.execute(_SERVER_PATH_QUERY)).fetchall()
    entries = [quoted.replace('""', '"') or word.lower() for quoted, word in _PATH_ENTRY.findall(setting)]
    path = [user if entry == "$user" else entry for entry in entries]
    named = list_schemas(text.encode(errors="replace"))
    cursor = await admin.execute(_SCHEMAS_QUERY, {"user": user, "names": [*path, *named]})
    is_protected: dict[str, bool] = dict(await cursor.fetchall())
    usable = {name for name in is_protected if is_protected[name]} | set(path if is_own else ())
    for name in named - usable:
        raise PlanUnavailableError(_describe_refusal(user, name))
    refusals = (_describe_refusal(user, name) for name in path if name in is_protected and name not in usable)
    kept = ['"' + name.replace('"', '""') + '"' for name in path if name in usable]
    return ",".join(kept) or "pg_catalog", next(refusals, None)


def _describe_refusal(user: str, schema: str) -> str:
    return (
        f"not planned: another role could put its code into schema {format_name(schema)}. If role "
        f"{format_name(user)} trusts that role, list the schema in ALTER ROLE {quote_identifier(user)} SET search_path"
    )


async def _explain(session: Connection, statements: list[str], refusal: str | None) -> Mapping[str, Any]:
    """Run ``statements``, return the plan of the one that they prepare, and close the session without a commit.

    ``refusal`` explains a name that is not found.
    """
    try:
        for statement in ("BEGIN", *statements):
            await session.execute(statement.encode(), binary=True)  # this protocol accepts only a single statement
        (count,) = await (await session.execute(_PARAMETERS_QUERY)).fetchone() or (0,)
        arguments = f"({', '.join(['NULL'] * count)})" if count else ""
        await session.execute(_EXPLAIN_SQL.format(arguments=arguments, length=_PLAN_LENGTH_MAX).encode())
        ((explained,),) = await (await session.execute("SHOW holdfast.plan")).fetchall()
    except psycopg.Error as error:
        if refusal and error.sqlstate in _UNDEFINED_STATES:
            raise PlanUnavailableError(refusal) from None
        # The server's message may quote the statement.
        raise PlanUnavailableError(f"could not plan the statement (SQLSTATE {error.sqlstate})") from None
    finally:
        await session.close()
    try:
        plan: Mapping[str, Any] = json.loads(explained)[0]["Plan"]
    except json.JSONDecodeError:
        raise PlanUnavailableError("plan is too large") from None
    return plan
