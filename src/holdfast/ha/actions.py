"""What a decision asks for: values, in the order in which they must happen. ``node`` performs them."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum

from holdfast.ha.candidate_selection import ChoiceReason
from holdfast.model.cluster_state import ClusterStateVersion, Member, Quorum


@dataclass(frozen=True, slots=True)
class Initialize:
    """Make a new data directory and a new cluster identity."""


@dataclass(frozen=True, slots=True)
class CreateClusterState:
    """Create the register, absent so far: epoch 1, promoting this node."""


@dataclass(frozen=True, slots=True)
class PersistPromisedEpoch:
    """Write the promise to disk, fsynced, before anything that follows."""

    epoch: int


@dataclass(frozen=True, slots=True)
class PersistStateVersion:
    """Write down how new the register is, so that an older one is not obeyed after a restart either."""

    version: ClusterStateVersion


@dataclass(frozen=True, slots=True)
class Detach:
    """Stop following, and prove that no walreceiver is left."""


@dataclass(frozen=True, slots=True)
class JoinElection:
    """Tell the store that this node joined the epoch, and where its log ends."""

    epoch: int


@dataclass(frozen=True, slots=True)
class StartPostgres:
    """Start PostgreSQL: as a standby of nobody, or as a primary closed by the barrier."""

    standby: bool


@dataclass(frozen=True, slots=True)
class StopPostgres:
    """Stop PostgreSQL. ``immediate`` fences: no checkpoint, everything killed past a short deadline."""

    immediate: bool


@dataclass(frozen=True, slots=True)
class KillPostgres:
    """Kill every process of PostgreSQL."""


@dataclass(frozen=True, slots=True)
class Follow:
    """Stream from a member."""

    member: Member


@dataclass(frozen=True, slots=True)
class Promote:
    """Leave recovery on timeline ``epoch``; the barrier keeps PostgreSQL closed."""

    epoch: int


@dataclass(frozen=True, slots=True)
class WriteBarrier:
    """Write this leadership's record; where it ends is the marker that the quorum must flush."""

    epoch: int


@dataclass(frozen=True, slots=True)
class CommitConfiguration:
    """Swap the register to serving under this member and quorum."""

    quorum: Quorum


@dataclass(frozen=True, slots=True)
class ApplyPostgresQuorum:
    """Set ``synchronous_standby_names``."""

    quorum: Quorum


@dataclass(frozen=True, slots=True)
class ApplyDcsQuorum:
    """Swap the committed quorum in the register."""

    quorum: Quorum


@dataclass(frozen=True, slots=True)
class ReadEndOfWal:
    """Read where the log of the stopped directory ends."""


@dataclass(frozen=True, slots=True)
class Rewind:
    """Take the log beyond the fork back, with the leader as the source."""

    source: Member


@dataclass(frozen=True, slots=True)
class Clone:
    """Copy the leader's data directory."""

    source: Member


@dataclass(frozen=True, slots=True)
class StopForSwitchover:
    """Let running transactions end within a bound, then stop fast while the target still streams."""


@dataclass(frozen=True, slots=True)
class CancelSwitchover:
    """Give the switchover up: the leader goes on."""


@dataclass(frozen=True, slots=True)
class PollPeers:
    """Ask every peer now."""


@dataclass(frozen=True, slots=True)
class OpenEpoch:
    """Swap the register to the next epoch, recruiting."""

    reason: str


@dataclass(frozen=True, slots=True)
class OpenSwitchoverEpoch:
    """Swap the register to the next epoch, promoting the one that has all of the log of this stopped leader."""

    candidate: Member


@dataclass(frozen=True, slots=True)
class ChooseCandidate:
    """Swap the register to promoting."""

    candidate: Member
    reason: ChoiceReason


@dataclass(frozen=True, slots=True)
class RevokeLease:
    """See to it that the lost leader's lease can be renewed no more."""


class WaitCondition(StrEnum):
    """What a failover may wait for."""

    NODES = "nodes"
    """Some must come back first."""
    APPROVAL = "approval"
    """A person's word."""


@dataclass(frozen=True, slots=True)
class ReportWait:
    """Tell people what the cluster waits for."""

    reason: str
    condition: WaitCondition = WaitCondition.NODES


@dataclass(frozen=True, slots=True)
class RaiseAlarm:
    """Tell people; touch nothing."""

    reason: str


Action = (
    Initialize
    | CreateClusterState
    | PersistPromisedEpoch
    | PersistStateVersion
    | Detach
    | JoinElection
    | StartPostgres
    | StopPostgres
    | KillPostgres
    | Follow
    | Promote
    | WriteBarrier
    | CommitConfiguration
    | ApplyPostgresQuorum
    | ApplyDcsQuorum
    | ReadEndOfWal
    | Rewind
    | Clone
    | StopForSwitchover
    | CancelSwitchover
    | PollPeers
    | OpenEpoch
    | OpenSwitchoverEpoch
    | ChooseCandidate
    | RevokeLease
    | ReportWait
    | RaiseAlarm
)
