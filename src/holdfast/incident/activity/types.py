"""Records and reports of the activity history. Times are Unix seconds, and statements have no literals."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final, Literal

from holdfast.core.model.json_record import JsonRecord

HISTORY_PATH: Final = "/activity/history"
RECENT_PATH: Final = "/activity/recent"
SESSIONS_PATH: Final = "/activity/sessions"
STOP_PATH: Final = "/activity/stop"

FINE_STEP_S: Final = 10
MINUTE_STEP_S: Final = 60
COARSE_STEP_S: Final = 1800
RETENTION_S: Final = {FINE_STEP_S: 3 * 3600, MINUTE_STEP_S: 7 * 86_400, COARSE_STEP_S: 7 * 86_400}
"""By the length of the intervals, the time for which they are kept."""
STEPS_MAX: Final = 362
"""Intervals in one request: an hour of the shortest ones, and one more at each end."""
OTHER: Final = "Other"

StopAction = Literal["cancel", "terminate"]


@dataclass(frozen=True, slots=True)
class SampledSession:
    """A backend or, if ``pid`` is 0, a prepared transaction."""

    id: str
    """``NODE:PID:DIGEST``. The digest covers the start of the backend and of its transaction."""
    pid: int
    user: str
    database: str
    application: str
    state: str
    """As in pg_stat_activity, or the type of a background process, or ``prepared transaction``."""
    wait: str
    """``TYPE:EVENT`` or ``CPU``; empty unless it is running a statement."""
    statement: str
    """The current or last statement. For a prepared transaction, the command that names it."""
    transaction_ms: int
    """Age of the transaction or, without one, of the state."""
    action: StopAction | None = None
    """The mildest way to stop it, or None if an operator may not."""
    lock: str = ""
    """The lock for which it waits."""
    waiting_ms: int = 0
    depth: int = 0
    """Level in a blocking tree. It waits for the closest preceding session of a lower level."""
    similar: int = 0
    """Further sessions that wait at this place with the same statement, and are not listed."""


@dataclass(frozen=True, slots=True)
class LockQueue:
    """The sessions behind one blocker, between the first and the last sample that showed any."""

    node: str
    first_s: int
    last_s: int
    waiting: int
    """The largest number of waiting sessions."""
    tree: tuple[SampledSession, ...]
    """The blocker and its waiters at that time, depth first. It may be truncated."""


@dataclass(frozen=True, slots=True)
class QueryTime:
    """The seconds that sessions spent in one statement, by wait event."""

    database: str
    user: str
    text: str
    waits_s: dict[str, int]

    @property
    def total_s(self) -> int:
        return sum(self.waits_s.values())


@dataclass(frozen=True, slots=True)
class ActivityInterval:
    """The sum of one node's samples, which stand for ``observed_s`` seconds. Lists have the largest item first."""

    node: str
    start_s: int
    observed_s: int
    waits_s: dict[str, int] = field(default_factory=dict)
    """The time of all active sessions, including those whose statements are not in ``queries``."""
    queries: tuple[QueryTime, ...] = ()
    queues: tuple[LockQueue, ...] = ()


@dataclass(frozen=True, slots=True)
class IntervalList(JsonRecord):
    """Intervals as they are stored, and copied between agents."""

    intervals: tuple[ActivityInterval, ...] = ()


@dataclass(frozen=True, slots=True)
class CurrentSessions(JsonRecord):
    """The present lock queues, and the oldest transactions outside them."""

    queues: tuple[LockQueue, ...] = ()
    oldest: tuple[SampledSession, ...] = ()
    problems: dict[str, str] = field(default_factory=dict)
    """By node, the reason why it is not included."""


@dataclass(frozen=True, slots=True)
class StopRequest(JsonRecord):
    """An operator's request to stop the session with this `SampledSession.id`."""

    session: str
    action: StopAction
    dry_run: bool = False


@dataclass(frozen=True, slots=True)
class LoadShare:
    """The load of a wait event or a statement: its average active sessions, and its share of all."""

    name: str
    sessions: float
    percent: float
    user: str = ""
    database: str = ""
    main_wait: str = ""


@dataclass(frozen=True, slots=True)
class SampleGap:
    """Consecutive intervals in which some or all of a node's samples are missing."""

    node: str
    since_s: int
    until_s: int
    missing_s: int


@dataclass(frozen=True, slots=True)
class ActivityReport:
    """The activity of a period, which is widened to multiples of ``step_s``, summed over the nodes."""

    since_s: int
    until_s: int
    step_s: int
    series: tuple[dict[str, float] | None, ...]
    """For each interval, the average active sessions by type of wait event; None if no node has samples."""
    waits: tuple[LoadShare, ...]
    queries: tuple[LoadShare, ...]
    queues: tuple[LockQueue, ...]
    gaps: tuple[SampleGap, ...]
    problems: dict[str, str] = field(default_factory=dict)
    """By node, the reason why its own history is unavailable or incomplete."""
