"""The statements that generated clients send. Their meaning is declared here, so no test depends on the proxy's lexer.

Each has at most one number, for which ``#`` stands. The number divided by `NUMBERS_PER_CLIENT` identifies a client.
"""

from dataclasses import dataclass
from enum import Enum, auto

NUMBERS_PER_CLIENT = 1000
SEPARATOR = b"; "
"""Separator of the statements of a Query. No literal or comment contains it."""
SETTING = "from_collapse_limit"
"""A parameter that accepts any number, and that the server does not report."""
SETTING_DEFAULT = "8"
SCHEMA = f"""
CREATE TABLE ledger (id int, note text);
CREATE FUNCTION add_entry(int) RETURNS int LANGUAGE sql AS 'INSERT INTO ledger VALUES ($1) RETURNING id';
CREATE FUNCTION deadlock(int) RETURNS int LANGUAGE plpgsql AS 'BEGIN RAISE deadlock_detected; END';
CREATE VIEW writing_view AS SELECT id, add_entry(id) AS entry FROM generate_series(1000, 19999) AS id;
CREATE VIEW report AS SELECT client, line, concat_ws('|',
    (SELECT coalesce(string_agg(id::text, ',' ORDER BY id), '') FROM ledger WHERE id / 1000 = client),
    current_setting('{SETTING}'),
    (SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid()), '') AS facts
  FROM generate_series(1, 19) AS client, generate_series(1, 2) AS line ORDER BY line;
CREATE VIEW slow_report AS TABLE report;
CREATE VIEW wide_report AS SELECT client, line, facts || repeat('x', 40000) AS facts FROM report;
CREATE VIEW huge_report AS SELECT client, line, facts || repeat('x', 300000) AS facts FROM report;
"""
"""The objects with which PostgreSQL behaves like the model, for clients 1 to 19."""


class Violation(Exception):
    """Behavior of the proxy that breaks one of its guarantees."""


class Action(Enum):
    BEGIN = auto()
    COMMIT = auto()
    ROLLBACK = auto()
    SAVEPOINT = auto()
    ROLLBACK_TO = auto()
    WRITE = auto()
    READ = auto()
    FAIL = auto()
    SET = auto()
    SET_LOCAL = auto()
    SHOW = auto()
    LOCK = auto()
    OTHER = auto()


@dataclass(frozen=True, eq=False)
class Template:
    text: bytes
    action: Action
    tag: bytes
    columns: int = 0
    setting: tuple[str, str] = ("", "")
    """The parameter and value that a SET assigns, or without which the text of a write has another meaning."""
    sqlstate: str = ""
    padding_bytes: int = 0

    @property
    def row_count(self) -> int:
        return 2 if self.action is Action.READ else min(self.columns, 1)


TEMPLATES: dict[bytes, Template] = {}


def _add(template: Template) -> Template:
    TEMPLATES[template.text] = template
    return template


def _add_insert(literal: bytes, setting: tuple[str, str] = ("", "")) -> Template:
    return _add(Template(b"INSERT INTO ledger VALUES (#, %b)" % literal, Action.WRITE, b"INSERT 0 1", 0, setting))


def _add_read(view: bytes, padding_bytes: int = 0) -> Template:
    text = b"SELECT #::int, line, facts FROM %b WHERE client = #::int / 10 / 100" % view
    return _add(Template(text, Action.READ, b"SELECT 2", 3, padding_bytes=padding_bytes))


def _add_set(name: str, value: str) -> Template:
    return _add(Template(f"SET {name} /* x */ = {value}".encode(), Action.SET, b"SET", 0, (name, value)))


BEGIN = _add(Template(b"BEGIN", Action.BEGIN, b"BEGIN"))
START = _add(Template(b"/* a /* b */ */ start transaction", Action.BEGIN, b"START TRANSACTION"))
BEGIN_READ_ONLY = _add(Template(b"BEGIN READ ONLY", Action.BEGIN, b"BEGIN"))
COMMIT = _add(Template(b"COMMIT", Action.COMMIT, b"COMMIT"))
END = _add(Template(b"-- it's done\nend", Action.COMMIT, b"COMMIT"))
COMMIT_AND_CHAIN = _add(Template(b"COMMIT AND CHAIN", Action.COMMIT, b"COMMIT"))
ROLLBACK = _add(Template(b"ROLLBACK", Action.ROLLBACK, b"ROLLBACK"))
SAVEPOINT = _add(Template(b"SAVEPOINT s", Action.SAVEPOINT, b"SAVEPOINT"))
ROLLBACK_TO = _add(Template(b"ROLLBACK TO s", Action.ROLLBACK_TO, b"ROLLBACK"))

INSERT = _add_insert(b"'x'")
HIDDEN_WRITE = _add(Template(b"SELECT entry FROM writing_view WHERE id = #", Action.WRITE, b"SELECT 1", 1))
WRITES = (
    *[INSERT] * 3,
    HIDDEN_WRITE,
    _add_insert(b"$a$';ROLLBACK;BEGIN;$a$"),
    _add(Template(b"INSERT INTO ledger VALUES (#) RETURNING id", Action.WRITE, b"INSERT 0 1", 1)),
    _add(Template(b"SELECT add_entry /* x */ (#)", Action.WRITE, b"SELECT 1", 1)),
)
AMBIGUOUS_INSERT = _add_insert(b"'a\\' -- ');ROLLBACK;BEGIN;SELECT (1\n", ("standard_conforming_strings", "on"))
"""A write that would be several statements with the other string syntax."""
DIALECTS = {
    _add_set(*setting): _add_insert(literal, setting)
    for setting, literal in (
        (("standard_conforming_strings", "off"), rb"'O\'Neil'"),
        (("client_encoding", "SJIS"), b"E'\x95\x5c'"),
        (("client_min_messages", "error"), b"'quiet'"),
    )
}
"""For a SET, a write that depends on it."""

READ = _add_read(b"report")
SLOW_READ = _add_read(b"slow_report")
WIDE_READ = _add_read(b"wide_report", 40_000)
HUGE_READ = _add_read(b"huge_report", 300_000)
DIVISION = _add(Template(b"SELECT # / (line - line) FROM report", Action.FAIL, b"", 1, sqlstate="22012"))
DEADLOCK = _add(Template(b"SELECT deadlock(#)", Action.FAIL, b"", 1, sqlstate="40P01"))

SET = _add_set(SETTING, "#")
SET_LOCAL = _add(Template(f"SET LOCAL {SETTING} = #".encode(), Action.SET_LOCAL, b"SET", 0, SET.setting))
SET_CONFIG = _add(
    Template(f"SELECT set_config('{SETTING}', (# + 0)::text, false)".encode(), Action.SET, b"SELECT 1", 1, SET.setting)
)
LOCK = _add(Template(b"SELECT #::int FROM pg_advisory_lock(#::int)", Action.LOCK, b"SELECT 1", 1))
SHOW_LSN = Template(b"SHOW holdfast.lsn", Action.OTHER, b"SELECT 1", 1)
