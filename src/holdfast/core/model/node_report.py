"""An agent's report of its node (``GET /node``), including its assessment of the primary."""

from dataclasses import dataclass, field
from enum import StrEnum

from holdfast.core.model.archive import ArchiveFallbackReport, ArchiveState, DelayedStandbyReport
from holdfast.core.model.cluster_state import Member, Membership
from holdfast.core.model.findings import Finding
from holdfast.core.model.json_record import JsonRecord
from holdfast.core.model.lsn import Lsn, TimelineHistory, WalPosition
from holdfast.core.model.node_health import NodeHealth
from holdfast.core.model.region_health import RegionHealth
from holdfast.core.model.rehearsal import RehearsalReport
from holdfast.core.model.repair import RepairReport
from holdfast.core.model.server_view import ServerStatus

REPORT_STREAM_PATH = "/node-stream"
DEFAULT_DISK_LOW_BYTES = 1024**3


class HealthState(StrEnum):
    """One observer's assessment of the primary."""

    HEALTHY = "healthy"
    UNKNOWN = "unknown"
    DEAD = "dead"
    """The host responds, but PostgreSQL is not running."""
    UNREACHABLE = "unreachable"
    """No response on any path."""
    HUNG = "hung"
    """The host responds, but PostgreSQL accepts no connections or commits nothing."""
    STORAGE_STALLED = "storage stalled"
    DISK_FULL = "disk full"
    OVERLOADED = "overloaded"
    """Slow but making progress; no reason for a failover."""
    REPLICATION_STALLED = "replication stalled"
    """The primary can write, but no standby confirms commits; a failover would make this worse."""


_FAILED_STATES = (HealthState.DEAD, HealthState.UNREACHABLE, HealthState.HUNG, HealthState.STORAGE_STALLED)


class EvidenceSource(StrEnum):
    """Origin of an item of evidence."""

    AGENT = "agent"
    NEW_CONNECTION = "new connection"
    PERSISTENT_CONNECTION = "persistent connection"
    LOCAL_COMMIT = "local commit"
    QUORUM_COMMIT = "quorum commit"
    REPLICATION = "replication"
    """WAL received by the observer's own standby."""
    DISK = "disk"
    LOAD = "load"
    PROXY = "proxy"


@dataclass(frozen=True, slots=True)
class EvidenceItem:
    """One observation, with its age at the time of the assessment (None if it was never obtained)."""

    source: EvidenceSource
    age_ms: int | None
    message: str
    measurements: dict[str, float] = field(default_factory=dict)
    """Numeric values such as ``cpu_waits_percent`` and ``data_free_bytes``."""


@dataclass(frozen=True, slots=True)
class HealthStatus:
    """An assessment of the primary, with the deciding rule and all evidence.

    ``standby_has_free_space`` is true if the disk is full and a candidate has free space on another one.
    """

    member: Member
    epoch: int
    state: HealthState
    reason: str
    rule: str = ""
    evidence_items: tuple[EvidenceItem, ...] = ()
    standby_has_free_space: bool = False
    symptom_ms: int | None = None
    """The time for which the symptom in ``reason`` has lasted, if the rule measures that."""

    @property
    def is_unhealthy(self) -> bool:
        return self.state not in (HealthState.HEALTHY, HealthState.UNKNOWN)

    @property
    def requires_failover(self) -> bool:
        """True if this assessment counts as a vote for a failover."""
        return self.state in _FAILED_STATES or (self.state is HealthState.DISK_FULL and self.standby_has_free_space)


class ProxyContactResult(StrEnum):
    """Result of a proxy's last contact with the primary."""

    RESPONSIVE = "responsive"
    REFUSED = "refused a connection"
    RESET = "ended sessions"
    UNRESPONSIVE = "does not answer"


@dataclass(frozen=True, slots=True)
class ProxyHealthReport(JsonRecord):
    """A proxy's view of the primary; evidence but not a vote. ``received_ms`` is the observer's monotonic time."""

    proxy: str
    node: str
    epoch: int
    outcome: ProxyContactResult
    clients_waiting: int
    received_ms: int = 0


@dataclass(frozen=True, slots=True)
class ReplicaReport:
    """A standby as shown in the primary's pg_stat_replication."""

    member: Member
    state: str
    flush_lsn: Lsn | None


@dataclass(frozen=True, slots=True)
class NodeReport(JsonRecord):
    """State of a node as observed by its agent."""

    node: str
    member: Member | None
    cluster_id: str | None
    promised_epoch: int
    status: ServerStatus
    observed_state: str
    """With ``goal_state`` and ``rule``, the agent's last decision (`holdfast.ha.state_table`)."""
    goal_state: str
    rule: str
    position: WalPosition | None
    """The end of the node's WAL. The fields from here to ``replicas`` describe the server, like `ServerView`."""
    replay_lsn: Lsn | None
    history: TimelineHistory
    upstream: str | None
    streaming: bool
    synchronous_standby_names: str | None
    replicas: tuple[ReplicaReport, ...]
    cluster_epoch: int
    """The epoch in the agent's copy of the cluster state; 0 if it has none."""
    dcs_connected: bool
    health_status: HealthStatus | None
    """This voter's assessment of the primary or candidate, which is its vote on a failover."""
    alarm: str | None
    version: str
    progress: str | None = None
    """Progress of a running clone or rewind."""
    health: NodeHealth | None = None
    system_identifier: str | None = None
    wait_reason: str | None = None
    """Reason why a failover is blocked."""
    waiting_ms: int | None = None
    isolation_reason: str | None = None
    """Restrictions that apply while the node is isolated, and their cause."""
    findings: tuple[Finding, ...] = ()
    pending_restart: tuple[str, ...] = ()
    """Parameters and binaries that take effect at the next start of the server."""
    disk_low_bytes: int = DEFAULT_DISK_LOW_BYTES
    """The node's ``thresholds.disk_low_bytes``, for commands that do not read its settings."""
    membership: Membership | None = None
    """The voters in the newest valid cluster state that the agent has seen, even before a restart."""
    archive: ArchiveState | None = None
    """The newest known progress of archiving to the backup repository; None before the first backup."""
    second_archive: ArchiveState | None = None
    """The same for the second repository."""
    archive_fallback: ArchiveFallbackReport | None = None
    """None unless the node is the relay of a standby region and has a repository."""
    delayed_standby: DelayedStandbyReport | None = None
    archive_command_position: WalPosition | None = None
    """With ``archive_mode = on``, the newest known position up to which ``archive_command`` has succeeded."""
    region: RegionHealth | None = None
    """None on a witness, and in a cluster without another region."""
    is_wal_verified: bool = True
    """False from a restart until a comparison with other nodes shows that the disk has not gone back in time."""
    repair: RepairReport | None = None
    """None on a witness, and if the agent's version does not coordinate its repairs."""
    is_idle: bool = False
    """True while the cluster is healthy and its traffic light, so that the agent runs most checks less often."""
    has_clients: bool = False
    """True if a client has recently run a statement. Only meaningful with ``is_idle``."""
    rehearsals: RehearsalReport | None = None
    """None if the agent's version does not rehearse."""
    is_replay_blocked: bool = False
    """True if WAL replay waits for a query."""
    has_virtual_address: bool = False
