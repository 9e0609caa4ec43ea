"""Actions that the rules request. The agent executes them in order.

An action is only data. The rules return a tuple of them, and `holdfast.agent.action_executor` carries them out. Those
that change the cluster state do so by compare-and-swap against the observed revision, and so can fail without effect.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum

from holdfast.core.model.cluster_state import ClusterState, ClusterStateVersion, Member, Quorum
from holdfast.core.model.server_view import Upstream
from holdfast.ha.candidate_selection import ChoiceReason


@dataclass(frozen=True, slots=True)
class Initialize:
    """Run initdb and create a new cluster identity."""


@dataclass(frozen=True, slots=True)
class CreateClusterState:
    """Create the cluster state: epoch 1, promoting this node."""


@dataclass(frozen=True, slots=True)
class PersistPromisedEpoch:
    """Write and fsync the promised epoch before any later action."""

    epoch: int


@dataclass(frozen=True, slots=True)
class PersistStateVersion:
    """Store the newest cluster state version, so that an older one is also rejected after a restart."""

    version: ClusterStateVersion


@dataclass(frozen=True, slots=True)
class PersistVerification:
    """Store that the WAL of this postmaster is verified, so that it remains so if only the agent restarts."""

    postmaster_id: str


@dataclass(frozen=True, slots=True)
class RejectWal:
    """Kill a primary that has lost WAL, and make its data directory a new member with foreign WAL."""


@dataclass(frozen=True, slots=True)
class Detach:
    """Stop streaming and verify that the walreceiver has exited."""


@dataclass(frozen=True, slots=True)
class JoinElection:
    """Publish this node's end of WAL for the election."""

    epoch: int


@dataclass(frozen=True, slots=True)
class StartPostgres:
    """Start PostgreSQL as a standby without an upstream, or as a primary with the barrier set."""

    standby: bool


@dataclass(frozen=True, slots=True)
class StopPostgres:
    """Stop PostgreSQL. ``immediate`` skips the checkpoint and kills it after ``fence_timeout_ms``."""

    immediate: bool


@dataclass(frozen=True, slots=True)
class StopForRepair:
    """Shut a failing primary down, so that its standbys get all of its WAL. Kill it after ``hang_timeout_ms``."""


@dataclass(frozen=True, slots=True)
class KillPostgres:
    """Kill all PostgreSQL processes."""


@dataclass(frozen=True, slots=True)
class Follow:
    """Stream from a member, or from an address in a standby region."""

    member: Member | Upstream


@dataclass(frozen=True, slots=True)
class Promote:
    """Promote to timeline ``epoch`` with the barrier set, so that no commit is acknowledged yet."""

    epoch: int


@dataclass(frozen=True, slots=True)
class WriteBarrier:
    """Write the barrier record, which the quorum must flush before writes are enabled."""

    epoch: int


@dataclass(frozen=True, slots=True)
class CommitConfiguration:
    """Record this node as the primary, with its quorum, in the cluster state."""

    quorum: Quorum


@dataclass(frozen=True, slots=True)
class ApplyPostgresQuorum:
    """Set ``synchronous_standby_names``."""

    quorum: Quorum


@dataclass(frozen=True, slots=True)
class ApplyDcsQuorum:
    """Change the quorum in the cluster state."""

    quorum: Quorum


@dataclass(frozen=True, slots=True)
class CompleteNodeChange:
    """Apply the pending addition or removal to the voters, or end the pending reinitialization."""


@dataclass(frozen=True, slots=True)
class DeleteNodeRecords:
    """Delete the policy entry and the address of a node that is not a member."""

    node: str


@dataclass(frozen=True, slots=True)
class ReadEndOfWal:
    """Read the end of WAL of the stopped server."""


@dataclass(frozen=True, slots=True)
class Rewind:
    """Run pg_rewind against the primary."""

    source: Member | Upstream


@dataclass(frozen=True, slots=True)
class Clone:
    """Replace the data directory with a base backup of the primary or the relay."""

    source: Member | Upstream


@dataclass(frozen=True, slots=True)
class StageClone:
    """Make the copy for a later `Clone` while the server keeps running."""

    source: Member | Upstream


@dataclass(frozen=True, slots=True)
class CancelReinit:
    """End the pending reinitialization of this node, which has failed, so that it serves from its old files again."""


@dataclass(frozen=True, slots=True)
class StopForSwitchover:
    """Drain running transactions, then perform a fast shutdown while the target is still streaming."""


@dataclass(frozen=True, slots=True)
class CancelSwitchover:
    """Clear the switchover target; the primary keeps its role."""


@dataclass(frozen=True, slots=True)
class PollPeers:
    """Poll all other agents now."""


@dataclass(frozen=True, slots=True)
class OpenEpoch:
    """Start an election in the next epoch. ``reason`` is text for the event log."""

    reason: str


@dataclass(frozen=True, slots=True)
class OpenSwitchoverEpoch:
    """Start the next epoch by promoting a standby that has all WAL of this stopped primary."""

    candidate: Member


@dataclass(frozen=True, slots=True)
class ChooseCandidate:
    """End the election and name the node to promote."""

    candidate: Member
    reason: ChoiceReason


@dataclass(frozen=True, slots=True)
class RevokeLease:
    """Prevent the failed primary from renewing its lease."""


@dataclass(frozen=True, slots=True)
class UpdateRegion:
    """Replace the cluster state with one that changes the region, and record ``event`` unless it is empty."""

    state: ClusterState
    event: str = ""
    detail: Mapping[str, str] = field(default_factory=dict)


class WaitCondition(StrEnum):
    """Condition that a blocked failover waits for."""

    NODES = "nodes"
    APPROVAL = "approval"


@dataclass(frozen=True, slots=True)
class ReportWait:
    """Report why a failover is blocked."""

    reason: str
    condition: WaitCondition = WaitCondition.NODES


@dataclass(frozen=True, slots=True)
class RaiseAlarm:
    """Alert the operator without changing anything."""

    reason: str


Action = (
    Initialize
    | CreateClusterState
    | PersistPromisedEpoch
    | PersistStateVersion
    | PersistVerification
    | RejectWal
    | Detach
    | JoinElection
    | StartPostgres
    | StopPostgres
    | StopForRepair
    | KillPostgres
    | Follow
    | Promote
    | WriteBarrier
    | CommitConfiguration
    | ApplyPostgresQuorum
    | ApplyDcsQuorum
    | CompleteNodeChange
    | DeleteNodeRecords
    | ReadEndOfWal
    | Rewind
    | Clone
    | StageClone
    | CancelReinit
    | StopForSwitchover
    | CancelSwitchover
    | PollPeers
    | OpenEpoch
    | OpenSwitchoverEpoch
    | ChooseCandidate
    | RevokeLease
    | UpdateRegion
    | ReportWait
    | RaiseAlarm
)
