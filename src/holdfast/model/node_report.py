"""What an agent tells its peers and people about its node (``GET /node``)."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum

from holdfast.model.cluster_state import Member
from holdfast.model.findings import HealthFinding
from holdfast.model.json_record import JsonRecord
from holdfast.model.lsn import Lsn, TimelineHistory, WalPosition
from holdfast.model.node_health import NodeHealth
from holdfast.model.server_view import ServerStatus


class HealthState(StrEnum):
    """What an observer holds of the primary."""

    HEALTHY = "healthy"
    UNKNOWN = "unknown"
    """Not observed for long enough to say."""
    DEAD = "dead"
    """Its process is gone and its host is there to say so."""
    UNREACHABLE = "unreachable"
    """Silence on every path."""
    HUNG = "hung"
    """Its host answers, but it accepts no session or commits nothing."""
    STORAGE_STALLED = "storage stalled"
    """It commits nothing, and its disk is why."""
    DISK_FULL = "disk full"
    """It has no room left for its data or its log."""
    OVERLOADED = "overloaded"
    """Slow, but it makes progress: a failover would help nobody."""
    REPLICATION_STALLED = "replication stalled"
    """It commits by itself, but its standbys confirm nothing: a failover would make it worse."""


_FAILED_STATES = (HealthState.DEAD, HealthState.UNREACHABLE, HealthState.HUNG, HealthState.STORAGE_STALLED)


class EvidenceSource(StrEnum):
    """Where a piece of evidence comes from."""

    AGENT = "agent"
    """The agent beside the primary, over HTTP."""
    NEW_CONNECTION = "new connection"
    """A session opened just now, over TCP."""
    PERSISTENT_CONNECTION = "persistent connection"
    """A session opened earlier."""
    LOCAL_COMMIT = "local commit"
    """A heartbeat row that needs the primary alone."""
    QUORUM_COMMIT = "quorum commit"
    """A heartbeat row that needs the standbys too."""
    REPLICATION = "replication"
    """What the observer's own standby receives."""
    DISK = "disk"
    LOAD = "load"
    PROXY = "proxy"


@dataclass(frozen=True, slots=True)
class EvidenceItem:
    """One piece of evidence: how old it was when the verdict was formed (None: never obtained), and what it said."""

    source: EvidenceSource
    age_ms: int | None
    message: str
    measurements: dict[str, float] = field(default_factory=dict)
    """The same for programs, where there are figures: ``cpu_waits_percent``, ``free_bytes``, ``sessions``..."""


@dataclass(frozen=True, slots=True)
class HealthStatus:
    """A verdict, the evidence that decided it, the rule that turned the one into the other, and all other evidence.

    ``room_elsewhere``: of a full disk, whether a standby that could take over is known to have another disk with room.
    """

    member: Member
    epoch: int
    state: HealthState
    reason: str
    rule: str = ""
    evidence_items: tuple[EvidenceItem, ...] = ()
    standby_has_free_space: bool = False

    @property
    def is_unhealthy(self) -> bool:
        """Whether something is wrong, be it a reason for a failover or not."""
        return self.state not in (HealthState.HEALTHY, HealthState.UNKNOWN)

    @property
    def requires_failover(self) -> bool:
        """Whether a majority that holds this verdict opens an epoch."""
        return self.state in _FAILED_STATES or (self.state is HealthState.DISK_FULL and self.standby_has_free_space)


class ProxyContactResult(StrEnum):
    """What a proxy met when it last used the primary."""

    RESPONSIVE = "responsive"
    REFUSED = "refused a connection"
    RESET = "ended sessions"
    UNRESPONSIVE = "does not answer"


@dataclass(frozen=True, slots=True)
class ProxyHealthReport(JsonRecord):
    """What a proxy says of the primary: evidence, never a vote. ``heard_ms`` is the observer's, monotonic."""

    proxy: str
    node: str
    epoch: int
    outcome: ProxyContactResult
    clients_waiting: int
    received_ms: int = 0


@dataclass(frozen=True, slots=True)
class ReplicaReport:
    """A member as the primary sees it."""

    member: Member
    state: str
    flush_lsn: Lsn | None


@dataclass(frozen=True, slots=True)
class CacheReport:
    """How near a cache is to that of the primary, as of the last look; of a primary, to that of the former one.

    Both figures are 0 while there is nothing to compare with.
    """

    hot_blocks: int = 0
    """What is hot there, as far as there is room for it here."""
    missing_blocks: int = 0
    missing_extensions: tuple[str, ...] = ()
    """Extensions that would be needed, each with the fix."""


@dataclass(frozen=True, slots=True)
class NodeReport(JsonRecord):
    """A node, as its agent sees it at one moment."""

    node: str
    member: Member | None
    cluster_id: str | None
    promised_epoch: int
    status: ServerStatus
    observed_state: str
    goal_state: str
    rule: str
    position: WalPosition | None
    replay_lsn: Lsn | None
    history: TimelineHistory
    upstream: str | None
    streaming: bool
    synchronous_standby_names: str | None
    replicas: tuple[ReplicaReport, ...]
    cluster_epoch: int
    dcs_connected: bool
    health_status: HealthStatus | None
    alarm: str | None
    version: str
    progress: str | None = None
    """What a clone or a rewind under way is doing, and how far it is."""
    health: NodeHealth | None = None
    system_identifier: str | None = None
    """Of the data directory, as PostgreSQL prints it."""
    wait_reason: str | None = None
    """What a failover waits for: a person's word, or nodes that do not answer."""
    waiting_ms: int | None = None
    """For how long it has waited."""
    isolation_reason: str | None = None
    """Who is kept out of its PostgreSQL, and why, while it is cut off."""
    cache: CacheReport | None = None
    """None: the policy does not have caches kept warm."""
    findings: tuple[HealthFinding, ...] = ()
