"""The names and addresses of a cluster's processes, as commands discover them."""

import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace
from ipaddress import ip_address
from typing import Final, Self

from holdfast.core.model.cluster_state import ClusterState, NodeRecord
from holdfast.core.model.dcs_keys import split_scope
from holdfast.core.model.errors import StoredStateError
from holdfast.core.model.json_record import JsonRecord
from holdfast.core.model.rehearsal import RehearsalFailure

CONSOLE_PATH: Final = "/console"
"""Path of the web console on the API port of every agent and witness."""
DNS_NAME: Final = re.compile(r"([A-Za-z0-9-]+\.)*[A-Za-z][A-Za-z0-9-]*")
_TCP_ADDRESS: Final = re.compile(r"([\w.-]+|\[[\w:.%-]+\]):([0-9]{1,5})")


def format_process_name(proxy: str, worker: int) -> str:
    return f"{proxy}#{worker}" if worker else proxy


@dataclass(frozen=True, slots=True)
class AgentAddress:
    """The HTTP API of an agent or witness, and the port of its PostgreSQL server (0 for a witness)."""

    api_url: str
    postgres_port: int = 0


@dataclass(frozen=True, slots=True)
class ProxyRecord(JsonRecord):
    """The addresses of a proxy, which it publishes under a DCS lease. The ports are given as ``host:port``."""

    name: str
    write_address: str
    read_address: str
    api_url: str | None
    loopback_host: str | None = None
    """The name of the proxy's host, if the proxy listens on a loopback address and so is reachable only from there."""
    home_cluster: str | None = None
    """The cluster in the proxy's configuration file, if it is another one: the source of a major upgrade."""
    virtual_write_address: str | None = None
    """The read-write port on the virtual address, whichever host holds it."""
    process_id: str = field(default="", compare=False)
    """The name under which the process holds its read lease."""
    clients: int = field(default=0, compare=False)
    """The approximate number of its sessions, on both ports."""
    worker: int = field(default=0, compare=False)
    """The number of the worker, each of which publishes a record; 0 if the proxy is a single process."""
    version: str = field(default="", compare=False)
    """The version of Holdfast; empty if it is not known."""
    failures: tuple[RehearsalFailure, ...] = field(default=(), compare=False)
    """Its failed rehearsals of servers and agents, which the primary's agent considers before a switchover."""

    @property
    def is_sidecar(self) -> bool:
        return bool(split_scope(self.name)[0])

    @property
    def process_name(self) -> str:
        """The name in the process's DCS keys and events."""
        return format_process_name(self.name, self.worker)

    @property
    def load_balancer(self) -> str | None:
        """The DNS name through which clients connect, if any. The certificate then lacks the proxy's own address."""
        host = (self.virtual_write_address or "").rpartition(":")[0]
        return host if DNS_NAME.fullmatch(host) else None

    @property
    def stable_write_address(self) -> str:
        """The read-write port at an address that outlasts the process, and for which its certificate is valid."""
        return (self.load_balancer and self.virtual_write_address) or self.write_address

    @classmethod
    def from_json(cls, raw: bytes) -> Self:
        """Parse a record, which any proxy may have forged. Raises `StoredStateError`.

        libpq would also accept a list of hosts, or a Unix socket, on which it verifies no certificate.
        """
        record = super(ProxyRecord, cls).from_json(raw)
        for address in (record.write_address, record.read_address, record.virtual_write_address):
            if address is None:
                continue
            match = _TCP_ADDRESS.fullmatch(address)
            if match is None or int(match[2]) > 65535:
                raise StoredStateError(f"the proxy record cannot be read: {address!r} is not a host and a port")
        return record

    @classmethod
    def from_sidecar(cls, name: str, raw: bytes) -> Self:
        """Parse the record at ``name`` in `DcsKeys.sidecars`. Raises `StoredStateError` if it names another proxy."""
        record = cls.from_json(raw)
        if record.process_name != name or not record.is_sidecar:
            raise StoredStateError("the proxy record cannot be read: its name differs from its key")
        return record

    @classmethod
    def build(
        cls, hostname: str, host: str, write_port: int, read_port: int, api_port: int | None, *, uses_tls: bool = False
    ) -> ProxyRecord:
        """Describe a proxy that listens on ``host``. ``hostname`` replaces an address that every machine has."""
        try:
            is_wildcard = ip_address(host).is_unspecified
            is_loopback = ip_address(host).is_loopback
        except ValueError:
            is_wildcard = not host
            is_loopback = host == "localhost"
        host = hostname if is_wildcard else f"[{host}]" if ":" in host else host
        return cls(
            f"{hostname if is_loopback else host}:{write_port}",
            f"{host}:{write_port}",
            f"{host}:{read_port}",
            None if api_port is None else f"{'https' if uses_tls else 'http'}://{host}:{api_port}",
            hostname if is_loopback else None,
        )


@dataclass(frozen=True, slots=True)
class ClusterTopology(JsonRecord):
    """The known processes of a cluster. A node or witness whose agent has never published an address has none."""

    cluster: str
    nodes: tuple[str, ...] = ()
    witnesses: tuple[str, ...] = ()
    addresses: Mapping[str, AgentAddress] = field(default_factory=dict)
    proxies: tuple[ProxyRecord, ...] = ()
    is_complete: bool = False
    """True if the names include a full list of members: that of the cluster state, or of ``cluster.nodes``."""
    sidecars: tuple[ProxyRecord, ...] = ()
    """The running sidecars, which are not among the ``proxies``."""

    @classmethod
    def from_records(
        cls, cluster: str, state: ClusterState | None, agents: Iterable[NodeRecord], proxies: Collection[ProxyRecord]
    ) -> ClusterTopology:
        """Combine the contents of the DCS."""
        addresses = {record.member.node: AgentAddress(record.api_url, record.postgres_port) for record in agents}
        published = cls(
            cluster,
            tuple(sorted(name for name, address in addresses.items() if address.postgres_port)),
            tuple(sorted(name for name, address in addresses.items() if not address.postgres_port)),
            addresses,
            tuple(proxy for proxy in proxies if not proxy.is_sidecar),
            sidecars=tuple({proxy.name: proxy for proxy in proxies if proxy.is_sidecar}.values()),
        )
        if state is None:
            return cls(cluster).merge(published)
        # An agent that has published an address is not necessarily a member.
        return replace(
            cls(cluster).merge(published), nodes=state.data_nodes, witnesses=state.witnesses, is_complete=True
        )

    def list_console_urls(self) -> tuple[str, ...]:
        members = (*self.nodes, *self.witnesses)
        return tuple(self.addresses[name].api_url + CONSOLE_PATH for name in members if name in self.addresses)

    def merge(self, newer: ClusterTopology) -> ClusterTopology:
        """Return the processes of both, with the addresses of ``newer`` where they differ."""
        proxies = {proxy.name: proxy for proxy in (*self.proxies, *newer.proxies)}
        return ClusterTopology(
            self.cluster,
            tuple(dict.fromkeys((*self.nodes, *newer.nodes))),
            tuple(dict.fromkeys((*self.witnesses, *newer.witnesses))),
            {**self.addresses, **newer.addresses},
            tuple(sorted(proxies.values(), key=lambda proxy: (proxy.home_cluster is not None, proxy.name))),
            self.is_complete or newer.is_complete,
            newer.sidecars or self.sidecars,
        )
