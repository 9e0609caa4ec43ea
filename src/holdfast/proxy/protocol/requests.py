"""What a client asked for: the texts behind statements and portals, and what their completion leaves behind."""

from __future__ import annotations

from typing import Final

from holdfast.pgwire import messages as m
from holdfast.proxy.protocol.response_queue import PendingResponse, ResponseState
from holdfast.proxy.protocol.session_state import DroppedStatements, SessionState
from holdfast.sql.commit_settings import scan_settings

_STATEMENT: Final = ord("S")
_PARSE: Final = bytes((m.PARSE,))


class RequestTracker:
    """Follows Parse, Bind and Execute, so that each execution's text is known."""

    __slots__ = ("commit_flags", "portals", "texts")

    def __init__(self) -> None:
        self.commit_flags = 0
        """The `commit_settings` flags of all statements so far."""
        self.texts: dict[bytes, bytes] = {}
        """Name of a prepared statement → its text."""
        self.portals: dict[bytes, tuple[bytes | None, tuple[bytes | None, ...]]] = {}
        """Name of a portal → the text of its statement, and the values that were bound as far as they matter."""

    def track(self, kind: int, buffer: bytes, start: int, end: int) -> PendingResponse | None:
        """What the message at ``start`` asks for, if more than its type matters. Raises ProtocolViolation."""
        body = start + 5
        if kind == m.QUERY:
            self.commit_flags |= scan_settings(buffer[body:end])
            return PendingResponse(ResponseState.QUERY, buffer[body : end - 1])
        if kind == m.EXECUTE:
            (portal,), _ = m.read_strings(buffer, 1, body)
            sql, values = self.portals.get(portal, (None, ()))
            self.commit_flags |= scan_settings(sql or b"", values)
            return PendingResponse(ResponseState.EXECUTE, sql, values=values)
        if kind == m.BIND:
            (portal, name), _ = m.read_strings(buffer, 2, body)
            sql = self.texts.get(name)
            has_values = sql is not None and b"set_config" in sql.lower()
            self.portals[portal] = (sql, m.read_bind(buffer[body:end]).values if has_values else ())
            return PendingResponse(ResponseState.BIND)
        if kind == m.DESCRIBE:
            return PendingResponse(ResponseState.DESCRIBE, body=buffer[body : body + 1])
        if kind == m.PARSE:
            (name, sql), _ = m.read_strings(buffer, 2, body)
            self.texts[name] = sql
            return PendingResponse(ResponseState.PARSE, sql, name, buffer[start:end])
        if kind == m.CLOSE:
            (name,), _ = m.read_strings(buffer, 1, body + 1)
            if buffer[body] != _STATEMENT:
                self.portals.pop(name, None)
                return None
            self.texts.pop(name, None)
            return PendingResponse(ResponseState.CLOSE, name=name)
        return None

    def get_sql(self, kind: int, buffer: bytes, start: int, end: int) -> bytes | None:
        """The text that the message at ``start`` is about; None if there is none. Raises ProtocolViolation."""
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

    def on_complete(
        self, state: SessionState, kind: int, head: PendingResponse, buffer: bytes, start: int, end: int
    ) -> DroppedStatements | None:
        """The server's message ``kind`` completed ``head``, or a statement of it; returns what that took away."""
        if kind == m.PORTAL_SUSPENDED:  # as many rows as were asked for; what it does besides may be done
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
                if head.sql is not None:
                    self.texts[head.name] = head.sql
        elif kind == m.CLOSE_COMPLETE and head.name is not None:
            state.remove_prepared(head.name)
        return None

    def _remove_dropped(self, dropped: DroppedStatements | None) -> DroppedStatements | None:
        for name, parse in dropped.parses.items() if dropped is not None else ():
            if self.texts.get(name) == _get_parse_sql(parse):  # else another one is being made
                del self.texts[name]
        return dropped

    def on_parse_error(self, state: SessionState, name: bytes, sql: bytes) -> None:
        """A Parse has failed: its name stands for what it stood for before."""
        if self.texts.get(name) is sql:
            del self.texts[name]
            previous = state.prepared.get(name, b"")
            if previous[:1] == _PARSE:
                self.texts[name] = _get_parse_sql(previous)

    def clear_portals(self) -> None:
        """The transaction has ended, or the server is gone, and the portals with it."""
        self.portals.clear()


def _get_parse_sql(parse: bytes) -> bytes:
    return m.read_strings(parse, 2, 5)[0][1]
