"""The components that a cluster should have, and the hosts on which they run."""

from dataclasses import dataclass
from enum import StrEnum
from ipaddress import ip_address

from holdfast.core.model.json_record import JsonRecord
from holdfast.core.model.rehearsal import RehearsalFailure, RehearsalKind
from holdfast.core.model.topology import ClusterTopology


class ComponentKind(StrEnum):
    """The kinds of components. An agent's report also covers its server."""

    AGENT = "agent"
    DCS = "etcd member"
    PROXY = "proxy"
    VIP = "virtual address service"


@dataclass(frozen=True, slots=True)
class Component:
    """A declared component, and what has been observed of it."""

    kind: ComponentKind
    name: str
    host: str
    """The result of `identify_host`."""
    problem: str | None = None
    """The reason why it counts as missing."""
    failures: tuple[RehearsalFailure, ...] = ()
    may_be_slow: bool = False
    """True if the ``problem`` is a delay of a process that may be working. It counts as missing even so."""
    shared_by: tuple[str, ...] = ()
    """The hosts or addresses between which the ``problem`` lies. Empty if it is the component's own."""

    @property
    def subject(self) -> str:
        """The subject of the findings about it."""
        return f"proxy {self.name}".strip() if self.kind is ComponentKind.PROXY else self.name

    def fails(self, kind: RehearsalKind, target: str) -> bool:
        return any(failure.kind == kind and failure.target == target for failure in self.failures)


@dataclass(frozen=True, slots=True)
class ProxyHost(JsonRecord):
    """The DCS record of a host that should run a proxy. It has no lease, so it outlasts a clean shutdown."""

    host: str
    is_removed: bool = False
    """The record is kept after ``holdfast node remove``, because the agents' files may still name the host."""
    removed_process_ids: tuple[str, ...] = ()
    """The proxy's processes at the removal. Any other process declares the host again."""


@dataclass(frozen=True, slots=True)
class LossForecast:
    """The effect of losing one host or one zone now. A voter without a zone counts as part of every zone."""

    scope: str
    """``host`` or ``zone``."""
    name: str
    nodes: tuple[str, ...]
    problems: tuple[str, ...]
    """Reasons why the loss is not tolerated; empty if it is."""

    def __str__(self) -> str:
        effect = f"is NOT tolerated: {'; '.join(self.problems)}" if self.problems else "is tolerated"
        subject = f"host {self.name}" if self.scope == "host" else f"{self.name} ({', '.join(self.nodes)})"
        return f"loss of {subject} {effect}"


def parse_hostname(address: str) -> str:
    """Return the host in a URL or in ``host:port``, in lower case and without the brackets of an IPv6 address."""
    authority = address.rpartition("//")[2].partition("/")[0].lower()
    return authority[1:].partition("]")[0] if authority.startswith("[") else authority.partition(":")[0]


def is_loopback_host(hostname: str) -> bool:
    try:
        return ip_address(hostname).is_loopback
    except ValueError:
        return hostname.rpartition(".")[2] == "localhost"


def identify_host(topology: ClusterTopology, hostname: str) -> str:
    """Return the name of the first voter that has this host name or IP address, or else ``hostname``.

    The result is empty for a loopback address: such a component fails together with all that can reach it.
    """
    if is_loopback_host(hostname):
        return ""
    for name in (*topology.nodes, *topology.witnesses):
        address = topology.addresses.get(name)
        if address is not None and parse_hostname(address.api_url) == hostname:
            return name
    return hostname
