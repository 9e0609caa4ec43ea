"""SQL commands that address the proxy: `SHOW holdfast.lsn`, and SET of the `holdfast.*` parameters.

PostgreSQL accepts any parameter name that contains a dot, so a SET is forwarded and tracked like any other, including
rollback. `SHOW holdfast.lsn` is rewritten to a query, so that the server with the session's writes answers it. An
invalid SET is rewritten to a statement that raises an error, which therefore behaves like any server error.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from functools import lru_cache
from typing import Final

from holdfast.core.model.lsn import Lsn
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.frames import HEADER_BYTES, Frame
from holdfast.core.sql.lexer import Statement, TokenKind
from holdfast.core.sql.script import split_statements

SETTING_PREFIX: Final = "holdfast."
ROUTE: Final = "holdfast.route"
WAIT_FOR: Final = "holdfast.wait_for"
SURVIVABLE_ERRORS: Final = "holdfast.survivable_errors"
TRAFFIC_CLASS: Final = "holdfast.class"
SESSION_PARAMETERS: Final = (ROUTE, SURVIVABLE_ERRORS, WAIT_FOR)
AUTO: Final = "auto"
ROUTES: Final = ("primary", AUTO)
SETTING_PREFIX_BYTES: Final = SETTING_PREFIX.encode()

LSN_SQL: Final = (
    b"SELECT ('x' OPERATOR(pg_catalog.||) "
    b"pg_catalog.left(pg_catalog.pg_walfile_name(pg_catalog.pg_current_wal_insert_lsn()), 8))"
    b"::pg_catalog.bit(32)::pg_catalog.int4::pg_catalog.text OPERATOR(pg_catalog.||) ':' OPERATOR(pg_catalog.||) "
    b'pg_catalog.pg_current_wal_insert_lsn()::pg_catalog.text AS "holdfast.lsn"'
)
"""Query that returns `epoch:LSN`. The epoch equals the timeline."""
_TEXT_BYTES_MAX: Final = 256
_MESSAGE_BYTES_MAX: Final = 2 * _TEXT_BYTES_MAX
_SQL_MESSAGES: Final = frozenset((m.QUERY, m.PARSE))
_LSN: Final = "lsn"
_PROCESS_ID: Final = re.compile(r"pid:-?[0-9]+")
_BOOLEANS: Final = {
    **dict.fromkeys(("on", "true", "yes", "1"), True),
    **dict.fromkeys(("off", "false", "no", "0"), False),
}


def rewrite_sql(sql: bytes) -> bytes | None:
    """Return the SQL to send instead of a proxy command, or None to send it unchanged."""
    if len(sql) > _TEXT_BYTES_MAX or SETTING_PREFIX_BYTES not in sql.lower():
        return None
    return _rewrite_cached(sql)


@lru_cache(maxsize=256)
def _rewrite_cached(sql: bytes) -> bytes | None:
    statements = split_statements(sql)
    if len(statements) != 1:
        return None
    statement = statements[0]
    first = statement.word(0)
    if first == "show" and _read_setting_name(statement, 1) == SETTING_PREFIX + _LSN and len(statement.tokens) == 4:
        return LSN_SQL
    if first != "set":
        return None
    is_local = statement.word(1) == "local"
    position = 2 if statement.word(1) in ("local", "session") else 1
    name = _read_setting_name(statement, position)
    if not name.startswith(SETTING_PREFIX):
        return None
    problem = _validate_setting(name, parse_setting_value(statement), is_local=is_local)
    return build_error_statement(*problem) if problem is not None else None


def is_setting_command(data: bytes) -> bool:
    """Return whether `data` is exactly one Query message with a single SET, RESET or SHOW."""
    if not data.startswith(b"Q") or len(data) > _MESSAGE_BYTES_MAX or int.from_bytes(data[1:5], "big") != len(data) - 1:
        return False
    statements = split_statements(data[HEADER_BYTES:-1])
    return len(statements) == 1 and statements[0].word(0) in ("set", "reset", "show")


def _read_setting_name(statement: Statement, position: int) -> str:
    is_dotted = position + 1 < len(statement.tokens) and statement.tokens[position + 1] == (TokenKind.SYMBOL, ".")
    return f"{statement.name(position)}.{statement.name(position + 2)}".lower() if is_dotted else ""


def _validate_setting(name: str, value: str | None, *, is_local: bool) -> tuple[str, str] | None:
    """Return the error message and hint for an invalid SET, or None if it is valid."""
    if name == TRAFFIC_CLASS:
        return f"{name} cannot be set after connection start", f"Connect with options='-c {name}=NAME'."
    if name not in SESSION_PARAMETERS:
        hint = f"The available parameters are {ROUTE}, {SURVIVABLE_ERRORS} and {WAIT_FOR}."
        return f'unrecognized configuration parameter "{name}"', hint
    if is_local:
        return f"{name} cannot be set with SET LOCAL", f"Use SET {name}."
    if value is None:
        return None
    if name == ROUTE and value not in ROUTES:
        return f'invalid value for parameter "{name}": "{value}"', f"Available values: {', '.join(ROUTES)}."
    if name == SURVIVABLE_ERRORS and parse_boolean(value) is None and not _PROCESS_ID.fullmatch(value):
        return f'parameter "{name}" requires a Boolean value', "Available values: on, off."
    if name == WAIT_FOR and value and parse_lsn_token(value) is None:
        return f'invalid value for parameter "{name}": "{value}"', "Use the result of SHOW holdfast.lsn, or ''."
    return None


def build_error_statement(text: str, hint: str, sqlstate: str = "22023") -> bytes:
    """Build a statement that raises an error, by default invalid_parameter_value."""
    escaped = [part.replace("'", "''").replace("$", "") for part in (text, hint)]
    options = f"ERRCODE = '{sqlstate}', MESSAGE = '{escaped[0]}', HINT = '{escaped[1]}'"
    return f"DO $holdfast$ BEGIN RAISE EXCEPTION USING {options}; END $holdfast$".encode("latin-1")


def parse_setting_value(statement: Statement) -> str | None:
    """Return the value assigned by SET or by `set_config()` with literal arguments, or None for DEFAULT."""
    if statement.word(0) == "select":
        texts = [token.text for token in statement.tokens if token.kind is TokenKind.STRING]
        return texts[1] if len(texts) > 1 else None
    last = statement.tokens[-1]
    return None if last == (TokenKind.WORD, "default") else last.text


def get_proxy_setting(proxy_settings: Mapping[str, str], name: str) -> str:
    """Return a value from `SessionState.proxy_settings`, or an empty string if it is not set."""
    sql = proxy_settings.get(name)
    if sql is None:
        return ""
    statements = split_statements(sql.encode("latin-1"))
    return (parse_setting_value(statements[0]) or "").strip() if statements else ""


def parse_boolean(text: str) -> bool | None:
    """Parse the value of a Boolean parameter. Return None if it is malformed or abbreviated."""
    return _BOOLEANS.get(text.lower())


def parse_lsn_token(text: str) -> tuple[int, Lsn] | None:
    """Parse the `epoch:LSN` result of `SHOW holdfast.lsn`. Return None if it is malformed."""
    epoch, _, lsn = text.strip().partition(":")
    if not (epoch.isascii() and epoch.isdigit()):
        return None
    try:
        return int(epoch), Lsn.parse(lsn)
    except ValueError:
        return None


def get_wait_for_token(proxy_settings: Mapping[str, str], parameters: Mapping[str, str]) -> tuple[int, Lsn] | None:
    """Return the epoch and LSN of a session's ``holdfast.wait_for``, from SET or else from its startup parameters."""
    if WAIT_FOR in proxy_settings:
        return parse_lsn_token(get_proxy_setting(proxy_settings, WAIT_FOR))
    if "options" in parameters or WAIT_FOR in parameters:
        return parse_lsn_token(get_startup_setting(parameters, WAIT_FOR))
    return None


def rewrite_messages(buffer: bytes, frames: list[Frame]) -> tuple[bytes, list[Frame]]:
    """Apply `rewrite_sql` to every Query and Parse, and return the new buffer and frames."""
    if not any(kind in _SQL_MESSAGES and end - start <= _MESSAGE_BYTES_MAX for kind, start, end in frames):
        return buffer, frames
    if SETTING_PREFIX_BYTES not in buffer.lower():
        return buffer, frames
    parts: list[bytes] = []
    new_frames: list[Frame] = []
    position = 0
    for kind, start, end in frames:
        part = buffer[start:end]
        if kind == m.QUERY:
            replacement = rewrite_sql(part[HEADER_BYTES:-1])
            part = part if replacement is None else m.query(replacement)
        elif kind == m.PARSE and part.count(b"\0", HEADER_BYTES) >= 2:
            (name, sql), rest = m.read_strings(part, 2, HEADER_BYTES)
            replacement = rewrite_sql(sql)
            part = part if replacement is None else m.message(kind, name + b"\0" + replacement + b"\0" + part[rest:])
        parts.append(part)
        new_frames.append((kind, position, position + len(part)))
        position += len(part)
    return b"".join(parts), new_frames


def get_startup_route(parameters: Mapping[str, str]) -> str:
    """Return the route requested in the startup message, or an empty string if it is absent or invalid."""
    route = get_startup_setting(parameters, ROUTE)
    return route if route in ROUTES else ""


def get_startup_setting(parameters: Mapping[str, str], setting_name: str) -> str:
    """Return a setting given as a startup parameter or in `options`, or an empty string."""
    result = parameters.get(setting_name, "")
    arguments = parameters.get("options", "").replace("\\ ", "_").split()
    for index, argument in enumerate(arguments):
        for flag in ("-c", "--"):
            is_separate = argument == flag == "-c" and index + 1 < len(arguments)
            setting = arguments[index + 1] if is_separate else argument.removeprefix(flag)
            name, equals, value = setting.partition("=")
            if argument.startswith(flag) and equals and name.lower().replace("-", "_") == setting_name:
                result = value
    return result
