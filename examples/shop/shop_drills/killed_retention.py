"""A retention run that sends itself SIGKILL before the Nth distinct line that it executes; N is the argument."""

import os
import signal
import sys
from types import FrameType
from typing import Any

from shop import retention

_lines: set[int] = set()


def _trace(frame: FrameType, *_: object) -> Any:
    if frame.f_code.co_filename != retention.__file__:
        return None
    _lines.add(frame.f_lineno)
    if len(_lines) == int(sys.argv[1]):
        print("killed before line", frame.f_lineno)
        os.kill(os.getpid(), signal.SIGKILL)
    return _trace


if __name__ == "__main__":
    sys.settrace(_trace)
    retention.maintain()
