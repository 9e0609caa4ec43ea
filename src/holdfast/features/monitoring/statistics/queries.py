"""Readings from the statistics views (PostgreSQL manual, "The Cumulative Statistics System") and from the kernel."""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Final

import psutil

from holdfast.core.model.cluster_state import Member
from holdfast.features.monitoring.activity.rules import CLIENT
from holdfast.features.monitoring.activity.sampler import ActivitySampler
from holdfast.features.monitoring.statistics.metrics import Reading
from holdfast.postgres.instance import Instance
from holdfast.system.cgroups import read_memory_budget
from holdfast.system.procfs import read_kernel_file

_CHECKPOINTER_VIEW_MAJOR: Final = 17
_CHECKPOINTER: Final = "SELECT num_timed, num_requested, write_time, sync_time FROM pg_stat_checkpointer"
_BGWRITER: Final = (
    "SELECT checkpoints_timed, checkpoints_req, checkpoint_write_time, checkpoint_sync_time FROM pg_stat_bgwriter"
)
_WAL_WAITS: Final = ("walinit", "walsync", "walwrite", "walinsert", "walbufmapping")
"""Prefixes of wait events, whose case depends on the version."""
_QUERY: Final = """
WITH wal(lsn) AS (SELECT CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_lsn() END)
SELECT name, value::float8, '{{}}'::text[], datid::text
  FROM pg_stat_database, LATERAL (VALUES ('blocks_hit_total', blks_hit), ('blocks_read_total', blks_read),
       ('deadlocks_total', deadlocks), ('temp_bytes_total', temp_bytes)) v(name, value)
UNION ALL SELECT name, value, labels::text[], ''
  FROM ({checkpoints}) c(timed, requested, write_ms, sync_ms), LATERAL (VALUES
       ('checkpoints_total', timed, '{{timed}}'), ('checkpoints_total', requested, '{{requested}}'),
       ('checkpoint_write_seconds_total', write_ms / 1000, '{{}}'),
       ('checkpoint_sync_seconds_total', sync_ms / 1000, '{{}}')) v(name, value, labels)
UNION ALL SELECT name, value, '{{}}', ''
  FROM pg_stat_wal, LATERAL (VALUES ('wal_bytes_total', wal_bytes), ('wal_buffers_full_total', wal_buffers_full))
       v(name, value)
UNION ALL SELECT name, max(value), '{{}}', ''
  FROM pg_database, LATERAL (VALUES ('xid_age', age(datfrozenxid)), ('multixact_age', mxid_age(datminmxid)))
       v(name, value)
 WHERE datconnlimit <> -2 GROUP BY name  -- VACUUM ignores a database whose DROP was interrupted
UNION ALL SELECT 'oldest_transaction_seconds', greatest(%s::float8, date_part('epoch', now() - min(prepared))),
       '{{}}', ''
  FROM pg_prepared_xacts
UNION ALL SELECT 'slot_retained_bytes', greatest(0, lsn - restart_lsn), ARRAY[slot_name::text, active::text], ''
  FROM pg_replication_slots, wal WHERE NOT temporary
UNION ALL SELECT name, max(value), ARRAY[application_name], 'standby'
  FROM pg_stat_replication, wal, LATERAL (VALUES ('standby_replay_lag_bytes', greatest(0, lsn - replay_lsn)),
       ('standby_lag_seconds', CASE WHEN replay_lsn >= lsn THEN 0 ELSE extract(epoch FROM replay_lag) END))
       v(name, value)
 WHERE replay_lsn IS NOT NULL GROUP BY name, application_name
"""


async def read_server(instance: Instance, sampler: ActivitySampler) -> list[Reading]:
    """Return the server's statistics, with counters as PostgreSQL reports them. Raises `PostgresError`."""
    checkpoints = _CHECKPOINTER if instance.installation.major >= _CHECKPOINTER_VIEW_MAJOR else _BGWRITER
    clients = [row for row in (await sampler.list_recent_backends()).values() if row.backend_type == CLIENT]
    oldest_ms = max((row.transaction_ms for row in clients if not row.state.endswith("(aborted)")), default=0)
    wal_waits = sum(row.wait.partition(":")[2].lower().startswith(_WAL_WAITS) for row in clients)
    rows = await instance.get_session("activity").fetch(_QUERY.format(checkpoints=checkpoints), (oldest_ms / 1000,))
    readings = [Reading("wal_waiting_sessions", wal_waits)]
    for name, value, labels, source in rows:
        if source != "standby":
            readings.append(Reading(name, value, tuple(labels), source))
        elif member := Member.parse(labels[0]):  # other replication clients can choose any number of names
            readings.append(Reading(name, value, (member.node,)))
    return readings


class HostReader:
    """Reader of the host's volumes, memory and CPU time."""

    def __init__(self, volumes: Mapping[str, Path]) -> None:
        self._volumes = volumes
        self._idle_s = self._total_s = 0.0

    def read(self) -> list[Reading]:
        """Return the current values. Blocks while a volume is stalled, and raises OSError."""
        memory = read_memory_budget()
        counts = dict(line.split() for line in read_kernel_file("/proc/vmstat").splitlines())
        readings = [
            Reading("memory_total_bytes", memory.total_bytes),
            Reading("memory_available_bytes", memory.available_bytes),
            Reading("swap_used_bytes", psutil.swap_memory().used),
            Reading("swapped_pages_total", int(counts.get(b"pswpin", 0)) + int(counts.get(b"pswpout", 0))),
            Reading("cpu_busy_ratio", self._measure_cpu()),
        ]
        for volume, directory in self._volumes.items():
            try:
                space = os.statvfs(directory)
            except FileNotFoundError:  # the node is being cloned
                continue
            readings.append(Reading("disk_size_bytes", space.f_blocks * space.f_frsize, (volume,)))
            if space.f_files:
                readings.append(Reading("disk_inodes", space.f_files, (volume,)))
                readings.append(Reading("disk_free_inodes", space.f_favail, (volume,)))
        return readings

    def _measure_cpu(self) -> float | None:
        times = psutil.cpu_times()
        # The kernel includes guest time in user time.
        idle_s = times.idle + times.iowait
        total_s = sum(times) - times.guest - times.guest_nice
        elapsed_s = total_s - self._total_s
        elapsed_idle_s = idle_s - self._idle_s
        self._idle_s = idle_s
        self._total_s = total_s
        return min(1, max(0, 1 - elapsed_idle_s / elapsed_s)) if elapsed_s > 0 else None
