"""Session statistics and heartbeat rows. They inform failure detection, but never a decision about data."""

import contextlib
from collections.abc import Iterator

from holdfast.core.model.errors import PostgresError
from holdfast.core.model.node_health import ActivityStats
from holdfast.postgres.instance import Instance
from holdfast.postgres.schema import NO_LOCK_WAIT, OWNERSHIP_CHECKS, commit_with_fallback
from holdfast.postgres.session import is_rejection

LOCAL_ROW = 1
QUORUM_ROW = 2

_ACTIVITY_QUERY = """
SELECT count(*) FILTER (WHERE backend_type = 'client backend'),
       count(*) FILTER (WHERE backend_type = 'client backend' AND state = 'active' AND pid <> pg_backend_pid()),
       current_setting('max_connections')::int - current_setting('superuser_reserved_connections')::int
         - coalesce(current_setting('reserved_connections', true)::int, 0),
       count(*) FILTER (WHERE lower(wait_event) IN ('walsync', 'walwrite')),
       count(*) FILTER (WHERE backend_type = 'client backend' AND state = 'active' AND wait_event_type = 'IO'),
       CASE WHEN current_setting('server_version_num')::int >= 150000 THEN
           (SELECT ARRAY[coalesce(sum(blks_hit), 0), coalesce(sum(blks_read), 0)]::bigint[] FROM pg_stat_database) END,
       (SELECT (1000 * extract(epoch FROM clock_timestamp() - last_msg_receipt_time))::bigint
          FROM pg_stat_wal_receiver)
  FROM pg_stat_activity
"""
# Before PostgreSQL 15, reading the counters waits for the statistics collector to write a file.
HEARTBEAT_SQL = f"""
{OWNERSHIP_CHECKS["heartbeat"]};
INSERT INTO holdfast.heartbeat (id, epoch, at) VALUES ({{row:d}}, {{epoch:d}}, clock_timestamp())
ON CONFLICT (id) DO UPDATE SET epoch = excluded.epoch, at = excluded.at
"""
_HEARTBEATS_QUERY = "SELECT id, at::text FROM holdfast.heartbeat"


class WriteCounter:
    """Counter of the transaction IDs that the heartbeats, which take one each, do not explain.

    This reveals the writes of sessions that begin and end between two polls.
    """

    def __init__(self) -> None:
        self._started_heartbeats = 0
        self.ended_heartbeats = 0
        self._other_xids = 0

    @contextlib.contextmanager
    def count_heartbeat(self) -> Iterator[None]:
        self._started_heartbeats += 1
        try:
            yield
        finally:
            self.ended_heartbeats += 1

    def count_other_xids(self, next_xid: int, ended_before: int) -> int:
        """Return the count. ``ended_before`` is `ended_heartbeats` from before ``next_xid`` was requested."""
        # A heartbeat that ran meanwhile may or may not be included.
        self._other_xids = min(max(self._other_xids, next_xid - self._started_heartbeats), next_xid - ended_before)
        return self._other_xids


async def sample_activity(instance: Instance) -> ActivityStats:
    """Return the server's activity. Raises `PostgresError`."""
    deadline_ms = instance.timeouts.heartbeat_interval_ms * 2
    session = instance.get_session("activity", settings=NO_LOCK_WAIT)
    try:
        await session.fetch(OWNERSHIP_CHECKS["heartbeat"], deadline_ms=deadline_ms)
        heartbeats = dict(await session.fetch(_HEARTBEATS_QUERY, deadline_ms=deadline_ms))
    except PostgresError as error:
        if not is_rejection(error):
            raise
        heartbeats = {}
    local = heartbeats.get(LOCAL_ROW)
    quorum = heartbeats.get(QUORUM_ROW)
    (row,) = await session.fetch(_ACTIVITY_QUERY, deadline_ms=deadline_ms)
    sessions, active, max_sessions, wal_waits, io_waits, blocks, upstream_age_ms = row
    age_ms = None if upstream_age_ms is None else max(0, int(upstream_age_ms))
    block_counts = None if blocks is None else (blocks[0], blocks[1])
    return ActivityStats(sessions, active, max_sessions, wal_waits, age_ms, io_waits, block_counts, (local, quorum))


async def write_quorum_heartbeat(instance: Instance, epoch: int) -> None:
    """Commit the quorum heartbeat and wait, without a timeout, for the synchronous standbys.

    Closing the connection does not end a backend that waits for synchronous replication. Retrying on new connections
    would therefore accumulate backends.
    """
    session = instance.get_session("confirm", synchronous_commit="on", settings=NO_LOCK_WAIT)
    await commit_with_fallback(session, HEARTBEAT_SQL.format(row=QUORUM_ROW, epoch=epoch), deadline_ms=None)
