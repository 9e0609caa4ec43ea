"""Queries that list client sessions and cancel or terminate them."""

from typing import Any

from holdfast.core.model.client_sessions import ActiveSession, StatementId
from holdfast.postgres.instance import Instance
from holdfast.postgres.session import APPLICATION_NAME

_TEXT_LENGTH_MAX = 16 * 1024


def build_query_text_sql(length_max: int) -> str:
    """Return SQL for the column ``query`` of pg_stat_activity, which can have up to 1 MiB for each session.

    A text may be invalid in this database's encoding, so it is cut only where no character can reach its end.
    """
    cut = f"CASE WHEN octet_length(query) > {5 * length_max} THEN left(query, {length_max}) END"
    return f"coalesce({cut}, query, '')"


# Any role can fill the lock table, so it is read at most once.
_SESSIONS_QUERY = f"""
WITH waits AS MATERIALIZED (SELECT pid, waitstart FROM pg_locks WHERE NOT granted)
SELECT pid, backend_start::text, query_start::text, coalesce(usename, ''), coalesce(datname, ''), application_name,
       coalesce(host(client_addr), 'local'), state = 'active' OR state LIKE 'fastpath%%',
       greatest(0, 1000 * extract(epoch FROM clock_timestamp()
                   - CASE WHEN state LIKE 'idle%%' THEN state_change ELSE query_start END))::bigint,
       backend_xid IS NOT NULL, coalesce(lower(wait_event) = 'syncrep', false),
       {build_query_text_sql(_TEXT_LENGTH_MAX)},
       CASE WHEN wait_event_type = 'Lock' THEN pg_blocking_pids(pid) END,
       CASE WHEN wait_event_type = 'Lock' THEN (
           SELECT greatest(0, 1000 * extract(epoch FROM clock_timestamp() - min(waitstart)))::bigint
             FROM waits WHERE waits.pid = a.pid) END
  FROM pg_stat_activity a
 WHERE backend_type = 'client backend' AND state <> 'idle' AND state <> 'disabled' AND query_start IS NOT NULL
   AND NOT (application_name = %s AND usename = session_user)
"""
_SIGNAL_TEMPLATE = """
SELECT {function}(pid) FROM pg_stat_activity
 WHERE pid = %s AND backend_start::text = %s AND query_start::text = %s AND state <> 'idle' AND {condition}
"""
_CANCEL_QUERY = _SIGNAL_TEMPLATE.format(function="pg_cancel_backend", condition="backend_xid IS NULL")
_TERMINATE_QUERY = _SIGNAL_TEMPLATE.format(function="pg_terminate_backend", condition="true")


async def list_client_sessions(instance: Instance) -> tuple[ActiveSession, ...]:
    """Return the non-idle client sessions, except the agent's. Raises `PostgresError`."""
    rows = await instance.get_session("activity").fetch(_SESSIONS_QUERY, (APPLICATION_NAME,))
    sessions = []
    for pid, session, statement, *columns, blocked_by, blocked_ms in rows:
        fields: list[Any] = [*columns, tuple(blocked_by or ()), blocked_ms or 0]
        sessions.append(ActiveSession((pid, session, statement), *fields))
    return tuple(sessions)


async def stop_statement(
    instance: Instance, statement: StatementId, *, terminate: bool, purpose: str = "activity"
) -> bool:
    """Cancel a statement or terminate its session, through the agent's session for ``purpose``.

    Returns False if the statement has finished or, for a cancel, if its transaction has since written. Raises
    `PostgresError`.
    """
    query = _TERMINATE_QUERY if terminate else _CANCEL_QUERY
    rows = await instance.get_session(purpose).fetch(query, statement, as_superuser=True)
    return rows == [(True,)]
