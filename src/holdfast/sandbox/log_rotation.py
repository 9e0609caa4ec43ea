"""The logs of a local cluster's processes are bounded: each keeps what it wrote last, and as much of before."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

MAX_LOG_BYTES = 64 * 2**20


def rotate_log(log: Path, max_bytes: int = MAX_LOG_BYTES) -> bool:
    """Move the content of a log that is too long to ``<log>.1``; returns whether it did.

    Its process goes on appending to the same file. What it writes in the instant between copy and cut is lost.
    """
    try:
        size = log.stat().st_size
        if size <= max_bytes:
            return False
        rotated = log.with_name(f"{log.name}.1")
        rotated.unlink(missing_ok=True)
        if shutil.disk_usage(log.parent).free > 2 * size:  # else it is lost: PostgreSQL may need the room
            shutil.copy(log, rotated)
            with log.open("rb") as source, rotated.open("ab") as target:
                source.seek(target.tell())
                shutil.copyfileobj(source, target)  # what came during the long copy
        os.truncate(log, 0)
    except FileNotFoundError:
        return False
    return True
