"""The private CA and the certificates of a sandbox."""

from holdfast.core.config.validation import CERTIFICATE_VALIDITY_DAYS
from holdfast.system.account import resolve_os_user
from holdfast.system.files import make_directory, write_durably
from holdfast.system.security.pki import CA_VALIDITY_DAYS, CertificateAuthority
from holdfast_lab.sandbox.layout import ETCD_NAME, LOOPBACK, OPERATOR_NAME, PROXY_NAME, ClusterFile, ClusterLayout


def list_certificate_holders(file: ClusterFile) -> tuple[str, ...]:
    if not file.tls:
        return ETCD_NAME, OPERATOR_NAME
    return (*file.nodes, *filter(None, [file.witness]), PROXY_NAME, ETCD_NAME, LOOPBACK, OPERATOR_NAME)


def issue_missing_certificates(layout: ClusterLayout, file: ClusterFile) -> None:
    """Create the CA if there is none, and a certificate for each process that has none."""
    if not (layout.ca_dir / "ca.crt").exists():
        CertificateAuthority.create(file.cluster).save(layout.ca_dir)
    for name in list_certificate_holders(file):
        tls = layout.tls_settings(name)
        if tls.cert_file.exists():
            continue
        authority = CertificateAuthority.load(layout.ca_dir)
        owner = resolve_os_user(file.os_user) if name == ETCD_NAME else None
        addresses = () if name == OPERATOR_NAME else (LOOPBACK, "localhost")
        # Without [tls], no process would report the expiry.
        issued = authority.issue(name, addresses, CERTIFICATE_VALIDITY_DAYS if file.tls else CA_VALIDITY_DAYS)
        make_directory(tls.cert_file.parent, owner)
        write_durably(tls.ca_file, authority.certificate_pem, owner, 0o644)
        write_durably(tls.key_file, issued.key_pem, owner)
        write_durably(tls.cert_file, issued.certificate_pem, owner, 0o644)
