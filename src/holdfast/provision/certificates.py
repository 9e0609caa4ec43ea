"""Certificates that the operator has obtained from another CA."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime
from itertools import pairwise
from pathlib import Path

from cryptography import x509
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from cryptography.x509.oid import ExtendedKeyUsageOID

from holdfast.model.errors import ConfigurationError
from holdfast.security.pki import IssuedCertificate

_HINT = (
    "--certificates needs ca.crt, and NAME.crt with an unencrypted NAME.key for each host and for operator, "
    "valid for server and client authentication"
)


class SuppliedCertificates:
    """A directory of PEM files, with the interface of `CertificateAuthority`. Raises `ConfigurationError`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        try:
            self.certificate_pem = (directory / "ca.crt").read_text()
            self._authorities = x509.load_pem_x509_certificates(self.certificate_pem.encode())
        except (OSError, ValueError) as error:
            raise ConfigurationError(f"could not read {directory / 'ca.crt'} ({error}): {_HINT}") from error

    def issue(self, common_name: str, addresses: Sequence[str]) -> IssuedCertificate:
        """Read the certificate of ``common_name``, which must list the first of ``addresses`` as an IP address."""
        path = self._directory / f"{common_name}.crt"
        try:
            issued = IssuedCertificate(path.read_text(), path.with_suffix(".key").read_text())
            problem = self._find_problem(issued, addresses[0] if addresses else None)
        except (OSError, ValueError, TypeError) as error:
            problem = str(error)
        if problem is not None:
            raise ConfigurationError(f"cannot use {path} ({problem}): {_HINT}")
        return issued

    def _find_problem(self, issued: IssuedCertificate, address: str | None) -> str | None:
        chain = x509.load_pem_x509_certificates(issued.certificate_pem.encode())
        certificate, extensions = chain[0], [extension.value for extension in chain[0].extensions]
        if load_pem_private_key(issued.key_pem.encode(), None).public_key() != certificate.public_key():
            return "the key belongs to another certificate"
        is_linked = all(_is_issued_by(*pair) for pair in pairwise(chain))
        if not is_linked or not any(_is_issued_by(chain[-1], authority) for authority in self._authorities):
            return "ca.crt has not signed it"
        if certificate.not_valid_after_utc < datetime.now(UTC):
            return "it has expired"
        usages = {ExtendedKeyUsageOID.CLIENT_AUTH} | ({ExtendedKeyUsageOID.SERVER_AUTH} if address else set())
        if any(isinstance(e, x509.ExtendedKeyUsage) and not usages <= set(e) for e in extensions):
            return "its extended key usage is too narrow"
        names = [name for e in extensions if isinstance(e, x509.SubjectAlternativeName) for name in e]
        if address is not None and address not in [str(n.value) for n in names if isinstance(n, x509.IPAddress)]:
            return f"its subject alternative names lack the IP address {address}"
        return None


def _is_issued_by(certificate: x509.Certificate, issuer: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(issuer)
    except (ValueError, InvalidSignature):
        return False
    return True
