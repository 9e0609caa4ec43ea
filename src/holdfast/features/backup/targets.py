"""Resolution of a restore target into a plan, by searching the archived WAL where necessary."""

import re
from contextlib import suppress
from datetime import UTC, datetime

from holdfast.core.model.errors import BackupError, RepositoryDamageError
from holdfast.core.model.lsn import Lsn
from holdfast.features.backup.archived_wal import ArchivedWal, WalRecord
from holdfast.features.backup.planning import (
    Archive,
    RecoverableWindow,
    RestorePlan,
    RestoreTarget,
    StopPoint,
    build_unreachable_error,
    choose_backup,
    describe_end,
    find_recoverable_windows,
)
from holdfast.features.backup.types import BackupRecord, StageCallback
from holdfast.postgres.wal.timelines import find_timeline_at

_TRANSACTION_END = re.compile(r"(?P<kind>COMMIT|ABORT)(?:_PREPARED (?P<xid>\d+):)? (?P<time>[\d-]+ [\d:.]+) UTC")
_CHECKPOINT = re.compile(r"CHECKPOINT_\w+ .*\bxid (\d+):(\d+);")
_XID_MODULUS = 1 << 32
_MAX_LISTED_NAMES = 20


async def plan_restore(
    wal: ArchivedWal, target: RestoreTarget, progress: StageCallback, label: str | None = None
) -> RestorePlan:
    """Return the plan for ``target``, from the newest suitable backup or from backup ``label``.

    Replay reads one record beyond its target, and a search reads backward from the end. A segment that a test has found
    damaged is therefore avoided if possible. It is still used otherwise, because it may have been repaired.

    Raises `BackupError`, which names the recoverable windows, if the target cannot be reached.
    """
    whole = wal.archive
    intact = whole.without(whole.damaged & whole.segments)
    if intact == whole or target == RestoreTarget():
        return await _plan_in(whole, wal, target, progress, label)
    if target.name is not None:  # the name's most recent use could be in a repaired segment
        with suppress(RepositoryDamageError):
            return await _plan_in(whole, wal, target, progress, label)
        return await _plan_in(intact, wal, target, progress, label)
    with suppress(BackupError):
        return await _plan_in(intact, wal, target, progress, label)
    return await _plan_in(whole, wal, target, progress, label)


async def _plan_in(
    archive: Archive, wal: ArchivedWal, target: RestoreTarget, progress: StageCallback, label: str | None
) -> RestorePlan:
    if target.xid is not None or target.name is not None:
        record = await _find_target_record(archive, wal, target, progress)
        backup, window = choose_backup(archive, RestoreTarget(lsn=record.lsn), label)
        return RestorePlan(archive, backup, StopPoint(record.lsn, target.inclusive), window.end_lsn)
    backup, window = choose_backup(archive, target, label)
    if target.time is not None:
        # Damage at the end must not prevent a restore to an earlier time. Replay fails if it reaches the damage.
        last_time = datetime.max.replace(tzinfo=UTC)
        with suppress(BackupError):
            last_time = await _find_last_transaction_time(wal, backup, window, progress)
        if target.time < last_time:
            return RestorePlan(archive, backup, StopPoint(target.time), window.end_lsn)
        if target.time > last_time and target.time_ms > max(window.end_ms or 0, backup.finished_ms):
            raise build_unreachable_error(archive, target, describe_end(window))
    if target.lsn is not None and target.lsn <= window.end_lsn - archive.segment_bytes:
        return RestorePlan(archive, backup, StopPoint(target.lsn, inclusive=False), window.end_lsn)
    last = await wal.find_last(backup.start_lsn, window.end_lsn, None, lambda _: True, progress)
    if last is None:
        raise build_unreachable_error(archive, target, f"the WAL of backup {backup.label} has no valid record")
    if target.lsn is not None and target.lsn <= last.lsn:
        return RestorePlan(archive, backup, StopPoint(target.lsn, inclusive=False), window.end_lsn)
    return RestorePlan(archive, backup, StopPoint(last.lsn), window.end_lsn)


async def _find_last_transaction_time(
    wal: ArchivedWal, backup: BackupRecord, window: RecoverableWindow, progress: StageCallback
) -> datetime:
    """Return the time of a window's last commit or abort. PostgreSQL reaches a time only at a later one of these."""
    record = await wal.find_last(
        backup.start_lsn, window.end_lsn, "Transaction", lambda r: bool(_TRANSACTION_END.match(r.description)), progress
    )
    match = record and _TRANSACTION_END.match(record.description)
    return (datetime.fromisoformat(match["time"]) if match else datetime.min).replace(tzinfo=UTC)


async def _find_target_record(
    archive: Archive, wal: ArchivedWal, target: RestoreTarget, progress: StageCallback
) -> WalRecord:
    """Return the commit record of a transaction, or the most recent restore point of a name."""
    windows = find_recoverable_windows(archive)
    point = f"RESTORE_POINT {target.name}".rstrip()
    other_names: set[str] = set()

    def is_point(record: WalRecord) -> bool:
        if record.description.startswith("RESTORE_POINT ") and len(other_names) < _MAX_LISTED_NAMES:
            other_names.add(record.description.removeprefix("RESTORE_POINT "))
        return record.description == point

    if not windows:
        choose_backup(archive, target)  # raises the error with the reason
    for window in reversed(windows):
        if target.xid is not None:
            record = await _find_commit(wal, window, target.xid, progress)
        else:
            record = await wal.find_last(window.start_lsn, window.end_lsn, "XLOG", is_point, progress)
        if record is None:
            continue
        epoch = find_timeline_at(Lsn(record.lsn + 1), archive.history.timeline, archive.switches)
        if target.epoch not in (None, epoch):
            reason = (
                f"that ID committed in epoch {epoch}; a failover has discarded any use of it in epoch {target.epoch}"
            )
            raise build_unreachable_error(archive, target, reason)
        return record
    reason = f"no {'commit with that ID' if target.name is None else 'such point'} is in a recoverable window"
    reason += f" (found: {', '.join(sorted(other_names))})" if other_names else ""
    gaps = "".join(f", and {describe_end(window)}" for window in windows if window.missing_segment is not None)
    raise build_unreachable_error(archive, target, reason + gaps)


async def _find_commit(
    wal: ArchivedWal, window: RecoverableWindow, xid: int, progress: StageCallback
) -> WalRecord | None:
    """Return the commit record of a 64-bit ID. Records have only 32 bits; a nearby checkpoint gives the others."""

    def is_commit(record: WalRecord) -> bool:
        match = _TRANSACTION_END.match(record.description)
        return match is not None and match["kind"] == "COMMIT" and int(match["xid"] or record.xid) == xid % _XID_MODULUS

    end = window.end_lsn
    while record := await wal.find_last(window.start_lsn, end, "Transaction", is_commit, progress):
        checkpoint = await wal.find_last(
            window.backups[0].start_lsn, record.lsn, "XLOG", lambda r: bool(_CHECKPOINT.match(r.description)), progress
        )
        match = checkpoint and _CHECKPOINT.match(checkpoint.description)
        if match and abs(int(match[1]) * _XID_MODULUS + int(match[2]) - xid) < _XID_MODULUS // 2:
            return record
        end = record.lsn
    return None
