"""Parsing of the header with which a load balancer passes on a client's address.

Source: HAProxy's "The PROXY protocol, Versions 1 & 2", sections 2.1 and 2.2.
"""

from __future__ import annotations

import struct
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Final, NamedTuple

from holdfast.core.model.errors import ProtocolViolationError

HEADER_BYTES_MAX: Final = 4096
"""Size limit of a version 2 header, including its extensions."""
V1_SIGNATURE: Final = b"PROXY "
V2_SIGNATURE: Final = b"\r\n\r\n\0\r\nQUIT\n"

_V1_BYTES_MAX: Final = 107
_V1_FAMILIES: Final[dict[str, type[IPv4Address | IPv6Address]]] = {"TCP4": IPv4Address, "TCP6": IPv6Address}
_V2_PREFIX: Final = struct.Struct("!12sBBH")
_V2_LOCAL = 0x20
_V2_PROXY = 0x21
_V2_ADDRESSES: Final = {0x11: struct.Struct("!4s4xH2x"), 0x21: struct.Struct("!16s16xH2x")}
"""Source address and port, by family: TCP over IPv4 and over IPv6."""


class ProxyHeader(NamedTuple):
    """A complete header. ``source`` is the client's host and port, or None if the sender names no TCP client."""

    length_bytes: int
    source: tuple[str, int] | None


def parse_proxy_header(data: bytes) -> ProxyHeader | None:
    """Parse the header at the start of ``data``; return None while it is incomplete.

    Raises `ProtocolViolationError` if ``data`` cannot begin with a valid header.
    """
    if V2_SIGNATURE.startswith(data[: len(V2_SIGNATURE)]):
        return _parse_v2(data)
    if V1_SIGNATURE.startswith(data[: len(V1_SIGNATURE)]):
        return _parse_v1(data)
    raise ProtocolViolationError("connections from proxy.proxy_protocol_networks must send a PROXY protocol header")


def _parse_v1(data: bytes) -> ProxyHeader | None:
    line, end, _ = data[:_V1_BYTES_MAX].partition(b"\r\n")
    if not end:
        if len(data) >= _V1_BYTES_MAX:
            raise ProtocolViolationError("PROXY protocol header is too long")
        return None
    _, family, *fields = line.decode("latin-1").split(" ")
    if family == "UNKNOWN":
        return ProxyHeader(len(line) + 2, None)
    try:
        source, destination, *ports = fields
        host = _V1_FAMILIES[family](source)
        _ = _V1_FAMILIES[family](destination)
        port, _ = (int(text) for text in ports if text.isdecimal() and int(text) <= 0xFFFF)
    except (KeyError, ValueError):
        raise ProtocolViolationError("invalid PROXY protocol header") from None
    return ProxyHeader(len(line) + 2, (str(ip_address(host.packed)), port))


def _parse_v2(data: bytes) -> ProxyHeader | None:
    if len(data) < _V2_PREFIX.size:
        return None
    _, command, family, body_bytes = _V2_PREFIX.unpack_from(data)
    length_bytes = _V2_PREFIX.size + body_bytes
    addresses = _V2_ADDRESSES.get(family) if command == _V2_PROXY else None
    if length_bytes > HEADER_BYTES_MAX:
        raise ProtocolViolationError("PROXY protocol header is too long")
    if command not in (_V2_LOCAL, _V2_PROXY) or (addresses is not None and body_bytes < addresses.size):
        raise ProtocolViolationError("invalid PROXY protocol header")
    if len(data) < length_bytes:
        return None
    if addresses is None:
        return ProxyHeader(length_bytes, None)
    host, port = addresses.unpack_from(data, _V2_PREFIX.size)
    return ProxyHeader(length_bytes, (str(ip_address(host)), port))
