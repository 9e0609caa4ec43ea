"""Evidence that agents collect, and the diagnosis that is derived from it."""

from dataclasses import dataclass, field
from typing import Final

from holdfast.core.model.findings import RecoveryState
from holdfast.core.model.json_record import JsonRecord
from holdfast.core.model.server_rules import MemoryState, SessionSample

EVIDENCE_PATH: Final = "/evidence"


@dataclass(frozen=True, slots=True)
class VolumeState:
    """The file system of the ``data`` or ``wal`` directory."""

    name: str
    free_bytes: int
    total_bytes: int
    free_inodes: int | None = None
    """None if the file system has no fixed number of inodes."""
    full_in_s: float | None = None
    """Forecast time until no bytes or no inodes are left; None unless they decrease steadily."""
    reserves: float = 0.0
    """Free bytes or inodes, whichever is scarcer, as a multiple of the reserve."""
    lacks_inodes: bool = False
    """True if inodes are scarcer than bytes."""


@dataclass(frozen=True, slots=True)
class SlotUsage:
    """A replication slot that retains WAL."""

    name: str
    is_active: bool
    retained_bytes: int


@dataclass(frozen=True, slots=True)
class SpaceUsage:
    """The users of a server's space, other than its tables."""

    wal_bytes: int = 0
    past_wal_bytes: int = 0
    """The part of ``wal_bytes`` that lies before the current position. The rest is recycled segments."""
    keep_bytes: int = 0
    """``wal_keep_size``."""
    unarchived_bytes: int = 0
    temp_bytes: int = 0
    slots: tuple[SlotUsage, ...] = ()


@dataclass(frozen=True, slots=True)
class StandbyProgress:
    """A standby as its primary sees it in pg_stat_replication."""

    node: str
    is_synchronous: bool
    flush_lag_ms: int
    replay_lag_ms: int
    unreceived_bytes: int
    unreplayed_bytes: int


@dataclass(frozen=True, slots=True)
class DatabaseUsage:
    """The work of one database in the last ``period_s``, which is about a minute, from pg_stat_database."""

    database: str
    period_s: float
    written_rows: int
    """Includes rows that were rolled back and, in an agent's first minute, all earlier rows."""
    temp_bytes: int
    spilling_statement: str = ""
    """The statement that wrote most temporary data, without values; empty if it is unknown or there is little."""


@dataclass(frozen=True, slots=True)
class PreparedTransaction:
    """A row of pg_prepared_xacts."""

    xid: str
    gid: str
    database: str
    owner: str
    age_s: float


@dataclass(frozen=True, slots=True)
class ServerEvidence:
    """Samples of a running server, taken within about a second."""

    cpus: float = 1.0
    sessions: tuple[SessionSample, ...] = ()
    """The last sample."""
    waits: dict[str, dict[str, float]] = field(default_factory=dict)
    """The mean number of sessions by `SessionSample.wait` and label."""
    connections: dict[str, int] = field(default_factory=dict)
    """Client connections by user, application and address."""
    max_connections: int = 0
    """The limit without the reserved connections."""
    is_checkpointing: bool = False
    standbys: tuple[StandbyProgress, ...] = ()
    recovery: RecoveryState | None = None
    space: SpaceUsage = SpaceUsage()
    usage: tuple[DatabaseUsage, ...] = ()
    prepared: tuple[PreparedTransaction, ...] = ()
    """The oldest ones; empty on a standby."""


@dataclass(frozen=True, slots=True)
class NodeEvidence(JsonRecord):
    """The response of ``GET /evidence``."""

    volumes: tuple[VolumeState, ...] = ()
    memory: MemoryState | None = None
    server: ServerEvidence | None = None
    server_error: str = ""
    """The reason why ``server`` is None."""
    wal_bytes_per_s: tuple[float, float] | None = None
    """On a primary, the rate in the last minute and in the quarter of an hour before it."""
    actions: tuple[str, ...] = ()
    """The rules of the automatic actions that are in effect."""
