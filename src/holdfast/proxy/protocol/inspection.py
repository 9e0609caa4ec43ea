"""Queries that the proxy runs in a client's session, between transactions, to read its state and the catalog.

They run in a read-only transaction, and leave the unnamed prepared statement alone. They have only the client's
privileges, so they use SET and SHOW, which cannot be revoked, and the functions behind the system views.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Generator, Iterable, Sequence
from typing import Final

from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.frames import HEADER_BYTES, FrameDecoder
from holdfast.proxy.protocol.commit_tracking import encode_value

SET_CONFIG_OID: Final = 2078
VALUE_BYTES_MAX: Final = 64 * 1024
"""The values of settings are truncated to this number of characters."""
_NAME: Final = b"holdfast_inspection\0"
_CLOSE: Final = m.message(m.CLOSE, b"S" + _NAME)
_EXECUTE: Final = m.message(m.EXECUTE, bytes(5))
_PARAMETER_NAME: Final = re.compile(r"[a-z_][\w$]*(?:\.[a-z_][\w$]*)*", re.ASCII)
_CANCELED: Final = "57014"
_RETRIES_MAX: Final = 3

# These queries read search_path and client_encoding, and therefore cannot set them: every name and operator is
# qualified, and the results are bytea.
_ROWS_SQL: Final = f"""
SELECT pg_catalog.convert_to(kind, encoding), pg_catalog.convert_to(name, encoding),
       pg_catalog.convert_to(setting::pg_catalog.varchar({VALUE_BYTES_MAX}), encoding)
FROM pg_catalog.getdatabaseencoding() AS encoding, (%s) AS state (kind, name, setting)"""
_STATE_SQL: Final = """
  SELECT CASE WHEN source OPERATOR(pg_catalog.<>) 'session' THEN 'default'
              WHEN context OPERATOR(pg_catalog.=) 'user' THEN 'set' ELSE 'privileged' END,
      pg_catalog.lower(name COLLATE pg_catalog."C"), setting
    FROM pg_catalog.pg_show_all_settings() WHERE source OPERATOR(pg_catalog.=) 'session'
      OR pg_catalog.lower(name COLLATE pg_catalog."C") OPERATOR(pg_catalog.=) ANY ($1::pg_catalog.text[])
  UNION ALL SELECT 'identity', 'session_authorization', SESSION_USER::pg_catalog.text
  UNION ALL SELECT 'identity', 'role', CURRENT_USER::pg_catalog.text
  UNION ALL SELECT 'lock', '', '' WHERE EXISTS (SELECT FROM pg_catalog.pg_lock_status()
    WHERE locktype OPERATOR(pg_catalog.=) 'advisory' AND pid OPERATOR(pg_catalog.=) pg_catalog.pg_backend_pid())
  UNION ALL (SELECT 'temporary', '', '' FROM pg_catalog.pg_depend
    WHERE refclassid OPERATOR(pg_catalog.=) 'pg_catalog.pg_namespace'::pg_catalog.regclass::pg_catalog.oid
    AND refobjid OPERATOR(pg_catalog.=) pg_catalog.pg_my_temp_schema() ORDER BY refobjsubid LIMIT 1)
  UNION ALL SELECT 'listen', channel, '' FROM pg_catalog.pg_listening_channels() AS channel
  UNION ALL SELECT 'cursor', name, '' FROM pg_catalog.pg_cursor() WHERE is_holdable
  UNION ALL SELECT 'prepared', name, '' FROM pg_catalog.pg_prepared_statement() WHERE from_sql"""
_INITIAL_ROLE_SQL: Final = "SELECT 'initial role', '', CURRENT_USER::pg_catalog.text"
_CUSTOM_SQL: Final = """
  SELECT $2::pg_catalog.text, name, setting FROM pg_catalog.unnest($1::pg_catalog.text[]) AS name,
    pg_catalog.current_setting(name, true) AS setting WHERE setting IS NOT NULL"""

InspectionRow = Sequence[bytes]
InspectionRequest = tuple[bytes, Callable[[InspectionRow], None]]
"""Messages up to a Sync, and the receiver of the rows. Without messages, the step sends the Sync itself later."""
InspectionSteps = Generator[InspectionRequest, m.ErrorReport | None, None]
"""A sequence of requests; the generator is sent the error of each, or None."""
RowSteps = Generator[InspectionRequest, m.ErrorReport | None, list[InspectionRow] | m.ErrorReport]


def mark_own(sql: str) -> str:
    """Add the comment that identifies the proxy's statements. pg_stat_statements drops it before the first word."""
    command, *rest = sql.split(maxsplit=1)
    return " ".join((command, "/* holdfast */", *rest))


def build_statement(sql: str, *values: bytes, is_own: bool = True) -> bytes:
    """Return the messages that run a statement, with parameters in text format and results in binary format."""
    parameters = len(values).to_bytes(2, "big") + b"".join(map(encode_value, values))
    parse = m.message(m.PARSE, _NAME + (mark_own(sql) if is_own else sql).encode("latin-1") + b"\0\0\0")
    bind = m.message(m.BIND, b"\0" + _NAME + b"\0\0" + parameters + b"\0\1\0\1")
    return _CLOSE + parse + bind + _EXECUTE


_BEGIN: Final = build_statement("BEGIN ISOLATION LEVEL READ COMMITTED, READ ONLY")
_COMMIT: Final = build_statement("COMMIT") + _CLOSE + m.SYNC_MESSAGE
_ROLLBACK: Final = build_statement("ROLLBACK") + _CLOSE + m.SYNC_MESSAGE
# If the client disables plan types or lowers jit_above_cost, compiling the query would take up to a second.
_OVERRIDES: Final = {b"statement_timeout": "10s", b"jit": "off"}
"""Settings that the state query replaces, after it has read them with SHOW."""
_SHOW_AND_OVERRIDE: Final = b"".join(
    build_statement(f"SHOW {name.decode()}") + build_statement(f"SET LOCAL {name.decode()} = '{value}'")
    for name, value in _OVERRIDES.items()
) + build_statement("SHOW role")
_RESET: Final = b"".join(map(build_statement, ("SAVEPOINT holdfast", "RESET ROLE", "RESET ALL")))


def build_transaction(*statements: bytes) -> bytes:
    """Return a batch that runs the results of `build_statement` in one transaction."""
    return _BEGIN + b"".join(statements) + _COMMIT


def _build_state_query(names: Sequence[bytes]) -> bytes:
    """Read the state, and then the values that RESET would restore, in a savepoint that is rolled back."""
    custom_names = b",".join(name for name in names if b"." in name)

    def read_custom(kind: bytes) -> bytes:
        return build_statement(_ROWS_SQL % _CUSTOM_SQL, b"{%b}" % custom_names, kind) if custom_names else b""

    return build_transaction(
        _SHOW_AND_OVERRIDE,
        build_statement(_ROWS_SQL % _STATE_SQL, b"{%b}" % b",".join(names)),
        read_custom(b"current"),
        _RESET,
        _SHOW_AND_OVERRIDE,
        build_statement(_ROWS_SQL % _INITIAL_ROLE_SQL),
        read_custom(b"reset"),
        build_statement("ROLLBACK TO holdfast"),
    )


def fetch_state(settings: Iterable[str]) -> RowSteps:
    """Read the session's state, and return the rows for `SessionState.reconcile` or the server's error.

    Each row has a kind, a name and a value. ``settings`` names further parameters to read, because PostgreSQL does not
    list custom ones.
    """
    names = [name.encode() for name in sorted(set(settings)) if _PARAMETER_NAME.fullmatch(name)]
    result = yield from fetch_rows(_build_state_query(names))
    if isinstance(result, m.ErrorReport):
        return result
    shown = (row[0] for row in result if len(row) == 1)
    current = {name: next(shown) for name in (*_OVERRIDES, b"role")}
    reset = {name: next(shown) for name in (*_OVERRIDES, b"role")}
    shown_roles = {(b"identity", b"role"): current.pop(b"role"), (b"initial role", b""): reset.pop(b"role")}
    rows: list[InspectionRow] = []
    for kind, name, value in (row for row in result if len(row) > 1):
        if kind == b"current":
            current[name] = value
        elif kind == b"reset":
            reset[name] = value
        elif shown_roles.get((kind, name)) == b"none":
            rows.append((kind, name, b"none"))
        elif kind != b"set" or name not in _OVERRIDES:
            rows.append((kind, name, value))
    listed = {name for kind, name, _ in rows if kind in (b"default", b"set", b"privileged")}
    unlisted: list[InspectionRow] = []
    for name in sorted({*names, *current} - listed):
        if name in current:
            unlisted.append((b"initial" if current[name] == reset.get(name) else b"set", name, current[name]))
        elif b"." in name:
            unlisted.append((b"default", name, b""))
    return unlisted + rows


class Inspection:
    """Driver that runs `InspectionSteps` on a server connection with no pending responses.

    The first request is passed to ``write`` at once. The caller then passes the server's data to `feed` until `is_done`
    or `fatal` is set.
    """

    def __init__(self, steps: InspectionSteps, write: Callable[[bytes], None]) -> None:
        self.is_done = False
        self.fatal: m.ErrorReport | None = None
        """The error with which the server ended the session."""
        self.client_data = bytearray()
        """Bytes that are meant for the client, such as notifications."""
        self._steps = steps
        self._write = write
        self._buffer = FrameDecoder()
        self._error: m.ErrorReport | None = None
        self._advance()

    def _advance(self) -> None:
        error = self._error
        self._error = None
        try:
            data, self._receive = self._steps.send(error)
        except StopIteration:
            self.is_done = True
        else:
            if data:
                self._write(data)

    def feed(self, data: bytes) -> None:
        """Process bytes from the server. Raises `ProtocolViolationError`."""
        buffer, frames = self._buffer.feed(data)
        for kind, start, end in frames:
            if self.is_done or kind in (m.NOTIFICATION, m.PARAMETER_STATUS):
                self.client_data += buffer[start:end]
            elif kind == m.DATA_ROW:
                self._receive([value or b"" for value in m.read_data_row(buffer[start + HEADER_BYTES : end])])
            elif kind == m.ERROR:
                self._error = m.read_error_report(buffer[start + HEADER_BYTES : end])
                if self._error.is_fatal:
                    self.fatal = self._error
                    return
            elif kind == m.READY_FOR_QUERY:
                if buffer[end - 1] == m.IDLE:
                    self._advance()
                else:
                    self._write(_ROLLBACK)
        if self.is_done and frames:
            self.client_data += buffer[frames[-1][2] :]


def run_request(
    data: bytes, receive: Callable[[InspectionRow], None], restart: Callable[[], None] = lambda: None
) -> Generator[InspectionRequest, m.ErrorReport | None, m.ErrorReport | None]:
    """Run a request, and return its error or None. ``restart`` is called before rows may be received again.

    A late cancel request of the client can hit it, and so can the client's ``statement_timeout`` before it is replaced.
    """
    error = yield data, receive
    for _ in range(_RETRIES_MAX):
        if error is None or error.sqlstate != _CANCELED:
            break
        restart()
        error = yield data, receive
    return error


def fetch_rows(data: bytes) -> RowSteps:
    """Return the rows of a request, or its error."""
    rows: list[InspectionRow] = []
    error = yield from run_request(data, rows.append, rows.clear)
    return rows if error is None else error
