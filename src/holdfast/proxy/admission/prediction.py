"""Prediction of the executions that will be expensive. Times are milliseconds of a monotonic clock.

A statement waits if its query is throttled, unless the query has proved cheap in its session. An expensive execution
leaves its cost as the session's *debt*, and each cheap execution repays a millisecond. As in a feedback scheduler
(Kleinrock, Queueing Systems, vol. 2, 4.6), a session is thus judged by the service that it has attained, and not by
its last execution.
"""

from __future__ import annotations

import math
from collections.abc import Hashable
from enum import IntEnum
from typing import Final

ESTABLISHED_MS: Final = 1000.0
"""Time by which a session must be older than the throttling of a query to be no part of its cause."""
_PROOF_COUNT: Final = 128
"""Consecutive cheap executions after which a session that is not established no longer waits."""
_REPAID_MS: Final = 1.0
_DEBT_MAX_MS: Final = 1000.0
_TRIALS_MAX: Final = 4
_TRUST_COUNT: Final = 2
_SIGHTING_TTL_MS: Final = 2000.0


class Familiarity(IntEnum):
    """A session's past with a query. Higher values make a cheap execution more likely."""

    NEW = 0
    FAMILIAR = 1
    """It has completed the query before."""
    ESTABLISHED = 2
    """It was also at work before the overload."""


class SessionDebts:
    """The CPU time that sessions have used for throttled queries, less what they have repaid."""

    def __init__(self) -> None:
        self._debts_ms: dict[Hashable, float] = {}
        self._unfinished: set[Hashable] = set()

    def get_ms(self, session: Hashable) -> float:
        """Return the debt, which is infinite until an execution that was found expensive has completed."""
        return math.inf if session in self._unfinished else self._debts_ms.get(session, 0.0)

    def record_running(self, session: Hashable) -> None:
        self._unfinished.add(session)

    def record_expensive(self, session: Hashable, cost_ms: float) -> None:
        self._unfinished.discard(session)
        self._debts_ms[session] = min(self.get_ms(session) + cost_ms, max(_DEBT_MAX_MS, cost_ms))

    def record_cheap(self, session: Hashable) -> None:
        self._unfinished.discard(session)
        debt_ms = min(self._debts_ms.pop(session, 0.0), _DEBT_MAX_MS) - _REPAID_MS
        if debt_ms > 0:
            self._debts_ms[session] = debt_ms

    def forget(self, session: Hashable) -> None:
        self._unfinished.discard(session)
        self._debts_ms.pop(session, None)


class CostHistory:
    """The sessions in which a throttled statement is cheap.

    For other sessions without a debt, a *trial* finds out: an execution that does not wait. A cheap trial allows the
    next one, and an expensive one does not. Each `Familiarity` has trials of its own, which a flood of new sessions
    cannot use up.
    """

    def __init__(self) -> None:
        self.cheap: dict[Hashable, float] = {}
        """The sessions that need not wait, and the last time at which a sample found one expensive nevertheless."""
        self._proofs: dict[Hashable, int] = {}
        self._passed_trials = dict.fromkeys(Familiarity, 0)
        self._trials = {Familiarity.NEW: 1.0, Familiarity.FAMILIAR: 2.0, Familiarity.ESTABLISHED: 2.0}

    @property
    def trusts_established(self) -> bool:
        """True if all established sessions get their trial at once, because the last ones were cheap.

        In turns, the cheap sessions would wait until each expensive one before them has been measured.
        """
        return self._passed_trials[Familiarity.ESTABLISHED] >= _TRUST_COUNT

    def try_take_trial(self, familiarity: Familiarity) -> bool:
        if familiarity is Familiarity.ESTABLISHED and self.trusts_established:
            return True
        if self._trials[familiarity] < 1:
            return False
        self._trials[familiarity] -= 1
        return True

    def return_trial(self, familiarity: Familiarity) -> None:
        """Take back a trial that was not expensive. Their number grows only if nearly all are cheap."""
        self._passed_trials[familiarity] += 1
        gain = 1 if familiarity is Familiarity.ESTABLISHED else 1 / _PROOF_COUNT
        self._trials[familiarity] = min(self._trials[familiarity] + 1 + gain, _TRIALS_MAX)

    def allow_trial(self, familiarity: Familiarity) -> None:
        self._trials[familiarity] = max(self._trials[familiarity], 1)

    def fail_trial(self, familiarity: Familiarity) -> None:
        self._passed_trials[familiarity] = 0

    def is_usually_cheap(self, familiarity: Familiarity) -> bool:
        """Return False if such sessions may be the cause of the overload, and so are no work to protect."""
        return familiarity is Familiarity.ESTABLISHED or self._passed_trials[familiarity] >= _PROOF_COUNT // 2

    def record_cheap(self, session: Hashable, familiarity: Familiarity, *, is_trial: bool) -> None:
        """Record a cheap execution in a session that has no debt."""
        if not is_trial:
            self.allow_trial(familiarity)
        count = self._proofs.pop(session, 0) + 1
        if familiarity is Familiarity.ESTABLISHED or count >= _PROOF_COUNT:
            self.exempt(session)
        else:
            self._proofs[session] = count

    def exempt(self, session: Hashable) -> None:
        self.cheap.setdefault(session, -math.inf)

    def try_excuse(self, session: Hashable, now_ms: float) -> bool:
        """Return whether to ignore a sample that found a cheap session expensive. One sample alone may be wrong."""
        if now_ms - self.cheap.get(session, now_ms) < _SIGHTING_TTL_MS:
            return False
        self.cheap[session] = now_ms
        return True

    def forget(self, session: Hashable) -> None:
        self.cheap.pop(session, None)
        self._proofs.pop(session, None)
