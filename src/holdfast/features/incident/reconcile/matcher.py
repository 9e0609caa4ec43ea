"""Streaming match of ledger entries with lost rows.

Only entries that share a key with a lost row are kept in memory.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from holdfast.features.incident.lost.types import RowValues
from holdfast.features.incident.reconcile.rules import (
    ComparedValues,
    LostChange,
    ReconcileAction,
    RowImage,
    RowKey,
    classify_entry,
    classify_lost_changes,
    get_action,
)
from holdfast.features.incident.reconcile.values import canonicalize


class ColumnPair(NamedTuple):
    """Table column and the corresponding ledger column."""

    column: str
    ledger_column: str


@dataclass(frozen=True, slots=True)
class ReconcileSpec:
    """Key columns, compared columns, and the types of the table's columns."""

    keys: tuple[ColumnPair, ...]
    compared: tuple[ColumnPair, ...]
    types: Mapping[str, str]

    def get_entry_key(self, entry: RowValues) -> RowKey | str:
        """Return the entry's key, or the name of the rule that explains why it has none."""
        return self._build_key({pair.column: entry[pair.ledger_column] for pair in self.keys})

    def get_row_key(self, row: RowValues) -> RowKey | str:
        """Return the row's key, or the name of the rule that explains why it has none."""
        if any(pair.column not in row for pair in self.keys):
            return "review.unknown-key"
        return self._build_key(row)

    def get_entry_values(self, entry: RowValues) -> ComparedValues:
        """Return the canonical compared values. An invalid value is kept as it is."""
        return tuple(self._normalize_value(pair.column, entry[pair.ledger_column]) for pair in self.compared)

    def get_row_values(self, row: RowValues) -> ComparedValues:
        """Return the canonical compared values. A missing column is NULL."""
        return tuple(self._normalize_value(pair.column, row.get(pair.column)) for pair in self.compared)

    def _normalize_value(self, column: str, value: str | None) -> str | None:
        normalized = None if value is None else canonicalize(value, self.types[column])
        return value if normalized is None else normalized

    def _build_key(self, row: RowValues) -> RowKey | str:
        values = [row[pair.column] for pair in self.keys]
        if None in values:
            return "review.null-key"
        normalized = [
            canonicalize(value or "", self.types[pair.column]) for value, pair in zip(values, self.keys, strict=True)
        ]
        return "review.invalid-key" if None in normalized else tuple(value or "" for value in normalized)


class LedgerEntry(NamedTuple):
    """Ledger entry. ``position`` is shown to the user, for example ``line 7``."""

    position: str
    values: RowValues


class PendingLookup(NamedTuple):
    """Entry that matches no lost row and must be looked up in the database."""

    entry: LedgerEntry
    key: RowKey
    values: ComparedValues


@dataclass(frozen=True, slots=True)
class LostRow:
    """Lost row. If it cannot be matched, ``key`` is the name of the rule that explains why."""

    change: LostChange
    key: RowKey | str


class Classification(NamedTuple):
    """Rule that applies to a ledger entry, or to the lost row at ``lost_index``."""

    rule: str
    key: RowKey | None
    entry: LedgerEntry | None
    lost_index: int | None


@dataclass(slots=True)
class _KeyGroup:
    lost_indexes: list[int] = field(default_factory=list)
    entries: list[tuple[LedgerEntry, ComparedValues]] = field(default_factory=list)


class Reconciler:
    """Matcher. Call `add_entry` for every entry and `resolve_lookup` for each `PendingLookup`, then `finish`."""

    def __init__(self, spec: ReconcileSpec, lost: Sequence[LostRow], *, is_unique: bool, is_complete: bool) -> None:
        self._spec = spec
        self._lost = lost
        self._is_unique = is_unique
        self._is_complete = is_complete
        self._keys: dict[RowKey, _KeyGroup] = defaultdict(_KeyGroup)
        self._unmatched: list[Classification] = []
        for index, row in enumerate(lost):
            if isinstance(row.key, str):
                self._unmatched.append(Classification(row.key, None, None, index))
            else:
                self._keys[row.key].lost_indexes.append(index)

    @property
    def lost_keys(self) -> tuple[RowKey, ...]:
        """Keys whose current rows must be passed to `finish`."""
        return tuple(self._keys)

    @property
    def duplicate_lost_keys(self) -> tuple[RowKey, ...]:
        """Keys that lost transactions inserted more than once without deleting them in between."""
        return tuple(
            key
            for key, group in self._keys.items()
            if self._has_duplicate_inserts([self._lost[n] for n in group.lost_indexes])
        )

    def add_entry(self, entry: LedgerEntry, key: RowKey | str) -> PendingLookup | Classification | None:
        """Return the entry's classification, a lookup to perform, or None if it is deferred until `finish`."""
        if isinstance(key, str):
            return Classification(key, None, entry, None)
        values = self._spec.get_entry_values(entry.values)
        if key not in self._keys:
            return PendingLookup(entry, key, values)
        self._keys[key].entries.append((entry, values))
        return None

    def resolve_lookup(self, lookup: PendingLookup, current_rows: Sequence[RowImage]) -> Classification:
        return Classification(self._classify(lookup.values, (), current_rows), lookup.key, lookup.entry, None)

    def finish(self, current_rows: Mapping[RowKey, Sequence[RowImage]]) -> Iterator[Classification]:
        """Classify the lost rows and their entries, given the database's current rows for `lost_keys`."""
        yield from self._unmatched
        for key, group in self._keys.items():
            lost = [self._lost[n].change for n in group.lost_indexes]
            rows = current_rows.get(key, ())
            for entry, row in group.entries:
                yield Classification(self._classify(row, lost, rows), key, entry, None)
            rules = classify_lost_changes({row for _, row in group.entries}, lost, rows, is_unique=self._is_unique)
            for rule, index in zip(rules, group.lost_indexes, strict=True):
                yield Classification(rule, key, None, index)

    def _classify(self, values: ComparedValues, lost: Sequence[LostChange], current_rows: Sequence[RowImage]) -> str:
        return classify_entry(values, lost, current_rows, is_unique=self._is_unique, is_complete=self._is_complete)

    def _has_duplicate_inserts(self, lost: Sequence[LostRow]) -> bool:
        inserts = sum(row.change.before is None for row in lost)
        return inserts - sum(row.change.after is None for row in lost) > 1


def count_by_action(rules: Mapping[str, int]) -> dict[ReconcileAction, int]:
    """Sum counts per rule into counts per action."""
    counts: Counter[ReconcileAction] = Counter()
    for rule, count in rules.items():
        counts[get_action(rule)] += count
    return {action: counts[action] for action in ReconcileAction}
