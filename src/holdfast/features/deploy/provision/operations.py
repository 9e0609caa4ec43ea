"""The files that bring the output directory of ``holdfast init`` into agreement with a request."""

import json
import secrets
import tomllib
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path

from pydantic import ValidationError

from holdfast.core.model.compatibility import omit_unused_fields
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.sidecar import Sidecar, format_sidecars
from holdfast.features.deploy.provision import rendering
from holdfast.features.deploy.provision.certificates import (
    MEMBER_NAME,
    SuppliedCertificates,
    find_member_name,
    is_due,
    is_proxy_certificate,
    list_alternative_names,
    lists_ip_address,
    may_be_member,
)
from holdfast.features.deploy.provision.directory import GENERATED_FILE, INVENTORY_FILE, read_directory
from holdfast.features.deploy.provision.installer import MANIFEST, TARGETS, compute_digest
from holdfast.features.deploy.provision.merging import merge_lines
from holdfast.features.deploy.provision.rules import InitRequest, describe_changes, plan_inventory
from holdfast.features.deploy.provision.types import (
    BACKUP_FILES,
    OPERATOR,
    READER,
    Host,
    Inventory,
    plan_standby_region,
)
from holdfast.postgres.config import read_secret as read_password
from holdfast.system.file_status import is_directory, path_exists
from holdfast.system.files import read_secret
from holdfast.system.security.pki import CertificateAuthority, IssuedCertificate
from holdfast.system.security.tls import PROXY_NAME, SIDECAR_NAME

CA_DIRECTORY = "ca"
_LOOPBACK = ("localhost", "127.0.0.1")
_STORAGE_FILES = (BACKUP_FILES["s3_key_file"], BACKUP_FILES["s3_ca_file"])


@dataclass(slots=True)
class OutputPlan:
    """Validated output that has not been written. ``files`` are the changed texts by path below ``directory``."""

    directory: Path
    previous: Inventory | None
    inventory: Inventory
    files: dict[str, str] = field(default_factory=dict, repr=False)
    services: dict[str, list[str]] = field(default_factory=dict)
    changed_hosts: list[Host] = field(default_factory=list)
    changes: list[str] = field(default_factory=list)
    warnings: list[str] = field(default_factory=list)

    @property
    def is_new(self) -> bool:
        return self.previous is None

    @property
    def bootstrap_node(self) -> str | None:
        """The node that creates the cluster, unless that may have happened without a record."""
        return self.inventory.bootstrap_node if self.is_new or self.inventory.creation == "pending" else None

    @property
    def added_hosts(self) -> list[Host]:
        known = () if self.previous is None else [host.name for host in self.previous.hosts]
        return [host for host in self.inventory.hosts if host.name not in known]


def plan_output(directory: Path, request: InitRequest, now: datetime | None = None) -> OutputPlan:
    """Generate the new and the changed files in memory. Raises `ConfigurationError`."""
    is_used = path_exists(directory) and not (is_directory(directory) and not any(directory.iterdir()))
    if is_used and request.source == "options":
        raise ConfigurationError(
            f"{directory} already exists and is not overwritten: choose another directory, or use --add or --file"
        )
    stored, unfinished = read_directory(directory)
    files = stored | unfinished
    previous = _parse_inventory(directory, files, "a change") if is_used or request.source == "addition" else None
    plan = OutputPlan(directory, previous, plan_inventory(request, previous))
    plan.changes += describe_changes(previous, plan.inventory)
    _Planner(plan, request, files, now or datetime.now(UTC)).update_files()
    if plan.is_new:  # the cluster file beside it is usually under version control
        files[".gitignore"] = "# This directory contains secrets.\n*\n"
    plan.files = {name: text for name, text in files.items() if stored.get(name) != text}
    if plan.files and not plan.changes:
        plan.changes.append("update the files of the hosts")
    plan.warnings += _list_warnings(plan, request)
    return plan


def _parse_inventory(directory: Path, files: Mapping[str, str], purpose: str) -> Inventory:
    try:
        return Inventory.model_validate_json(files[INVENTORY_FILE])
    except (KeyError, ValidationError) as error:
        raise ConfigurationError(
            f"could not read {directory / INVENTORY_FILE}: {purpose} needs a directory that `holdfast init` has written"
        ) from error


class _Planner:
    """The update of ``files``, the contents of the directory. Methods raise `ConfigurationError`."""

    def __init__(self, plan: OutputPlan, request: InitRequest, files: dict[str, str], now: datetime) -> None:
        self._plan = plan
        self._setup = request.setup
        self._shares_hba = request.source == "file" and not plan.inventory.is_adopted
        self._files = files
        self._before = dict(files)
        self._now = now
        self._previous = plan.previous or plan.inventory
        self._former_hosts = {host.name: host for host in (*self._previous.hosts, *self._previous.removed_hosts)}
        self._generated: dict[str, str] = json.loads(files.get(GENERATED_FILE, "{}"))
        # A directory of 0.3.0 keeps its default HBA rules. Others would admit more logins, and conflict with edits.
        self._has_local_rule = plan.previous is None or any('"local all ' in text for text in self._generated.values())
        self._issuer = self._load_issuer()

    def update_files(self) -> None:
        plan = self._plan
        for host in plan.added_hosts:
            if host.name not in self._former_hosts and path_exists(taken := plan.directory / "hosts" / host.name):
                raise ConfigurationError(f"{taken} already exists, but is not in {INVENTORY_FILE}: remove it")
        self._update_secrets()
        self._update_sidecar_tokens()
        issued = self._update_certificates()
        if plan.is_new:
            others = [issued[holder] for holder in issued.keys() - {host.name for host in plan.inventory.hosts}]
            members = [issued[member] for member in plan.inventory.dcs_members]
            host_names = [name for host in plan.inventory.hosts for name in (host.name, host.address)]
            member_name = find_member_name(members, others, host_names)
            plan.inventory = plan.inventory.model_copy(update={"dcs_member_name": member_name})
        inventory = plan.inventory
        document = json.loads(omit_unused_fields(inventory, inventory.model_dump_json().encode()))
        self._files[INVENTORY_FILE] = json.dumps(document, indent=2) + "\n"
        for host in inventory.hosts:
            runs_etcd = host.name in issued and may_be_member(issued[host.name], inventory.dcs_member_name)
            self._update_host(host, runs_etcd=runs_etcd)
        for client in (name for name in (OPERATOR, READER) if name in issued):
            self._copy_secrets(client, rendering.CLIENT_SECRETS[client])
            former = rendering.render_client_settings(self._previous, client)
            try:
                self._merge(f"{client}/holdfast.toml", rendering.render_client_settings(inventory, client), former)
            except ConfigurationError as error:  # no host depends on this file
                plan.warnings.append(f"{error}.")
        self._files[GENERATED_FILE] = json.dumps(self._generated, indent=2, sort_keys=True) + "\n"

    def _load_issuer(self) -> CertificateAuthority | SuppliedCertificates | None:
        plan = self._plan
        home = self._setup.standby_of if plan.is_new else None
        if home is not None:
            self._share_with_home(home)
        if self._setup.certificates.directory is not None:
            return SuppliedCertificates(self._setup.certificates.directory)
        location = (home or plan.directory) / CA_DIRECTORY
        if plan.is_new and home is None:
            authority = CertificateAuthority.create(plan.inventory.name)
        elif path_exists(location / "ca.key"):
            authority = CertificateAuthority.load(location)
        else:
            return None
        self._files.setdefault(f"{CA_DIRECTORY}/ca.crt", authority.certificate_pem)
        self._files.setdefault(f"{CA_DIRECTORY}/ca.key", authority.key_pem)
        return authority

    def _share_with_home(self, home: Path) -> None:
        inventory = _parse_inventory(home, read_directory(home)[0], "--standby-of")
        self._plan.inventory = plan_standby_region(self._plan.inventory, inventory)
        shared = [secret for secret in rendering.SECRETS if not secret.startswith("etcd-")]
        self._files.update({f"secrets/{name}": f"{read_secret(home / 'secrets' / name)}\n" for name in shared})

    def _update_secrets(self) -> None:
        files = self._files
        home = self._setup.standby_of
        if home and self._plan.inventory.backup and path_exists(shared_key := home / "secrets/backup-key"):
            # Each region can then read the other's archive.
            files.setdefault("secrets/backup-key", f"{read_secret(shared_key)}\n")
        for key, path in self._setup.backup or ():
            if key in BACKUP_FILES and path is not None:
                if key == "s3_key_file":
                    read_password(path, f"backup.{key}")  # an empty or encrypted file would stop archiving
                files[f"secrets/{BACKUP_FILES[key]}"] = f"{read_secret(path)}\n"
        if (path := self._setup.superuser_password_file) is not None:
            password = read_password(path, "superuser_password_file")
            if files.setdefault("secrets/superuser", f"{password}\n").rstrip("\n") != password:
                raise ConfigurationError(
                    "superuser_password_file: the cluster has another password: omit the key, and see "
                    "`holdfast manual admin/security`"
                )
        for name in (*rendering.SECRETS, *self._plan.inventory.backup_files):
            if f"secrets/{name}" in files:
                continue
            is_in_use = not self._plan.is_new and name in (*rendering.SECRETS, *self._previous.backup_files)
            if is_in_use or any(other.endswith(f"/config/{name}") for other in files):
                raise ConfigurationError(
                    f"{self._plan.directory}/secrets/{name} is missing: copy it from /etc/holdfast on a node"
                )
            files[f"secrets/{name}"] = f"{secrets.token_hex(24)}\n"

    def _update_sidecar_tokens(self) -> None:
        inventory = self._plan.inventory
        sidecars = []
        for host in inventory.sidecars:
            name = f"hosts/{host.name}/config/sidecar-token"
            if host in self._plan.added_hosts or not self._files.get(name, "").strip():  # a removal has revoked it
                self._files[name] = f"{secrets.token_hex(24)}\n"
            sidecars.append(Sidecar(host.name, self._files[name].strip(), host.roles))
        for node in inventory.list_names("node") if inventory.has_sidecar_file else ():
            self._files[f"hosts/{node}/config/sidecars"] = format_sidecars(sidecars)

    def _copy_secrets(self, directory: str, names: tuple[str, ...], *, is_added: bool = False) -> None:
        """Refuse a copy that differs. Either could be a revoked secret, which an installation would restore."""
        for name in names:
            original = f"secrets/{name}"
            copy = f"{directory}/{name}"
            value = self._files[original]
            # A host that returns has missed the changes since its removal.
            if is_added or (name in _STORAGE_FILES and value != self._before.get(original)):
                self._files[copy] = value
            elif self._files.setdefault(copy, value).rstrip("\n") != value.rstrip("\n"):
                raise ConfigurationError(
                    f"{self._plan.directory / copy} differs from {self._plan.directory / original}: put the value "
                    "that the cluster is to use into the latter, and move the copies that differ out of the directory"
                )

    def _update_certificates(self) -> dict[str, IssuedCertificate]:
        inventory = self._plan.inventory
        # The regions share a CA, but neither may join the other's etcd.
        member_name = f"{inventory.name.rstrip('-')}.{MEMBER_NAME}" if inventory.standby_of else MEMBER_NAME
        issued = {}
        for host in inventory.voters:
            names = (host.address, host.name, *_LOOPBACK, member_name)
            issued[host.name] = self._update_certificate(f"hosts/{host.name}/config/tls", host.name, host, names)
        for host in inventory.proxy_hosts:
            issued[host.proxy_name] = self._update_proxy_certificate(host, inventory.vip)
        for host in inventory.sidecars:
            issued[host.proxy_name] = self._update_proxy_certificate(host, None)
        issued[OPERATOR] = self._update_certificate(f"{OPERATOR}/tls", OPERATOR, None, ())
        if f"{READER}/tls.crt" in self._files or (
            isinstance(self._issuer, CertificateAuthority) or (self._issuer is not None and self._issuer.has(READER))
        ):
            issued[READER] = self._update_certificate(f"{READER}/tls", READER, None, ())
        return issued

    def _update_proxy_certificate(self, host: Host, vip: str | None) -> IssuedCertificate:
        # No client on another host may accept a sidecar's certificate.
        remote = () if host.roles else (host.address, host.name, *(() if vip is None else (vip,)))
        marker = SIDECAR_NAME if host.roles else PROXY_NAME
        names = (*remote, *_LOOPBACK, marker)
        stem = f"hosts/{host.name}/config/proxy"
        issued = self._update_certificate(stem, host.proxy_name, None if host.roles else host, names)
        if vip is not None and not lists_ip_address(issued, vip):
            raise ConfigurationError(
                f"{host.proxy_name}.crt is not valid for the virtual address: obtain one that also lists {vip}"
            )
        if host.roles and is_proxy_certificate(issued):
            raise ConfigurationError(
                f"{host.proxy_name}.crt would let the sidecar act as another proxy: obtain one without {PROXY_NAME}"
            )
        if not is_proxy_certificate(issued, marker):
            raise ConfigurationError(
                f"{host.proxy_name}.crt would let the proxy act as the agent of {host.name}: "
                f"obtain a certificate that also lists the DNS name {marker}"
            )
        return issued

    def _update_certificate(
        self, stem: str, holder: str, host: Host | None, names: tuple[str, ...]
    ) -> IssuedCertificate:
        files = self._files
        trust = str(Path(stem).with_name("ca.crt"))
        if trust not in files:
            issuer = self._require_issuer(holder)
            is_own = isinstance(issuer, CertificateAuthority)
            files[trust] = files[f"{CA_DIRECTORY}/ca.crt"] if is_own else issuer.certificate_pem
        if f"{stem}.crt" in files and f"{stem}.key" in files:
            current = IssuedCertificate(files[f"{stem}.crt"], files[f"{stem}.key"])
            try:
                issued = self._renew(current, holder, host, names)
            except ValueError as error:
                raise ConfigurationError(
                    f"cannot use {self._plan.directory / stem}.crt ({error}): delete it"
                ) from error
            if issued == current:
                return current
        elif isinstance(issuer := self._require_issuer(holder), CertificateAuthority):
            issued = issuer.issue(holder, names, self._plan.inventory.certificate_validity_days)
        else:
            issued = issuer.issue(holder, names)
        if self._require_issuer(holder).certificate_pem.strip() not in files[trust]:
            raise ConfigurationError(
                f"{self._plan.directory / trust} lacks the CA of the new certificate: first replace the CA as in "
                "`holdfast manual admin/security`"
            )
        files[f"{stem}.crt"] = issued.certificate_pem
        files[f"{stem}.key"] = issued.key_pem
        if not self._plan.is_new:
            self._plan.changes.append(f"issue the certificate of {holder}")
        return issued

    def _require_issuer(self, holder: str) -> CertificateAuthority | SuppliedCertificates:
        if self._issuer is None:
            raise ConfigurationError(
                f"{self._plan.directory} has no CA: supply the certificate of {holder} with --certificates or "
                "certificates.directory"
            )
        return self._issuer

    def _renew(
        self, current: IssuedCertificate, holder: str, host: Host | None, names: tuple[str, ...]
    ) -> IssuedCertificate:
        """Return the successor of ``current`` if it needs one, and otherwise itself."""
        inventory = self._plan.inventory
        former = None if host is None else self._former_hosts[host.name].address
        lacks_vip = (
            inventory.vip is not None and inventory.vip in names and not lists_ip_address(current, inventory.vip)
        )
        lacks_name = lacks_vip or (host is not None and host.address != former)
        days = inventory.certificate_validity_days
        is_wanted = is_due(current, self._now) or days != self._previous.certificate_validity_days
        issuer = self._issuer
        if isinstance(issuer, SuppliedCertificates) and (lacks_name or issuer.has_successor(holder, current)):
            issued = issuer.issue(holder, names)
            if may_be_member(issued, inventory.dcs_member_name) != may_be_member(current, inventory.dcs_member_name):
                raise ConfigurationError(
                    f"{holder}.crt would change the holder's access to etcd: obtain one that lists "
                    f"{inventory.dcs_member_name} only if the current one does"
                )
            return issued
        if not (lacks_name or is_wanted):
            return current
        if isinstance(issuer, CertificateAuthority) and issuer.has_issued(current):
            replaced = (former, self._previous.vip)
            others = [str(name.value) for name in list_alternative_names(current) if str(name.value) not in replaced]
            # With the same key, one rename installs the certificate, and etcd never reads half of a pair.
            return issuer.issue(holder, (*names, *others), days, key_pem=current.key_pem)
        problem = (
            f"the certificate of {holder} must be renewed, but its CA is not in {self._plan.directory / CA_DIRECTORY}"
        )
        if lacks_name:
            raise ConfigurationError(f"{problem}: supply one for the new address in certificates.directory")
        self._plan.warnings.append(f"{problem}. Supply a new one in certificates.directory.")
        return current

    def _merge(self, name: str, text: str, former: str) -> None:
        """Store a generated file with the operator's edits. ``former`` is the base if none has been recorded."""
        base = self._generated.setdefault(name, former)
        merged = merge_lines(base, self._files.get(name, text), text)
        if merged is not None and name.endswith(".toml"):
            try:
                tomllib.loads(merged)
            except tomllib.TOMLDecodeError:
                merged = None
        if merged is None:
            raise ConfigurationError(
                f"the edits of {self._plan.directory / name} are invalid or conflict with this change: move the file "
                "away, run the command again, and repeat the edits that you still need"
            )
        self._files[name] = merged
        self._generated[name] = text

    def _update_host(self, host: Host, *, runs_etcd: bool) -> None:
        inventory = self._plan.inventory
        prefix = f"hosts/{host.name}"
        services = rendering.list_services(inventory, host, runs_etcd=runs_etcd)
        self._plan.services[host.name] = services
        former = {}
        if self._before and GENERATED_FILE not in self._before and (old := self._former_hosts.get(host.name)):
            former = self._find_former_files(old, runs_etcd=runs_etcd)
        for name, text in rendering.render_host(inventory, host, services, has_local_rule=self._has_local_rule).items():
            self._merge(f"{prefix}/{name}", text, former.get(name, text))
        if self._shares_hba and host.kind == "node":
            self._inherit_hba(host)
        names = rendering.list_host_secrets(inventory, host)
        self._copy_secrets(f"{prefix}/config", names, is_added=host in self._plan.added_hosts)
        if "vip" in services:
            self._files.setdefault(f"{prefix}/vip/ca.crt", self._files[f"{prefix}/config/ca.crt"])
            if (hook := self._read_vip_hook()) is not None:
                self._files[f"{prefix}/vip/hook"] = hook
        history = self._extend_history(host, prefix)
        for name, text in rendering.render_installer(inventory, host, services, history).items():
            self._files[f"{prefix}/{name}"] = text
        self._files[f"{prefix}/{INVENTORY_FILE}"] = self._files[INVENTORY_FILE]

    def _inherit_hba(self, host: Host) -> None:
        """Leave no node with the default HBA rule if others have their own, since a playbook installs it unseen."""
        name = f"hosts/{host.name}/config/agent.toml"
        default = json.dumps(tomllib.loads(self._generated[name])["postgres"]["hba"])
        line = f"\nhba = {default}\n"
        others = set()
        for node in self._previous.list_names("node"):
            with suppress(KeyError, tomllib.TOMLDecodeError):  # such a file is generated again, or refused
                settings = tomllib.loads(self._before[f"hosts/{node}/config/agent.toml"])["postgres"]
                others.add(json.dumps(settings.get("hba", []), ensure_ascii=False))
        if line not in self._files[name] or others <= {default}:
            return
        if len(others) > 1:
            raise ConfigurationError(
                f"{host.name} would accept passwords from any address, unlike other nodes: make postgres.hba equal "
                f"in {self._plan.directory}/hosts/*/config/agent.toml, or see `holdfast manual admin/setup`"
            )
        self._files[name] = self._files[name].replace(line, f"\nhba = {others.pop()}\n")

    def _find_former_files(self, host: Host, *, runs_etcd: bool) -> dict[str, str]:
        """Return a host's files as they were generated. It may have missed the addition of the last hosts."""

        def count_missing_lines(files: dict[str, str]) -> int:
            stored = {name: self._before.get(f"hosts/{host.name}/{name}", text) for name, text in files.items()}
            return sum(len({*files[name].splitlines()} - {*text.splitlines()}) for name, text in stored.items())

        services = rendering.list_services(self._previous, host, runs_etcd=runs_etcd)
        hosts = self._previous.hosts
        candidates = []
        while host in hosts:
            inventory = self._previous.model_copy(update={"hosts": hosts})
            candidates.append(rendering.render_host(inventory, host, services, has_local_rule=self._has_local_rule))
            hosts = hosts[:-1]
        return min(candidates, key=count_missing_lines, default={})

    def _read_vip_hook(self) -> str | None:
        if self._setup.vip_hook is None:  # an added host gets the script of the others
            return self._before.get(f"hosts/{self._previous.proxy_hosts[0].name}/vip/hook")
        try:
            return self._setup.vip_hook.read_text()
        except (OSError, UnicodeDecodeError) as error:
            raise ConfigurationError(f"vip_hook: could not read the file ({error}): name a script") from error

    def _extend_history(self, host: Host, prefix: str) -> dict[str, object]:
        """Return the revisions of a host's directory, and the digests of all versions of its files, oldest first."""
        manifest = json.loads(self._before.get(f"{prefix}/{MANIFEST}", '{"revisions": [], "digests": {}}'))
        digests = {}
        for path in sorted(self._files):
            name = path.removeprefix(f"{prefix}/")
            if name.partition("/")[0] not in TARGETS:
                continue
            versions = manifest["digests"].get(name, [])
            for text in (self._before.get(path, self._files[path]), self._files[path]):
                digest = compute_digest(text.encode())
                versions = [*(other for other in versions if other != digest), digest]
            digests[name] = versions
        if digests != manifest["digests"] or host in self._plan.added_hosts:
            # A counter would not distinguish two copies of the directory that have both been changed.
            manifest["revisions"].append(secrets.token_hex(8))
            self._plan.changed_hosts.append(host)
        return {"revisions": manifest["revisions"], "digests": digests}


def _list_warnings(plan: OutputPlan, request: InitRequest) -> Iterator[str]:
    inventory = plan.inventory
    hosts = plan.added_hosts
    if "secrets/backup-key" in plan.files:
        key = plan.directory / "secrets" / "backup-key"
        yield f"no backup can be restored without {key}. Keep a copy outside the cluster and the repository."
    for host in () if plan.previous is None else plan.previous.hosts:
        if host in inventory.removed_hosts and host.roles:
            yield f"stop {host.name}. Its token is valid until all nodes have their new files."
        elif host in inventory.removed_hosts and host.kind == "proxy":
            yield f"stop and erase {host.name}, and then run `holdfast node remove --proxy {host.address}`."
        elif host in inventory.removed_hosts and plan.bootstrap_node is None:
            yield f"{host.name} has the cluster's secrets. Stop and erase it after `holdfast apply` has removed it."
    if inventory.is_adopted:
        for address in (host.address for host in hosts if host.kind == "proxy"):
            yield f"the nodes keep their HBA rules. Make sure that those admit the applications' roles from {address}."
    if plan.is_new:
        if home := inventory.standby_of:
            yield (
                f"the nodes accept passwords over TLS from any address. If the agent.toml files of {home} have their "
                "own postgres.hba or postgres.parameters, copy those to the new ones before you install them."
            )
        if inventory.dcs_member_name is None:
            yield (
                "every certificate from ca.crt can act as an etcd member, because the members' certificates share "
                f"no DNS name. Add one to them, or open port {inventory.dcs_port + 1} only to the etcd hosts."
            )
        return
    source = f"/etc/holdfast/agent.toml on {inventory.list_names('node')[0]}"
    for name in (host.name for host in hosts if host.kind == "node"):
        target = plan.directory / "hosts" / name / "config" / "agent.toml"
        if inventory.is_adopted:
            yield (
                f"{name} has no HBA rules of its own, so it would refuse applications, also after a failover. Before "
                f"you install it, copy hba, and require_tls if it is set, from [postgres] in {source} to {target}."
            )
        elif request.source != "file":
            yield (
                f"{name} accepts passwords over TLS from any address. If you have narrowed postgres.hba in {source}, "
                f"copy it to {target} before you install it."
            )
