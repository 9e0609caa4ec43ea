"""Tracking of client requests, and of their effect on session state when they complete."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from holdfast.core.pgwire import messages as m
from holdfast.core.sql.commit_settings import scan_settings
from holdfast.core.sql.script import analyze
from holdfast.proxy.protocol.response_queue import PendingResponse, ResponseState
from holdfast.proxy.protocol.session_state import DroppedStatements, SessionState

_STATEMENT: Final = ord("S")
_PARSE: Final = bytes((m.PARSE,))

Portals = dict[bytes, tuple[bytes | None, tuple[bytes | None, ...]]]
"""The SQL of each portal, or None if it is unknown, and its bound values, by the portal's name."""


class RequestTracker:
    """Tracker of Parse, Bind and Execute messages, which determines the SQL text of each execution."""

    __slots__ = ("commit_flags", "may_have_skipped", "portals", "texts")

    def __init__(self) -> None:
        self.commit_flags = 0
        """The `commit_settings` flags of all statements so far."""
        self.texts: dict[bytes, bytes] = {}
        """SQL by prepared statement name."""
        self.portals: Portals = {}
        """SQL and bound values by portal name. Values are kept only for `set_config()` calls."""
        self.may_have_skipped = False
        """True if `texts` may reflect a Parse or Close that the server has skipped after an error."""

    def track(self, kind: int, buffer: bytes, start: int, end: int) -> PendingResponse | None:
        """Record the client message at ``buffer[start:end]``. Raises `ProtocolViolationError` if it is malformed.

        Return the entry for `ResponseQueue.on_sent`, or None if the queue can derive it from the message type.
        """
        body = start + 5
        if kind == m.QUERY:
            query = buffer[body : end - 1]
            self.commit_flags |= scan_settings(query)
            return self._expect_execution(ResponseState.QUERY, query, ())
        if kind == m.EXECUTE:
            (portal,), _ = m.read_strings(buffer, 1, body)
            sql, values = self.portals.get(portal, (None, ()))
            self.commit_flags |= scan_settings(sql or b"", values)
            return self._expect_execution(ResponseState.EXECUTE, sql, values)
        if kind == m.BIND:
            (portal, name), _ = m.read_strings(buffer, 2, body)
            sql = self.texts.get(name)
            has_values = sql is not None and b"set_config" in sql.lower()
            self.portals[portal] = (sql, m.read_bind(buffer[body:end]).values if has_values else ())
            return PendingResponse(ResponseState.BIND)
        if kind == m.DESCRIBE:
            return PendingResponse(ResponseState.DESCRIBE, body=buffer[body : body + 1])
        if kind == m.PARSE:
            parse = buffer[start:end]  # an unterminated string must not continue in the next message
            (name, sql), _ = m.read_strings(parse, 2, 5)
            self.texts[name] = sql
            return PendingResponse(ResponseState.PARSE, sql, name, parse)
        if kind == m.CLOSE:
            (name,), _ = m.read_strings(buffer, 1, body + 1)
            if buffer[body] != _STATEMENT:
                self.portals.pop(name, None)
                return None
            self.texts.pop(name, None)
            return PendingResponse(ResponseState.CLOSE, name=name)
        return PendingResponse(ResponseState.SYNC) if kind == m.SYNC else None

    def _expect_execution(
        self, state: ResponseState, sql: bytes | None, values: tuple[bytes | None, ...]
    ) -> PendingResponse:
        response = PendingResponse(state, sql, values=values)
        if sql is None or not self.texts:
            return response
        for statement in analyze(sql).statements if b"execute" in sql.lower() else ():
            if statement.head[0] == b"execute" and statement.name(1).encode("latin-1") in self.texts:
                response.is_indirect = True
        return response

    def get_sql(self, kind: int, buffer: bytes, start: int, end: int) -> bytes | None:
        """Return the SQL that a message contains, binds or executes, or None. Raises `ProtocolViolationError`."""
        body = start + 5
        if kind == m.QUERY:
            return buffer[body : end - 1]
        if kind == m.PARSE:
            return m.read_strings(buffer, 2, body)[0][1]
        if kind == m.BIND:
            return self.texts.get(m.read_strings(buffer, 2, body)[0][1])
        if kind == m.EXECUTE:
            (portal,), _ = m.read_strings(buffer, 1, body)
            return self.portals.get(portal, (None, ()))[0]
        return None

    def get_described_sql(self, buffer: bytes, start: int) -> bytes | None:
        """Return the SQL of the statement or portal that the Describe message at `start` names, if it exists."""
        (name,), _ = m.read_strings(buffer, 1, start + 6)
        return self.texts.get(name) if buffer[start + 5] == _STATEMENT else self.portals.get(name, (None, ()))[0]

    def on_complete(
        self, state: SessionState, kind: int, head: PendingResponse, buffer: bytes, start: int, end: int
    ) -> DroppedStatements | None:
        """Apply a completion message for `head` to `state`, and return any prepared statements that it dropped."""
        if kind == m.PORTAL_SUSPENDED:  # the row limit was reached, but side effects may have occurred
            if head.sql is not None:
                state.on_command_complete(head.sql, 0, b"SELECT", head.values)
        elif kind == m.COMMAND_COMPLETE:
            if head.sql is not None:
                state.on_command_complete(
                    head.sql, max(head.completed_count - 1, 0), buffer[start + 5 : end - 1], head.values
                )
                return self._remove_dropped(state.take_dropped())
        elif kind == m.PARSE_COMPLETE:
            if head.name is not None:
                state.add_prepared(head.name, head.body)
                if head.sql is not None:  # in a pipeline, a later Parse may have replaced the text already
                    self.texts.setdefault(head.name, head.sql)
        elif kind == m.CLOSE_COMPLETE and head.name is not None:
            state.remove_prepared(head.name)
        return None

    def _remove_dropped(self, dropped: DroppedStatements | None) -> DroppedStatements | None:
        for name, parse in dropped.parses.items() if dropped is not None else ():
            if self.texts.get(name) == _get_parse_sql(parse):  # otherwise the name is being prepared again
                del self.texts[name]
        return dropped

    def on_parse_error(self, state: SessionState, name: bytes, sql: bytes) -> None:
        """Restore the previous definition of `name` after a failed Parse."""
        if self.texts.get(name) is sql:
            del self.texts[name]
            previous = state.prepared.get(name, b"")
            if previous[:1] == _PARSE:
                self.texts[name] = _get_parse_sql(previous)

    def on_ready(self, state: SessionState, failed: bool, is_settled: bool) -> None:
        """Handle ReadyForQuery. Once nothing is pending, forget the messages that were skipped after an error."""
        self.may_have_skipped |= failed
        if self.may_have_skipped and is_settled:
            self.reset_texts(state.prepared)

    def reset_texts(self, prepared: Mapping[bytes, bytes]) -> None:
        """Keep only the statements in `SessionState.prepared`. No response may be pending."""
        self.may_have_skipped = False
        self.texts = get_statement_texts(prepared)

    def add_commit_flags(self, flags: int) -> None:
        self.commit_flags |= flags

    def clear_portals(self) -> None:
        self.portals.clear()


def get_statement_texts(prepared: Mapping[bytes, bytes]) -> dict[bytes, bytes]:
    """Return `RequestTracker.texts` for the statements in `SessionState.prepared`."""
    return {name: _get_parse_sql(message) for name, message in prepared.items() if message[:1] == _PARSE}


def _get_parse_sql(parse: bytes) -> bytes:
    return m.read_strings(parse, 2, 5)[0][1]
