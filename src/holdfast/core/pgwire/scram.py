"""Client and server side of SCRAM-SHA-256 (RFC 5802, RFC 7677), with `tls-server-end-point` channel binding.

A server that holds only the stored secret (`pg_authid.rolpassword`) recovers the ClientKey from a successful exchange.
With that key, the proxy can authenticate as the user to any server that has the same secret, without the password.

The caller supplies the nonces. Malformed messages raise `ProtocolViolationError`.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import hmac
import re
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Final

from holdfast.core.model.errors import ProtocolViolationError
from holdfast.core.pgwire.saslprep import prepare_password

MECHANISM: Final = "SCRAM-SHA-256"
PLUS_MECHANISM: Final = "SCRAM-SHA-256-PLUS"
ITERATIONS: Final = 4096
"""PostgreSQL's default for `scram_iterations`."""

ITERATIONS_MAX: Final = 1_000_000
"""Limit that prevents a malicious server from consuming CPU time."""

_SECRET = re.compile(r"\ASCRAM-SHA-256\$(\d{1,9}):([A-Za-z0-9+/=]+)\$([A-Za-z0-9+/=]+):([A-Za-z0-9+/=]+)\Z")


class AuthenticationError(Exception):
    """Failure of the peer to prove that it knows the password."""


class ChannelBindingError(Exception):
    """Evidence of a man in the middle: the peer saw a different certificate or mechanism list."""


@dataclass(frozen=True, slots=True)
class ScramSecret:
    """The verifier that a server stores instead of a password."""

    salt: bytes
    iterations: int
    stored_key: bytes = field(repr=False)
    server_key: bytes = field(repr=False)

    @classmethod
    def parse(cls, text: str) -> ScramSecret:
        """Read ``SCRAM-SHA-256$<iterations>:<salt>$<stored key>:<server key>``; raises ValueError."""
        match = _SECRET.match(text)
        if match is None:
            raise ValueError("not a SCRAM secret (SCRAM-SHA-256$<iterations>:<salt>$<stored key>:<server key>)")
        salt, stored_key, server_key = (base64.b64decode(part, validate=True) for part in match.group(2, 3, 4))
        iterations = int(match[1])
        if not salt or len(stored_key) != 32 or len(server_key) != 32 or iterations < 1:
            raise ValueError("invalid salt, iteration count or key length in SCRAM secret")
        return cls(salt, iterations, stored_key, server_key)

    def to_stored(self) -> str:
        """Return the `rolpassword` format. This is not `__str__`, so that it is not logged by accident."""
        salt, stored_key, server_key = (
            base64.b64encode(part).decode() for part in (self.salt, self.stored_key, self.server_key)
        )
        return f"{MECHANISM}${self.iterations}:{salt}${stored_key}:{server_key}"


@dataclass(frozen=True, slots=True)
class ScramKeys:
    """The keys with which a client authenticates, for one salt and iteration count."""

    salt: bytes
    iterations: int
    client_key: bytes = field(repr=False)
    server_key: bytes = field(repr=False)

    def to_secret(self) -> ScramSecret:
        return ScramSecret(self.salt, self.iterations, _hash(self.client_key), self.server_key)


def derive_keys(password: str, salt: bytes, iterations: int) -> ScramKeys:
    """Derive the keys from a password. This takes 1 to 2 ms for 4096 iterations."""
    salted = hashlib.pbkdf2_hmac("sha256", prepare_password(password), salt, iterations)
    return ScramKeys(salt, iterations, _hmac(salted, b"Client Key"), _hmac(salted, b"Server Key"))


def _hmac(key: bytes, data: bytes) -> bytes:
    return hmac.digest(key, data, "sha256")


def _hash(data: bytes) -> bytes:
    return hashlib.sha256(data).digest()


def _xor(a: bytes, b: bytes) -> bytes:
    return bytes(x ^ y for x, y in zip(a, b, strict=True))


def _parse_attributes(message: str, *expected: str) -> list[str]:
    """Return the values of the leading attributes, which must be `expected`, in order."""
    parts = message.split(",")
    if len(parts) < len(expected):
        raise ProtocolViolationError("missing attribute in SCRAM message")
    values = []
    for part, name in zip(parts, expected, strict=False):
        if not part.startswith(name + "="):
            raise ProtocolViolationError(f"expected attribute {name}= in SCRAM message, found {part[:2]!r}")
        values.append(part[2:])
    return values


def _decode_base64(text: str) -> bytes:
    try:
        return base64.b64decode(text, validate=True)
    except (binascii.Error, ValueError) as error:
        raise ProtocolViolationError("invalid base64 in SCRAM message") from error


def _decode_utf8(data: bytes) -> str:
    try:
        return data.decode()
    except UnicodeDecodeError as error:
        raise ProtocolViolationError("invalid UTF-8 in SCRAM message") from error


_END_POINT: Final = "p=tls-server-end-point"


class ScramServer:
    """The server side of one SCRAM exchange.

    `end_point` is the certificate hash for channel binding, if available. If `user_exists` is false, the exchange runs
    with a mock secret and always fails, so that clients cannot discover user names.
    """

    def __init__(
        self, secret: ScramSecret, nonce: str, *, end_point: bytes | None = None, user_exists: bool = True
    ) -> None:
        self._secret = secret
        self._nonce = nonce
        self._user_exists = user_exists
        self._end_point = end_point
        self._binding = b""
        self._auth_prefix = ""
        self.client_key: bytes | None = None

    @property
    def mechanisms(self) -> list[str]:
        return [MECHANISM] if self._end_point is None else [PLUS_MECHANISM, MECHANISM]

    def handle_client_first(self, data: bytes, mechanism: str = MECHANISM) -> bytes:
        """Return the server-first-message. Raises `ChannelBindingError` on a downgrade."""
        if mechanism not in self.mechanisms:
            raise ProtocolViolationError("the client chose a SASL mechanism that was not offered")
        message = _decode_utf8(data)
        parts = message.split(",", 2)
        if len(parts) != 3 or parts[0] not in ([_END_POINT] if mechanism == PLUS_MECHANISM else ["n", "y"]):
            raise ProtocolViolationError(f"invalid channel binding flag for {mechanism}")
        if parts[0] == "y" and self._end_point is not None:
            raise ChannelBindingError("the client supports channel binding but did not receive the offer")
        if parts[1] and not parts[1].startswith("a="):
            raise ProtocolViolationError("malformed header in SCRAM message")
        self._binding = f"{parts[0]},{parts[1]},".encode()
        if mechanism == PLUS_MECHANISM:
            self._binding += self._end_point or b""
        _, client_nonce = _parse_attributes(parts[2], "n", "r")
        if not client_nonce:
            raise ProtocolViolationError("empty nonce in SCRAM message")
        self._nonce = client_nonce + self._nonce
        salt = base64.b64encode(self._secret.salt).decode()
        response = f"r={self._nonce},s={salt},i={self._secret.iterations}"
        self._auth_prefix = f"{parts[2]},{response}"
        return response.encode()

    def handle_client_final(self, data: bytes) -> bytes:
        """Verify the proof and return the server-final-message. Raises `AuthenticationError`, `ChannelBindingError`."""
        message = _decode_utf8(data)
        without_proof, _, proof_text = message.rpartition(",p=")
        binding, nonce = _parse_attributes(without_proof, "c", "r")
        is_bound = self._binding.startswith(_END_POINT.encode())
        if is_bound and _decode_base64(binding) != self._binding:
            raise ChannelBindingError("the client received another certificate than the proxy's")
        if _decode_base64(binding) != self._binding or nonce != self._nonce:
            raise ProtocolViolationError("SCRAM nonce or channel binding does not match")
        proof = _decode_base64(proof_text)
        if len(proof) != 32:
            raise ProtocolViolationError("invalid length of SCRAM proof")
        auth_message = f"{self._auth_prefix},{without_proof}".encode()
        client_key = _xor(proof, _hmac(self._secret.stored_key, auth_message))
        if not (hmac.compare_digest(_hash(client_key), self._secret.stored_key) and self._user_exists):
            raise AuthenticationError
        self.client_key = client_key
        return b"v=" + base64.b64encode(_hmac(self._secret.server_key, auth_message))

    def get_keys(self) -> ScramKeys:
        """Return the keys recovered from a successful exchange. Raises `AuthenticationError` before that."""
        if self.client_key is None:
            raise AuthenticationError
        return ScramKeys(self._secret.salt, self._secret.iterations, self.client_key, self._secret.server_key)


class ScramClient:
    """The client side of one SCRAM exchange. `end_point` is the certificate hash for channel binding, if available."""

    def __init__(self, nonce: str, end_point: bytes | None = None) -> None:
        self._end_point = end_point
        self._header = "n,,"
        self._binding = b"n,,"
        self._client_first_bare = f"n=,r={nonce}"
        self._nonce = nonce
        self._server_first = ""
        self._server_nonce = ""
        self._signature = b""

    def choose_mechanism(self, offered: Collection[str]) -> str | None:
        """Return the strongest supported mechanism that is offered, or None."""
        if self._end_point is not None and PLUS_MECHANISM in offered:
            self._header = f"{_END_POINT},,"
            self._binding = self._header.encode() + self._end_point
            return PLUS_MECHANISM
        if self._end_point is not None:  # "y" lets the server detect that an attacker removed the offer
            self._header = "y,,"
            self._binding = b"y,,"
        return MECHANISM if MECHANISM in offered else None

    def build_client_first(self) -> bytes:
        """Build the client-first-message. The user name is empty, because PostgreSQL ignores it."""
        return f"{self._header}{self._client_first_bare}".encode()

    def handle_server_first(self, data: bytes) -> tuple[bytes, int]:
        """Return the salt and iteration count in the server-first-message."""
        self._server_first = _decode_utf8(data)
        self._server_nonce, salt, iterations = _parse_attributes(self._server_first, "r", "s", "i")
        if not self._server_nonce.startswith(self._nonce) or len(self._server_nonce) == len(self._nonce):
            raise ProtocolViolationError("the server's SCRAM nonce does not extend the client's")
        if not iterations.isdecimal() or not 1 <= int(iterations) <= ITERATIONS_MAX:
            raise ProtocolViolationError("the server sent an invalid SCRAM iteration count")
        return _decode_base64(salt), int(iterations)

    def build_client_final(self, keys: ScramKeys) -> bytes:
        without_proof = f"c={base64.b64encode(self._binding).decode()},r={self._server_nonce}"
        auth_message = f"{self._client_first_bare},{self._server_first},{without_proof}".encode()
        self._signature = _hmac(keys.server_key, auth_message)
        proof = _xor(keys.client_key, _hmac(_hash(keys.client_key), auth_message))
        return f"{without_proof},p={base64.b64encode(proof).decode()}".encode()

    def verify_server_final(self, data: bytes) -> None:
        """Verify the server's signature. Raises `AuthenticationError`."""
        (signature,) = _parse_attributes(_decode_utf8(data), "v")
        if not self._signature or not hmac.compare_digest(_decode_base64(signature), self._signature):
            raise AuthenticationError
