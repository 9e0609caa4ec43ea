import struct

import pytest
from hypothesis import given
from hypothesis import strategies as st

from holdfast.core.model.errors import ProtocolViolationError
from holdfast.core.pgwire import messages as m
from holdfast.core.pgwire.startup import (
    CancelRequest,
    GssRequest,
    StartupMessage,
    TlsRequest,
    UnsupportedVersion,
    pop_startup_packet,
)

names = st.text(st.characters(exclude_characters="\0", exclude_categories=["Cs"]), min_size=1, max_size=20)


def packet(code: int, body: bytes = b"") -> bytes:
    return struct.pack("!II", 8 + len(body), code) + body


@given(st.dictionaries(names, names, max_size=5), names, st.integers(0, 9))
def test_startup_message_is_parsed_incrementally(parameters: dict[str, str], user: str, minor: int) -> None:
    given_parameters = {**parameters, "user": user}
    stream = m.startup_message(given_parameters, minor)
    buffer = bytearray()
    for byte in stream[:-1]:
        buffer.append(byte)
        assert pop_startup_packet(buffer) is None
    buffer += stream[-1:] + b"more"
    login = pop_startup_packet(buffer)
    assert isinstance(login, StartupMessage)
    assert buffer == b"more"
    known = {k: v for k, v in given_parameters.items() if not k.startswith("_pq_.")}
    assert (login.minor, login.parameters, login.user) == (minor, known, user)
    assert login.needs_negotiation == (minor > 2 or known != given_parameters)


def test_database_defaults_to_the_user() -> None:
    login = pop_startup_packet(bytearray(m.startup_message({"user": "a"})))
    assert isinstance(login, StartupMessage)
    assert login.database == "a"


@pytest.mark.parametrize("size", [1, 4, 32, 256])
def test_cancel_request_accepts_variable_key_length(size: int) -> None:
    assert pop_startup_packet(bytearray(m.cancel_request(7, b"k" * size))) == CancelRequest(7, b"k" * size)


def test_encryption_requests_and_old_version_are_recognized() -> None:
    assert pop_startup_packet(bytearray(packet(80877103))) == TlsRequest()
    assert pop_startup_packet(bytearray(packet(80877104))) == GssRequest()
    assert pop_startup_packet(bytearray(packet(2 << 16, b"x"))) == UnsupportedVersion(2, 0)


@pytest.mark.parametrize(
    "raw",
    [
        b"\0\0\0\7",
        b"\0\1\0\0",
        b"GET / HTTP/1.1\r\n\r\n",
        packet(80877103, b"x"),
        packet(80877102, b"\0\0\0\1"),
        packet(80877102, b"\0\0\0\1" + b"k" * 257),
        packet(3 << 16, b"user\0me"),
        packet(3 << 16, b"user\0me\0"),
        packet(3 << 16, b"user\0\0\0"),
        packet(3 << 16, b"database\0x\0\0"),
        packet(3 << 16, b"user\0me\0odd\0\0"),
        packet(3 << 16, b"user\0\xff\0\0"),
        packet(3 << 16, b"\0"),
        packet(3 << 16),
    ],
)
def test_malformed_packet_is_protocol_violation(raw: bytes) -> None:
    with pytest.raises(ProtocolViolationError):
        pop_startup_packet(bytearray(raw))


@given(st.binary(max_size=400))
def test_random_bytes_raise_only_protocol_violation(raw: bytes) -> None:
    buffer = bytearray(raw)
    try:
        while pop_startup_packet(buffer) is not None:
            pass
    except ProtocolViolationError:
        return
