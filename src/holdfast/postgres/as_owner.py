"""Reading of user tables with their owner's privileges, from a superuser connection to a primary or its standbys.

Any query on a table can run its owner's code: the planner evaluates constant parts of index expressions. ``SET ROLE``
does not contain that code, which could reset the role. A ``SECURITY DEFINER`` function does.

Temporary objects are not private. Members of ``pg_read_all_data`` and ``pg_write_all_data`` may use every schema, so
their sessions can read such a view, call such a function, and alter it if they own it. They cannot replace its body.
Their code can also run in another superuser's session, such as autovacuum. Each function therefore needs a token.
"""

from __future__ import annotations

import hashlib
import itertools
import re
import secrets
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, Final

import psycopg
from psycopg.pq import TransactionStatus

from holdfast.core.model.errors import PostgresError
from holdfast.core.model.quoting import format_name, quote_identifier, quote_literal, quote_regclass
from holdfast.core.model.session_options import RESULT_PARAMETERS
from holdfast.postgres.session import SUPERUSER_SETTINGS

Connection = psycopg.AsyncConnection[tuple[Any, ...]]

SETTINGS: Final[Mapping[str, str]] = {**SUPERUSER_SETTINGS, "synchronous_commit": "local"}
"""Settings of the connections. They also need ``prepare_threshold=None``: user code can replace prepared statements."""
_MAX_VIEWS: Final = 32

_READER_ROLE_QUERY = """
SELECT r.rolname, has_table_privilege(r.oid, c.oid, 'SELECT') AND has_schema_privilege(r.oid, c.relnamespace, 'USAGE')
                  AND NOT (c.relrowsecurity AND (c.relforcerowsecurity OR o.rolsuper) AND NOT r.rolbypassrls)
  FROM pg_class c JOIN pg_roles o ON o.oid = c.relowner
  JOIN pg_roles r ON r.rolname = CASE WHEN o.rolsuper THEN 'pg_read_all_data' ELSE o.rolname END
 WHERE c.oid = %s::oid
"""
"""The role that reads a table, and whether it can see all rows by itself."""
_CALLER_SETTING: Final = "holdfast.reader_token"
_TOKEN_HASH: Final = f"encode(sha256(convert_to(current_setting('{_CALLER_SETTING}', true), 'UTF8')), 'hex')"
_FIXED_SETTINGS: Final = " ".join(f"SET {name} FROM CURRENT" for name in RESULT_PARAMETERS)
# Without SET ROLE, the current user differs from the session's only while the outer function is SECURITY DEFINER.
_CHECK_CALLER_SQL = f"""
CREATE OR REPLACE FUNCTION pg_temp.holdfast_check_caller(token_hash text) RETURNS boolean
LANGUAGE plpgsql SET search_path FROM CURRENT AS $$
BEGIN
    IF current_user = session_user OR current_setting('role') <> 'none'
       OR {_TOKEN_HASH} IS DISTINCT FROM token_hash THEN
        RAISE insufficient_privilege USING MESSAGE = 'the reader function was altered or called by another session';
    END IF;
    RETURN true;
END $$;
"""
_DIRECT_QUERY_SQL = f"""
CREATE FUNCTION pg_temp.{{name}}_query(name text, expected oid, query text) RETURNS SETOF text[]
LANGUAGE plpgsql {_FIXED_SETTINGS} AS $$
BEGIN
    IF to_regclass(name)::oid IS DISTINCT FROM expected THEN
        RAISE 'table % was renamed or dropped', name;
    END IF;
    RETURN QUERY EXECUTE query;
END $$;
"""
# The view supplies the superuser's access to the rows; functions still run as the caller. The function's body is
# parsed at creation, because on a standby the role cannot look up names in the temporary schema. The SET clause also
# prevents inlining, which would plan the query before the check below.
_VIEW_QUERY_SQL = f"""
CREATE OR REPLACE TEMPORARY VIEW {{name}} (result) WITH (security_barrier) AS
SELECT result COLLATE "C" FROM ({{query}}) AS hidden (result)
 WHERE (SELECT pg_temp.holdfast_check_caller('{{token_hash}}'));
GRANT SELECT ON pg_temp.{{name}} TO {{role}};
CREATE OR REPLACE FUNCTION pg_temp.{{name}}_query() RETURNS SETOF text[] LANGUAGE sql {_FIXED_SETTINGS}
BEGIN ATOMIC SELECT result FROM pg_temp.{{name}}; END;
"""
# The role owns only the outer function, whose body does not depend on any setting.
_OWNER_FUNCTION_SQL = """
GRANT EXECUTE ON FUNCTION pg_temp.holdfast_check_caller, pg_temp.{name}_query TO PUBLIC;
CREATE OR REPLACE FUNCTION pg_temp.{name}({parameters}) RETURNS SETOF text[] LANGUAGE sql SECURITY DEFINER
BEGIN ATOMIC
    SELECT pg_temp.holdfast_check_caller('{token_hash}');
    SELECT * FROM pg_temp.{name}_query({arguments});
END;
ALTER FUNCTION pg_temp.{name} OWNER TO {role};
"""
_DROP_SQL = "DROP FUNCTION IF EXISTS {name}, {name}_query; DROP VIEW IF EXISTS {name}"


def build_revocation(signature: str) -> str:
    """Return PL/pgSQL that leaves a new function, such as ``pg_temp.f(text)``, executable only by its owner.

    A third role's code can run within the owner's statement, for example in the check of a foreign key. It must not
    be able to call the function again, as a member of PUBLIC or through default privileges.
    """
    return f"""EXECUTE (
      SELECT format('REVOKE ALL ON FUNCTION %1$s FROM PUBLIC%2$s; GRANT EXECUTE ON FUNCTION %1$s TO %3$s',
                    oid::regprocedure, grantees, proowner::regrole)
        FROM pg_proc, LATERAL (SELECT string_agg(concat(', ', grantee::regrole), '')
                                 FROM aclexplode(proacl) WHERE grantee <> 0) AS granted (grantees)
       WHERE oid = to_regprocedure({quote_literal(signature)}));"""


@dataclass(frozen=True, slots=True)
class OwnerCall:
    """A statement that calls an `OwnerFunction`, and that function's token."""

    statement: str
    token: str = field(repr=False)


@dataclass(frozen=True, slots=True)
class OwnerFunction:
    """A function that `OwnerReader` has created. Unless it ``takes_query``, it runs one fixed query."""

    name: str
    takes_query: bool
    token: str = field(default="", repr=False)

    def __post_init__(self) -> None:
        if not re.fullmatch(r"pg_temp_[0-9]+\.holdfast_read_[0-9]+", self.name):  # it may come from a request
            raise ValueError(f"{self.name!r} is not a reader function")

    def build_call(self, oid: int, name_parts: tuple[str, str], query: str) -> OwnerCall:
        """Return the call for `fetch_bound`, given the arguments that `OwnerReader.get_function` received."""
        arguments = f"{quote_regclass(*name_parts)}::text, {oid:d}::oid, {quote_literal(query)}::text"
        return OwnerCall(f"SELECT * FROM {self.name}({arguments if self.takes_query else ''})", self.token)


class OwnerReader:
    """Temporary functions on a primary through which queries run as the owner of their table.

    Standbys can call them too, once they have replayed their creation. Methods raise psycopg.Error.
    """

    def __init__(self, primary: Connection) -> None:
        self._primary = primary
        self._names = (f"holdfast_read_{number}" for number in itertools.count())
        self._role: str | None = None
        self._direct_function: OwnerFunction | None = None
        self._views: dict[str, OwnerFunction] = {}
        """The functions that read a view of the same name, by query."""

    async def bind(self, oid: int, name_parts: tuple[str, str], query: str) -> OwnerCall:
        """Return the call for `fetch_bound` that runs ``query``. See `get_function`."""
        return (await self.get_function(oid, name_parts, query)).build_call(oid, name_parts, query)

    async def get_function(self, oid: int, name_parts: tuple[str, str], query: str) -> OwnerFunction:
        """Return a function that runs ``query``, which selects one column of type ``text[]``.

        ``name_parts`` are the schema and name by which the query refers to table ``oid``. Raises PostgresError if the
        table no longer has that name.
        """
        name = format_name(*name_parts)
        regclass = quote_regclass(*name_parts)
        if query not in self._views:
            row = await (await self._primary.execute(_READER_ROLE_QUERY, (oid,))).fetchone()
            if row is None:
                raise PostgresError(f"table {name} was dropped")
            role, sees_all_rows = row
            if role != self._role:
                await self._switch_role(role)
            if sees_all_rows:
                self._direct_function = self._direct_function or await self._create_function()
                return self._direct_function
            self._views[query] = await self._create_function(query)
            cursor = await self._primary.execute(f"SELECT to_regclass({regclass})::oid = {oid:d}::oid".encode())
            if await cursor.fetchone() != (True,):
                await self.drop_views()
                raise PostgresError(f"table {name} was renamed or dropped")
        return self._views[query]

    async def drop_views(self) -> None:
        """Drop the views and their functions. While a view exists, its table cannot be dropped without CASCADE."""
        while self._views:
            _, function = self._views.popitem()
            await self._primary.execute(_DROP_SQL.format(name=function.name).encode())

    async def _switch_role(self, role: str) -> None:
        """Drop the previous role's functions, which that role might have allowed the next one to call."""
        await self.drop_views()
        if self._direct_function is not None:
            await self._primary.execute(_DROP_SQL.format(name=self._direct_function.name).encode())
        self._role = role
        self._direct_function = None

    def _allocate_view_name(self) -> str:
        """Reuse the oldest name if there are many, because PostgreSQL 18 keeps the memory of dropped functions."""
        if len(self._views) <= _MAX_VIEWS:
            return next(self._names)
        oldest = self._views.pop(next(iter(self._views)))
        return oldest.name.partition(".")[2]

    async def _create_function(self, query: str | None = None) -> OwnerFunction:
        """Create a function that runs ``query`` through a view or, without one, the query that it is given."""
        assert self._role is not None
        name = next(self._names) if query is None else self._allocate_view_name()
        role = quote_identifier(self._role)
        token = secrets.token_hex(16)
        token_hash = hashlib.sha256(token.encode()).hexdigest()
        if query is None:
            statements = _DIRECT_QUERY_SQL.format(name=name)
            signature = {"parameters": "text, oid, text", "arguments": "$1, $2, $3"}
        else:
            statements = _VIEW_QUERY_SQL.format(name=name, role=role, token_hash=token_hash, query=query)
            signature = {"parameters": "", "arguments": ""}
        statements += _OWNER_FUNCTION_SQL.format(name=name, role=role, token_hash=token_hash, **signature)
        revocation = build_revocation(f"pg_temp.{name}({signature['parameters']})")
        await self._primary.execute(f"{_CHECK_CALLER_SQL}{statements}DO $$ BEGIN {revocation} END $$".encode())
        cursor = await self._primary.execute("SELECT pg_my_temp_schema()::regnamespace::text")
        ((schema,),) = await cursor.fetchall()
        return OwnerFunction(f"{schema}.{name}", takes_query=query is None, token=token)


async def fetch_bound(connection: Connection, call: OwnerCall) -> list[list[str | None]]:
    """Run a call from `OwnerReader.bind`, and roll back whatever user code changed. Raises psycopg.Error.

    An open transaction continues.
    """
    if connection.info.transaction_status is TransactionStatus.IDLE:
        await connection.execute("BEGIN READ ONLY")
        rollback = "ROLLBACK"
    else:
        await connection.execute("SAVEPOINT holdfast_read; SET TRANSACTION READ ONLY")
        rollback = "ROLLBACK TO holdfast_read; RELEASE holdfast_read"
    try:
        # Unlike a literal, a parameter does not appear in pg_stat_activity.
        await connection.execute("SELECT set_config(%s, %s, true)", (_CALLER_SETTING, call.token))
        cursor = await connection.execute(f"{call.statement}; {rollback}".encode())
    except psycopg.Error:
        if not connection.closed:
            await connection.execute(rollback.encode())
        raise
    return [values for (values,) in await cursor.fetchall()]
