"""Records and reports of the activity history. Times are Unix seconds, and statements have no literals."""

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
PROXIES: Final = "(proxies)"
"""The `ActivityInterval.node` of the intervals that hold the traffic of all proxies, and nothing else."""
DIMENSIONS: Final = ("user", "application", "database")
"""The attributes of a session by which the load is divided."""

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
class TrafficCounts:
    """The transactions that have ended at the proxies."""

    buckets: tuple[float, ...] = ()
    """Their number in each bucket of `holdfast.core.model.latency.LATENCY_BOUNDS_S`."""
    failed: float = 0
    """Those among them that failed through no fault of the client."""
    missed_readings: int = 0
    """The number of times that one proxy's part of an interval was unknown."""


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
    clients_s: dict[str, dict[str, int]] = field(default_factory=dict)
    """For each of `DIMENSIONS`, the time of the active sessions by name. Small items may be omitted."""
    lag_bytes: dict[str, int] = field(default_factory=dict)
    """By standby of this node, the largest sampled amount of WAL that it had not replayed."""
    traffic: TrafficCounts | None = None


@dataclass(frozen=True, slots=True)
class IntervalList(JsonRecord):
    """Intervals as they are stored, and copied between agents."""

    intervals: tuple[ActivityInterval, ...] = ()
    proxies: ActivityInterval | None = None
    """The interval of `PROXIES`."""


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
    """The load of a wait event, a statement or a client: its average active sessions, and its share of all."""

    name: str
    sessions: float
    percent: float
    user: str = ""
    database: str = ""
    main_wait: str = ""


@dataclass(frozen=True, slots=True)
class LoadSlice:
    """The largest parts of the load in one of `DIMENSIONS`. They need not add up to the whole."""

    shares: tuple[LoadShare, ...]
    series: tuple[tuple[float, ...] | None, ...]
    """For each interval, the average active sessions in the order of ``shares``; None if no node has samples."""


@dataclass(frozen=True, slots=True)
class TrafficPoint:
    """The transactions of one interval at all proxies."""

    total_per_s: float
    failed_per_s: float
    percentiles_ms: tuple[float | None, ...]
    """The 50th, 95th and 99th percentiles of their duration; None without transactions."""
    is_partial: bool
    """True if a proxy or a part of the interval is not included."""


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
    lacks_node: tuple[bool, ...] = ()
    """For each interval, True if a node has no sample. Unlike ``gaps``, this includes the last seconds."""
    slices: dict[str, LoadSlice] = field(default_factory=dict)
    traffic: tuple[TrafficPoint | None, ...] = ()
    """For each interval; None if the traffic is unknown."""
    lag_bytes: tuple[dict[str, int], ...] = ()
    """For each interval, the largest replay lag of each standby that has a sample."""
