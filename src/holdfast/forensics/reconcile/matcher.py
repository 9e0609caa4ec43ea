"""Goes through a ledger, entry by entry, and keeps no more of it than what belongs to lost rows. Pure."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from holdfast.forensics.lost.types import RowValues
from holdfast.forensics.reconcile.rules import (
    ComparedValues,
    LostChange,
    ReconcileAction,
    RowImage,
    RowKey,
    classify_entry,
    classify_lost_changes,
    get_action,
)
from holdfast.forensics.reconcile.values import canonicalize


class ColumnPair(NamedTuple):
    """A column of the table, and that of the ledger which it is held against."""

    column: str
    ledger_column: str


@dataclass(frozen=True, slots=True)
class ReconcileSpec:
    """What is held against what. ``types`` are those of the table's columns."""

    keys: tuple[ColumnPair, ...]
    compared: tuple[ColumnPair, ...]
    types: Mapping[str, str]

    def get_entry_key(self, entry: RowValues) -> RowKey | str:
        """The key of a ledger entry, or the rule that says why it has none."""
        return self._build_key({pair.column: entry[pair.ledger_column] for pair in self.keys})

    def get_row_key(self, row: RowValues) -> RowKey | str:
        """The key of a row of the table, or the rule that says why it has none."""
        if any(pair.column not in row for pair in self.keys):
            return "review.unknown-key"
        return self._build_key(row)

    def get_entry_values(self, entry: RowValues) -> ComparedValues:
        """What is compared; a value that cannot be read stands for itself."""
        return tuple(self._normalize_value(pair.column, entry[pair.ledger_column]) for pair in self.compared)

    def get_row_values(self, row: RowValues) -> ComparedValues:
        """What is compared; a column that the row does not have is NULL."""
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
    """One entry of the ledger; ``position`` says where it stands, for people (``line 7``)."""

    position: str
    values: RowValues


class PendingLookup(NamedTuple):
    """An entry whose key nobody has lost: the database decides."""

    entry: LedgerEntry
    key: RowKey
    values: ComparedValues


@dataclass(frozen=True, slots=True)
class LostRow:
    """A row of the table that was lost. ``key``: or the rule that says why it cannot be matched."""

    change: LostChange
    key: RowKey | str


class Classification(NamedTuple):
    """What became of one entry, or of one lost row (by its place in what was given)."""

    rule: str
    key: RowKey | None
    entry: LedgerEntry | None
    lost_index: int | None


@dataclass(slots=True)
class _KeyGroup:
    """What is known of the key of a lost row."""

    lost_indexes: list[int] = field(default_factory=list)
    entries: list[tuple[LedgerEntry, ComparedValues]] = field(default_factory=list)


class Reconciler:
    """Use: `take` every entry; those that it returns go through `decide` with what the database has; then `finish`."""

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
        """The keys that `finish` must be given the rows of."""
        return tuple(self._keys)

    @property
    def duplicate_lost_keys(self) -> tuple[RowKey, ...]:
        """Keys under which more than one lost row was inserted, and not the same one again after it was deleted."""
        return tuple(
            key
            for key, group in self._keys.items()
            if self._has_duplicate_inserts([self._lost[n] for n in group.lost_indexes])
        )

    def add_entry(self, entry: LedgerEntry, key: RowKey | str) -> PendingLookup | Classification | None:
        """Look at an entry with its key: the database must be asked, or it is judged, or it waits for `finish`."""
        if isinstance(key, str):
            return Classification(key, None, entry, None)
        values = self._spec.get_entry_values(entry.values)
        if key not in self._keys:
            return PendingLookup(entry, key, values)
        self._keys[key].entries.append((entry, values))
        return None

    def resolve_lookup(self, lookup: PendingLookup, current_rows: Sequence[RowImage]) -> Classification:
        """Judge an entry whose key nobody has lost."""
        return Classification(self._classify(lookup.values, (), current_rows), lookup.key, lookup.entry, None)

    def finish(self, current_rows: Mapping[RowKey, Sequence[RowImage]]) -> Iterator[Classification]:
        """Judge what is lost, and the entries of it; ``there`` is what the database has under their keys."""
        yield from self._unmatched
        for key, group in self._keys.items():
            lost, key_rows = [self._lost[n].change for n in group.lost_indexes], current_rows.get(key, ())
            for entry, values in group.entries:
                yield Classification(self._classify(values, lost, key_rows), key, entry, None)
            rules = classify_lost_changes(
                {values for _, values in group.entries}, lost, key_rows, is_unique=self._is_unique
            )
            for rule, index in zip(rules, group.lost_indexes, strict=True):
                yield Classification(rule, key, None, index)

    def _classify(self, values: ComparedValues, lost: Sequence[LostChange], current_rows: Sequence[RowImage]) -> str:
        return classify_entry(values, lost, current_rows, is_unique=self._is_unique, is_complete=self._is_complete)

    def _has_duplicate_inserts(self, lost: Sequence[LostRow]) -> bool:
        inserts = sum(row.change.before is None for row in lost)
        return inserts - sum(row.change.after is None for row in lost) > 1


def count_by_action(rules: Mapping[str, int]) -> dict[ReconcileAction, int]:
    """How many fall under each verdict, given how many fall under each rule."""
    counts: Counter[ReconcileAction] = Counter()
    for rule, count in rules.items():
        counts[get_action(rule)] += count
    return {action: counts[action] for action in ReconcileAction}
