"""System calls of the reactor. Compiled modules use the implementation in ``syscalls.pxd`` instead."""

from __future__ import annotations

import errno
import os
import select
from time import monotonic
from typing import Final

__all__ = ["READ_BYTES", "copy_prefix", "get_ready_event", "monotonic", "receive", "send", "wait"]

READ_BYTES: Final = 64 * 1024


_ready_events: Final[list[tuple[int, int]]] = []
get_ready_event = _ready_events.__getitem__
"""Function that returns the descriptor and event mask at an index into the result of the last `wait`."""


def wait(epoll: select.epoll, descriptor: int, wait_s: float) -> int:
    """Wait up to ``wait_s`` (-1 for no limit) and return the number of ready descriptors, which may be 0 early.

    ``descriptor`` is that of ``epoll``. Raises `OSError`.
    """
    _ready_events[:] = epoll.poll(wait_s)
    return len(_ready_events)


def receive(descriptor: int) -> bytes | OSError | None:
    """Read from a non-blocking socket. Return the data, None if the read would block, or the error."""
    try:
        return os.read(descriptor, READ_BYTES)
    except (BlockingIOError, InterruptedError):
        return None
    except OSError as error:
        return error


def copy_prefix(buffer: bytearray, count: int) -> bytes:
    return bytes(buffer[:count])


def send(descriptor: int, data: bytes | bytearray | memoryview) -> int:
    """Write to a non-blocking socket. Return the number of bytes written, or the negated errno."""
    try:
        return os.write(descriptor, data)
    except (BlockingIOError, InterruptedError):
        return 0
    except OSError as error:
        return -(error.errno or errno.EIO)
