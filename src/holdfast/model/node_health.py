"""How a node's server, its disks and its machine do, as its agent measures them; told to peers in its report.

Clocks of two machines share no zero, so everything that has a time carries an age, as of the report.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final


@dataclass(frozen=True, slots=True)
class HeartbeatStats:
    """How one kind of heartbeat commit goes on a primary."""

    age_ms: int | None = None
    """Since one last succeeded."""
    latency_ms: int | None = None
    """What that one took."""
    pending_ms: int | None = None
    """For how long one has been under way; None if none is."""
    error: str | None = None
    """Why the last one failed, if none has succeeded since."""


@dataclass(frozen=True, slots=True)
class DiskSpace:
    """One file system. ``file_system`` is the same text for two nodes only if both see the same one on one machine."""

    free_bytes: int
    total_bytes: int
    file_system: str


@dataclass(frozen=True, slots=True)
class ResourcePressure:
    """Share of the last ten seconds in which something waited for a resource, in percent (/proc/pressure, "some")."""

    cpu: float
    io: float
    memory: float


@dataclass(frozen=True, slots=True)
class ServerLoad:
    """What a primary has to do for its clients, over the last second or two; None: not known."""

    sync_wait_ms: float | None = None
    """How much longer a commit takes that the standbys confirm."""
    io_wait_percent: float | None = None
    """Of the statements under way, those that wait for a read or a write."""
    cache_miss_percent: float | None = None
    """Of the blocks that were asked for, those that were not in PostgreSQL's own cache."""


UNKNOWN_LOAD: Final = ServerLoad()


@dataclass(frozen=True, slots=True)
class NodeHealth:
    """What an agent measures beside its looks at the server; None: not measured (yet), or not on such a server."""

    local_heartbeat: HeartbeatStats = HeartbeatStats()
    """Heartbeat rows committed with ``synchronous_commit = local``: the server and its disk alone."""
    quorum_heartbeat: HeartbeatStats = HeartbeatStats()
    """Heartbeat rows committed with ``synchronous_commit = on``: the standbys too."""
    wal_advance_age_ms: int | None = None
    """Since the end of the log last moved."""
    wal_waiters: int | None = None
    """How many sessions wait for the log to be written or brought to the disk."""
    sessions: int | None = None
    """Client sessions, and how many of them run a statement."""
    active_sessions: int | None = None
    max_sessions: int | None = None
    """So many clients may have; the rest is for superusers."""
    data_space: DiskSpace | None = None
    wal_space: DiskSpace | None = None
    storage_probe_ms: int | None = None
    """What the agent's own small write to the data file system took, or has taken so far."""
    storage_probe_pending_ms: int | None = None
    """For how long that write has been under way; None if none is."""
    disk_stalled_ms: int | None = None
    """For how long the device below the data file system was watched to complete no write; None: it tells nothing."""
    processes_stalled_ms: int | None = None
    """For how long no process of the server was watched to run; None: no commit waits, or the kernel does not tell."""
    postmaster_busy_age_ms: int | None = None
    """Since its postmaster last had work for most of the time between two looks: clients to let in, one by one."""
    pressure: ResourcePressure | None = None
    last_receive_age_ms: int | None = None
    """On a standby: since its walreceiver last heard of the primary."""
    local_heartbeat_age_ms: int | None = None
    """On a standby: since it saw a new heartbeat row of the first kind in its own copy."""
    quorum_heartbeat_age_ms: int | None = None
    """The same of the second kind."""
    load: ServerLoad | None = None
    """On a primary."""


@dataclass(frozen=True, slots=True)
class ActivityStats:
    """What a server says when it is asked how busy it is; times are the server's own."""

    sessions: int
    active_sessions: int
    max_sessions: int
    wal_waiters: int
    last_receive_age_ms: int | None = None
    io_waiters: int = 0
    """Of the active sessions, those that wait for a read or a write."""
    blocks_hit_and_read: tuple[int, int] | None = None
    """Found in the cache, and not found there, since the server counts; None: too dear to ask."""
    heartbeats: tuple[str | None, str | None] = (None, None)
    """The time in the heartbeat row of each kind, local and quorum, as text: only whether it changes matters."""


@dataclass(frozen=True, slots=True)
class HostResources:
    """What a look at the machine and the file systems of a server says."""

    data_space: DiskSpace | None = None
    wal_space: DiskSpace | None = None
    pressure: ResourcePressure | None = None
