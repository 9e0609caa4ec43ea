"""Fake PostgreSQL backend that derives its responses from the requests and needs no socket."""

import asyncio
import socket
from typing import Any

from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.frames import FrameDecoder
from holdfast.core.pgwire.parameters import ServerParameters
from holdfast.proxy.pool.server_connection import ServerConnection
from holdfast.proxy.routing.router import ServerTarget

SYNC_REP_WARNING = m.ErrorReport("WARNING", "01000", "canceling wait", routine="SyncRepWaitForLSN").encode(m.NOTICE)
BIG_BYTES = 300_000


class Sink(asyncio.Transport):
    """Transport that records written data and calls."""

    def __init__(self, sock: socket.socket) -> None:
        super().__init__({"socket": sock})
        self.written = bytearray()
        self.calls: list[str] = []
        self._is_closing = False

    def write(self, data: bytes | bytearray | memoryview[Any]) -> None:
        if not self._is_closing:
            self.written += data

    def is_closing(self) -> bool:
        return self._is_closing

    def close(self) -> None:
        self._is_closing = True
        self.calls.append("close")

    def abort(self) -> None:
        self._is_closing = True
        self.calls.append("abort")

    def pause_reading(self) -> None:
        self.calls.append("pause")

    def resume_reading(self) -> None:
        self.calls.append("resume")

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        """Do nothing: there is no buffer."""


def _complete(tag: bytes) -> bytes:
    return m.message(m.COMMAND_COMPLETE, tag + b"\0")


_ROW = m.message(m.DATA_ROW, b"\0\1\0\0\0\1x")
_ROW_LIKE_AN_END = m.message(m.DATA_ROW, b"\0\1\0\0\0\6" + m.ready_for_query(m.IDLE))
_TOKEN_LSN = b"\0\0\0\x08" + (16).to_bytes(8, "big")
_COMMIT_TOKEN_ROW = m.message(m.DATA_ROW, b"\0\1" + _TOKEN_LSN)
_DESCRIPTION = m.message(m.ROW_DESCRIPTION, b"\0\0")
_ERROR = m.error("22012", "division by zero").encode()


class Backend:
    """Server side of one connection. It imitates PostgreSQL as far as the proxy can observe."""

    def __init__(self, target: ServerTarget, sink: Sink, parameters: dict[str, str]) -> None:
        self.sink = sink
        self.connection = ServerConnection(target)
        self.connection.token_prefix = "token"
        self.connection.connection_made(sink)
        self.connection.parameters = ServerParameters(parameters)
        self.pending = bytearray()
        self._read_offset = 0
        self._decoder = FrameDecoder()
        self._status = m.IDLE
        self._texts: dict[bytes, bytes] = {}
        self._portals: dict[bytes, bytes] = {}
        self._is_skipping = False
        self._is_copying = False

    def listen(self) -> None:
        """Queue responses to the messages received since the last call."""
        new, self._read_offset = bytes(self.sink.written[self._read_offset :]), len(self.sink.written)
        buffer, frames = self._decoder.feed(new)
        for kind, start, end in frames:
            self._message(kind, buffer[start + 5 : end])

    def _message(self, kind: int, body: bytes) -> None:
        if self._is_copying:
            if kind in (m.COPY_DONE, m.COPY_FAIL):
                self._is_copying = False
                self._queue_response(_complete(b"COPY 1") + self._ready())
            elif kind == m.TERMINATE:  # an unexpected message during COPY (copyfromparse.c, CopyGetData)
                self._is_copying = False
                self._queue_response(_ERROR + self._ready())
            return
        if kind == m.QUERY:
            self._texts.pop(b"", None)
            self._query(body[:-1])
        elif kind == m.SYNC:
            self._is_skipping = False
            self._queue_response(self._ready())
        elif kind == m.FUNCTION_CALL:
            result = _TOKEN_LSN if b"holdfast" in body else b"\xff\xff\xff\xff"
            self._queue_response(m.message(m.FUNCTION_RESULT, result) + self._ready())
        elif not self._is_skipping:
            self._extended(kind, body)

    def _query(self, sql: bytes) -> None:
        for statement in [part.strip() for part in sql.split(b";") if part.strip()] or [b""]:
            if not statement:
                self._queue_response(m.message(m.EMPTY_QUERY))
                continue
            response = self._run(statement)
            self._queue_response(response)
            if self._is_copying:
                return
            if response.endswith(_ERROR):
                break
        self._queue_response(self._ready())

    def _extended(self, kind: int, body: bytes) -> None:
        first = body.find(b"\0")
        if kind == m.PARSE and first and body[:first] in self._texts:
            self._fail()
        elif kind == m.PARSE:
            self._texts[body[:first]] = body[first + 1 : body.find(b"\0", first + 1)]
            self._queue_response(m.message(m.PARSE_COMPLETE))
        elif kind == m.BIND:
            name = body[first + 1 : body.find(b"\0", first + 1)]
            if name not in self._texts:
                self._fail()
                return
            self._portals[body[:first]] = self._texts[name]
            self._queue_response(m.message(m.BIND_COMPLETE))
        elif kind == m.DESCRIBE:
            parameters = m.message(m.PARAMETER_DESCRIPTION, b"\0\0") if body[:1] == b"S" else b""
            described = (self._texts if parameters else self._portals).get(body[1:-1], b"")
            has_rows = described.startswith(b"select") or b"returning" in described
            self._queue_response(parameters + (_DESCRIPTION if has_rows else m.message(m.NO_DATA)))
        elif kind == m.CLOSE:
            if body[:1] == b"S":
                self._texts.pop(body[1:-1], None)
            self._queue_response(m.message(m.CLOSE_COMPLETE))
        elif kind == m.EXECUTE:
            self._execute(self._portals.get(body[:first]), body[first + 1 :])

    def _execute(self, sql: bytes | None, max_rows: bytes) -> None:
        if sql is None:
            self._fail()
        elif not sql.strip():
            self._queue_response(m.message(m.EMPTY_QUERY))
        elif max_rows != bytes(4) and sql.startswith(b"select"):
            self._queue_response(_ROW + m.message(m.PORTAL_SUSPENDED))
        else:
            response = self._run(sql).removeprefix(_DESCRIPTION)
            self._queue_response(response)
            self._is_skipping = response.endswith(_ERROR)

    def _fail(self) -> None:
        self._queue_response(_ERROR)
        self._is_skipping = True
        self._status = m.IN_FAILED_TRANSACTION if self._status != m.IDLE else m.IDLE

    def _run(self, sql: bytes) -> bytes:
        words = sql.lower().split()
        command = words[0]
        if command in (b"commit", b"rollback") and b"to" not in words:
            failed, self._status = self._status == m.IN_FAILED_TRANSACTION, m.IDLE
            return _complete(b"ROLLBACK" if failed else command.upper())
        if self._status == m.IN_FAILED_TRANSACTION or b"1/0" in sql:
            self._status = m.IN_FAILED_TRANSACTION if self._status != m.IDLE else m.IDLE
            return (_ROW if b"late" in words else b"") + _ERROR
        if command == b"begin":
            self._status = m.IN_TRANSACTION
            return _complete(b"BEGIN")
        if b"pg_logical_emit_message" in sql:
            return _COMMIT_TOKEN_ROW + _complete(b"SELECT 1")
        if command == b"select":
            rows = next((int(w) for w in words if w.isdigit()), 1)
            big = m.message(m.DATA_ROW, bytes(BIG_BYTES)) if b"big" in words else b""
            return _DESCRIPTION + _ROW * rows + _ROW_LIKE_AN_END + big + _complete(b"SELECT %d" % rows)
        if command == b"insert":
            returned = _DESCRIPTION + _ROW if b"returning" in words else b""
            return returned + (SYNC_REP_WARNING if b"unconfirmed" in words else b"") + _complete(b"INSERT 0 1")
        if command == b"notice":
            return m.ErrorReport("NOTICE", "00000", "hello").encode(m.NOTICE) + _complete(b"CALL")
        if command == b"set":
            return m.parameter_status("x", "changed") + _complete(b"SET")
        if command == b"copy":
            self._is_copying = True
            return m.message(m.COPY_IN, b"\0\0\0")
        if command == b"dump":
            return (
                m.message(m.COPY_OUT, b"\0\0\0")
                + m.message(m.COPY_DATA, b"x")
                + m.message(m.COPY_DONE)
                + _complete(b"COPY 1")
            )
        if command == b"die":
            return m.fatal("57P01", "terminating").encode()
        return _complete(
            b" ".join(words[:2]).upper() if command in (b"create", b"drop", b"discard") else command.upper()
        )

    def _ready(self) -> bytes:
        return m.ready_for_query(self._status)

    def _queue_response(self, data: bytes) -> None:
        self.pending += data
