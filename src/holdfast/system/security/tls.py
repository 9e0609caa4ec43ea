"""The TLS contexts of a process, built from its ``[tls]`` section and reloaded when the files change."""

import contextlib
import ssl
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import cache, partial
from pathlib import Path
from typing import Any, Final, Self

from holdfast.core.config.settings import TlsSettings
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.topology import ProxyRecord
from holdfast.system.account import confine
from holdfast.system.security.file_cache import FileCache

EXPIRY_WARNING_DAYS: Final = 30
EXPIRY_ALARM_DAYS: Final = 7
PROXY_NAME: Final = "proxy.holdfast.invalid"
"""The additional DNS name that marks the certificate of a proxy. It never resolves (RFC 6761)."""
SIDECAR_NAME: Final = "sidecar.holdfast.invalid"
"""The same for a sidecar, which must not pass for a proxy: those receive the token for the secrets of all roles."""
_DAY_S: Final = 86_400
_RENEWAL_HINT: Final = (
    "Run the playbook holdfast.cluster.renew, and check its timer. Without Ansible, replace tls.cert_file and "
    "tls.key_file, for example with `holdfast cluster certificates renew`."
)
_CA_HINT: Final = "Replace the CA as described in `holdfast manual admin/security`."
_EXPIRED: Final = "has expired: renew it, for example with `holdfast cluster certificates renew`"
_NOT_YET_VALID: Final = "is not yet valid: compare the hosts' clocks with `timedatectl`"
_WRONG_NAME: Final = (
    "is for another name: use an address that it lists, or replace it (see `holdfast cluster certificates --help`)"
)
_DEFECTS: Final = {9: f"(or its CA) {_NOT_YET_VALID}", 10: f"(or its CA) {_EXPIRED}", 62: _WRONG_NAME, 64: _WRONG_NAME}
"""By the X509_V_ERR code of OpenSSL."""


class ReloadingContext(ssl.SSLContext):
    """A context that creates each connection with the context that ``get_current`` returns at that time.

    OpenSSL cannot remove a CA from a context, and libraries keep the context that they were given.
    """

    def __new__(cls, get_current: Callable[[], ssl.SSLContext]) -> Self:
        return super().__new__(cls, ssl.PROTOCOL_TLS_CLIENT)

    def __init__(self, get_current: Callable[[], ssl.SSLContext]) -> None:
        self.get_current = get_current

    def wrap_bio(self, *arguments: Any, **options: Any) -> ssl.SSLObject:
        return self.get_current().wrap_bio(*arguments, **options)

    def wrap_socket(self, *arguments: Any, **options: Any) -> ssl.SSLSocket:
        return self.get_current().wrap_socket(*arguments, **options)


@dataclass(frozen=True, slots=True, eq=False)
class Credentials:
    """One version of the files, verified to work together."""

    client_context: ssl.SSLContext
    server_context: ssl.SSLContext
    """Verifies a client certificate, but does not require one."""
    ca_pem: bytes
    identity_pem: bytes = field(repr=False)
    """The certificate chain, followed by the key."""
    expires_at_s: Mapping[str, float]
    """Unix time at which the ``host`` certificate expires and, if it is in the bundle, the ``ca`` that issued it."""
    common_name: str | None
    validity_s: float
    """The whole lifetime of the ``host`` certificate."""


@cache
def watch_credentials(settings: TlsSettings) -> FileCache[Credentials]:
    """Return the credentials that all connections of this process share. Raises `ConfigurationError`."""
    return FileCache((settings.ca_file, settings.cert_file, settings.key_file), partial(_load_credentials, settings))


def get_client_context(settings: TlsSettings) -> ssl.SSLContext:
    """Return a context that verifies the server and its name, and presents the host's certificate."""
    credentials = watch_credentials(settings)
    return ReloadingContext(lambda: credentials.get().client_context)


def get_proxy_api_name(proxy: ProxyRecord) -> str | None:
    """Return the name to verify in the certificate of a proxy's API, or None for the host in its URL."""
    name = SIDECAR_NAME if proxy.is_sidecar else PROXY_NAME if proxy.load_balancer else None
    return name if (proxy.api_url or "").startswith("https:") else None


def get_server_context(settings: TlsSettings | None) -> ssl.SSLContext | None:
    """Return the context of an HTTP server, or None without ``settings``. Raises `ConfigurationError`."""
    if settings is None:
        return None
    credentials = watch_credentials(settings)
    return ReloadingContext(lambda: credentials.get().server_context)


def create_verifying_context(ca_file: Path | None) -> ssl.SSLContext:
    """Return a client context that verifies like those of ``[tls]``. None selects the system's CAs. Raises OSError."""
    context = ssl.create_default_context(cafile=ca_file)
    # Python 3.13 added these defaults, which libpq does not use.
    context.verify_flags &= ~(ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN)
    return context


def verify_files(settings: TlsSettings, host: str | None) -> None:
    """Check the files as a process would, and as its clients would at ``host``. Raises `ConfigurationError`."""
    _load_credentials(settings, host)


def read_expiry(settings: TlsSettings | None) -> Mapping[str, float]:
    """Return `Credentials.expires_at_s` of the certificates in use; empty without ``settings``."""
    return {} if settings is None else watch_credentials(settings).get().expires_at_s


def check_certificates(settings: TlsSettings | None) -> list[Finding]:
    """Return findings for certificates that expire soon."""
    if settings is None:
        return []
    credentials = watch_credentials(settings).get()
    findings = check_expiry("TLS certificate", credentials.expires_at_s["host"], _RENEWAL_HINT, credentials.validity_s)
    if "ca" in credentials.expires_at_s:
        findings += check_expiry("CA certificate", credentials.expires_at_s["ca"], _CA_HINT)
    return findings


def check_expiry(name: str, expires_at_s: float, hint: str, validity_s: float = 0) -> list[Finding]:
    """Return a finding if the certificate ``name`` expires soon. ``expires_at_s`` is a Unix time.

    A renewal is due when a third of ``validity_s`` is left. It is overdue at a quarter, and an alarm at an eighth.
    """
    days = (expires_at_s - time.time()) / _DAY_S
    warning_days = max(EXPIRY_WARNING_DAYS, int(validity_s / _DAY_S / 4))
    alarm_days = max(EXPIRY_ALARM_DAYS, int(validity_s / _DAY_S / 8))
    if days >= warning_days:
        return []
    severity, limit_days = (Severity.ALARM, alarm_days) if days < alarm_days else (Severity.WARNING, warning_days)
    message = f"{name} has expired" if days < 0 else f"{name} expires within {limit_days} days"
    end = time.strftime("%Y-%m-%d %H:%M UTC", time.gmtime(expires_at_s))
    return [Finding("certificate_expiring", severity, message, f"New connections fail after {end}.", hint)]


def describe_certificate_defect(error: BaseException) -> str | None:
    """Complete "the certificate ..." if an error of ssl or aiohttp is due to its validity period or its names."""
    cause = getattr(error, "certificate_error", error)
    defect = _DEFECTS.get(getattr(cause, "verify_code", 0))
    return defect and f"{defect} (OpenSSL: {getattr(cause, 'verify_message', cause)})"


def check_validity_period(cert_file: Path) -> str | None:
    """Complete "the certificate ..." if it is not valid at this time. Return None if it is, or cannot be read."""
    from cryptography import x509  # slow to import, and needed only after a failure

    try:
        certificate = x509.load_pem_x509_certificate(cert_file.read_bytes())
    except OSError, ValueError:
        return None
    if time.time() < certificate.not_valid_before_utc.timestamp():
        return _NOT_YET_VALID
    return _EXPIRED if time.time() > certificate.not_valid_after_utc.timestamp() else None


def _load_credentials(settings: TlsSettings, host: str | None = None) -> Credentials:
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.verify_mode = ssl.CERT_OPTIONAL
    server.options |= ssl.OP_NO_RENEGOTIATION | ssl.OP_NO_TICKET
    server.num_tickets = 0
    try:
        ca_pem = settings.ca_file.read_bytes()
        for context in (client, server):
            context.minimum_version = ssl.TLSVersion.TLSv1_2
            context.load_verify_locations(settings.ca_file)
    except OSError as error:  # ssl.SSLError is one
        raise ConfigurationError(
            f"tls.ca_file ({settings.ca_file}) cannot be used: {error}: name a readable file of PEM certificates",
            setting="tls.ca_file",
        ) from error
    try:
        with confine(settings.cert_file) as cert_file, confine(settings.key_file) as key_file:
            identity_pem = cert_file.read_bytes() + b"\n" + key_file.read_bytes()
            for context in (client, server):
                context.load_cert_chain(cert_file, key_file, password="")  # never prompt
    except OSError as error:
        raise ConfigurationError(
            f"tls.cert_file ({settings.cert_file}) with tls.key_file ({settings.key_file}) cannot be used: {error}: "
            "name a readable PEM certificate and its unencrypted key",
            setting="tls.cert_file",
        ) from error
    try:
        certificate = _verify_own_certificate(client, server, host)
    except ssl.SSLError as error:
        if defect := describe_certificate_defect(error):
            message = f"tls.cert_file ({settings.cert_file}) is not valid: the certificate {defect}"
            raise ConfigurationError(message, setting="tls.cert_file") from error
        raise ConfigurationError(
            f"tls.cert_file ({settings.cert_file}) is not valid: {getattr(error, 'verify_message', error)}: use a "
            f"current certificate for server and client authentication from a CA in tls.ca_file ({settings.ca_file})",
            setting="tls.cert_file",
        ) from error
    issuers = [ca for ca in client.get_ca_certs() if ca["subject"] == certificate["issuer"]]
    expiry = {"host": _get_expiry_s(certificate)} | ({"ca": max(map(_get_expiry_s, issuers))} if issuers else {})
    subject = dict(attribute for part in certificate["subject"] for attribute in part)
    validity_s = expiry["host"] - ssl.cert_time_to_seconds(certificate["notBefore"])
    return Credentials(client, server, ca_pem, identity_pem, expiry, subject.get("commonName"), validity_s)


def _get_expiry_s(certificate: Mapping[str, Any]) -> float:
    return ssl.cert_time_to_seconds(certificate["notAfter"])


def _verify_own_certificate(
    client_context: ssl.SSLContext, server_context: ssl.SSLContext, host: str | None
) -> Mapping[str, Any]:
    """Return the certificate after a handshake in memory has verified it in both roles. Raises `ssl.SSLError`."""
    to_client = ssl.MemoryBIO()
    to_server = ssl.MemoryBIO()
    client_context.check_hostname = host is not None
    client = client_context.wrap_bio(to_client, to_server, server_hostname=host)
    client_context.check_hostname = True
    server = server_context.wrap_bio(to_server, to_client, server_side=True)
    while True:
        with contextlib.suppress(ssl.SSLWantReadError):
            client.do_handshake()
        with contextlib.suppress(ssl.SSLWantReadError):
            server.do_handshake()
            return server.getpeercert() or {}
