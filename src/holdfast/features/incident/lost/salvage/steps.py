"""Grouping of lost transactions into replay steps.

Before images are read before a step is replayed, and after images afterwards. A transaction that modifies a row written
earlier in the step therefore starts a new step.
"""

from bisect import bisect
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from holdfast.core.model.lost_transactions import LostTransaction
from holdfast.core.model.lsn import Lsn
from holdfast.postgres.wal.heap_records import is_catalog

MAX_STEP_CHANGES = 5000
"""Number of changes after which the next transaction starts a new step, to keep the temporary file small."""


@dataclass(frozen=True, slots=True)
class TransactionChanges:
    """Summary of the net row changes of one transaction. Transactions are numbered in commit order."""

    transaction: LostTransaction
    number: int
    count: int
    before_count: int
    """Number of updates and deletes."""
    relations: tuple[str, ...]
    depends_on: int
    """The last earlier transaction that may have written a row that this one modifies, or -1."""

    @property
    def writes_catalog(self) -> bool:
        return any(map(is_catalog, self.relations))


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

    @property
    def first_number(self) -> int:
        return self.transactions[0].number

    @property
    def last_number(self) -> int:
        return self.transactions[-1].number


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
    count = 0
    previous_wrote_catalog = False
    locked = 0
    for entry in transactions:
        limit = next_record.get(entry.transaction.lsn, end)
        has_before_images = limit > first
        conflicts = step is not None and entry.depends_on >= step.first_number
        is_full = count + entry.count > MAX_STEP_CHANGES
        locked_before = locked
        locked = bisect(locks, entry.transaction.lsn)
        needs_split = has_before_images and (
            conflicts or previous_wrote_catalog or entry.writes_catalog or locked != locked_before
        )
        if step is None or is_full or needs_split or step.has_before_images is not has_before_images:
            if step is not None:
                yield step
            step = SalvageStep(limit, has_before_images=has_before_images)
            count = 0
        step.transactions.append(entry)
        step.limit = max(limit, first)
        count += entry.count
        previous_wrote_catalog = entry.writes_catalog
    if step is not None:
        yield step
