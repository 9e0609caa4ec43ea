"""Decisions of the library, without I/O, clock or randomness. Times are in seconds.

The SQLSTATEs are those of docs/client/errors.md.
"""

import re
from dataclasses import dataclass
from enum import Enum, auto
from typing import Final

from holdfast_client.errors import InvalidKey

PRIMARY: Final = "primary"
"""The position that only the primary satisfies."""
STALE_OK: Final = "stale-ok"
"""The position that any standby satisfies. The position of the current request takes precedence."""
KEY_LENGTH_MAX: Final = 255
BACKOFF_FIRST_S: Final = 0.02
BACKOFF_MAX_S: Final = 1.0
BUDGET_PERIOD_S: Final = 10.0
BUDGET_RETRIES_MIN: Final = 3

_HINT: Final = re.compile(r"\bretry_after_ms=(\d+)")
_POSITION: Final = re.compile(r"([0-9]{1,10}):([0-9A-Fa-f]{1,8})/([0-9A-Fa-f]{1,8})")
# libpq reports no SQLSTATE for a failed login. A message in another language is treated as a lost server.
_LOGIN_OVERLOAD: Final = re.compile(r"too many (clients|connections)|connection slots|max_client_conn|retry_after_ms")
_LOGIN_REFUSED: Final = re.compile(
    r"authentication failed|no password supplied|(role|database) \".*\" does not exist|pg_hba\.conf|permission denied"
    r"|not permitted to log in|certificate verify failed|TLS is required"
)


@dataclass(frozen=True)
class RetryPolicy:
    """Limits on retries, in addition to each call's deadline."""

    max_attempts: int | None = None
    """Attempts per call. 1 turns retries off."""
    budget_ratio: float | None = 0.1
    """Retries after overload errors, as a fraction of calls. None turns the budget off."""
    use_hints: bool = True
    """If false, overload errors are retried with the usual backoff, whatever delay the proxy suggests."""

    def __post_init__(self) -> None:
        if self.max_attempts is not None and self.max_attempts < 1:
            raise ValueError("max_attempts must be at least 1. Use 1 to turn retries off.")
        if self.budget_ratio is not None and not self.budget_ratio >= 0:
            raise ValueError("budget_ratio must not be negative. Use None to turn the budget off.")


class Phase(Enum):
    """The part of an attempt that failed."""

    CONNECT = auto()
    WORK = auto()
    COMMIT = auto()


class Cause(Enum):
    """The meaning of a failure for the call."""

    CONFLICT = auto()
    SERVER_LOST = auto()
    COMMIT_IN_DOUBT = auto()
    COMMITTED = auto()
    OVERLOAD = auto()
    POOL_EXHAUSTED = auto()
    STALE_SESSION = auto()
    DEADLINE = auto()
    OTHER = auto()


class Action(Enum):
    """The next step of a call after a failure."""

    RETRY = auto()
    RETRY_ON_BUDGET = auto()
    RAISE_ORIGINAL = auto()
    RAISE_OVERLOADED = auto()
    RAISE_DEADLINE = auto()
    RAISE_UNKNOWN = auto()


@dataclass(frozen=True)
class Failure:
    """A driver error. `text` is its DETAIL field, or its message if it has no SQLSTATE."""

    phase: Phase
    sqlstate: str | None = None
    text: str = ""
    is_connection_lost: bool = False

    @property
    def hint_s(self) -> float | None:
        match = _HINT.search(self.text)
        return int(match[1]) / 1000 if match else None


@dataclass(frozen=True)
class Progress:
    """The state of a call after a failed attempt. `jitter` is a random number from 0 to 1."""

    attempts: int
    remaining_s: float
    is_in_doubt: bool = False
    has_budget: bool = True
    was_session_stale: bool = False
    jitter: float = 1.0


def classify(failure: Failure) -> Cause:
    """Return the meaning of a driver error."""
    state = failure.sqlstate or ""
    is_commit = failure.phase is Phase.COMMIT
    if failure.phase is Phase.CONNECT and not state:
        if _LOGIN_REFUSED.search(failure.text):
            return Cause.OTHER
        if _LOGIN_OVERLOAD.search(failure.text):
            return Cause.OVERLOAD
    is_rejection = state in ("53300", "53400", "57P03")
    if is_rejection and (failure.hint_s is not None or not failure.is_connection_lost):
        return Cause.OVERLOAD
    if state == "VC001":
        return Cause.COMMITTED if is_commit else Cause.OTHER
    if failure.is_connection_lost or state in ("08007", "40003"):
        if is_commit:
            return Cause.COMMIT_IN_DOUBT
        if state not in ("0A000", "25P04", "55000") and not state.startswith(("28", "3D")):
            return Cause.OVERLOAD if state.startswith("53") else Cause.SERVER_LOST
    causes = {"57P01": Cause.SERVER_LOST, "40001": Cause.CONFLICT, "40P01": Cause.CONFLICT}
    return Cause.STALE_SESSION if state == "0A000" else causes.get(state, Cause.OTHER)


def decide(cause: Cause, hint_s: float | None, progress: Progress, policy: RetryPolicy) -> tuple[Action, float]:
    """Return the next step and the delay before it. A call that ends while a commit is in doubt always says so."""
    backoff_s = min(BACKOFF_MAX_S, BACKOFF_FIRST_S * 2 ** min(progress.attempts - 1, 16)) * (1 + progress.jitter) / 2
    delay_s = hint_s if hint_s is not None and policy.use_hints else backoff_s
    has_attempts = policy.max_attempts is None or progress.attempts < policy.max_attempts
    has_time = delay_s < progress.remaining_s
    match cause:
        case Cause.CONFLICT | Cause.SERVER_LOST | Cause.COMMIT_IN_DOUBT if has_attempts:
            action = Action.RETRY if has_time else Action.RAISE_DEADLINE
        case Cause.STALE_SESSION if has_attempts and has_time and not progress.was_session_stale:
            action = Action.RETRY
        case Cause.OVERLOAD | Cause.POOL_EXHAUSTED if progress.is_in_doubt and has_attempts and has_time:
            action = Action.RETRY
        case Cause.OVERLOAD if not has_attempts or not has_time or (hint_s is None and policy.use_hints):
            action = Action.RAISE_OVERLOADED
        case Cause.OVERLOAD if progress.has_budget:
            action = Action.RETRY_ON_BUDGET
        case Cause.OVERLOAD | Cause.POOL_EXHAUSTED:
            action = Action.RAISE_OVERLOADED
        case Cause.DEADLINE:
            action = Action.RAISE_DEADLINE
        case _:
            action = Action.RAISE_ORIGINAL
    is_retry = action in (Action.RETRY, Action.RETRY_ON_BUDGET)
    return (Action.RAISE_UNKNOWN if progress.is_in_doubt and not is_retry else action), delay_s


class RetryBudget:
    """The allowance of retries in one period, which begins with an overload error.

    Calls before the period earn nothing, so that saved retries cannot add to the start of an overload.
    """

    def __init__(self, ratio: float | None) -> None:
        self._ratio = ratio
        self._period_end_s = float("-inf")
        self.calls = self.retries = 0

    def has_allowance(self, now_s: float) -> bool:
        if now_s >= self._period_end_s:
            self._period_end_s = now_s + BUDGET_PERIOD_S
            self.calls = 1
            self.retries = 0
        if self._ratio is None:
            return True
        return self._ratio > 0 and self.retries + 1 <= max(BUDGET_RETRIES_MIN, self._ratio * self.calls)


def validate_key(key: str, name: str = "idempotency key") -> str:
    """Return `key`, or raise `InvalidKey` unless it is a string of 1 to 255 printable characters."""
    if not isinstance(key, str) or not 0 < len(key) <= KEY_LENGTH_MAX or not key.isprintable():
        raise InvalidKey(f"invalid {name}. Use a string of 1 to {KEY_LENGTH_MAX} printable characters.")
    return key


def is_position(text: object) -> bool:
    """Return whether `text` is an LSN token such as ``7:0/3000148``, `PRIMARY` or `STALE_OK`."""
    return isinstance(text, str) and (text in (PRIMARY, STALE_OK) or _POSITION.fullmatch(text) is not None)


def advance_position(old: str | None, new: str) -> str:
    """Return a position that covers `old` and a commit after it, whose position is `new`."""
    matches = [_POSITION.fullmatch(text or "") for text in (old, new)]
    tokens = [(int(match[1]), int(match[2], 16), int(match[3], 16)) for match in matches if match]
    return old if old and len(tokens) == 2 and tokens[0] > tokens[1] else new
