"""Results of a consistency check."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class TableMismatch:
    """Differences in one table, named ``database.schema.table``.

    ``missing`` rows exist only on the primary and ``extra`` rows only on the standby. ``different`` rows are the same
    version with other values. ``keys`` is a sample of primary keys, or of ctids if there is no primary key. The block
    and key ranges enclose all differing rows; the key range is empty without a primary key.
    """

    table: str
    missing: int
    extra: int
    different: int
    first_block: int
    last_block: int
    first_key: str
    last_key: str
    keys: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Corruption:
    """Corruption of a table or index that PostgreSQL reported, such as an invalid page."""

    node: str
    message: str


@dataclass(frozen=True, slots=True)
class ConsistencyReport:
    """Result for one standby.

    The LSNs are from the start of the check. ``inconclusive_rows`` were being modified at every read. ``skipped`` lists
    what was not compared, with reasons. ``indexes`` counts those that amcheck verified on the standby.
    """

    node: str
    primary: str
    timeline: int
    primary_lsn: str
    replayed_lsn: str
    tables: int
    rows: int
    size_bytes: int
    duration_s: float
    mismatches: tuple[TableMismatch, ...] = ()
    inconclusive_rows: int = 0
    skipped: tuple[str, ...] = ()
    indexes: int = 0
    corruptions: tuple[Corruption, ...] = ()

    @property
    def is_consistent(self) -> bool:
        return not self.mismatches and not self.corruptions

    @property
    def is_standby_intact(self) -> bool:
        """True if the standby is safe to read from. Corruption on the primary does not count."""
        return not self.mismatches and all(corruption.node != self.node for corruption in self.corruptions)
