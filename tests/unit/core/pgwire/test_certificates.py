"""Certificate hash for tls-server-end-point channel binding."""

import datetime
import hashlib
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, padding, rsa
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import NameOID
from hypothesis import given
from hypothesis import strategies as st

from holdfast.core.pgwire.certificates import compute_end_point_hash

SHA256_RSA = bytes.fromhex("2a864886f70d01010b")
RSA = rsa.generate_private_key(65537, 2048)
EC = ec.generate_private_key(ec.SECP256R1())


def certificate(key: Any, algorithm: Any, rsa_padding: Any = None) -> bytes:
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "server")])
    day = datetime.datetime(2026, 1, 1, tzinfo=datetime.UTC)
    builder = x509.CertificateBuilder(name, name, key.public_key(), 1, day, day + datetime.timedelta(days=1))
    return builder.sign(key, algorithm, rsa_padding=rsa_padding).public_bytes(Encoding.DER)


@pytest.mark.parametrize("algorithm", [hashes.SHA224(), hashes.SHA256(), hashes.SHA384(), hashes.SHA512()])
@pytest.mark.parametrize("kind", ["rsa", "pss", "ec"])
def test_channel_binding_uses_signature_hash(kind: str, algorithm: hashes.HashAlgorithm) -> None:
    pss = padding.PSS(padding.MGF1(algorithm), algorithm.digest_size) if kind == "pss" else None
    der = certificate(EC if kind == "ec" else RSA, algorithm, pss)
    assert compute_end_point_hash(der) == hashlib.new(algorithm.name, der).digest()


@pytest.mark.parametrize("weak", ["2a864886f70d010104", "2a864886f70d010105"], ids=["md5", "sha1"])
def test_channel_binding_uses_sha256_for_weak_signature_hash(weak: str) -> None:
    der = certificate(RSA, hashes.SHA256()).replace(SHA256_RSA, bytes.fromhex(weak))
    assert compute_end_point_hash(der) == hashlib.sha256(der).digest()


def test_ed25519_certificate_has_no_hash() -> None:
    assert compute_end_point_hash(certificate(ed25519.Ed25519PrivateKey.generate(), None)) is None


@given(st.binary(max_size=60))
def test_random_bytes_have_no_hash(data: bytes) -> None:
    assert compute_end_point_hash(data) is None


@given(st.integers(min_value=0, max_value=700))
def test_truncated_certificate_has_no_hash(length: int) -> None:
    assert compute_end_point_hash(certificate(EC, hashes.SHA256())[:-1][:length]) is None
