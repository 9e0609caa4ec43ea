"""Whether a standby has its primary's rows, judged while both go on (docs/parity.md).

A physical standby has the primary's row versions at the same places (ctid) under the same xmin. So three looks at a
chunk of a table tell the truth without a lock: the primary's (*before*), the standby's once it has replayed what the
first could see, and the primary's again (*after*). What the primary shows both times must be on the standby. What the
standby shows and is older than the first look must have been in it. Everything else changed meanwhile.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field

_NUMBERS = re.compile(r"((?<![\w.\-])-?[0-9]{1,40}(?![\w.\-]))")
"""Whole numbers that stand alone; what is in a UUID or a date is text."""
_FIRST_NORMAL_XID = 3
_XID_HALF_RANGE = 1 << 31


@dataclass(frozen=True, slots=True)
class RowVersion:
    """One version of a row: where it lies, who wrote it, and a digest of its values.

    ``xmax`` is who deletes or locks it, 0 for nobody. ``key`` is its primary key as text, empty without one.
    """

    block: int
    offset: int
    xmin: int
    xmax: int
    digest: int
    key: str = ""

    @property
    def identity(self) -> tuple[int, int, int]:
        """What tells it from every other version that has ever been in the table."""
        return self.block, self.offset, self.xmin

    def __str__(self) -> str:
        return self.key or f"ctid ({self.block},{self.offset})"


RowSnapshot = Mapping[tuple[int, int, int], RowVersion]
"""The versions that one node shows, by identity."""


def build_row_snapshot(versions: Collection[RowVersion]) -> RowSnapshot:
    """What one node shows."""
    return {version.identity: version for version in versions}


def xid_precedes(xid: int, other: int) -> bool:
    """Whether a transaction id is older; ids wrap around (PostgreSQL manual, section 25.1.5)."""
    if xid < _FIRST_NORMAL_XID or other < _FIRST_NORMAL_XID:
        return xid < other
    return (xid - other) & 0xFFFFFFFF >= _XID_HALF_RANGE


@dataclass(slots=True)
class RowDifference:
    """The versions of a chunk in which the standby differs, and those of which that cannot be said."""

    missing: dict[tuple[int, int, int], RowVersion] = field(default_factory=dict)
    extra: dict[tuple[int, int, int], RowVersion] = field(default_factory=dict)
    different: dict[tuple[int, int, int], RowVersion] = field(default_factory=dict)
    undecided: int = 0

    def __bool__(self) -> bool:
        return bool(self.missing or self.extra or self.different)

    def intersect(self, other: RowDifference) -> RowDifference:
        """What was found by both of two comparisons."""
        return RowDifference(
            {k: v for k, v in self.missing.items() if k in other.missing},
            {k: v for k, v in self.extra.items() if k in other.extra},
            {k: v for k, v in self.different.items() if k in other.different},
        )

    def merge(self, other: RowDifference) -> None:
        """Count what was found elsewhere in the same table."""
        self.missing.update(other.missing)
        self.extra.update(other.extra)
        self.different.update(other.different)
        self.undecided += other.undecided

    def list_versions(self) -> list[RowVersion]:
        """Every version that differs, in the order of their places."""
        versions = {**self.missing, **self.extra, **self.different}
        return [versions[identity] for identity in sorted(versions)]


def find_key_range(keys: Iterable[str]) -> tuple[str, str]:
    """The first and the last of some primary keys, numbers in them by value; empty if any row has none."""
    ordered = sorted(keys, key=_make_sort_key)
    return (ordered[0], ordered[-1]) if ordered and all(ordered) else ("", "")


def _make_sort_key(key: str) -> list[tuple[int, int, str]]:
    """Numbers come before texts, as they do in no key that has both in one place."""
    parts = ((part, part.strip()) for part in _NUMBERS.split(key) if part)
    return [(0, int(plain), "") if _NUMBERS.fullmatch(plain) else (1, 0, part) for part, plain in parts]


@dataclass(slots=True)
class RecheckTracker:
    """Comparisons of one chunk, one after the other: what differs must do so twice in a row."""

    remaining: int
    """How many more there may be."""
    _last: RowDifference | None = None

    def evaluate(self, current: RowDifference) -> RowDifference | None:
        """What has been found by now; None: look again."""
        self.remaining -= 1
        if not current and not current.undecided:
            return current
        both = RowDifference() if self._last is None else self._last.intersect(current)
        self._last = current
        if both:
            return both
        return None if self.remaining > 0 else RowDifference(undecided=current.undecided)


def compare_snapshots(before: RowSnapshot, before_xmin: int, standby: RowSnapshot, after: RowSnapshot) -> RowDifference:
    """Judge one chunk. ``before_xmin`` is the oldest transaction that was still running at the first look.

    A row that is being deleted while its deleter waits for the standby's word is gone there and still shown here, so
    what has an ``xmax`` that may still run is left undecided.
    """
    difference = RowDifference()
    for identity, version in before.items():
        after_version = after.get(identity)
        if after_version is None:
            continue
        standby_version = standby.get(identity)
        if standby_version is not None:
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
