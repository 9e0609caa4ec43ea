"""Parsing of the packets that a client sends before it is authenticated."""

from __future__ import annotations

import struct
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Final

from holdfast.core.model.errors import ProtocolViolationError
from holdfast.core.pgwire.proxy_protocol import V1_SIGNATURE, V2_SIGNATURE

STARTUP_BYTES_MAX: Final = 10_000
"""PostgreSQL's MAX_STARTUP_PACKET_LENGTH."""

CANCEL_KEY_BYTES_MAX: Final = 256
"""The longest key of a CancelRequest (protocol 3.2)."""

LOGIN_BYTES_MAX: Final = 65_535
"""PostgreSQL's PG_MAX_AUTH_TOKEN_LENGTH."""

SASL_BYTES_MAX: Final = 4096
"""The longest SCRAM message of a client. PostgreSQL accepts 1024 bytes (PG_MAX_SASL_MESSAGE_LENGTH)."""

MAX_MINOR_VERSION: Final = 2

_CANCEL: Final = (1234 << 16) | 5678
_TLS: Final = (1234 << 16) | 5679
_GSS: Final = (1234 << 16) | 5680
_HEADER = struct.Struct("!II")
GSS_REQUEST: Final = _HEADER.pack(8, _GSS)
TLS_REQUEST: Final = _HEADER.pack(8, _TLS)


@dataclass(frozen=True, slots=True)
class TlsRequest:
    """SSLRequest. The response is one byte, `S` or `N`."""


@dataclass(frozen=True, slots=True)
class GssRequest:
    """GSSENCRequest. The response is one byte, `G` or `N`."""


@dataclass(frozen=True, slots=True)
class CancelRequest:
    """A request to cancel the query of the session with this key."""

    process_id: int
    secret: bytes = field(repr=False)


@dataclass(frozen=True, slots=True)
class UnsupportedVersion:
    """A StartupMessage of another major version."""

    major: int
    minor: int


@dataclass(frozen=True, slots=True)
class StartupMessage:
    """A parsed StartupMessage. `unknown_options` lists the `_pq_.` protocol extensions requested."""

    minor: int
    parameters: dict[str, str]
    unknown_options: tuple[str, ...]

    @property
    def user(self) -> str:
        return self.parameters["user"]

    @property
    def database(self) -> str:
        return self.parameters.get("database") or self.user

    @property
    def needs_negotiation(self) -> bool:
        """True if the first response must be NegotiateProtocolVersion."""
        return self.minor > MAX_MINOR_VERSION or bool(self.unknown_options)


StartupPacket = TlsRequest | GssRequest | CancelRequest | UnsupportedVersion | StartupMessage


def pop_startup_packet(buffer: bytearray) -> StartupPacket | None:
    """Remove and return the first packet in `buffer`, or None if it is incomplete. Raises `ProtocolViolationError`."""
    if len(buffer) < 4:
        return None
    (length,) = struct.unpack_from("!I", buffer)
    if not 8 <= length <= STARTUP_BYTES_MAX:
        if buffer.startswith((V1_SIGNATURE, V2_SIGNATURE)):
            raise ProtocolViolationError("PROXY protocol header from an address not in proxy.proxy_protocol_networks")
        raise ProtocolViolationError(f"invalid length of startup packet: {length} bytes")
    if len(buffer) < length:
        return None
    packet = bytes(buffer[:length])
    del buffer[:length]
    return _read_packet(packet)


def pop_sasl_message(buffer: bytearray) -> tuple[int, bytes] | None:
    """Remove the first message from ``buffer`` and return its type and body; None while it is incomplete.

    Raises `ProtocolViolationError` for an invalid length.
    """
    if len(buffer) < 5:
        return None
    kind, length = struct.unpack_from("!BI", buffer)
    if not 4 <= length <= SASL_BYTES_MAX:
        raise ProtocolViolationError(f"invalid length of authentication message: {length} bytes")
    if len(buffer) <= length:
        return None
    body = bytes(buffer[5 : length + 1])
    del buffer[: length + 1]
    return kind, body


def _read_packet(packet: bytes) -> StartupPacket:
    _, code = _HEADER.unpack_from(packet)
    body = packet[8:]
    if code in (_TLS, _GSS):
        if body:
            raise ProtocolViolationError("unexpected data in encryption request")
        return TlsRequest() if code == _TLS else GssRequest()
    if code == _CANCEL:
        if not 5 <= len(body) <= 4 + CANCEL_KEY_BYTES_MAX:
            raise ProtocolViolationError("invalid length of cancel request key")
        return CancelRequest(int.from_bytes(body[:4], "big"), body[4:])
    major = code >> 16
    minor = code & 0xFFFF
    if major != 3:
        return UnsupportedVersion(major, minor)
    return _read_startup_message(minor, body)


@lru_cache(maxsize=256)
def _read_startup_message(minor: int, body: bytes) -> StartupMessage:
    """Parse a StartupMessage. Identical messages share one object, to save memory."""
    if not body.endswith(b"\0"):
        raise ProtocolViolationError("missing terminator in startup packet")
    try:
        parts = [part.decode() for part in body[:-1].split(b"\0")]
    except UnicodeDecodeError as error:
        raise ProtocolViolationError("invalid UTF-8 in startup parameter") from error
    if parts.pop() != "" or len(parts) % 2:
        raise ProtocolViolationError("startup parameter has no value")
    parameters = dict(zip(parts[::2], parts[1::2], strict=True))
    if "" in parameters:
        raise ProtocolViolationError("startup parameter has no name")
    if not parameters.get("user"):
        raise ProtocolViolationError("no user name specified in startup packet")
    options = tuple(name for name in parameters if name.startswith("_pq_."))
    return StartupMessage(minor, {k: v for k, v in parameters.items() if k not in options}, options)
