"""The delay of writes while no promotable standby keeps up with the primary."""

import math
from collections import deque
from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from holdfast.core.model.first_response import WriteRestriction
from holdfast.ha.health_checks import STALE_DATA, HealthCondition

TOO_SLOW: Final = frozenset({HealthCondition.REPLAY_BACKLOG, HealthCondition.WAL_RECEIVE_LAG})
"""Findings of a standby that works at its best rate. Fewer writes would not help a paused or blocked one."""

STEP_S: Final = 2.0
_WINDOW_STEPS: Final = 3
_TARGET_SHARE: Final = 0.5
"""Rate of writes as a share of the rate of replay. The rest reduces the backlog."""
_FIRST_SLOWDOWN = 4.0
_MAX_SLOWDOWN = 200.0
_RESUMING_SHARE: Final = 0.2
_FUTILE_S = 20
_SUSPENSION_S = 600
"""Time for which the lag may rise despite the longest delay, and time for which writes are then left alone."""


class StandbyPosition(NamedTuple):
    """A streaming standby's replay LSN, and the codes of its findings."""

    lsn: int
    findings: Collection[str] = ()


class LagController:
    """Feedback control of the slowdown on one primary. ``max_catch_up_s`` is the acceptable time to catch up."""

    def __init__(self, max_catch_up_s: float) -> None:
        self._max_catch_up_s = max_catch_up_s
        self._samples: deque[tuple[float, int, Mapping[str, StandbyPosition]]] = deque(maxlen=_WINDOW_STEPS + 1)
        self._slowdown = 0.0
        self._effective_s = self._suspended_until_s = -math.inf

    @property
    def restriction(self) -> WriteRestriction | None:
        return WriteRestriction("no standby keeps up with the primary", self._slowdown) if self._slowdown else None

    def reset(self) -> None:
        self._samples.clear()
        self._slowdown = 0.0

    def update(self, now_s: float, lsn: int, standbys: Mapping[str, StandbyPosition]) -> None:
        """Add the positions of the primary and of its promotable standbys. Calls within `STEP_S` are ignored."""
        samples = self._samples
        if samples and now_s - samples[-1][0] < STEP_S:
            return
        samples.append((now_s, lsn, standbys))
        if len(samples) <= _WINDOW_STEPS:
            return
        start_s, start_lsn, earlier = samples[0]
        catch_up_s = math.inf
        replay_rate = 0.0
        is_too_slow = False
        for node in standbys.keys() & earlier.keys():
            position = standbys[node]
            rate = (standbys[node].lsn - earlier[node].lsn) / (now_s - start_s)
            is_working = rate > 0 and (STALE_DATA - TOO_SLOW).isdisjoint(position.findings)
            if is_working and (lsn - position.lsn) / rate < catch_up_s:
                catch_up_s = (lsn - position.lsn) / rate
                replay_rate = rate
                is_too_slow = not TOO_SLOW.isdisjoint(position.findings)
        is_rising = (lsn - start_lsn) / (now_s - start_s) > replay_rate
        if self._slowdown < _MAX_SLOWDOWN or not is_rising:
            self._effective_s = now_s
        elif now_s - self._effective_s >= _FUTILE_S:  # the WAL comes from a source that cannot be delayed
            self._suspended_until_s = now_s + _SUSPENSION_S
        if now_s < self._suspended_until_s or not replay_rate or catch_up_s < _RESUMING_SHARE * self._max_catch_up_s:
            self._slowdown = 0.0
        elif self._slowdown:
            excess = (lsn - samples[-2][1]) / (now_s - samples[-2][0]) / (_TARGET_SHARE * replay_rate)
            self._slowdown = min(_MAX_SLOWDOWN, max(0.5, self._slowdown * min(3.0, max(0.8, excess))))
        elif is_too_slow and catch_up_s > self._max_catch_up_s and is_rising:
            self._slowdown = _FIRST_SLOWDOWN
