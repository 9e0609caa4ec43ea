"""Table definitions and row changes of lost transactions."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from holdfast.core.model.quoting import format_name

RowValues = Mapping[str, str | None]
"""Values by column, as the type's output function prints them; None is NULL."""


@dataclass(frozen=True, slots=True)
class TableColumn:
    """Column of a table. ``is_comparable`` means that its type has an equality operator."""

    name: str
    type: str
    is_generated: bool = False
    is_always_identity: bool = False
    is_comparable: bool = True
    has_exact_equality: bool = True
    """True if equal values are known to be identical. Boxes of the same area are equal, and so are 1.0 and 1.00."""


@dataclass(frozen=True, slots=True)
class TableDefinition:
    """User table. For a partition, this is the partition root, and ``partition`` names the leaf.

    ``key`` holds the columns of the primary key or the replica identity, and is empty if there is neither.
    """

    database: str
    schema: str
    name: str
    columns: tuple[TableColumn, ...]
    key: tuple[str, ...] = ()
    partition: str | None = None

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

    @property
    def kind(self) -> str:
        if self.before is None and self.missing_image != "before":
            return "insert"
        return "delete" if self.after is None and self.missing_image != "after" else "update"
