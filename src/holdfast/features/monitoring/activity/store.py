"""The files of the activity history: one circular file for each length of interval.

An interval's start determines its slot, and every slot has the same size, so no load can make the files larger than
`SIZE_MAX_BYTES` or displace older intervals. A slot has a header and a compressed `IntervalList` with one interval for
each node and one for the proxies. Nothing is synced: a torn or damaged slot fails zlib's checksum, and becomes a gap.
"""

import contextlib
import errno
import os
import shutil
import struct
import zlib
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Final

from holdfast.core.model.errors import StoredStateError
from holdfast.features.monitoring.activity.history import DETAIL_MAX, select_fullest, sum_intervals, truncate_interval
from holdfast.features.monitoring.activity.types import (
    COARSE_STEP_S,
    FINE_STEP_S,
    MINUTE_STEP_S,
    PROXIES,
    RETENTION_S,
    ActivityInterval,
    IntervalList,
)

SLOT_BYTES: Final = 8192
FREE_MIN_BYTES: Final = 256 * 1024**2
"""Free space that is left to PostgreSQL and the agent's state, which may share the file system."""
_SLOTS: Final = {step_s: retention_s // step_s + 1 for step_s, retention_s in RETENTION_S.items()}
SIZE_MAX_BYTES: Final = SLOT_BYTES * sum(_SLOTS.values())
_FORMAT: Final = 1
_HEADER: Final = struct.Struct("!BqH")
"""The format, the start of the interval, and the length of the data."""
_DATA_MAX_BYTES: Final = SLOT_BYTES - _HEADER.size


class ActivityStore:
    """The history in one directory. Its methods block, and raise OSError."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._unsummed_minutes: set[int] = set()

    def save(self, intervals: Sequence[ActivityInterval]) -> None:
        """Store intervals of `FINE_STEP_S`, and update the longer ones. Repeating a call changes nothing."""
        self._directory.mkdir(mode=0o700, exist_ok=True)
        if shutil.disk_usage(self._directory).free < FREE_MIN_BYTES:
            raise OSError(errno.ENOSPC, f"less than {FREE_MIN_BYTES >> 20} MiB are free")
        for start_s in {interval.start_s for interval in intervals}:
            stored = decode_slots(self.read(range(start_s, start_s + 1, FINE_STEP_S)))
            fullest = select_fullest([*stored, *(i for i in intervals if i.start_s == start_s)])
            self.write_slot(FINE_STEP_S, list(fullest.values()))
        minutes = {interval.start_s - interval.start_s % MINUTE_STEP_S for interval in intervals}
        for start_s in minutes:
            self._sum_slots(start_s, FINE_STEP_S, MINUTE_STEP_S)
        # This sum is the most expensive one, so it waits until a minute no longer changes.
        for start_s in {minute - minute % COARSE_STEP_S for minute in self._unsummed_minutes - minutes}:
            self._sum_slots(start_s, MINUTE_STEP_S, COARSE_STEP_S)
        self._unsummed_minutes = minutes

    def read(self, steps: range) -> bytes:
        """Return the slots of the intervals that start at ``steps``, for `decode_slots`."""
        slots = []
        with contextlib.suppress(FileNotFoundError), self._open(steps.step, os.O_RDONLY) as descriptor:
            for start_s in steps:
                slot = os.pread(descriptor, SLOT_BYTES, _locate(steps.step, start_s)).ljust(SLOT_BYTES, b"\0")
                version, stored_start_s, length = _HEADER.unpack_from(slot)
                if version == _FORMAT and stored_start_s == start_s and length <= _DATA_MAX_BYTES:
                    slots.append(slot[: _HEADER.size + length])
        return b"".join(slots)

    def write_slot(self, step_s: int, intervals: Sequence[ActivityInterval]) -> None:
        """Replace a slot with intervals that have the same start, in as much detail as fits."""
        start_s = intervals[0].start_s
        detail = DETAIL_MAX
        while len(data := _encode(intervals, detail)) > _DATA_MAX_BYTES:
            if detail == 0:
                return
            detail //= 2
        with self._open(step_s, os.O_WRONLY | os.O_CREAT) as descriptor:
            os.pwrite(descriptor, _HEADER.pack(_FORMAT, start_s, len(data)) + data, _locate(step_s, start_s))

    def _sum_slots(self, start_s: int, part_s: int, step_s: int) -> None:
        parts = list(decode_slots(self.read(range(start_s, start_s + step_s, part_s))))
        if nodes := sorted({part.node for part in parts}):
            self.write_slot(step_s, [sum_intervals(n, start_s, [p for p in parts if p.node == n]) for n in nodes])

    @contextlib.contextmanager
    def _open(self, step_s: int, flags: int) -> Iterator[int]:
        descriptor = os.open(self._directory / f"{step_s}s", flags | os.O_NOFOLLOW, 0o600)
        try:
            yield descriptor
        finally:
            os.close(descriptor)


def decode_slots(slots: bytes) -> Iterator[ActivityInterval]:
    """Yield the intervals in a result of `ActivityStore.read`, except those of damaged slots."""
    end = 0
    while (start := end + _HEADER.size) <= len(slots):
        end = start + _HEADER.unpack_from(slots, end)[2]
        with contextlib.suppress(zlib.error, StoredStateError):
            stored = IntervalList.from_json(zlib.decompress(slots[start:end]))
            yield from stored.intervals
            if stored.proxies is not None:
                yield stored.proxies


def _encode(intervals: Iterable[ActivityInterval], detail: int) -> bytes:
    by_node = {interval.node: truncate_interval(interval, detail) for interval in intervals}
    proxies = by_node.pop(PROXIES, None)
    return zlib.compress(IntervalList(tuple(by_node.values()), proxies).to_json())


def _locate(step_s: int, start_s: int) -> int:
    return start_s // step_s % _SLOTS[step_s] * SLOT_BYTES
