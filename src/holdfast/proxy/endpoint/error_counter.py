"""Counts of the errors that one process has sent to clients, by database and SQLSTATE.

Successful requests never reach this module: their number is read from the databases' statistics once per interval.
The status needs no token, so it contains no statement, and nothing that reveals whether a role exists.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Mapping
from dataclasses import asdict
from typing import Final, NamedTuple

import structlog

from holdfast.core.model.client_errors import (
    BASELINE_FACTOR,
    LONG_WINDOW_S,
    OTHER,
    WINDOW_S,
    ErrorCount,
    TransactionCount,
    get_tolerated_share,
)
from holdfast.core.model.proxy_status import ClientErrorStatus
from holdfast.system import schedule

log = structlog.get_logger(__name__)

INTERVAL_S: Final = 5
SERIES_MAX: Final = 200
KNOWN_LOGINS_MAX: Final = 10_000
LEARNING_S: Final = 3600
"""Time with traffic after which a database has a baseline."""
_DECAY: Final = 0.5 ** (INTERVAL_S / 86_400)
_RECENT_INTERVALS: Final = WINDOW_S // INTERVAL_S
_ISOLATED_MAX: Final = 2
"""Failures per window that always enter the baseline, which could otherwise never rise from zero."""
_SQLSTATE: Final = re.compile(r"[0-9A-Z]{5}")
_WRITE: Final = re.compile(r"(insert|update|delete|merge)\b|with\b.*\b(insert into|delete from|update \S+ set)\b")

ReadStatement = Callable[[], tuple[str, str]]
"""Return a statement's query ID and its text without values. The text is empty if it is unknown."""


class LoginSource(NamedTuple):
    """A client's IP address, and the names that it has sent."""

    host: str
    user: str
    database: str


class _Series:
    """Counts per interval, the current one first."""

    def __init__(self) -> None:
        self.counts = deque([0], maxlen=LONG_WINDOW_S // INTERVAL_S)
        self.recent = 0
        self.baseline = 0.0

    def add(self, count: int) -> None:
        self.counts[0] += count
        self.recent += count

    def advance(self) -> None:
        self.counts.appendleft(0)
        if len(self.counts) > _RECENT_INTERVALS:
            self.recent -= self.counts[_RECENT_INTERVALS]


class _Transactions(_Series):
    total = 0
    observed_s = 0

    @property
    def has_baseline(self) -> bool:
        return self.observed_s >= LEARNING_S


class _Errors(_Series):
    example = ""
    is_write = False


class ErrorCounter:
    """At most `SERIES_MAX` series. ``count_transactions`` returns the cumulative count of each database in use."""

    def __init__(self, count_transactions: Callable[[], Mapping[str, int]]) -> None:
        self._count_transactions = count_transactions
        self._transactions: dict[str, _Transactions] = defaultdict(_Transactions)
        self._errors: dict[tuple[str, str, bool], _Errors] = {}
        self._totals = Counter[tuple[str, str]]()
        self._known_logins: dict[LoginSource, None] = {}
        self._logged: set[tuple[str, str, str]] = set()
        self._elapsed_s = 0

    def record_login(self, source: LoginSource) -> None:
        """Remember a successful login, in place of the least recent one if there are `KNOWN_LOGINS_MAX`."""
        self._known_logins.pop(source, None)
        self._known_logins[source] = None
        if len(self._known_logins) > KNOWN_LOGINS_MAX:
            del self._known_logins[next(iter(self._known_logins))]

    def record_unauthenticated(self, source: LoginSource, sqlstate: str) -> None:
        """Count a login that failed before authentication. Its names are kept only if it has succeeded before.

        All others share one series per SQLSTATE, so that they neither displace nor alter those of applications.
        """
        if source in self._known_logins:
            self.record(source.database, sqlstate, source.user)
        else:
            self.record(OTHER, sqlstate, "")

    def record(self, database: str, sqlstate: str, user: str, read_statement: ReadStatement | None = None) -> None:
        """Count a failed transaction or, without ``read_statement``, a failed login.

        ``read_statement`` is called at most once per interval and series.
        """
        if not _SQLSTATE.fullmatch(sqlstate):
            sqlstate = OTHER
        has_total = (database, sqlstate) in self._totals or len(self._totals) < SERIES_MAX
        self._totals[(database, sqlstate) if has_total else (OTHER, OTHER)] += 1
        key = database, sqlstate, read_statement is None
        if key not in self._errors:
            if len(self._errors) >= SERIES_MAX:
                del self._errors[min(self._errors, key=lambda k: (self._errors[k].recent, self._errors[k].baseline))]
            self._errors[key] = _Errors()
        series = self._errors[key]
        if not series.counts[0]:
            query_id, text = read_statement() if read_statement else ("", "")
            series.example = user and f"user {user}"
            series.is_write = _WRITE.match(text) is not None
            if text:
                series.example += f", query {query_id} (see statement.failed in the proxy's log)"
                self._log_statement(database, sqlstate, user, query_id, text)
        series.add(1)

    def _log_statement(self, database: str, sqlstate: str, user: str, query_id: str, text: str) -> None:
        """Log each example once per `LONG_WINDOW_S`."""
        key = database, sqlstate, query_id
        if key not in self._logged and len(self._logged) < SERIES_MAX:
            self._logged.add(key)
            log.info("statement.failed", database=database, sqlstate=sqlstate, user=user, query_id=query_id, query=text)

    async def run(self) -> None:
        async for _ in schedule.every(INTERVAL_S):
            self.advance()

    def advance(self) -> None:
        """End the current interval, and add it to the baselines."""
        self._elapsed_s += INTERVAL_S
        if self._elapsed_s % LONG_WINDOW_S == 0:
            self._logged.clear()
        self._update_transactions()
        for (database, sqlstate, is_login), errors in self._errors.items():
            transactions = self._transactions.get(database)
            if transactions is not None and transactions.counts[0] and not is_login:
                errors.baseline = _DECAY * errors.baseline + _count_normal(sqlstate, errors, transactions)
            errors.advance()
        for transactions in self._transactions.values():
            if transactions.counts[0]:
                transactions.baseline = _DECAY * transactions.baseline + transactions.counts[0]
                transactions.observed_s += INTERVAL_S
            transactions.advance()

    def _update_transactions(self) -> None:
        for database, total in self._count_transactions().items():
            transactions = self._transactions[database]
            transactions.add(max(0, total - transactions.total))
            transactions.total = total

    def status(self) -> ClientErrorStatus:
        """Return the fields of `ClientErrors`, and ``totals``: the cumulative counts by database and SQLSTATE."""
        self._update_transactions()
        baselines = {name: series.baseline for name, series in self._transactions.items() if series.has_baseline}
        errors = [
            ErrorCount(
                *key,
                recent=series.recent,
                earlier=sum(series.counts) - series.recent,
                age_s=INTERVAL_S * max((i - 1 for i, count in enumerate(series.counts) if i and count), default=0),
                baseline=series.baseline if key[0] in baselines else 0.0,
                example=series.example if series.recent else "",
                is_write=series.is_write and series.recent > 0,
            )
            for key, series in self._errors.items()
        ]
        transactions = {
            name: asdict(TransactionCount(series.recent, baselines.get(name, 0.0)))
            for name, series in self._transactions.items()
        }
        totals: dict[str, dict[str, int]] = {}
        for (database, sqlstate), count in self._totals.items():
            totals.setdefault(database, {})[sqlstate] = count
        return {"errors": [asdict(count) for count in errors], "transactions": transactions, "totals": totals}


def _count_normal(sqlstate: str, errors: _Errors, transactions: _Transactions) -> float:
    """Return the current interval's failures or, if their rate is abnormal, as many as keep the baseline unchanged."""
    usual_share = errors.baseline / (transactions.baseline or 1)
    limit = get_tolerated_share(sqlstate)
    if transactions.has_baseline:
        # Half the factor, so that a rate that fluctuates around the threshold does not raise it.
        limit = min(limit, BASELINE_FACTOR / 2 * usual_share)
    if errors.recent > max(_ISOLATED_MAX, limit * transactions.recent):
        return usual_share * transactions.counts[0]
    return errors.counts[0]
