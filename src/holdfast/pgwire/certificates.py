"""A certificate's expiry, and its hash for `tls-server-end-point` channel binding (RFC 5929, section 4.1)."""

from __future__ import annotations

import hashlib
from typing import Final

from asn1crypto import x509

_BINDING_HASHES: Final = {"md5": "sha256", "sha1": "sha256"} | {
    name: name for name in ("sha224", "sha256", "sha384", "sha512")
}
"""Hash function for channel binding, by the hash function of the certificate's signature."""


def parse_expiry_s(certificate: bytes) -> float:
    """Return the Unix time at which a DER certificate expires. Raises `ValueError` if it is malformed."""
    return float(x509.Certificate.load(certificate).not_valid_after.timestamp())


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
