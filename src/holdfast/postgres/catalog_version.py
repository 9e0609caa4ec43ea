"""Sampling of a `CatalogVersion` for the proxies (docs/internals/proxy.md, "Checks through the agent").

A connection in a user's database can hinder its clients. It therefore lasts only while requests arrive, and is not
opened where it could take a client's slot.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import aclosing, suppress
from functools import partial
from typing import Final

import structlog

from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.catalog_version import UNKNOWN_CATALOG_VERSION, CatalogVersion
from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.session_options import SERVER_DEFAULT
from holdfast.postgres.admin import new_admin_session
from holdfast.postgres.instance import Instance
from holdfast.postgres.login_check import HAS_NO_LOGIN_LOCK
from holdfast.postgres.session import APPLICATION_NAME, SuperuserSession
from holdfast.system.tasks import cancel_and_wait
from holdfast.system.waiting import Wait

log = structlog.get_logger(__name__)

DATABASES_MAX: Final = 8
"""The number of databases that are sampled at a time."""
CATALOG_ROWS_MAX: Final = 50_000
"""Size from which the checksum costs several times as much as a proxy's own check, which reads only a few names."""
SESSION_SETTINGS: Final = {"client_min_messages": SERVER_DEFAULT, "log_min_duration_statement": "-1"}
_CACHED_VERSIONS_MAX: Final = 1000

_HAS_SPARE_CONNECTIONS: Final = f"""datconnlimit = -1 AND datallowconn AND NOT datistemplate
  AND (SELECT sum(pg_stat_get_db_numbackends(oid)) FROM pg_database) + {DATABASES_MAX}
    < current_setting('max_connections')::int - current_setting('superuser_reserved_connections')::int
      - coalesce(current_setting('reserved_connections', true)::int, 0)"""
_DATABASE_QUERY: Final = (
    f"SELECT oid FROM pg_database WHERE datname = %s AND {_HAS_SPARE_CONNECTIONS} AND {HAS_NO_LOGIN_LOCK}"
)
_OIDS_QUERY: Final = "SELECT oid FROM pg_database WHERE %s IN ('', datname::text)"
_OWN_BACKENDS_QUERY: Final = f"""
SELECT 1 FROM pg_stat_activity
 WHERE application_name = '{APPLICATION_NAME}' AND datname <> current_database() AND %s IN ('', datname::text)"""
_HIDES_WARNINGS_QUERY: Final = """
SELECT 1 FROM pg_file_settings WHERE lower(name) = 'client_min_messages' AND setting ~* 'error|fatal|panic'
UNION ALL SELECT 1 FROM pg_settings
 WHERE (name, setting, source) = ('client_min_messages', 'error', 'configuration file')"""
"""A role's default can mask the file's value, and the file can have changed since the reload."""

# This covers all rows from which the proxy's `catalog_queries` derive their checksums. The two built-in functions
# write a commit token, and their rows have the privileges.
_SAMPLE_QUERY: Final = f"""
SELECT concat_ws(':', oid, size, total), pg_conf_load_time()::text FROM pg_database, (
  SELECT count(*), sum(hashtextextended(xmin::text, 0)) FROM (
    SELECT xmin FROM pg_proc WHERE oid >= 16384
    UNION ALL SELECT xmin FROM pg_proc WHERE oid IN (3577, 5060)
    UNION ALL SELECT xmin FROM pg_class WHERE oid >= 16384
    UNION ALL SELECT xmin FROM pg_type WHERE oid >= 16384
    UNION ALL SELECT xmin FROM pg_depend WHERE objid >= 16384
    UNION ALL SELECT xmin FROM pg_operator WHERE oid >= 16384
    UNION ALL SELECT xmin FROM pg_cast WHERE oid >= 16384
    UNION ALL SELECT xmin FROM pg_event_trigger
    LIMIT {CATALOG_ROWS_MAX}) AS versions) AS sums (size, total)
 WHERE datname = %s AND datname = current_database() AND size < {CATALOG_ROWS_MAX} AND {_HAS_SPARE_CONNECTIONS}"""

_SOURCE_PATTERN: Final = (
    'set_config|setseed|advisory_(un)?lock|pg_settings|pg_temp|pg_notify|spi_|_to_xml|ts_stat|ts_rewrite|min_messages|u&"'
    "|[[:<:]](execute|(un)?listen|notify|prepare|deallocate|discard|reset|temp|temporary|hold)[[:>:]]"
    "|(^|;|[*]/|--.*|[[:<:]](begin|then|else|loop))[[:space:]]*[[:<:]]set[[:>:]]"
)
# This must be true whenever the proxy's `stateful_objects` would find an effect. It has the snapshot of the checksum.
_ANALYSIS_QUERY: Final = f"""
WITH calls AS (
  SELECT 'funcid (' || string_agg(oid::text, '|') || ') ' FROM pg_proc WHERE proname = ANY ('{{
    set_config, setseed, ts_stat, ts_rewrite, pg_advisory_lock, pg_advisory_lock_shared, pg_try_advisory_lock,
    pg_try_advisory_lock_shared, pg_advisory_unlock, pg_advisory_unlock_shared, pg_advisory_unlock_all, query_to_xml,
    table_to_xml, schema_to_xml, database_to_xml, query_to_xml_and_xmlschema, table_to_xml_and_xmlschema,
    schema_to_xml_and_xmlschema, database_to_xml_and_xmlschema, pg_notify}}')
), expressions (tree) AS (
  SELECT concat(prosqlbody, proargdefaults) FROM pg_proc WHERE oid >= 16384
  UNION ALL SELECT concat(ev_action, ev_qual) FROM pg_rewrite WHERE oid >= 16384
  UNION ALL SELECT tgqual::text FROM pg_trigger
  UNION ALL SELECT concat(polqual, polwithcheck) FROM pg_policy
  UNION ALL SELECT adbin::text FROM pg_attrdef
  UNION ALL SELECT conbin::text FROM pg_constraint WHERE oid >= 16384
  UNION ALL SELECT typdefaultbin::text FROM pg_type WHERE oid >= 16384
  UNION ALL SELECT 'funcid ' || oprcode::oid || ' ' FROM pg_operator WHERE oid >= 16384
  UNION ALL SELECT 'funcid ' || castfunc || ' ' FROM pg_cast WHERE oid >= 16384
  UNION ALL SELECT concat_ws(' funcid ', '', aggtransfn::oid, aggfinalfn::oid, aggmtransfn::oid,
      aggminvtransfn::oid, aggmfinalfn::oid, '') FROM pg_aggregate WHERE aggfnoid >= 16384
)
SELECT sample.*, EXISTS (TABLE pg_foreign_table)
  OR NOT (has_function_privilege('public', 3577, 'execute') AND has_function_privilege('public', 5060, 'execute'))
  OR EXISTS (SELECT FROM pg_proc WHERE oid >= 16384
    AND oid NOT IN (SELECT evtfoid FROM pg_event_trigger WHERE evtname = 'holdfast_subscriptions')
    AND (proname ~ '^dblink' OR CASE WHEN probin IS NULL THEN prosrc ~* '(?p){_SOURCE_PATTERN}'
      ELSE provolatile = 'v' AND proname ~ '(^|_)(re)?set(_|$)' AND proname !~ '^pg_stat_' END))
  OR EXISTS (SELECT FROM expressions WHERE tree ~ ((TABLE calls) || '|:relid ' || 'pg_settings'::regclass::oid || ' '))
  FROM ({_SAMPLE_QUERY}) AS sample"""


class _Requests:
    """The unanswered requests for one database."""

    def __init__(self) -> None:
        self.answers: list[asyncio.Future[CatalogVersion]] = []
        self.has_arrived = asyncio.Event()

    def add(self) -> asyncio.Future[CatalogVersion]:
        self.answers.append(asyncio.get_running_loop().create_future())
        self.has_arrived.set()
        return self.answers[-1]

    def answer(self, count: int, version: CatalogVersion) -> None:
        for answer in self.answers[:count]:
            if not answer.done():
                answer.set_result(version)
        del self.answers[:count]


class CatalogSampler:
    """Reader of the catalogs of one server. A sample serves all requests that arrived before it began."""

    def __init__(
        self, get_session: Callable[[], SuperuserSession], open_session: Callable[[str], SuperuserSession]
    ) -> None:
        """``get_session`` returns a shared session, and ``open_session`` a new one in the given database."""
        self._get_session = get_session
        self._open_session = open_session
        self._active: dict[str, tuple[_Requests, asyncio.Task[None]]] = {}
        self._versions: dict[tuple[str, str], CatalogVersion] = {}  # by checksum and time of the last reload
        self._paused_until_s: dict[int, float] = {}  # by OID, because a new database may take the name at once

    @classmethod
    def for_instance(cls, instance: Instance) -> CatalogSampler:
        open_session = partial(new_admin_session, instance, settings=SESSION_SETTINGS, is_probe=True)
        return cls(partial(instance.get_session, "durability"), open_session)

    async def sample(self, database: str) -> CatalogVersion:
        """Return the current version, or `UNKNOWN_CATALOG_VERSION` if the database cannot or should not be read."""
        if database not in self._active:
            if len(self._active) >= DATABASES_MAX:
                return UNKNOWN_CATALOG_VERSION
            requests = _Requests()
            task = asyncio.create_task(self._serve(database, requests))
            task.add_done_callback(lambda _: self._end(database, requests))
            self._active[database] = requests, task
        return await self._active[database][0].add()

    async def release(self, database: str) -> None:
        """Leave a database, or all if the name is empty, and stay out for a while. Raises `PostgresError`."""
        session = self._get_session()
        for (oid,) in await session.fetch(_OIDS_QUERY, (database,)):
            self._pause(oid, Timeouts.catalog_release_ms)
        await cancel_and_wait(*(task for name, (_, task) in self._active.items() if database in ("", name)))

        async def has_left() -> bool:
            return not await session.fetch(_OWN_BACKENDS_QUERY, (database,))

        await Wait(Timeouts.catalog_exit_timeout_ms / 1000).until(has_left)

    async def close(self) -> None:
        await cancel_and_wait(*(task for _, task in self._active.values()))

    def _pause(self, oid: int, duration_ms: int) -> None:
        now_s = time.monotonic()
        self._paused_until_s = {other: until_s for other, until_s in self._paused_until_s.items() if until_s > now_s}
        self._paused_until_s[oid] = now_s + duration_ms / 1000

    def _end(self, database: str, requests: _Requests) -> None:
        if database in self._active and self._active[database][0] is requests:
            del self._active[database]
        requests.answer(len(requests.answers), UNKNOWN_CATALOG_VERSION)

    async def _serve(self, database: str, requests: _Requests) -> None:
        try:
            rows = await self._get_session().fetch(_DATABASE_QUERY, (database,))
            if not rows or time.monotonic() < self._paused_until_s.get(rows[0][0], 0):
                return
            async with aclosing(self._open_session(database)) as session:
                while count := len(requests.answers):
                    requests.has_arrived.clear()
                    version = await self._read(session, database)
                    if version is None:
                        self._pause(rows[0][0], Timeouts.catalog_refusal_ms)
                        break
                    requests.answer(count, version)
                    with suppress(TimeoutError):
                        async with Wait.fixed(Timeouts.catalog_idle_timeout_ms / 1000):
                            await requests.has_arrived.wait()
                self._end(database, requests)  # a request that arrives from now on starts another task
        except (HoldfastError, OSError) as error:
            log.debug("catalog.sample_failed", database=database, error=str(error))

    async def _read(self, session: SuperuserSession, database: str) -> CatalogVersion | None:
        rows = await session.fetch(_SAMPLE_QUERY, (database,))
        if not rows:
            return None
        checksum, load_time = rows[0]
        if known := self._versions.get((checksum, load_time)):
            return known
        rows = await session.fetch(_ANALYSIS_QUERY, (database,))
        # Only a client's own backend can tell whether a default that suppresses warnings applies to it.
        if not rows or await session.fetch(_HIDES_WARNINGS_QUERY, as_superuser=True):
            return None
        checksum, load_time, has_stateful_code = rows[0]
        version = CatalogVersion(checksum=checksum, has_stateful_code=has_stateful_code)
        if len(self._versions) >= _CACHED_VERSIONS_MAX:
            self._versions.clear()
        self._versions[checksum, load_time] = version
        return version
