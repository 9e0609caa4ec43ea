"""The incidents that have an automatic first response, and the restriction of writes that agents ask of the proxies."""

from dataclasses import dataclass
from enum import StrEnum
from typing import Final


class IncidentKind(StrEnum):
    """An incident. Each value is also the name of a page in docs/runbooks."""

    PRIMARY_OUTAGE = "primary-outage"
    DISK_EXHAUSTION = "disk-exhaustion"
    MEMORY_AND_CONNECTIONS = "memory-and-connections"
    RISING_LAG = "rising-lag"
    HIGH_LATENCY = "high-latency"


RULES: Final = {
    "disk.free-wal": "free space is low, so checkpoints remove unneeded WAL instead of recycling it",
    "disk.pause-background": "a volume is running out of space, so scheduled test restores are paused",
    "disk.delay-writes": "a volume of the primary is filling and has less than twice its reserve free",
    "disk.reject-writes": "writes have left a volume of the primary less than its reserve",
    "disk.stop-statement": "the session writes data or temporary files, and less than half of the reserve is free",
    "lag.pause-background": "the standby does not keep up, so scheduled test restores are paused",
    "lag.delay-writes": "no promotable standby keeps up with the primary, so a failover would be slow",
    "memory.pause-background": "the host is out of memory, so scheduled test restores are paused",
    "memory.stop-statement": "the host is out of memory, and the statement uses a fifth of it or more",
    "connections.pace-logins": "many clients are logging in at once, so established sessions are served first",
}


@dataclass(frozen=True, slots=True)
class WriteRestriction:
    """A restriction of the statements that add data. ``reason`` is shown to clients, so it names no slot or query."""

    reason: str
    slowdown: float | None = None
    """Wait of a writing transaction, as a multiple of the session's previous write time. None rejects the writes."""


LIMIT_RULES: Final = {
    "limit.cancel-ignored": "the statement kept running after it was cancelled",
    "limit.blocking": "the session blocked others for longer than its class allows",
    "limit.statement": "the statement ran for longer than its class allows",
    "limit.cpu": "the statement used more CPU time than its class allows",
    "limit.temp": "the statement's temporary files are larger than its class allows",
    "limit.idle": "the session was idle in a transaction for longer than its class allows",
    "limit.no-response": "the server neither responded nor stopped the statement, well after its class's time limit",
}
