"""The kinds of anomaly, by the names of Adya and of Elle, and those that each isolation model permits."""

from enum import StrEnum
from typing import Final, NamedTuple


class AnomalyKind(StrEnum):
    """A way in which a history differs from every serial execution."""

    G0 = "G0"
    """A cycle in which no read takes part."""
    G1A = "G1a"
    """A read of an element whose transaction was reported as failed."""
    G1B = "G1b"
    """A read between two appends of another transaction."""
    G1C = "G1c"
    """A cycle with a read, but without an anti-dependency."""
    G_SINGLE = "G-single"
    """A cycle with one anti-dependency, such as read skew or a stale read."""
    G_NONADJACENT = "G-nonadjacent"
    """A cycle with several anti-dependencies, none of which follows another, such as a long fork."""
    G2 = "G2"
    """A cycle with consecutive anti-dependencies, such as write skew."""
    LOST_UPDATE = "lost update"
    LOST_APPEND = "lost append"
    DUPLICATE = "duplicate"
    UNKNOWN_ELEMENT = "unknown element"
    INCOMPATIBLE_ORDER = "incompatible order"
    INTERNAL = "internal inconsistency"


class Anomaly(NamedTuple):
    """One anomaly, with the observations that prove it."""

    kind: AnomalyKind
    explanation: str

    def __str__(self) -> str:
        return f"{self.kind}: {self.explanation}"


PERMITTED_IF_SERIALIZABLE: Final[frozenset[AnomalyKind]] = frozenset()
PERMITTED_WITH_SNAPSHOTS: Final = frozenset({AnomalyKind.G2})
PERMITTED_WITH_LONG_FORKS: Final = PERMITTED_WITH_SNAPSHOTS | {AnomalyKind.G_NONADJACENT}
