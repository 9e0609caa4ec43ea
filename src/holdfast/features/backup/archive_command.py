"""Continuity of the operator's own ``archive_command`` across failovers.

With ``archive_mode = on``, a standby marks each segment that it receives as archived, although only the primary knows
whether it is (manual, "Continuous Archiving in Standby"). A new primary therefore queues those segments again.
"""

from holdfast.core.model.lsn import Lsn
from holdfast.features.backup.segments import LocalWal
from holdfast.postgres.wal.timelines import find_upgrade_timeline
from holdfast.system.account import OsUser
from holdfast.system.file_status import path_exists
from holdfast.system.files import sync_directory, write_atomically


def queue_inherited_segments(wal: LocalWal, archived_lsn: Lsn, owner: OsUser | None) -> tuple[list[str], list[str]]:
    """Queue the segments of earlier timelines from ``archived_lsn`` on. Return them, and the missing ones. Blocks."""
    queued: list[str] = []
    missing: list[str] = []
    status_dir = wal.directory / "archive_status"
    upgrade_timeline = find_upgrade_timeline(wal.directory)
    timeline_start_lsn = wal.history[-1].switch_lsn if wal.history else 0
    for lsn in range(archived_lsn, timeline_start_lsn - wal.segment_bytes + 1, wal.segment_bytes):
        name = wal.name_segment(lsn)
        if int(name[:8], 16) < upgrade_timeline:  # the upgrade has required that these are archived
            continue
        if not path_exists(wal.directory / name):
            missing.append(name)
            continue
        (status_dir / f"{name}.done").unlink(missing_ok=True)
        write_atomically(status_dir / f"{name}.ready", b"", owner)
        queued.append(name)
    if queued:
        sync_directory(status_dir)
    return queued, missing


def find_archived_lsn(wal: LocalWal, previous_lsn: Lsn) -> Lsn:
    """Return the start of the first segment from ``previous_lsn`` on that the primary has yet to archive. Blocks."""
    lsn = int(previous_lsn)
    while lsn + wal.segment_bytes <= wal.end.lsn:
        name = wal.name_segment(lsn)
        if not path_exists(wal.directory / "archive_status" / f"{name}.done") and path_exists(wal.directory / name):
            break
        lsn += wal.segment_bytes
    return Lsn(lsn)
