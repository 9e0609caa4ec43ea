"""Table statistics and index proposals."""

from dataclasses import dataclass

from pydantic import JsonValue, TypeAdapter, ValidationError

from holdfast.core.model.errors import StoredStateError
from holdfast.core.model.quoting import format_name, quote_identifier


@dataclass(frozen=True, slots=True)
class SlowExecution:
    """A statement that a sample has found on a CPU or reading a table. ``query`` has literals."""

    database: str
    user: str
    query: str
    query_start: str
    normalized: str


@dataclass(frozen=True, slots=True)
class ColumnStats:
    """Column with its statistics from pg_stats."""

    name: str
    type: str
    is_sortable: bool
    """True if the type has a default B-tree operator class."""
    distinct_values: float | None = None
    """None if the table has not been analyzed."""
    null_fraction: float = 0.0
    width_bytes: int = 0


@dataclass(frozen=True, slots=True)
class TableIndex:
    """Existing index."""

    name: str
    columns: tuple[str, ...]
    """Key columns in order. An expression has an empty name."""
    is_valid: bool = True
    is_full_btree: bool = True
    """True for a B-tree index that is not partial."""


@dataclass(frozen=True, slots=True)
class TableStats:
    """Size, column statistics and indexes of a table."""

    schema: str
    name: str
    rows: float
    size_bytes: int
    supports_concurrent_index: bool
    """False for partitions and temporary tables."""
    columns: tuple[ColumnStats, ...] = ()
    indexes: tuple[TableIndex, ...] = ()


@dataclass(frozen=True, slots=True)
class IndexProposal:
    """Proposed index. Costs are for the entire statement, in planner units."""

    database: str
    schema: str
    table: str
    columns: tuple[str, ...]
    cost_before: float
    cost_after: float
    size_bytes: int
    """Estimated size of the index."""
    is_verified: bool = False
    """True if ``cost_after`` comes from the planner (with hypopg) rather than from Holdfast's estimate."""

    @property
    def cost_ratio(self) -> float:
        return self.cost_before / max(self.cost_after, 0.01)

    @property
    def display_name(self) -> str:
        """Table and columns, as in ``public.orders (customer, state)``."""
        return f"{format_name(self.schema, self.table)} ({', '.join(map(format_name, self.columns))})"

    def build_statement(self, *, concurrently: bool = True) -> str:
        """Return CREATE INDEX, without a semicolon. PostgreSQL chooses the index's name."""
        command = "CREATE INDEX CONCURRENTLY" if concurrently else "CREATE INDEX"
        columns = ", ".join(map(quote_identifier, self.columns))
        return f"{command} ON {quote_identifier(self.schema, self.table)} ({columns})"

    def to_detail(self) -> JsonValue:
        detail: JsonValue = _ADAPTER.dump_python(self, mode="json")
        return detail

    @classmethod
    def from_detail(cls, detail: JsonValue) -> IndexProposal:
        """Parse an event detail. Raises `StoredStateError`."""
        try:
            return _ADAPTER.validate_python(detail)
        except ValidationError as error:
            raise StoredStateError(f"invalid index proposal: {error.errors()[0]['msg']}") from error


_ADAPTER = TypeAdapter(IndexProposal)
