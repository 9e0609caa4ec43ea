"""One PostgreSQL server as its agent sees it: a value, taken at one moment."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from holdfast.model.cluster_state import Member
from holdfast.model.lsn import Lsn, TimelineHistory, WalPosition


class ServerStatus(StrEnum):
    """What there is of the server."""

    ABSENT = "absent"
    """No data directory that could be started: empty, or half made by a clone or a rewind that did not end."""

    STOPPED = "stopped"
    """A complete data directory without a postmaster."""

    STARTING = "starting"
    """A postmaster that does not accept sessions yet (or a standby whose end of log is not known yet)."""

    STANDBY = "standby"
    PRIMARY = "primary"

    UNRESPONSIVE = "unresponsive"
    """A postmaster that was up and now does not answer the agent in time."""


@dataclass(frozen=True, slots=True)
class Upstream:
    """Whom a standby streams from."""

    node: str
    host: str
    port: int


@dataclass(frozen=True, slots=True)
class Replica:
    """One walsender of a primary (pg_stat_replication), already known to be a member by its application_name."""

    member: Member
    state: str
    flush_lsn: Lsn | None
    is_sync_candidate: bool
    """Whether the walsender itself counts this member for synchronous commit (its sync_priority is not 0)."""


@dataclass(frozen=True, slots=True)
class WalSender:
    """The process that holds a node's slot on the server that the node streams from, or did."""

    pid: int
    reply_time: str | None
    """When the standby spoke last, by its own clock: good for nothing but to see that it has spoken again."""


@dataclass(frozen=True, slots=True)
class ServerView:
    """What one look at the server said. Fields that the status makes meaningless are None or empty.

    ``position`` is the end of the log: of a standby the greater of received and replayed, of a primary what it has
    flushed. ``history`` lists the timelines before the server's own. ``synchronous_names`` is the text in effect.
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
    """Whether a walreceiver *process* exists, streaming or not."""
    streaming: bool = False
    """Whether that walreceiver is in state streaming."""
    synchronous_standby_names: str | None = None
    standby_names_applied: bool = False
    """Whether no commit can end by former names any more. What ``position`` covers was before that."""
    replicas: tuple[Replica, ...] = ()
    restart_reason: str | None = None
    """A fault of the running server that only a restart by the agent corrects."""
    promoted_externally: bool = False
    """True if the standby has left recovery without its agent, until it is rewound or cloned."""


ABSENT_SERVER = ServerView(ServerStatus.ABSENT)
