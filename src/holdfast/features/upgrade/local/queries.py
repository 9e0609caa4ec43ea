"""The worker's statements in a database that pg_upgrade has converted."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Final

import psycopg

from holdfast.core.model.errors import PostgresError
from holdfast.features.upgrade.inspection import CopySource
from holdfast.features.upgrade.timeouts import UpgradeCopyTimeouts
from holdfast.postgres.analyze import analyze_as_owners
from holdfast.postgres.event_triggers import run_without_event_triggers
from holdfast.postgres.inventory import Fetch
from holdfast.postgres.schema import FIRST_NORMAL_OID
from holdfast.postgres.session import format_error

_MISSING_STATISTICS_QUERY: Final = f"""
SELECT oid::regclass::text FROM pg_class c
 WHERE oid >= {FIRST_NORMAL_OID} AND relkind IN ('r', 'm')
   AND NOT EXISTS (SELECT FROM pg_statistic WHERE starelid = c.oid)
"""
_INSPECTION_MODULES: Final = (
    "amcheck", "pageinspect", "pg_buffercache", "pg_freespacemap", "pg_prewarm", "pg_stat_statements", "pg_visibility",
    "pg_walinspect", "pgrowlocks", "pgstattuple",
)  # fmt: skip
"""PostgreSQL's own extensions that have only functions and views, which must match the new library."""
# The scripts of a trusted extension are written to run as a superuser in a schema that a hostile role can change
# (manual, "Security Considerations for Extension Scripts").
_OUTDATED_QUERY: Final = f"""
SELECT quote_ident(name), name IN {_INSPECTION_MODULES} OR trusted AND superuser
  FROM pg_available_extensions e JOIN pg_available_extension_versions v USING (name)
 WHERE installed_version <> default_version AND v.version = default_version ORDER BY 1
"""


class UpgradedDatabase:
    """One database on the primary. Methods return the work that is left to the operator, or raise `PostgresError`."""

    def __init__(self, fetch: Fetch, dsn: str) -> None:
        self._fetch = fetch
        self._dsn = dsn

    @classmethod
    @asynccontextmanager
    async def open(cls, dsn: str) -> AsyncIterator[UpgradedDatabase]:
        async with CopySource.open(dsn) as session:
            yield cls(session.fetch, dsn)

    async def analyze_missing(self) -> list[str]:
        """Collect coarse statistics for the tables that have none, like the first stage of vacuumdb."""
        tables = [name for (name,) in await self._fetch(_MISSING_STATISTICS_QUERY)]
        return await self._analyze(tables, {"default_statistics_target": "1"})

    async def analyze_all(self) -> list[str]:
        """Analyze every table. No version carries over extended statistics or the counters that autovacuum uses."""
        return await self._analyze(None, {})

    async def _analyze(self, only: list[str] | None, settings: dict[str, str]) -> list[str]:
        try:
            failures = await analyze_as_owners(self._dsn, only, settings)
        except psycopg.Error as error:
            raise PostgresError(f"could not collect statistics: {format_error(error)}") from error
        return [f"run ANALYZE, which has failed for {failure}" for failure in failures]

    async def update_extensions(self) -> list[str]:
        """Update the extensions whose scripts are known to be safe for a superuser."""
        notices = []
        await self._fetch(f"SET lock_timeout = {UpgradeCopyTimeouts.extension_lock_timeout_ms}")
        for name, is_safe in await self._fetch(_OUTDATED_QUERY):
            statement = f"ALTER EXTENSION {name} UPDATE"
            if not is_safe:
                notices.append(f"read the release notes of the extension, and run {statement}")
                continue
            try:
                await run_without_event_triggers(self._fetch, statement)
            except PostgresError as error:
                notices.append(f"run {statement}, which has failed: {error}")
        return notices
