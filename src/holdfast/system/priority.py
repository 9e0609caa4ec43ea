"""CPU priority of the programs that a background task starts. The Linux I/O scheduler BFQ derives its own from it."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar

LOW_PRIORITY_NICENESS = 10
_is_low = ContextVar("is_low_priority", default=False)


@contextmanager
def low_priority() -> Iterator[None]:
    """Lower the priority of the programs that the current task, and the tasks that it creates, start in the block."""
    token = _is_low.set(True)
    try:
        yield
    finally:
        _is_low.reset(token)


def apply_priority(process_group: int) -> None:
    """Give the current task's priority to a program that has just been started."""
    if _is_low.get():
        with suppress(OSError):  # it has exited, or its priority is lower already
            os.setpriority(os.PRIO_PGRP, process_group, LOW_PRIORITY_NICENESS)
