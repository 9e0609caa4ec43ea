"""Rules for choosing a standby by the session's writes, replication lag and load. This module performs no I/O.

Writes: to avoid a round trip per write, the primary's LSN is sampled for all sessions together. A sample covers a write
only if it was sent after the write's response arrived; until there is one, the session reads from the primary. Samples
are ordered by sequence number, not by time.

Epochs: the first sample of an epoch covers everything that survives from earlier epochs. LSNs of different epochs are
not compared in any other way, and a position in an unknown epoch is never visible.

Lag: a standby receives only flushed WAL and replays whole records, but inserted WAL can stay unflushed for long, and a
flush can end within a record. Lag is therefore measured against earlier insert LSNs that the flush LSN has passed.
"""

from __future__ import annotations

import itertools
import math
from bisect import bisect_right
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from holdfast.core.model.lsn import Lsn

SAMPLES_MAX: Final = 1024
"""Samples kept. The oldest covers all earlier writes."""
HISTORY_INTERVAL_MS: Final = 100
"""Minimum interval between history entries, which is the resolution of lag measurements."""
HISTORY_MAX: Final = 6000
"""Ten minutes of history."""
UNFLUSHED_MAX: Final = 1024
INITIAL_GRACE_MS: Final = 1000
"""Time after the first sample during which a standby that has not reached it is not evaluated."""
_PAGE_HEADER: Final = 24
"""SizeOfXLogShortPHD in xlog_internal.h."""
_SEGMENT_HEADER: Final = 40
"""SizeOfXLogLongPHD."""


@dataclass(frozen=True, slots=True)
class WriteMark:
    """The newest known epoch and the number of the last sample sent when a write completed."""

    epoch: int
    sample_number: int


@dataclass(frozen=True, slots=True, order=True)
class EpochLsn:
    """An LSN within an epoch, written as in a read-your-writes token: ``7:0/3000148``."""

    epoch: int
    lsn: Lsn

    def __str__(self) -> str:
        return f"{self.epoch}:{self.lsn}"

    @classmethod
    def parse(cls, text: str) -> EpochLsn:
        """Parse a token. Raises `ValueError`."""
        epoch, colon, lsn = text.strip().partition(":")
        if not (colon and epoch.isascii() and epoch.isdigit()):
            raise ValueError(f"invalid WAL position {text!r} (expected an epoch and an LSN, such as 7:0/3000148)")
        return cls(int(epoch), Lsn.parse(lsn))


@dataclass(frozen=True, slots=True)
class WalGeometry:
    """The server's ``wal_block_size`` and ``wal_segment_size``."""

    page_bytes: int
    segment_bytes: int

    def to_record_end(self, lsn: Lsn) -> Lsn:
        """Return the replay LSN of a standby that has replayed all WAL before the insert LSN ``lsn``.

        At a page boundary, the insert LSN points past the next page's header, but the replay LSN does not.
        """
        header = _SEGMENT_HEADER if lsn % self.segment_bytes < self.page_bytes else _PAGE_HEADER
        return Lsn(lsn - header) if lsn % self.page_bytes == header else lsn


class PrimaryWalTracker:
    """Samples of the primary's LSN, in the order sent. At most one sample may be in flight."""

    def __init__(self, last_sample_number: int = 0) -> None:
        self.last_sample_number = last_sample_number
        self.geometry: WalGeometry | None = None
        self._last_result_ms = 0.0
        self._samples: deque[tuple[int, EpochLsn]] = deque(maxlen=SAMPLES_MAX)
        self._history: deque[tuple[float, Lsn]] = deque(maxlen=HISTORY_MAX)  # of the newest epoch
        self._unflushed: deque[Lsn] = deque()
        self._flushed = Lsn(0)
        self._sendable: Lsn | None = None  # the last known record end that is flushed
        self._flush_before_history: tuple[float, Lsn] | None = None  # the last sample without such a record end
        self._epoch_start: EpochLsn | None = None

    def begin_sample(self) -> int:
        """Return the number of a sample that is about to be sent."""
        self.last_sample_number += 1
        return self.last_sample_number

    def record_sample(
        self, number: int, sent_ms: float, position: EpochLsn, now_ms: float, flushed: Lsn | None = None
    ) -> None:
        """Record the primary's insert LSN and flush LSN (None if equal).

        Samples from a superseded epoch are ignored.
        """
        position = EpochLsn(position.epoch, self._to_record_end(position.lsn))
        if self._epoch_start is None or position.epoch > self._epoch_start.epoch:
            self._epoch_start = position
            self._history.clear()
            self._unflushed.clear()
            self._sendable = None
            self._flush_before_history = None
        if position.epoch < self._epoch_start.epoch:
            return
        self._samples.append((number, position))
        self._last_result_ms = now_ms
        self._flushed = position.lsn if flushed is None else flushed
        self._advance_sendable(position.lsn)
        if self._sendable is None:
            self._flush_before_history = (sent_ms, self._flushed)
        elif not self._history or sent_ms - self._history[-1][0] >= HISTORY_INTERVAL_MS:
            self._history.append((sent_ms, self._sendable))

    def _advance_sendable(self, inserted: Lsn) -> None:
        unflushed = self._unflushed
        # LSNs can go back after a crash
        while unflushed and (unflushed[-1] >= inserted or len(unflushed) >= UNFLUSHED_MAX):
            unflushed.pop()
        unflushed.append(inserted)
        while unflushed and unflushed[0] <= self._flushed:
            self._sendable = unflushed.popleft()

    def _to_record_end(self, lsn: Lsn) -> Lsn:
        return lsn if self.geometry is None else self.geometry.to_record_end(lsn)

    @property
    def latest(self) -> EpochLsn | None:
        return self._samples[-1][1] if self._samples else None

    def find_covering_position(self, mark: WriteMark) -> EpochLsn | None:
        """Return the earliest position known to include all writes before ``mark``, or None if there is none yet."""
        if not self._samples or self._samples[-1][0] <= mark.sample_number:
            return None
        after = itertools.takewhile(lambda sample: sample[0] > mark.sample_number, reversed(self._samples))
        return min((position for _, position in after if position.epoch >= mark.epoch), default=None)

    def limit_to_flushed(self, position: EpochLsn) -> EpochLsn:
        """Return the part of ``position`` that the primary can send, which has all synchronous commits before it."""
        return EpochLsn(position.epoch, self._flushed) if self.is_unflushed(position) else position

    def is_unflushed(self, position: EpochLsn) -> bool:
        """Return whether the primary could not yet send ``position`` when it was last sampled."""
        newest = self.latest
        return newest is not None and newest.epoch == position.epoch and position.lsn > self._flushed

    def is_visible(self, required: EpochLsn, replayed: EpochLsn) -> bool:
        """Return whether a standby at ``replayed`` shows all changes up to ``required``."""
        if required.epoch == replayed.epoch:
            return replayed.lsn >= self._to_record_end(required.lsn)
        if required.epoch > replayed.epoch or self._epoch_start is None or self._epoch_start.epoch != replayed.epoch:
            return False
        return replayed.lsn >= self._epoch_start.lsn

    def can_measure_lag(self, replayed: EpochLsn) -> bool:
        newest = self.latest
        if newest is None or newest.epoch != replayed.epoch:
            return False
        if not self._history:
            return replayed.lsn >= self._flushed
        first_ms, first = self._history[0]
        return replayed.lsn >= first or self._last_result_ms - first_ms >= INITIAL_GRACE_MS

    def compute_lag_ms(self, replayed: EpochLsn) -> float | None:
        """Return the age of the newest flushed position that a standby has replayed, or 0 if it is caught up.

        Return None if the standby is behind the whole history or lag cannot be measured yet. The value does not grow
        while the primary is unavailable.
        """
        if not self.can_measure_lag(replayed):
            return None
        if replayed.lsn >= (self._flushed if self._sendable is None else self._sendable):
            return 0.0
        index = bisect_right(self._history, replayed.lsn, key=lambda entry: entry[1])
        reached = self._history[index - 1] if index else self._flush_before_history
        if reached is None or replayed.lsn < reached[1]:
            return None
        return max(0.0, self._last_result_ms - reached[0])


@dataclass(frozen=True, slots=True)
class ReadRoutingLimits:
    """The policy values that govern reads from standbys."""

    lag_max_ms: int
    """Lag above which a standby is excluded."""
    readmit_delay_ms: int = 1000
    """Time for which its lag must stay within `readmit_lag_ms` before it is readmitted."""
    start_percent: int = 100
    """Initial weight of a standby that has just joined, whose caches are cold."""
    window_ms: int = 0
    """Time in which that weight rises to 100 percent."""

    @property
    def readmit_lag_ms(self) -> float:
        return self.lag_max_ms / 2

    def compute_weight(self, age_ms: float) -> float:
        """Return the weight, from 0.1 to 1 in steps of 0.1, of a standby that joined ``age_ms`` ago."""
        start = self.start_percent / 100
        progress = 1.0 if age_ms >= self.window_ms else age_ms / self.window_ms
        return max(0.1, round(start + (1 - start) * progress, 1))


@dataclass(frozen=True, slots=True)
class StandbyEligibility:
    """A standby's last measured lag and its resulting eligibility for reads."""

    is_eligible: bool = False
    lag_ms: float | None = None
    healthy_since_ms: float | None = None
    """Time since which an excluded standby's lag has been low enough for readmission."""
    exclusion_count: int = 0
    was_evaluated: bool = False


def update_eligibility(
    eligibility: StandbyEligibility, lag_ms: float | None, limits: ReadRoutingLimits, now_ms: float
) -> StandbyEligibility:
    """Return the eligibility after a lag measurement. A ``lag_ms`` of None excludes the standby.

    The first measurement decides alone. Later, an excluded standby must stay within half of the limit for
    ``readmit_delay_ms``, which prevents flapping.
    """
    if lag_ms is None or lag_ms > limits.lag_max_ms:
        exclusion_count = eligibility.exclusion_count + eligibility.is_eligible
        return replace(
            eligibility,
            is_eligible=False,
            lag_ms=lag_ms,
            healthy_since_ms=None,
            exclusion_count=exclusion_count,
            was_evaluated=True,
        )
    if eligibility.is_eligible or not eligibility.was_evaluated:
        return replace(eligibility, is_eligible=True, lag_ms=lag_ms, healthy_since_ms=None, was_evaluated=True)
    if lag_ms > limits.readmit_lag_ms:
        return replace(eligibility, lag_ms=lag_ms, healthy_since_ms=None)
    since_ms = now_ms if eligibility.healthy_since_ms is None else eligibility.healthy_since_ms
    if now_ms - since_ms >= limits.readmit_delay_ms:
        return replace(eligibility, is_eligible=True, lag_ms=lag_ms, healthy_since_ms=None)
    return replace(eligibility, lag_ms=lag_ms, healthy_since_ms=since_ms)


@dataclass(frozen=True, slots=True)
class ReadCandidate:
    """A standby's current reads or connections, its lag, and the time since it joined."""

    load: int
    lag_ms: float
    age_ms: float = math.inf


def rank_standbys(candidates: Sequence[ReadCandidate], limits: ReadRoutingLimits, rotation: int) -> list[int]:
    """Return the indexes of ``candidates`` by increasing weighted load. ``rotation`` breaks ties in round-robin order.

    Lag at the limit doubles the load. A standby that joined recently has a lower weight (slow start).
    """
    count = len(candidates)

    def cost(index: int) -> tuple[float, int]:
        candidate = candidates[index]
        lag = candidate.lag_ms / limits.lag_max_ms if limits.lag_max_ms else 0.0
        weighted_load = (candidate.load + 1) * (1 + round(lag, 1)) / limits.compute_weight(candidate.age_ms)
        return weighted_load, (index - rotation) % count

    return sorted(range(count), key=cost)
