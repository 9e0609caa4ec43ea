"""Which lost transactions are to be brought back, and what each of them builds upon that is not. Pure."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from holdfast.forensics.reconcile.rules import ReconcileAction, get_action


@dataclass(frozen=True, slots=True)
class ReapplySelection:
    """The transactions to bring back, by their number. A transaction comes back whole, or not at all.

    ``mixed``: what else they hold of the table, by verdict. ``needs``: lost transactions that are not to be brought
    back, and whose rows one of these changed further: its statements will not find them.
    """

    transactions: frozenset[int]
    other_actions: Mapping[int, Mapping[ReconcileAction, int]] = field(default_factory=dict)
    dependencies: Mapping[int, tuple[int, ...]] = field(default_factory=dict)


def select_transactions(rules: Iterable[tuple[int, str]]) -> ReapplySelection:
    """Every transaction of which a row is to be re-applied; ``rules`` has the transaction and the rule of each row."""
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
    """Finds who changed further what somebody else had lost. Show it the rows in the order of their commits."""

    selected: frozenset[int]
    _last_writer: dict[bytes, int] = field(default_factory=dict)
    _direct: dict[int, set[int]] = field(default_factory=lambda: defaultdict(set))

    def add_change(self, transaction: int, before: bytes | None, after: bytes | None) -> None:
        """One changed row of any table: digests of table and row as it was and as it became."""
        writer = None if before is None else self._last_writer.pop(before, None)
        if writer is not None and writer != transaction:
            self._direct[transaction].add(writer)
        if after is not None:
            self._last_writer[after] = transaction

    @property
    def dependencies(self) -> dict[int, tuple[int, ...]]:
        """What each selected transaction needs that is not selected, directly or by way of others."""
        return {t: needed for t in sorted(self.selected) if (needed := self._find_unselected(t))}

    def _find_unselected(self, transaction: int) -> tuple[int, ...]:
        visited: set[int] = set()
        pending = [transaction]
        while pending:
            new = self._direct.get(pending.pop(), set()) - visited
            visited |= new
            pending += new
        return tuple(sorted(visited - self.selected - {transaction}))
