"""The contents of the directories of a host and of the operator, as texts by relative path."""

from __future__ import annotations

import shlex
from collections.abc import Mapping

import jinja2

from holdfast.dcs.etcd_version import SECURE_RELEASES
from holdfast.deploy.provision.types import OPERATOR, READER, Host, Inventory
from holdfast.system.security.pki import IssuedCertificate

SERVICES = ("agent", "etcd", "proxy", "vip", "witness")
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
_CLIENT_SECRETS = {
    OPERATOR: ("api-token", "etcd-proxy", "etcd-reader", "etcd-root", "superuser"),
    READER: ("etcd-reader", "read-token"),
}

_TEMPLATES = jinja2.Environment(
    loader=jinja2.PackageLoader("holdfast.deploy.provision"),
    undefined=jinja2.StrictUndefined,
    trim_blocks=True,
    keep_trailing_newline=True,
)
_TEMPLATES.filters["quote"] = shlex.quote


def render_host(
    inventory: Inventory, host: Host, secrets: Mapping[str, str], tls: Mapping[str, str], *, runs_etcd: bool
) -> dict[str, str]:
    """Return ``install.sh`` and the files that it installs. ``tls`` comes from `render_tls`."""
    services = ["etcd"] if runs_etcd else []
    config = {name: f"{secrets[name]}\n" for name in _HOST_SECRETS[host.kind]}
    config |= {name: f"{secrets[name]}\n" for name in inventory.backup_files if host.kind == "node"}
    config |= tls
    if host in inventory.voters:
        services.append("agent" if host.kind == "node" else "witness")
        config["holdfast.toml"] = _render("holdfast.toml", inventory, host)
    if host in inventory.proxy_hosts:
        services += ["proxy"] if inventory.vip is None else ["vip", "proxy"]
    drop_ins = {
        f"systemd/holdfast-{service}.service.d/10-init.conf": _render("unit-drop-in", inventory, host, service=service)
        for service in services
        if service in ("agent", "proxy")
    }
    script = _render(
        "install.sh", inventory, host, services=services, drop_ins=drop_ins, secure_releases=SECURE_RELEASES
    )
    files = {"install.sh": script, **drop_ins}
    for service in services:
        name = "etcd.env" if service == "etcd" else f"{service}.toml"
        directory = "vip" if service == "vip" else "config"
        files[f"{directory}/{name}"] = _render(name, inventory, host)
        files[f"systemd/holdfast-{service}.service"] = render_unit(service)
    if "vip" in services:
        files["vip/ca.crt"] = tls["ca.crt"]
    return files | {f"config/{name}": text for name, text in config.items()}


def render_unit(service: str) -> str:
    """Return the systemd unit of one of `SERVICES`, which is the same on every host."""
    return _TEMPLATES.get_template("unit.j2").render(service=service)


def render_client(
    inventory: Inventory, name: str, secrets: Mapping[str, str], tls: Mapping[str, str]
) -> dict[str, str]:
    """Return the directory of `OPERATOR` or `READER`, whose paths are relative so that it can be moved."""
    files = {secret: f"{secrets[secret]}\n" for secret in _CLIENT_SECRETS[name]}
    return {**files, **tls, "holdfast.toml": render_client_settings(inventory, name)}


def render_client_settings(inventory: Inventory, name: str) -> str:
    return _render("holdfast.toml", inventory, None, is_reader=name == READER)


def render_etcd_environment(inventory: Inventory, host: Host) -> dict[str, str]:
    """Return the variables in a host's ``etcd.env``."""
    lines = _render("etcd.env", inventory, host).splitlines()
    return dict(line.split("=", 1) for line in lines if line.startswith("ETCD_"))


def render_tls(ca_pem: str, issued: IssuedCertificate, stem: str = "tls") -> dict[str, str]:
    return {"ca.crt": ca_pem, f"{stem}.crt": issued.certificate_pem, f"{stem}.key": issued.key_pem}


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
