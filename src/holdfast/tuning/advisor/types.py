"""An index that would spare a statement the reading of a whole table, and what is known of the table."""

from __future__ import annotations

from dataclasses import dataclass

from pydantic import JsonValue, TypeAdapter, ValidationError

from holdfast.model.errors import StoredStateError
from holdfast.model.quoting import format_name


@dataclass(frozen=True, slots=True)
class ColumnStats:
    """A column, as the server's statistics have it (PostgreSQL manual, "pg_stats")."""

    name: str
    type: str
    is_sortable: bool
    """Whether a B-tree can have it."""
    distinct_values: float | None = None
    """Different values; None: the table was never analysed."""
    null_fraction: float = 0.0
    width_bytes: int = 0


@dataclass(frozen=True, slots=True)
class TableIndex:
    """An index that is there."""

    name: str
    columns: tuple[str, ...]
    """Its key in order; an expression is an empty name."""
    is_valid: bool = True
    is_full_btree: bool = True
    """A B-tree of all rows."""


@dataclass(frozen=True, slots=True)
class TableStats:
    """A table that a statement reads as a whole."""

    schema: str
    name: str
    rows: float
    size_bytes: int
    supports_concurrent_index: bool
    """Whether an index can be built in it without keeping anybody out: no partition, no temporary table."""
    columns: tuple[ColumnStats, ...] = ()
    indexes: tuple[TableIndex, ...] = ()


@dataclass(frozen=True, slots=True)
class IndexProposal:
    """An index for a statement. Costs are the planner's own, without a unit, and of the whole statement."""

    database: str
    schema: str
    table: str
    columns: tuple[str, ...]
    cost_before: float
    cost_after: float
    size_bytes: int
    """What it will take, about."""
    is_verified: bool = False
    """The planner would use it, and ``cost_after`` is what it says itself (extension hypopg); else an estimate."""

    @property
    def cost_ratio(self) -> float:
        """How many times cheaper the statement becomes."""
        return self.cost_before / max(self.cost_after, 0.01)

    @property
    def display_name(self) -> str:
        """For people: ``public.orders (customer, state)``."""
        return f"{format_name(self.schema, self.table)} ({', '.join(map(format_name, self.columns))})"

    def to_detail(self) -> JsonValue:
        """The form in the journal."""
        detail: JsonValue = _ADAPTER.dump_python(self, mode="json")
        return detail

    @classmethod
    def from_detail(cls, detail: JsonValue) -> IndexProposal:
        """Read the form in the journal; raises RegisterError."""
        try:
            return _ADAPTER.validate_python(detail)
        except ValidationError as error:
            raise StoredStateError(f"the proposal of an index cannot be read: {error.errors()[0]['msg']}") from error


_ADAPTER = TypeAdapter(IndexProposal)
