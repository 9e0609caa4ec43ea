"""Collection of evidence from one server and its host."""

import os
from collections import Counter, defaultdict
from contextlib import suppress
from typing import Final

from holdfast.core.model.server_rules import MemoryState, SessionSample
from holdfast.features.monitoring.relation_names import AWAITED_RELATION, RelationNames
from holdfast.features.monitoring.response.types import (
    PreparedTransaction,
    ServerEvidence,
    SlotUsage,
    SpaceUsage,
    StandbyProgress,
    VolumeState,
)
from holdfast.features.monitoring.response.usage import UsageHistory
from holdfast.features.monitoring.workload.session_labels import describe_session
from holdfast.postgres.client_sessions import build_query_text_sql
from holdfast.postgres.config import REPLICATION_ROLE
from holdfast.postgres.crashes import read_private_bytes
from holdfast.postgres.health import read_recovery_state
from holdfast.postgres.instance import Instance
from holdfast.postgres.layout import InstanceLayout
from holdfast.postgres.process import read_child_titles
from holdfast.postgres.session import APPLICATION_NAME, SuperuserSession
from holdfast.system import schedule
from holdfast.system.cgroups import count_cpus, read_memory_budget
from holdfast.system.priority import prioritize_sampler

EVIDENCE_SAMPLE_INTERVAL_MS = 200
"""Interval between the samples of the sessions for `holdfast check now`."""


_SAMPLES: Final = 5
_TEXT_LENGTH_MAX: Final = 1000
_SPACE_QUERY: Final = """
WITH server AS (
    SELECT CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_lsn() END AS lsn,
           pg_size_bytes(current_setting('wal_segment_size')) AS segment),
wal AS (
    SELECT size, ('x' || substr(name, 9, 8))::bit(32)::bigint * 4294967296::numeric
                 + ('x' || substr(name, 17, 8))::bit(32)::bigint * segment + segment <= lsn - '0/0' AS is_past
      FROM pg_ls_waldir(), server WHERE name ~ '^[0-9A-F]{24}$')
SELECT (SELECT coalesce(sum(size), 0) FROM wal)::bigint,
       (SELECT coalesce(sum(size), 0) FROM wal WHERE is_past)::bigint,
       pg_size_bytes(current_setting('wal_keep_size')),
       (SELECT count(*) FROM pg_ls_archive_statusdir() WHERE name ~ '^[0-9A-F]{24}[.]ready$') * segment,
       (SELECT json_agg(json_build_array(slot_name, active, greatest(0, lsn - restart_lsn)::bigint))
          FROM pg_replication_slots WHERE restart_lsn IS NOT NULL AND wal_status <> 'lost')
  FROM server
"""
# pg_blocking_pids locks the whole lock table, so it is called only in the last sample.
_SESSIONS_QUERY: Final = f"""
SELECT pid, backend_type, coalesce(usename, ''), coalesce(datname, ''), application_name,
       {build_query_text_sql(_TEXT_LENGTH_MAX)},
       CASE WHEN state LIKE 'idle%%' THEN 'client' WHEN wait_event IS NULL THEN 'cpu'
            WHEN wait_event_type = 'Lock' THEN 'lock' WHEN lower(wait_event) = 'syncrep' THEN 'standby'
            WHEN lower(wait_event) IN ('walwrite', 'walsync') THEN 'wal'
            WHEN wait_event_type = 'IO' OR wait_event ~* '^BufferIO' THEN 'io' ELSE 'other' END,
       greatest(0, 1000 * extract(epoch FROM clock_timestamp() - xact_start))::bigint,
       CASE WHEN %s AND wait_event_type = 'Lock' THEN pg_blocking_pids(pid) END,
       greatest(0, 1000 * extract(epoch FROM clock_timestamp() - waitstart))::bigint, relation
  FROM pg_stat_activity
  LEFT JOIN (SELECT pid, min(waitstart) AS waitstart, {AWAITED_RELATION} AS relation
               FROM pg_locks WHERE %s AND (NOT granted OR locktype = 'tuple') GROUP BY pid) l USING (pid)
 WHERE backend_type = 'checkpointer' AND wait_event_type = 'IO'
    OR backend_type IN ('client backend', 'parallel worker', 'autovacuum worker') AND state <> 'idle'
       AND NOT (application_name = %s AND usename = session_user)
"""
_CONNECTIONS_QUERY: Final = """
SELECT format('%s (%s) from %s', usename, coalesce(nullif(application_name, ''), 'no application_name'),
              coalesce(host(client_addr), 'the local host')), count(*),
       current_setting('max_connections')::int - current_setting('superuser_reserved_connections')::int
         - coalesce(current_setting('reserved_connections', true)::int, 0)
  FROM pg_stat_activity WHERE backend_type = 'client backend' GROUP BY 1
"""
# A standby's application_name is <node>_<incarnation>.
_STANDBYS_QUERY: Final = """
SELECT split_part(application_name, '_', 1), sync_state <> 'async',
       greatest(0, 1000 * extract(epoch FROM flush_lag))::bigint,
       greatest(0, 1000 * extract(epoch FROM replay_lag))::bigint,
       greatest(0, pg_current_wal_lsn() - flush_lsn)::bigint, greatest(0, flush_lsn - replay_lsn)::bigint
  FROM pg_stat_replication WHERE usename = %s AND state <> 'backup' AND NOT pg_is_in_recovery() ORDER BY 1
"""
_PREPARED_QUERY: Final = """
SELECT transaction::text, gid, database, coalesce(owner, ''), extract(epoch FROM now() - prepared)::float8
  FROM pg_prepared_xacts WHERE NOT pg_is_in_recovery() ORDER BY prepared LIMIT 5
"""


def read_volumes(layout: InstanceLayout) -> list[VolumeState]:
    """Return the data volume, and the WAL volume if it is another. This blocks, and raises `OSError`."""
    volumes: dict[int, VolumeState] = {}
    for name, path in (("data", layout.data_dir), ("wal", layout.wal_dir)):
        stat = os.statvfs(path)
        free_bytes = stat.f_bavail * stat.f_frsize
        total_bytes = stat.f_blocks * stat.f_frsize
        if total_bytes:  # a file system without a size limit reports zero
            volume = VolumeState(name, free_bytes, total_bytes, stat.f_favail if stat.f_files else None)
            volumes.setdefault(path.stat().st_dev, volume)
    return list(volumes.values())


def read_memory(postmaster_pid: int | None) -> MemoryState:
    """Return the memory of the host or the cgroup. The backends are examined only while it is low."""
    budget = read_memory_budget(postmaster_pid)
    memory = MemoryState(budget.available_bytes, budget.total_bytes)
    if memory.is_low and postmaster_pid is not None:
        for pid, size_bytes in Counter(read_private_bytes(read_child_titles(postmaster_pid))).most_common(1):
            return MemoryState(memory.available_bytes, memory.total_bytes, pid, size_bytes)
    return memory


async def read_space_usage(session: SuperuserSession, temp_bytes: int) -> SpaceUsage:
    """Return the users of WAL space. Raises `PostgresError`."""
    ((wal_bytes, past_bytes, keep_bytes, unarchived_bytes, slots),) = await session.fetch(_SPACE_QUERY)
    usages = tuple(SlotUsage(*slot) for slot in slots or ())
    return SpaceUsage(wal_bytes, past_bytes, keep_bytes, unarchived_bytes, temp_bytes, usages)


async def sample_server(instance: Instance, temp_bytes: int, usage: UsageHistory) -> ServerEvidence:
    """Sample the server for about a second. Raises `PostgresError`."""
    session = instance.get_session("maintenance")  # on a saturated host, a login takes many seconds
    cpus = 1.0
    waits: dict[str, dict[str, float]] = defaultdict(lambda: defaultdict(float))
    sessions: list[SessionSample] = []
    checkpoint_samples = 0
    await session.fetch("SELECT")
    for pid in session.list_pids():  # among 100 busy backends, the sample would take longer than its viewer waits
        prioritize_sampler(pid)
    for remaining in reversed(range(_SAMPLES)):
        rows = await session.fetch(_SESSIONS_QUERY, (not remaining, not remaining, APPLICATION_NAME))
        relations = [(database, oid) for _, _, _, database, *_, oid in rows if oid is not None]
        tables = await RelationNames(instance).describe(relations)
        sessions = []
        for pid, kind, user, database, application, query, wait, age_ms, blocked_by, blocked_ms, oid in rows:
            if kind == "checkpointer":
                checkpoint_samples += 1
                continue
            label = describe_session(user or kind, database, application, query)
            await schedule.yield_now()  # the HA loop must not wait for the statements of all sessions
            table = tables.get((database, oid), "")
            sessions.append(SessionSample(pid, label, wait, age_ms, tuple(blocked_by or ()), blocked_ms, table))
            waits[wait][label] += 1 / _SAMPLES
        await schedule.delay(EVIDENCE_SAMPLE_INTERVAL_MS / 1000 if remaining else 0)
    connections = await session.fetch(_CONNECTIONS_QUERY)
    with suppress(OSError):
        cpus = count_cpus(instance.require_postmaster().pid)
    return ServerEvidence(
        cpus,
        tuple(sessions),
        {wait: dict(counts) for wait, counts in waits.items()},
        {client: count for client, count, _ in connections},
        connections[0][2],
        checkpoint_samples > 1,
        tuple(StandbyProgress(*row) for row in await session.fetch(_STANDBYS_QUERY, (REPLICATION_ROLE,))),
        await read_recovery_state(session),
        await read_space_usage(session, temp_bytes),
        await usage.measure(session),
        tuple(PreparedTransaction(*row) for row in await session.fetch(_PREPARED_QUERY)),
    )
