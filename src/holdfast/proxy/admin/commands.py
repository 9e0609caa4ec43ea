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
	SET key = arg
	RELOAD
	PAUSE [<db>]
	RESUME [<db>]
	DISABLE <db>
	ENABLE <db>
	RECONNECT [<db>]
	KILL <db>
	WAIT_CLOSE [<db>]"""

_DATABASE_OPTIONAL: Final = frozenset(("pause", "resume", "reconnect", "wait_close"))
"""Commands that apply to all databases if none is named."""
_DATABASE_REQUIRED: Final = frozenset(("disable", "enable", "kill"))

_UNSUPPORTED_HINTS: Final = {
    "suspend": "Use PAUSE to hold new statements, or SIGTERM to stop the proxy between transactions.",
    "shutdown": "Stop `holdfast run proxy` with SIGTERM or through its service manager.",
}

_COMMAND = re.compile(r"\s*(?P<verb>\w+)(?P<rest>.*?)\s*\Z", re.DOTALL)
_NAME = re.compile(r"""\s+(?:"(?P<quoted>(?:[^"]|"")+)"|'(?P<text>[^']+)'|(?P<bare>[^\s"';]+))\Z""", re.DOTALL)
_SETTING = re.compile(
    r"\s+(?P<key>[\w.]+)(?:\s*=\s*|\s+to\s+)(?P<value>'(?:[^']|'')*'|.*)\Z", re.DOTALL | re.IGNORECASE
)


class ConsoleError(Exception):
    """A console command failed. ``report`` is the error for the client."""

    def __init__(self, sqlstate: str, text: str, hint: str | None = None) -> None:
        super().__init__(text)
        self.report = m.error(sqlstate, text, hint=hint)


@dataclass(frozen=True, slots=True)
class ConsoleCommand:
    """A parsed command. ``verb`` is in lower case."""

    verb: str
    name: str | None = None
    """The SHOW table in lower case, or the database or setting as written. None stands for all databases."""
    value: str = ""

    @property
    def tag(self) -> str:
        """The CommandComplete tag."""
        return f"SET {self.name}={self.value}" if self.verb == "set" else self.verb.upper()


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
    if verb in _UNSUPPORTED_HINTS:
        raise ConsoleError("0A000", f"{verb.upper()} is not supported", _UNSUPPORTED_HINTS[verb])
    rest = match["rest"]
    if verb == "set" and (setting := _SETTING.match(rest)) is not None:
        value = setting["value"]
        is_quoted = len(value) > 1 and value.startswith("'") and value.endswith("'")
        return ConsoleCommand(verb, setting["key"], value[1:-1].replace("''", "'") if is_quoted else value)
    if verb == "reload" and not rest:
        return ConsoleCommand(verb)
    if verb in _DATABASE_OPTIONAL and not rest:
        return ConsoleCommand(verb)
    name_match = _NAME.match(rest)
    if name_match is not None and (verb == "show" or verb in _DATABASE_OPTIONAL or verb in _DATABASE_REQUIRED):
        name = (
            name_match["quoted"].replace('""', '"')
            if name_match["quoted"]
            else name_match["text"] or name_match["bare"]
        )
        return ConsoleCommand(verb, name.lower() if verb == "show" else name)
    if verb in _DATABASE_REQUIRED and not rest:
        raise ConsoleError("42601", "a database is required", f"{verb.upper()} <db>")
    raise _build_syntax_error(text)


def _build_syntax_error(text: str) -> ConsoleError:
    hint = "The admin console does not accept SQL. Connect to another database to run queries."
    return ConsoleError("42601", f"invalid command '{text.strip()[:200]}', use SHOW HELP;", hint)
