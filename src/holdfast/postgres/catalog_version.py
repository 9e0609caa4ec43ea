"""Sampling of a `CatalogVersion` for the proxies (docs/internals/proxy.md, "Checks through the agent").

A connection in a user's database can hinder its clients. It therefore lasts only while requests arrive, and is not
opened where it could take a client's slot.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, aclosing, asynccontextmanager, suppress
from typing import Final

import psutil
import structlog

from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.catalog_version import UNKNOWN_CATALOG_VERSION, CatalogVersion
from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.quoting import quote_literal
from holdfast.core.model.session_options import SERVER_DEFAULT
from holdfast.core.sql.builtin_functions import SESSION_TRAITS, list_functions
from holdfast.core.sql.catalog_walk import ALL_PARTS, UNNAMED_PARTS
from holdfast.postgres.admin import new_admin_session
from holdfast.postgres.instance import Instance
from holdfast.postgres.login_check import HAS_NO_LOGIN_LOCK
from holdfast.postgres.session import APPLICATION_NAME, DATABASE, NoResponseError, SuperuserSession
from holdfast.system.tasks import cancel_and_wait
from holdfast.system.waiting import Wait

log = structlog.get_logger(__name__)

DATABASES_MAX: Final = 8
"""The number of databases that are sampled at a time."""
CATALOG_ROWS_MAX: Final = 50_000
"""Size from which the checksum costs several times as much as a proxy's own check, which reads only a few names."""
SESSION_SETTINGS: Final = {
    "client_min_messages": SERVER_DEFAULT,
    "log_min_duration_statement": "-1",
    "idle_session_timeout": str(Timeouts.catalog_session_ms),  # in case the agent freezes
    "plan_cache_mode": "force_generic_plan",
    # `_SAMPLE_QUERY` must read only the rows of user-defined objects.
    "enable_bitmapscan": "on",
    "enable_indexscan": "off",
    "enable_seqscan": "off",
    "max_parallel_workers_per_gather": "0",
}
_SEARCHED_BYTES_MAX: Final = 4 * 1024**2
"""Size of all source texts above which a database counts as having stateful code, because clients await the search."""
_CACHED_VERSIONS_MAX: Final = 1000
_EXIT_POLL_RANGE_S: Final = (0.005, 0.05)

_CONNECTION_COUNT: Final = "(SELECT sum(pg_stat_get_db_numbackends(oid)) FROM pg_database)"
_HAS_SPARE_CONNECTIONS: Final = f"""datconnlimit = -1 AND datallowconn AND NOT datistemplate
  AND {_CONNECTION_COUNT} + {DATABASES_MAX}
    < current_setting('max_connections')::int - current_setting('superuser_reserved_connections')::int
      - coalesce(current_setting('reserved_connections', true)::int, 0)"""
_IS_NOT_CLAIMED: Final = """NOT EXISTS (SELECT FROM pg_locks
  WHERE locktype = 'object' AND classid = 'pg_database'::regclass AND objid = pg_database.oid
    AND mode IN ('ShareLock', 'AccessExclusiveLock'))
"""
"""False while a command, such as DROP DATABASE, needs the database without sessions."""
_DATABASE_QUERY: Final = f"""
SELECT oid, NOT pg_is_in_recovery() AND datdba NOT IN (SELECT oid FROM pg_roles WHERE rolsuper) FROM pg_database
 WHERE datname = %s AND {_HAS_SPARE_CONNECTIONS} AND {HAS_NO_LOGIN_LOCK} AND {_IS_NOT_CLAIMED}"""
"""A database that may be entered, and whether a role that cannot terminate the agent's session can drop it."""
_LOCK_SQL: Final = f"""BEGIN; SET LOCAL lock_timeout = 1;
SET LOCAL idle_in_transaction_session_timeout = {2 * Timeouts.catalog_session_ms};
SELECT pg_get_object_address('database', ARRAY[%s], '{{}}')"""
"""This takes an ACCESS SHARE lock on a database. The transaction keeps no snapshot and no other lock."""
_OIDS_QUERY: Final = "SELECT oid FROM pg_database WHERE %s IN ('', datname::text)"
_OWN_BACKENDS_QUERY: Final = f"""
SELECT 1 FROM pg_stat_activity
 WHERE application_name = '{APPLICATION_NAME}' AND usename = session_user
   AND datname <> current_database() AND %s IN ('', datname::text)"""
_HIDES_WARNINGS_QUERY: Final = """
SELECT 1 FROM pg_file_settings WHERE lower(name) = 'client_min_messages' AND setting ~* 'error|fatal|panic'
UNION ALL SELECT 1 FROM pg_settings
 WHERE (name, setting, source) = ('client_min_messages', 'error', 'configuration file')"""
"""A role's default can mask the file's value, and the file can have changed since the reload."""

# This covers all rows from which the proxy's `catalog_queries` derive their checksums. The two built-in functions
# write a commit token, and their rows have the privileges.
_UNNAMED_VERSIONS: Final = " ".join(
    f"UNION ALL SELECT xmin FROM {catalog.name} WHERE oid >= 16384" for catalog in UNNAMED_PARTS
)
_SAMPLE_QUERY: Final = f"""
WITH scan (sums) AS MATERIALIZED (
  SELECT ARRAY[count(*), sum(hashtextextended(xmin::text, 0))] FROM (
    SELECT xmin FROM pg_proc WHERE oid >= 16384
    UNION ALL SELECT xmin FROM pg_proc WHERE oid IN (3577, 5060)
    UNION ALL SELECT xmin FROM pg_class WHERE oid >= 16384
    UNION ALL SELECT xmin FROM pg_type WHERE oid >= 16384
    UNION ALL SELECT xmin FROM pg_depend WHERE objid >= 16384
    {_UNNAMED_VERSIONS}
    LIMIT {CATALOG_ROWS_MAX}) AS versions)
SELECT concat_ws(':', oid, sums[1], sums[2]), pg_conf_load_time()::text
  FROM pg_database, scan
 WHERE datname = %s AND datname = current_database() AND sums[1] < {CATALOG_ROWS_MAX} AND {_HAS_SPARE_CONNECTIONS}"""
_UNCLAIMED_SAMPLE_QUERY: Final = f"{_SAMPLE_QUERY} AND {_IS_NOT_CLAIMED}"

_SOURCE_PATTERN: Final = (
    f'{"|".join(list_functions(SESSION_TRAITS))}|pg_settings|pg_stat_activity|pg_temp|spi_|min_messages|u&"'
    "|[[:<:]](execute|(un)?listen|notify|prepare|deallocate|discard|reset|temp|temporary|hold)[[:>:]]"
    "|(^|;|[*]/|--.*|[[:<:]](begin|then|else|loop))[[:space:]]*[[:<:]]set[[:>:]]"
    "|current_setting"  # only a function that reads a custom parameter may reveal its name
)
_EXPRESSIONS: Final = " UNION ALL ".join(
    f"SELECT {catalog.build_tree()} FROM {catalog.name} WHERE {catalog.owner} >= 16384"
    for catalog in ALL_PARTS
    if catalog.trees or catalog.routines
)
# This must be true whenever the proxy's `stateful_objects` would find an effect. It has the snapshot of the checksum.
_ANALYSIS_QUERY: Final = f"""
WITH calls AS (
  SELECT 'funcid (' || string_agg(oid::text, '|') || ') ' FROM pg_proc
    WHERE proname = ANY ('{{{", ".join(list_functions(SESSION_TRAITS))}}}')
), expressions (tree) AS ({_EXPRESSIONS})
SELECT sample.*, EXISTS (TABLE pg_foreign_table)
  OR EXISTS (SELECT FROM pg_class WHERE oid >= 16384 AND relpersistence = 'u')
  OR EXISTS (SELECT FROM pg_trigger WHERE oid >= 16384 AND tgdeferrable AND NOT tgisinternal)
  OR EXISTS (SELECT FROM pg_rewrite WHERE oid >= 16384 AND ev_type <> '1')
  OR NOT (has_function_privilege('public', 3577, 'execute') AND has_function_privilege('public', 5060, 'execute'))
  OR (SELECT coalesce(sum(octet_length(prosrc)), 0) FROM pg_proc WHERE oid >= 16384) > {_SEARCHED_BYTES_MAX}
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
        self, get_session: Callable[[str], SuperuserSession], open_session: Callable[[str], SuperuserSession]
    ) -> None:
        """``get_session`` returns the persistent session for a purpose, ``open_session`` a new one in a database."""
        self._get_session = get_session
        self._open_session = open_session
        self._active: dict[str, tuple[_Requests, asyncio.Task[None]]] = {}
        self._has_stateful_code: dict[str, bool] = {}  # by checksum
        self._accepted_load_times: dict[str, str] = {}  # by database: the last reload that left warnings enabled
        self._lock_session_use = asyncio.Lock()
        self._paused_until_s: dict[int, float] = {}  # by OID, because a new database may take the name at once

    @classmethod
    def for_instance(cls, instance: Instance) -> CatalogSampler:
        def open_session(database: str) -> SuperuserSession:
            session = new_admin_session(instance, database, settings=SESSION_SETTINGS, is_probe=True)
            session.before_login = None  # `_DATABASE_QUERY` has read the locks
            return session

        return cls(instance.get_session, open_session)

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
        session = self._get_session("durability")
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
            while requests.answers:
                rows = await self._get_session("durability").fetch(_DATABASE_QUERY, (database,))
                if not rows or time.monotonic() < self._paused_until_s.get(rows[0][0], 0):
                    break
                oid, needs_lock = rows[0]
                async with AsyncExitStack() as stack:
                    if needs_lock:
                        await stack.enter_async_context(self._lock_database(database))
                    session = self._open_session(database)
                    stack.push_async_callback(_log_out, session)
                    if not await self._answer_requests(session, database, requests):
                        self._pause(oid, Timeouts.catalog_refusal_ms)
                        requests.answer(len(requests.answers), UNKNOWN_CATALOG_VERSION)
        except (HoldfastError, OSError) as error:
            log.debug("catalog.sample_failed", database=database, error=str(error))
        self._end(database, requests)  # a request that arrives from now on starts another task

    @asynccontextmanager
    async def _lock_database(self, database: str) -> AsyncIterator[None]:
        """Make DROP DATABASE wait. With FORCE, it would fail if it may not terminate the agent's session.

        The lock must outlast that session, and therefore needs another one.
        """
        async with AsyncExitStack() as stack:
            if self._lock_session_use.locked():
                session = await stack.enter_async_context(aclosing(self._open_session(DATABASE)))
            else:  # this saves a login for each transaction of a nearly idle application
                await stack.enter_async_context(self._lock_session_use)
                session = self._get_session("database lock")
            try:
                await session.fetch(_LOCK_SQL % quote_literal(database))
                yield
            except BaseException:
                await session.close()
                raise
            await session.fetch("COMMIT")

    async def _answer_requests(self, session: SuperuserSession, database: str, requests: _Requests) -> bool:
        """Serve requests until they cease or the session is too old. Return False if the database must not be read."""
        idle_timeout_s = Timeouts.catalog_idle_timeout_ms / 1000
        end_s = time.monotonic() + Timeouts.catalog_session_ms / 1000
        locks_read_s = time.monotonic()
        while (count := len(requests.answers)) and time.monotonic() < end_s:
            requests.has_arrived.clear()
            query = _SAMPLE_QUERY
            if time.monotonic() - locks_read_s >= idle_timeout_s:  # pg_locks briefly blocks the lock manager
                query = _UNCLAIMED_SAMPLE_QUERY
                locks_read_s = time.monotonic()
            version = await self._read(session, database, query)
            if version is None:
                return False
            requests.answer(count, version)
            with suppress(TimeoutError):
                async with Wait.fixed(idle_timeout_s):
                    await requests.has_arrived.wait()
        return True

    async def _read(self, session: SuperuserSession, database: str, query: str) -> CatalogVersion | None:
        rows = await session.fetch(query, (database,))
        if rows and rows[0][0] not in self._has_stateful_code:
            try:
                rows = await session.fetch(_ANALYSIS_QUERY, (database,))
            except NoResponseError:  # every further request would wait for the same search
                return None
            if len(self._has_stateful_code) >= _CACHED_VERSIONS_MAX:
                self._has_stateful_code.clear()
                self._accepted_load_times.clear()
            self._has_stateful_code.update((row[0], row[-1]) for row in rows)
        if not rows:
            return None
        checksum, load_time, *_ = rows[0]
        version = CatalogVersion(checksum=checksum, has_stateful_code=self._has_stateful_code[checksum])
        if self._accepted_load_times.get(database) != load_time:
            # Only a client's own backend can tell whether a default that suppresses warnings applies to it.
            if await session.fetch(_HIDES_WARNINGS_QUERY, as_superuser=True):
                return None
            self._accepted_load_times[database] = load_time
        return version


async def _log_out(session: SuperuserSession) -> None:
    """Close a session, and wait for its backend to exit."""
    pids = list(session.list_pids())
    await session.close()
    wait = Wait(Timeouts.catalog_exit_timeout_ms / 1000, lambda: pids, poll_s=_EXIT_POLL_RANGE_S)
    await wait.until(lambda: not any(map(psutil.pid_exists, pids)))
