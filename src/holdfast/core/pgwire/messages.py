"""Message type codes, and functions that build and parse messages (PostgreSQL manual, "Message Formats").

A function that is named after a message returns its bytes, including the header. The `read_*` functions take a body
without the header, and raise `ProtocolViolationError` for malformed input.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

from holdfast.core.model.errors import ProtocolViolationError

# From the client.
QUERY: Final = ord("Q")
PARSE: Final = ord("P")
BIND: Final = ord("B")
DESCRIBE: Final = ord("D")
EXECUTE: Final = ord("E")
CLOSE: Final = ord("C")
FLUSH: Final = ord("H")
SYNC: Final = ord("S")
FUNCTION_CALL: Final = ord("F")
COPY_FAIL: Final = ord("f")
TERMINATE: Final = ord("X")
PASSWORD: Final = ord("p")
# From either side.
COPY_DATA: Final = ord("d")
COPY_DONE: Final = ord("c")
# From the server.
AUTHENTICATION: Final = ord("R")
BACKEND_KEY_DATA: Final = ord("K")
PARAMETER_STATUS: Final = ord("S")
READY_FOR_QUERY: Final = ord("Z")
ROW_DESCRIPTION: Final = ord("T")
DATA_ROW: Final = ord("D")
COMMAND_COMPLETE: Final = ord("C")
EMPTY_QUERY: Final = ord("I")
ERROR: Final = ord("E")
NOTICE: Final = ord("N")
NOTIFICATION: Final = ord("A")
PARSE_COMPLETE: Final = ord("1")
BIND_COMPLETE: Final = ord("2")
CLOSE_COMPLETE: Final = ord("3")
NO_DATA: Final = ord("n")
PARAMETER_DESCRIPTION: Final = ord("t")
PORTAL_SUSPENDED: Final = ord("s")
COPY_IN: Final = ord("G")
COPY_OUT: Final = ord("H")
FUNCTION_RESULT: Final = ord("V")
NEGOTIATE_VERSION: Final = ord("v")

IDLE: Final = ord("I")
IN_TRANSACTION: Final = ord("T")
IN_FAILED_TRANSACTION: Final = ord("E")

AUTH_OK: Final = 0
AUTH_CLEARTEXT: Final = 3
AUTH_MD5: Final = 5
AUTH_SASL: Final = 10
AUTH_SASL_CONTINUE: Final = 11
AUTH_SASL_FINAL: Final = 12

_LENGTH = struct.Struct("!I")


def message(kind: int, body: bytes = b"") -> bytes:
    """Build a message from its type byte and its body."""
    return bytes((kind,)) + _LENGTH.pack(len(body) + 4) + body


def query(sql: str | bytes) -> bytes:
    return message(QUERY, (sql.encode() if isinstance(sql, str) else sql) + b"\0")


def parse(name: bytes, definition: bytes) -> bytes:
    """Build a Parse; ``definition`` is the zero-terminated text followed by the parameter types."""
    return message(PARSE, name + b"\0" + definition)


def describe_statement(name: bytes) -> bytes:
    return message(DESCRIBE, b"S" + name + b"\0")


def close_statement(name: bytes) -> bytes:
    return message(CLOSE, b"S" + name + b"\0")


SYNC_MESSAGE: Final = message(SYNC)


def extended_query(sql: str, values: Sequence[str]) -> bytes:
    """Build Parse, Bind, Execute and Sync for a statement with text parameters."""
    encoded = b"".join(_LENGTH.pack(len(value)) + value for value in (text.encode() for text in values))
    return b"".join(
        (
            message(PARSE, b"\0" + sql.encode() + b"\0\0\0"),
            message(BIND, b"\0\0\0\0" + struct.pack("!H", len(values)) + encoded + b"\0\0"),
            message(EXECUTE, b"\0\0\0\0\0"),
            SYNC_MESSAGE,
        )
    )


TERMINATE_MESSAGE: Final = message(TERMINATE)


def ready_for_query(status: int) -> bytes:
    return message(READY_FOR_QUERY, bytes((status,)))


def authentication(code: int, body: bytes = b"") -> bytes:
    return message(AUTHENTICATION, _LENGTH.pack(code) + body)


def sasl_mechanisms(names: Sequence[str]) -> bytes:
    return authentication(AUTH_SASL, b"".join(name.encode() + b"\0" for name in names) + b"\0")


def sasl_initial_response(mechanism: str, data: bytes) -> bytes:
    return message(PASSWORD, mechanism.encode() + b"\0" + _LENGTH.pack(len(data)) + data)


def parameter_status(name: str, value: str) -> bytes:
    return message(PARAMETER_STATUS, name.encode() + b"\0" + value.encode() + b"\0")


def backend_key_data(process_id: int, secret: bytes) -> bytes:
    """Build BackendKeyData. `secret` has 4 bytes in protocol 3.0, and up to 256 since 3.2."""
    return message(BACKEND_KEY_DATA, _LENGTH.pack(process_id) + secret)


def negotiate_version(minor: int, unknown_options: Sequence[str]) -> bytes:
    body = _LENGTH.pack((3 << 16) | minor) + _LENGTH.pack(len(unknown_options))
    return message(NEGOTIATE_VERSION, body + b"".join(name.encode() + b"\0" for name in unknown_options))


def startup_message(parameters: Mapping[str, str], minor: int = 0) -> bytes:
    body = b"".join(k.encode() + b"\0" + v.encode() + b"\0" for k, v in parameters.items()) + b"\0"
    return _LENGTH.pack(len(body) + 8) + _LENGTH.pack((3 << 16) | minor) + body


def cancel_request(process_id: int, secret: bytes) -> bytes:
    return struct.pack("!III", 12 + len(secret), (1234 << 16) | 5678, process_id) + secret


@dataclass(frozen=True, slots=True)
class ErrorReport:
    """The fields of an ErrorResponse or NoticeResponse that Holdfast uses."""

    severity: str
    sqlstate: str
    text: str
    detail: str | None = None
    hint: str | None = None
    routine: str | None = None
    body: bytes = field(default=b"", compare=False, repr=False)
    """The original body, if a server sent the message. `encode` preserves its fields and encoding."""

    @property
    def is_fatal(self) -> bool:
        return self.severity in ("FATAL", "PANIC")

    def encode(self, kind: int = ERROR) -> bytes:
        if self.body:
            return message(kind, self.body)
        fields = [("S", self.severity), ("V", self.severity), ("C", self.sqlstate), ("M", self.text)]
        fields += [(k, v) for k, v in (("D", self.detail), ("H", self.hint), ("R", self.routine)) if v is not None]
        return message(kind, b"".join(k.encode() + v.encode() + b"\0" for k, v in fields) + b"\0")


def error(sqlstate: str, text: str, *, detail: str | None = None, hint: str | None = None) -> ErrorReport:
    return ErrorReport("ERROR", sqlstate, text, detail, hint)


def fatal(sqlstate: str, text: str, *, detail: str | None = None, hint: str | None = None) -> ErrorReport:
    return ErrorReport("FATAL", sqlstate, text, detail, hint)


def read_error_report(body: bytes) -> ErrorReport:
    """Parse an ErrorResponse or NoticeResponse. Unknown fields are ignored, as the protocol requires."""
    fields: dict[str, str] = {}
    for part in body.split(b"\0"):
        if part:
            fields[chr(part[0])] = part[1:].decode(errors="replace")
    severity = fields.get("V", fields.get("S", ""))
    detail, hint, routine = map(fields.get, "DHR")
    return ErrorReport(severity, fields.get("C", "XX000"), fields.get("M", ""), detail, hint, routine, body)


def read_strings(body: bytes, count: int, offset: int = 0) -> tuple[list[bytes], int]:
    """Return `count` zero-terminated strings and the offset after them."""
    strings = []
    for _ in range(count):
        end = body.find(b"\0", offset)
        if end < 0:
            raise ProtocolViolationError("unterminated string in message")
        strings.append(body[offset:end])
        offset = end + 1
    return strings, offset


def read_parameter_status(body: bytes) -> tuple[str, str]:
    (name, value), _ = read_strings(body, 2)
    return name.decode(errors="replace"), value.decode(errors="replace")


def read_data_row(body: bytes) -> list[bytes | None]:
    """Return the column values of a DataRow, with None for NULL."""
    try:
        (count,) = struct.unpack_from("!H", body)
        offset = 2
        columns: list[bytes | None] = []
        for _ in range(count):
            (size,) = struct.unpack_from("!i", body, offset)
            offset += 4
            columns.append(None if size < 0 else body[offset : offset + size])
            offset += max(size, 0)
    except struct.error as exc:
        raise ProtocolViolationError("truncated column values in message") from exc
    if offset > len(body):
        raise ProtocolViolationError("truncated column values in message")
    return columns


@dataclass(frozen=True, slots=True)
class BindMessage:
    """The names, parameter values and result formats of a Bind message."""

    portal: bytes
    statement: bytes
    values: tuple[bytes | None, ...]
    result_formats: tuple[int, ...] = ()
    """0 for text and 1 for binary: none (all text), one for all columns, or one for each."""


def read_bind(body: bytes) -> BindMessage:
    (portal, statement), offset = read_strings(body, 2)
    try:
        (formats,) = struct.unpack_from("!H", body, offset)
        offset += 2 + 2 * formats
        values = tuple(read_data_row(body[offset:]))
        offset += 2 + sum(4 + len(value or b"") for value in values) + 2
        results = struct.unpack_from(f"!{(len(body) - offset) // 2}H", body, offset) if offset < len(body) else ()
        return BindMessage(portal, statement, values, results)
    except struct.error as exc:
        raise ProtocolViolationError("truncated Bind message") from exc
