"""The private certificate authority."""

from pathlib import Path

import pytest
from cryptography import x509

from holdfast.core.model.errors import ConfigurationError
from holdfast.system.security.pki import CertificateAuthority


def test_loaded_ca_issues_certificates_of_the_saved_ca(tmp_path: Path) -> None:
    created = CertificateAuthority.create("main")
    created.save(tmp_path / "ca")
    issued = CertificateAuthority.load(tmp_path / "ca").issue("pg-01", ["pg-01.example", "10.0.0.1"])
    certificate = x509.load_pem_x509_certificate(issued.certificate_pem.encode())
    certificate.verify_directly_issued_by(x509.load_pem_x509_certificate(created.certificate_pem.encode()))
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    assert names.get_values_for_type(x509.DNSName) == ["pg-01.example", "10.0.0.1"]
    assert [str(address) for address in names.get_values_for_type(x509.IPAddress)] == ["10.0.0.1"]
    assert (tmp_path / "ca" / "ca.key").stat().st_mode & 0o777 == 0o600
    assert "PRIVATE" not in repr(issued)


def test_key_of_another_ca_is_refused(tmp_path: Path) -> None:
    CertificateAuthority.create("main").save(tmp_path)
    (tmp_path / "ca.crt").write_text(CertificateAuthority.create("main").certificate_pem)
    with pytest.raises(ConfigurationError, match="is not the EC key of"):
        CertificateAuthority.load(tmp_path)
