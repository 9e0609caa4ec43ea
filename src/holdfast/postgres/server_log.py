"""Bounded reading of a server's log files.

Any client can write any line there, even without logging in: ``log_line_prefix`` shows the user name of a startup
message as it is. The text may explain a failure that was observed otherwise, or say where to look. It proves nothing.
"""

import os
from pathlib import Path
from typing import Final

from holdfast.core.model.quoting import replace_controls

MAX_READ_BYTES: Final = 256 * 1024
_MAX_LINES: Final = 5000
MAX_LINE_CHARACTERS: Final = 1280
"""Room for a prefix and the 1024 bytes of a crashed backend's statement."""


def read_log_tail(path: Path, start: int = 0, max_bytes: int = MAX_READ_BYTES) -> str:
    """Return the lines that begin in the last ``max_bytes`` of a file and not before ``start``; "" if it is unreadable.

    Long lines are cut off. No control character remains except tab and newline.
    """
    try:
        with path.open("rb") as file:
            position = max(start, os.fstat(file.fileno()).st_size - max_bytes)
            file.seek(position)
            data = file.read(max_bytes)
    except OSError:
        return ""
    if position > start:  # the middle of a message must not pass for the beginning of a line
        data = data.partition(b"\n")[2]
    lines = replace_controls(data.decode(errors="replace")).rsplit("\n", _MAX_LINES)[-_MAX_LINES:]
    return "\n".join(line[:MAX_LINE_CHARACTERS] for line in lines)
