"""Lookup of the names of databases and relations."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import psycopg

from holdfast.core.model.errors import PostgresError
from holdfast.core.model.quoting import format_name
from holdfast.postgres.admin import connect_admin
from holdfast.postgres.session import format_error

_DATABASES_QUERY = "SELECT oid, datname FROM pg_database WHERE datallowconn AND datconnlimit <> -2"
"""A connection limit of -2 marks a database whose DROP was interrupted."""
_RELATION_NAMES_QUERY = """
SELECT k.key, current_database(), n.nspname, c.relname
  FROM unnest(%s::text[]) AS k (key)
  JOIN pg_class c ON c.oid = pg_filenode_relation(split_part(k.key, '/', 1)::oid, split_part(k.key, '/', 3)::oid)
  JOIN pg_namespace n ON n.oid = c.relnamespace
"""


class CatalogReader:
    """Connection to one database. All methods can raise `PostgresError`."""

    def __init__(self, connection: psycopg.AsyncConnection[tuple[Any, ...]]) -> None:
        self._connection = connection

    @classmethod
    @asynccontextmanager
    async def open(cls, dsn: str) -> AsyncIterator[CatalogReader]:
        try:
            connection = await connect_admin(dsn, connect_timeout=10)
        except psycopg.Error as error:
            raise PostgresError(f"could not connect to PostgreSQL: {format_error(error)}") from error
        async with connection:
            yield cls(connection)

    async def list_databases(self) -> dict[int, str]:
        """Return the databases that allow connections, by OID."""
        return dict(await self._fetch(_DATABASES_QUERY))

    async def find_relation_names(self, keys: list[str]) -> dict[str, str]:
        """Return ``database.schema.relation`` for each ``tablespace/database/filenode`` that exists."""
        return {key: format_name(*parts) for key, *parts in await self._fetch(_RELATION_NAMES_QUERY, keys)}

    async def _fetch(self, query: str, *values: object) -> list[tuple[Any, ...]]:
        try:
            return await (await self._connection.execute(query.encode(), values or None)).fetchall()
        except psycopg.Error as error:
            raise PostgresError(format_error(error)) from error
