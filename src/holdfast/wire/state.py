"""What a session holds, and how it is replayed on another server."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final

from holdfast.wire import messages as m
from holdfast.wire.effects import Effect, Pin, Verb, body_of, effects_of, executes, may_have_effect, names_temporary
from holdfast.wire.frames import HEADER_BYTES
from holdfast.wire.held import NONE, Held, Kept
from holdfast.wire.own import PREFIX, WAIT_FOR, get_token, token_of
from holdfast.wire.script import Script, code_of, texts_of
from holdfast.wire.shapes import build_definition
from holdfast.wire.sql import LONG_BYTES, Control, Kind, Statement, control_of, savepoint_of, split_statements
from holdfast.wire.startup import Login

LOST_SAVEPOINT = "holdfast_transaction_lost_with_its_server"
"""Rolling back to it, which does not exist, makes a fresh transaction a failed one; the server's log shows the name."""


_PINS: Final = {b"lock": Pin.ADVISORY_LOCK, b"temporary": Pin.TEMPORARY, b"listen": Pin.LISTEN, b"cursor": Pin.CURSOR}
_OF_TRANSACTION: Final = frozenset(("transaction_isolation", "transaction_read_only", "transaction_deferrable"))
_taints = itertools.count(1)
_ABOUT_TRANSACTIONS: Final = frozenset(
    (Control.COMMIT, Control.ROLLBACK, Control.SAVEPOINT, Control.ROLLBACK_TO, Control.RELEASE)
)


@dataclass(frozen=True, slots=True)
class ReplayStep:
    """One thing to send to a fresh server before the client's next statement.

    ``name`` is the prepared statement that it makes, if any. The statement is stale if the step fails, or
    describes another ``shape`` than the given one. ``may_fail`` steps are meant to.
    """

    message: bytes
    name: bytes | None = None
    may_fail: bool = False
    shape: bytes = b""


@dataclass(slots=True)
class Dropped:
    """Prepared statements that SQL took away: the names and messages of those that a Parse had made."""

    parses: dict[bytes, bytes] = field(default_factory=dict)
    all: bool = False
    """Everything on the server's session went with them."""


class SessionState(Kept):
    """The part of a session that its server keeps and that another server must be told again."""

    __slots__ = ("_cursors", "_dropped", "_script", "has_run_ddl", "own", "substituted")

    def __init__(self) -> None:
        super().__init__()
        self.own: dict[str, str] = {}
        """As ``settings``, those that are meant for the proxy (`wire.own`): no other server needs to be told."""
        self.substituted: frozenset[bytes] = NONE
        """Statements that were stale on this server. It lists them as protocol-level, even if PREPARE made them."""
        self.has_run_ddl = False
        """A permanent object was created or altered; reset by the reader."""
        self._dropped = Dropped()
        self._cursors: frozenset[str] = NONE
        """Names of those WITH HOLD that are open."""
        self._script: Script | None = None  # what is being completed, if it is long

    def completed(self, sql: bytes, index: int, tag: bytes, values: Sequence[bytes | None] = ()) -> None:
        """Statement ``index`` of ``sql`` ended with the CommandComplete ``tag``."""
        if len(sql) > LONG_BYTES:
            if self._script is None or self._script.sql is not sql:
                self._script = Script(sql)
            sql, index = self._script.text_of(index), 0
        if not may_have_effect(tag, sql):
            return
        if tag.startswith((b"CREATE", b"ALTER")) and not (tag == b"CREATE TABLE" and names_temporary(sql.lower())):
            self.has_run_ddl = True
        if tag in (b"SET", b"RESET") or b"set_config" in sql.lower():
            self._taint = b"%d" % next(_taints)
        statements = split_statements(sql)
        if index >= len(statements):
            return
        statement = statements[index]
        control = control_of(statement)
        if control in _ABOUT_TRANSACTIONS:
            self._controlled(control, statement, tag)
            return
        for effect in self._effects_of(statement, values):
            if effect.is_transactional:
                self._uncommitted.append(effect)
            else:
                self._apply(effect)

    def _effects_of(self, statement: Statement, values: Sequence[bytes | None] = ()) -> list[Effect]:
        own = effects_of(statement, values)
        # The values are expressions here: a setting made of them is not known.
        return own + [effect for each in self._executed_by(statement) for effect in effects_of(body_of(each))]

    def _executed_by(self, statement: Statement) -> Iterator[Statement]:
        """What is prepared and executed: EXECUTE p, also behind EXPLAIN ANALYZE or CREATE TABLE … AS."""
        for index, token in enumerate(statement.tokens):
            if token == (Kind.WORD, "execute"):
                yield from split_statements(self._text_of(statement.name(index + 1).encode("latin-1")))

    def _text_of(self, name: bytes) -> bytes:
        """The text that made a prepared statement; empty if there is none of that name."""
        message = self.prepared.get(name)
        if message is None:
            return b""
        body = message[HEADER_BYTES:]
        return body.split(b"\0")[0 if message[0] == m.QUERY else 1]

    def _controlled(self, control: Control, statement: Statement, tag: bytes) -> None:
        if control is Control.SAVEPOINT:
            self._uncommitted.append(savepoint_of(statement))
        elif control is Control.ROLLBACK_TO:
            name = savepoint_of(statement)
            while self._uncommitted and self._uncommitted[-1] != name:
                self._uncommitted.pop()
        elif control is Control.RELEASE:
            self._release(savepoint_of(statement))
        elif tag.startswith(b"ROLLBACK"):  # also the answer to COMMIT in a failed transaction
            self._uncommitted.clear()
        else:
            self._commit()

    def _release(self, name: str) -> None:
        """A savepoint is gone, and those that were made after it; another one of that name may be before it."""
        kept: list[Effect | str] = []
        while self._uncommitted:
            last = self._uncommitted.pop()
            if isinstance(last, Effect):
                kept.append(last)
            elif last == name:
                break
        self._uncommitted += reversed(kept)

    def ended(self, status: int, failed: bool) -> None:
        """ReadyForQuery: ends an implicit transaction."""
        self._script = None
        if status == m.IDLE:
            self._taint = b""
        if not self._uncommitted or status != m.IDLE:
            return
        if failed:
            self._uncommitted.clear()
        else:
            self._commit()

    def failed(self, sql: bytes) -> None:
        """A statement failed. A session-level advisory lock that it took before is kept nevertheless."""
        code = code_of(sql)
        texts = self.find_executed(sql) if executes(code) else []
        if b"advisory" in code or any(b"advisory" in text.lower() for text in texts):
            self.pins |= {Pin.ADVISORY_LOCK}

    def find_executed(self, sql: bytes) -> list[bytes]:
        """Return the texts of the prepared statements that ``sql`` runs with EXECUTE."""
        statements = [each for text in texts_of(sql) if executes(code_of(text)) for each in split_statements(text)]
        return [each.text.encode("latin-1") for statement in statements for each in self._executed_by(statement)]

    def reconcile(self, rows: Sequence[Sequence[bytes]], login: Login) -> None:
        """Replace the state inferred from SQL text with the server's rows (`inspection.build_state_query`)."""
        pins = {_PINS[kind] for kind, _, _ in rows if kind in _PINS} | (self.pins & {Pin.UNNAMED_SETTING})
        self._cursors = frozenset(name.decode("latin-1") for kind, name, _ in rows if kind == b"cursor") or NONE
        prepared = {name for kind, name, _ in rows if kind == b"prepared"}
        if prepared - self.prepared_by_sql:
            pins.add(Pin.PREPARED)
        self._drop_prepared(self.prepared_by_sql - prepared - self.substituted)
        initial = {
            "application_name": login.parameters.get("application_name", "").encode(errors="surrogateescape"),
            "session authorization": login.user.encode(errors="surrogateescape"),
            "role": next(value for kind, _, value in rows if kind == b"initial role"),
        }
        for kind, name, value in rows:
            key = "session authorization" if name == b"session_authorization" else name.decode("latin-1")
            if key == WAIT_FOR and kind == b"set":
                self._raise_token(value.decode("latin-1"), login)
            if key in _OF_TRANSACTION or key.startswith(PREFIX):
                continue
            if kind == b"default" or (kind in (b"identity", b"set") and initial.get(key) == value):
                self.settings.pop(key, None)
                self.has_reset_name |= key == "application_name" and initial[key] != value
            elif kind in (b"identity", b"set") or (kind in (b"initial", b"privileged") and key in self.settings):
                if key == "session authorization" and key not in self.settings:
                    self.settings.pop("role", None)  # the role follows in the next row, and must be replayed later
                self.settings[key] = _build_set(name, value)
            elif kind == b"privileged":
                pins.add(Pin.PRIVILEGED_SETTING)
        self.pins, self._settings_mark = frozenset(pins) or NONE, None

    @property
    def may_create_temporary(self) -> bool:
        """Whether ``search_path`` names ``pg_temp``, so that a plain CREATE may make a temporary object."""
        sql = self.settings.get("search_path", "")
        return "pg_temp" in sql or b"pg_temp".hex() in sql  # see `_build_set`

    def _raise_token(self, text: str, login: Login) -> None:
        """Adopt a token that the server reports. It may be another client's, but waiting for more is safe."""
        found, known = token_of(text), get_token(self.own, login.parameters)
        if found is not None and (known is None or found > known):
            self.own[WAIT_FOR] = f"SET {WAIT_FOR} = '{found[0]}:{found[1]}'"

    def lost(self) -> None:
        """The server is gone, and what was not committed with it."""
        self._uncommitted.clear()
        self._taint = b""

    def take_dropped(self) -> Dropped | None:
        """What DEALLOCATE and DISCARD took away since this was last asked, if anything."""
        dropped = self._dropped
        if not (dropped.parses or dropped.all):
            return None
        self._dropped = Dropped()
        return dropped

    def _commit(self) -> None:
        for effect in self._uncommitted:
            if isinstance(effect, Effect):
                self._apply(effect)
        self._uncommitted.clear()

    def _apply(self, effect: Effect) -> None:
        self._settings_mark = None
        match effect.verb:
            case Verb.SET:
                self._unset(effect.key)
                kept = self.own if effect.key.startswith(PREFIX) else self.settings
                kept[effect.key] = effect.sql
            case Verb.RESET:
                self._unset(effect.key)
                self.has_reset_name |= effect.key == "application_name"
            case Verb.RESET_ALL:
                self.has_reset_name = True
                self.pins -= {Pin.UNNAMED_SETTING}
                whose = ("session authorization", "role")
                self.settings = {key: sql for key, sql in self.settings.items() if key in whose}
                self.own.clear()
            case Verb.PIN if effect.pin is not None:
                self.pins |= {effect.pin}
                if effect.pin is Pin.CURSOR:
                    self._cursors |= {effect.key}
            case Verb.UNPIN if effect.pin is Pin.CURSOR:
                self._cursors = self._cursors - {effect.key} if effect.key else NONE
                if not self._cursors:
                    self.pins -= {Pin.CURSOR}
            case Verb.UNPIN if effect.pin is not None:
                self.pins -= {effect.pin}
            case Verb.PREPARE:
                name = effect.key.encode("latin-1")
                self.parsed(name, m.query(effect.sql.encode("latin-1")))
                self.prepared_by_sql |= {name}
            case Verb.DEALLOCATE:
                self._drop_prepared([effect.key.encode("latin-1")])
            case Verb.DEALLOCATE_ALL:
                self._drop_prepared(filter(None, list(self.prepared)))  # the unnamed one stays
                self._dropped.all = True
            case Verb.DISCARD_ALL:
                self.has_reset_name = True
                self.settings.clear()
                self.own.clear()
                self.pins = self._cursors = NONE
                self._drop_prepared(filter(None, list(self.prepared)))  # the unnamed one stays
                self._dropped.all = True

    def _unset(self, key: str) -> None:
        self.settings.pop(key, None)
        self.own.pop(key, None)
        if key == "session authorization":  # it takes the role with it
            self.settings.pop("role", None)

    def _drop_prepared(self, names: Iterable[bytes]) -> None:
        for name in names:
            message = self.prepared.get(name)
            if message is not None and message[0] == m.PARSE:
                self._dropped.parses[name] = message
            self.closed(name)

    def replay(self, status: int) -> list[ReplayStep]:
        """What makes a fresh server's session this one; ``status`` other than idle makes a failed transaction of it.

        Each step is answered up to one ReadyForQuery.
        """
        return [*self._settings_steps(), *self._prepared_steps(self.prepared), *_transaction_steps(status)]

    def replay_shared(self, status: int, held: Held, application_name: str) -> list[ReplayStep]:
        """The same for a connection that another session used before: only what differs.

        ``application_name`` is this client's own. Prepared statements of the protocol are made when they are used.
        """
        settings = self.settings_shared(held, application_name)
        return [*settings, *self._prepared_steps(self.prepared_by_sql), *_transaction_steps(status)]

    def settings_shared(self, held: Held, application_name: str) -> list[ReplayStep]:
        """Of `replay_shared`, what has to do with settings."""
        steps: list[ReplayStep] = []
        named = "application_name" in self.settings
        if list(held.settings.items()) != list(self.settings.items()) or not (
            named or held.application_name == application_name
        ):
            if held.settings:
                steps.append(ReplayStep(m.query("RESET SESSION AUTHORIZATION; RESET ROLE; RESET ALL")))
            if not named:
                quoted = application_name.replace("'", "''")
                steps.append(ReplayStep(m.query(f"SET application_name = '{quoted}'")))
            steps += self._settings_steps()
        return steps

    def _settings_steps(self) -> list[ReplayStep]:
        return [ReplayStep(m.query(sql.encode("latin-1"))) for sql in self.settings.values()]

    def _prepared_steps(self, names: Iterable[bytes]) -> list[ReplayStep]:
        steps = []
        for name in sorted(names, key=lambda name: not name):  # a Query would drop the unnamed statement
            message, shape = self.prepared[name], self.shapes.get(name, b"")
            parse = b"" if message[0] == m.QUERY else m.parse(name, build_definition(message, shape))
            if not parse:
                steps.append(ReplayStep(message, name))
            if parse or shape:
                describe = m.describe_statement(name) if shape else b""
                steps.append(ReplayStep(parse + describe + m.SYNC_MESSAGE, name, shape=shape))
        return steps


def _build_set(name: bytes, value: bytes) -> str:
    """Return SQL that sets a parameter to bytes in the database encoding, whatever the session's other settings are."""
    text = "pg_catalog.convert_from(pg_catalog.decode('{}', 'hex'), pg_catalog.getdatabaseencoding())"
    return f"select pg_catalog.set_config({text.format(name.hex())}, {text.format(value.hex())}, false)"


def _transaction_steps(status: int) -> list[ReplayStep]:
    if status == m.IDLE:
        return []
    begin = ReplayStep(m.query("begin"))
    return [begin, ReplayStep(m.query(f"rollback to savepoint {LOST_SAVEPOINT}"), may_fail=True)]
