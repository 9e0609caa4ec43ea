"""The contents of a release's Secrets. Existing passwords, and certificates from another CA, are never replaced."""

import secrets
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final

from cryptography import x509

from holdfast.core.config.connection_strings import build_connection_strings
from holdfast.core.config.settings import TlsSettings
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.sidecar import Sidecar, format_sidecars
from holdfast.features.deploy.kubernetes.types import MAX_NODES, Release
from holdfast.features.deploy.provision.certificates import list_alternative_names
from holdfast.features.deploy.provision.rendering import SECRETS, render_tls
from holdfast.system.security.pki import CertificateAuthority, IssuedCertificate
from holdfast.system.security.tls import PROXY_NAME, SIDECAR_NAME, verify_files

SECRET_NAMES: Final = ("credentials", "ca", "db-tls", "etcd-tls", "proxy-tls", "console", "app")
"""The Secrets, without the release's name."""

_RENEW_BEFORE: Final = timedelta(days=550)
"""Certificates are renewed only when Helm runs, so this is long before they expire."""
_APPLICATION_CA_FILE: Final = "/var/run/secrets/holdfast/ca.crt"
_TLS_KEYS: Final = ("ca.crt", "tls.crt", "tls.key")

Secrets = dict[str, dict[str, str]]


def plan_secrets(release: Release, existing: Secrets, *, has_volumes: bool) -> Secrets:
    """Return all Secrets, by their `SECRET_NAMES`, in the order in which to write them.

    Raises `ConfigurationError` if one cannot be used, or if one that existing volumes depend on is missing.
    """
    credentials = existing.get("credentials", {})
    missing = [key for key in (*SECRETS, "backup-key") if not credentials.get(key)]
    if missing and has_volumes:
        raise ConfigurationError(
            f"the Secret {release.name}-credentials lacks {', '.join(missing)}. New values would not match the "
            "existing volumes and backups: restore the Secret from your copy"
        )
    planned = {"credentials": credentials | {key: secrets.token_hex(24) for key in missing}}
    planned |= _plan_certificates(release, existing)
    planned["console"] = _plan_console(release, existing.get("console", {}), planned)
    sidecars = []
    for name, roles in release.sidecars.items():
        token = existing.get(name, {}).get("sidecar-token")
        if not token or token not in credentials.get("sidecars", ""):  # a removal has revoked it
            token = secrets.token_hex(24)
        planned[name] = planned[name] | {"sidecar-token": token}
        sidecars.append(Sidecar(name, token, roles))
    planned["credentials"]["sidecars"] = format_sidecars(sidecars)
    application = existing.get("app", {})
    password = application.get("password") or secrets.token_hex(24)
    host = f"{release.name}-rw.{release.namespace}.svc"
    login = (release.user, password.rstrip("\r\n"))
    strings = build_connection_strings([f"{host}:5432"], _APPLICATION_CA_FILE, release.database, login=login)
    planned["app"] = application | {
        "username": release.user,
        "password": password,
        "dbname": release.database,
        "host": host,
        "port": "5432",
        "uri": strings.asyncpg,  # the application's driver is unknown
        "libpq-uri": strings.libpq,
        "jdbc-uri": strings.jdbc,
        "sqlalchemy-uri": strings.sqlalchemy,
        "ca.crt": planned["proxy-tls"]["ca.crt"],
    }
    return planned


def _plan_certificates(release: Release, existing: Secrets) -> Secrets:
    services = [f"{release.name}-rw", f"{release.name}-ro"]
    domains = ("", f".{release.namespace}", f".{release.namespace}.svc")
    domains_in_full = (*domains, f".{release.namespace}.svc.{release.cluster_domain}")
    required = {
        "db-tls": release.nodes,
        "proxy-tls": [f"{services[0]}{domains[2]}", PROXY_NAME, *release.certificate_names],
        **{name: ["localhost", SIDECAR_NAME] for name in release.sidecars},
    }
    if release.has_etcd:
        required["etcd-tls"] = release.list_members("etcd")
    optional = {
        "db-tls": release.list_pods("db", MAX_NODES),
        "proxy-tls": services,
        "etcd-tls": required.get("etcd-tls", []),
    }
    planned = {name: existing[name] for name in ("ca", *required) if name in existing}
    if not planned:
        with _write_files({}) as directory:
            CertificateAuthority.create(release.name).save(directory)
            planned["ca"] = {path.name: path.read_text() for path in directory.iterdir()}
    for name, hosts in required.items():
        try:
            if "ca" in planned and _is_due(planned.get(name), hosts, planned["ca"]["ca.crt"]):
                with _write_files(planned["ca"]) as directory:
                    authority = CertificateAuthority.load(directory)
                aliases = [host + domain for host in optional.get(name, ()) for domain in domains_in_full]
                issued = authority.issue(f"{release.name}-{name}", [*hosts, *aliases, "localhost", "127.0.0.1"])
                trusted = planned.get(name, {}).get("ca.crt", authority.certificate_pem)
                planned[name] = render_tls(trusted, issued)
            _verify(planned.get(name, {}), hosts, planned.get("db-tls", {}), is_proxy=name == "proxy-tls")
        except (ConfigurationError, KeyError, ValueError) as error:
            problem = f"the key {error} is missing" if isinstance(error, KeyError) else error
            raise ConfigurationError(
                f"cannot use the Secret {release.name}-{name}: {problem}. It needs ca.crt, tls.key, and a tls.crt "
                f"for server and client authentication as {', '.join(hosts)}"
            ) from error
    return planned


def _plan_console(release: Release, existing: dict[str, str], planned: Secrets) -> dict[str, str]:
    """Return the read-only token, and a client certificate if the release has its own CA. It names no server."""
    secret = existing | {"token": planned["credentials"]["read-token"].splitlines()[0]}
    ca = planned.get("ca", {})
    try:
        if "ca.key" in ca and ("tls.crt" not in secret or _is_due(secret, (), ca["ca.crt"])):
            with _write_files(ca) as directory:
                issued = CertificateAuthority.load(directory).issue(f"{release.name}-console", ())
            secret |= render_tls(planned["db-tls"]["ca.crt"], issued)
    except ValueError as error:
        raise ConfigurationError(f"cannot use the Secret {release.name}-console: {error}. Delete it") from error
    return secret


def _is_due(secret: Mapping[str, str] | None, hosts: Sequence[str], ca_pem: str) -> bool:
    """Return whether the release's own CA has to issue this certificate, or issue it again."""
    if not secret:
        return True
    certificate = x509.load_pem_x509_certificate(secret["tls.crt"].encode())
    if certificate.issuer != x509.load_pem_x509_certificate(ca_pem.encode()).subject:
        return False
    return certificate.not_valid_after_utc < datetime.now(UTC) + _RENEW_BEFORE or not set(hosts) <= _list_names(secret)


def _verify(secret: Mapping[str, str], hosts: Sequence[str], agents: Mapping[str, str], *, is_proxy: bool) -> None:
    files = {key: secret[key] for key in _TLS_KEYS}
    names = _list_names(secret)
    if lacking := [host for host in hosts if host not in names]:
        raise ConfigurationError(f"its certificate does not list {', '.join(lacking)}")
    if PROXY_NAME in names and not is_proxy:
        raise ConfigurationError(f"only the proxies' certificate may list {PROXY_NAME}")
    for trusted in {secret["ca.crt"], agents["ca.crt"]}:
        with _write_files(files | {"ca.crt": trusted}) as path:
            verify_files(
                TlsSettings(ca_file=path / "ca.crt", cert_file=path / "tls.crt", key_file=path / "tls.key"), hosts[0]
            )


def _list_names(secret: Mapping[str, str]) -> set[str]:
    return {str(name.value) for name in list_alternative_names(IssuedCertificate(secret["tls.crt"], ""))}


@contextmanager
def _write_files(files: Mapping[str, str]) -> Iterator[Path]:
    """Yield a private directory with ``files``, because OpenSSL reads keys only from files."""
    with tempfile.TemporaryDirectory() as directory:
        for name, text in files.items():
            Path(directory, name).write_text(text)
        yield Path(directory)
