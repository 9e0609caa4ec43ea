"""The facts that ``holdfast check setup`` collects."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final

from holdfast.core.model.etcd_facts import EtcdFacts
from holdfast.core.model.findings import Finding
from holdfast.core.model.json_record import JsonRecord
from holdfast.core.model.region_health import RegionHealth

HOST_FACTS_PATH: Final = "/host"


@dataclass(frozen=True, slots=True)
class DiskFacts:
    """The file system of a directory. The numbers are None if it cannot be read."""

    path: str
    free_bytes: int | None = None
    total_bytes: int | None = None
    free_inodes: int | None = None
    total_inodes: int | None = None
    """0 if the file system allocates inodes on demand."""
    is_encrypted: bool | None = None
    """True if it is on dm-crypt; None if it has no visible block device."""


@dataclass(frozen=True, slots=True)
class PostgresFacts:
    """The server of a node: its address, the version of its programs, and that of its data directory."""

    host: str
    port: int
    version: tuple[int, int] | None = None
    problem: str | None = None
    """The reason why there are no usable programs."""
    data_major: int | None = None
    backup_problem: str | None = None
    """The reason why pgBackRest is unusable: empty if it is usable, and None if no backups are scheduled."""
    backup_advice: str | None = None
    """The reason to install a newer release of pgBackRest."""
    has_control_group: bool | None = None
    """True if the server has a CPU weight of its own; None unless it runs in the agent's systemd unit."""


@dataclass(frozen=True, slots=True)
class CertificateFacts:
    """The files in ``[tls]``. Times are Unix seconds."""

    problem: str | None = None
    """The reason why the certificate does not verify for the host's address."""
    expires_at_s: float | None = None
    ca_expires_at_s: float | None = None


@dataclass(frozen=True, slots=True)
class HostFacts(JsonRecord):
    """The host of an agent or a witness, with the wall-clock times (Unix seconds) around the collection."""

    holdfast_version: str
    started_at_s: float
    finished_at_s: float
    open_file_limit: int
    overcommit_mode: int | None = None
    postgres: PostgresFacts | None = None
    """None on a witness."""
    disks: tuple[DiskFacts, ...] = ()
    certificate: CertificateFacts | None = None
    """None without ``[tls]``."""
    backup_repository: str | None = None
    second_repository: str | None = None
    disk_limits_bytes: tuple[int, int] | None = None
    """The configured ``disk_full_bytes`` and ``disk_low_bytes``."""


class TlsState(StrEnum):
    """The result of a TLS handshake with a listener."""

    ABSENT = "absent"
    VERIFIED = "verified"
    FAILED = "failed"
    NO_CA = "no_ca"
    """The listener offers TLS, but the command has no CA with which to verify it."""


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
