"""Tracking of session state, and its replay on another server connection.

The state is inferred from the statements that the server reports as complete, and follows their transactions and
savepoints. Where the text does not suffice, `SessionState.reconcile` takes it from the server. To *replay* the state is
to send the SET and Parse messages that restore it. The replay of a transaction (`replay_rules`) is another matter.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Final

from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.frames import HEADER_BYTES, FrameDecoder
from holdfast.core.pgwire.startup import StartupMessage
from holdfast.core.sql.lexer import (
    LONG_SQL_BYTES,
    Statement,
    TokenKind,
    TransactionControl,
    classify_control,
    get_savepoint_name,
)
from holdfast.core.sql.outline import UNKNOWN_QUERY
from holdfast.core.sql.script import StatementFacts, analyze, extract_code, split_statements
from holdfast.core.sql.session_effects import (
    EffectKind,
    PinReason,
    SessionEffect,
    find_effects,
    get_prepared_body,
    may_have_effect,
    mentions_execute,
    mentions_temp,
)
from holdfast.core.sql.syntax import depends_on_setting
from holdfast.proxy.protocol.inspection import VALUE_BYTES_MAX, mark_own
from holdfast.proxy.protocol.long_messages import LONG_MESSAGE_BYTES, LongMessages
from holdfast.proxy.protocol.proxy_commands import (
    SESSION_PARAMETERS,
    SETTING_PREFIX,
    WAIT_FOR,
    get_wait_for_token,
    parse_lsn_token,
)
from holdfast.proxy.protocol.state_base import EMPTY_SET, BackendState, SessionStateBase
from holdfast.proxy.protocol.statement_descriptions import build_definition, make_unmatchable

LOST_SAVEPOINT = "holdfast_server_connection_lost"
"""Nonexistent savepoint. Rolling back to it aborts a new transaction; the name appears in the server log."""


_PINS: Final = {
    b"lock": PinReason.ADVISORY_LOCK,
    b"temporary": PinReason.TEMPORARY,
    b"listen": PinReason.LISTEN,
    b"cursor": PinReason.CURSOR,
}
_TRANSACTION_SETTINGS: Final = frozenset(("transaction_isolation", "transaction_read_only", "transaction_deferrable"))
_NO_SETTINGS: Final[Mapping[str, str]] = MappingProxyType({})
"""Shared by the sessions, to keep idle ones small."""
_QUOTED_LISTS: Final = (b"search_path", b"temp_tablespaces", b"local_preload_libraries", b"session_preload_libraries")
"""Parameters for which SET takes each item as a separate value (GUC_LIST_QUOTE)."""
_LIST_ITEM: Final = re.compile(rb'"((?:[^"]|"")*)"|([^\s,]+)')
_NEEDS_ESCAPE: Final = re.compile(rb"[^ -~]|['\\]")
_SELF_DESCRIBING_TAGS: Final = (b"COMMIT", b"DEALLOCATE ALL", b"DISCARD ALL")
"""Command tags that are also the text of their statement."""
_UNVERIFIABLE_TAGS: Final = (b"SET", b"RESET", b"LOAD", b"DEALLOCATE", b"SAVEPOINT", b"RELEASE", b"ROLLBACK")
"""Command tags of statements whose effect the server cannot report, such as that on a custom parameter."""
_RESET_SETTINGS: Final = m.query("; ".join(map(mark_own, ("RESET SESSION AUTHORIZATION", "RESET ROLE", "RESET ALL"))))
_EXECUTED_BYTES_MAX: Final = 2 * LONG_MESSAGE_BYTES
"""Limit for the analysis of the prepared statements that one text runs with EXECUTE."""
_transaction_key_counter = itertools.count(1)
_TRANSACTION_CONTROLS: Final = frozenset(
    (
        TransactionControl.COMMIT,
        TransactionControl.ROLLBACK,
        TransactionControl.SAVEPOINT,
        TransactionControl.ROLLBACK_TO,
        TransactionControl.RELEASE,
    )
)


@dataclass(frozen=True, slots=True)
class ReplayStep:
    """Messages that restore one piece of session state.

    `name` is the prepared statement that the step creates, if any. The statement is stale if the step fails or
    describes a different `shape`. `may_fail` marks a step that is expected to fail. If `message` is the stand-in of a
    long one, `pieces` is sent instead.
    """

    message: bytes
    name: bytes | None = None
    may_fail: bool = False
    shape: bytes = b""
    pieces: list[bytes] | None = None


@dataclass(slots=True)
class DroppedStatements:
    """Statements dropped by DEALLOCATE or DISCARD. `parses` maps their names to their Parse messages."""

    parses: dict[bytes, bytes] = field(default_factory=dict)
    is_all: bool = False
    """True if all prepared statements on the connection were dropped."""


@dataclass(frozen=True, slots=True)
class _SyntaxChange:
    """A prepared statement whose text would now be read differently, with its shape and the former parameter values."""

    message: bytes
    shape: bytes
    parameters: dict[str, str] = field(default_factory=dict)


class SessionState(SessionStateBase):
    """Settings, prepared statements and pins of a session. A pin is state that cannot be replayed.

    A prepared statement is *stale* if the current server connection does not have it with the shape that the client
    knows. It is prepared again before its next use, which fails if the shape differs. An *outdated* statement is one
    that is stale because a migration has announced a change. It may take a new shape if the client can cope
    (`rate_shape_change`).
    """

    __slots__ = (
        "_cursors",
        "_dropped",
        "_outdated",
        "_script",
        "_syntax_changes",
        "channels",
        "ddl_count",
        "has_run_ddl",
        "long_requests",
        "proxy_settings",
        "substituted",
    )

    def __init__(self) -> None:
        super().__init__()
        self.proxy_settings = _NO_SETTINGS
        """Like `settings`, for the `holdfast.*` parameters. These are not replayed."""
        self.substituted: frozenset[bytes] = EMPTY_SET
        """Statements that the proxy has replaced by a Parse on this server, which no longer lists them as from PREPARE.
        """
        self.channels: tuple[bytes, ...] = ()
        """The channels of LISTEN as the server reported them, in the database encoding; empty after a change."""
        self.ddl_count = 0
        """The number of finished transactions that have run DDL."""
        self.has_run_ddl = False
        """A permanent object was created or altered; reset by the reader."""
        self.long_requests: LongMessages | None = None
        """The originals of the stand-ins in `prepared` and in the session's input."""
        self._outdated: frozenset[bytes] = EMPTY_SET
        self._dropped: DroppedStatements | None = None
        self._cursors: set[str] | None = None
        """Names of the open WITH HOLD cursors."""
        self._script: tuple[bytes, StatementFacts] | None = None  # the query in progress
        self._syntax_changes: dict[bytes, _SyntaxChange] | None = None

    @property
    def outdated(self) -> frozenset[bytes]:
        """The `stale` statements that predate an announced change of result types, and may take a new shape."""
        return self._outdated & self.stale

    def is_outdated(self, name: bytes) -> bool:
        return name in self.stale and name in self._outdated

    def mark_outdated(self, names: Iterable[bytes] | None = None) -> None:
        """Have ``names``, or all statements, prepared again before their next use."""
        added = frozenset(filter(self.shapes.get, self.shapes) if names is None else names) - self.stale
        if added:
            self._outdated = self.outdated | added
            self.stale = self.stale | added

    def mark_stale(self, names: set[bytes]) -> None:
        """Record the statements that a new server could not prepare with their original shape."""
        self._outdated = self.outdated or EMPTY_SET
        self.substituted = frozenset(names) or EMPTY_SET
        self.stale = self.substituted | self._outdated or EMPTY_SET

    def unmark_stale(self, name: bytes) -> None:
        self.stale -= {name}

    def mark_substituted(self, name: bytes) -> None:
        """Record that a Parse replaces the statement on the server, if PREPARE has made it."""
        self.substituted |= {name} & self.prepared_by_sql

    def take_undescribed(self) -> list[bytes]:
        """Return the names of the statements made by PREPARE whose shape is unknown, each only once."""
        names = sorted(self.prepared_by_sql.difference(self.shapes, self.stale))
        self.shapes.update(dict.fromkeys(names, b""))
        return names

    def take_has_run_ddl(self) -> bool:
        """Return and reset `has_run_ddl`, and count it in `ddl_count`."""
        has_run_ddl = self.has_run_ddl
        self.ddl_count += has_run_ddl
        self.has_run_ddl = False
        return has_run_ddl

    def copy_proxy_settings(self, other: SessionState) -> None:
        self.proxy_settings = other.proxy_settings

    def copy_long_requests(self, other: SessionState) -> None:
        self.long_requests = other.long_requests

    def forget_long_requests(self) -> None:
        self.long_requests = None

    def receive_long_request(self, decoder: FrameDecoder, token: bytes) -> None:
        """Call `LongMessages.take_over`. Raises `ProtocolViolationError`."""
        self.long_requests = self.long_requests or LongMessages(is_request=True)
        self.long_requests.take_over(decoder, token)

    def free_long_requests(self, in_progress: Iterable[bytes]) -> None:
        """Keep only the originals of prepared statements, and of the stand-ins in ``in_progress``."""
        assert self.long_requests is not None
        previous = (message or b"" for message, _ in (self.previous_prepared or {}).values())
        self.long_requests.keep_used(itertools.chain(in_progress, self.prepared.values(), previous))
        if not (self.long_requests.omissions or self.long_requests.incomplete):
            self.long_requests = None

    def copy_pins(self, source: SessionState) -> None:
        """Take over the pins of ``source``, with the channels on which it listens."""
        self.pins = source.pins
        self.channels = source.channels

    def pin(self, reason: PinReason) -> None:
        self.pins |= {reason}

    def unpin(self, reason: PinReason) -> None:
        self.pins -= {reason}

    def adopt_date_style(self, reported: str) -> None:
        """Record the DateStyle that the server has ``reported``, and remove the pin that a change of it has caused.

        The session's own SET cannot be replayed, because it may name only a part of the value, and keep the rest.
        """
        self.unpin(PinReason.DATE_STYLE)
        if "datestyle" in self.settings:
            self.settings["datestyle"] = _build_set(b"datestyle", reported.encode())
        self._settings_key_cache = None

    def adopt_shape(self, name: bytes, shape: bytes) -> None:
        """Record that the client knows the present shape of an outdated statement."""
        if shape != self.shapes[name]:
            # `build_resume` compares by identity, and must replace the statement on a parked connection.
            self.add_prepared(name, bytes(bytearray(self.prepared[name])))
        self.shapes[name] = shape
        self.stale -= {name}

    def on_parameter_changed(self, parameter: str, previous: str, value: str) -> None:
        """Keep statements from being prepared again while their text has another meaning than at their Parse.

        Where that would be necessary, the client is told that the cached plan is invalid.
        """
        changes = self._syntax_changes or {}
        changes = {name: change for name, change in changes.items() if self.prepared.get(name) is change.message}
        for name, message in self.prepared.items():
            if not name or not depends_on_setting(self._get_prepared_sql(name), parameter):
                continue
            change = changes.setdefault(name, _SyntaxChange(message, self.shapes.get(name, b"")))
            if change.parameters.setdefault(parameter, previous) == value:
                del change.parameters[parameter]
            self.shapes[name] = make_unmatchable(change.shape) if change.parameters else changes.pop(name).shape
        self._syntax_changes = changes or None

    def on_command_complete(self, sql: bytes, index: int, tag: bytes, values: Sequence[bytes | None] = ()) -> None:
        """Apply the effects of statement number `index` in `sql`, which completed with `tag`."""
        if self._script is not None and self._script[0] is sql:
            facts = self._script[1]
        elif may_have_effect(tag, sql) or (index and len(sql) > LONG_SQL_BYTES):  # search a script only once
            facts = analyze(sql)
            self._script = sql, facts
        else:
            return
        if not facts.is_known or index >= len(facts.statements):
            self._apply_unknown(tag)
        elif may_have_effect(tag, facts.statements[index].code):
            self._apply_statement(facts.statements[index], tag, values)

    def _apply_unknown(self, tag: bytes) -> None:
        """Pin the session after a statement of which only the tag is known, until the server has reported its state."""
        if tag in _SELF_DESCRIBING_TAGS:
            self._apply_statement(split_statements(tag)[0], tag, ())
        self.has_run_ddl |= tag.startswith((b"CREATE", b"ALTER"))
        self._transaction_key = b"%d" % next(_transaction_key_counter)
        self.pins |= {PinReason.UNVERIFIED}
        if tag in _UNVERIFIABLE_TAGS:
            self.pins |= {PinReason.UNNAMED_SETTING}

    def _apply_statement(self, statement: Statement, tag: bytes, values: Sequence[bytes | None]) -> None:
        if tag.startswith((b"CREATE", b"ALTER")) and not (tag == b"CREATE TABLE" and mentions_temp(statement.code)):
            self.has_run_ddl = True
        if tag in (b"SET", b"RESET") or b"set_config" in statement.sql.lower():
            self._transaction_key = b"%d" % next(_transaction_key_counter)
        control = classify_control(statement)
        if control in _TRANSACTION_CONTROLS:
            self._apply_control(control, statement, tag)
            return
        for effect in self._find_effects(statement, values):
            if effect.is_transactional:
                self._uncommitted.append(effect)
            else:
                self._apply(effect)

    def _find_effects(self, statement: Statement, values: Sequence[bytes | None] = ()) -> list[SessionEffect]:
        effects = find_effects(statement, values)
        # EXECUTE takes expressions as arguments, so their values are unknown.
        return effects + [
            effect for item in self._list_executed([statement]) for effect in find_effects(get_prepared_body(item))
        ]

    def _list_executed(self, statements: Iterable[Statement]) -> list[Statement]:
        """Return the prepared statements run by EXECUTE, including under EXPLAIN ANALYZE or CREATE TABLE AS."""
        names = dict.fromkeys(
            statement.name(index + 1).encode("latin-1")
            for statement in statements
            if mentions_execute(statement.code)  # tokens are costly
            for index, token in enumerate(statement.tokens)
            if token == (TokenKind.WORD, "execute")
        )
        is_too_long = sum(len(self.prepared.get(name, b"")) for name in names) > _EXECUTED_BYTES_MAX
        texts = [UNKNOWN_QUERY] if is_too_long else map(self._get_prepared_sql, names)
        return [statement for text in texts for statement in analyze(text).possible_statements]

    def _get_prepared_sql(self, name: bytes) -> bytes:
        message = self.prepared.get(name)
        if message is None:
            return b""
        body = message[HEADER_BYTES:]
        return body.split(b"\0")[0 if message[0] == m.QUERY else 1]

    def _apply_control(self, control: TransactionControl, statement: Statement, tag: bytes) -> None:
        if control is TransactionControl.SAVEPOINT:
            self._uncommitted.append(get_savepoint_name(statement))
        elif control is TransactionControl.ROLLBACK_TO:
            name = get_savepoint_name(statement)
            while self._uncommitted and self._uncommitted[-1] != name:
                self._uncommitted.pop()
        elif control is TransactionControl.RELEASE:
            self._release_savepoint(get_savepoint_name(statement))
        elif tag.startswith(b"ROLLBACK"):  # also the tag of COMMIT in a failed transaction
            self._uncommitted.clear()
        else:
            self._commit()

    def _release_savepoint(self, name: str) -> None:
        """Release the most recent savepoint of that name and all later ones, keeping their effects."""
        kept: list[SessionEffect | str] = []
        while self._uncommitted:
            last = self._uncommitted.pop()
            if isinstance(last, SessionEffect):
                kept.append(last)
            elif last == name:
                break
        self._uncommitted += reversed(kept)

    def on_ready(self, status: int, failed: bool) -> None:
        """Handle ReadyForQuery, which ends an implicit transaction."""
        self._script = None
        if status == m.IDLE:
            self._transaction_key = b""
            if self.previous_prepared:
                self.previous_prepared.clear()
        if not self._uncommitted or status != m.IDLE:
            return
        if failed:
            self._uncommitted.clear()
        else:
            self._commit()

    def on_error(self, sql: bytes) -> None:
        """Pin the session if a failed statement may have taken a session-level advisory lock, which survives."""
        code = extract_code(sql)
        texts = self.find_executed(sql) if mentions_execute(code) else []
        if b"advisory_lock" in code or any(b"advisory_lock" in text.lower() for text in texts):
            self.pins |= {PinReason.ADVISORY_LOCK}

    def find_executed(self, sql: bytes) -> list[bytes]:
        """Return the texts of the prepared statements that ``sql`` runs with EXECUTE."""
        return [item.sql for item in self._list_executed(analyze(sql).possible_statements)]

    def reconcile(self, rows: Sequence[Sequence[bytes]], login: StartupMessage) -> None:
        """Replace the state inferred from SQL text with the server's rows (`inspection.fetch_state`)."""
        pins = {_PINS[kind] for kind, _, _ in rows if kind in _PINS} | (self.pins & {PinReason.UNNAMED_SETTING})
        self._cursors = {name.decode("latin-1") for kind, name, _ in rows if kind == b"cursor"} or None
        self.channels = tuple(name for kind, name, _ in rows if kind == b"listen")
        prepared = {name for kind, name, _ in rows if kind == b"prepared"}
        if prepared - self.prepared_by_sql:
            pins.add(PinReason.PREPARED)
        self._drop_prepared(self.prepared_by_sql - prepared - self.substituted)
        is_too_large = sum(len(value) for _, _, value in rows) >= VALUE_BYTES_MAX
        if is_too_large:
            pins.add(PinReason.UNNAMED_SETTING)
        initial = {
            "application_name": login.parameters.get("application_name", "").encode(errors="surrogateescape"),
            "session authorization": login.user.encode(errors="surrogateescape"),
            "role": next(value for kind, _, value in rows if kind == b"initial role"),
        }
        for kind, name, value in rows:
            key = "session authorization" if name == b"session_authorization" else name.decode("latin-1")
            if key == WAIT_FOR and kind == b"set":
                self._advance_wait_for(value.decode("latin-1"), login)
            if key in _TRANSACTION_SETTINGS or key.startswith(SETTING_PREFIX) or (is_too_large and kind == b"set"):
                continue
            if kind == b"default" or (kind in (b"identity", b"set") and initial.get(key) == value):
                self.settings.pop(key, None)
                self.has_reset_application_name |= key == "application_name" and initial[key] != value
            elif kind in (b"identity", b"set") or (kind in (b"initial", b"privileged") and key in self.settings):
                if key == "session authorization" and key not in self.settings:
                    self.settings.pop("role", None)  # the role follows in the next row, and must be replayed later
                self.settings[key] = _build_set(name, value)
            elif kind == b"privileged":
                pins.add(PinReason.PRIVILEGED_SETTING)
        self.pins = frozenset(pins) or EMPTY_SET
        self._settings_key_cache = None

    @property
    def may_create_temporary(self) -> bool:
        """True if ``search_path`` names ``pg_temp``, so that a plain CREATE may make a temporary object."""
        sql = self.settings.get("search_path", "")
        return "pg_temp" in sql

    def _advance_wait_for(self, text: str, login: StartupMessage) -> None:
        """Adopt a token that the server reports. It may be another client's, but waiting for more is safe."""
        reported = parse_lsn_token(text)
        current = get_wait_for_token(self.proxy_settings, login.parameters)
        if reported is not None and (current is None or reported > current):
            self.proxy_settings = {**self.proxy_settings, WAIT_FOR: f"SET {WAIT_FOR} = '{reported[0]}:{reported[1]}'"}

    def on_connection_lost(self) -> None:
        """Discard the changes of the open transaction, as its rollback does."""
        self._uncommitted.clear()
        self._transaction_key = b""

    def take_dropped(self) -> DroppedStatements | None:
        """Return and reset the statements dropped by DEALLOCATE or DISCARD since the last call."""
        dropped = self._dropped
        self._dropped = None
        return dropped

    def _get_dropped(self) -> DroppedStatements:
        self._dropped = self._dropped or DroppedStatements()
        return self._dropped

    def _commit(self) -> None:
        for effect in self._uncommitted:
            if isinstance(effect, SessionEffect):
                self._apply(effect)
        self._uncommitted.clear()

    def _apply(self, effect: SessionEffect) -> None:
        self._settings_key_cache = None
        if effect.pin is PinReason.LISTEN or effect.kind is EffectKind.DISCARD_ALL:
            self.channels = ()
        match effect.kind:
            case EffectKind.SET:
                self._unset(effect.key)
                if effect.key in SESSION_PARAMETERS:
                    self.proxy_settings = {**self.proxy_settings, effect.key: effect.sql}
                elif not effect.key.startswith(SETTING_PREFIX):
                    self.settings[effect.key] = effect.sql
                if effect.key == "datestyle":
                    self.pin(PinReason.DATE_STYLE)
            case EffectKind.RESET:
                self._unset(effect.key)
                self.has_reset_application_name |= effect.key == "application_name"
            case EffectKind.RESET_ALL:
                self.has_reset_application_name = True
                self.pins -= {PinReason.UNNAMED_SETTING}
                identity_keys = ("session authorization", "role")
                self.settings = {key: sql for key, sql in self.settings.items() if key in identity_keys}
                self.proxy_settings = _NO_SETTINGS
            case EffectKind.PIN if effect.pin is not None:
                self.pins |= {effect.pin}
                if effect.pin is PinReason.CURSOR:
                    self._cursors = self._cursors or set()
                    self._cursors.add(effect.key)
            case EffectKind.UNPIN if effect.pin is PinReason.CURSOR:
                if self._cursors:
                    self._cursors.difference_update([effect.key] if effect.key else self._cursors)
                if not self._cursors:
                    self.pins -= {PinReason.CURSOR}
            case EffectKind.UNPIN if effect.pin is not None and not effect.key:
                self.pins -= {effect.pin}
            case EffectKind.PREPARE:
                name = effect.key.encode("latin-1")
                self.add_prepared(name, m.query(effect.sql.encode("latin-1")))
                self.prepared_by_sql |= {name}
            case EffectKind.DEALLOCATE:
                self._drop_prepared([effect.key.encode("latin-1")])
            case EffectKind.DEALLOCATE_ALL:
                self._drop_prepared(filter(None, list(self.prepared)))  # except the unnamed statement
                self._get_dropped().is_all = True
            case EffectKind.DISCARD_ALL:
                self.has_reset_application_name = True
                self.settings.clear()
                self.proxy_settings = _NO_SETTINGS
                self.pins = EMPTY_SET
                self._cursors = None
                self._drop_prepared(filter(None, list(self.prepared)))  # except the unnamed statement
                self._get_dropped().is_all = True

    def _unset(self, key: str) -> None:
        self.settings.pop(key, None)
        if key in self.proxy_settings:
            self.proxy_settings = {name: sql for name, sql in self.proxy_settings.items() if name != key}
        if key == "session authorization":  # this also resets the role
            self.settings.pop("role", None)

    def _drop_prepared(self, names: Iterable[bytes]) -> None:
        names = set(names)
        self.prepared_by_sql = self.prepared_by_sql - names or EMPTY_SET  # at once, because each change copies the set
        self.stale = self.stale - names or EMPTY_SET
        for name in names:
            message = self.prepared.get(name)
            if message is not None and message[0] == m.PARSE:
                self._get_dropped().parses[name] = message
            self.remove_prepared(name)

    def build_replay(self, status: int) -> list[ReplayStep]:
        """Build the steps that restore this session on a new connection. Each ends with one ReadyForQuery.

        Unless `status` is idle, the steps leave the connection in a failed transaction.
        """
        return [
            *self._build_settings_steps(),
            *_build_listen_steps(self.channels),
            *self._build_prepared_steps(self.prepared),
            *_build_transaction_steps(status),
        ]

    def build_resume(self, status: int, backend: BackendState, known: dict[bytes, bytes]) -> list[ReplayStep]:
        """Build the steps that update the session's parked connection, whose `prepared` statements were `known`."""
        closes = [m.close_statement(name) for name, message in known.items() if self.prepared.get(name) is not message]
        missing = [name for name, message in self.prepared.items() if not name or known.get(name) is not message]
        return [
            *self.build_settings_diff(backend, backend.application_name or ""),
            *([ReplayStep(b"".join(closes) + m.SYNC_MESSAGE)] if closes else []),
            *self._build_prepared_steps(missing),
            *_build_transaction_steps(status),
        ]

    def build_pooled_replay(self, status: int, backend: BackendState, application_name: str) -> list[ReplayStep]:
        """Build the steps that restore this session on a pooled connection in state `backend`.

        Protocol-level prepared statements are omitted; they are prepared on first use.
        """
        steps = [*self.build_settings_diff(backend, application_name), *_build_listen_steps(self.channels)]
        return [*steps, *self._build_prepared_steps(self.prepared_by_sql), *_build_transaction_steps(status)]

    def build_settings_diff(self, backend: BackendState, application_name: str) -> list[ReplayStep]:
        """Build the steps that change the settings of a pooled connection to those of this session."""
        steps: list[ReplayStep] = []
        has_application_name = "application_name" in self.settings
        if list(backend.settings.items()) != list(self.settings.items()) or not (
            has_application_name or backend.application_name == application_name
        ):
            if backend.settings:
                steps.append(ReplayStep(_RESET_SETTINGS))
            if not has_application_name:
                quoted = _quote(application_name.encode(errors="surrogateescape"))
                steps.append(ReplayStep(m.query(f"SET application_name = {quoted}")))
            steps += self._build_settings_steps()
        return steps

    def _build_settings_steps(self) -> list[ReplayStep]:
        return [ReplayStep(m.query(sql.encode("latin-1"))) for sql in self.settings.values()]

    def _build_prepared_steps(self, names: Iterable[bytes]) -> list[ReplayStep]:
        steps = []
        for name in sorted(names, key=lambda name: not name):  # a Query would drop the unnamed statement
            message = self.prepared[name]
            shape = self.shapes.get(name, b"")
            parse = b"" if message[0] == m.QUERY else m.parse(name, build_definition(message, shape))
            if not parse:
                steps.append(ReplayStep(message, name))
            if parse or shape:
                batch = parse + (m.describe_statement(name) if shape else b"") + m.SYNC_MESSAGE
                pieces = None if self.long_requests is None else self.long_requests.restore(batch)
                steps.append(ReplayStep(batch, name, shape=shape, pieces=pieces))
        return steps


def _build_set(name: bytes, value: bytes) -> str:
    """Return SQL that sets a parameter to bytes in the database encoding, whatever the session's other settings are."""
    items = [value]
    if name in _QUOTED_LISTS:
        fold = bytes if name.endswith(b"_libraries") else bytes.lower  # file names, or identifiers
        items = [quoted.replace(b'""', b'"') or fold(plain) for quoted, plain in _LIST_ITEM.findall(value)] or [b""]
    quoted_name = name.decode("latin-1").replace(".", '"."')
    return f'SET "{quoted_name}" = {", ".join(map(_quote, items))}'


def _quote(value: bytes) -> str:
    """Return a string constant that means the same bytes under any client encoding and string syntax."""
    escaped = _NEEDS_ESCAPE.sub(lambda match: b"\\%03o" % ord(match[0]), value)
    return f"'{escaped.decode()}'" if escaped == value else f"E'{escaped.decode()}'"


def _build_listen_steps(channels: Sequence[bytes]) -> list[ReplayStep]:
    if not channels:
        return []
    commands = b"".join(b'LISTEN "%b"; ' % channel.replace(b'"', b'""') for channel in channels)
    no_conversion = "BEGIN; SET LOCAL client_encoding = SQL_ASCII"
    return [ReplayStep(m.query(no_conversion)), ReplayStep(m.query(commands + b"COMMIT"))]


def _build_transaction_steps(status: int) -> list[ReplayStep]:
    if status == m.IDLE:
        return []
    begin = ReplayStep(m.query("begin"))
    return [begin, ReplayStep(m.query(f"rollback to savepoint {LOST_SAVEPOINT}"), may_fail=True)]
