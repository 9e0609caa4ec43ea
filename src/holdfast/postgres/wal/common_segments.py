"""The WAL segments before the divergence point, which a node keeps through pg_rewind.

A rewound server replays from the redo point of the last common checkpoint. A busy source has removed that WAL by then,
and pg_rewind deletes the target's files that the source lacks. All functions block.
"""

import os
import re
import shutil
from collections.abc import Collection

import structlog

from holdfast.core.model.lsn import Lsn, TimelineHistory, WalPosition
from holdfast.postgres.layout import InstanceLayout, get_free_bytes
from holdfast.postgres.operator_files import copy_entry, move_entry
from holdfast.postgres.wal.control_file import ControlFile
from holdfast.postgres.wal.timelines import list_segment_names, parse_segment_number
from holdfast.system.file_status import path_exists

_log = structlog.get_logger(__name__)

_DIRECTORY = "common-wal"
_START_SEGMENT = re.compile(r"START WAL LOCATION: \S+ \(file ([0-9A-F]{24})\)")


def save(layout: InstanceLayout, divergence: WalPosition, history: TimelineHistory, control: ControlFile) -> list[str]:
    """Link the segments that end before ``divergence`` into the agent's directory, and return their names.

    Where links are impossible, copy those from the redo point of ``control`` on. After a failure, none is saved.
    """
    discard(layout)
    directory = layout.agent_dir / _DIRECTORY
    size_bytes = control.segment_bytes
    end = WalPosition(divergence.timeline, Lsn(divergence.lsn - divergence.lsn % size_bytes))
    try:
        directory.mkdir(mode=0o700)
        existing = set(os.listdir(layout.wal_dir))
        start = Lsn(max(0, end.lsn - len(existing) * size_bytes))
        has_space = get_free_bytes(directory) > 2 * (int(end.lsn) - int(control.redo))
        for name in existing.intersection(list_segment_names(start, end, history, size_bytes)):
            try:
                os.link(layout.wal_dir / name, directory / name, follow_symlinks=False)
            except OSError:
                if has_space and parse_segment_number(name, size_bytes) >= control.redo // size_bytes:
                    copy_entry(layout.wal_dir / name, directory / name)
        return os.listdir(directory)
    except OSError as error:
        _log.warning("rewind.common_wal_not_saved", error=str(error))
        discard(layout)
        return []


def restore(layout: InstanceLayout, saved: Collection[str]) -> None:
    """Return the deleted segments that the rewound server replays. Raises OSError."""
    start = _START_SEGMENT.match((layout.data_dir / "backup_label").read_text(errors="replace"))
    for name in saved:
        is_wanted = start is None or name[8:] >= start[1][8:]
        if is_wanted and not path_exists(layout.wal_dir / name):
            move_entry(layout.agent_dir / _DIRECTORY / name, layout.wal_dir / name)


def discard(layout: InstanceLayout) -> None:
    shutil.rmtree(layout.agent_dir / _DIRECTORY, ignore_errors=True)
