"""Health findings: conditions that an agent reports to the operator for as long as they last."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

UNLOGGED_TABLES = "unlogged_tables"
"""Code of the only durability finding that also means data loss in a switchover."""
WEAKENING_CODES = frozenset({"durability_setting", "durability_opt_out", "impostor_standby", UNLOGGED_TABLES})
"""Findings under which a commit may be acknowledged before it is safe."""
LOW_MEMORY_PERCENT = 5.0
"""Available memory, as a percentage of the total, below which a host counts as out of memory."""


class Severity(StrEnum):
    """Effect of a finding on the health of the cluster."""

    WARNING = "warning"
    """Shown by ``holdfast status``; the cluster remains healthy."""
    ALARM = "alarm"
    """A guarantee or the next failover is at risk; the cluster is not healthy."""


@dataclass(frozen=True, slots=True)
class HealthFinding:
    """One condition on one node, worded according to PostgreSQL's Error Message Style Guide.

    ``code`` is a stable snake_case identifier, such as ``archiver_failing``. ``message`` says what is wrong and,
    together with ``code``, identifies the finding, so figures that change belong in ``detail``. ``hint`` names the fix.
    """

    code: str
    severity: Severity
    message: str
    detail: str = ""
    hint: str = ""

    def __str__(self) -> str:
        detail = f" DETAIL: {self.detail}" if self.detail else ""
        hint = f" HINT: {self.hint}" if self.hint else ""
        return f"{self.message}.{detail}{hint}"


@dataclass(frozen=True, slots=True)
class RecoveryState:
    """Progress of a standby. ``wait_event`` is that of the startup process, as ``type/name`` (pg_stat_activity)."""

    received_lsn: int
    replayed_lsn: int
    paused: bool = False
    apply_delay_ms: int = 0
    wait_event: str = ""

    @property
    def has_conflict(self) -> bool:
        """True if replay waits for a query."""
        return self.wait_event.startswith(("IPC/RecoveryConflict", "Lock/", "BufferPin/"))


@dataclass(frozen=True, slots=True)
class ArchiverState:
    """An archiver that has files to archive. ``failed`` is true if its most recent attempt failed."""

    oldest_file: str
    ready_files: int
    archived_count: int
    failed: bool


@dataclass(frozen=True, slots=True)
class ServerSample:
    """The input of the health checks of a running server."""

    recovery: RecoveryState | None = None
    """None on a primary."""
    archiver: ArchiverState | None = None
    """None if the server does not archive, or no file is ready."""
    stopped_processes: tuple[tuple[str, int], ...] = ()
    """Type and PID of each essential process that a signal or a debugger has stopped."""
    configuration_error: str | None = None
    """An error in a configuration file that makes PostgreSQL reject every reload."""
    missing_locales: tuple[str, ...] = ()
    """The locales of databases that this host lacks."""
    changed_collations: tuple[str, ...] = ()
    """The databases that were created with another version of the collation library than this host has."""
