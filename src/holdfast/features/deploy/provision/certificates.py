"""Certificates that the operator has obtained from another CA, and the name that identifies etcd's members."""

from collections.abc import Iterable, Sequence
from datetime import datetime
from pathlib import Path

from cryptography import x509

from holdfast.core.config.settings import TlsSettings
from holdfast.core.model.errors import ConfigurationError
from holdfast.system.file_status import path_exists
from holdfast.system.security.pki import IssuedCertificate
from holdfast.system.security.tls import PROXY_NAME, verify_files

MEMBER_NAME = "etcd-member.holdfast.invalid"
"""The additional DNS name that the private CA gives to the hosts that run etcd. It never resolves (RFC 6761)."""

_HINT = (
    "--certificates needs ca.crt with the root CA, NAME.crt and NAME.key for each node, witness and operator, "
    "and NAME_proxy.crt and NAME_proxy.key for each proxy"
)


class SuppliedCertificates:
    """A directory of PEM files, with the interface of `CertificateAuthority`. Raises `ConfigurationError`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        try:
            self.certificate_pem = (directory / "ca.crt").read_text()
        except (OSError, ValueError) as error:
            raise ConfigurationError(f"could not read {directory / 'ca.crt'} ({error}): {_HINT}") from error

    def has(self, common_name: str) -> bool:
        return path_exists(self._directory / f"{common_name}.crt")

    def has_successor(self, common_name: str, current: IssuedCertificate) -> bool:
        """Return whether the directory has a certificate that was issued after ``current``."""
        if not self.has(common_name):
            return False
        path = self._directory / f"{common_name}.crt"
        try:
            return _read_validity(path.read_text()) > _read_validity(current.certificate_pem)
        except (OSError, ValueError) as error:
            raise ConfigurationError(f"cannot use {path} ({error}): {_HINT}") from error

    def issue(self, common_name: str, addresses: Sequence[str]) -> IssuedCertificate:
        """Read the certificate of ``common_name``, which must be valid for the first of ``addresses``."""
        path, key_path = (self._directory / f"{common_name}.{suffix}" for suffix in ("crt", "key"))
        try:
            issued = IssuedCertificate(path.read_text(), key_path.read_text())
            names = list_alternative_names(issued)
        except (OSError, ValueError) as error:
            raise ConfigurationError(f"cannot use {path} ({error}): {_HINT}") from error
        if addresses and not names:  # etcd does not fall back to the common name
            raise ConfigurationError(f"{path} has no subject alternative name: obtain one that lists {addresses[0]}")
        files = TlsSettings(ca_file=self._directory / "ca.crt", cert_file=path, key_file=key_path)
        verify_files(files, addresses[0] if addresses else None)
        return issued


def _read_validity(pem: str) -> tuple[datetime, datetime]:
    certificate = x509.load_pem_x509_certificate(pem.encode())
    return certificate.not_valid_before_utc, certificate.not_valid_after_utc


def is_due(issued: IssuedCertificate, now: datetime) -> bool:
    """Return whether less than a third of the validity is left."""
    start, end = _read_validity(issued.certificate_pem)
    return end - now < (end - start) / 3


def find_member_name(
    members: Iterable[IssuedCertificate], others: Iterable[IssuedCertificate], host_names: Iterable[str] = ()
) -> str | None:
    """Return a DNS name that all certificates of ``members`` have, and none of ``others``.

    Wildcards do not count. Nor do ``host_names``, which a host that joins a single member would lack.
    """
    names = set.intersection(*map(_list_dns_names, members)).difference(host_names, *map(_list_dns_names, others))
    return min((name for name in names if "*" not in name), default=None)


def lists_ip_address(issued: IssuedCertificate, address: str) -> bool:
    names = list_alternative_names(issued)
    return any(isinstance(name, x509.IPAddress) and str(name.value) == address for name in names)


def is_proxy_certificate(issued: IssuedCertificate, marker: str = PROXY_NAME) -> bool:
    return marker in _list_dns_names(issued)


def may_be_member(issued: IssuedCertificate, member_name: str | None) -> bool:
    """Return whether etcd accepts this certificate on its peer port."""
    return member_name is None or member_name in _list_dns_names(issued)


def _list_dns_names(issued: IssuedCertificate) -> set[str]:
    return {name.value for name in list_alternative_names(issued) if isinstance(name, x509.DNSName)}


def list_alternative_names(issued: IssuedCertificate) -> list[x509.GeneralName]:
    values = (
        extension.value for extension in x509.load_pem_x509_certificate(issued.certificate_pem.encode()).extensions
    )
    return [name for value in values if isinstance(value, x509.SubjectAlternativeName) for name in value]
