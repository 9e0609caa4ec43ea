"""Counts of the errors that clients received, and the share of failures that is tolerated for each SQLSTATE."""

from dataclasses import dataclass, field
from typing import Final

WINDOW_S: Final = 60
LONG_WINDOW_S: Final = 300
BASELINE_FACTOR: Final = 10
"""Multiple of the baseline from which a rate is abnormal."""
OTHER: Final = "(other)"
"""Name for the databases and SQLSTATEs that are not counted separately."""

_DEFAULT_SHARE: Final = 0.1
_TOLERATED_SHARES: Final = {
    # No working application depends on these: the schema, the privileges or the server are wrong.
    **dict.fromkeys(("0A", "25", "26", "28", "3D", "3F", "42", "53", "54", "55", "58", "F0", "XX", "2200H"), 0.0),
    # Timeouts, deadlocks, rejections under load, lost connections, and values that a column cannot store.
    **dict.fromkeys(("08", "57", "25P03", "25P04", "40P01", "53300", "53400", "22003"), 0.01),
    # NOWAIT, and the creation of an object that may exist.
    **dict.fromkeys(("55P03", "42P07", "42710"), _DEFAULT_SHARE),
    "23": 0.5,
    "40001": 0.9,
}
"""By SQLSTATE or its class (PostgreSQL manual, appendix A)."""


def get_tolerated_share(sqlstate: str) -> float:
    """Return the share of transactions, from 0 to 1, that may fail with an SQLSTATE in a healthy application."""
    return _TOLERATED_SHARES.get(sqlstate, _TOLERATED_SHARES.get(sqlstate[:2], _DEFAULT_SHARE))


@dataclass(frozen=True, slots=True)
class ErrorCount:
    """The transactions or logins of one database that failed with one SQLSTATE."""

    database: str
    sqlstate: str
    is_login: bool = False
    recent: int = 0
    """Failures in the last `WINDOW_S`."""
    earlier: int = 0
    """Failures in the rest of the last `LONG_WINDOW_S`."""
    age_s: int = 0
    """Lower bound for the age of the oldest of these failures."""
    baseline: float = 0.0
    """Failures among `TransactionCount.baseline`."""
    example: str = ""
    """The user and the query ID of a recent failure. Empty for clients that have never authenticated."""
    is_write: bool = False
    """True if that statement changes rows."""


@dataclass(frozen=True, slots=True)
class TransactionCount:
    """The transactions of one database, including the failed ones."""

    recent: int = 0
    baseline: float = 0.0
    """Earlier transactions, weighted by their age; zero until the proxy has observed enough."""


@dataclass(frozen=True, slots=True)
class ClientErrors:
    """The ``client_errors`` of a proxy's ``/status``. The counts of workers and of proxies can be added."""

    errors: tuple[ErrorCount, ...] = ()
    transactions: dict[str, TransactionCount] = field(default_factory=dict)
