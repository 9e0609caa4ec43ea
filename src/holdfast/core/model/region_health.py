"""An agent's measurement of the replication between two regions (docs/admin/regions.md)."""

from collections.abc import Iterable
from dataclasses import dataclass
from enum import StrEnum

from holdfast.core.model.formatting import format_bytes, format_duration, format_utc


class RegionRole(StrEnum):
    """Role of a region in its pair."""

    PRIMARY = "primary"
    STANDBY = "standby"
    FENCED = "fenced"


@dataclass(frozen=True, slots=True)
class RegionHealth:
    """The role of a node's region and the lag of the standby region. None means unknown, never zero."""

    role: RegionRole
    peer: str
    term: int
    peer_reachable: bool
    """True if an agent of the other region responds."""
    streaming: bool | None = None
    """True if the relay streams from the primary."""
    lag_bytes: int | None = None
    """WAL that the primary has flushed and the standby region has not."""
    lag_ms: int | None = None
    """While the relay streams, the time from a flush on the primary until it has the relay's confirmation."""
    rpo_ms: int | None = None
    """The period whose commits would be lost with the primary region now. It is ``lag_ms`` while that is known."""
    last_commit_ms: int | None = None
    """Unix time of the last commit that the standby region has replayed, on the primary's clock."""

    def __str__(self) -> str:
        other = "standby" if self.role is RegionRole.PRIMARY else "primary"
        text = f"{self.role}; the {other} region is {self.peer}{'' if self.peer_reachable else ' (unreachable)'}"
        if self.role is RegionRole.FENCED:
            return text
        state = "not streaming, " if self.streaming is False else ""
        return f"{text}; {state}{self.describe_lag()}; {self.describe_rpo()}"

    def describe_lag(self) -> str:
        """Return text such as ``lag 1.5 KiB, 82 ms``."""
        parts = [] if self.lag_bytes is None else [format_bytes(self.lag_bytes)]
        parts += [] if self.lag_ms is None else [format_duration(self.lag_ms)]
        return f"lag {', '.join(parts) or 'unknown'}"

    def describe_rpo(self, prefix: str = "RPO ") -> str:
        """Return text such as ``RPO 12.40 s, last replicated commit at 2026-03-01 12:00:00.000+00:00``."""
        text = f"{prefix}{'unknown' if self.rpo_ms is None else format_duration(self.rpo_ms)}"
        if self.last_commit_ms is None or self.lag_ms is not None:
            return text
        return f"{text}, last replicated commit at {format_utc(self.last_commit_ms)}"


def select_region_health(measurements: Iterable[RegionHealth | None]) -> RegionHealth | None:
    """Return the measurement that stands for a region: in the newest term, that of the node with the lowest RPO."""
    return min(
        filter(None, measurements),
        key=lambda m: (-m.term, not m.streaming, m.rpo_ms is None, m.rpo_ms, m.lag_bytes is None, not m.peer_reachable),
        default=None,
    )
