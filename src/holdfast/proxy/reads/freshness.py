"""Which standby may answer a read: what the session has written, how far behind each is, and how busy. Pure.

**What a session has written** is not asked for; that would cost a round trip for each write. The primary's position is
sampled instead, for all sessions together. A sample that was *sent* after the answer to a write had come covers it: the
server had written it before it was asked. One that was under way already proves nothing, and until there is one that
does, the session reads from the primary. Numbers tell what came first, not clocks.

**A new epoch.** The primary of an epoch has, from its first sample on, all that is left of those before. So whatever
was written in an earlier epoch is there for a standby of this one that has replayed up to that sample; positions of
different epochs are compared in no other way. A position of an epoch that is not known yet is not there.

**How far behind.** A standby is sent what is flushed, and replays whole records. What a transaction that goes on has
written may stay unflushed for long while nobody commits, and what is flushed may end within a record. So lag is
measured at positions that are ends of records and flushed: those of earlier samples that the flush has passed.
"""

from __future__ import annotations

import itertools
import math
from bisect import bisect_right
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from holdfast.model.lsn import Lsn

SAMPLES_MAX: Final = 1024
"""Samples that are remembered. What came before the oldest is covered by that one: it is later, and covers more."""
HISTORY_INTERVAL_MS: Final = 100
"""Of how far the log was when, one sample is remembered in so much time: lag is known as exactly as that."""
HISTORY_MAX: Final = 6000
"""For ten minutes."""
UNFLUSHED_MAX: Final = 1024
"""Positions that are remembered until they are flushed."""
INITIAL_GRACE_MS: Final = 1000
"""For so long a standby is not judged that lacks what was there when a position was asked for first."""
_PAGE_HEADER: Final = 24
"""Bytes (xlog_internal.h, SizeOfXLogShortPHD),"""
_SEGMENT_HEADER: Final = 40
"""and those of a segment's first page (SizeOfXLogLongPHD)."""


@dataclass(frozen=True, slots=True)
class WriteMark:
    """A moment: samples up to this number had been sent, and this was the newest epoch heard of."""

    epoch: int
    sample_number: int


@dataclass(frozen=True, slots=True, order=True)
class WalPosition:
    """The log of an epoch up to a position, as a token says it: ``7:0/3000148``."""

    epoch: int
    lsn: Lsn

    def __str__(self) -> str:
        return f"{self.epoch}:{self.lsn}"

    @classmethod
    def parse(cls, text: str) -> WalPosition:
        """Read a token; raises ValueError for anything else."""
        epoch, colon, lsn = text.strip().partition(":")
        if not (colon and epoch.isascii() and epoch.isdigit()):
            raise ValueError(f"not a position: {text!r} (expected an epoch and a log position, such as 7:0/3000148)")
        return cls(int(epoch), Lsn.parse(lsn))


@dataclass(frozen=True, slots=True)
class WalGeometry:
    """How the log is cut, in bytes."""

    page_bytes: int
    segment_bytes: int

    def to_record_end(self, lsn: Lsn) -> Lsn:
        """Where a standby is that has replayed all before ``lsn``.

        A primary that has filled a page names the first byte that can be written, behind the header of the next one.
        """
        header = _SEGMENT_HEADER if lsn % self.segment_bytes < self.page_bytes else _PAGE_HEADER
        return Lsn(lsn - header) if lsn % self.page_bytes == header else lsn


class PrimaryWalTracker:
    """The samples of the primary's position, in the order in which they were sent; one is under way at a time."""

    def __init__(self) -> None:
        self.last_sample_number = 0
        """The number of the last sample that was sent."""
        self.geometry: WalGeometry | None = None
        """None: not known yet."""
        self._last_result_ms = 0.0
        self._samples: deque[tuple[int, WalPosition]] = deque(maxlen=SAMPLES_MAX)
        self._history: deque[tuple[float, Lsn]] = deque(maxlen=HISTORY_MAX)  # of the newest epoch
        self._unflushed: deque[Lsn] = deque()
        self._flushed = Lsn(0)
        self._sendable: Lsn | None = None  # the last end of a record that is known, and flushed
        self._epoch_start: WalPosition | None = None

    def begin_sample(self) -> int:
        """A sample is about to be sent; returns its number."""
        self.last_sample_number += 1
        return self.last_sample_number

    def record_sample(
        self, number: int, sent_ms: float, position: WalPosition, now_ms: float, flushed: Lsn | None = None
    ) -> None:
        """A primary of that epoch had its log up to there after the sample was sent, and then ``flushed`` (None: all).

        One of an older epoch than others before says nothing: that server leads no more.
        """
        position = WalPosition(position.epoch, self._to_record_end(position.lsn))
        if self._epoch_start is None or position.epoch > self._epoch_start.epoch:
            self._epoch_start = position
            self._history.clear()
            self._unflushed.clear()
            self._sendable = None
        if position.epoch < self._epoch_start.epoch:
            return
        self._samples.append((number, position))
        self._last_result_ms = now_ms
        self._flushed = position.lsn if flushed is None else flushed
        self._advance_sendable(position.lsn)
        if self._sendable is not None and (not self._history or sent_ms - self._history[-1][0] >= HISTORY_INTERVAL_MS):
            self._history.append((sent_ms, self._sendable))

    def _advance_sendable(self, inserted: Lsn) -> None:
        unflushed = self._unflushed
        while unflushed and (unflushed[-1] >= inserted or len(unflushed) >= UNFLUSHED_MAX):  # less after a crash
            unflushed.pop()
        unflushed.append(inserted)
        while unflushed and unflushed[0] <= self._flushed:
            self._sendable = unflushed.popleft()

    def _to_record_end(self, lsn: Lsn) -> Lsn:
        return lsn if self.geometry is None else self.geometry.to_record_end(lsn)

    @property
    def latest(self) -> WalPosition | None:
        """The last sample's."""
        return self._samples[-1][1] if self._samples else None

    def find_covering_position(self, mark: WriteMark) -> WalPosition | None:
        """What has surely all that was written before ``mark``; None: it is not known yet."""
        if not self._samples or self._samples[-1][0] <= mark.sample_number:
            return None
        after = itertools.takewhile(lambda sample: sample[0] > mark.sample_number, reversed(self._samples))
        return min((position for _, position in after if position.epoch >= mark.epoch), default=None)

    def is_visible(self, required: WalPosition, replayed: WalPosition) -> bool:
        """Whether a standby of the epoch of ``replayed`` that has replayed up to there shows what is ``needed``."""
        if required.epoch == replayed.epoch:
            return replayed.lsn >= self._to_record_end(required.lsn)
        if required.epoch > replayed.epoch or self._epoch_start is None or self._epoch_start.epoch != replayed.epoch:
            return False
        return replayed.lsn >= self._epoch_start.lsn

    def can_measure_lag(self, replayed: WalPosition) -> bool:
        """Whether anything is known of how far behind a standby is that has replayed up to there."""
        newest = self.latest
        if newest is None or newest.epoch != replayed.epoch:
            return False
        if not self._history:
            return replayed.lsn >= self._flushed
        first_ms, first = self._history[0]
        return replayed.lsn >= first or self._last_result_ms - first_ms >= INITIAL_GRACE_MS

    def compute_lag_ms(self, replayed: WalPosition) -> float | None:
        """How old what a standby shows may be: it has all that it could have been sent so long ago.

        None: it lacks something that was there when it was looked for first, or nothing is known (`can_measure`).
        While no primary answers it is what it was when one last did.
        """
        if not self.can_measure_lag(replayed):
            return None
        if replayed.lsn >= (self._flushed if self._sendable is None else self._sendable):
            return 0.0
        index = bisect_right(self._history, replayed.lsn, key=lambda entry: entry[1])
        return max(0.0, self._last_result_ms - self._history[index - 1][0]) if index else None


@dataclass(frozen=True, slots=True)
class ReadRoutingLimits:
    """When a standby is read from."""

    lag_max_ms: int
    """One that is further behind leaves."""
    readmit_delay_ms: int = 1000
    """It comes back once it has been within half of that for so long."""
    start_percent: int = 100
    """Of its part of the reads, what a standby gets when it is there again, with cold caches,"""
    window_ms: int = 0
    """and by the end of so long it has all of it."""

    @property
    def readmit_lag_ms(self) -> float:
        """As far behind it may be when it comes back."""
        return self.lag_max_ms / 2

    def compute_weight(self, age_ms: float) -> float:
        """Of its part of the reads, what a standby gets that has been there for so long; in steps of a tenth."""
        start = self.start_percent / 100
        progress = 1.0 if age_ms >= self.window_ms else age_ms / self.window_ms
        return max(0.1, round(start + (1 - start) * progress, 1))


@dataclass(frozen=True, slots=True)
class StandbyEligibility:
    """Whether a standby is among those that are read from."""

    is_eligible: bool = False
    lag_ms: float | None = None
    healthy_since_ms: float | None = None
    """While it is out: since when it has been well enough to come back."""
    exclusion_count: int = 0
    """How often it has left."""
    was_evaluated: bool = False
    """It was in, or was found too far behind, before."""


def update_eligibility(
    eligibility: StandbyEligibility, lag_ms: float | None, limits: ReadRoutingLimits, now_ms: float
) -> StandbyEligibility:
    """The standing after a look that found the standby ``lag_ms`` behind; None: it gave no answer, and is out.

    The first look decides by itself. Later one that has left comes back when it has been within half of the bound
    without a break for `ReadRoutingLimits.readmit_delay_ms`, so that one whose lag wavers about the bound does not come and go.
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
    """A standby that could be used: how much is asked of it now, how far behind it is, and for how long it is there."""

    load: int
    lag_ms: float
    age_ms: float = math.inf


def rank_standbys(candidates: Sequence[ReadCandidate], limits: ReadRoutingLimits, rotation: int) -> list[int]:
    """The indices of ``choices``, the best first: the least load, where lag counts as load; equals take turns.

    One that is as far behind as it may be counts as one with twice the load (and one more); one that is there again
    since a moment ago begins with a small part of what the others have, as in the slow start of load balancers.
    """
    count = len(candidates)

    def cost(index: int) -> tuple[float, int]:
        candidate = candidates[index]
        lag = candidate.lag_ms / limits.lag_max_ms if limits.lag_max_ms else 0.0
        return (candidate.load + 1) * (1 + round(lag, 1)) / limits.compute_weight(candidate.age_ms), (
            index - rotation
        ) % count

    return sorted(range(count), key=cost)
