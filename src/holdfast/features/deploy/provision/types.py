"""The hosts of a cluster, and the rules that they must satisfy."""

import json
import re
from collections import Counter
from collections.abc import Mapping, Sequence
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Annotated, Literal

from pydantic import AfterValidator, Field, ValidationError

from holdfast.core.config.settings import ClusterName, ZoneName
from holdfast.core.config.validation import CERTIFICATE_VALIDITY_DAYS, Section, format_validation_error
from holdfast.core.model.cluster_state import NodeName
from holdfast.core.model.compatibility import AddedIn
from holdfast.core.model.errors import ConfigurationError
from holdfast.features.backup.settings import BackupSettings
from holdfast.features.deploy.apply.types import DeclaredHooks, DeclaredHost, DeclaredSystem, HostKind
from holdfast.ha.dcs_members import count_members

OPERATOR = "operator"
"""Common name of the operator's certificate, and the name of the operator's directory."""
READER = "reader"
"""Likewise for users with the read-only right."""

BACKUP_FILES = {"key_file": "backup-key", "s3_key_file": "backup-s3-key", "s3_ca_file": "backup-s3-ca.crt"}
"""Names of the files that the settings in ``[backup]`` refer to."""

_DNS_NAME = re.compile(r"(?=.{1,253}\Z)(?:[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?\.)*[a-z](?:[a-z0-9-]{0,61}[a-z0-9])?")


def _normalize_address(text: str) -> str:
    if _DNS_NAME.fullmatch(text.lower()):
        return text.lower()
    try:
        address = ip_address(text[1:-1] if text.startswith("[") and text.endswith("]") else text)
    except ValueError:
        raise ValueError("should be an IP address or a DNS name, without a port") from None
    if isinstance(address, IPv6Address) and address.ipv4_mapped is not None:
        address = address.ipv4_mapped
    if (
        address.is_unspecified
        or address.is_multicast
        or str(address) == "255.255.255.255"
        or (address.version == 6 and address.is_link_local)
        or "%" in text
    ):
        raise ValueError("other hosts cannot connect to it")
    return str(address)


class Host(Section):
    """One machine. A node runs an agent, and usually a proxy. A proxy host neither votes nor runs etcd."""

    name: NodeName
    address: Annotated[str, AfterValidator(_normalize_address)]
    zone: ZoneName = ""
    kind: HostKind
    adopted_data_dir: str = ""
    """The data directory of a running server that `holdfast adopt` is to take over."""
    listens_on_all: bool = False
    initdb_options: tuple[str, ...] = ()
    roles: Annotated[tuple[str, ...], AddedIn("0.4.0")] = ()
    """The database roles of a sidecar; empty for any other host."""

    @property
    def listen_addresses(self) -> list[str]:
        """The addresses on which PostgreSQL, the agent and the proxy listen; empty for their defaults."""
        if self.roles:
            return []
        if self.listens_on_all:
            return ["*"]
        if self.is_loopback or self.adopted_data_dir:  # other services may have the same ports on 127.0.0.1
            return []
        return [self.address, "127.0.0.1"]

    @property
    def published_address(self) -> str:
        """The setting ``host``. With the wildcard, each instance of a sidecar publishes its own host name."""
        return "0.0.0.0" if self.roles and (self.address == self.name or self.listens_on_all) else self.address

    @property
    def has_dns_name(self) -> bool:
        return _DNS_NAME.fullmatch(self.address) is not None

    @property
    def is_loopback(self) -> bool:
        """True for a loopback address, and for a name that is reserved for one (RFC 6761, section 6.3)."""
        if self.has_dns_name:
            return self.address == "localhost.localdomain" or self.address.rpartition(".")[2] == "localhost"
        return ip_address(self.address).is_loopback

    @property
    def proxy_name(self) -> str:
        """The common name of the proxy's certificate. No host has it, because of the underscore."""
        return f"{self.name}_proxy"

    def build_address(self, port: int) -> str:
        return f"[{self.address}]:{port}" if ":" in self.address else f"{self.address}:{port}"

    def build_url(self, port: int) -> str:
        return f"https://{self.build_address(port)}"


class Inventory(Section):
    """All hosts for which files have been written. ``dcs_members`` names those that create the etcd cluster."""

    name: ClusterName
    hosts: tuple[Host, ...]
    dcs_members: tuple[NodeName, ...]
    dcs_member_name: str | None = None
    """The DNS name that only the certificates of those hosts have, which etcd requires on its peer port."""
    backup: dict[str, str] = Field({})
    """The section ``[backup]`` of every node; empty without a repository."""
    standby_of: ClusterName | None = None
    """The cluster whose standby region these hosts were to become."""
    nodes_run_proxies: bool = True
    """False if the cluster was created with proxy hosts other than sidecars."""
    vip: str | None = None
    """The virtual address of the proxies."""
    has_vip_hook: bool = False
    creation: Literal["unknown", "pending", "done"] = "unknown"
    """The record of the cluster's creation. A directory that was written from options begins without one."""
    removed_hosts: tuple[Host, ...] = ()
    """Their files are kept, so that a removal which the cluster refuses can be undone."""
    certificate_validity_days: int | float = CERTIFICATE_VALIDITY_DAYS
    hooks: DeclaredHooks = DeclaredHooks()
    system: Annotated[DeclaredSystem, AddedIn("0.4.0")] = DeclaredSystem()

    @property
    def voters(self) -> list[Host]:
        return [host for host in self.hosts if host.kind != "proxy"]

    @property
    def proxy_hosts(self) -> list[Host]:
        """All hosts that run a proxy, except for the sidecars."""
        kinds = ("node", "proxy") if self.nodes_run_proxies else ("proxy",)
        return [host for host in self.hosts if host.kind in kinds and not host.roles]

    @property
    def sidecars(self) -> list[Host]:
        return [host for host in self.hosts if host.roles]

    @property
    def has_sidecar_file(self) -> bool:
        """True even after the last sidecar's removal, so that the running agents revoke its token."""
        return any(host.roles for host in (*self.hosts, *self.removed_hosts))

    @property
    def write_addresses(self) -> list[str]:
        """The ``host:port`` pairs to which applications connect."""
        if self.vip is not None:
            return [f"{self.vip}:6432"]
        return sorted(host.build_address(6432) for host in self.proxy_hosts)

    def list_names(self, kind: HostKind) -> list[str]:
        return [host.name for host in self.hosts if host.kind == kind]

    @property
    def backup_files(self) -> list[str]:
        return [file for name, file in BACKUP_FILES.items() if name in self.backup]

    @property
    def is_adopted(self) -> bool:
        return any(host.adopted_data_dir for host in (*self.hosts, *self.removed_hosts))

    @property
    def bootstrap_node(self) -> str | None:
        return None if self.is_adopted or self.standby_of or self.creation == "done" else self.list_names("node")[0]

    @property
    def dcs_port(self) -> int:
        """The client port of etcd; the peer port follows it. Patroni's etcd may be using the standard ones."""
        return 12379 if self.is_adopted else 2379


def parse_host(text: str, kind: HostKind) -> Host:
    """Parse ``NAME[=ADDRESS][@ZONE]``, where the address defaults to the name. Raises `ConfigurationError`."""
    location, _, zone = text.partition("@")
    name, _, address = location.partition("=")
    hint = f": write NAME[=ADDRESS][@ZONE], for example --{kind} pg1=10.0.1.10@a"
    declared = DeclaredHost.model_construct(address=address or None, zone=zone, kind=kind)
    return build_host(name, declared, f"--{kind} {text}", hint)


def build_host(name: str, declared: DeclaredHost, origin: str, hint: str = "") -> Host:
    """Check a host. Raises `ConfigurationError`, which begins with ``origin``."""
    if name in (OPERATOR, READER, "ca"):
        raise ConfigurationError(f"{origin}: the name is reserved for a certificate: choose another")
    if declared.roles and declared.kind != "proxy":
        raise ConfigurationError(f"{origin}.roles: applies only to a sidecar: add `kind: proxy`, or omit the key")
    address = name if declared.address is None else declared.address
    try:
        return Host(name=name, address=address, zone=declared.zone, kind=declared.kind, roles=declared.roles or ())
    except ValidationError as error:
        raise ConfigurationError(f"{origin}: {_describe(error)}{hint}") from error


def plan_cluster(name: str, hosts: Sequence[Host], vip: str | None = None) -> Inventory:
    """Return the inventory of a new cluster, with one, three or five etcd members. Raises `ConfigurationError`."""
    voters = [host for host in hosts if host.kind != "proxy"]
    # Take one host from each zone in turn, so that the loss of a zone costs as few members as possible.
    ranks = {host.name: sum(other.zone == host.zone for other in voters[:i]) for i, host in enumerate(voters)}
    members = sorted(ranks, key=ranks.__getitem__)[: count_members(len(voters))]
    try:
        inventory = Inventory(
            name=name,
            hosts=tuple(hosts),
            dcs_members=tuple(members),
            nodes_run_proxies=all(host.kind != "proxy" or host.roles for host in hosts),
            vip=vip,
        )
    except ValidationError as error:
        raise ConfigurationError(f"--name {name}: {_describe(error)}") from error
    validate_inventory(inventory)
    return inventory


def plan_standby_region(inventory: Inventory, home: Inventory) -> Inventory:
    """Return ``inventory`` as that of the standby region of ``home``. Raises `ConfigurationError`."""
    if inventory.name == home.name:
        raise ConfigurationError(f"both regions would be named {home.name}: choose another --name")
    # Only the addresses must differ between the regions.
    validate_hosts([h.model_copy(update={"name": h.address, "zone": ""}) for h in (*home.hosts, *inventory.hosts)])
    for one, other in ((inventory, home), (home, inventory)):
        if one.vip is not None and one.vip in (other.vip, *(host.address for host in other.hosts)):
            raise ConfigurationError(f"both regions use {one.vip}: give each region its own virtual address")
    return inventory.model_copy(update={"standby_of": home.name})


def plan_backup(options: Mapping[str, str]) -> dict[str, str]:
    """Return the section ``[backup]`` for the settings given as ``options``. Raises `ConfigurationError`.

    It names the installed copies of the key, and of the files in ``options``.
    """
    if not options:
        return {}
    if "repository" not in options or (len(options) > 1 and not options["repository"].startswith("s3://")):
        raise ConfigurationError("the options for S3 require a backup repository s3://BUCKET/PREFIX")
    section = {**options, "key_file": ""}
    section |= {name: f"/etc/holdfast/{file}" for name, file in BACKUP_FILES.items() if name in section}
    try:
        BackupSettings.model_validate_json(json.dumps(section))
    except ValidationError as error:
        first = error.errors()[0]
        problem = (
            _describe(error) if first["loc"] else format_validation_error(first["type"], first["msg"], first.get("ctx"))
        )
        raise ConfigurationError(f"backup repository: {problem}. See `holdfast init --help`") from error
    return section


def validate_inventory(inventory: Inventory) -> None:
    """Raise `ConfigurationError` unless the hosts can form a cluster."""
    validate_hosts(inventory.hosts)
    nodes = len(inventory.list_names("node"))
    if (nodes, len(inventory.voters)) != (1, 1) and (nodes < 2 or len(inventory.voters) < 3):
        raise ConfigurationError(
            "a cluster needs a single node, or at least three hosts of which two are nodes: add a node or a witness"
        )
    if not inventory.proxy_hosts:
        raise ConfigurationError("the nodes of this cluster run no proxy: keep a proxy host that has no roles")
    _validate_vip(inventory)


def _validate_vip(inventory: Inventory) -> None:
    """Check what is known without the hosts' netmasks; ``install.sh`` checks the subnet."""
    if inventory.vip is None:
        return
    hint = "give an unused IPv4 address in the proxies' subnet, without a prefix length"
    try:
        vip = IPv4Address(inventory.vip)
    except ValueError:
        raise ConfigurationError(f"--vip {inventory.vip}: not an IPv4 address: {hint}") from None
    if vip.is_loopback or vip.is_multicast or vip.is_unspecified or vip.is_reserved:
        raise ConfigurationError(f"--vip {vip}: other hosts cannot connect to it: {hint}")
    for host in inventory.hosts:
        if host.address == inventory.vip:
            raise ConfigurationError(f"{vip} is both the virtual address and that of {host.name}: change one of them")
    if len(inventory.proxy_hosts) < 2:
        raise ConfigurationError("a virtual address needs at least two proxies: add another --proxy")


def validate_hosts(hosts: Sequence[Host]) -> None:
    for value, count in Counter(value for host in hosts for value in dict.fromkeys((host.name, host.address))).items():
        if count > 1:
            raise ConfigurationError(f"two hosts use {value}: give each host its own name and address")
    loopback = [f"{host.name}={host.address}" for host in hosts if host.is_loopback]
    if 0 < len(loopback) < len(hosts):
        raise ConfigurationError(
            f"the other hosts cannot connect to a loopback address ({', '.join(loopback)}): give each host's network "
            "address, also for the host on which you run this command"
        )
    if len({":" in host.address for host in hosts if not host.has_dns_name}) > 1:
        # A host would connect from an address that is neither in its certificate nor in pg_hba.conf.
        raise ConfigurationError("the hosts have both IPv4 and IPv6 addresses: use one family for all of them")
    voters = [host for host in hosts if host.kind != "proxy"]
    without_zone = [host.name for host in voters if not host.zone]
    if 0 < len(without_zone) < len(voters):
        raise ConfigurationError(f"no zone is given for {', '.join(without_zone)}: give one for all hosts, or for none")


def _describe(error: ValidationError) -> str:
    first = error.errors()[0]
    return f"invalid {first['loc'][0]} ({format_validation_error(first['type'], first['msg'], first.get('ctx'))})"
