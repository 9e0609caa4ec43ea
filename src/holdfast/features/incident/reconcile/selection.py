"""Selection of the lost transactions to re-apply, and detection of their dependencies."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from holdfast.features.incident.reconcile.rules import ReconcileAction, get_action


@dataclass(frozen=True, slots=True)
class ReapplySelection:
    """Indexes of the transactions to re-apply, each in its entirety.

    ``other_actions`` counts their other rows in the table by action. ``dependencies`` lists the unselected lost
    transactions whose rows they modify; those statements will match no row.
    """

    transactions: frozenset[int]
    other_actions: Mapping[int, Mapping[ReconcileAction, int]] = field(default_factory=dict)
    dependencies: Mapping[int, tuple[int, ...]] = field(default_factory=dict)


def select_transactions(rules: Iterable[tuple[int, str]]) -> ReapplySelection:
    """Select every transaction with a row to re-apply. ``rules`` holds (transaction, rule) for each lost row."""
    action_counts: dict[int, Counter[ReconcileAction]] = defaultdict(Counter)
    for transaction, rule in rules:
        action_counts[transaction][get_action(rule)] += 1
    chosen = {t: counts for t, counts in action_counts.items() if counts[ReconcileAction.REAPPLY]}
    others: dict[int, Mapping[ReconcileAction, int]] = {}
    for transaction, counts in sorted(chosen.items()):
        del counts[ReconcileAction.REAPPLY]
        if counts:
            others[transaction] = dict(counts)
    return ReapplySelection(frozenset(chosen), others)


@dataclass(slots=True)
class DependencyTracker:
    """Tracker of transactions that modify rows written by other lost transactions. Add changes in commit order."""

    selected: frozenset[int]
    _last_writer: dict[bytes, int] = field(default_factory=dict)
    _direct: dict[int, set[int]] = field(default_factory=lambda: defaultdict(set))

    def add_change(self, transaction: int, before: bytes | None, after: bytes | None) -> None:
        """Record a change. ``before`` and ``after`` are digests of the table name and row."""
        writer = None if before is None else self._last_writer.pop(before, None)
        if writer is not None and writer != transaction:
            self._direct[transaction].add(writer)
        if after is not None:
            self._last_writer[after] = transaction

    @property
    def dependencies(self) -> dict[int, tuple[int, ...]]:
        """Direct and indirect dependencies of each selected transaction on unselected ones."""
        return {t: needed for t in sorted(self.selected) if (needed := self._find_unselected(t))}

    def _find_unselected(self, transaction: int) -> tuple[int, ...]:
        visited: set[int] = set()
        pending = [transaction]
        while pending:
            new = self._direct.get(pending.pop(), set()) - visited
            visited |= new
            pending += new
        return tuple(sorted(visited - self.selected - {transaction}))
