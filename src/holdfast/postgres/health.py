"""Sampling of the server state that the health checks in `holdfast.ha.health_checks` evaluate."""

import os
import re
from contextlib import suppress
from functools import partial
from pathlib import Path

from holdfast.core.model.findings import ArchiverState, RecoveryState, ServerSample
from holdfast.postgres.config import REPLICATION_ROLE
from holdfast.postgres.instance import Instance
from holdfast.postgres.locales import is_locale_missing
from holdfast.postgres.schema import NO_LOCK_WAIT
from holdfast.postgres.server_log import read_log_tail
from holdfast.postgres.session import SuperuserSession
from holdfast.system.disk import DiskTimeoutError
from holdfast.system.procfs import read_process_state

# A setting that merely awaits a restart is listed in pg_file_settings as an error too, but does not block a reload.
_CONFIGURATION_ERROR_QUERY = """
SELECT concat(error, ' in ' || sourcefile, ', line ' || sourceline) FROM pg_file_settings
 WHERE error !~ 'could not be applied|without restarting' ORDER BY seqno LIMIT 1
"""
_SAMPLE_QUERY = f"""
SELECT pg_is_in_recovery(),
       current_setting('archive_mode'),
       (SELECT json_agg(json_build_array(backend_type, pid) ORDER BY pid) FROM pg_stat_activity
         WHERE backend_type IN ('startup', 'walreceiver', 'checkpointer', 'walwriter', 'archiver')
            OR backend_type = 'walsender' AND usename = '{REPLICATION_ROLE}'),
       (greatest(pg_last_wal_receive_lsn(), pg_last_wal_replay_lsn()) - '0/0')::bigint,
       (pg_last_wal_replay_lsn() - '0/0')::bigint,
       CASE WHEN pg_is_in_recovery() THEN pg_is_wal_replay_paused() END,
       (1000 * extract(epoch FROM current_setting('recovery_min_apply_delay')::interval))::bigint,
       (SELECT coalesce(max(wait_event_type || '/' || wait_event), '') FROM pg_stat_activity
         WHERE backend_type = 'startup')
"""
# pg_stat_archiver alone misses a command that hangs, is not found or is killed (manual, "Setting Up WAL Archiving").
_ARCHIVER_QUERY = """
SELECT oldest, files, archived_count, coalesce(last_failed_time > coalesce(last_archived_time, '-infinity'), false)
  FROM pg_stat_archiver,
       (SELECT min(left(name, -6) COLLATE "C") AS oldest, count(*) AS files
          FROM pg_ls_archive_statusdir() WHERE right(name, 6) = '.ready') AS ready
 WHERE files > 0
"""
_LOCALES_QUERY = "SELECT DISTINCT unnest(ARRAY[datcollate, datctype]::text[]) FROM pg_database ORDER BY 1"
_CHANGED_COLLATIONS_QUERY = """
SELECT datname FROM pg_database
 WHERE CASE WHEN datcollversion IS NOT NULL THEN datcollversion <> pg_database_collation_actual_version(oid) END
 ORDER BY 1
"""
"""Requires PostgreSQL 15, and fails if a locale is missing."""
# Only server processes log without user@database. The DETAIL of an archive command is omitted: it can have secrets.
_LOG_PREFIX = r"(?m)^(?!\t)[^\]\n]*\] (?:LOG|FATAL):  "
_RECEIVER_ERROR = re.compile(
    _LOG_PREFIX + r"(?:started streaming WAL|"  # it supersedes an earlier error
    r"((?:streaming replication receiver \S+ )?could not (?:connect to the primary|start WAL streaming"
    r"|receive data from WAL stream).*|terminating walreceiver due to timeout))"
)
_ARCHIVER_ERROR = re.compile(_LOG_PREFIX + r"(archive command (?:failed|was terminated).*)")
_LOG_TAIL_BYTES = 32 * 1024


async def sample_health(instance: Instance) -> ServerSample:
    """Sample a running server. Raise PostgresError if it does not answer."""
    session = instance.get_session("activity", settings=NO_LOCK_WAIT)
    ((standby, archive_mode, children, *recovery),) = await session.fetch(_SAMPLE_QUERY)
    errors = await session.fetch(_CONFIGURATION_ERROR_QUERY, as_superuser=True)
    archives = archive_mode == "always" or (archive_mode == "on" and not standby)
    archiver = await session.fetch(_ARCHIVER_QUERY) if archives else []
    missing_locales = [name for (name,) in await session.fetch(_LOCALES_QUERY) if await is_locale_missing(name)]
    has_versions = instance.installation.major >= 15 and not missing_locales
    changed_collations = await session.fetch(_CHANGED_COLLATIONS_QUERY) if has_versions else []
    processes = [("postmaster", instance.postmaster_pid), *(children or ())]
    lacks_receiver = standby and all(kind != "walreceiver" for kind, _ in processes)
    return ServerSample(
        receiver_error=await _find_logged_error(instance, _RECEIVER_ERROR) if lacks_receiver else None,
        archiver_error=await _find_logged_error(instance, _ARCHIVER_ERROR) if archiver else None,
        recovery=RecoveryState(*recovery) if standby and None not in recovery else None,
        archiver=ArchiverState(*archiver[0]) if archiver else None,
        stopped_processes=tuple((kind, pid) for kind, pid in processes if pid is not None and _is_stopped(pid)),
        configuration_error=errors[0][0] if errors else None,
        missing_locales=tuple(missing_locales),
        changed_collations=tuple(name for (name,) in changed_collations),
    )


async def read_recovery_state(session: SuperuserSession) -> RecoveryState | None:
    """Return only the ``recovery`` of `sample_health`. Raises `PostgresError`."""
    ((standby, _, _, *recovery),) = await session.fetch(_SAMPLE_QUERY)
    return RecoveryState(*recovery) if standby and None not in recovery else None


async def _find_logged_error(instance: Instance, pattern: re.Pattern[str]) -> str | None:
    with suppress(DiskTimeoutError, OSError):
        text = await instance.run_disk_io("log tail", partial(_read_log_tail, instance.layout.log_dir))
        if errors := pattern.findall(text):
            return str(errors[-1]) or None
    return None


def _read_log_tail(log_dir: Path) -> str:
    """Return the last complete lines of the newest file."""
    newest = max(log_dir.glob("postgresql-*.log"), key=os.path.getmtime, default=None)
    if newest is None:
        return ""
    return read_log_tail(newest, max_bytes=_LOG_TAIL_BYTES)


def _is_stopped(pid: int) -> bool:
    state = read_process_state(pid)
    return state is not None and state[0] in "Tt"  # by a signal, or by a debugger
