"""Certificate files for tests."""

from pathlib import Path

from holdfast.core.config.settings import TlsSettings
from holdfast.system.files import write_atomically
from holdfast.system.security.pki import CertificateAuthority


def write_credentials(
    directory: Path,
    authority: CertificateAuthority,
    *trusted: CertificateAuthority,
    validity_days: float = 90,
    names: tuple[str, ...] = (),
) -> TlsSettings:
    """Issue a certificate for 127.0.0.1, named after ``directory``, with a bundle of ``authority`` and ``trusted``."""
    directory.mkdir(exist_ok=True)
    tls = TlsSettings(ca_file=directory / "ca.crt", cert_file=directory / "host.crt", key_file=directory / "host.key")
    issued = authority.issue(directory.name, ["127.0.0.1", *names], validity_days)
    write_atomically(tls.ca_file, "".join(ca.certificate_pem for ca in (authority, *trusted)), None)
    write_atomically(tls.key_file, issued.key_pem, None)
    write_atomically(tls.cert_file, issued.certificate_pem, None)
    return tls
