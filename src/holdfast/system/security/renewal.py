"""Certificate files that the private CA issues and renews."""

from dataclasses import dataclass
from pathlib import Path

from cryptography import x509
from cryptography.x509.oid import NameOID

from holdfast.core.config.validation import CERTIFICATE_VALIDITY_DAYS
from holdfast.core.model.errors import ConfigurationError
from holdfast.system.account import OsUser
from holdfast.system.file_status import is_regular_file, path_exists
from holdfast.system.files import open_atomically, sync_directory
from holdfast.system.security.pki import CertificateAuthority, IssuedCertificate


@dataclass(frozen=True, slots=True)
class CertificateFile:
    """The subject of the certificate at ``path``. Its key has the same name, with the suffix ``.key``."""

    path: Path
    common_name: str
    addresses: tuple[str, ...]

    @classmethod
    def read(cls, path: Path) -> CertificateFile:
        """Describe an existing certificate, which may have expired. Raises `ConfigurationError`."""
        try:
            certificate = x509.load_pem_x509_certificate(path.read_bytes())
            (name,) = certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)
        except (OSError, ValueError) as error:
            raise ConfigurationError(f"cannot read {path}: {error}: name a PEM certificate") from error
        addresses: list[object] = []
        for extension in (extension.value for extension in certificate.extensions):
            if isinstance(extension, x509.BasicConstraints) and extension.ca:
                raise ConfigurationError(f"{path} is a CA certificate: name the certificate of a host or an operator")
            if isinstance(extension, x509.SubjectAlternativeName):
                addresses += extension.get_values_for_type(x509.DNSName)
                addresses += extension.get_values_for_type(x509.IPAddress)
        file = cls(path, str(name.value), tuple(dict.fromkeys(map(str, addresses))))
        if file.key_path == path or not is_regular_file(file.key_path):
            raise ConfigurationError(f"the key of {path} was not found: keep it by itself in {file.key_path}")
        return file

    @property
    def key_path(self) -> Path:
        return self.path.with_suffix(".key")

    def write(self, authority: CertificateAuthority, validity_days: int = CERTIFICATE_VALIDITY_DAYS) -> None:
        """Write a new certificate and key, keeping the owner and mode of old ones. Raises `ConfigurationError`."""
        issued = authority.issue(self.common_name, self.addresses, validity_days)
        try:
            self._replace(issued)
        except OSError as error:
            raise ConfigurationError(f"cannot write {self.path}: {error}: run as the owner of the files") from error

    def _replace(self, issued: IssuedCertificate) -> None:
        with (
            open_atomically(self.path, *_read_permissions(self.path, 0o644), synced=True) as certificate,
            open_atomically(self.key_path, *_read_permissions(self.key_path, 0o600), synced=True) as key,
        ):
            certificate.write(issued.certificate_pem.encode())
            key.write(issued.key_pem.encode())
        sync_directory(self.path.parent)


def _read_permissions(path: Path, default_mode: int) -> tuple[OsUser | None, int]:
    if not path_exists(path):
        return None, default_mode
    status = path.stat()
    return OsUser(str(status.st_uid), status.st_uid, status.st_gid), status.st_mode & 0o777
