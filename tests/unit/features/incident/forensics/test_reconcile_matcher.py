"""Classification of ledger entries and lost rows."""

import random
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from holdfast.features.incident.reconcile.matcher import (
    Classification,
    ColumnPair,
    LedgerEntry,
    LostRow,
    PendingLookup,
    Reconciler,
    ReconcileSpec,
)
from holdfast.features.incident.reconcile.rules import RULES, LostChange, RowImage, RowKey
from holdfast.features.incident.reconcile.selection import DependencyTracker, select_transactions

Row = dict[str, str | None]
SPEC = ReconcileSpec(
    (ColumnPair("id", "payment"),), (ColumnPair("amount", "charged"),), {"id": "integer", "amount": "numeric"}
)
KEY_ONLY = ReconcileSpec((ColumnPair("id", "payment"),), (), {"id": "integer", "amount": "numeric"})


def image(row: Row, spec: ReconcileSpec) -> RowImage:
    return RowImage(repr(sorted(row.items())).encode(), spec.get_row_values(row))


def row(number: object, amount: object = "10.00", note: str = "") -> Row:
    return {"id": None if number is None else str(number), "amount": None if amount is None else str(amount), "n": note}


def entry(number: object, charged: object = "10", at: str = "") -> LedgerEntry:
    return LedgerEntry(at, {"payment": None if number is None else str(number), "charged": str(charged)})


class Change:
    def __init__(self, transaction: int, before: Row | None, after: Row | None) -> None:
        self.transaction, self.before, self.after = transaction, before, after

    def lost(self, spec: ReconcileSpec) -> LostRow:
        images = (None if r is None else image(r, spec) for r in (self.before, self.after))
        known = self.after or self.before
        assert known is not None
        return LostRow(LostChange(self.transaction, *images), spec.get_row_key(known))


def match(
    spec: ReconcileSpec,
    entries: Iterable[LedgerEntry],
    changes: Sequence[Change],
    database: Sequence[Row],
    *,
    is_unique: bool = True,
    is_complete: bool = True,
) -> list[Classification]:
    """Run a full reconciliation against an in-memory table."""
    existing: dict[RowKey | str, list[RowImage]] = defaultdict(list)
    for result in database:
        existing[spec.get_row_key(result)].append(image(result, spec))
    reconciler = Reconciler(spec, [c.lost(spec) for c in changes], is_unique=is_unique, is_complete=is_complete)
    classified: list[Classification] = []
    for each in entries:
        added = reconciler.add_entry(each, spec.get_entry_key(each.values))
        if isinstance(added, PendingLookup):
            added = reconciler.resolve_lookup(added, existing.get(added.key, ()))
        if added is not None:
            classified.append(added)
    classified += reconciler.finish({key: existing.get(key, ()) for key in reconciler.lost_keys})
    return classified


def rules(classified: Iterable[Classification]) -> tuple[list[str], list[str]]:
    """Return the rules of the entries, ordered by position, and of the lost rows, ordered by index."""
    entries = sorted((j.entry.position, j.rule) for j in classified if j.entry is not None)
    lost = sorted((j.lost_index, j.rule) for j in classified if j.lost_index is not None)
    return [rule for _, rule in entries], [rule for _, rule in lost]


INSERTED = Change(0, None, row(1))
CHANGED = Change(1, row(1), row(1, 80))
DELETED = Change(1, row(1), None)
CONFLICTING = row(1, "10.00", "another")


@pytest.mark.parametrize(
    ("entries", "lost", "existing", "expected"),
    [
        # in the ledger, lost, in the database
        ([entry(1)], [INSERTED], [], (["reapply.in-ledger"], ["reapply.in-ledger"])),
        ([entry(1)], [INSERTED], [row(1)], (["nothing.restored"], ["nothing.restored"])),
        ([entry(1)], [INSERTED], [CONFLICTING], (["review.key-conflict"], ["review.key-conflict"])),
        ([entry(1)], [], [row(1)], (["nothing.in-database"], [])),
        ([entry(1)], [], [], (["refund.not-found"], [])),
        ([], [INSERTED], [], ([], ["ignore.not-in-ledger"])),
        ([], [INSERTED], [CONFLICTING], ([], ["ignore.not-in-ledger"])),
        ([], [INSERTED], [row(1)], ([], ["nothing.restored"])),
        # amounts
        ([entry(1, "10.000")], [INSERTED], [], (["reapply.in-ledger"], ["reapply.in-ledger"])),
        ([entry(1, "11")], [INSERTED], [], (["differs.lost"], ["differs.lost"])),
        ([entry(1, "11")], [], [row(1)], (["differs.in-database"], [])),
        ([entry(1, "11")], [INSERTED], [row(1)], (["differs.in-database"], ["nothing.restored"])),
        ([entry(1, "ten")], [INSERTED], [], (["differs.lost"], ["differs.lost"])),
        # updates and deletes: the entry matches either the old or the new row
        ([entry(1, "80")], [CHANGED], [row(1)], (["reapply.change"], ["reapply.change"])),
        ([entry(1, "10")], [CHANGED], [row(1)], (["nothing.in-database"], ["ignore.not-in-ledger"])),
        ([entry(1, "80")], [CHANGED], [row(1, 80)], (["nothing.restored"], ["nothing.restored"])),
        ([entry(1, "80")], [CHANGED], [row(1, 90)], (["review.key-conflict"], ["review.key-conflict"])),
        ([entry(1, "80")], [CHANGED], [], (["review.key-conflict"], ["review.key-conflict"])),
        ([entry(1)], [DELETED], [row(1)], (["review.deleted"], ["review.deleted"])),
        ([entry(1)], [DELETED], [], (["review.deleted"], ["nothing.restored"])),
        ([], [DELETED], [row(1)], ([], ["ignore.not-in-ledger"])),
        # several lost transactions changed one row
        ([entry(1, "80")], [INSERTED, CHANGED], [], (["reapply.in-ledger"], ["reapply.in-ledger"] * 2)),
        ([entry(1, "80")], [CHANGED, INSERTED], [row(1)], (["reapply.change"], ["reapply.change"] * 2)),
        ([entry(1, "80")], [INSERTED, CHANGED], [row(1, 80)], (["nothing.restored"], ["nothing.restored"] * 2)),
        ([entry(1)], [INSERTED, DELETED], [], (["review.deleted"], ["nothing.restored"] * 2)),
        # twice in the ledger
        ([entry(1, 10, "a"), entry(1, 10, "b")], [INSERTED], [], (["reapply.in-ledger"] * 2, ["reapply.in-ledger"])),
        (
            [entry(1, 10, "a"), entry(1, 11, "b")],
            [INSERTED],
            [],
            (["reapply.in-ledger", "differs.lost"], ["reapply.in-ledger"]),
        ),
        # null and invalid keys
        ([entry(None)], [], [], (["review.null-key"], [])),
        ([entry("one")], [], [], (["review.invalid-key"], [])),
        ([], [Change(0, None, row(None))], [], ([], ["review.null-key"])),
    ],
)
def test_classifies_entries_and_lost_rows(
    entries: list[LedgerEntry], lost: list[Change], existing: list[Row], expected: object
) -> None:
    assert rules(match(SPEC, entries, lost, existing)) == expected


def test_unmatched_entry_needs_review_if_report_is_incomplete() -> None:
    assert rules(match(SPEC, [entry(1)], [], [], is_complete=False))[0] == ["review.not-found"]


def test_rows_with_same_non_unique_key_are_classified_separately() -> None:
    lost = [Change(0, None, row(1, 10)), Change(1, None, row(1, 20)), Change(2, None, row(1, 30))]
    result = match(SPEC, [entry(1, 10)], lost, [row(1, 30), row(1, 40)], is_unique=False)
    assert rules(result) == (["reapply.in-ledger"], ["reapply.in-ledger", "differs.lost", "nothing.restored"])


def test_keys_inserted_twice_are_reported() -> None:
    lost = [Change(0, None, row(1, 10)), Change(1, None, row(1, 20)), Change(2, None, row(2)), Change(3, row(2), None)]
    reconciler = Reconciler(
        SPEC, [c.lost(SPEC) for c in [*lost, Change(4, None, row(2))]], is_unique=False, is_complete=True
    )
    assert reconciler.duplicate_lost_keys == (("1",),)


numbers = st.sampled_from([None, "1", "1.0", "2", "3", "x"])
amounts = st.sampled_from(["10", "10.00", "11", "?"])
some_rows = st.builds(row, numbers, amounts, st.sampled_from(["", "b"]))
some_entries = st.lists(st.builds(entry, numbers, amounts), max_size=8).map(
    lambda result: [LedgerEntry(f"line {n}", each.values) for n, each in enumerate(result)]
)


@st.composite
def some_changes(draw: st.DrawFn) -> list[Change]:
    pairs = draw(st.lists(st.tuples(some_rows, some_rows, st.sampled_from(["insert", "update", "delete"])), max_size=6))
    return [
        Change(n, None if kind == "insert" else before, None if kind == "delete" else after)
        for n, (before, after, kind) in enumerate(pairs)
    ]


@given(
    st.sampled_from([SPEC, KEY_ONLY]),
    some_entries,
    some_changes(),
    st.lists(some_rows, max_size=4),
    st.booleans(),
    st.booleans(),
    st.randoms(use_true_random=False),
)
def test_every_item_gets_one_rule_regardless_of_order(
    spec: ReconcileSpec,
    entries: list[LedgerEntry],
    changes: list[Change],
    database: list[Row],
    is_unique: bool,
    is_complete: bool,
    rng: random.Random,
) -> None:
    result = match(spec, entries, changes, database, is_unique=is_unique, is_complete=is_complete)
    assert Counter(j.entry.position for j in result if j.entry is not None) == Counter(e.position for e in entries)
    assert sorted(j.lost_index for j in result if j.lost_index is not None) == list(range(len(changes)))
    assert all(j.rule in RULES for j in result)

    mixed_entries, mixed_rows = entries[:], database[:]
    order = list(range(len(changes)))
    for each in (mixed_entries, mixed_rows, order):
        rng.shuffle(each)
    again = match(
        spec, mixed_entries, [changes[n] for n in order], mixed_rows, is_unique=is_unique, is_complete=is_complete
    )
    entry_rules = {j.entry.position: j.rule for j in again if j.entry is not None}
    assert entry_rules == {j.entry.position: j.rule for j in result if j.entry is not None}
    lost_rules = {order[j.lost_index]: j.rule for j in again if j.lost_index is not None}
    assert lost_rules == {j.lost_index: j.rule for j in result if j.lost_index is not None}


@given(some_entries, some_changes(), st.lists(some_rows, max_size=4))
def test_entry_missing_from_database_always_requires_action(
    entries: list[LedgerEntry], changes: list[Change], database: list[Row]
) -> None:
    """Conversely, a lost row that is not in the ledger requires none."""
    existing = {KEY_ONLY.get_row_key(result) for result in database}
    known = {KEY_ONLY.get_entry_key(each.values) for each in entries}
    for classified in match(KEY_ONLY, entries, changes, database):
        action, _ = RULES[classified.rule]
        if classified.entry is not None and classified.key not in existing:
            assert action in ("re-apply", "refund", "review")
        if classified.lost_index is not None and classified.key is not None and classified.key not in known:
            assert action in ("ignore", "nothing to do")


def test_selection_takes_entire_transactions_and_counts_other_actions() -> None:
    result = select_transactions(
        [(0, "reapply.in-ledger"), (0, "ignore.not-in-ledger"), (1, "ignore.not-in-ledger"), (2, "reapply.change")]
    )
    assert result.transactions == {0, 2}
    assert result.other_actions == {0: {"ignore": 1}}


def test_dependencies_on_unselected_transactions_are_transitive() -> None:
    tracker = DependencyTracker(frozenset({2, 4}))
    tracker.add_change(0, None, b"a")
    tracker.add_change(1, b"a", b"b")
    tracker.add_change(2, b"b", b"c")  # depends on 1, and through it on 0
    tracker.add_change(3, None, b"x")
    tracker.add_change(4, b"c", b"d")  # depends on 2, which is selected, and so on 0 and 1
    assert tracker.dependencies == {2: (0, 1), 4: (0, 1)}
