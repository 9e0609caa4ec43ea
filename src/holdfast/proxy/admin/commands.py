"""Parser for admin console commands."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Final

from holdfast.core.pgwire import messages as m
from holdfast.core.sql.lexer import Statement, TransactionControl, classify_control, split_standard
from holdfast.core.sql.script import strip_comments

HELP: Final = """
	SHOW HELP|CONFIG|DATABASES|POOLS|CLIENTS|SERVERS|USERS|VERSION
	SHOW FDS|SOCKETS|ACTIVE_SOCKETS|LISTS|MEM
	SHOW DNS_HOSTS|DNS_ZONES
	SHOW STATS|STATS_TOTALS|STATS_AVERAGES|TOTALS
	RELOAD"""

_NO_PAUSE: Final = "`holdfast switchover` and `holdfast restart --rolling` hold new transactions by themselves."
_ALLOW_CONNECTIONS: Final = "Run ALTER DATABASE ... ALLOW_CONNECTIONS on the primary."
_NO_RECONNECT: Final = (
    "The proxy replaces server connections by itself when the primary or its TLS settings change. "
    "Use pg_terminate_backend() to close others."
)
_UNSUPPORTED_HINTS: Final = {
    "pause": _NO_PAUSE,
    "resume": _NO_PAUSE,
    "suspend": _NO_PAUSE,
    "kill": "Use pg_terminate_backend() on the server.",
    "disable": _ALLOW_CONNECTIONS,
    "enable": _ALLOW_CONNECTIONS,
    "reconnect": _NO_RECONNECT,
    "wait_close": _NO_RECONNECT,
    "set": "Edit the proxy's configuration file, and run RELOAD.",
    "shutdown": "Stop `holdfast run proxy` with SIGTERM or through its service manager.",
}
"""PgBouncer's other commands, each with its replacement."""

_COMMAND = re.compile(r"\s*(?P<verb>\w+)(?P<rest>.*?)\s*\Z", re.DOTALL)
_NAME = re.compile(r"""\s+(?:"(?P<quoted>(?:[^"]|"")+)"|'(?P<text>[^']+)'|(?P<bare>[^\s"';]+))\Z""", re.DOTALL)
_SESSION_SETTING = re.compile(
    r"\s+(application_name|bytea_output|client_(encoding|min_messages)|datestyle|extra_float_digits|intervalstyle"
    r"|search_path|standard_conforming_strings|statement_timeout|timezone)(\s*=|\s+to\s)",
    re.IGNORECASE,
)
"""Parameters that drivers set in every session. The console accepts and ignores them."""


class ConsoleError(Exception):
    """A console command failed. ``report`` is the error for the client."""

    def __init__(self, sqlstate: str, text: str, hint: str | None = None) -> None:
        super().__init__(text)
        self.report = m.error(sqlstate, text, hint=hint)


@dataclass(frozen=True, slots=True)
class ConsoleCommand:
    """A parsed command. ``verb`` is in lower case."""

    verb: str
    table: str = ""
    """The argument of SHOW, in lower case."""


def parse_commands(sql: bytes) -> list[ConsoleCommand]:
    """Parse the commands of one query string. Raises `ConsoleError`."""
    return [_parse_command(statement) for statement in split_standard(sql)]


def _parse_command(statement: Statement) -> ConsoleCommand:
    control = classify_control(statement)
    if control in (TransactionControl.BEGIN, TransactionControl.COMMIT, TransactionControl.ROLLBACK):
        return ConsoleCommand(control.value)
    try:
        text = strip_comments(statement.sql).decode()
    except UnicodeDecodeError:
        raise ConsoleError("22021", "the command is not valid UTF-8") from None
    match = _COMMAND.match(text)
    if match is None:
        raise _build_syntax_error(text)
    verb = match["verb"].lower()
    rest = match["rest"]
    if (verb == "reload" and not rest) or (verb == "set" and _SESSION_SETTING.match(rest)):
        return ConsoleCommand(verb)
    if verb in _UNSUPPORTED_HINTS:
        raise ConsoleError("0A000", f"{verb.upper()} is not supported", _UNSUPPORTED_HINTS[verb])
    name = _NAME.match(rest)
    if verb != "show" or name is None:
        raise _build_syntax_error(text)
    return ConsoleCommand(verb, (name["quoted"] or name["text"] or name["bare"]).lower())


def _build_syntax_error(text: str) -> ConsoleError:
    hint = "The admin console does not accept SQL. Connect to another database to run queries."
    return ConsoleError("42601", f"invalid command '{text.strip()[:200]}', use SHOW HELP;", hint)
