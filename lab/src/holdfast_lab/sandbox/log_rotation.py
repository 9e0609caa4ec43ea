"""Size-based rotation of a sandbox's log files."""

import os
import shutil
from pathlib import Path

MAX_LOG_BYTES = 64 * 2**20


def rotate_log(log: Path, max_bytes: int = MAX_LOG_BYTES) -> bool:
    """Copy an oversized log file to ``<log>.1`` and truncate it. Return whether it was rotated.

    The process keeps appending to the same file. Output written between the copy and the truncation is lost.
    """
    try:
        size = log.stat().st_size
        if size <= max_bytes:
            return False
        rotated = log.with_name(f"{log.name}.1")
        rotated.unlink(missing_ok=True)
        if shutil.disk_usage(log.parent).free > 2 * size:  # otherwise discard it: PostgreSQL may need the space
            shutil.copy(log, rotated)
            with log.open("rb") as source, rotated.open("ab") as target:
                source.seek(target.tell())
                shutil.copyfileobj(source, target)  # output appended during the first copy
        os.truncate(log, 0)
    except FileNotFoundError:
        return False
    return True
