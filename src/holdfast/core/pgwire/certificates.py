"""A certificate's expiry, names, and hash for `tls-server-end-point` channel binding (RFC 5929, section 4.1)."""

from __future__ import annotations

import hashlib
from functools import lru_cache
from typing import Final

from asn1crypto import parser, x509

_BINDING_HASHES: Final = {"md5": "sha256", "sha1": "sha256"} | {
    name: name for name in ("sha224", "sha256", "sha384", "sha512")
}
"""Hash function for channel binding, by the hash function of the certificate's signature."""
_ATTRIBUTE_NAMES: Final = {
    "common_name": "CN", "country_name": "C", "locality_name": "L", "state_or_province_name": "ST",
    "organization_name": "O", "organizational_unit_name": "OU", "domain_component": "DC", "user_id": "UID",
    "email_address": "emailAddress", "serial_number": "serialNumber", "street_address": "street", "surname": "SN",
    "given_name": "GN", "title": "title", "postal_code": "postalCode", "dn_qualifier": "dnQualifier",
}  # fmt: skip
"""OpenSSL's short names of the attributes of a subject."""
_STRING_ENCODINGS: Final = {12: "utf-8", 19: "latin-1", 20: "latin-1", 22: "latin-1", 30: "utf-16-be"}
"""The encodings of UTF8String, PrintableString, TeletexString, IA5String and BMPString, by ASN.1 tag."""


def parse_expiry_s(certificate: bytes) -> float:
    """Return the Unix time at which a DER certificate expires. Raises `ValueError` if it is malformed."""
    return float(x509.Certificate.load(certificate).not_valid_after.timestamp())


@lru_cache(maxsize=32)  # every login to a server needs it
def compute_end_point_hash(certificate: bytes) -> bytes | None:
    """Return the hash of a DER certificate, or None if it is malformed or no hash is defined, as for Ed25519."""
    try:
        parsed = x509.Certificate.load(certificate)
        if parsed.signature_algo not in ("rsassa_pkcs1v15", "rsassa_pss", "ecdsa"):
            return None
        name = _BINDING_HASHES.get(parsed.hash_algo)
    except (ValueError, TypeError):
        return None
    return hashlib.new(name, certificate).digest() if name is not None else None


def parse_client_name(certificate: bytes, kind: str) -> str | None:
    """Return the ``CN`` or ``DN`` of a DER certificate as PostgreSQL compares it, or None if that is unknown.

    The CN is the first one. The DN is what ``openssl x509 -nameopt RFC2253`` prints.
    """
    try:
        names = [
            [(attribute["type"].native, attribute["value"].dump()) for attribute in name]
            for name in x509.Certificate.load(certificate).subject.chosen
        ]
        common_name = next((parser.parse(v)[4] for name in names for key, v in name if key == "common_name"), b"")
        if b"\0" in common_name:
            return None
        if kind == "CN":
            return common_name.decode()
        return ",".join("+".join(_format_attribute(*pair) for pair in reversed(name)) for name in reversed(names))
    except (ValueError, TypeError, KeyError):
        return None


def _format_attribute(key: str, encoded: bytes) -> str:
    _, _, tag, _, contents, _ = parser.parse(encoded)
    value = contents.decode(_STRING_ENCODINGS[tag]).encode()
    text = ""
    for index, byte in enumerate(value):
        at_edge = b" " if index == len(value) - 1 else b" #" if index == 0 else b""
        if not 0x20 <= byte < 0x7F:
            text += f"\\{byte:02X}"
        elif byte in b',+"\\<>;' + at_edge:
            text += f"\\{chr(byte)}"
        else:
            text += chr(byte)
    return f"{_ATTRIBUTE_NAMES[key]}={text}"
