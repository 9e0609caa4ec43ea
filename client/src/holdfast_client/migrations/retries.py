"""The repetition of a framework's migration command, which finds the remaining work in its own version table."""

import re
import sys
import time
from collections.abc import Callable
from typing import Any, Final

from holdfast_client.errors import ClientError

LOCK_TIMEOUT_MS: Final = 50
RETRY_TIMEOUT_S: Final = 600

_DEFAULT: Final = "DEFAULT"
_FIRST_DELAY_S: Final = 0.1
_MAX_DELAY_S: Final = 2.0
_TRANSIENT_STATES: Final = ("55P03", "40001", "40P01", "08", "57P01", "57P02", "57P03", "53300", "VC001")
"""Prefixes of the SQLSTATEs of a lock conflict or a failover (docs/client/errors.md)."""
_QUOTED: Final = re.compile(
    r"""--[^\n]*|/\*.*?\*/|\b[eE]'(?:[^'\\]|\\.|'')*'|'[^']*'|"[^"]*"|(?<![\w$])(\$\w*\$).*?\1""", re.DOTALL
)
_TRANSACTION_END: Final = re.compile(
    r"(?:^|;|\*/)\s*(?:COMMIT|END|ABORT|PREPARE\s+TRANSACTION|ROLLBACK(?!\s+TO\b))\b", re.IGNORECASE
)
_ROLLBACK: Final = re.compile(r"\s*ROLLBACK\b", re.IGNORECASE)
_RUNS_NO_CODE: Final = re.compile(r"(?:\s*(?:LOCK|SAVEPOINT|SET(?!\s+CONSTRAINTS))\b[^;]*;?)?\s*", re.IGNORECASE)
"""Any other statement may call a function: DDL does so through defaults, expressions and event triggers."""
_HANDLER: Final = r"\s(when|or)\s+(others|lock_not_available|object_not_in_prerequisite_state|sqlstate\s*.55)"
"""The conditions of PL/pgSQL that match a lock timeout, as a regular expression of Python and of PostgreSQL."""
_HAS_HANDLER: Final = f"SELECT EXISTS (SELECT FROM pg_catalog.pg_proc WHERE prosrc ~* $${_HANDLER}$$)"


class AlreadyApplied(ClientError):
    """A migration that another session recorded after this one had read the version table."""


def may_end_transaction(sql: str) -> bool:
    """Return whether one of the statements in ``sql`` is COMMIT or the like."""
    return _TRANSACTION_END.search(_QUOTED.sub(" ", sql)) is not None


def _get_sqlstate(error: BaseException | None) -> str:
    if error is None:
        return ""
    return getattr(error, "sqlstate", None) or getattr(error, "pgcode", None) or _get_sqlstate(error.__cause__)


def _is_transient(error: BaseException) -> bool:
    if sqlstate := getattr(error, "sqlstate", None) or getattr(error, "pgcode", None):
        return str(sqlstate).startswith(_TRANSIENT_STATES)
    if isinstance(error, AlreadyApplied) or getattr(error, "connection_invalidated", False):
        return True
    if type(error).__module__.startswith("psycopg"):
        return type(error).__name__ in ("OperationalError", "ConnectionTimeout")
    return error.__cause__ is not None and _is_transient(error.__cause__)


class LockTimeout:
    """The lock timeout of one transaction. Code that catches it must not commit without the work that it skipped.

    ``execute`` runs a statement in the transaction, and returns its first value, if any.
    """

    def __init__(self, timeout_ms: int, execute: Callable[[str], Any]) -> None:
        self._timeout = f"{timeout_ms:d}"
        self._execute = execute
        self._value: str | None = _DEFAULT
        """None if a rollback to a savepoint may have changed it."""
        self._has_handler: bool | None = None
        self._error: BaseException | None = None
        self._is_executing = False

    def before_statement(self, sql: str) -> None:
        """Set the timeout unless the statement could catch it. Raises an earlier timeout that Python code caught."""
        if self._is_executing:
            return
        if _ROLLBACK.match(sql):
            self._value = None
            return
        self.raise_caught_error()
        if re.search(_HANDLER, sql, re.IGNORECASE):
            self._has_handler = True
        runs_code = _RUNS_NO_CODE.fullmatch(_QUOTED.sub(" ", sql)) is None
        if runs_code and self._has_handler is None:
            self._has_handler = self._run(_HAS_HANDLER)
        self._set(_DEFAULT if runs_code and self._has_handler else self._timeout)

    def note_error(self, sql: str, error: BaseException) -> None:
        if self._value == self._timeout and _get_sqlstate(error) == "55P03" and "nowait" not in sql.lower():
            self._error = error

    def raise_caught_error(self) -> None:
        if self._error is not None:
            raise self._error

    def remove(self) -> None:
        """Let the rest of the transaction wait for its locks."""
        self._set(_DEFAULT)

    def _set(self, value: str) -> None:
        if value != self._value:
            self._value = value
            self._run(f"SET LOCAL lock_timeout TO {value}")

    def _run(self, sql: str) -> Any:
        self._is_executing = True
        try:
            return self._execute(sql)
        finally:
            self._is_executing = False


class Retries:
    """The state of one command, which the framework's adapter updates."""

    def __init__(self, retry_timeout_s: float) -> None:
        self.has_connected = False
        """False until a statement is sent. libpq reports a wrong password like a lost server."""
        self.hazard: str | None = None
        """The reason why a repetition could apply work twice or omit it."""
        self._retry_timeout_s = retry_timeout_s
        self._deadline: float | None = None

    def record_progress(self) -> None:
        """Give the next migration the whole timeout."""
        self._deadline = None

    def run(self, command: Callable[[], object]) -> None:
        """Call ``command`` until it succeeds. Raises its error if a repetition is useless or unsafe."""
        delay_s = _FIRST_DELAY_S
        while True:
            try:
                command()
                return
            except Exception as error:
                if not self.has_connected or not _is_transient(error):
                    raise
                if refusal := self._explain_refusal():
                    error.add_note(refusal)
                    raise
                message = str(error).partition("\n")[0]
                print(f"retrying in {delay_s:g} s: {message}", file=sys.stderr, flush=True)
            time.sleep(delay_s)
            delay_s = min(2 * delay_s, _MAX_DELAY_S)

    def _explain_refusal(self) -> str | None:
        if self.hazard is not None:
            return (
                f"The migration was not retried, because {self.hazard}. "
                "Check which of its changes were committed before you run the command again."
            )
        if self._deadline is None:
            self._deadline = time.monotonic() + self._retry_timeout_s
        if time.monotonic() < self._deadline:
            return None
        return (
            f"The migration did not succeed within {self._retry_timeout_s:g} s. Check `holdfast status`, "
            "look for a long transaction or a vacuum in pg_stat_activity, and run the command again."
        )
