"""The forecast of free space, the stages of the response to a shortage, and its cause."""

import math
from collections import deque
from dataclasses import dataclass, field, replace
from itertools import pairwise
from statistics import median
from typing import Final

from holdfast.core.config.thresholds import Thresholds
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.first_response import WriteRestriction
from holdfast.core.model.formatting import format_bytes
from holdfast.features.monitoring.response.types import SlotUsage, SpaceUsage, VolumeState

WARNING_S: Final = 6 * 3600
"""Forecast below which a volume is reported."""
LOW = 2.0
REJECTING = 1.0
RESUMING = 1.25
STOPPING = 0.5
"""Free space, in reserves, at which the stages begin, and at which rejected writes resume."""
VOLUME_CAUSES: Final = (
    "inodes",
    "temp_files",
    "archiver",
    "region_slot",
    "standby_slot",
    "slot",
    "wal_size",
    "data_growth",
)

_WINDOWS_S: Final = (10, 100, 1000, 10_000)
_INTERVALS: Final = 5
_EXTRAPOLATION: Final = 24
"""Longest forecast as a multiple of the observed period, so that a short burst says nothing about a large volume."""
_FILLING_MEMORY_S: Final = 30
"""Time for which a volume still counts as filling. The response itself slows the decrease."""
_DELAY_S: Final = 3600
_PAUSE_S: Final = 60
"""Forecast below which background work pauses. It is short, because a test restore itself fills a volume steadily."""
_MAX_SLOWDOWN: Final = 10
_RESERVE_INODES: Final = 1000
_SPACE_PER_WAL_BYTE: Final = 4
"""Most space that writes are assumed to take in tables, indexes and pg_wal, for each byte of WAL."""
_STEP_BYTES: Final = 32 * 1024**2
"""Space that may be allocated before its WAL is reported, such as a new WAL segment."""
_AMPLE_RESERVES: Final = 4


class DepletionForecast:
    """The time until a resource is used up, from its trend over periods of ten seconds to about three hours.

    A period's rate is the median of five intervals, which ignores one-off jumps in either direction. It is limited to
    the net rate, which is about zero for the sawtooth that checkpoints and temporary files cause.
    """

    def __init__(self) -> None:
        self._windows = {window_s: deque[tuple[float, int]](maxlen=_INTERVALS + 1) for window_s in _WINDOWS_S}

    def update(self, now_s: float, free: int) -> float | None:
        """Add a sample. Return the forecast in seconds, or None if there is no steady decrease."""
        forecasts = []
        for window_s, samples in self._windows.items():
            if not samples or now_s - samples[-1][0] >= window_s / _INTERVALS:
                samples.append((now_s, free))
            if len(samples) > _INTERVALS:
                rates = [
                    (before - after) / (end_s - start_s) for (start_s, before), (end_s, after) in pairwise(samples)
                ]
                rate = min(median(rates), (samples[0][1] - free) / (now_s - samples[0][0]))
                if rate > 0 and free / rate <= _EXTRAPOLATION * window_s:
                    forecasts.append(free / rate)
        return min(forecasts, default=None)


def compute_reserve_bytes(total_bytes: int, thresholds: Thresholds) -> int:
    return min(thresholds.disk_reserve_bytes, total_bytes // 10)


class WriteConsumption:
    """The part of a decrease of free space that the server's writes can explain, judging by their WAL.

    Restricting writes does not help a volume that has always had little space, or that another program or temporary
    files fill. It would only stop the application, and prevent the failover that resolves such a shortage.
    """

    def __init__(self) -> None:
        self._peak_bytes = self._taken_bytes = 0
        self._lsn: int | None = None

    def update(self, usable_bytes: int, reserve_bytes: int, lsn: int | None) -> float:
        """Add a sample. Return the usable space in reserves, or infinity if writes have taken no significant part.

        The reserve is reduced to a quarter of the space that the writes have had.
        """
        wal_bytes = 0 if lsn is None or self._lsn is None else max(0, lsn - self._lsn)
        self._lsn = self._lsn if lsn is None else lsn
        peak_bytes = max(usable_bytes, min(self._peak_bytes, _AMPLE_RESERVES * reserve_bytes + 2 * _STEP_BYTES))
        self._taken_bytes = min(self._taken_bytes + _SPACE_PER_WAL_BYTE * wal_bytes, peak_bytes - usable_bytes)
        self._peak_bytes = min(peak_bytes, usable_bytes + self._taken_bytes + _STEP_BYTES)
        if self._taken_bytes <= 2 * _STEP_BYTES or not reserve_bytes:
            return math.inf
        return usable_bytes / min(reserve_bytes, self._peak_bytes / _AMPLE_RESERVES)


@dataclass(slots=True)
class VolumeMonitor:
    """The history of one volume."""

    thresholds: Thresholds
    state: VolumeState | None = None
    is_rejecting: bool = False
    write_reserves: float = math.inf
    """The result of `WriteConsumption`, on which all actions against writes depend."""
    _writes: WriteConsumption = field(default_factory=WriteConsumption)
    _bytes: DepletionForecast = field(default_factory=DepletionForecast)
    _inodes: DepletionForecast = field(default_factory=DepletionForecast)
    _forecast: tuple[float, float] = (-math.inf, math.inf)
    """The time and the result of the last forecast."""

    def update(self, now_s: float, sample: VolumeState, lsn: int | None) -> None:
        """Set `state` from a sample. The reserve lies above the free space at which the primary would be replaced."""
        usable_bytes = max(0, sample.free_bytes - self.thresholds.disk_full_bytes)
        reserve_bytes = compute_reserve_bytes(sample.total_bytes, self.thresholds)
        by_bytes = usable_bytes / max(1, reserve_bytes)
        bytes_s = self._bytes.update(now_s, sample.free_bytes)
        by_inodes = math.inf
        inodes_s = None
        if sample.free_inodes is not None:
            by_inodes = sample.free_inodes / _RESERVE_INODES
            inodes_s = self._inodes.update(now_s, sample.free_inodes)
        full_in_s = min((time_s for time_s in (bytes_s, inodes_s) if time_s is not None), default=None)
        reserves = min(by_bytes, by_inodes)
        lacks_inodes = by_inodes < by_bytes if full_in_s is None or reserves < LOW else full_in_s == inodes_s
        if full_in_s is not None:
            self._forecast = now_s, full_in_s
        elif now_s - self._forecast[0] > _FILLING_MEMORY_S:
            self._forecast = now_s, math.inf
        self.write_reserves = self._writes.update(usable_bytes, reserve_bytes, lsn)
        self.is_rejecting = self.write_reserves < (RESUMING if self.is_rejecting else REJECTING)
        self.state = replace(sample, full_in_s=full_in_s, reserves=reserves, lacks_inodes=lacks_inodes)

    @property
    def reserves(self) -> float:
        return math.inf if self.state is None else self.state.reserves

    @property
    def needs_attention(self) -> bool:
        return self.reserves < LOW or self._forecast[1] < WARNING_S

    @property
    def pauses_background_work(self) -> bool:
        return self.reserves < LOW or self._forecast[1] < _PAUSE_S

    def find_restriction(self) -> WriteRestriction | None:
        """Return the restriction of a primary's writes. A volume that is low, but is not filling, delays none."""
        reason = "the primary is running out of disk space"
        if self.is_rejecting:
            return WriteRestriction(reason)
        if self.write_reserves < LOW and self._forecast[1] < _DELAY_S:
            return WriteRestriction(reason, 1 + (_MAX_SLOWDOWN - 1) * (LOW - self.write_reserves) / (LOW - REJECTING))
        return None

    def must_stop(self, *, is_writing: bool, temp_bytes: int) -> bool:
        """Return whether a running statement is about to fill the volume."""
        if is_writing and self.write_reserves < STOPPING:
            return True
        state = self.state
        if state is None or state.name != "data" or state.lacks_inodes:
            return False
        return state.reserves < STOPPING and temp_bytes > state.free_bytes


def _list_lasting_slots(space: SpaceUsage) -> list[SlotUsage]:
    """Omit the slot that retains the last checkpoint for pg_rewind, which advances with each checkpoint."""
    return [slot for slot in space.slots if slot.name != "holdfast__rewind"]


def count_removable_bytes(space: SpaceUsage) -> int:
    """Return the size of the WAL that neither a slot, the archiver nor ``wal_keep_size`` retains."""
    retained = (space.keep_bytes, space.unarchived_bytes, *(s.retained_bytes for s in _list_lasting_slots(space)))
    return max(0, space.past_wal_bytes - max(retained))


def diagnose_volume(node: str, volume: VolumeState, space: SpaceUsage | None, *, has_wal: bool) -> Finding:
    """Name the cause of a shortage. ``space`` is None if the server has not responded."""
    if space is not None and not has_wal:
        space = SpaceUsage(temp_bytes=space.temp_bytes)
    free = f"{volume.free_inodes:,} inodes" if volume.lacks_inodes else format_bytes(volume.free_bytes)
    state = f"the {volume.name} volume has {free} free"
    if volume.full_in_s is not None:
        amount = volume.full_in_s
        state += f" and will be full in about {f'{amount:.0f} s' if amount < 120 else f'{amount / 60:.0f} min'}"
    cause, text, hint = _find_cause(volume, space)
    severity = Severity.ERROR if volume.reserves < REJECTING else Severity.WARNING
    return Finding(cause, severity, f"{state}: {text}", hint=hint, subject=node, objects=(volume.name,))


def _find_cause(volume: VolumeState, space: SpaceUsage | None) -> tuple[str, str, str]:
    if volume.lacks_inodes:
        return "inodes", "it has too many files", "Find them with `du --inodes`; each table and index needs several."
    if space is None:
        return "disk_filling", "the cause is not known yet", "Enlarge the volume. Do not remove files from pg_wal."
    # A user of space is responsible if the free space would grow noticeably without it.
    significant_bytes = max(volume.free_bytes // 20, volume.total_bytes // 100)
    slot = max(_list_lasting_slots(space), key=lambda s: s.retained_bytes, default=SlotUsage("", False, 0))
    wal_bytes = max(slot.retained_bytes, space.unarchived_bytes)
    temp_bytes = space.temp_bytes if volume.name == "data" else 0
    if temp_bytes > max(significant_bytes, wal_bytes):
        hint = "Cancel the statements that spill to disk, and set temp_file_limit or the class limit max_temp_mib."
        return "temp_files", f"temporary files take {format_bytes(temp_bytes)}", hint
    if wal_bytes > significant_bytes:
        retained = f"retains {format_bytes(wal_bytes)} of WAL"
        if space.unarchived_bytes >= slot.retained_bytes or slot.name.startswith("holdfast__archive"):
            hint = "Repair the archive; `holdfast status` shows the error. Do not remove files from pg_wal."
            return "archiver", f"archiving is behind and {retained}", hint
        text = f'the {"active" if slot.is_active else "inactive"} replication slot "{slot.name}" {retained}'
        if slot.name == "holdfast__region":
            return "region_slot", text, "Repair the standby region, or run `holdfast region remove`."
        if slot.name.startswith("holdfast_"):
            return "standby_slot", text, "Repair the standby of that name, or run `holdfast node remove` for it."
        drop = f"SELECT pg_drop_replication_slot('{slot.name}')"
        return "slot", text, f"Make its consumer catch up. If the consumer is gone for good, run {drop}."
    if volume.name == "wal" or space.wal_bytes > (volume.total_bytes - volume.free_bytes) // 2:
        hint = "Enlarge the volume, or lower max_wal_size and wal_keep_size."
        return "wal_size", f"pg_wal takes {format_bytes(space.wal_bytes)}, and no slot or archiver is behind", hint
    hint = "Enlarge the volume, or drop or truncate tables. `du` shows whether files outside PostgreSQL are growing."
    return "data_growth", "tables or other files take the space, not WAL or temporary files", hint
