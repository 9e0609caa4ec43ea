"""Waiting, receiving, sending by descriptor, and the clock. The compiled proxy has another body: `syscalls.pxd`."""

from __future__ import annotations

import errno
import os
import select
from time import monotonic
from typing import Final

__all__ = ["READ_BYTES", "copy_prefix", "get_ready_event", "monotonic", "receive", "send", "wait"]

READ_BYTES: Final = 64 * 1024
"""At most so much is read at once; the next socket has its turn then."""


_ready_events: Final[list[tuple[int, int]]] = []
get_ready_event = _ready_events.__getitem__
"""``found(index)``: a descriptor that was ready when `wait` last ended, and for what."""


def wait(epoll: select.epoll, descriptor: int, wait_s: float) -> int:
    """How many descriptors are ready within that time (-1: whenever one is); maybe none before it. See `get_ready_event`.

    ``descriptor`` is that of ``epoll``. Raises OSError.
    """
    _ready_events[:] = epoll.poll(wait_s)
    return len(_ready_events)


def receive(descriptor: int) -> bytes | OSError | None:
    """What has come on a socket that does not block; None: nothing, and nothing is over. An error is returned."""
    try:
        return os.read(descriptor, READ_BYTES)
    except (BlockingIOError, InterruptedError):
        return None
    except OSError as error:
        return error


def copy_prefix(buffer: bytearray, count: int) -> bytes:
    """The first ``count`` bytes of a buffer that is used again and again."""
    return bytes(buffer[:count])


def send(descriptor: int, data: bytes | bytearray | memoryview) -> int:
    """How many bytes a socket that does not block has taken; less than none: the error's number, negated."""
    try:
        return os.write(descriptor, data)
    except (BlockingIOError, InterruptedError):
        return 0
    except OSError as error:
        return -(error.errno or errno.EIO)
