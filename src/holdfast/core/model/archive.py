"""Progress of WAL archiving, as stored in the repository and the DCS and reported by the agents."""

from dataclasses import dataclass
from enum import StrEnum
from typing import ClassVar

from holdfast.core.model.json_record import JsonRecord
from holdfast.core.model.lsn import Lsn, WalPosition


@dataclass(frozen=True, slots=True)
class WalGap:
    """WAL that was removed from every node before it was archived. No restore can cross it."""

    start_lsn: Lsn
    end_lsn: Lsn


@dataclass(frozen=True, slots=True)
class ArchiveState(JsonRecord):
    """The archive as last seen by the primary of ``timeline``."""

    timeline: int
    archived_lsn: Lsn
    """A segment boundary. Apart from gaps, the archive has all earlier WAL of the timeline's history."""
    archived_until_ms: int | None = None
    """Unix time before which all acknowledged commits are archived, except for the agent's heartbeats."""
    gaps: tuple[WalGap, ...] = ()
    """The gaps that no backup follows yet."""
    error: str | None = None
    """The error of the most recent attempt to archive; never set in the repository."""
    final_lsn: Lsn | None = None
    """In a region that was demoted, the LSN at which the other region took over. No later segment is archived."""

    @property
    def is_finished(self) -> bool:
        """True if a demoted region has archived all its WAL."""
        return self.final_lsn is not None and self.archived_lsn >= self.final_lsn

    @property
    def position(self) -> WalPosition:
        return WalPosition(self.timeline, self.archived_lsn)


class FallbackState(StrEnum):
    """A relay's use of the other region's archive."""

    READY = "ready"
    """The relay streams, and could read the archive."""
    CATCHING_UP = "catching up"
    """The relay does not stream, and is checking or replaying the archive."""
    EXHAUSTED = "exhausted"
    """The relay does not stream, and has replayed all archived WAL."""
    UNAVAILABLE = "unavailable"


@dataclass(frozen=True, slots=True)
class ArchiveFallbackReport:
    """The state of the fallback, with the end of the other region's archive or the reason why it is unavailable."""

    state: FallbackState
    archived_lsn: Lsn | None = None
    error: str | None = None
    check_age_ms: int | None = None
    """Time since the start of the last check that reached the end of the archive or failed."""


@dataclass(frozen=True, slots=True)
class DelayedStandbyReport:
    """A node's delayed standby, with its replay position and the Unix time of its last commit, if they are known."""

    REPLAYING: ClassVar[str] = "replaying"

    delay_s: int
    state: str
    lsn: Lsn | None = None
    commit_ms: float | None = None

    @property
    def is_replaying(self) -> bool:
        return self.state == self.REPLAYING
