"""Table definitions and row changes of lost transactions."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from holdfast.core.model.quoting import format_name

CHANGES_FILE = "changes.jsonl"
"""File in the evidence directory from which recovery scripts are generated."""

RowValues = Mapping[str, str | None]
"""Values by column, as the type's output function prints them; None is NULL."""


@dataclass(frozen=True, slots=True)
class TableDefinition:
    """User table. For a partition, this is the partition root, and ``partition`` names the leaf.

    ``columns`` holds names and types, and ``triggers`` the names of the enabled triggers.
    """

    database: str
    schema: str
    name: str
    columns: tuple[tuple[str, str], ...]
    triggers: tuple[str, ...] = ()
    partition: str | None = None
    xmin: int = 0
    """The transaction that last created, altered or truncated it."""

    @property
    def full_name(self) -> str:
        return format_name(self.database, self.schema, self.name)


@dataclass(frozen=True, slots=True)
class RowChange:
    """Insert (no ``before``), delete (no ``after``) or update of a row.

    ``missing_image`` is "before" or "after" if that image should exist but could not be read.
    """

    table: TableDefinition
    before: RowValues | None
    after: RowValues | None
    missing_image: str | None = None
    before_xmin: int | None = None

    @property
    def kind(self) -> str:
        if self.before is None and self.missing_image != "before":
            return "insert"
        return "delete" if self.after is None and self.missing_image != "after" else "update"


@dataclass(slots=True)
class SalvagedTransaction:
    """Facts about a lost transaction that are collected while its rows are read."""

    database: str | None = None
    is_complete: bool = True
    catalogs: tuple[str, ...] = ()
    """The system catalogs that it changed, through DDL or large objects."""
    table_xmins: list[int] = field(default_factory=list)
    """`TableDefinition.xmin` of its tables."""
    follows_unread_insert: bool = False
    """True if one of its updates appears as an insert, because the row's earlier versions could not be read."""
