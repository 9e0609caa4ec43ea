"""The table ``holdfast.epochs``, which records the first LSN and transaction ID of each epoch."""

from functools import partial

from holdfast.core.model.errors import PostgresError
from holdfast.core.model.lsn import Lsn, find_timeline_starts
from holdfast.core.model.outcome import EpochStart
from holdfast.postgres.instance import Instance
from holdfast.postgres.schema import EMPTY_COMMIT, NO_LOCK_WAIT, OWNERSHIP_CHECKS, commit_with_fallback
from holdfast.postgres.session import is_rejection
from holdfast.postgres.wal.timelines import read_history

_EPOCH_STARTS_QUERY = "SELECT epoch, divergence_lsn::text, next_xid::bigint FROM holdfast.epochs ORDER BY epoch"
_FIRST_XID_QUERY = """
SELECT coalesce((SELECT min(running::text::bigint) FROM pg_snapshot_xip(pg_current_snapshot()) AS running
                  WHERE running::xid NOT IN (SELECT transaction FROM pg_prepared_xact())),
                pg_snapshot_xmax(pg_current_snapshot())::text::bigint)
"""
"""The end of recovery sets xmax to the next xid. Running transactions that are not prepared belong to sessions opened
on the standby, and the lowest of their IDs is then the epoch's first. xmin would be the oldest prepared one."""
# One implicit transaction. The timeout is local because a promotion uses an open session, which has none.
_EPOCH_RECORD_SQL = """
SET LOCAL lock_timeout = '{lock_timeout}';
{require_own};
DELETE FROM holdfast.epochs WHERE epoch = {0.epoch:d};
INSERT INTO holdfast.epochs VALUES ({0.epoch:d}, '{0.divergence_lsn!s}', '{0.next_xid:d}', clock_timestamp())
"""


async def read_epoch_starts(instance: Instance) -> tuple[EpochStart, ...]:
    """Return the records of all epochs in the server's history, oldest first. Raises PostgresError."""
    await _read_records(instance)
    return tuple(start for _, start in sorted(instance.epoch_starts.items()))


async def record_epoch_start(instance: Instance, epoch: int) -> None:
    """Ensure that a commit exists in ``epoch``, if possible that of its record. Raises PostgresError."""
    session = instance.get_session("work")
    known = instance.epoch_starts
    is_new = instance.promoting_to == epoch and epoch not in known
    if not is_new and epoch in await _read_records(instance):
        return
    start_lsns = await _read_timeline_starts(instance, epoch)
    # If the preceding record is missing too, the rows were deleted, and the current xid is not the epoch's first.
    previous = max((timeline for timeline in start_lsns if timeline < epoch), default=None)
    if epoch not in known and (is_new or previous is None or previous in known):
        ((first_xid,),) = await session.fetch(_FIRST_XID_QUERY)
        known[epoch] = EpochStart(epoch, start_lsns[epoch], first_xid)
    await commit_with_fallback(session, _build_record(known[epoch]) if epoch in known else EMPTY_COMMIT)


async def restore_epoch_records(instance: Instance) -> list[str]:
    """Insert the known records that a primary's table lacks, and return their descriptions. Raises PostgresError."""
    stored = await _read_records(instance)
    missing = [start for epoch, start in sorted(instance.epoch_starts.items()) if epoch not in stored]
    for start in missing:
        await instance.get_session("objects", settings=NO_LOCK_WAIT).fetch(_build_record(start))
    return ["rows of holdfast.epochs"] if missing else []


def _build_record(start: EpochStart) -> str:
    return _EPOCH_RECORD_SQL.format(start, require_own=OWNERSHIP_CHECKS["epochs"], **NO_LOCK_WAIT)


async def _read_records(instance: Instance) -> set[int]:
    """Add the table's records to ``instance.epoch_starts`` and return their epochs; none if it is locked or missing.

    Rows that do not match the timeline history were restored from another cluster's dump, and are ignored.
    """
    session = instance.get_session("objects", settings=NO_LOCK_WAIT)
    known = instance.epoch_starts
    try:
        await session.fetch(OWNERSHIP_CHECKS["epochs"])
        rows = await session.fetch(_EPOCH_STARTS_QUERY)
        ((segment,),) = await session.fetch("SELECT pg_walfile_name(pg_current_wal_insert_lsn())")
    except PostgresError as error:
        if not is_rejection(error):
            raise
        return set()
    start_lsns = await _read_timeline_starts(instance, int(segment[:8], 16))
    starts = (EpochStart(epoch, Lsn.parse(start_lsn), first_xid) for epoch, start_lsn, first_xid in rows)
    valid = {start.epoch: start for start in starts if start_lsns.get(start.epoch) == start.divergence_lsn}
    known.update(valid)
    return set(valid)


async def _read_timeline_starts(instance: Instance, timeline: int) -> dict[int, Lsn]:
    """Return the LSN at which ``timeline`` and each of its ancestors began."""
    if instance.primary_history is not None and instance.primary_history[0] == timeline:
        history = instance.primary_history[1]
    else:
        find = partial(read_history, instance.layout.wal_dir, timeline)
        stored = await instance.run_disk_io("history", find)
        history = stored or ()
    return find_timeline_starts(timeline, history)
