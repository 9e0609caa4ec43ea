"""Removal of a standby's recycled WAL segments before its promotion.

At a promotion, PostgreSQL removes the segments beyond the end of WAL one by one, and syncs the directory after each
(``RemoveNonParentXlogFiles`` in xlog.c). A busy standby has hundreds of them, and clients wait meanwhile.
"""

import contextlib
import os
import struct
import threading
from pathlib import Path

from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.lsn import Lsn

RECYCLED_SEGMENTS = 10
"""Segments after the current one that PostgreSQL recycles for the new timeline.

Without them, all commits wait while each new segment is created, just when full-page writes fill segments quickly.
"""
_MAX_OPEN_FILES = 256
_PAGE_ADDRESS = struct.Struct("=8xQ")
"""``xlp_pageaddr`` in ``XLogPageHeaderData`` (access/xlog_internal.h)."""


def remove_spare_segments(wal_dir: Path, end: Lsn, segment_bytes: int) -> None:
    """Unlink the segments beyond ``end`` that contain no WAL. Errors are ignored, since PostgreSQL removes the rest.

    The files stay open for a while, because the last close does the slow part: freeing their blocks and cached pages.
    """
    descriptors: list[int] = []
    with contextlib.suppress(OSError, struct.error):
        for path in wal_dir.glob("[0-9A-F]" * 24):
            start = int(path.name[8:16], 16) * 2**32 + int(path.name[16:], 16) * segment_bytes
            if start > end + RECYCLED_SEGMENTS * segment_bytes and len(descriptors) < _MAX_OPEN_FILES:
                descriptors.append(os.open(path, os.O_RDONLY))
                if _PAGE_ADDRESS.unpack(os.pread(descriptors[-1], _PAGE_ADDRESS.size, 0)) != (start,):
                    path.unlink()
    if descriptors:
        timer = threading.Timer(Timeouts.spare_segment_release_delay_ms / 1000, _close_all, (descriptors,))
        timer.daemon = True
        timer.start()


def _close_all(descriptors: list[int]) -> None:
    for descriptor in descriptors:
        os.close(descriptor)
