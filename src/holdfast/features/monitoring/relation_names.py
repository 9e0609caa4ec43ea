"""Names for the relations in pg_locks, which lists the OIDs of all databases."""

import time
from collections import defaultdict
from collections.abc import Iterable
from contextlib import aclosing, suppress
from typing import Final

from holdfast.core.model.errors import PostgresError
from holdfast.core.model.quoting import format_name
from holdfast.postgres.admin import new_admin_session
from holdfast.postgres.instance import Instance
from holdfast.postgres.schema import NO_LOCK_WAIT

RELATION_NAMES_TIMEOUT_MS = 500
"""Time for looking up the tables of lock waits. It is short, because the catalog itself may be locked."""
RELATION_NAMES_TTL_S = 60.0
"""Time for which those names are reused, so that a lasting lock queue causes few logins."""

RelationId = tuple[str, int]
"""The name of a database, and the OID of a relation in it."""

# A session that waits for a row's transaction holds the lock on that tuple (README.tuplock in PostgreSQL's sources).
AWAITED_RELATION: Final = (
    "coalesce(min(relation) FILTER (WHERE NOT granted), min(relation) FILTER (WHERE locktype = 'tuple'))"
)
"""Aggregate over one backend's rows of pg_locks."""
_NAMES_QUERY: Final = """
SELECT c.oid, CASE WHEN relkind IN ('r', 'p') THEN 'table' ELSE 'relation' END, nspname, relname
  FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace WHERE c.oid = ANY (%s::bigint[]::oid[])
"""


class RelationNames:
    """A short-lived cache. It keeps no connection, which would block DROP DATABASE."""

    def __init__(self, instance: Instance) -> None:
        self._instance = instance
        self._names: dict[RelationId, str] = {}
        self._expires_s = 0.0

    async def describe(self, relations: Iterable[RelationId]) -> dict[RelationId, str]:
        """Return ``table public.orders`` for each, or ``relation 16412`` if its catalog cannot be read in time."""
        started_s = time.monotonic()
        if started_s >= self._expires_s:
            self._names.clear()
            self._expires_s = started_s + RELATION_NAMES_TTL_S
        numbers = {(database, oid): f"relation {oid}" for database, oid in relations}
        missing = defaultdict(list)
        for database, oid in numbers.keys() - self._names.keys():
            missing[database].append(oid)
        for database, oids in missing.items():
            if database and 1000 * (time.monotonic() - started_s) < RELATION_NAMES_TIMEOUT_MS:
                names = await self._read(database, oids)
                self._names |= {(database, oid): names.get(oid, numbers[database, oid]) for oid in oids}
        return {relation: self._names.get(relation, number) for relation, number in numbers.items()}

    async def _read(self, database: str, oids: list[int]) -> dict[int, str]:
        with suppress(PostgresError):
            async with aclosing(new_admin_session(self._instance, database, settings=NO_LOCK_WAIT)) as session:
                rows = await session.fetch(_NAMES_QUERY, (oids,), deadline_ms=RELATION_NAMES_TIMEOUT_MS)
                return {oid: f"{kind} {format_name(schema, name)}" for oid, kind, schema, name in rows}
        return {}
