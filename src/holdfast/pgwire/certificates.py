"""What a login is bound to: the certificate that the server has shown (RFC 5929, 4.1, ``tls-server-end-point``)."""

from __future__ import annotations

import hashlib
from typing import Final, NamedTuple

_RSA: Final = bytes.fromhex("2a864886f70d0101")  # 1.2.840.113549.1.1 (RFC 8017, A.2)
_ECDSA: Final = bytes.fromhex("2a8648ce3d04")  # 1.2.840.10045.4 (RFC 5758, 3.2)
_SHA2: Final = bytes.fromhex("6086480165030402")  # 2.16.840.1.101.3.4.2 (RFC 8017, B.1)
_PSS: Final = _RSA + b"\x0a"
_PSS_HASH_TAG: Final = 0xA0

_HASHES: Final = {
    _RSA + b"\x04": "sha256",  # MD5, which is too weak, as is SHA-1: SHA-256 takes their places
    _RSA + b"\x05": "sha256",
    _RSA + b"\x0b": "sha256",
    _RSA + b"\x0c": "sha384",
    _RSA + b"\x0d": "sha512",
    _RSA + b"\x0e": "sha224",
    _ECDSA + b"\x01": "sha256",
    _ECDSA + b"\x03\x01": "sha224",
    _ECDSA + b"\x03\x02": "sha256",
    _ECDSA + b"\x03\x03": "sha384",
    _ECDSA + b"\x03\x04": "sha512",
    _SHA2 + b"\x01": "sha256",
    _SHA2 + b"\x02": "sha384",
    _SHA2 + b"\x03": "sha512",
    _SHA2 + b"\x04": "sha224",
}
"""By the algorithm that a certificate was signed with, or by the hash function that is named apart (RSASSA-PSS)."""


class _DerElement(NamedTuple):
    """One of DER (X.690, 8.1)."""

    tag: int
    content: bytes
    rest: bytes
    """What follows it."""


def compute_end_point_hash(certificate: bytes) -> bytes | None:
    """The hash of a certificate (DER) that both sides of a connection know.

    None if it is signed in a way for which none is defined, as Ed25519 is: then nothing can be bound to it.
    """
    try:
        signed = _read_element(_read_element(certificate).content)
        name = _find_hash_algorithm(_read_element(signed.rest).content)
    except IndexError:
        return None
    return hashlib.new(name, certificate).digest() if name is not None else None


def _find_hash_algorithm(algorithm: bytes) -> str | None:
    """The hash function of an AlgorithmIdentifier (RFC 5280, 4.1.1.2)."""
    identifier = _read_element(algorithm)
    if identifier.content != _PSS:
        return _HASHES.get(identifier.content)
    parameters = _read_element(identifier.rest).content
    if not parameters or parameters[0] != _PSS_HASH_TAG:
        return "sha256"  # SHA-1, unless another one is named
    return _HASHES.get(_read_element(_read_element(_read_element(parameters).content).content).content)


def _read_element(data: bytes) -> _DerElement:
    """The first element; raises IndexError if it is incomplete."""
    tag, length, begin = data[0], data[1], 2
    if length & 0x80:
        begin += length & 0x7F
        length = int.from_bytes(data[2:begin], "big")
    if len(data) < begin + length:
        raise IndexError("an element of DER is cut off")
    return _DerElement(tag, data[begin : begin + length], data[begin + length :])
