"""The reports of agents about servers that do not do their job (`holdfast.ha.repair_ladder`)."""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum


class Symptom(StrEnum):
    """The part of its job that a server fails at."""

    LOGIN = "login"
    """New logins end with an error."""
    COMMIT = "commit"
    """The heartbeat of a primary ends with an error."""
    START = "start"
    """A standby does not get to the end of its local WAL."""
    STREAM = "stream"
    """A standby does not stream from its running upstream."""
    STALL = "stall"
    """A standby is connected, but receives or replays nothing."""


@dataclass(frozen=True, slots=True)
class LoginError:
    """PostgreSQL's answer to a failed login."""

    sqlstate: str
    message: str
    is_crash: bool = False


@dataclass(frozen=True, slots=True)
class VolumeDemand:
    """The part of a clone that goes to the file system of ``path``."""

    path: str
    needed_bytes: int
    free_bytes: int


@dataclass(frozen=True, slots=True)
class CloneResources:
    """The measurements that decide whether a clone can succeed."""

    free_replication: Mapping[str, int]
    """The unused part of the source's ``max_wal_senders`` and ``max_replication_slots``."""
    volumes: tuple[VolumeDemand, ...] = ()

    def without_volumes(self) -> CloneResources:
        return CloneResources(self.free_replication)


@dataclass(frozen=True, slots=True)
class RepairReport:
    """The state of one node's repairs."""

    symptom: str | None = None
    """A `Symptom`, or an unknown value from a newer version."""
    is_damaged: bool = False
    """True if logins or commits fail with errors that a sound server does not raise."""
    is_unfit: bool = False
    """True if queries or logins would fail here that work on another node."""
    failing_databases: tuple[str, ...] = ()
    """The databases to which logins keep failing. The other nodes test them too."""
    working_databases: tuple[str, ...] = ()
    """Those failing databases of other nodes to which the latest login here has succeeded."""
    wants_turn: bool = False
    """True while the node waits for its turn to be repaired, or uses it."""
    is_repairing: bool = False
    was_replaced: bool = False
    """True if the node was replaced because its commits failed, and no primary has worked for long since."""
    turn: str | None = None
    """On the primary or relay: the only node that may begin a repair."""
