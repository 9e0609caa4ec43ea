"""Requests and results of a rescue. Times are in Unix milliseconds."""

from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Final

from holdfast.core.model.json_record import JsonRecord
from holdfast.core.model.lsn import Lsn

RESCUE_JOB: Final = "rescue"
PREPARE_PATH: Final = "/rescue/prepare"
LOAD_PATH: Final = "/rescue/load"
_FIRST_ASSIGNED_OID = 10000
"""Lower OIDs are the same in every version (manual, "OID Assignment")."""
FIRST_USER_OID: Final = 16384
END_OF_DATA: Final = b"\\.\n"
"""The last line of a complete transfer. No row in COPY's text format looks like it."""


class EventKind(StrEnum):
    """The change before which a table is read."""

    DROP = "DROP"
    TRUNCATE = "TRUNCATE"
    REWRITE = "rewrite"
    """VACUUM FULL, CLUSTER or ALTER TABLE, which is selected only by its transaction ID."""
    TIME = "time"
    """The first commit after the requested time."""


@dataclass(frozen=True, slots=True)
class RescueRequest(JsonRecord):
    """The arguments of ``holdfast restore rescue``. ``table`` is written as in SQL."""

    dbname: str
    table: str
    xid: int | None = None
    time_ms: float | None = None
    into_schema: str | None = None
    dry_run: bool = False


@dataclass(frozen=True, slots=True)
class RescueSubject(JsonRecord):
    """A request as the primary has resolved it. The WAL up to ``end_lsn`` is archived."""

    database_oid: int
    encoding: str
    schema: str
    name: str
    end_lsn: Lsn


@dataclass(frozen=True, slots=True)
class TableEvent:
    """A committed change. ``lsn`` is the start of the commit record, and ``partitions`` names the affected ones."""

    kind: EventKind
    xid: int
    lsn: Lsn
    committed_ms: float
    partitions: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class SourceColumn:
    """A stored column before the event. The base type is the type without its domains."""

    name: str
    type_oid: int
    type_modifier: int
    type_name: str
    base_oid: int
    base_modifier: int
    collation_oid: int
    enum_labels: list[str]


@dataclass(frozen=True, slots=True)
class SourceTable:
    """The definition of a table before the event."""

    owner_oid: int
    has_row_security: bool
    has_inheritance_children: bool
    columns: tuple[SourceColumn, ...]

    def across_upgrade(self) -> SourceTable:
        """Return the definition without the collations whose OIDs pg_upgrade changes. Types and roles keep theirs."""
        columns = (c if c.collation_oid < _FIRST_ASSIGNED_OID else replace(c, collation_oid=0) for c in self.columns)
        return replace(self, columns=tuple(columns))


@dataclass(frozen=True, slots=True)
class LoadRequest(JsonRecord):
    """The beginning of a transfer to the primary. Unless ``check_only``, the rows and `END_OF_DATA` follow."""

    dbname: str
    subject: RescueSubject
    kind: EventKind
    table: SourceTable
    into_schema: str
    check_only: bool


@dataclass(frozen=True, slots=True)
class RescuedTable(JsonRecord):
    """The copy in the live database. ``rows`` is None if it was not created."""

    schema: str
    name: str
    owner: str
    rows: int | None
    restore_sql: tuple[str, ...]
    notes: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Cascade:
    """A table whose rows were, or may have been, removed or changed together with the rescued ones."""

    table: str
    cause: str
    command: str | None = None
    """The shell command that copies the table, unless an earlier one has done so or none can."""
    find_sql: str | None = None
    """Collects the affected rows of that copy in a temporary table. It must run before any row is put back."""
    repair_sql: str | None = None
    """Undoes SET NULL or SET DEFAULT, once the referenced rows are back."""
    note: str | None = None


@dataclass(frozen=True, slots=True)
class RescueResult(JsonRecord):
    """The result of a rescue. ``backup`` is the label of the restored backup, or None for the delayed standby."""

    table: str
    event: TableEvent
    other_events: tuple[TableEvent, ...]
    """Further changes of the table in the WAL that was searched."""
    node: str
    backup: str | None
    copy: RescuedTable
    cascades: tuple[Cascade, ...] = ()
    dropped_objects: tuple[str, ...] = ()
    """The foreign keys, views and other objects that depended directly on a dropped table."""
