"""The cluster state, which names the primary and its quorum, and related DCS records (docs/internals/protocol.md).

An *epoch* is the term of one primary, or one attempt to elect one, and its number is that primary's timeline. A
failover changes the state three times: `ClusterState.open_epoch` starts the election, `ClusterState.with_candidate`
ends it, and `ClusterState.with_leader` records the new primary. Until the last of these, ``committed`` still describes
the former primary and its quorum, and so tells which nodes have the acknowledged commits.

A state is immutable. Such methods return the next generation, which the caller writes by compare-and-swap.
"""

import re
from dataclasses import dataclass, field, replace
from enum import StrEnum
from typing import Annotated, Any

from pydantic import AfterValidator

from holdfast.core.model.compatibility import omit_unused_fields
from holdfast.core.model.json_record import JsonRecord, StrictRecord, check_format, get_adapter
from holdfast.core.model.lsn import Lsn, TimelineHistory, WalPosition

CLUSTER_STATE_FORMAT = 2
BARRIER_NAME = "holdfast_barrier"
"""Name of a synchronous standby that never connects. No commit is acknowledged while PostgreSQL waits for it.

A server whose ``synchronous_standby_names`` has this name is said to have the *barrier* set.
"""

NODE_NAME = re.compile(r"\A(?=.{1,48}\Z)(?!(?:[^.]*\.){7})[a-z][a-z0-9]*(?:[-.][a-z0-9]+)*\Z")
"""A host name. The limits keep the application name and the slot name within PostgreSQL's 63 bytes."""
_ANY = re.compile(r"\AANY (\d+) \(([^()]+)\)\Z")
INCARNATION = re.compile(r"\A[0-9a-f]{8}\Z")


def _validate_node_name(name: str) -> str:
    if not NODE_NAME.match(name):
        raise ValueError(
            "a node's name is a lower-case host name such as pg-prod-01 or db1.example.com: it starts with a letter, "
            "has at most 48 characters and 6 dots, and has a letter or digit after each hyphen and dot"
        )
    return name


NodeName = Annotated[str, AfterValidator(_validate_node_name)]


@dataclass(frozen=True, slots=True, order=True)
class Member:
    """One data directory of a node. The incarnation changes whenever the directory is replaced."""

    node: NodeName
    incarnation: str

    @property
    def application_name(self) -> str:
        """Name in ``synchronous_standby_names``. A new directory of the same node does not match it."""
        return f"{self.node}_{self.incarnation}"

    @classmethod
    def parse(cls, application_name: str) -> Member | None:
        """Return the member with this application name, or None for another replication client."""
        node, _, incarnation = application_name.partition("_")
        if NODE_NAME.match(node) and INCARNATION.match(incarnation):
            return cls(node, incarnation)
        return None

    def __str__(self) -> str:
        return self.application_name


@dataclass(frozen=True, slots=True)
class Quorum:
    """``ANY num_sync (members)``: an acknowledged commit is on the primary and on ``num_sync`` of the members.

    ``num_sync = 0`` means asynchronous replication; ``members`` is kept so that the quorum can be restored.
    """

    members: frozenset[Member]
    num_sync: int

    def __post_init__(self) -> None:
        if not 0 <= self.num_sync <= len(self.members):
            raise ValueError(f"num_sync = {self.num_sync} of {len(self.members)} members can never be satisfied")

    @property
    def participants_needed(self) -> int:
        """The number of members that an election needs: any so many have, between them, every acknowledged commit."""
        return len(self.members) - self.num_sync + 1

    def __str__(self) -> str:
        """Format as ``synchronous_standby_names``, where a name with a hyphen or dot must be quoted."""
        names = sorted(m.application_name for m in self.members)
        listed = ", ".join(name if name.isidentifier() else f'"{name}"' for name in names)
        return f"ANY {self.num_sync} ({listed})"

    @classmethod
    def parse(cls, text: str) -> Quorum | None:
        """Parse ``synchronous_standby_names``; return None unless it is a quorum of members."""
        match = _ANY.match(text)
        if match is None:
            return None
        members = [Member.parse(name.strip().strip('"')) for name in match[2].split(",")]
        known = frozenset(m for m in members if m is not None)
        return cls(known, int(match[1])) if len(known) == len(members) and int(match[1]) <= len(known) else None


NO_QUORUM = Quorum(frozenset(), 0)


@dataclass(frozen=True, slots=True)
class LeaderConfiguration:
    """The last primary that completed its promotion, with its epoch and quorum."""

    leader: Member
    epoch: int
    quorum: Quorum


@dataclass(frozen=True, slots=True)
class DeposedLeader:
    """A former primary, and the epoch of the primary that replaced it in a failover."""

    node: NodeName
    epoch: int


class EpochPhase(StrEnum):
    """Phase of the current epoch."""

    SERVING = "serving"
    """The committed leader is the primary."""
    ELECTING = "electing"
    """The nodes stop streaming and publish their end of WAL. There is no primary."""
    PROMOTING = "promoting"
    """The candidate is being promoted, and acknowledges no commit yet."""
    STANDBY = "standby"
    """The other region has the primary. ``committed`` names the relay and the timeline that it follows."""


REGION_COUNT = 2
NO_INCARNATION = "00000000"
"""Incarnation in the records of a node without a data directory."""


@dataclass(frozen=True, slots=True)
class Region:
    """The place of this cluster in a pair of regions (docs/internals/regions.md)."""

    index: int
    """0 or 1. The region opens only epochs and terms with this remainder modulo `REGION_COUNT`."""
    term: int
    """The newest region term known here. Its remainder identifies the region that may be writable."""
    peer: str
    """Name of the other region's cluster."""
    peer_id: str
    """Its ``cluster_id``."""
    peer_urls: tuple[str, ...]
    """URLs of the agents of its nodes."""
    is_switching: bool = False
    """True if the switchover in progress is one to the other region."""
    final_position: WalPosition | None = None
    """After such a switchover, the final end of WAL. The other region promotes itself once it has that WAL."""
    is_fenced: bool = False
    """True from an unplanned promotion of the other region until ``holdfast region rejoin``. No server runs."""
    may_rewind: bool = False
    """True from ``region add`` or ``region rejoin`` until the relay streams. Divergent WAL may be discarded."""

    @property
    def is_primary(self) -> bool:
        """True if this region may have a primary, according to the term that it knows."""
        return self.term % REGION_COUNT == self.index

    def round_up(self, number: int) -> int:
        """Return the first epoch or term of this region that is at least ``number``."""
        return number + (self.index - number) % REGION_COUNT


ClusterStateVersion = tuple[int, int]
"""Epoch and generation."""


class NodeOperation(StrEnum):
    """Kind of a change that the operator requests for one node."""

    ADD = "add"
    REMOVE = "remove"
    REINIT = "reinit"


@dataclass(frozen=True, slots=True)
class NodeChange:
    """A requested change that the primary has not completed yet."""

    operation: NodeOperation
    node: NodeName
    incarnation: str | None = None
    """For `NodeOperation.REINIT`, the data directory to replace."""
    is_witness: bool = False

    def retires(self, member: Member | None) -> bool:
        """Return whether the change takes this data directory out of service."""
        is_target = member is not None and member.node == self.node and self.incarnation in (None, member.incarnation)
        return is_target and self.operation is not NodeOperation.ADD


@dataclass(frozen=True, slots=True, order=True)
class Membership:
    """The voters in one version of the cluster state. Agents remember it for `holdfast cluster dcs rebuild`."""

    version: ClusterStateVersion
    data_nodes: tuple[NodeName, ...]
    witnesses: tuple[NodeName, ...]
    region: Region | None = field(default=None, compare=False)
    forced_epoch: int = field(default=0, compare=False)


@dataclass(frozen=True, slots=True)
class MajorUpgrade:
    """An upgrade in place, which is part of a planned restart of the primary (docs/internals/upgrade-in-place.md)."""

    major: int
    is_decided: bool = False
    """True once it is committed or abandoned. The system identifier tells which."""


@dataclass(frozen=True, slots=True)
class ClusterState(StrictRecord):
    """State of the leadership protocol, changed only by compare-and-swap.

    While ``switchover_target`` is set, proxies hold new statements and ``committed.leader`` is still the primary.
    """

    cluster: str
    cluster_id: str
    """The ID that tells this cluster from another with the same name."""
    system_identifier: str
    """PostgreSQL's database system identifier, as ``pg_controldata`` prints it."""
    epoch: int
    phase: EpochPhase
    candidate: Member | None
    """The member that is being promoted. It is set in the phase ``promoting``, and only then."""
    voters: tuple[NodeName, ...]
    """All data nodes and witnesses."""
    committed: LeaderConfiguration
    """The last primary that has served, with its quorum. In a standby region, the relay."""
    switchover_target: NodeName | None = None
    witnesses: tuple[NodeName, ...] = ()
    """Voters without PostgreSQL."""
    generation: int = 0
    """Number of changes so far. It reveals a value restored from a backup within the same epoch."""
    format: int = CLUSTER_STATE_FORMAT
    failed_candidates: tuple[Member, ...] = ()
    """Candidates since the committed epoch whose promotion failed, the most recent last."""
    deposed_leaders: tuple[DeposedLeader, ...] = ()
    """Nodes whose last term as the primary ended in a failover. Only the external commands depend on it."""
    node_change: NodeChange | None = None
    """The one addition, removal or reinitialization of a node that is in progress."""
    region: Region | None = None
    forced_epoch: int = 0
    """The epoch that the last ``holdfast failover --force`` opened. A state with a lower value is superseded."""
    may_serve_alone: bool = False
    """True from a forced failover, or from the creation with one node, until replication is synchronous.

    The committed leader needs no standby meanwhile.
    """
    upgrade: MajorUpgrade | None = None

    def __post_init__(self) -> None:
        if (self.phase is EpochPhase.PROMOTING) != (self.candidate is not None):
            raise ValueError(f"phase {self.phase.value} and candidate {self.candidate} contradict each other")
        if self.phase is EpochPhase.SERVING and self.committed.epoch != self.epoch:
            raise ValueError(f"epoch {self.epoch} serves with the configuration of epoch {self.committed.epoch}")
        if (self.phase is EpochPhase.STANDBY) != (self.region is not None and not self.region.is_primary):
            raise ValueError(f"phase {self.phase.value} and the region term contradict each other")

    @property
    def version(self) -> ClusterStateVersion:
        """The epoch and the generation, by which a later state sorts after an earlier one."""
        return self.epoch, self.generation

    @property
    def leader(self) -> Member | None:
        """The primary, or None during an election or a promotion, and in a standby region."""
        return self.committed.leader if self.phase is EpochPhase.SERVING else None

    @property
    def relay(self) -> NodeName | None:
        """In a standby region, the node that streams from the other region."""
        return self.committed.leader.node if self.phase is EpochPhase.STANDBY else None

    @property
    def upstream_node(self) -> NodeName | None:
        """The primary or the relay, which carries out changes. None during a failover, and in a fenced region."""
        is_fenced = self.region is not None and self.region.is_fenced
        return self.committed.leader.node if (self.leader or self.relay) and not is_fenced else None

    @property
    def no_primary_reason(self) -> str | None:
        """The message with which a standby or fenced region refuses a request for the primary; otherwise None."""
        if self.region is None or self.region.is_primary:
            return None
        if self.region.is_fenced:
            return f"region {self.cluster} is fenced: use region {self.region.peer}, or run `holdfast region rejoin`"
        return (
            f"{self.cluster} is the standby region and has no primary: use region {self.region.peer}, "
            "or see `holdfast region status`"
        )

    @property
    def next_epoch(self) -> int:
        """The number of the next epoch. With two regions, it skips the number that belongs to the other."""
        return self.epoch + 1 if self.region is None else self.region.round_up(self.epoch + 1)

    @property
    def opened_epochs(self) -> int:
        """Number of epochs that have been opened since the committed one."""
        return -((self.committed.epoch - self.epoch) // (1 if self.region is None else REGION_COUNT))

    @property
    def is_region_switchover(self) -> bool:
        """True while the primary stops so that the other region can take over."""
        return self.region is not None and self.region.is_switching

    @property
    def data_nodes(self) -> tuple[NodeName, ...]:
        return tuple(name for name in self.voters if name not in self.witnesses)

    @property
    def membership(self) -> Membership:
        return Membership(self.version, self.data_nodes, self.witnesses, self.region, self.forced_epoch)

    @property
    def forced_candidate(self) -> Member | None:
        """The only member that may be promoted, until a forced failover has completed."""
        is_pending = self.may_serve_alone and self.committed.epoch < self.forced_epoch
        return self.committed.leader if is_pending else None

    @property
    def has_sole_copy(self) -> bool:
        """True if the cluster was created with one node, and has not had a synchronous standby yet.

        No election completes without the committed leader, which therefore needs no lease.
        """
        return self.may_serve_alone and not self.forced_epoch

    @property
    def is_single_node(self) -> bool:
        """True if only one data node is declared. A node that has failed is still declared."""
        return len(self.data_nodes) == 1

    @property
    def lease_grantors(self) -> tuple[NodeName, ...]:
        """The voters, and a node that may become one before the primary learns of it."""
        change = self.node_change
        return self.voters if change is None or change.node in self.voters else (*self.voters, change.node)

    def is_retiring(self, member: Member | None) -> bool:
        """Return whether this data directory is about to be removed from the cluster or replaced."""
        return self.node_change is not None and self.node_change.retires(member)

    def with_node_change(self, change: NodeChange | None) -> ClusterState:
        return self._next_generation(node_change=change)

    def complete_node_change(self) -> ClusterState:
        """Apply the pending change to the voters."""
        change = self.node_change
        voters = self.voters
        witnesses = self.witnesses
        if change is not None and change.operation is NodeOperation.ADD:
            voters = (*voters, change.node)
            witnesses = (*witnesses, change.node) if change.is_witness else witnesses
        elif change is not None and change.operation is NodeOperation.REMOVE:
            voters, witnesses = (tuple(name for name in names if name != change.node) for names in (voters, witnesses))
        return self._next_generation(voters=voters, witnesses=witnesses, node_change=None)

    def open_epoch(self) -> ClusterState:
        """Start an election in the next epoch, keeping the committed configuration and the switchover target."""
        failed = self.failed_candidates
        if self.candidate is not None:
            failed = (*(member for member in failed if member.node != self.candidate.node), self.candidate)
        return self._next_generation(
            epoch=self.next_epoch, phase=EpochPhase.ELECTING, candidate=None, failed_candidates=failed
        )

    def with_candidate(self, candidate: Member) -> ClusterState:
        """End the election and start promoting ``candidate``."""
        return self._next_generation(phase=EpochPhase.PROMOTING, candidate=candidate, switchover_target=None)

    def open_switchover_epoch(self, candidate: Member) -> ClusterState:
        """Promote ``candidate`` in the next epoch without an election. It must have all WAL of the stopped primary."""
        return self._next_generation(epoch=self.next_epoch, phase=EpochPhase.PROMOTING, candidate=candidate)

    @property
    def is_switchover_promotion(self) -> bool:
        """True if the candidate was named by the former primary instead of being elected."""
        return self.phase is EpochPhase.PROMOTING and self.switchover_target is not None

    def with_leader(self, leader: Member, quorum: Quorum) -> ClusterState:
        """Complete the promotion by committing a new configuration. A pending change of ``leader`` is cancelled."""
        change = self.node_change
        deposed = self.deposed_leaders
        if not self.is_switchover_promotion:
            deposed = (*deposed, DeposedLeader(self.committed.leader.node, self.epoch))
        return self._next_generation(
            phase=EpochPhase.SERVING,
            candidate=None,
            committed=LeaderConfiguration(leader, self.epoch, quorum),
            switchover_target=None,
            failed_candidates=(),
            deposed_leaders=tuple(entry for entry in deposed if entry.node != leader.node),
            node_change=None if change is None or change.node == leader.node else change,
        )

    def with_switchover_target(self, target: str | None) -> ClusterState:
        return self._next_generation(switchover_target=target)

    @property
    def is_converting(self) -> bool:
        """True while an upgrade can still be committed. No server may start."""
        return self.upgrade is not None and not self.upgrade.is_decided

    def start_upgrade(self, major: int) -> ClusterState:
        """Make the proxies hold clients on both ports, and the HA loops leave their servers to the upgrade."""
        return self._next_generation(switchover_target=self.committed.leader.node, upgrade=MajorUpgrade(major))

    def commit_upgrade(self, system_identifier: str) -> ClusterState:
        """Replace every data directory by its converted one, which is on the timeline of the next epoch."""
        return self._decide_upgrade(
            system_identifier=system_identifier,
            epoch=self.next_epoch,
            committed=replace(self.committed, epoch=self.next_epoch),
        )

    def abandon_upgrade(self) -> ClusterState:
        """Complete the planned restart with the old version."""
        return self._decide_upgrade()

    def _decide_upgrade(self, **changes: Any) -> ClusterState:
        if self.upgrade is None or self.upgrade.is_decided:
            raise ValueError("no upgrade awaits a decision")
        return self._next_generation(upgrade=replace(self.upgrade, is_decided=True), **changes)

    def with_quorum(self, quorum: Quorum) -> ClusterState:
        return self._next_generation(committed=replace(self.committed, quorum=quorum))

    def with_region(self, region: Region | None) -> ClusterState:
        """Change the description of the regions, without changing this one's role."""
        return self._next_generation(region=region)

    def start_region_switchover(self, region: Region) -> ClusterState:
        """Make the proxies hold clients and the primary stop, as for a planned restart."""
        target = self.committed.leader.node
        return self._next_generation(switchover_target=target, region=replace(region, is_switching=True))

    def demote_region(self, region: Region) -> ClusterState:
        """Become the standby region, with the committed leader as the relay. ``region`` has the other one's term."""
        return self._next_generation(
            phase=EpochPhase.STANDBY,
            candidate=None,
            committed=replace(self.committed, quorum=NO_QUORUM),
            switchover_target=None,
            failed_candidates=(),
            deposed_leaders=(),
            region=region,
        )

    def with_relay(self, relay: Member, timeline: int, region: Region) -> ClusterState:
        """Record the relay of a standby region and the timeline that it follows. This opens no epoch."""
        committed = LeaderConfiguration(relay, timeline, NO_QUORUM)
        return self._next_generation(epoch=max(self.epoch, timeline), committed=committed, region=region)

    def promote_region(self, region: Region, epoch: int, committed: LeaderConfiguration) -> ClusterState:
        """Start promoting the leader of ``committed``, whose quorum lists the other nodes that could replace it."""
        return self._next_generation(
            epoch=epoch, phase=EpochPhase.PROMOTING, candidate=committed.leader, committed=committed, region=region
        )

    def _next_generation(self, **changes: Any) -> ClusterState:
        state = replace(self, generation=self.generation + 1, **changes)
        if state.may_serve_alone and (state.committed.quorum.num_sync > 0 or state.relay is not None):
            state = replace(state, may_serve_alone=False)
        if state.upgrade is not None and not (state.switchover_target and state.leader):
            state = replace(state, upgrade=None)
        if state.region is not None and state.region.is_switching and not (state.switchover_target and state.leader):
            return replace(state, region=replace(state.region, is_switching=False))
        return state

    def to_json(self) -> bytes:
        """Serialize the state, omitting the fields that are usually empty when they are."""
        optional = (
            "failed_candidates",
            "deposed_leaders",
            "node_change",
            "region",
            "forced_epoch",
            "may_serve_alone",
            "upgrade",
        )
        exclude = {name for name in optional if not getattr(self, name)}
        return omit_unused_fields(self, get_adapter(ClusterState).dump_json(self, exclude=exclude))

    @classmethod
    def from_json(cls, raw: bytes) -> ClusterState:
        """Parse the stored value; raise `StoredStateError` if it is malformed or has another format."""
        hint = "upgrade every process of the cluster, then run `holdfast cluster dcs rebuild` to replace it"
        check_format(raw, "cluster state", CLUSTER_STATE_FORMAT, hint)
        return super(ClusterState, cls).from_json(raw)  # slots=True breaks super() without arguments


@dataclass(frozen=True, slots=True)
class ElectionParticipant(StrictRecord):
    """Record of a member that has joined an election: it has stopped streaming, and its WAL ends at ``position``.

    ``history`` lists the earlier timelines, so that others can check for divergence. ``receive_idle_ms`` is the time
    since it last received WAL; it has confirmed nothing that the old primary sent later.
    """

    member: Member
    epoch: int
    position: WalPosition
    history: TimelineHistory
    replayed_lsn: Lsn = Lsn(0)  # noqa: RUF009 - immutable
    receive_idle_ms: int = 0
    is_wal_verified: bool = True
    """False if the member may have confirmed WAL beyond ``position``, before its disk went back in time."""
    ready_slots: int = 0
    """The number of logical slots that would survive the member's promotion."""


class NodeState(StrEnum):
    """Role of a node, for routing and display. Safety never depends on it."""

    STOPPED = "stopped"
    STARTING = "starting"
    STANDBY = "standby"
    PRIMARY = "primary"
    REBUILDING = "rebuilding"
    WITNESS = "witness"
    UNRESPONSIVE = "unresponsive"
    """The agent is down; only the address is known."""


@dataclass(frozen=True, slots=True)
class NodeRecord(JsonRecord):
    """Address and role of a node, published by its agent under a DCS lease.

    ``epoch`` is that of the primary that the node is or follows, or 0. The address is also stored without a lease, so
    that a primary whose agent is down can still be found.
    """

    member: Member
    state: NodeState
    epoch: int
    postgres_host: str
    postgres_port: int
    api_url: str
    ip_address: str | None = None
    """The node's ``node.ip_address``, which is valid only within its region."""

    @property
    def is_serving(self) -> bool:
        """True if the node last published that its server accepts clients."""
        return self.state in (NodeState.PRIMARY, NodeState.STANDBY) and self.epoch > 0

    def to_address_record(self) -> NodeRecord:
        return replace(self, state=NodeState.UNRESPONSIVE, epoch=0)

    def with_address(self, address: NodeRecord) -> NodeRecord:
        return replace(address, state=self.state, epoch=self.epoch)
