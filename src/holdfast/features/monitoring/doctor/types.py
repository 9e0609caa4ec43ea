"""The facts that ``holdfast check setup`` collects."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum

from holdfast.core.model.etcd_facts import EtcdMember
from holdfast.core.model.findings import Finding
from holdfast.core.model.host_facts import CertificateFacts, HostFacts
from holdfast.core.model.region_health import RegionHealth


class TlsState(StrEnum):
    """The result of a TLS handshake with a listener."""

    ABSENT = "absent"
    VERIFIED = "verified"
    FAILED = "failed"
    NO_CA = "no_ca"
    """The listener offers TLS, but the command has no CA with which to verify it."""


@dataclass(frozen=True, slots=True)
class EtcdFacts:
    """The state of one endpoint. A value is None if it could not be read."""

    endpoint: str
    problem: str | None = None
    """The reason why a linearizable read of the cluster's keys failed."""
    member_id: str | None = None
    version: str | None = None
    members: tuple[EtcdMember, ...] | None = None
    alarms: tuple[str, ...] | None = None
    size_bytes: int | None = None
    quota_bytes: int | None = None
    allows_anonymous: bool | None = None
    """True if a client without a password, and with no certificate but that of ``[tls]``, can read the keys."""
    skips_permission_checks: bool = False
    """True if a limited user was seen to exceed its permissions."""


@dataclass(frozen=True, slots=True)
class ListenerFacts:
    """A connection attempt from the command's host. ``tls`` is None if there was no connection."""

    subject: str
    address: str
    tls: TlsState | None = None
    problem: str = ""
    is_loopback: bool = False
    expires_at_s: float | None = None
    was_probed: bool = True
    """False if the address is unknown or cannot be used from the command's host."""


@dataclass(frozen=True, slots=True)
class AgentFacts:
    """The response of an agent or witness, or the ``problem``. ``host`` may also have been collected locally."""

    host: HostFacts | None = None
    problem: str | None = None
    clock_offset_s: tuple[float, float] | None = None
    """Lower and upper bound of the host's clock minus the command's."""
    region: RegionHealth | None = None
    findings: tuple[Finding, ...] = ()
    """Those in the agent's report."""


@dataclass(frozen=True, slots=True)
class ProxyFacts:
    """The status page of a proxy, or the ``problem``."""

    problem: str | None = None
    was_queried: bool = True
    holdfast_version: str | None = None
    open_file_limit: int | None = None
    needed_files: int | None = None


@dataclass(frozen=True, slots=True)
class ClusterFacts:
    """Everything that the checks use. ``etcd`` is empty if only the command's own host was examined."""

    holdfast_version: str
    now_s: float
    agents: Mapping[str, AgentFacts] = field(default_factory=dict)
    proxies: Mapping[str, ProxyFacts] = field(default_factory=dict)
    listeners: tuple[ListenerFacts, ...] = ()
    etcd: tuple[EtcdFacts, ...] = ()
    discovery_problem: str | None = None
    """The reason why the list of the cluster's processes may be incomplete."""
    certificate: CertificateFacts | None = None
    """The command's own ``[tls]`` files, unless they are those of an agent."""
