"""Settings of game days: their faults and their schedule."""

import re
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from pydantic import field_validator

from holdfast.core.config.extension import FeatureSettings
from holdfast.core.config.validation import DynamicSettings, split_list

_WEEKDAYS: Final = ("mon", "tue", "wed", "thu", "fri", "sat", "sun")
_SCHEDULE: Final = re.compile(r"(?:([a-z,]+) )?([01]?[0-9]|2[0-3]):([0-5][0-9])(?::([0-5][0-9]))?")
_DAY_MS: Final = 86_400_000
_FIRST_WEEKDAY: Final = _WEEKDAYS.index("thu")
"""The weekday of 1 January 1970."""


class GameDayFault(StrEnum):
    """The fault that a game day injects."""

    SWITCHOVER = "switchover"
    CRASH = "crash"
    """SIGKILL of all PostgreSQL processes of the primary."""


@dataclass(frozen=True, slots=True)
class WeeklySchedule:
    """A time of day in UTC on some days of the week, of which Monday is 0. Other times are Unix milliseconds."""

    weekdays: frozenset[int]
    time_of_day_ms: int

    @classmethod
    def parse(cls, text: str) -> WeeklySchedule:
        """Parse ``[DAY[,DAY...] ]HH:MM[:SS]``. Raises `ValueError`."""
        match = _SCHEDULE.fullmatch(text.lower())
        names = match[1].split(",") if match and match[1] else _WEEKDAYS
        if match is None or not set(names) <= set(_WEEKDAYS):
            raise ValueError("should be a time in UTC, optionally after weekdays, such as 'Tue,Thu 10:00'")
        seconds = 3600 * int(match[2]) + 60 * int(match[3]) + int(match[4] or 0)
        return cls(frozenset(map(_WEEKDAYS.index, names)), 1000 * seconds)

    def find_previous_ms(self, now_ms: int) -> int:
        """Return the latest scheduled time that is not after ``now_ms``."""
        return max(at_ms for at_ms in self._list_near(now_ms) if at_ms <= now_ms)

    def find_next_ms(self, now_ms: int) -> int:
        return min(at_ms for at_ms in self._list_near(now_ms) if at_ms > now_ms)

    def _list_near(self, now_ms: int) -> list[int]:
        days = range(now_ms // _DAY_MS - 7, now_ms // _DAY_MS + 8)
        return [day * _DAY_MS + self.time_of_day_ms for day in days if (day + _FIRST_WEEKDAY) % 7 in self.weekdays]


class GameDayPolicy(DynamicSettings):
    """Fields of the policy: game days."""

    game_day_faults: tuple[GameDayFault, ...] = ()
    """Faults that a game day may inject: a list of `switchover` and `crash`. Empty disables game days."""
    game_day_schedule: str | None = None
    """Time in UTC at which game days start, such as `Tue,Thu 10:00`, or `10:00` for every day."""

    _split_faults = field_validator("game_day_faults", mode="before")(split_list)

    @property
    def active_game_day_schedule(self) -> str | None:
        return self.game_day_schedule if self.game_day_faults else None

    @field_validator("game_day_schedule")
    @classmethod
    def _validate_schedule(cls, text: str | None) -> str | None:
        if text is not None:
            WeeklySchedule.parse(text)
        return text


SETTINGS: Final = FeatureSettings(policy=GameDayPolicy)
