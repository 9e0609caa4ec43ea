"""Statement statistics of one node and of a cluster."""

from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final

from holdfast.core.model.json_record import JsonRecord

STATEMENTS_PATH: Final = "/statements"
LIMIT_MAX: Final = 100


class StatementOrder(StrEnum):
    """Measure by which statements are ranked, the largest first."""

    TOTAL_TIME = "total-time"
    MEAN_TIME = "mean-time"
    CALLS = "calls"
    IO = "io"
    WAL = "wal"


@dataclass(frozen=True, slots=True)
class StatementStats:
    """Totals of one statement on ``nodes``, since their statistics were reset."""

    id: str
    """``dbid:userid:queryid``, which is the same on a primary and its standbys."""
    database: str
    user: str
    text: str
    """The beginning of the statement, without literals and comments."""
    nodes: tuple[str, ...]
    calls: int
    rows: int
    total_ms: float
    mean_ms: float
    io_bytes: int
    """Table and temporary data that was read from or written to the operating system."""
    wal_bytes: int
    has_own_comment: bool = False
    """True if the recorded text has the comment of Holdfast's statements. Any client can write it, so it hides none."""


@dataclass(frozen=True, slots=True)
class SlowerStatement:
    """Statement whose mean execution time on ``node`` in the last ``window_s`` exceeds its earlier mean."""

    id: str
    database: str
    user: str
    text: str
    node: str
    calls: int
    mean_ms: float
    earlier_calls: int
    earlier_mean_ms: float
    window_s: int


@dataclass(frozen=True, slots=True)
class ClusterStatements(JsonRecord):
    """Statistics of one or more nodes."""

    top: tuple[StatementStats, ...] = ()
    slower: tuple[SlowerStatement, ...] = ()
    problems: dict[str, str] = field(default_factory=dict)
    """By node, the reason why its statistics are missing."""
