"""A company's certificate authority and directory server."""

import shutil
import socket
import subprocess
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from holdfast.core.config.settings import TlsSettings
from holdfast.system.files import write_atomically
from holdfast.system.security.pki import CertificateAuthority
from tests.support.ports import free_port

SLAPD = shutil.which("slapd") or shutil.which("/usr/sbin/slapd") or ""
BASE_DN = "dc=example,dc=com"
PEM = serialization.Encoding.PEM
needs_slapd = pytest.mark.skipif(not SLAPD, reason="slapd is not installed")


def _in_days(days: int) -> datetime:
    return datetime.now(UTC) + timedelta(days=days)


class CompanyCa:
    """A CA and its revocation list, in a new directory that all users can read."""

    def __init__(self, directory: Path) -> None:
        CertificateAuthority.create("company").save(directory)
        directory.chmod(0o755)
        self.ca_file = directory / "ca.crt"
        self.crl_file = directory / "company.crl"
        key = serialization.load_pem_private_key((directory / "ca.key").read_bytes(), None)
        assert isinstance(key, ec.EllipticCurvePrivateKey)
        self._key = key
        self._name = x509.load_pem_x509_certificate(self.ca_file.read_bytes()).subject
        self.revoke()

    def issue(self, subject: str, validity_days: int = 90) -> Path:
        """Return a file with a certificate and its key. ``subject`` has the syntax of RFC 4514."""
        key = ec.generate_private_key(ec.SECP256R1())
        serial = x509.random_serial_number()
        name = x509.Name.from_rfc4514_string(subject)
        builder = x509.CertificateBuilder(self._name, name, key.public_key(), serial)
        builder = builder.not_valid_before(_in_days(-2)).not_valid_after(_in_days(validity_days))
        pem = builder.sign(self._key, hashes.SHA256()).public_bytes(PEM)
        pem += key.private_bytes(PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
        path = self.ca_file.with_name(f"{serial}.pem")
        write_atomically(path, pem, None)
        return path

    def revoke(self, *files: Path, validity_days: int = 1) -> None:
        """Replace the revocation list."""
        builder = x509.CertificateRevocationListBuilder().issuer_name(self._name)
        builder = builder.last_update(_in_days(-2)).next_update(_in_days(validity_days))
        for file in files:
            entry = x509.RevokedCertificateBuilder().serial_number(int(file.stem)).revocation_date(_in_days(-1))
            builder = builder.add_revoked_certificate(entry.build())
        self.crl_file.write_bytes(builder.sign(self._key, hashes.SHA256()).public_bytes(PEM))
        self.crl_file.chmod(0o644)


def present(certificate: Path) -> dict[str, str]:
    """Return the libpq options for a result of `CompanyCa.issue`."""
    return {"sslcert": str(certificate), "sslkey": str(certificate)}


class Directory:
    """OpenLDAP's server. Like Active Directory, it takes a bind with an empty password for an anonymous one."""

    def __init__(self, home: Path, tls: TlsSettings, host: str = "127.0.0.1") -> None:
        self.host = host
        self.port = free_port()
        self.tls_port = free_port()
        self.process: subprocess.Popen[bytes] | None = None
        self._data = home / "ldap"
        self._config = home / "slapd.conf"
        self._config.write_text(
            "include /etc/ldap/schema/core.schema\ninclude /etc/ldap/schema/cosine.schema\nallow bind_anon_dn\n"
            f"TLSCertificateFile {tls.cert_file}\nTLSCertificateKeyFile {tls.key_file}\nloglevel 0\n"
            f"database ldif\nsuffix {BASE_DN}\ndirectory {self._data}\naccess to * by users read by anonymous auth\n"
        )

    def start(self, **passwords: str) -> None:
        """Start or restart the server with exactly these accounts."""
        self.stop()
        shutil.rmtree(self._data, ignore_errors=True)
        self._data.mkdir()
        entries = [f"dn: {BASE_DN}\nobjectClass: domain\ndc: example\n"] + [
            f"dn: uid={name},{BASE_DN}\nobjectClass: account\nobjectClass: simpleSecurityObject\n"
            f"uid: {name}\nuserPassword: {password}\n"
            for name, password in passwords.items()
        ]
        subprocess.run([SLAPD, "-T", "add", "-f", self._config], input="\n".join(entries).encode(), check=True)
        urls = f"ldap://{self.host}:{self.port} ldaps://{self.host}:{self.tls_port}"
        self.process = subprocess.Popen([SLAPD, "-d", "0", "-f", self._config, "-h", urls])
        while True:
            assert self.process.poll() is None
            with socket.socket() as probe:
                if probe.connect_ex((self.host, self.tls_port)) == 0:
                    return
            time.sleep(0.01)

    def stop(self) -> None:
        if self.process is not None:
            self.process.kill()
            self.process.wait()
