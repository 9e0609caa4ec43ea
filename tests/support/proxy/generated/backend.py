"""A model of a PostgreSQL backend, without I/O. ``test_generated_model.py`` compares it with a real one."""

import re
import struct
from collections.abc import Generator, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import lru_cache

from holdfast.core.pgwire import messages as m
from tests.support.proxy.generated import statements as s
from tests.support.proxy.generated.ledger import Commit, Ledger, to_lsn
from tests.support.proxy.generated.statements import Action, Template, Violation

Row = Sequence[bytes | None]
_NUMBER = re.compile(rb"\d{4,}|\$1")
_REPORTED = {
    "application_name": "",
    "client_encoding": "UTF8",
    "default_transaction_read_only": "off",
    "server_encoding": "UTF8",
    "server_version": "18.0",
    "standard_conforming_strings": "on",
}
_DEFAULTS = {
    **_REPORTED,
    s.SETTING: s.SETTING_DEFAULT,
    "client_min_messages": "notice",
    "default_transaction_isolation": "read committed",
    "jit": "on",
    "lc_messages": "C",
    "log_min_messages": "warning",
    "role": "none",
    "server_version_num": "180000",
    "statement_timeout": "0",
    "synchronous_commit": "on",
    "wal_block_size": "8192",
    "wal_segment_size": "16MB",
}
_EMIT_MESSAGE_OID = 3577
_COLUMN = b"c\0" + struct.pack("!IHIhih", 0, 0, 25, -1, -1, 0)
_PARSED = m.message(m.PARSE_COMPLETE)
_BOUND = m.message(m.BIND_COMPLETE)
_CLOSED = m.message(m.CLOSE_COMPLETE)
_read_bind = lru_cache(maxsize=64)(m.read_bind)
_ENDS_FAILURE = (Action.COMMIT, Action.ROLLBACK, Action.ROLLBACK_TO)


class Wait(Enum):
    """A point at which time may pass, and a signal may arrive."""

    STATEMENT = auto()
    SLOW_STATEMENT = auto()
    LOCK = auto()
    COMMIT = auto()
    """Before the commit record, as for the lock of a deferred constraint."""
    REPLICATION = auto()


Steps = Generator[Wait]


class SqlError(Exception):
    """An error with a SQLSTATE as its argument. The driver throws 57014 into `Steps` to cancel a statement."""


@dataclass
class Portal:
    template: Template
    values: Row
    rows: list[Row] | None = None


@dataclass
class Work:
    """The uncommitted effects of a transaction."""

    writes: list[int] = field(default_factory=list)
    settings: dict[str, str] = field(default_factory=dict)
    """All session-level values, including those from earlier transactions."""
    local_settings: dict[str, str] = field(default_factory=dict)
    token: bytes = b""

    def copy(self) -> Work:
        return Work(self.writes[:], dict(self.settings), dict(self.local_settings), self.token)


def build_report(severity: str, sqlstate: str, text: str = "", routine: str = "model") -> bytes:
    """Encode an error or warning. Only those of a server name a routine."""
    kind = m.NOTICE if severity == "WARNING" else m.ERROR
    return m.ErrorReport(severity, sqlstate, text or "raised by the server", routine=routine).encode(kind)


def split_messages(data: bytes) -> tuple[list[tuple[int, bytes]], bytes]:
    """Return the type and body of each complete message, and the remaining bytes."""
    messages = []
    start = 0
    while start + 5 <= len(data):
        end = start + 1 + int.from_bytes(data[start + 1 : start + 5])
        if end > len(data):
            break
        messages.append((data[start], data[start + 5 : end]))
        start = end
    return messages, data[start:]


def encode_row(row: Row) -> bytes:
    fields = [b"\xff\xff\xff\xff" if value is None else len(value).to_bytes(4) + value for value in row]
    return len(row).to_bytes(2) + b"".join(fields)


@lru_cache(maxsize=4096)
def _parse(text: bytes) -> tuple[Template, Row]:
    """Return the meaning of one statement of a client or of the proxy, and its number."""
    if template := s.TEMPLATES.get(_NUMBER.sub(b"#", text)):
        return template, _NUMBER.findall(text)[:1]
    text = text.replace(b" /* holdfast */", b"")
    lowered = text.lower()
    if lowered.startswith(b"rollback to"):
        return Template(text, Action.ROLLBACK_TO, b"ROLLBACK"), ()
    if lowered.startswith(b"show "):
        return Template(text, Action.SHOW, b"SHOW", 1, (lowered[5:].decode(), "")), ()
    for control in (s.BEGIN, s.COMMIT, s.ROLLBACK, s.START, s.SAVEPOINT):
        if lowered.startswith(control.tag.lower()):
            return Template(text, control.action, control.tag), ()
    if match := re.fullmatch(r"(?i)SET (LOCAL )?\"?([\w.]+)\"? (?:=|TO) E?'?(.*?)'?", text.decode("latin-1")):
        is_local = match[1] or match[2] == "transaction_read_only"
        return Template(text, Action.SET_LOCAL if is_local else Action.SET, b"SET", 0, (match[2], match[3])), ()
    if match := re.search(r"ERRCODE = '(\w+)'", text.decode("latin-1")):
        return Template(text, Action.FAIL, b"", sqlstate=match[1]), ()
    if lowered.startswith((b"reset", b"discard")):
        return Template(text, Action.OTHER, b"RESET" if lowered.startswith(b"reset") else text), ()
    return Template(text, Action.OTHER, b"SELECT 1", 1), ()


class Backend:
    """One session of a server. A subclass delivers `output` and answers the proxy's own queries."""

    def __init__(self, ledger: Ledger, login: dict[str, str]) -> None:
        self.ledger = ledger
        self.output = b""
        self.status = m.IDLE
        self.defaults = {**_DEFAULTS, **login}
        self.work = Work()
        self.locks = 0
        self.commit_position = 0
        self._settings: dict[str, str] = {}
        self._reported: dict[str, str] = {}
        self._savepoint: Work | None = None
        self._prepared: dict[bytes, bytes] = {}
        self._portals: dict[bytes, Portal] = {}
        self._is_skipping = False
        self._is_in_pipeline = False

    def flush(self) -> None:
        """Deliver `output`, at the points at which PostgreSQL does."""

    def on_statement(self, template: Template, number: int) -> None:
        """Observe a statement that is about to take effect."""

    def get_replay_position(self) -> int | None:
        """Return the position that a standby has replayed, or None on a primary."""
        return None

    def answer(self, text: bytes, values: Row) -> list[Row]:
        """Run a query of the proxy."""
        if b"pg_logical_emit_message" in text:
            is_skipped = b"if_assigned" in text and not self.work.writes
            return [[None if is_skipped else self._emit_token(values[0])]]
        if b"from pg_db_role_setting" in text:  # the model has no ALTER ROLE
            return []
        if text == b"RESET ALL":
            self.work.settings.clear()
            self.work.local_settings.clear()
        elif text not in (b"RESET ROLE", b"RESET SESSION AUTHORIZATION", b"DISCARD SEQUENCES", b"SELECT 1"):
            raise Violation(f"the model does not know this statement: {text!r}")
        return []

    def get_setting(self, name: str) -> str:
        return self.work.local_settings.get(name, self.work.settings.get(name, self.defaults.get(name, "")))

    @property
    def is_idle(self) -> bool:
        return self.status == m.IDLE and not self._is_skipping and not self._is_in_pipeline

    def send_ready(self) -> None:
        values = self.defaults | self.work.settings | self.work.local_settings
        for name in _REPORTED:
            value = values[name]
            if self._reported.get(name) != value:
                self._reported[name] = value
                self.output += m.parameter_status(name, value)
        self.output += m.ready_for_query(self.status)
        self.flush()

    def warn_unreplicated(self, sqlstate: str, text: str) -> None:
        if self.get_setting("client_min_messages") != "error":
            self.output += build_report("WARNING", sqlstate, text, "SyncRepWaitForLSN")
            self.flush()

    def process(self, kind: int, body: bytes) -> Steps:
        """Handle one message."""
        if self._is_skipping and kind != m.SYNC:
            return
        ends_batch = kind in (m.QUERY, m.SYNC, m.FUNCTION_CALL)
        self._is_skipping = False
        try:
            if kind == m.QUERY:
                yield from self._run_query(body[:-1])
            elif kind == m.EXECUTE:
                self._is_in_pipeline = True
                tag = yield from self._execute(self._get_portal(body[:-5]), int.from_bytes(body[-4:]))
                self.output += tag
            elif kind != m.SYNC:
                self._process_immediately(kind, body)
            if ends_batch and self.status == m.IDLE:
                yield from self._commit()
        except SqlError as error:
            self.output += build_report("ERROR", error.args[0])
            self.flush()
            self._is_skipping = not ends_batch
            if self.status == m.IDLE:
                self._end_transaction()
            else:
                self.status = m.IN_FAILED_TRANSACTION
        if ends_batch:
            self.send_ready()

    def _process_immediately(self, kind: int, body: bytes) -> None:
        if kind == m.PARSE:
            name, text, _ = body.split(b"\0", 2)
            if not name:
                self._prepared.pop(name, None)
            self._check_not_failed(_parse(text)[0])
            if name in self._prepared:
                raise SqlError("42P05")
            self._prepared[name] = text
            self.output += _PARSED
        elif kind == m.BIND:
            bind = _read_bind(body)
            template, values = _parse(self._get_prepared(bind.statement))
            self._check_not_failed(template)
            if bind.portal and bind.portal in self._portals:
                raise SqlError("42P03")
            self._portals[bind.portal] = Portal(template, bind.values or values)
            self.output += _BOUND
        elif kind == m.DESCRIBE and body.startswith(b"S"):
            text = self._get_prepared(body[1:-1])
            if _parse(text)[0].columns:
                self._check_not_failed(s.READ)
            self.output += m.message(m.PARAMETER_DESCRIPTION, b"\0\1\0\0\0\x17" if b"$1" in text else b"\0\0")
            self._describe(_parse(text)[0])
        elif kind == m.DESCRIBE:
            self._describe(self._get_portal(body[1:-1]).template)
        elif kind == m.CLOSE:
            (self._prepared if body.startswith(b"S") else self._portals).pop(body[1:-1], None)
            self.output += _CLOSED
        elif kind == m.FUNCTION_CALL and int.from_bytes(body[:4]) == _EMIT_MESSAGE_OID:
            self._check_not_failed(s.INSERT)
            lsn = self._emit_token(m.read_data_row(body[8:])[2])
            self.output += m.message(m.FUNCTION_RESULT, encode_row([lsn])[2:])
        elif kind == m.FLUSH:
            self.flush()
        else:
            raise Violation(f"invalid message to a server: {chr(kind)} {body[:60]!r}")

    def _get_prepared(self, name: bytes) -> bytes:
        if name not in self._prepared:
            raise SqlError("26000")
        return self._prepared[name]

    def _get_portal(self, name: bytes) -> Portal:
        if name not in self._portals:
            raise SqlError("34000")
        return self._portals[name]

    def _check_not_failed(self, template: Template) -> None:
        if self.status == m.IN_FAILED_TRANSACTION and template.action not in _ENDS_FAILURE:
            raise SqlError("25P02")

    def _describe(self, template: Template) -> None:
        if template.columns:
            self.output += m.message(m.ROW_DESCRIPTION, template.columns.to_bytes(2) + _COLUMN * template.columns)
        else:
            self.output += m.message(m.NO_DATA)

    def _emit_token(self, content: bytes | None) -> bytes:
        if self.get_replay_position() is not None:
            raise SqlError("55000")
        self.work.token = content or b""
        return int(to_lsn(len(self.ledger.commits))).to_bytes(8)

    def _run_query(self, sql: bytes) -> Steps:
        if self._is_in_pipeline and self.status == m.IDLE:
            raise Violation("Query between Execute and Sync: PostgreSQL 18 leaves the implicit transaction open")
        self._prepared.pop(b"", None)
        tag = b""
        for text in sql.split(s.SEPARATOR):
            self.output += tag
            portal = Portal(*_parse(text.strip()))
            self._check_not_failed(portal.template)
            if portal.template.columns:
                self._describe(portal.template)
            tag = yield from self._execute(portal, 0)
        if self.status == m.IDLE:
            yield from self._commit()
        self.output += tag

    def _execute(self, portal: Portal, row_limit: int) -> Generator[Wait, None, bytes]:
        """Send the rows, and return the message that ends them."""
        template = portal.template
        self._check_not_failed(template)
        tag = template.tag
        if template.action is Action.COMMIT:
            if self.status == m.IN_FAILED_TRANSACTION:
                tag = b"ROLLBACK"
                self._end_transaction()
            yield from self._commit()
            if template is s.COMMIT_AND_CHAIN:
                self.status = m.IN_TRANSACTION
        elif portal.rows is None:
            if template is s.SLOW_READ:
                yield Wait.SLOW_STATEMENT
            elif template is s.DEADLOCK:
                yield Wait.LOCK
            elif tag.startswith((b"SELECT", b"INSERT")):
                yield Wait.STATEMENT
            portal.rows = self._run(template, portal.values)
        rows = portal.rows or []
        count = row_limit or len(rows)
        portal.rows = rows[count:]
        for row in rows[:count]:
            self.output += m.message(m.DATA_ROW, encode_row(row))
        if row_limit:
            return m.message(m.PORTAL_SUSPENDED)
        if tag.startswith(b"SELECT"):
            tag = b"SELECT %d" % count
        return m.message(m.COMMAND_COMPLETE, tag + b"\0")

    def _run(self, template: Template, values: Row) -> list[Row]:
        if template.action is Action.OTHER:
            return self.answer(template.text, values)
        number = int(values[0] or 0) if values else 0
        self.on_statement(template, number)
        name, value = template.setting
        match template.action:
            case Action.READ:
                return self._read(template, number)
            case Action.SHOW:
                return [[self.get_setting(name).encode()]]
            case Action.WRITE:
                self._write(template, number)
            case Action.BEGIN:
                self.status = m.IN_TRANSACTION
                if b"READ ONLY" in template.text:
                    self.work.local_settings["transaction_read_only"] = "on"
            case Action.ROLLBACK:
                self._end_transaction()
            case Action.SAVEPOINT:
                self._savepoint = self.work.copy()
            case Action.ROLLBACK_TO:
                if self._savepoint is None:
                    raise SqlError("3B001")
                self.work = self._savepoint.copy()
                self.status = m.IN_TRANSACTION
            case Action.SET:
                self.work.settings[name] = value.replace("#", str(number))
                self.work.local_settings.pop(name, None)
            case Action.SET_LOCAL:
                self.work.local_settings[name] = value.replace("#", str(number))
            case Action.LOCK:
                self.locks += 1
            case Action.FAIL:
                raise SqlError(template.sqlstate)
        return [values] if template.columns else []

    def _write(self, template: Template, number: int) -> None:
        name, value = template.setting
        if self.get_setting(name) != value:
            raise Violation(f"lost setting: write {number} ran without {name} = {value}")
        modes = (self.get_setting("transaction_read_only"), self.get_setting("default_transaction_read_only"))
        if "on" in modes or self.get_replay_position() is not None:
            raise SqlError("25006")
        self.work.writes.append(number)

    def _read(self, template: Template, number: int) -> list[Row]:
        position = self.get_replay_position()
        visible = [write for write, end in self.ledger.positions.items() if position is None or end <= position]
        client = number // s.NUMBERS_PER_CLIENT
        writes = sorted(write for write in visible + self.work.writes if write // s.NUMBERS_PER_CLIENT == client)
        facts = f"{','.join(map(str, writes))}|{self.get_setting(s.SETTING)}|{self.locks}|"
        return [[b"%d" % number, line, facts.encode() + b"x" * template.padding_bytes] for line in (b"1", b"2")]

    def _commit(self) -> Steps:
        work = self.work
        self.status = m.IDLE
        if work.writes or work.token:
            yield Wait.COMMIT
            self.commit_position = self.ledger.commit(Commit(work.writes, work.token))
            try:
                yield Wait.REPLICATION
            except SqlError:
                self.warn_unreplicated("01000", "canceling wait for synchronous replication due to user request")
        self._settings = work.settings
        self._end_transaction()

    def _end_transaction(self) -> None:
        self.status = m.IDLE
        self.work = Work([], dict(self._settings), {})
        self._savepoint = None
        self._is_in_pipeline = False
        self._portals.clear()
