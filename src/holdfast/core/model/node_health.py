"""Measurements of a node's server, disks and host.

Times are ages relative to the report, because the monotonic clocks of two hosts cannot be compared.
"""

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True)
class HeartbeatStats:
    """Progress of one kind of heartbeat commit on a primary."""

    age_ms: int | None = None
    """Time since the last success."""
    latency_ms: int | None = None
    pending_ms: int | None = None
    """Running time of the commit in progress, if any."""
    error: str | None = None
    """Last error since the last success."""
    sqlstate: str | None = None
    """The code of that error, if the server has sent one."""


@dataclass(frozen=True, slots=True)
class DiskSpace:
    """Space on a file system. Equal ``file_system`` values mean the same file system on the same host."""

    free_bytes: int
    total_bytes: int
    file_system: str


@dataclass(frozen=True, slots=True)
class ResourcePressure:
    """Percentage of the last ten seconds in which a task waited for each resource (/proc/pressure, "some")."""

    cpu: float
    io: float
    memory: float


@dataclass(frozen=True, slots=True)
class ServerLoad:
    """Load of a primary over the last second or two; None means unknown."""

    sync_wait_ms: float | None = None
    """Commit latency added by synchronous replication."""
    io_wait_percent: float | None = None
    """Percentage of active statements that wait for I/O."""
    cache_miss_percent: float | None = None
    """Percentage of block requests not served from shared buffers."""


UNKNOWN_LOAD: Final = ServerLoad()


@dataclass(frozen=True, slots=True)
class NodeHealth:
    """An agent's measurements; None means not measured or not applicable."""

    local_heartbeat: HeartbeatStats = HeartbeatStats()
    """Commits with ``synchronous_commit = local``, which test the server and its disk."""
    quorum_heartbeat: HeartbeatStats = HeartbeatStats()
    """Commits with ``synchronous_commit = on``, which also test the standbys."""
    wal_advance_age_ms: int | None = None
    wal_waiters: int | None = None
    """Sessions that wait for a WAL write or flush."""
    sessions: int | None = None
    active_sessions: int | None = None
    max_sessions: int | None = None
    """Connection limit without the superuser reserve."""
    data_space: DiskSpace | None = None
    wal_space: DiskSpace | None = None
    storage_probe_ms: int | None = None
    """Duration of the agent's last fsync probe, or of the running one so far."""
    storage_probe_pending_ms: int | None = None
    """Running time of the probe in progress, if any."""
    disk_stalled_ms: int | None = None
    """Observed time in which the data device completed no write."""
    processes_stalled_ms: int | None = None
    """Observed time in which no server process used CPU while a commit was waiting."""
    postmaster_busy_age_ms: int | None = None
    """Time since the postmaster was last busy accepting connections for most of a sampling interval."""
    pressure: ResourcePressure | None = None
    last_receive_age_ms: int | None = None
    """On a standby: time since the last message from the primary."""
    local_heartbeat_age_ms: int | None = None
    """On a standby: time since a new local heartbeat row was replayed."""
    quorum_heartbeat_age_ms: int | None = None
    load: ServerLoad | None = None
    slowdown: int = 1
    """Factor by which waiting for a CPU delays the agent or the server processes that answer it."""
    login_error: str | None = None
    """The message with which the agent's test logins keep failing."""


@dataclass(frozen=True, slots=True)
class ActivityStats:
    """Activity statistics of a server."""

    sessions: int
    active_sessions: int
    max_sessions: int
    wal_waiters: int
    last_receive_age_ms: int | None = None
    io_waiters: int = 0
    blocks_hit_and_read: tuple[int, int] | None = None
    """Cumulative buffer hits and reads; None if querying them is too expensive."""
    heartbeats: tuple[str | None, str | None] = (None, None)
    """Timestamps in the local and quorum heartbeat rows; only used to detect changes."""


@dataclass(frozen=True, slots=True)
class HostResources:
    """Free space and resource pressure of a host."""

    data_space: DiskSpace | None = None
    wal_space: DiskSpace | None = None
    pressure: ResourcePressure | None = None
