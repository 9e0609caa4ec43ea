"""The applications' sessions on a server, for the drain before planned work."""

from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

from holdfast.core.model.drain import ClientBackend
from holdfast.core.model.quoting import quote_literal
from holdfast.core.model.session_options import LOGIN_PATTERN
from holdfast.postgres.config import REPLICATION_ROLE

Fetch = Callable[[str], Awaitable[Sequence[Sequence[Any]]]]

# CREATE INDEX CONCURRENTLY, VACUUM and procedures span several transactions, so their statement is older than
# xact_start. A failed transaction has no xact_start, and neither has any with track_activities = off.
# Any client can choose its application_name, so that identifies Holdfast only together with the role.
# A stop also ends a backup: pg_basebackup uses a walsender, and pgBackRest a session that is mostly idle.
_QUERY: Final = f"""
SELECT pid, coalesce(usename, ''), coalesce(datname, ''), application_name, state, work_start::text,
       (1000 * extract(epoch FROM clock_timestamp() - coalesce(work_start, backend_start)))::bigint,
       (state = 'active' AND wait_event = 'ClientRead') IS TRUE
  FROM pg_stat_activity,
       LATERAL (SELECT CASE WHEN state = 'active' THEN least(xact_start, query_start, state_change)
                            WHEN state NOT IN ('idle', 'disabled') THEN coalesce(xact_start, state_change)
                            WHEN state = 'disabled' AND coalesce(backend_xid, backend_xmin) IS NOT NULL
                            THEN backend_start END AS work_start) AS work
 WHERE (backend_type = 'client backend' OR pid IN (SELECT pid FROM pg_stat_progress_basebackup))
   AND state <> 'starting' AND pid <> pg_backend_pid()
   AND (usename = '{REPLICATION_ROLE}' OR usename ~ '{LOGIN_PATTERN}'
        OR usename = session_user AND application_name ~ '^holdfast_') IS NOT TRUE
 ORDER BY work.work_start, pid
"""


async def list_client_backends(fetch: Fetch) -> list[ClientBackend]:
    """Return the sessions, oldest work first. ``fetch`` runs a query as the superuser, and raises `PostgresError`."""
    return [ClientBackend(*row) for row in await fetch(_QUERY)]


async def terminate_work(fetch: Fetch, backend: ClientBackend) -> None:
    """End a session if it still has the same work. Spare a commit, which must keep waiting for the quorum."""
    await fetch(
        f"SELECT pg_terminate_backend(pid) FROM ({_QUERY}) AS backend JOIN pg_stat_activity USING (pid) "
        f"WHERE pid = {backend.pid:d} AND work_start = {quote_literal(backend.work_start or '')} "
        "AND concat(wait_event) !~* '^(SyncRep|WAL)'"
    )
