"""The report on the objectives, and the history of game days. Times are Unix milliseconds."""

from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Final

from holdfast.core.model.json_record import JsonRecord
from holdfast.features.slo.settings import GameDayFault

GAME_DAYS_DCS_KEY: Final = "game-days"
GAME_DAY_PATH: Final = "/game-day"
MAX_GAME_DAYS: Final = 200
MAX_REASON_LENGTH: Final = 1000
"""Limit for a refusal, which keeps the history far below the maximum size of a value in etcd."""
SUSPENSION_REASON: Final = (
    "the schedule is suspended because a game day failed: pass one with `holdfast cluster game-day run`, or change "
    "game_day_schedule"
)


class GameDayTrigger(StrEnum):
    """The origin of a game day."""

    SCHEDULE = "schedule"
    OPERATOR = "operator"


class GameDayResult(StrEnum):
    """The state of a game day. No fault was injected if it was refused or missed."""

    RUNNING = "running"
    PASSED = "passed"
    FAILED = "failed"
    REFUSED = "refused"
    MISSED = "missed"


@dataclass(frozen=True, slots=True)
class GameDay:
    """One game day. ``epoch`` is the one before the fault, and ``incident`` the number of the resulting incident."""

    started_at_ms: int
    fault: GameDayFault
    trigger: GameDayTrigger
    epoch: int
    old_primary: str
    result: GameDayResult = GameDayResult.RUNNING
    reason: str = ""
    new_primary: str | None = None
    incident: int | None = None
    rto_ms: int | None = None
    rpo_ms: int | None = None
    """The incident's loss window; None if it is unknown."""
    max_rpo_ms: int | None = None
    """If it is unknown only whether some unreplicated commits were acknowledged: the RPO if they all were."""


@dataclass(frozen=True, slots=True)
class GameDayHistory(JsonRecord):
    """The value in the DCS, which changes only by compare-and-swap. ``days`` are in order, oldest first."""

    days: tuple[GameDay, ...] = ()
    schedule: str | None = None
    """The schedule that the primary's agent saw last."""
    scheduled_until_ms: int = 0
    """Scheduled times up to this one have been handled, or precede ``schedule``."""
    is_suspended: bool = False
    """True if a game day has failed, and since then none has passed and ``schedule`` has not changed."""

    @property
    def running(self) -> GameDay | None:
        return next((day for day in self.days if day.result is GameDayResult.RUNNING), None)

    def with_day(self, day: GameDay) -> GameDayHistory:
        """Return a copy in which ``day`` replaces its earlier state, or is appended. A running one is never dropped."""
        days = {(d.started_at_ms, d.trigger): d for d in (*self.days, day)}
        if len(days) > MAX_GAME_DAYS:
            del days[next(key for key, d in days.items() if d.result is not GameDayResult.RUNNING)]
        is_suspended = day.result is GameDayResult.FAILED or (
            self.is_suspended and day.result is not GameDayResult.PASSED
        )
        return replace(self, days=tuple(days.values()), is_suspended=is_suspended)


@dataclass(frozen=True, slots=True)
class ObjectiveStatus:
    """The state of one objective. A value is None if there was no request in its period."""

    name: str
    description: str
    target_percent: float
    measured_percent: float | None
    bad_requests: int
    budget_remaining_percent: float | None
    """Negative if the objective is missed."""
    burn_rate_1h: float | None
    """Share of bad requests relative to the share that the objective allows, in this and the previous clock hour."""
    burn_rate_6h: float | None

    @property
    def is_spent(self) -> bool:
        return self.budget_remaining_percent is not None and self.budget_remaining_percent <= 0


@dataclass(frozen=True, slots=True)
class SloReport:
    """The objectives over the rolling window."""

    window_days: int
    covered_percent: float
    """Share of the window in which at least one proxy was counting."""
    covered_s: int
    """The same as a duration."""
    gap_s: int
    """Time in the window, after the first record, in which no proxy is known to have been counting."""
    requests: int
    updated_at_ms: int | None
    objectives: tuple[ObjectiveStatus, ...]
