"""The quorum LSN of a primary, up to which WAL may leave the cluster (docs/internals/protocol.md, "The quorum LSN")."""

from collections.abc import Mapping
from typing import Final

from holdfast.core.model.cluster_state import Quorum
from holdfast.core.model.replication_progress import QuorumProgress
from holdfast.postgres.config import BARRIER, REPLICATION_ROLE
from holdfast.postgres.instance import Instance
from holdfast.system.waiting import Wait

SESSION: Final = "commit waits"
PROGRESS_COLUMNS: Final = f"""
pg_walfile_name(pg_current_wal_flush_lsn()), (pg_current_wal_flush_lsn() - '0/0')::bigint,
(SELECT json_object_agg(application_name, flush_lsn - '0/0')
   FROM pg_stat_replication JOIN pg_replication_slots ON active_pid = pid
  WHERE usename = '{REPLICATION_ROLE}' AND slot_type = 'physical' AND flush_lsn IS NOT NULL),
current_setting('synchronous_standby_names')
"""
"""The arguments of `build_progress` that come from the server."""
_POLL_RANGE_S: Final = (0.0005, 0.1)
"""Pause between two samples, relative to the time already waited."""


async def sample_quorum_progress(instance: Instance) -> QuorumProgress:
    """Return the primary's flush LSN and quorum LSN. Raises `PostgresError`, also on a standby."""
    (row,) = await instance.get_session(SESSION).fetch(f"SELECT {PROGRESS_COLUMNS}")
    return build_progress(instance.runtime.synchronous_names, *row)


async def wait_for_quorum(instance: Instance, timeout_ms: int) -> QuorumProgress:
    """Wait until the quorum has flushed all WAL that the primary has flushed now, but at most for ``timeout_ms``.

    Return the first flush LSN with the last quorum LSN. Raises `PostgresError`, also on a standby.
    """
    wait = Wait.fixed(timeout_ms / 1000, poll_s=_POLL_RANGE_S)
    first = last = await sample_quorum_progress(instance)
    while last.quorum_lsn < first.flush_lsn and await wait.pause():
        last = await sample_quorum_progress(instance)
        if last.epoch != first.epoch:
            return last
    return QuorumProgress(epoch=first.epoch, flush_lsn=first.flush_lsn, quorum_lsn=last.quorum_lsn)


def build_progress(
    requested_names: str, wal_file: str, flush_lsn: int, standbys: Mapping[str, int] | None, names: str
) -> QuorumProgress:
    """Compute the quorum LSN from the flush LSNs of the ``standbys``, by application name.

    The agent's ``requested_names`` and the server's ``names`` differ while a reload is pending or has failed. Either
    may be the one that implies the quorum in the cluster state, so the stricter one counts.
    """
    settings = {requested_names} if bypasses_quorum(names) else {requested_names, names}
    quorum_lsn = min(_find_quorum_lsn(setting, standbys or {}, flush_lsn) for setting in settings)
    return QuorumProgress(epoch=int(wal_file[:8], 16), flush_lsn=flush_lsn, quorum_lsn=quorum_lsn)


def bypasses_quorum(names: str) -> bool:
    """Return whether this ``synchronous_standby_names`` lets commits complete without a member."""
    return names != BARRIER and Quorum.parse(names) is None


def _find_quorum_lsn(names: str, standbys: Mapping[str, int], flush_lsn: int) -> int:
    if not names:
        return flush_lsn
    quorum = Quorum.parse(names)
    if quorum is None:
        return 0
    return sorted(standbys.get(member.application_name, 0) for member in quorum.members)[-quorum.num_sync]
