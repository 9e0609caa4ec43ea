"""Snapshot of a PostgreSQL server as observed by its agent."""

from dataclasses import dataclass, field
from enum import StrEnum

from holdfast.core.model.cluster_state import Member, NodeRecord
from holdfast.core.model.lsn import Lsn, TimelineHistory, WalPosition

RESTART_REQUESTED = "the operator has requested a restart"
"""The only `ServerView.restart_reason` that is not a fault."""


class ServerStatus(StrEnum):
    """Process state of the server."""

    ABSENT = "absent"
    """The data directory is empty, or left incomplete by an interrupted clone or rewind."""

    STOPPED = "stopped"

    STARTING = "starting"
    """Not accepting connections yet, or a standby whose end of WAL is not known yet."""

    STANDBY = "standby"
    PRIMARY = "primary"

    UNRESPONSIVE = "unresponsive"
    """The postmaster was ready but no longer responds in time."""


@dataclass(frozen=True, slots=True)
class Upstream:
    """Server from which a standby streams."""

    node: str
    host: str
    port: int
    is_remote: bool = False
    """True if it is in the other region."""
    ip_address: str | None = None
    """The address to use instead of resolving ``host``."""
    known_addresses: tuple[str, ...] = ()
    """The addresses that DNS last gave for ``host``. Unlike ``ip_address``, they do not identify the server."""

    @classmethod
    def from_record(cls, record: NodeRecord) -> Upstream:
        """Describe a node of this region."""
        return cls(record.member.node, record.postgres_host, record.postgres_port, ip_address=record.ip_address)

    @property
    def address(self) -> str:
        return f"{self.ip_address or self.host}:{self.port}"


@dataclass(frozen=True, slots=True)
class Replica:
    """A member's row in pg_stat_replication."""

    member: Member
    state: str
    flush_lsn: Lsn | None
    is_sync_candidate: bool
    """True if its sync_priority is not 0."""


@dataclass(frozen=True, slots=True)
class WalSender:
    """The walsender that holds a node's replication slot on its upstream server."""

    pid: int
    reply_time: str | None
    """Time of the last reply on the standby's clock; only used to detect changes."""


@dataclass(frozen=True, slots=True)
class ActivityMarker:
    """Values whose change between two polls shows what has happened on a server with little to do."""

    configuration: object = None
    """Changes with each restart and reload."""
    clients: object = None
    """Changes with the clients' sessions and statements."""
    writes: int = 0
    """On a primary, a counter of the writing transactions other than heartbeats."""


@dataclass(frozen=True, slots=True)
class ServerView:
    """Result of one poll of the server. Fields that do not apply to ``status`` are None or empty.

    ``position`` is the flush LSN on a primary, and the greater of the receive and replay LSNs on a standby. ``history``
    lists the earlier timelines.
    """

    status: ServerStatus
    position: WalPosition | None = None
    replay_lsn: Lsn | None = None
    history: TimelineHistory = ()
    upstream_host: str | None = None
    """``host:port`` of the primary_conninfo in effect; None if it is empty."""
    uses_own_slot: bool = True
    """False unless the standby uses its own replication slot and the connection settings that the agent wrote."""
    has_walreceiver: bool = False
    """True if the process exists, even if it is not streaming."""
    streaming: bool = False
    synchronous_standby_names: str | None = None
    standby_names_applied: bool = False
    """True if no commit can complete under earlier standby names; ``position`` covers all that did."""
    replicas: tuple[Replica, ...] = ()
    restart_reason: str | None = None
    """The reason why the agent must restart the running server: a fault, or `RESTART_REQUESTED`."""
    promoted_externally: bool = False
    """True if the standby has left recovery without its agent, until it is rewound or cloned."""
    is_rewound: bool = False
    """True from a rewind until the server streams or is promoted, even across restarts of the agent."""
    is_exiting: bool = False
    """True if a stopped primary has written its shutdown checkpoint, but its walsenders may still be sending it."""
    relay_flush_lsn: Lsn | None = None
    """The position that the other region's relay has confirmed to this server."""
    last_receive_age_ms: int | None = field(default=None, compare=False)
    """Time since the walreceiver's last message."""
    activity_marker: ActivityMarker | None = field(default=None, compare=False)
    """None if the server has many or long transactions, or may be blocked."""
    is_replay_blocked: bool = False
    """True if WAL replay waits for a query."""
    is_promoting: bool = False
    """True if a standby has been asked to promote. Its ``position`` can have the new timeline already."""


ABSENT_SERVER = ServerView(ServerStatus.ABSENT)
