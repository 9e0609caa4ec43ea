"""The rules by which a volume grows, which the agent and the privileged helper both apply."""

import math
from typing import Final

_GROWTH_PERCENT: Final = 80
_GROWTH_UNIT_BYTES: Final = 1024**3
"""Providers sell whole GiB, and would round any other size."""


def needs_growth(used_bytes: int, free_bytes: int) -> bool:
    """Return whether a volume is 80 % full. Like df(1), this ignores the blocks that are reserved for root."""
    return 100 * used_bytes >= _GROWTH_PERCENT * (used_bytes + free_bytes)


def plan_growth(file_system_bytes: int, device_bytes: int, ceiling_bytes: int) -> int | None:
    """Return the size in bytes that a device and its file system are to have, or None if it exceeds the ceiling.

    The step is half of the file system, because providers limit the frequency of changes. It does not depend on the
    device, so an attempt that was interrupted after enlarging the device gets the same size again.
    """
    if device_bytes > ceiling_bytes:
        return None
    wanted_bytes = math.ceil(1.5 * file_system_bytes / _GROWTH_UNIT_BYTES) * _GROWTH_UNIT_BYTES
    return max(device_bytes, min(wanted_bytes, ceiling_bytes))
