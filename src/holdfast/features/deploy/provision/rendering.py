"""The contents of the directories of a host and of the operator, as texts by relative path."""

import json
import shlex
from collections.abc import Mapping, Sequence
from importlib import resources

import jinja2

from holdfast.dcs.etcd_version import SECURE_RELEASES
from holdfast.features.deploy.provision.installer import MANIFEST
from holdfast.features.deploy.provision.types import OPERATOR, READER, Host, Inventory
from holdfast.system.security.pki import IssuedCertificate

SERVICES = ("agent", "etcd", "helper", "proxy", "vip", "witness")
SECRETS = (
    "api-token",
    "auth-token",
    "etcd-proxy",
    "etcd-reader",
    "etcd-root",
    "read-token",
    "replication",
    "superuser",
)
_HOST_SECRETS = {
    "node": SECRETS,
    "witness": tuple(name for name in SECRETS if name not in ("auth-token", "superuser")),
    "proxy": ("auth-token", "etcd-proxy", "read-token"),
}
CLIENT_SECRETS = {
    OPERATOR: ("api-token", "etcd-proxy", "etcd-reader", "etcd-root", "superuser"),
    READER: ("etcd-reader", "read-token"),
}

_TEMPLATES = jinja2.Environment(
    loader=jinja2.PackageLoader("holdfast.features.deploy.provision"),
    undefined=jinja2.StrictUndefined,
    trim_blocks=True,
    keep_trailing_newline=True,
)
_TEMPLATES.filters["quote"] = shlex.quote


def list_services(inventory: Inventory, host: Host, *, runs_etcd: bool) -> list[str]:
    """Return those of `SERVICES` that a host runs, in the order of their start."""
    services = ["etcd"] if runs_etcd else []
    if host.kind == "node" and inventory.hooks.firewall:
        services.append("helper")
    if host in inventory.voters:
        services.append("agent" if host.kind == "node" else "witness")
    if host.roles:
        services.append("proxy")
    elif host in inventory.proxy_hosts:
        services += ["proxy"] if inventory.vip is None else ["vip", "proxy"]
    return services


def list_host_secrets(inventory: Inventory, host: Host) -> tuple[str, ...]:
    if host.roles:
        return ()
    return (*_HOST_SECRETS[host.kind], *(inventory.backup_files if host.kind == "node" else ()))


def render_host(inventory: Inventory, host: Host, services: Sequence[str], *, has_local_rule: bool) -> dict[str, str]:
    """Return the configuration files and the units of a host. They contain no secret.

    With ``has_local_rule``, the default HBA rules admit logins on the Unix socket.
    """
    files = {"config/holdfast.toml": _render("holdfast.toml", inventory, host)} if host in inventory.voters else {}
    for service in services:
        name = "etcd.env" if service == "etcd" else f"{service}.toml"
        directory = service if service in ("helper", "vip") else "config"
        files[f"{directory}/{name}"] = _render(name, inventory, host, has_local_rule=has_local_rule)
        unit = f"systemd/holdfast-{service}.service"
        files[unit] = render_unit(service)
        if service in ("agent", "proxy"):
            files[f"{unit}.d/10-init.conf"] = _render("unit-drop-in", inventory, host, service=service)
    return files


def render_installer(
    inventory: Inventory, host: Host, services: Sequence[str], history: Mapping[str, object]
) -> dict[str, str]:
    """Return ``install.sh``, its program, and the manifest that tells the program about the host."""
    repository = inventory.backup.get("repository", "")
    addresses = ["0.0.0.0", "::"] if host.listens_on_all else host.listen_addresses or [host.address]
    manifest = {
        "name": host.name,
        "kind": host.kind,
        "address": host.address,
        "listen_addresses": ["127.0.0.1"] if host.roles else addresses,
        "needs_resolution": host.has_dns_name and not (host.listens_on_all or host.roles),
        "is_adopted": bool(host.adopted_data_dir),
        "services": services,
        **_list_packages(inventory, host),
        "directories": inventory.system.directories if host.kind == "node" else (),
        "repository": repository if host.kind == "node" and repository.startswith("/") else None,
        "bootstrap_refusal": _find_bootstrap_refusal(inventory, host),
        "secure_etcd_releases": SECURE_RELEASES,
        **history,
    }
    return {
        "install.sh": _render("install.sh", inventory, host),
        "installer.py": resources.files("holdfast.features.deploy.provision").joinpath("installer.py").read_text(),
        MANIFEST: json.dumps(manifest, indent=2) + "\n",
    }


def _list_packages(inventory: Inventory, host: Host) -> dict[str, dict[str, str]]:
    """Return the manifest's entry with the programs that the hooks need, and their packages."""
    packages = {}
    if inventory.hooks.firewall:
        packages["nft"] = "nftables"
    if inventory.hooks.snapshot:
        packages["btrfs"] = "btrfs-progs"
    return {"packages": packages} if packages and host.kind == "node" else {}


def _find_bootstrap_refusal(inventory: Inventory, host: Host) -> str | None:
    if inventory.standby_of:
        return f"a standby region is cloned from {inventory.standby_of}"
    if inventory.is_adopted:
        return "the cluster is adopted, not created"
    if inventory.bootstrap_node is None:
        return "the cluster has existed before, so no cluster is created"
    return None if host.name == inventory.bootstrap_node else f"only {inventory.bootstrap_node} creates the cluster"


def render_unit(service: str) -> str:
    """Return the systemd unit of one of `SERVICES`, which is the same on every host."""
    template = "helper-unit.j2" if service == "helper" else "unit.j2"
    return _TEMPLATES.get_template(template).render(service=service)


def render_client_settings(inventory: Inventory, name: str) -> str:
    return _render("holdfast.toml", inventory, None, is_reader=name == READER)


def render_etcd_environment(inventory: Inventory, host: Host) -> dict[str, str]:
    """Return the variables in a host's ``etcd.env``."""
    lines = _render("etcd.env", inventory, host).splitlines()
    return dict(line.split("=", 1) for line in lines if line.startswith("ETCD_"))


def render_tls(ca_pem: str, issued: IssuedCertificate) -> dict[str, str]:
    return {"ca.crt": ca_pem, "tls.crt": issued.certificate_pem, "tls.key": issued.key_pem}


def _render(
    template: str, inventory: Inventory, host: Host | None, *, is_reader: bool = False, **values: object
) -> str:
    members = [member for member in inventory.hosts if member.name in inventory.dcs_members]
    return _TEMPLATES.get_template(f"{template}.j2").render(
        inventory=inventory,
        host=host,
        directory="" if host is None else "/etc/holdfast/",
        is_reader=is_reader,
        members=members,
        # Every voter can become a member.
        endpoints=[
            member.build_url(inventory.dcs_port)
            for member in sorted(inventory.voters, key=lambda member: member != host)
        ],
        urls=[voter.build_url(8008) for voter in inventory.voters],
        **values,
    )
