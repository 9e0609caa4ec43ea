"""The hosts of a cluster, and the rules that they must satisfy."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from ipaddress import IPv4Address
from typing import Literal

from pydantic import ValidationError

from holdfast.config.settings import ClusterName, ZoneName
from holdfast.config.validation import Section, format_validation_error
from holdfast.model.cluster_state import NodeName
from holdfast.model.errors import ConfigurationError

OPERATOR = "operator"
"""Common name of the operator's certificate, and the name of the operator's directory."""

HostKind = Literal["node", "witness"]


class Host(Section):
    """One machine. A node runs an agent and a proxy; a witness runs neither."""

    name: NodeName
    address: IPv4Address
    zone: ZoneName = ""
    kind: HostKind
    adopted_data_dir: str = ""
    """The data directory of a running server that `holdfast adopt` is to take over."""


class Inventory(Section):
    """All hosts for which files have been written. ``dcs_members`` names those that run etcd."""

    name: ClusterName
    hosts: tuple[Host, ...]
    dcs_members: tuple[NodeName, ...]

    def list_names(self, kind: HostKind) -> list[str]:
        return [host.name for host in self.hosts if host.kind == kind]

    @property
    def is_adopted(self) -> bool:
        return any(host.adopted_data_dir for host in self.hosts)

    @property
    def bootstrap_node(self) -> str | None:
        return None if self.is_adopted else self.list_names("node")[0]

    @property
    def dcs_port(self) -> int:
        """The client port of etcd; the peer port follows it. Patroni's etcd may be using the standard ones."""
        return 12379 if self.is_adopted else 2379


def parse_host(text: str, kind: HostKind) -> Host:
    """Parse ``NAME=ADDRESS[@ZONE]``. Raises `ConfigurationError`."""
    name, _, location = text.partition("=")
    address, _, zone = location.partition("@")
    hint = f"write NAME=IPV4_ADDRESS[@ZONE], for example --{kind} pg1=10.0.1.10@a"
    try:
        host = Host.model_validate({"name": name, "address": address, "zone": zone, "kind": kind})
    except ValidationError as error:
        raise ConfigurationError(f"--{kind} {text}: {_describe(error)}: {hint}") from error
    if host.address.is_unspecified or host.address.is_multicast:
        raise ConfigurationError(f"--{kind} {text}: other hosts cannot connect to {address}: {hint}")
    if name in (OPERATOR, "ca"):
        raise ConfigurationError(f"--{kind} {text}: the name is reserved for a certificate: choose another")
    return host


def plan_cluster(name: str, hosts: Sequence[Host]) -> Inventory:
    """Return the inventory of a new cluster, with three or five etcd members. Raises `ConfigurationError`."""
    _validate_hosts(hosts)
    if len(hosts) < 3 or sum(host.kind == "node" for host in hosts) < 2:
        raise ConfigurationError(
            "a cluster needs at least three hosts, of which two are nodes: add hosts with --node or --witness"
        )
    # Take one host from each zone in turn, so that the loss of a zone costs as few members as possible.
    ranks = {host.name: sum(other.zone == host.zone for other in hosts[:i]) for i, host in enumerate(hosts)}
    members = sorted(ranks, key=ranks.__getitem__)[: 5 if len(hosts) >= 5 else 3]
    try:
        return Inventory(name=name, hosts=tuple(hosts), dcs_members=tuple(members))
    except ValidationError as error:
        raise ConfigurationError(f"--name {name}: {_describe(error)}") from error


def add_hosts(inventory: Inventory, hosts: Sequence[Host]) -> Inventory:
    """Return the inventory with more hosts, which run no etcd member. Raises `ConfigurationError`."""
    _validate_hosts((*inventory.hosts, *hosts))
    return inventory.model_copy(update={"hosts": (*inventory.hosts, *hosts)})


def _validate_hosts(hosts: Sequence[Host]) -> None:
    for value, count in Counter(str(value) for host in hosts for value in (host.name, host.address)).items():
        if count > 1:
            raise ConfigurationError(f"two hosts use {value}: give each host its own name and address")
    without_zone = [host.name for host in hosts if not host.zone]
    if 0 < len(without_zone) < len(hosts):
        raise ConfigurationError(f"no zone is given for {', '.join(without_zone)}: give one for all hosts, or for none")


def _describe(error: ValidationError) -> str:
    first = error.errors()[0]
    return f"invalid {first['loc'][0]} ({format_validation_error(first['type'], first['msg'], first.get('ctx'))})"
