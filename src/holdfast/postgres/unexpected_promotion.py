"""Detection of a standby that has left recovery without its agent: by ``pg_ctl promote`` or a removed signal file.

Its WAL then ends on a timeline that no epoch assigned, or diverges within the primary's timeline. Positions in that WAL
cannot be compared with those of other nodes, so the fact is recorded beside the data directory until it is repaired.
All functions block and may raise OSError.
"""

import contextlib
from typing import Final

from holdfast.postgres.layout import InstanceLayout
from holdfast.postgres.wal.shutdown_checkpoint import is_in_recovery
from holdfast.system.file_status import path_exists
from holdfast.system.files import remove_durably, write_durably

_STANDBY: Final = "standby\n"
_PROMOTED: Final = "promoted externally\n"


def record_standby(layout: InstanceLayout) -> None:
    """Record that the server must remain in recovery. Call it after ``standby.signal`` has been written."""
    if _read(layout) != _STANDBY:
        write_durably(layout.standby_record, _STANDBY, layout.owner)


def record_foreign_wal(layout: InstanceLayout) -> None:
    """Record that the server has written WAL that is not part of the cluster's history."""
    write_durably(layout.standby_record, _PROMOTED, layout.owner)


def clear_record(layout: InstanceLayout) -> None:
    """Record that the server may leave recovery."""
    remove_durably(layout.standby_record)


def is_promoted_externally(layout: InstanceLayout) -> bool:
    """Return whether the server has left recovery since `record_standby`, even if it is a standby again."""
    recorded = _read(layout)
    if recorded != _STANDBY:
        return recorded == _PROMOTED
    if path_exists(layout.data_dir / "standby.signal") or is_in_recovery(layout.data_dir):
        return False
    with contextlib.suppress(OSError):  # on a full disk, the next call detects it again
        record_foreign_wal(layout)
    return True


def _read(layout: InstanceLayout) -> str | None:
    try:
        return layout.standby_record.read_text()
    except FileNotFoundError:
        return None
