"""Net row changes of lost transactions, and their grouping into replay steps.

Before images are read before a step is replayed, and after images afterwards. A transaction that modifies a row written
earlier in the step therefore starts a new step.
"""

from __future__ import annotations

from bisect import bisect
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from holdfast.model.lost_transactions import LostTransaction
from holdfast.model.lsn import Lsn
from holdfast.postgres.wal.heap_records import UNKNOWN_OFFSET, RowWrite, TupleLocation

MAX_STEP_CHANGES = 5000
"""Number of rows held in memory at a time."""


@dataclass(slots=True)
class TupleChange:
    """Insert (no ``before``), delete (no ``after``) or update of a row.

    ``is_ambiguous`` means that the WAL does not show whether the same transaction inserted the old version.
    """

    xid: int
    before: TupleLocation | None
    after: TupleLocation | None
    is_ambiguous: bool = False


@dataclass(frozen=True, slots=True)
class TransactionChanges:
    """Net row changes of one transaction, in order."""

    transaction: LostTransaction
    changes: tuple[TupleChange, ...]

    @property
    def writes_catalog(self) -> bool:
        return any(p is not None and p.is_catalog for c in self.changes for p in (c.before, c.after))


@dataclass(slots=True)
class SalvageStep:
    """Transactions that are read together, by replaying up to ``limit``."""

    limit: Lsn
    transactions: list[TransactionChanges] = field(default_factory=list)
    has_before_images: bool = True
    """False if these transactions precede the first LSN at which the copy is consistent."""

    @property
    def last_commit(self) -> Lsn:
        return self.transactions[-1].transaction.lsn


def compute_net_changes(transaction: LostTransaction, writes: Iterable[RowWrite]) -> TransactionChanges:
    """Collapse successive writes to the same row. For example, an insert followed by an update becomes an insert."""
    created: dict[TupleLocation, TupleChange] = {}
    unknown_offset_blocks: set[tuple[str, int]] = set()
    changes: list[TupleChange] = []
    for write in writes:
        if write.old is None:
            change = TupleChange(write.xid, None, write.new)
            changes.append(change)
        else:
            known = created.pop(write.old, None)
            change = known or TupleChange(write.xid, write.old, None)
            if known is None:
                change.is_ambiguous = (write.old.relation, write.old.block) in unknown_offset_blocks
                changes.append(change)
            change.xid, change.after = write.xid, write.new
        if write.new is not None and write.new.offset == UNKNOWN_OFFSET:
            unknown_offset_blocks.add((write.new.relation, write.new.block))
        elif write.new is not None:
            created[write.new] = change
    return TransactionChanges(transaction, tuple(c for c in changes if c.before is not None or c.after is not None))


def plan_salvage_steps(
    transactions: Iterable[TransactionChanges],
    next_record: Mapping[Lsn, Lsn],
    first: Lsn,
    end: Lsn,
    locks: Sequence[Lsn] = (),
) -> Iterator[SalvageStep]:
    """Group committed transactions, given in commit order, into steps. The input is consumed lazily.

    ``first`` is the earliest consistent LSN and ``end`` the end of WAL. Each LSN in ``locks`` starts a new step,
    because the lock may block reads until the end of WAL.
    """
    step: SalvageStep | None = None
    created: set[TupleLocation] = set()
    count, previous_wrote_catalog, locked = 0, False, 0
    for entry in transactions:
        limit = next_record.get(entry.transaction.lsn, end)
        has_before_images = limit > first
        old_locations = [c.before for c in entry.changes if c.before is not None]
        conflicts = any(old in created or old._replace(offset=UNKNOWN_OFFSET) in created for old in old_locations)
        is_full = count + len(entry.changes) > MAX_STEP_CHANGES
        locked_before, locked = locked, bisect(locks, entry.transaction.lsn)
        needs_split = has_before_images and (
            conflicts or previous_wrote_catalog or entry.writes_catalog or locked != locked_before
        )
        if step is None or is_full or needs_split or step.has_before_images is not has_before_images:
            if step is not None:
                yield step
            step = SalvageStep(limit, has_before_images=has_before_images)
            created, count = set(), 0
        step.transactions.append(entry)
        step.limit = max(limit, first)
        created.update(c.after for c in entry.changes if c.after is not None)
        count += len(entry.changes)
        previous_wrote_catalog = entry.writes_catalog
    if step is not None:
        yield step
