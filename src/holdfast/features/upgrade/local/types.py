"""Data types of one node's part in an in-place upgrade (pure)."""

from dataclasses import dataclass, field
from enum import StrEnum

from holdfast.core.model.json_record import JsonRecord
from holdfast.core.model.lsn import Lsn, WalPosition
from holdfast.features.upgrade.types import Refusal


class Stage(StrEnum):
    """The state of a node's directories. Up to `READY`, the old version can be used again."""

    NONE = "none"
    PREPARED = "prepared"
    """The primary has an empty cluster of the new version."""
    CONVERTING = "converting"
    READY = "ready"
    """The new version's files are complete and synced."""
    RETIRING = "retiring"
    """The old version's files are being moved out of the server's directories."""
    INSTALLING = "installing"
    ACTIVE = "active"
    """Only the removal of the old version's files remains."""

    @property
    def is_reversible(self) -> bool:
        return self in (Stage.NONE, Stage.PREPARED, Stage.CONVERTING, Stage.READY)


@dataclass(frozen=True, slots=True)
class UpgradeCheck(JsonRecord):
    """The findings on one node."""

    refusals: tuple[Refusal, ...]
    notices: tuple[str, ...]
    downtime_s: float | None
    """The estimated time for converting the primary and then the standbys. Only a primary without refusals has one."""
    size_bytes: int


@dataclass(frozen=True, slots=True)
class Converted(JsonRecord):
    """The result of pg_upgrade on the primary, and the shutdown checkpoint from which it began."""

    system_identifier: str
    major: int
    timeline: int
    end_lsn: Lsn
    old_system_identifier: str
    old_major: int
    old_timeline: int
    old_checkpoint: Lsn


@dataclass(frozen=True, slots=True)
class FinalWal:
    """The end of the old version's WAL after a segment switch, and the repositories that need it, by number."""

    end: WalPosition
    history: str
    stopped_ms: int
    """A Unix time after the last commit."""
    repositories: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class PackageManifest(JsonRecord):
    """The description of a package. Paths are relative to a data directory."""

    converted: Converted
    final_wal: FinalWal
    directories: tuple[str, ...]
    links: dict[str, str]
    """For the first file of each permanent relation that pg_upgrade has linked: its path in the old version."""


@dataclass(frozen=True, slots=True)
class StageRecord(JsonRecord):
    """The durable record of a node's stage."""

    stage: Stage = Stage.NONE
    old_major: int = 0
    new_major: int = 0
    superuser: str = ""
    """The role that initdb has created."""
    settings: dict[str, str] = field(default_factory=dict)
    """The values that `NodeUpgrade.convert` needs, but cannot read from the stopped server."""
    wal_dir: str | None = None
    """None if ``pg_wal`` is a plain directory."""
    tablespaces: dict[str, str] = field(default_factory=dict)
    """Locations by OID. None of them had files of the new version when it was recorded."""
    converted: Converted | None = None
    final_wal: FinalWal | None = None
    """None once this node has nothing more to archive."""
    control_digest: str = ""
    """The SHA-256 of the old control file at `Stage.READY`. Every start of the old version changes that file."""
