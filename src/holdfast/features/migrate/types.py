"""The limits, results and errors of a migration."""

import hashlib
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final

from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.json_record import JsonRecord

PREFIX: Final = "holdfast_migrate_"
"""The start of the name of each index, constraint and schema that is prepared for a transaction."""
PREPARED_NAME: Final = f"^{PREFIX}[0-9a-f]{{16}}$"


def compute_checksum(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()


def name_preparation(*definition: object) -> str:
    """Return a name that depends on ``definition``, so that a resumed command reuses only what is still right."""
    return PREFIX + compute_checksum(repr(definition))[:16]


class MigrationError(HoldfastError):
    """Failure of a migration."""


class WaitError(MigrationError):
    """A wait that exceeded ``lock_wait_s``. What has been prepared is kept for the next attempt."""


class MigrationRefusedError(MigrationError):
    """A file that cannot be run safely. The message names the line and the fix."""


class NoOnlineFormError(MigrationRefusedError):
    """A transaction whose slow work cannot be prepared with the same result. The message is only the reason."""


class BlockingError(MigrationRefusedError):
    """A transaction that would read a large table under a lock that blocks clients, and has no online form."""


class Method(StrEnum):
    """The way in which a transaction is executed."""

    AS_WRITTEN = "as written"
    PREBUILT = "index or constraint built beforehand"
    SHADOW = "shadow table"
    BATCHES = "batches"


@dataclass(frozen=True, slots=True)
class MigrationStep:
    """One transaction of a file, as the plan shows it."""

    line: int
    description: str
    method: Method
    is_contract: bool = False
    warning: str = ""
    """The reason why clients may have to wait."""


@dataclass(frozen=True, slots=True)
class MigrationLimits:
    """The limits that protect the application's clients."""

    lock_timeout_ms: int = 50
    lock_wait_s: float = 600
    """Time after which the attempts to get a lock end."""
    large_table_bytes: int = 1024**2
    """Size above which a table is changed online."""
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


@dataclass(frozen=True, slots=True)
class MigrationResult:
    """The result of a command. ``steps`` are the transactions that were still to be run when it started."""

    database: str
    state: MigrationState
    name: str = ""
    steps: tuple[MigrationStep, ...] = ()


class Milestone(StrEnum):
    """The points of a migration whose LSNs tell how much of it a restored cluster contains."""

    BEGUN = "begun"
    EXPANDED = "expanded"
    """The transactions before the contract phase have committed."""
    CONTRACTING = "contracting"
    """The first transaction after that is about to begin."""
    FINISHED = "finished"


@dataclass(frozen=True, slots=True)
class FinishedMigration(JsonRecord):
    """The DCS record of a file that has been applied."""

    database: str
    database_oid: int
    name: str
    checksum: str
    finished_at_s: float
    role: str = ""
    schemas: str = ""
    """The search path that the connection options or a schema named after the role have selected, if any."""
    milestones: dict[str, int] = field(default_factory=dict)
    """The LSN of each `Milestone`."""
