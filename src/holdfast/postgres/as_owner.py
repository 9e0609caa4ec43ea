"""Reading of user tables with their owner's privileges, from a superuser connection to a primary or its standbys.

Any query on a table can run its owner's code: the planner evaluates constant parts of index expressions. ``SET ROLE``
does not contain that code, which could reset the role. A ``SECURITY DEFINER`` function does.

Temporary objects are not private. Members of ``pg_read_all_data`` and ``pg_write_all_data`` may use every schema, so
their sessions can read such a view, call such a function, and alter it if they own it. They cannot replace its body.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

import psycopg

from holdfast.core.model.errors import PostgresError
from holdfast.core.model.quoting import format_name, quote_identifier, quote_literal, quote_regclass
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
_IS_SUPERUSER_SESSION = "(SELECT rolsuper FROM pg_roles WHERE rolname = session_user)"
_DIRECT_QUERY_SQL = """
CREATE FUNCTION pg_temp.{name}_query(name text, expected oid, query text) RETURNS SETOF text[]
LANGUAGE plpgsql SET search_path FROM CURRENT SET standard_conforming_strings FROM CURRENT
SET row_security FROM CURRENT AS $$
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
CREATE TEMPORARY VIEW {{name}} (result) WITH (security_barrier) AS
SELECT * FROM ({{query}}) AS hidden WHERE {_IS_SUPERUSER_SESSION};
GRANT SELECT ON pg_temp.{{name}} TO {{role}};
CREATE FUNCTION pg_temp.{{name}}_query() RETURNS SETOF text[] LANGUAGE sql SET search_path FROM CURRENT
BEGIN ATOMIC SELECT result FROM pg_temp.{{name}}; END;
"""
# The role owns only the outer function, whose body does not depend on any setting. Without SET ROLE, the current user
# differs from the session's only while that function is still SECURITY DEFINER.
_OWNER_FUNCTION_SQL = f"""
CREATE FUNCTION pg_temp.{{name}}_check() RETURNS void LANGUAGE plpgsql SET search_path FROM CURRENT AS $$
BEGIN
    IF current_user = session_user OR current_setting('role') <> 'none' OR NOT {_IS_SUPERUSER_SESSION} THEN
        RAISE insufficient_privilege USING MESSAGE = 'function {{name}} was altered or called by another session';
    END IF;
END $$;
GRANT EXECUTE ON FUNCTION pg_temp.{{name}}_check, pg_temp.{{name}}_query TO {{role}};
CREATE FUNCTION pg_temp.{{name}}({{parameters}}) RETURNS SETOF text[] LANGUAGE sql SECURITY DEFINER
BEGIN ATOMIC SELECT pg_temp.{{name}}_check(); SELECT * FROM pg_temp.{{name}}_query({{arguments}}); END;
REVOKE ALL ON FUNCTION pg_temp.{{name}} FROM PUBLIC;
ALTER FUNCTION pg_temp.{{name}} OWNER TO {{role}}
"""
_DROP_SQL = """
DROP FUNCTION IF EXISTS pg_temp.{name}, pg_temp.{name}_check, pg_temp.{name}_query;
DROP VIEW IF EXISTS pg_temp.{name}
"""


def build_text_expression(expression: str) -> str:
    """Return SQL for a value as its type's output function prints it. A cast to text could be the user's own."""
    return f'CASE WHEN pg_catalog.num_nulls({expression}) = 0 THEN pg_catalog.concat({expression}) END COLLATE "C"'


@dataclass(frozen=True, slots=True)
class OwnerFunction:
    """A function that `OwnerReader` has created. Unless it ``takes_query``, it runs one fixed query."""

    name: str
    takes_query: bool

    def __post_init__(self) -> None:
        if not re.fullmatch(r"pg_temp_[0-9]+\.holdfast_read_[0-9]+", self.name):  # it may come from a request
            raise ValueError(f"{self.name!r} is not a reader function")

    def build_call(self, oid: int, name_parts: tuple[str, str], query: str) -> str:
        """Return the statement for `fetch_bound`, given the arguments that `OwnerReader.get_function` received."""
        arguments = f"{quote_regclass(*name_parts)}::text, {oid:d}::oid, {quote_literal(query)}::text"
        return f"SELECT * FROM {self.name}({arguments if self.takes_query else ''})"


class OwnerReader:
    """Temporary functions on a primary through which queries run as the owner of their table.

    Standbys can call them too, once they have replayed their creation. Methods raise psycopg.Error.
    """

    def __init__(self, primary: Connection) -> None:
        self._primary = primary
        self._names = (f"holdfast_read_{number}" for number in itertools.count())
        self._role: str | None = None
        self._direct_function: str | None = None
        self._views: dict[str, str] = {}
        """Names of a view and its function, by query."""
        self._schema = ""

    async def bind(self, oid: int, name_parts: tuple[str, str], query: str) -> str:
        """Return the statement for `fetch_bound` that runs ``query``. See `get_function`."""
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
                return OwnerFunction(f"{self._schema}.{self._direct_function}", takes_query=True)
            await self.drop_views(keep=_MAX_VIEWS)
            self._views[query] = await self._create_function(query)
            cursor = await self._primary.execute(f"SELECT to_regclass({regclass})::oid = {oid:d}::oid".encode())
            if await cursor.fetchone() != (True,):
                await self.drop_views()
                raise PostgresError(f"table {name} was renamed or dropped")
        return OwnerFunction(f"{self._schema}.{self._views[query]}", takes_query=False)

    async def drop_views(self, keep: int = 0) -> None:
        """Drop all but the newest ``keep`` views. While a view exists, its table cannot be dropped without CASCADE."""
        while len(self._views) > keep:
            name = self._views.pop(next(iter(self._views)))
            await self._primary.execute(_DROP_SQL.format(name=name).encode())

    async def _switch_role(self, role: str) -> None:
        """Drop the previous role's functions, which default privileges might allow the next role to call."""
        await self.drop_views()
        if self._direct_function is not None:
            await self._primary.execute(_DROP_SQL.format(name=self._direct_function).encode())
        self._role = role
        self._direct_function = None

    async def _create_function(self, query: str | None = None) -> str:
        """Create a function that runs ``query`` through a view or, without one, the query that it is given."""
        assert self._role is not None
        name = next(self._names)
        role = quote_identifier(self._role)
        if query is None:
            statements = _DIRECT_QUERY_SQL.format(name=name)
            signature = {"parameters": "text, oid, text", "arguments": "$1, $2, $3"}
        else:
            statements = _VIEW_QUERY_SQL.format(name=name, role=role, query=query)
            signature = {"parameters": "", "arguments": ""}
        statements += _OWNER_FUNCTION_SQL.format(name=name, role=role, **signature)
        await self._primary.execute(statements.encode())
        cursor = await self._primary.execute("SELECT pg_my_temp_schema()::regnamespace::text")
        ((self._schema,),) = await cursor.fetchall()
        return name


async def fetch_bound(connection: Connection, statement: str) -> list[list[str | None]]:
    """Run a statement from `OwnerReader.bind`, and roll back whatever user code changed. Raises psycopg.Error."""
    try:
        cursor = await connection.execute(f"BEGIN READ ONLY; {statement}; ROLLBACK".encode())
    except psycopg.Error:
        if not connection.closed:
            await connection.execute("ROLLBACK")
        raise
    cursor.nextset()
    return [values for (values,) in await cursor.fetchall()]
