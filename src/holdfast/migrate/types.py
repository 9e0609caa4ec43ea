"""The plan of a migration, and its errors."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, Final

from holdfast.model.errors import HoldfastError
from holdfast.model.json_record import JsonRecord

SCHEMA: Final = "holdfast_migrate"
"""The schema of a migration's progress and temporary objects. It is dropped, with its contents, at the end."""


class MigrationError(HoldfastError):
    """Failure of a step of a migration."""


class StatementError(MigrationError):
    """An error of the server that no retry resolves."""


class LockWaitError(MigrationError):
    """A lock that was not granted within ``lock_wait_s``. The message names the holder and the remedy."""


class PrimaryChangedError(MigrationError):
    """A failover or restart, after which the stored progress must be read again, because commits may be lost."""


class MigrationRefusedError(MigrationError):
    """A statement that cannot be run safely. The message names the object and the fix."""


class Method(StrEnum):
    """The way in which an operation is executed."""

    TRANSACTION = "transaction"
    """The statements run unchanged in one transaction."""
    STANDALONE = "standalone"
    """The statement runs unchanged, and PostgreSQL does not allow it in a transaction."""
    INDEX = "concurrent index"
    VALIDATE = "separate validation"
    NOT_NULL = "validated check"
    BATCHES = "batches"
    REWRITE = "shadow table"


@dataclass(frozen=True, slots=True)
class Operation(JsonRecord):
    """One step of a migration."""

    key: str
    """An identifier that is unique in the migration, and the prefix of the operation's progress keys."""
    method: Method
    statements: tuple[str, ...]
    """SQL without semicolons. `Method.TRANSACTION` has any number, and `Method.INDEX` also the drops of former keys."""
    line: int = 0
    table: str = ""
    """The large table, quoted and qualified, under the name that it has when the operation starts."""
    settings: tuple[str, ...] = ()
    """The file's SET commands that are in effect."""
    irreversible: str = ""
    """The reason why the operation cannot be undone; empty if it can."""
    is_deferred: bool = False
    """True if the operation waits for ``contract``."""
    notes: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class MigrationPlan(JsonRecord):
    """The operations of a file in the order of their execution. It is stored, because it depends on the catalog."""

    name: str
    checksum: str
    operations: tuple[Operation, ...]
    notes: tuple[str, ...] = ()

    @property
    def needs_contract(self) -> bool:
        return any(operation.is_deferred or operation.method is Method.REWRITE for operation in self.operations)


@dataclass(frozen=True, slots=True)
class MigrationLimits:
    """The limits that protect the application's clients."""

    lock_timeout_ms: int = 50
    lock_wait_s: float = 600
    """Time after which the attempts to get a lock end."""
    large_table_bytes: int = 1024**2
    """Size from which a table is changed online. A smaller one is scanned or rewritten within the lock timeout."""
    max_lag_bytes: int = 16 * 1024**2
    max_p99_ms: float = 100


class MigrationState(StrEnum):
    """The state in which a command leaves a migration."""

    PLANNED = "planned"
    AWAITING_CONTRACT = "awaiting_contract"
    FINISHED = "finished"
    ALREADY_APPLIED = "already_applied"
    NOTHING_TO_DO = "nothing_to_do"
    ABORTED = "aborted"
    ABANDONED = "abandoned"


@dataclass(frozen=True, slots=True)
class MigrationResult:
    """The result of a command. ``done`` has the keys of the completed operations."""

    database: str
    state: MigrationState
    plan: MigrationPlan | None = None
    done: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class FinishedMigration(JsonRecord):
    """The DCS record of a file that has been applied."""

    database: str
    database_oid: int
    name: str
    checksum: str
    finished_at_s: float
    undo: dict[str, Any] = field(default_factory=dict)
    """The values of the progress table that ``abort`` needs; empty after ``contract`` or a later migration."""
