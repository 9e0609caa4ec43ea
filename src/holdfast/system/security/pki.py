"""A private certificate authority with ECDSA P-256 keys (RFC 5280).

Only commands import this module: `cryptography` would add to the memory of every long-running process.
"""

import contextlib
from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from holdfast.core.config.validation import CERTIFICATE_VALIDITY_DAYS
from holdfast.core.model.errors import ConfigurationError
from holdfast.system.files import make_directory, write_durably

CA_VALIDITY_DAYS: Final = 3650
_CLOCK_SKEW: Final = timedelta(hours=1)
_MAX_COMMON_NAME_BYTES: Final = 64


@dataclass(frozen=True, slots=True)
class IssuedCertificate:
    """A certificate for both server and client authentication, and its unencrypted PKCS #8 key."""

    certificate_pem: str
    key_pem: str = field(repr=False)


class CertificateAuthority:
    """A self-signed CA certificate and its key."""

    def __init__(self, certificate: x509.Certificate, key: ec.EllipticCurvePrivateKey) -> None:
        self._certificate = certificate
        self._key = key

    @classmethod
    def create(cls, name: str) -> CertificateAuthority:
        """Generate a CA in memory. ``name`` is normally the cluster's name."""
        key = ec.generate_private_key(ec.SECP256R1())
        # A distinct subject lets an old and a new CA of one cluster share a bundle.
        key_id = x509.SubjectKeyIdentifier.from_public_key(key.public_key()).digest.hex()[:8]
        subject = _build_name(f"Holdfast CA {name[:40]} {key_id}")
        builder = _start_certificate(subject, key, CA_VALIDITY_DAYS, is_ca=True).issuer_name(subject)
        return cls(builder.sign(key, hashes.SHA256()), key)

    @classmethod
    def load(cls, directory: Path) -> CertificateAuthority:
        """Read ``ca.crt`` and ``ca.key``. Raises `ConfigurationError`."""
        hint = "name the directory that holds the ca.crt and ca.key created by Holdfast"
        try:
            certificate = x509.load_pem_x509_certificate((directory / "ca.crt").read_bytes())
            key = serialization.load_pem_private_key((directory / "ca.key").read_bytes(), None)
        except (OSError, ValueError, TypeError) as error:
            raise ConfigurationError(f"cannot load the CA in {directory}: {error}: {hint}") from error
        if not isinstance(key, ec.EllipticCurvePrivateKey) or key.public_key() != certificate.public_key():
            raise ConfigurationError(f"cannot load the CA in {directory}: ca.key is not the EC key of ca.crt: {hint}")
        return cls(certificate, key)

    def save(self, directory: Path) -> None:
        """Write ``ca.crt`` and ``ca.key`` (mode 0600), creating the directory if necessary."""
        make_directory(directory, None)
        write_durably(directory / "ca.key", _encode_key(self._key), None)
        write_durably(directory / "ca.crt", self.certificate_pem, None, 0o644)

    @property
    def certificate_pem(self) -> str:
        return self._certificate.public_bytes(serialization.Encoding.PEM).decode()

    @property
    def key_pem(self) -> str:
        return _encode_key(self._key)

    def has_issued(self, issued: IssuedCertificate) -> bool:
        """Compare the issuer's name, which `create` derives from the key."""
        return x509.load_pem_x509_certificate(issued.certificate_pem.encode()).issuer == self._certificate.subject

    def issue(
        self,
        common_name: str,
        addresses: Iterable[str],
        validity_days: float = CERTIFICATE_VALIDITY_DAYS,
        *,
        key_pem: str | None = None,
    ) -> IssuedCertificate:
        """Issue a certificate for ``key_pem`` or a new key. Raises `ConfigurationError` for an invalid name or address.

        ``addresses`` are the host names and IP addresses at which the holder is reached; a client needs none.
        """
        key = None if key_pem is None else serialization.load_pem_private_key(key_pem.encode(), None)
        if not isinstance(key, ec.EllipticCurvePrivateKey):
            key = ec.generate_private_key(ec.SECP256R1())
        usages = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
        builder = (
            _start_certificate(_build_name(common_name), key, validity_days, is_ca=False)
            .issuer_name(self._certificate.subject)
            .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()), critical=False)
            .add_extension(x509.ExtendedKeyUsage(usages), critical=False)
        )
        if names := _build_alternative_names(addresses):
            builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
        certificate = builder.sign(self._key, hashes.SHA256())
        return IssuedCertificate(certificate.public_bytes(serialization.Encoding.PEM).decode(), _encode_key(key))


def _build_name(common_name: str) -> x509.Name:
    if not 0 < len(common_name.encode()) <= _MAX_COMMON_NAME_BYTES:
        raise ConfigurationError(f"invalid common name {common_name!r}: use 1 to {_MAX_COMMON_NAME_BYTES} bytes")
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, common_name)])


def _build_alternative_names(addresses: Iterable[str]) -> list[x509.GeneralName]:
    """List an IP address as a DNS name too, because libpq ignores IP address entries before version 15."""
    names: list[x509.GeneralName] = []
    for address in dict.fromkeys(addresses):
        if not address or not address.isascii():
            raise ConfigurationError(f"invalid address {address!r}: use an IP address or an ASCII host name")
        names.append(x509.DNSName(address))
        with contextlib.suppress(ValueError):
            names.append(x509.IPAddress(ip_address(address)))
    return names


def _start_certificate(
    subject: x509.Name, key: ec.EllipticCurvePrivateKey, validity_days: float, *, is_ca: bool
) -> x509.CertificateBuilder:
    now = datetime.now(UTC)
    usage = x509.KeyUsage(
        digital_signature=True,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=is_ca,
        crl_sign=is_ca,
        encipher_only=False,
        decipher_only=False,
    )
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _CLOCK_SKEW)
        .not_valid_after(now + timedelta(days=validity_days))
        .add_extension(x509.BasicConstraints(ca=is_ca, path_length=0 if is_ca else None), critical=True)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _encode_key(key: ec.EllipticCurvePrivateKey) -> str:
    encoding = serialization.Encoding.PEM
    key_format = serialization.PrivateFormat.PKCS8
    return key.private_bytes(encoding, key_format, serialization.NoEncryption()).decode()
