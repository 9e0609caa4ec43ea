"""Queries for `holdfast check tuning`. They read catalogs and statistics, and no table."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager, suppress
from typing import Any, Final

from psycopg.conninfo import conninfo_to_dict, make_conninfo

from holdfast.core.model.errors import PostgresError
from holdfast.features.monitoring.advisor.facts import (
    DatabaseAge,
    Index,
    ScanCounts,
    SequenceUse,
    ServerFacts,
    StatementAnalysis,
    Table,
    WriterSample,
    XminHolder,
)
from holdfast.features.monitoring.advisor.proposal import TABLE_BYTES_MIN
from holdfast.features.monitoring.advisor.queries import find_index, read_table
from holdfast.features.monitoring.advisor.types import TableStats
from holdfast.features.monitoring.pg_stat_statements import find_extension, read_texts
from holdfast.postgres.admin import build_admin_session
from holdfast.postgres.explain import PlanUnavailableError
from holdfast.postgres.session import DATABASE, SuperuserSession
from holdfast.system import schedule
from holdfast.system.cgroups import count_cpus, read_memory_budget
from holdfast.system.tasks import cancel_and_wait

ADVICE_QUERY_TIMEOUT_MS = 20_000
ADVICE_LOCK_TIMEOUT_MS = 100
"""Well below deadlock_timeout: the tuning checks lock many sequences, and must give way to a migration."""
ADVICE_YIELD_INTERVAL_S = 0.5
"""Interval at which the tuning checks look for a statement that needs their database to be unused."""
ADVICE_SAMPLE_INTERVAL_S = 0.1
"""Interval at which `holdfast check tuning` samples the writing sessions."""


SAMPLES: Final = 10
STATEMENTS_MAX: Final = 10
"""Statements planned per database."""
_STATEMENT_LENGTH_MAX: Final = 50_000
_SEQUENCES_PER_QUERY: Final = 200
"""Reading a sequence locks it until the transaction ends, and all sessions fail while the lock table is full."""

_SETTINGS: Final = {
    "statement_timeout": str(ADVICE_QUERY_TIMEOUT_MS),
    "lock_timeout": str(ADVICE_LOCK_TIMEOUT_MS),
    "default_transaction_read_only": "on",
    "max_parallel_workers_per_gather": "0",
    "work_mem": "32MB",  # an IN subquery whose result does not fit takes quadratic time
}
_SERVER_QUERY: Final = """
SELECT pg_is_in_recovery(), current_setting('block_size')::int,
       current_setting('autovacuum')::bool AND current_setting('track_counts')::bool,
       (SELECT setting::int FROM pg_settings WHERE name = 'autovacuum_naptime'),
       current_setting('autovacuum_freeze_max_age')::int, current_setting('autovacuum_multixact_freeze_max_age')::int,
       pg_size_bytes(current_setting('shared_buffers')), pg_size_bytes(current_setting('max_wal_size')),
       hit::bigint, read::bigint, (SELECT wal_bytes::bigint FROM pg_stat_wal), {checkpoints}, pg_backend_pid()
  FROM (SELECT sum(blks_hit), sum(blks_read) FROM pg_stat_database) AS blocks (hit, read), {view}
"""
_DATABASES_QUERY: Final = """
SELECT datname, datallowconn, age(datfrozenxid), mxid_age(datminmxid) FROM pg_database
 WHERE datconnlimit <> -2 ORDER BY 1
"""
_HOLDERS_QUERY: Final = """
SELECT kind, name, database, usename, age, start::text, extract(epoch FROM now() - start)::float8, is_catalog_only
FROM (
    SELECT CASE backend_type WHEN 'walsender' THEN 'standby feedback' ELSE 'session' END,
           CASE backend_type WHEN 'walsender' THEN application_name ELSE pid::text END, datname, usename,
           greatest(age(backend_xid), age(backend_xmin)), xact_start, false
      FROM pg_stat_activity
     WHERE (backend_type = 'client backend' OR backend_type = 'walsender' AND datname IS NULL)
       AND pid <> pg_backend_pid() AND pid NOT IN (SELECT pid FROM pg_stat_progress_vacuum)
    UNION ALL SELECT 'prepared transaction', gid, database, owner, age(transaction), prepared, false
      FROM pg_prepared_xacts
    UNION ALL SELECT CASE WHEN is_standby THEN 'standby feedback' ELSE 'replication slot' END, slot_name::text, NULL,
           NULL, greatest(age(xmin), CASE WHEN NOT is_standby THEN age(catalog_xmin) END), NULL, xmin IS NULL
      FROM pg_replication_slots,
           LATERAL (SELECT slot_type = 'physical' AND (active OR starts_with(slot_name, 'holdfast_'))) s (is_standby)
) AS holders (kind, name, database, usename, age, start, is_catalog_only) WHERE age > 0 ORDER BY age DESC LIMIT 20
"""
# pg_locks briefly blocks the lock manager, so it is read only if a session waits for a row.
_WRITERS_QUERY: Final = """
WITH locks AS MATERIALIZED (
    SELECT pid, array_agg(relation) FILTER (WHERE locktype = 'relation') AS tables,
           min(relation) FILTER (WHERE locktype = 'tuple') AS awaited
      FROM pg_locks WHERE locktype = 'tuple' OR mode IN ('RowExclusiveLock', 'RowShareLock') GROUP BY pid)
SELECT concat(pid, ' ', query_start), datname,
       CASE WHEN waits THEN 'row lock' WHEN wait_event IS NULL THEN 'running'
            WHEN wait_event ~* '^(wal|syncrep|commitdelay)' THEN 'wal' ELSE 'other' END,
       CASE WHEN waits THEN (SELECT tables FROM locks l WHERE l.pid = a.pid) END,
       CASE WHEN waits THEN (SELECT awaited FROM locks l WHERE l.pid = a.pid) END
  FROM pg_stat_activity a, LATERAL (SELECT wait_event IN ('tuple', 'transactionid')) w (waits)
 WHERE backend_type = 'client backend' AND state = 'active' AND (backend_xid IS NOT NULL OR waits)
"""
# pg_relation_size() and pg_get_indexdef() are avoided: they wait behind any exclusive lock on the table.
_RELATION_COLUMNS: Final = """
c.oid, n.nspname, c.relname, coalesce(CASE WHEN c.relispartition THEN pg_partition_root(c.oid)::oid END, c.oid),
c.relkind IN ('p', 'I'), greatest(c.relpages, 0) * current_setting('block_size')::bigint"""
_WIDTH: Final = """
CASE WHEN count(*) = count(s.stawidth) THEN sum((1 - s.stanullfrac) * (s.stawidth
     + CASE a.attalign WHEN 'd' THEN 3 WHEN 'i' THEN 1 ELSE 0 END)) + count(*) / 8 END"""
"""Aggregate for the mean width, with typical alignment padding and the null bitmap."""


def _option(name: str, default: str) -> str:
    value = f"(SELECT option_value FROM pg_options_to_table(c.reloptions) WHERE option_name = '{name}')"
    return f"coalesce({value}, {default})"


def _threshold(kind: str) -> str:
    names = f"autovacuum_{kind}_threshold", f"autovacuum_{kind}_scale_factor"
    base, factor = (_option(name, f"current_setting('{name}')") for name in names)
    return f"{base}::float8 + {factor}::float8 * greatest(c.reltuples, 0)"


_TABLES_QUERY: Final = f"""
SELECT {_RELATION_COLUMNS}, greatest(c.reltuples::float8, pg_stat_get_live_tuples(c.oid)),
       {_option("fillfactor", "'100'")}::numeric::int, w.width, c.oid < 16384 OR c.relkind = 't',
       w.count > 0 OR c.reltuples = 0, {_option("autovacuum_enabled", "'on'")}::bool,
       pg_stat_get_dead_tuples(c.oid), {_threshold("vacuum")}, pg_stat_get_mod_since_analyze(c.oid),
       {_threshold("analyze")},
       extract(epoch FROM now() - greatest(pg_stat_get_last_vacuum_time(c.oid),
                                           pg_stat_get_last_autovacuum_time(c.oid)))::float8,
       extract(epoch FROM now() - greatest(pg_stat_get_last_analyze_time(c.oid),
                                           pg_stat_get_last_autoanalyze_time(c.oid)))::float8,
       CASE c.relkind WHEN 'p' THEN 0 ELSE age(c.relfrozenxid) END,
       CASE c.relkind WHEN 'p' THEN 0 ELSE mxid_age(c.relminmxid) END, pg_stat_get_tuples_updated(c.oid),
       pg_stat_get_tuples_inserted(c.oid) + pg_stat_get_tuples_updated(c.oid) + pg_stat_get_tuples_deleted(c.oid)
  FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace, LATERAL (
       SELECT {_WIDTH} AS width, count(s.stawidth) FROM pg_attribute a
         LEFT JOIN pg_statistic s ON (s.starelid, s.staattnum, s.stainherit) = (c.oid, a.attnum, c.relkind = 'p')
        WHERE a.attrelid = c.oid AND a.attnum > 0 AND NOT a.attisdropped) w
 WHERE c.relkind IN ('r', 'm', 't', 'p') AND c.relpersistence <> 't' ORDER BY c.relpages DESC, c.oid
"""
_INDEXES_QUERY: Final = f"""
SELECT {_RELATION_COLUMNS}, greatest(c.reltuples, CASE WHEN x.indpred IS NULL THEN t.reltuples END, 0)::float8,
       {_option("fillfactor", "'90'")}::numeric::int, w.width, x.indrelid, m.amname, x.indisvalid,
       x.indrelid IN (SELECT relid FROM pg_stat_progress_create_index WHERE datname = current_database()),
       CASE WHEN x.indisunique THEN concat(x.indimmediate, to_jsonb(x) -> 'indnullsnotdistinct') ELSE '' END,
       x.indisreplident OR x.indisclustered OR c.oid IN (SELECT conindid FROM pg_constraint WHERE conindid <> 0),
       EXISTS (SELECT FROM pg_constraint WHERE conrelid = x.indrelid AND contype = 'f' AND x.indkey[0] = ANY (conkey)),
       ARRAY(SELECT concat_ws(' ', x.indkey[k], x.indclass[k], x.indcollation[k], x.indoption[k])
               FROM generate_series(0, x.indnkeyatts - 1) k ORDER BY k), ARRAY(SELECT unnest(x.indkey)),
       encode(sha256(textsend(regexp_replace(concat(x.indexprs, '/', x.indpred, w.options),
                                             ':(location|list_start|list_end) -?\\d+', '', 'g'))), 'base64')
  FROM pg_index x JOIN pg_class c ON c.oid = x.indexrelid JOIN pg_class t ON t.oid = x.indrelid
  JOIN pg_namespace n ON n.oid = c.relnamespace JOIN pg_am m ON m.oid = c.relam, LATERAL (
       SELECT {_WIDTH} AS width, string_agg(a.attoptions::text, '') AS options FROM pg_attribute a
         LEFT JOIN pg_statistic s ON NOT s.stainherit
          AND s.starelid = CASE x.indkey[a.attnum - 1] WHEN 0 THEN c.oid ELSE t.oid END
          AND s.staattnum = CASE x.indkey[a.attnum - 1] WHEN 0 THEN a.attnum ELSE x.indkey[a.attnum - 1] END
        WHERE a.attrelid = c.oid) w
 WHERE t.oid >= 16384 AND t.relkind <> 't' AND t.relpersistence <> 't' ORDER BY c.relpages DESC, c.oid
"""
_SEQUENCES_QUERY: Final = """
WITH RECURSIVE filled AS (
    SELECT objid AS sequence, refobjid AS relation, refobjsubid AS attnum FROM pg_depend
     WHERE classid = 'pg_class'::regclass AND refclassid = classid AND deptype = 'i'
    UNION SELECT refobjid, adrelid, adnum FROM pg_depend JOIN pg_attrdef d ON d.oid = objid
     WHERE classid = 'pg_attrdef'::regclass AND refclassid = 'pg_class'::regclass
), uses AS (
    SELECT * FROM filled
    UNION SELECT sequence, conrelid, conkey[array_position(confkey, attnum::int2)]
      FROM uses JOIN pg_constraint ON contype = 'f' AND confrelid = relation AND attnum = ANY (confkey)
), columns AS (
    SELECT sequence, json_agg(json_build_array(n.nspname, c.relname, a.attname,
                                               CASE a.attlen WHEN 2 THEN 32767 ELSE 2147483647 END))
      FROM uses JOIN pg_class c ON c.oid = relation JOIN pg_namespace n ON n.oid = c.relnamespace
      JOIN pg_attribute a ON (a.attrelid, a.attnum) = (relation, uses.attnum) JOIN pg_type t ON t.oid = a.atttypid
     WHERE a.attinhcount = 0 AND c.relkind IN ('r', 'p') AND ARRAY[t.oid, t.typbasetype] && '{21,23}' GROUP BY 1)
SELECT c.oid, n.nspname, c.relname,
       CASE WHEN seqincrement > 0 THEN greatest(seqmin, least(0, seqstart))
            ELSE least(seqmax, greatest(0, seqstart)) END,
       CASE WHEN seqincrement > 0 THEN seqmax ELSE seqmin END, coalesce(columns.json_agg, '[]')
  FROM pg_sequence JOIN pg_class c ON c.oid = seqrelid JOIN pg_namespace n ON n.oid = c.relnamespace
  LEFT JOIN columns ON sequence = seqrelid WHERE NOT seqcycle AND c.relpersistence <> 't'
"""
_LAST_VALUES_QUERY: Final = """
SELECT seqrelid, coalesce(pg_sequence_last_value(seqrelid), seqstart) FROM pg_sequence WHERE seqrelid = ANY (%s::oid[])
"""
# A crash discards all counters, but records the time only for the server-wide ones.
_OBSERVED_QUERY: Final = """
SELECT extract(epoch FROM now() - coalesce(greatest(d.stats_reset, b.stats_reset), pg_postmaster_start_time()))::float8
  FROM pg_stat_database d, pg_stat_bgwriter b
 WHERE d.datname = current_database() AND current_setting('track_counts')::bool
"""
_SCANS_QUERY: Final = """
SELECT oid, pg_stat_get_numscans(oid), pg_stat_get_tuples_returned(oid) FROM pg_class
 WHERE oid >= 16384 AND pg_stat_get_numscans(oid) > 0
"""
_EXPENSIVE_STATEMENTS_QUERY: Final = f"""
SELECT concat_ws(':', dbid, userid, queryid), r.rolname, queryid::text, calls
  FROM {{schema}}.pg_stat_statements(false) JOIN pg_database d ON d.oid = dbid JOIN pg_roles r ON r.oid = userid
 WHERE d.datname = %s AND toplevel AND calls >= 10
   AND (shared_blks_hit + shared_blks_read) * current_setting('block_size')::int >= calls * {TABLE_BYTES_MIN}
 ORDER BY total_exec_time DESC LIMIT {STATEMENTS_MAX}
"""
_DATABASE_LOCKS_QUERY: Final = """
SELECT 1 FROM pg_locks JOIN pg_database d ON d.oid = objid
 WHERE locktype = 'object' AND classid = d.tableoid AND datname = %s AND mode IN ('ShareLock', 'AccessExclusiveLock')
"""


class FactReader:
    """Read-only session in one database. All methods can raise `PostgresError`."""

    def __init__(self, dsn: str) -> None:
        self._dsn = dsn
        self._database = str(conninfo_to_dict(dsn)["dbname"])
        self._session = self._new_session(self._database)

    @classmethod
    @asynccontextmanager
    async def open(cls, dsn: str) -> AsyncIterator[FactReader]:
        """Yield a reader, which connects on first use. ``dsn`` must name the superuser."""
        reader = cls(dsn)
        async with aclosing(reader._session):
            watcher = asyncio.create_task(reader._yield_database())
            try:
                yield reader
            finally:
                await cancel_and_wait(watcher)

    async def _yield_database(self) -> None:
        """Disconnect when a statement drops, renames, moves or copies the database. A running query then fails.

        Such a statement locks the database, which holds up new sessions, and fails unless the others end within 5 s.
        """
        if (database := self._database) == DATABASE:
            return
        async with aclosing(self._new_session(DATABASE)) as session:
            async for _ in schedule.every(ADVICE_YIELD_INTERVAL_S):
                with suppress(PostgresError):  # if the locks are unknown, such a statement may be waiting
                    if not await session.fetch(_DATABASE_LOCKS_QUERY, (database,)):
                        continue
                await self._session.close()

    def _new_session(self, database: str) -> SuperuserSession:
        return build_admin_session(make_conninfo(self._dsn, dbname=database), _SETTINGS, 2 * ADVICE_QUERY_TIMEOUT_MS)

    async def read_server(self) -> ServerFacts:
        fetch = self._session.fetch
        query = _SERVER_QUERY.format(checkpoints="num_timed, num_requested", view="pg_stat_checkpointer")
        if await fetch("SELECT 1 WHERE to_regclass('pg_stat_checkpointer') IS NULL"):  # before PostgreSQL 17
            query = _SERVER_QUERY.format(checkpoints="checkpoints_timed, checkpoints_req", view="pg_stat_bgwriter")
        ((*values, pid),) = await fetch(query)
        try:
            values += [read_memory_budget(pid).total_bytes, count_cpus(pid)]
        except OSError as error:
            raise PostgresError(f"could not inspect the server's process: {error.strerror}") from error
        values.append(tuple(DatabaseAge(*row) for row in await fetch(_DATABASES_QUERY)))
        values.append(tuple(XminHolder(*row) for row in await fetch(_HOLDERS_QUERY)))
        return ServerFacts(*values)

    async def sample_writers(self) -> list[list[WriterSample]]:
        """Return `SAMPLES` samples of the sessions that are writing, in all databases."""
        samples = []
        for _ in range(SAMPLES):
            await schedule.delay(ADVICE_SAMPLE_INTERVAL_S)
            rows = await self._session.fetch(_WRITERS_QUERY)
            samples.append([WriterSample(r[0], r[1], r[2], tuple(r[3] or ()), r[4]) for r in rows])
        return samples

    async def list_tables(self) -> list[Table]:
        return [Table(*row) for row in await self._session.fetch(_TABLES_QUERY)]

    async def describe_table(self, schema: str, name: str) -> TableStats | None:
        return await read_table(self._session.fetch, schema, name)

    async def list_indexes(self) -> list[Index]:
        return [Index(*map(_freeze, row)) for row in await self._session.fetch(_INDEXES_QUERY)]

    async def list_sequences(self) -> list[SequenceUse]:
        rows = await self._session.fetch(_SEQUENCES_QUERY)
        last_values: dict[int, int] = {}
        for start in range(0, len(rows), _SEQUENCES_PER_QUERY):
            oids = [row[0] for row in rows[start : start + _SEQUENCES_PER_QUERY]]
            last_values.update(await self._session.fetch(_LAST_VALUES_QUERY, (oids,)))
        return [
            SequenceUse(schema, name, last_values[oid], origin, limit, _freeze(columns))
            for oid, schema, name, origin, limit, columns in rows
            if oid in last_values
        ]

    async def count_scans(self) -> ScanCounts:
        if not (observed := await self._session.fetch(_OBSERVED_QUERY)):
            raise PostgresError("scans are not counted, because track_counts is off")
        return ScanCounts(observed[0][0], {row[0]: (row[1], row[2]) for row in await self._session.fetch(_SCANS_QUERY)})

    async def analyze_statements(self) -> StatementAnalysis:
        """Plan the most expensive statements that read much data per call, with their users' privileges."""
        database = self._database
        async with aclosing(self._new_session(DATABASE)) as session:
            extension = await find_extension(session)
            rows = await extension.fetch(session, _EXPENSIVE_STATEMENTS_QUERY, database)
            texts = await read_texts(session, extension, [r[0] for r in rows], _STATEMENT_LENGTH_MAX) if rows else {}
        proposals = []
        failures = []
        for key, user, query_id, calls in rows:
            try:
                if not 0 < len(text := texts.get(key, "")) < _STATEMENT_LENGTH_MAX:
                    raise PlanUnavailableError("its text is missing or too long")
                if proposal := await find_index(self._dsn, self._session.fetch, database, user, text, is_complete=True):
                    proposals.append((proposal, query_id, calls))
            except PlanUnavailableError as error:
                failures.append(f"query ID {query_id}: {error}")
        return StatementAnalysis(tuple(proposals), tuple(failures))


def _freeze(value: Any) -> Any:
    return tuple(map(_freeze, value)) if isinstance(value, list) else value
