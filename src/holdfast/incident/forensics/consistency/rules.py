"""Lock-free comparison of a standby's row versions with the primary's (docs/internals/protocol.md).

A physical standby has the same row versions, with the same ctid and xmin. Each chunk is read three times: on the
primary (*before*), on the standby after it has replayed that far, and on the primary again (*after*). A version in both
primary reads must be on the standby. A version on the standby that is older than *before* must be in *before*. Any
other difference is a concurrent change.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field

_NUMBERS = re.compile(r"((?<![\w.\-])-?[0-9]{1,40}(?![\w.\-]))")
"""Standalone integers, as opposed to parts of a UUID or date."""
_FIRST_NORMAL_XID = 3
_XID_HALF_RANGE = 1 << 31


@dataclass(frozen=True, slots=True)
class RowVersion:
    """Row version. ``xmax`` is 0 unless it is deleted or locked; ``key`` is the primary key as text, if any."""

    block: int
    offset: int
    xmin: int
    xmax: int
    digest: int
    key: str = ""

    @property
    def identity(self) -> tuple[int, int, int]:
        return self.block, self.offset, self.xmin

    def __str__(self) -> str:
        return self.key or f"ctid ({self.block},{self.offset})"


RowSnapshot = Mapping[tuple[int, int, int], RowVersion]
"""Row versions visible on one node, by `RowVersion.identity`."""


def build_row_snapshot(versions: Collection[RowVersion]) -> RowSnapshot:
    return {version.identity: version for version in versions}


def xid_precedes(xid: int, other: int) -> bool:
    """Compare transaction IDs with wraparound (PostgreSQL manual, section 25.1.5)."""
    if xid < _FIRST_NORMAL_XID or other < _FIRST_NORMAL_XID:
        return xid < other
    return (xid - other) & 0xFFFFFFFF >= _XID_HALF_RANGE


@dataclass(slots=True)
class RowDifference:
    """Row versions in which the standby differs. ``undecided`` counts those with a concurrent change."""

    missing: dict[tuple[int, int, int], RowVersion] = field(default_factory=dict)
    extra: dict[tuple[int, int, int], RowVersion] = field(default_factory=dict)
    different: dict[tuple[int, int, int], RowVersion] = field(default_factory=dict)
    undecided: int = 0

    def __bool__(self) -> bool:
        return bool(self.missing or self.extra or self.different)

    def intersect(self, other: RowDifference) -> RowDifference:
        return RowDifference(
            {k: v for k, v in self.missing.items() if k in other.missing},
            {k: v for k, v in self.extra.items() if k in other.extra},
            {k: v for k, v in self.different.items() if k in other.different},
        )

    def merge(self, other: RowDifference) -> None:
        self.missing.update(other.missing)
        self.extra.update(other.extra)
        self.different.update(other.different)
        self.undecided += other.undecided

    def list_versions(self) -> list[RowVersion]:
        """Return all differing versions in ctid order."""
        versions = {**self.missing, **self.extra, **self.different}
        return [versions[identity] for identity in sorted(versions)]


def find_key_range(keys: Iterable[str]) -> tuple[str, str]:
    """Return the lowest and highest key in natural order, or empty strings if any key is empty."""
    ordered = sorted(keys, key=_make_sort_key)
    return (ordered[0], ordered[-1]) if ordered and all(ordered) else ("", "")


def _make_sort_key(key: str) -> list[tuple[int, int, str]]:
    parts = ((part, part.strip()) for part in _NUMBERS.split(key) if part)
    return [(0, int(plain), "") if _NUMBERS.fullmatch(plain) else (1, 0, part) for part, plain in parts]


@dataclass(slots=True)
class RecheckTracker:
    """Tracker of repeated comparisons of a chunk. A difference counts only if two consecutive ones find it."""

    remaining: int
    _last: RowDifference | None = None

    def evaluate(self, current: RowDifference) -> RowDifference | None:
        """Return the final result, or None if the chunk must be compared again."""
        self.remaining -= 1
        if not current and not current.undecided:
            return current
        both = RowDifference() if self._last is None else self._last.intersect(current)
        self._last = current
        if both:
            return both
        return None if self.remaining > 0 else RowDifference(undecided=current.undecided)


def compare_snapshots(before: RowSnapshot, before_xmin: int, standby: RowSnapshot, after: RowSnapshot) -> RowDifference:
    """Compare the three reads of a chunk. ``before_xmin`` is the oldest XID running at the first read.

    While a delete waits for synchronous replication, the row is gone on the standby but visible on the primary. A
    missing row whose ``xmax`` may still be running is therefore undecided.
    """
    difference = RowDifference()
    for identity, version in before.items():
        after_version = after.get(identity)
        if after_version is None:
            continue
        if (standby_version := standby.get(identity)) is not None:
            if standby_version.digest != version.digest == after_version.digest:
                difference.different[identity] = version
        elif after_version.xmax == 0 or xid_precedes(after_version.xmax, before_xmin):
            difference.missing[identity] = version
        else:
            difference.undecided += 1
    for identity, version in standby.items():
        if identity not in before and xid_precedes(version.xmin, before_xmin):
            difference.extra[identity] = version
    return difference
