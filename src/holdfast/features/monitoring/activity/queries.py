"""Queries of sessions and locks, on the agent's connection for activity samples. All raise `PostgresError`."""

from collections.abc import Iterable
from typing import Final

from holdfast.core.model.quoting import quote_literal
from holdfast.features.monitoring.activity.rules import PREPARED, BackendRow, LockWait, modes_conflict
from holdfast.features.monitoring.activity.types import StopAction
from holdfast.features.monitoring.pg_stat_statements import TEXT_LENGTH_MAX
from holdfast.features.monitoring.relation_names import AWAITED_RELATION, RelationNames
from holdfast.postgres.client_sessions import build_query_text_sql
from holdfast.postgres.config import REPLICATION_ROLE
from holdfast.postgres.instance import Instance
from holdfast.postgres.schema import NO_LOCK_WAIT
from holdfast.postgres.session import SuperuserSession
from holdfast.system.priority import prioritize_sampler

ACTIVITY_QUERY_TIMEOUT_MS = 10_000
"""Time for a sample, which can wait for a starved backend's lightweight lock. A timeout would cost a new login."""


EXAMINED_WAITERS_MAX: Final = 50
"""Calls of pg_blocking_pids in one sample. Each one locks the whole lock table."""

_STARTED: Final = "concat(backend_start, ' ', coalesce(xact_start, state_change))"
_BACKENDS_QUERY: Final = f"""
SELECT pid, {_STARTED}, backend_type, coalesce(usename, ''), coalesce(datname, ''),
       greatest(0, 1000 * date_part('epoch', clock_timestamp() - coalesce(xact_start, state_change)))::bigint,
       {build_query_text_sql(TEXT_LENGTH_MAX)},
       query_id, concat(query_start), coalesce(application_name, ''), coalesce(state, ''),
       CASE WHEN state IN ('active', 'fastpath function call') OR wait_event_type = 'Lock' OR wait_event = 'SyncRep'
            THEN coalesce(wait_event_type || ':' || wait_event, 'CPU') ELSE '' END,
       backend_xid IS NOT NULL,
       (usename = '{REPLICATION_ROLE}' OR usename = session_user AND application_name ~ '^(holdfast|pgBackRest)')
         IS TRUE
  FROM pg_stat_activity
 WHERE pid = ANY (%s::int[]) OR state NOT IN ('idle', 'disabled') AND backend_type <> 'walsender'
"""
# The first waiter of every lock is examined before any second one. The others are taken to wait behind the first.
# The locks of a prepared transaction have no PID, and include one on its own XID (manual, "pg_locks").
_LOCKS_QUERY: Final = f"""
WITH locks AS MATERIALIZED (
  SELECT *,
         (locktype, database, relation, page, tuple, virtualxid, transactionid, classid, objid, objsubid)::text AS tag
    FROM pg_locks WHERE NOT granted OR pid IS NULL OR locktype = 'tuple'
), awaited AS (
  SELECT pid, {AWAITED_RELATION} AS relation_oid FROM locks GROUP BY pid
), waiting AS (
  SELECT *, row_number() OVER queue AS place, first_value(pid) OVER queue AS first_pid
    FROM locks WHERE NOT granted WINDOW queue AS (PARTITION BY tag ORDER BY waitstart)
), prepared AS (
  SELECT held.tag, array_agg(ARRAY[own.transactionid::text, held.mode]) AS holders
    FROM locks held JOIN locks own USING (virtualtransaction)
   WHERE held.pid IS NULL AND own.pid IS NULL AND own.locktype = 'transactionid' GROUP BY held.tag
), ranked AS (
  SELECT *, row_number() OVER (ORDER BY place, waitstart) <= {EXAMINED_WAITERS_MAX} AS is_examined FROM waiting
)
SELECT pid, mode,
       CASE locktype WHEN 'transactionid' THEN 'transaction ' || transactionid WHEN 'advisory' THEN 'an advisory key'
                     ELSE locktype END,
       relation_oid,
       greatest(0, 1000 * date_part('epoch', clock_timestamp() - waitstart))::bigint,
       CASE WHEN is_examined THEN pg_blocking_pids(pid) WHEN place > 1 THEN ARRAY[first_pid] ELSE '{{}}' END,
       CASE WHEN is_examined THEN holders END
  FROM ranked JOIN awaited USING (pid) LEFT JOIN prepared USING (tag)
"""
_PREPARED_QUERY: Final = f"""
SELECT -transaction::text::bigint, concat(transaction, ' ', prepared), '{PREPARED}', coalesce(owner, ''),
       coalesce(database, ''), greatest(0, 1000 * date_part('epoch', clock_timestamp() - prepared))::bigint, gid
  FROM pg_prepared_xacts
"""
_UNCHANGED: Final = f"pid = %s AND {_STARTED} = %s AND wait_event IS DISTINCT FROM 'SyncRep'"
_TERMINATE_QUERY: Final = f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE {_UNCHANGED}"
_CANCEL_QUERY: Final = f"""
SELECT pg_cancel_backend(pid) FROM pg_stat_activity
 WHERE {_UNCHANGED} AND concat(query_start) = %s AND state !~ '^idle' AND backend_xid IS NULL
"""


def _get_session(instance: Instance) -> SuperuserSession:
    return instance.get_session("activity", settings=NO_LOCK_WAIT)


async def list_backends(instance: Instance, pids: Iterable[int] = ()) -> dict[int, BackendRow]:
    """Return, by PID, the backends that are not idle, and those in ``pids``."""
    session = _get_session(instance)
    rows = await session.fetch(_BACKENDS_QUERY, (list(pids),), deadline_ms=ACTIVITY_QUERY_TIMEOUT_MS)
    for pid in session.list_pids():
        prioritize_sampler(pid)
    return {row[0]: BackendRow(*row) for row in rows}


async def list_lock_waits(
    instance: Instance, names: RelationNames
) -> tuple[dict[int, BackendRow], dict[int, LockWait]]:
    """Return the backends together with all blockers, which may be idle or prepared, and the waits; both by PID."""
    waits = {}
    on_relations = {}
    for pid, mode, target, oid, waiting_ms, pids, holders in await _get_session(instance).fetch(_LOCKS_QUERY):
        prepared = (-int(xid) for xid, held in holders or () if modes_conflict(mode, held))
        waits[pid] = LockWait(f"{mode} on {target}", waiting_ms, (*filter(None, pids), *prepared))
        if oid is not None:
            part = "a row" if target.startswith(("tuple", "transaction")) else "a page"
            on_relations[pid] = f"{mode} on" if target in ("relation", "extend") else f"{mode} on {part} of", oid
    blockers = {pid for wait in waits.values() for pid in wait.blockers}
    rows = await list_backends(instance, (pid for pid in blockers if pid > 0))
    if any(pid < 0 for pid in blockers):
        for columns in await _get_session(instance).fetch(_PREPARED_QUERY):
            row = BackendRow(*columns)
            rows[row.pid] = row._replace(query=f"PREPARE TRANSACTION {quote_literal(row.query)}")
    # A waiter that has proceeded between the two queries may already run another statement.
    waits = {pid: wait for pid, wait in waits.items() if pid in rows and rows[pid].wait.startswith("Lock:")}
    tables = await names.describe((rows[pid].database, oid) for pid, (_, oid) in on_relations.items() if pid in waits)
    for pid in waits.keys() & on_relations.keys():
        lock, oid = on_relations[pid]
        waits[pid] = waits[pid]._replace(lock=f"{lock} {tables[rows[pid].database, oid]}")
    return rows, waits


async def signal_backend(instance: Instance, row: BackendRow, action: StopAction) -> bool:
    """Send the signal, unless the same statement finds that the backend has moved on. Return whether it was sent."""
    session = _get_session(instance)
    if action == "cancel":
        rows = await session.fetch(_CANCEL_QUERY, (row.pid, row.started, row.query_start), as_superuser=True)
    else:
        rows = await session.fetch(_TERMINATE_QUERY, (row.pid, row.started), as_superuser=True)
    return rows == [(True,)]
