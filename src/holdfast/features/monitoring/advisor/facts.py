"""The facts that `holdfast check tuning` collects, and the advice that it derives from them."""

from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final, Literal

from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.quoting import format_name, quote_identifier
from holdfast.features.monitoring.advisor.types import IndexProposal

LOCK_TIMEOUT_SQL: Final = "SET lock_timeout = '2s'"
"""First statement of advice that needs a lock behind which the application would queue."""


class Check(StrEnum):
    """Kind of advice, in the order of the report."""

    XID_WRAPAROUND = "xid_wraparound"
    MULTIXACT_WRAPAROUND = "multixact_wraparound"
    SEQUENCE_LIMIT = "sequence_limit"
    XMIN_HORIZON = "xmin_horizon"
    AUTOVACUUM_DISABLED = "autovacuum_disabled"
    VACUUM_DEBT = "vacuum_debt"
    STALE_STATISTICS = "stale_statistics"
    TABLE_BLOAT = "table_bloat"
    INDEX_BLOAT = "index_bloat"
    INVALID_INDEX = "invalid_index"
    DUPLICATE_INDEX = "duplicate_index"
    UNUSED_INDEX = "unused_index"
    MISSING_INDEX = "missing_index"
    SHARED_BUFFERS = "shared_buffers"
    HOT_ROWS = "hot_rows"
    CHECKPOINTS = "checkpoints"
    WRITE_HEADROOM = "write_headroom"
    PARTITIONING = "partitioning"
    SHARDING = "sharding"

    def describe(
        self,
        database: str | None,
        subject: str,
        evidence: str,
        hint: str,
        sql: tuple[str, ...] = (),
        commands: tuple[str, ...] = (),
        severity: Severity = Severity.WARNING,
    ) -> Finding:
        """Return a finding of this check."""
        return Finding(
            self.value, severity, evidence, hint=hint, subject=subject, database=database, sql=sql, commands=commands
        )

    def describe_failure(self, subject: str, reason: str) -> Finding:
        """Return the finding that this check could not be made."""
        return Finding(self.value, Severity.UNKNOWN, reason, subject=subject)


@dataclass(frozen=True, slots=True)
class Relation:
    """A table or an index. Its size is that found by the last VACUUM, ANALYZE or index build."""

    oid: int
    schema: str
    name: str
    root_oid: int
    """OID of the topmost partitioned table or index that it belongs to, else its own."""
    is_partitioned: bool
    size_bytes: int
    rows: float
    fillfactor: int
    width_bytes: float | None
    """Mean size of the column values of a row; None if a column has no statistics."""

    @property
    def label(self) -> str:
        return format_name(self.schema, self.name)

    @property
    def quoted(self) -> str:
        return quote_identifier(self.schema, self.name)


@dataclass(frozen=True, slots=True)
class Table(Relation):
    """A table, materialized view or TOAST table. The thresholds are those at which autovacuum starts."""

    is_system: bool
    has_statistics: bool
    is_autovacuumed: bool
    dead_rows: int
    vacuum_threshold: float
    changed_rows: int
    analyze_threshold: float
    vacuumed_s_ago: float | None
    analyzed_s_ago: float | None
    xid_age: int
    multixact_age: int
    updates: int
    writes: int
    """Rows inserted, updated or deleted since the statistics were reset. ``updates`` is a part of it."""


@dataclass(frozen=True, slots=True)
class Index(Relation):
    """An index on a user's table."""

    table_oid: int
    method: str
    is_valid: bool
    is_building: bool
    uniqueness: str
    """Empty unless the index is unique; equal for indexes that enforce it in the same way."""
    is_required: bool
    """True if a constraint, the replica identity or CLUSTER uses the index."""
    supports_foreign_key: bool
    keys: tuple[str, ...]
    """Column number, operator class, collation and order of each key column."""
    columns: tuple[int, ...]
    """Numbers of the key columns and the included ones."""
    expressions: str
    """Digest of the expressions, the predicate and the operator class parameters, which can contain constants."""


@dataclass(frozen=True, slots=True)
class SequenceUse:
    """A sequence that does not cycle."""

    schema: str
    name: str
    last: int
    origin: int
    """Value from which its use is measured: zero, unless it starts before zero or its range begins after zero."""
    limit: int
    """Its maximum, or its minimum if it descends."""
    columns: tuple[tuple[str, str, str, int], ...]
    """The schema, table, name and maximum of the narrow columns that it fills, directly or through foreign keys."""


@dataclass(frozen=True, slots=True)
class ScanCounts:
    """Scans of a database's tables (sequential ones) and indexes on one node: by OID, their number and rows read."""

    observed_s: float
    scans: dict[int, tuple[int, int]]


@dataclass(frozen=True, slots=True)
class StatementAnalysis:
    """Indexes for expensive statements, each with its query ID and calls, and the statements that have no plan."""

    proposals: tuple[tuple[IndexProposal, str, int], ...] = ()
    failures: tuple[str, ...] = ()


@dataclass(slots=True)
class DatabaseFacts:
    """One database. A part that could not be read is empty."""

    name: str
    tables: list[Table] = field(default_factory=list)
    indexes: list[Index] = field(default_factory=list)
    sequences: list[SequenceUse] = field(default_factory=list)
    scans: dict[str, ScanCounts] = field(default_factory=dict)
    """By node."""
    statements: StatementAnalysis = field(default_factory=StatementAnalysis)


@dataclass(frozen=True, slots=True)
class DatabaseAge:
    """A row of ``pg_database``."""

    name: str
    allows_connections: bool
    xid_age: int
    multixact_age: int


@dataclass(frozen=True, slots=True)
class XminHolder:
    """A reason why VACUUM must keep rows. ``name`` is a process ID, global transaction ID, slot or standby."""

    kind: Literal["session", "prepared transaction", "replication slot", "standby feedback"]
    name: str
    database: str | None
    user: str | None
    xid_age: int
    started_at: str | None
    age_s: float | None
    is_catalog_only: bool


@dataclass(frozen=True, slots=True)
class WriterSample:
    """An active writing session in one sample."""

    statement: str
    """Process ID and start time."""
    database: str
    state: Literal["running", "row lock", "wal", "other"]
    locked_tables: tuple[int, ...]
    """While it waits for a row, the tables in which its transaction has changed or locked rows."""
    awaited_table: int | None
    """The table of that row. PostgreSQL shows this only for some of the waiting sessions."""


@dataclass(frozen=True, slots=True)
class ServerFacts:
    """Settings, counters and host resources of one node."""

    is_standby: bool
    block_bytes: int
    is_autovacuum_on: bool
    naptime_s: int
    freeze_max_age: int
    multixact_freeze_max_age: int
    shared_buffers_bytes: int
    max_wal_bytes: int
    blocks_hit: int
    blocks_read: int
    wal_bytes: int
    timed_checkpoints: int
    requested_checkpoints: int
    memory_bytes: int
    cpus: float
    databases: tuple[DatabaseAge, ...]
    holders: tuple[XminHolder, ...]
    """The oldest first."""


@dataclass(slots=True)
class ClusterFacts:
    """All facts. ``servers`` has the primary and the other ``nodes`` that answered."""

    primary: str
    nodes: tuple[str, ...]
    servers: dict[str, ServerFacts] = field(default_factory=dict)
    databases: dict[str, DatabaseFacts] = field(default_factory=dict)
    samples: list[list[WriterSample]] = field(default_factory=list)
    suggestions: list[tuple[IndexProposal, str]] = field(default_factory=list)
    """Missing indexes that the agents have suggested, each with its ID in `holdfast check index list`."""
    unchecked: list[Finding] = field(default_factory=list)

    @property
    def server(self) -> ServerFacts:
        return self.servers[self.primary]
