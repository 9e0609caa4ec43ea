"""Translation of prepared statement names for transaction pooling.

Two clients may use the same name for different statements. On a pooled connection, a statement therefore has a *shared
name*, a hash of its definition and the session's settings. If the connection lacks the statement, the proxy sends a
hidden Parse before the client's message.
"""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from hashlib import blake2b
from typing import Final

from holdfast.core.pgwire import headers
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.frames import HEADER_BYTES
from holdfast.core.sql.lexer import LONG_SQL_BYTES
from holdfast.core.sql.script import analyze, split_statements
from holdfast.proxy.protocol.fast_batch import FastBatch
from holdfast.proxy.protocol.response_queue import PendingResponse, ResponseQueue, ResponseState
from holdfast.proxy.protocol.session_state import DroppedStatements
from holdfast.proxy.protocol.state_base import BackendState
from holdfast.proxy.protocol.statement_descriptions import is_result_type_changed

PREPARED_MAX: Final = 500
"""Maximum number of prepared statements per pooled connection. The least recently used are closed."""
LRU_THRESHOLD: Final = PREPARED_MAX // 2
"""Below this number of statements, the order of use is not maintained."""

_STATEMENT: Final = b"S"
_UNNAMED: Final = b""
_PREFIX: Final = b"holdfast_"
_DEALLOCATE: Final = b"deallocate"
_DEFINITION_BYTES_MAX: Final = 16 * 1024
"""Longer definitions use a smaller name cache, to bound memory use."""
_DUMMY_DEFINITION: Final = b"SELECT 1\0\0\0"
_EXECUTING_MESSAGES: Final = frozenset((m.QUERY, m.EXECUTE))
_SETTING_COMMANDS: Final = ("set", "reset", "discard")
_change_counter = itertools.count(1)
_MAY_NAME_A_STATEMENT: Final = frozenset((m.QUERY, m.PARSE, m.BIND, m.DESCRIBE, m.CLOSE))


_UNDEFINED_STATEMENT: Final = "26000"
"""invalid_sql_statement_name. For a shared name, it means that a function has deallocated all statements."""

_HiddenMessage = tuple[bytes, PendingResponse]


@dataclass(frozen=True, slots=True)
class _Translation:
    """The replacement of a client message. The name fields are copied to its `PendingResponse`."""

    message: bytes
    prefix: Sequence[_HiddenMessage] = ()
    """Hidden messages that are sent first."""
    created_name: bytes | None = None
    dropped_name: bytes | None = None
    used_name: bytes | None = None
    client_name: bytes = b""


_NO_PARSES: dict[bytes, bytes] = {}
"""Shared by all idle sessions, and never changed."""


class PreparedStatementMap:
    """One client's prepared statements, and their translation to shared names."""

    __slots__ = (
        "_definitions",
        "_has_unnamed",
        "_last_definition",
        "_last_settings_key",
        "_last_shared_name",
        "_pending_parses",
        "_pending_settings_key",
        "_settings_key",
        "has_prepared",
        "has_unconfirmed_changes",
        "may_have_stale_names",
    )

    def __init__(self) -> None:
        self._definitions: dict[bytes, bytes] = {}  # client name → SQL and parameter types
        self._pending_parses = _NO_PARSES  # shared name → client name, for the current batch
        self._has_unnamed = False
        self.has_unconfirmed_changes = False
        """True if a change sent since the last `reconcile` may have failed."""
        self.may_have_stale_names = False
        """True if a recorded name may have been dropped, or never created, since the last `reconcile`."""
        self.has_prepared = False
        """True if the client has ever prepared a statement, named or not."""
        self._settings_key = self._last_definition = self._last_settings_key = self._last_shared_name = b""
        self._pending_settings_key = b""  # unique key used while a change of settings is in flight

    def on_attach(self) -> None:
        """Reset the per-connection state when the session acquires another connection."""
        if self._pending_parses:
            self._pending_parses.clear()
        self._has_unnamed = False
        self.may_have_stale_names |= self.has_unconfirmed_changes  # the previous connection was lost

    def on_unnamed_parsed(self) -> None:
        self._has_unnamed = True

    def reconcile(self, prepared: Mapping[bytes, bytes]) -> None:
        """Replace unconfirmed statement definitions with those that the server has confirmed.

        `prepared` is `SessionState.prepared`. No response may be pending.
        """
        self.may_have_stale_names = False
        if self.has_unconfirmed_changes:
            parse_messages = {name: parse for name, parse in prepared.items() if parse[0] == m.PARSE}
            self._definitions = {name: _get_definition(name, parse) for name, parse in parse_messages.items()}
            self.has_prepared = True
            self.has_unconfirmed_changes = False

    def translate(
        self,
        kind: int,
        response: PendingResponse | None,
        message: bytes,
        backend: BackendState,
        queue: ResponseQueue,
        settings_key: bytes = b"",
    ) -> bytes:
        """Return the bytes to send instead of a client message, or `b""` to send it unchanged.

        Hidden messages are added to `queue`. Raises `ProtocolViolationError`.
        """
        self._update_settings_key(queue, settings_key)
        if kind == m.SYNC:  # if the batch fails, the connection may keep another client's statements
            self._pending_parses.clear()
            self._has_unnamed = False
            self.may_have_stale_names |= self.has_unconfirmed_changes
        elif kind == m.QUERY:
            self._definitions.pop(_UNNAMED, None)
            self.may_have_stale_names = True
        elif kind == m.EXECUTE and response is not None:
            self._on_execute(response, backend)
        sql = response.sql if response is not None and kind in _EXECUTING_MESSAGES else None
        if sql is not None and _may_change_setting(sql):
            self._pending_settings_key = b"changing %d" % next(_change_counter)
        if kind not in _MAY_NAME_A_STATEMENT:
            return b""
        translation = self._translate_message(kind, message, backend)
        if translation is None:
            return b""
        for data, hidden in translation.prefix:
            queue.on_sent(data[0], hidden)
        if response is not None:
            response.created_name = translation.created_name
            response.dropped_name = translation.dropped_name
            response.used_name = translation.used_name
            response.client_name = translation.client_name
        return b"".join(data for data, _ in translation.prefix) + translation.message

    def _update_settings_key(self, queue: ResponseQueue, settings_key: bytes) -> None:
        if self._pending_settings_key and queue.head is None:
            self._pending_settings_key = b""  # `settings_key` now reflects the change
        self._settings_key = self._pending_settings_key or settings_key

    def is_ready(
        self, name: bytes, shape: bytes, backend: BackendState, queue: ResponseQueue, settings_key: bytes
    ) -> bool:
        """Return whether the client's statement can be used on this connection without verifying its ``shape``."""
        definition = self._definitions.get(name)
        if definition is None or name == _UNNAMED:
            return definition is None or self._has_unnamed
        self._update_settings_key(queue, settings_key)
        shared_name = self._get_shared_name(definition)
        return self._pending_parses.get(shared_name) == name or backend.prepared.get(shared_name) == shape

    def may_exist(self, message: bytes) -> bool:
        """Return whether ``message`` is a Parse of a name whose earlier definition may or may not be in effect."""
        if message[0] != m.PARSE or not self.may_have_stale_names:
            return False
        (name,), _ = m.read_strings(message, 1, HEADER_BYTES)
        return name != _UNNAMED and name in self._definitions

    def is_in_doubt(self, name: bytes, parse: bytes) -> bool:
        """Return whether an earlier batch has changed a named statement, of which the server has confirmed ``parse``.

        After an error, the server skips such a Parse or Close.
        """
        if not (name and self.may_have_stale_names and self.has_unconfirmed_changes):
            return False
        definition = self._definitions.get(name)
        if definition is None:
            return True
        is_in_this_batch = self._pending_parses.get(self._get_shared_name(definition)) == name
        return not is_in_this_batch and definition != _get_definition(name, parse)

    def prepare_again(
        self, name: bytes, definition: bytes, backend: BackendState
    ) -> tuple[bytes, list[_HiddenMessage]]:
        """Return the server's name for a statement that failed `is_ready`, and the messages that prepare it."""
        if name == _UNNAMED:
            self._has_unnamed = True
            return name, [(m.parse(name, definition), PendingResponse(ResponseState.PARSE, is_hidden=True))]
        shared_name = self._invalidate(self._definitions[name], backend)
        return shared_name, self._prepare(shared_name, name, definition, backend)

    def translate_fast(
        self, batch: FastBatch, backend: BackendState, settings_key: bytes, shapes: dict[bytes, bytes]
    ) -> bytes | None:
        """Translate a fast-path batch, or return None if it needs hidden messages and hence `translate`.

        The caller must call `record_fast_batch` when the batch has succeeded.
        """
        if batch.parse_end:
            return None if batch.name else batch.data
        if not batch.bind_end:
            return batch.data
        definition = self._definitions.get(batch.name) if batch.name else None
        if definition is None:
            return None
        if definition is self._last_definition and settings_key == self._last_settings_key:
            shared_name = self._last_shared_name
        else:
            shared_name = (
                _shared_name_cached(definition, settings_key)
                if len(definition) <= _DEFINITION_BYTES_MAX
                else _long_shared_name_cached(definition, settings_key)
            )
            self._last_definition = definition
            self._last_settings_key = settings_key
            self._last_shared_name = shared_name
        shape = backend.prepared.get(shared_name)
        if shape is None or shape != shapes.get(batch.name, shape):
            return None
        batch.shared_name = shared_name
        name_start = batch.bind_start + HEADER_BYTES + len(batch.portal) + 1
        return headers.replace_name(batch.data, batch.bind_start, name_start, name_start + len(batch.name), shared_name)

    def record_fast_batch(self, batch: FastBatch, backend: BackendState, settings_key: bytes, is_new: bool) -> None:
        """Record a successful fast-path batch, as `translate` and `reconcile` would have.

        `is_new` means that its Parse differs from the previous definition of that name.
        """
        self._settings_key = settings_key
        if self._pending_parses:
            self._pending_parses.clear()
        if batch.parse_end:
            if not batch.is_parse_recorded and (
                is_new or self.has_unconfirmed_changes or batch.name not in self._definitions
            ):
                self._definitions[batch.name] = _get_definition(batch.name, batch.parse)
            self._has_unnamed = self.has_prepared = True
        elif batch.bind_end:
            _touch(backend, batch.shared_name)
            self._has_unnamed = False  # as after any Sync on the general path

    def record_fast_query(self) -> None:
        """Record a fast-path simple query, which drops the unnamed statement."""
        self._definitions.pop(_UNNAMED, None)

    def on_deallocate(self, dropped: DroppedStatements, backend: BackendState) -> None:
        for name, parse in dropped.parses.items():
            definition = _get_definition(name, parse)
            backend.prepared.pop(self._get_shared_name(definition), None)
            if self._definitions.get(name) == definition:
                del self._definitions[name]
        if dropped.is_all:
            backend.prepared.clear()

    def on_error(self, shared_name: bytes, report: m.ErrorReport, backend: BackendState) -> None:
        """Invalidate the connection's cached statements if the error shows that they are outdated or missing."""
        if is_result_type_changed(report):
            backend.prepared.pop(shared_name, None)
        elif report.sqlstate == _UNDEFINED_STATEMENT and shared_name.startswith(_PREFIX):
            backend.prepared.clear()

    def _translate_message(self, kind: int, message: bytes, backend: BackendState) -> _Translation | None:
        if kind == m.BIND:
            (portal, name), rest = m.read_strings(message, 2, 5)
            return self._translate_reference(kind, portal + b"\0", name, message[rest:], backend)
        if kind == m.PARSE:
            (name,), rest = m.read_strings(message, 1, 5)
            return self._translate_parse(name, message[rest:], backend)
        if kind in (m.DESCRIBE, m.CLOSE) and message[5:6] == _STATEMENT:
            (name,), _ = m.read_strings(message, 1, 6)
            if kind == m.DESCRIBE:
                return self._translate_reference(kind, _STATEMENT, name, b"", backend)
            return self._translate_close(name, backend)
        if kind == m.QUERY and (client_name := self._parse_deallocate(message[5:-1])) is not None:
            text, prefix = self._translate_deallocate(client_name, backend)
            if prefix:
                prefix.append((m.SYNC_MESSAGE, PendingResponse(ResponseState.SYNC, is_hidden=True)))
            self._invalidate(self._definitions.pop(client_name), backend)
            return _Translation(m.query(text), prefix)
        return None

    def _translate_parse(self, name: bytes, definition: bytes, backend: BackendState) -> _Translation | None:
        if name != _UNNAMED and name in self._definitions and not self.may_have_stale_names:
            # Duplicate name: make sure that the statement exists, so that the server rejects this Parse.
            shared_name, prefix = self._ensure_prepared(name, definition, backend)
            return _Translation(m.parse(shared_name, definition), prefix, used_name=shared_name, client_name=name)
        sql = definition[: definition.find(b"\0")]
        prefix = []
        if (client_name := self._parse_deallocate(sql)) is not None:
            text, prefix = self._translate_deallocate(client_name, backend)
            definition = text + definition[len(sql) :]
        self._definitions[name] = definition
        self.has_unconfirmed_changes = True
        self.has_prepared = True
        if name == _UNNAMED:
            self._has_unnamed = True
            return _Translation(m.parse(name, definition), prefix) if client_name is not None else None
        shared_name = self._get_shared_name(definition)
        backend.prepared.pop(shared_name, None)
        prefix += self._evict_oldest(backend)
        self._pending_parses = self._pending_parses or {}
        self._pending_parses[shared_name] = name
        return _Translation(
            m.parse(shared_name, definition), (*prefix, _build_close(shared_name)), created_name=shared_name
        )

    def _on_execute(self, response: PendingResponse, backend: BackendState) -> None:
        """Track DEALLOCATE and DISCARD sent with the extended protocol."""
        client_name = self._parse_deallocate(response.sql) if response.sql is not None else None
        if client_name is not None:
            self._invalidate(self._definitions.pop(client_name), backend)
            self.has_unconfirmed_changes = True
        elif response.sql is not None and _may_drop_all(response.sql):
            self.may_have_stale_names = not _drops_all(response.sql)
            if not self.may_have_stale_names:
                self._definitions = {
                    name: definition for name, definition in self._definitions.items() if name == _UNNAMED
                }
                self._pending_parses.clear()
                backend.prepared.clear()
                self.has_unconfirmed_changes = True

    def _translate_reference(
        self, kind: int, head: bytes, name: bytes, rest: bytes, backend: BackendState
    ) -> _Translation | None:
        definition = self._definitions.get(name)
        if definition is None:
            return _translate_unknown(kind, head, name, rest)
        if name != _UNNAMED:
            shared_name, prefix = self._ensure_prepared(name, definition, backend)
            return _Translation(
                m.message(kind, head + shared_name + b"\0" + rest), prefix, used_name=shared_name, client_name=name
            )
        if self._has_unnamed:
            return None
        self._has_unnamed = True
        reparse = (m.parse(_UNNAMED, definition), PendingResponse(ResponseState.PARSE, is_hidden=True))
        return _Translation(m.message(kind, head + b"\0" + rest), (reparse,))

    def _ensure_prepared(
        self, name: bytes, definition: bytes, backend: BackendState
    ) -> tuple[bytes, list[_HiddenMessage]]:
        """Return the shared name, and the messages that prepare the statement if the connection lacks it."""
        shared_name = self._get_shared_name(definition)
        if shared_name in backend.prepared:
            _touch(backend, shared_name)
            return shared_name, []
        if shared_name in self._pending_parses:
            return shared_name, []
        return shared_name, self._prepare(shared_name, name, definition, backend)

    def _prepare(
        self, shared_name: bytes, name: bytes, definition: bytes, backend: BackendState
    ) -> list[_HiddenMessage]:
        self._pending_parses = self._pending_parses or {}
        self._pending_parses[shared_name] = name
        parse = (
            m.parse(shared_name, definition),
            PendingResponse(ResponseState.PARSE, is_hidden=True, created_name=shared_name),
        )
        return [_build_close(shared_name), *self._evict_oldest(backend), parse]

    def _evict_oldest(self, backend: BackendState) -> list[_HiddenMessage]:
        closes = []
        while len(backend.prepared) >= PREPARED_MAX:
            oldest = next(iter(backend.prepared))
            del backend.prepared[oldest]
            self._pending_parses.pop(oldest, None)
            closes.append(_build_close(oldest))
        return closes

    def _translate_close(self, name: bytes, backend: BackendState) -> _Translation | None:
        """Close the shared statement. It is prepared again when another client needs it."""
        definition = self._definitions.pop(name, None)
        self.has_unconfirmed_changes = True
        if definition is None or name == _UNNAMED:
            return _translate_unknown(m.CLOSE, _STATEMENT, name, b"")
        shared_name = self._invalidate(definition, backend)
        return _Translation(m.message(m.CLOSE, _STATEMENT + shared_name + b"\0"), dropped_name=shared_name)

    def _translate_deallocate(self, client_name: bytes, backend: BackendState) -> tuple[bytes, list[_HiddenMessage]]:
        """Return a DEALLOCATE for the shared name, and the messages that ensure that the name exists."""
        shared_name = self._get_shared_name(self._definitions[client_name])
        exists = shared_name in backend.prepared or shared_name in self._pending_parses
        parse = (m.parse(shared_name, _DUMMY_DEFINITION), PendingResponse(ResponseState.PARSE, is_hidden=True))
        prefix = [] if exists else [_build_close(shared_name), parse]
        self.has_unconfirmed_changes = True
        return b"DEALLOCATE " + shared_name, prefix

    def _invalidate(self, definition: bytes, backend: BackendState) -> bytes:
        shared_name = self._get_shared_name(definition)
        backend.prepared.pop(shared_name, None)
        self._pending_parses.pop(shared_name, None)
        return shared_name

    def _get_shared_name(self, definition: bytes) -> bytes:
        compute = _shared_name_cached if len(definition) <= _DEFINITION_BYTES_MAX else _long_shared_name_cached
        return compute(definition, self._settings_key)

    def _parse_deallocate(self, sql: bytes) -> bytes | None:
        """Return the name in a lone `DEALLOCATE [PREPARE] name`, if the client has such a statement."""
        if len(sql) > LONG_SQL_BYTES or _DEALLOCATE not in sql.lower():
            return None
        statements = split_statements(sql)
        if len(statements) != 1 or statements[0].word(0) != "deallocate":
            return None
        statement = statements[0]
        index = 2 if statement.word(1) == "prepare" and len(statement.tokens) > 2 else 1
        name = statement.name(index).encode("latin-1")
        return name if name in self._definitions and len(statement.tokens) == index + 1 else None


def _touch(backend: BackendState, shared_name: bytes) -> None:
    if len(backend.prepared) >= LRU_THRESHOLD:
        backend.prepared[shared_name] = backend.prepared.pop(shared_name)


def _compute_shared_name(definition: bytes, settings_key: bytes) -> bytes:
    return _PREFIX + blake2b(definition + settings_key, digest_size=16).hexdigest().encode()


_shared_name_cached = lru_cache(maxsize=4096)(_compute_shared_name)
_long_shared_name_cached = lru_cache(maxsize=64)(_compute_shared_name)


def _may_change_setting(sql: bytes) -> bool:
    """Return whether `sql` may change a setting, and thereby the meaning of statements parsed after it."""
    lowered = sql.lower()
    if b'u&"' in lowered:
        return True
    if b"set" not in lowered and b"discard" not in lowered:
        return False
    if len(sql) > LONG_SQL_BYTES or b"set_config" in lowered:
        return True
    return any(statement.word(0) in _SETTING_COMMANDS for statement in analyze(sql).possible_statements)


def _may_drop_all(sql: bytes) -> bool:
    lowered = sql.lower()
    return _DEALLOCATE in lowered or b"discard" in lowered


def _drops_all(sql: bytes) -> bool:
    statements = split_statements(sql) if len(sql) <= LONG_SQL_BYTES else []
    if len(statements) != 1 or statements[0].word(0) not in ("deallocate", "discard"):
        return False
    return statements[0].word(2 if statements[0].word(1) == "prepare" else 1) == "all"


def _get_definition(name: bytes, parse: bytes) -> bytes:
    """Return the SQL and parameter types of a Parse message."""
    return parse[6 + len(name) :]


def _translate_unknown(kind: int, head: bytes, name: bytes, rest: bytes) -> _Translation | None:
    """Make a reference to an unknown statement fail, even if another client's statement has that name."""
    if name == _UNNAMED:
        return _Translation(m.message(kind, head + b"\0" + rest), (_build_close(name),))
    if not name.startswith(_PREFIX):
        return None
    return _Translation(m.message(kind, head + b"no_" + name + b"\0" + rest), used_name=b"no_" + name, client_name=name)


def _build_close(name: bytes) -> _HiddenMessage:
    return m.close_statement(name), PendingResponse(ResponseState.CLOSE, is_hidden=True, dropped_name=name)
