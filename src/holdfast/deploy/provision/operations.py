"""Creation and extension of the output directory of ``holdfast init``."""

from __future__ import annotations

import secrets
import shutil
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from pydantic import ValidationError

from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError
from holdfast.deploy.provision.certificates import (
    MEMBER_NAME,
    SuppliedCertificates,
    find_member_name,
    is_proxy_certificate,
    lists_ip_address,
    may_be_member,
)
from holdfast.deploy.provision.rendering import SECRETS, render_client, render_client_settings, render_host, render_tls
from holdfast.deploy.provision.types import (
    BACKUP_FILES,
    OPERATOR,
    READER,
    Host,
    Inventory,
    add_hosts,
    plan_backup,
    plan_cluster,
    plan_standby_region,
)
from holdfast.postgres.config import read_secret as read_password
from holdfast.system.file_status import is_directory, path_exists
from holdfast.system.files import make_directory, read_secret, sync_directory, write_durably
from holdfast.system.security.pki import CertificateAuthority, IssuedCertificate
from holdfast.system.security.tls import PROXY_NAME

INVENTORY_FILE = "inventory.json"
CA_DIRECTORY = "ca"
_LOOPBACK = ("localhost", "127.0.0.1")

Issuer = CertificateAuthority | SuppliedCertificates


@dataclass(frozen=True, slots=True)
class OutputPlan:
    """Validated output that has not been written: texts by path relative to ``directory``."""

    directory: Path
    inventory: Inventory
    files: dict[str, str] = field(repr=False)
    is_new: bool
    new_authority: CertificateAuthority | None = None

    def list_paths(self) -> list[str]:
        authority = [f"{CA_DIRECTORY}/ca.crt", f"{CA_DIRECTORY}/ca.key"] if self.new_authority else []
        return sorted([*self.files, *authority])


def plan_new_cluster(
    directory: Path,
    name: str,
    hosts: Sequence[Host],
    certificates: Path | None,
    superuser_password_file: Path | None = None,
    backup: Mapping[str, str] | None = None,
    home: Path | None = None,
    vip: str | None = None,
) -> OutputPlan:
    """Generate all files of a cluster in memory. Raises `ConfigurationError`, also if ``directory`` is in use.

    ``backup`` holds settings of ``[backup]``. The files that it names are copied, and the key is generated.
    ``home`` is the directory of a cluster whose CA, passwords and tokens the new one shares as its standby region.
    """
    if path_exists(directory) and not (is_directory(directory) and not any(directory.iterdir())):
        raise ConfigurationError(
            f"{directory} already exists and is not overwritten: choose another directory, or add a host with --add"
        )
    inventory = plan_cluster(name, hosts, vip).model_copy(update={"backup": plan_backup(backup or {})})
    values = {secret: secrets.token_hex(24) for secret in (*SECRETS, *inventory.backup_files)}
    if home is None:
        issuer = CertificateAuthority.create(name) if certificates is None else SuppliedCertificates(certificates)
    else:
        home_inventory = _read_inventory(home, "--standby-of")
        inventory = plan_standby_region(inventory, home_inventory)
        issuer = _load_issuer(home, certificates)
        shared = [secret for secret in SECRETS if not secret.startswith("etcd-")]
        if inventory.backup and home_inventory.backup:  # each region can then read the other's archive
            shared.append(BACKUP_FILES["key_file"])
        values |= {secret: read_secret(home / "secrets" / secret) for secret in shared}
    values |= {
        BACKUP_FILES[key]: read_secret(Path(path)) for key, path in (backup or {}).items() if key in BACKUP_FILES
    }
    if superuser_password_file is not None:
        values["superuser"] = read_password(superuser_password_file, "--superuser-password-file")
    issued = _issue_for_hosts(inventory, hosts, issuer) | {OPERATOR: issuer.issue(OPERATOR, [])}
    if isinstance(issuer, CertificateAuthority) or issuer.has(READER):
        issued[READER] = issuer.issue(READER, [])
    clients = {client: issued[client] for client in (OPERATOR, READER) if client in issued}
    others = [issued[holder] for holder in issued.keys() - {host.name for host in hosts}]
    member_name = find_member_name((issued[member] for member in inventory.dcs_members), others)
    inventory = inventory.model_copy(update={"dcs_member_name": member_name})
    files = _render_hosts(inventory, hosts, values, issuer.certificate_pem, issued)
    for client, certificate in clients.items():
        texts = render_client(inventory, client, values, render_tls(issuer.certificate_pem, certificate))
        files |= {f"{client}/{path}": text for path, text in texts.items()}
    files |= {f"secrets/{secret}": f"{value}\n" for secret, value in values.items()}
    return OutputPlan(directory, inventory, files, True, issuer if isinstance(issuer, CertificateAuthority) else None)


def plan_added_hosts(directory: Path, hosts: Sequence[Host], certificates: Path | None) -> OutputPlan:
    """Generate the files of more hosts, with the secrets and the CA in ``directory``. Raises `ConfigurationError`."""
    previous = _read_inventory(directory, "--add")
    inventory = add_hosts(previous, hosts)
    issuer = _load_issuer(directory, certificates)
    values = {secret: read_secret(directory / "secrets" / secret) for secret in (*SECRETS, *inventory.backup_files)}
    for host in hosts:
        if path_exists(taken := directory / "hosts" / host.name):
            raise ConfigurationError(f"{taken} already exists, but is not in {INVENTORY_FILE}: remove it")
    issued = _issue_for_hosts(inventory, hosts, issuer)
    files = {}
    for client in (OPERATOR, READER):  # they must find the cluster after all initial hosts have been replaced
        path = directory / client / "holdfast.toml"
        if path_exists(path) and path.read_text() == render_client_settings(previous, client):
            files[f"{client}/{path.name}"] = render_client_settings(inventory, client)
    files |= _render_hosts(inventory, hosts, values, issuer.certificate_pem, issued)
    return OutputPlan(directory, inventory, files, False)


def _read_inventory(directory: Path, option: str) -> Inventory:
    try:
        return Inventory.model_validate_json((directory / INVENTORY_FILE).read_bytes())
    except (OSError, ValidationError) as error:
        raise ConfigurationError(
            f"could not read {directory / INVENTORY_FILE}: {option} needs a directory that `holdfast init` has written"
        ) from error


def _load_issuer(directory: Path, certificates: Path | None) -> Issuer:
    if certificates is None and not path_exists(directory / CA_DIRECTORY):
        raise ConfigurationError(f"{directory} has no CA: supply the new hosts' certificates with --certificates")
    return SuppliedCertificates(certificates) if certificates else CertificateAuthority.load(directory / CA_DIRECTORY)


def write_output(plan: OutputPlan) -> None:
    """Write the files, readable only by their owner. Raises `HostEnvironmentError`.

    A new directory appears completely or not at all. For added hosts, the inventory is written last.
    """
    try:
        if not plan.is_new:
            _write_files(plan.directory, plan.files)
            return
        target = plan.directory.resolve()
        target.parent.mkdir(parents=True, exist_ok=True)
        staging = Path(tempfile.mkdtemp(prefix=f".{target.name}.", dir=target.parent))
        try:
            _write_files(staging, plan.files)
            if plan.new_authority is not None:
                plan.new_authority.save(staging / CA_DIRECTORY)
            staging.rename(target)  # fails unless the target is absent or empty
            sync_directory(target.parent)
        finally:
            shutil.rmtree(staging, ignore_errors=True)
    except OSError as error:
        raise HostEnvironmentError(
            f"could not write {plan.directory} ({error.strerror}): choose a writable directory"
        ) from error


def _issue_for_hosts(inventory: Inventory, hosts: Sequence[Host], issuer: Issuer) -> dict[str, IssuedCertificate]:
    # The regions share a CA, but neither may join the other's etcd.
    member_name = f"{inventory.name.rstrip('-')}.{MEMBER_NAME}" if inventory.standby_of else MEMBER_NAME
    voters = [host for host in hosts if host in inventory.voters]
    proxies = [host for host in hosts if host in inventory.proxy_hosts]
    issued = {host.name: issuer.issue(host.name, (host.address, host.name, *_LOOPBACK, member_name)) for host in voters}
    return issued | {host.proxy_name: _issue_for_proxy(host, issuer, inventory.vip) for host in proxies}


def _issue_for_proxy(host: Host, issuer: Issuer, vip: str | None) -> IssuedCertificate:
    virtual = () if vip is None else (vip,)
    issued = issuer.issue(host.proxy_name, (host.address, host.name, *virtual, *_LOOPBACK, PROXY_NAME))
    if vip is not None and not lists_ip_address(issued, vip):
        raise ConfigurationError(
            f"{host.proxy_name}.crt is not valid for the virtual address: obtain a certificate that also lists {vip}"
        )
    if not is_proxy_certificate(issued):
        raise ConfigurationError(
            f"{host.proxy_name}.crt would let the proxy act as the agent of {host.name}: "
            f"obtain a certificate that also lists the DNS name {PROXY_NAME}"
        )
    return issued


def _render_hosts(
    inventory: Inventory,
    hosts: Sequence[Host],
    values: Mapping[str, str],
    ca_pem: str,
    issued: Mapping[str, IssuedCertificate],
) -> dict[str, str]:
    files: dict[str, str] = {}
    for host in hosts:
        is_voter = host in inventory.voters
        tls = render_tls(ca_pem, issued[host.name]) if is_voter else {}
        if host in inventory.proxy_hosts:
            tls |= render_tls(ca_pem, issued[host.proxy_name], "proxy")
        runs_etcd = is_voter and may_be_member(issued[host.name], inventory.dcs_member_name)
        texts = render_host(inventory, host, values, tls, runs_etcd=runs_etcd)
        files |= {f"hosts/{host.name}/{path}": text for path, text in texts.items()}
    return files | {INVENTORY_FILE: inventory.model_dump_json(indent=2) + "\n"}


def _write_files(root: Path, files: Mapping[str, str]) -> None:
    for name, text in files.items():
        make_directory((root / name).parent, None)
        write_durably(root / name, text, None, 0o700 if name.endswith(".sh") else 0o600)
