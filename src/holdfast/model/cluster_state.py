"""The register: the one value in the store that says who leads, and how it is changed (docs/protocol.md, "State")."""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Annotated, Any

from pydantic import AfterValidator, ConfigDict

from holdfast.model.json_record import JsonRecord, check_format
from holdfast.model.lsn import Lsn, TimelineHistory, WalPosition

CLUSTER_STATE_FORMAT = 2
BARRIER_NAME = "holdfast_barrier"
"""A synchronous standby that nobody may be named: while PostgreSQL waits for it, nothing is acknowledged."""

NODE_NAME = re.compile(r"\A[a-z][a-z0-9]{0,15}\Z")
_ANY = re.compile(r"\AANY (\d+) \(([^()]+)\)\Z")
INCARNATION = re.compile(r"\A[0-9a-f]{8}\Z")


def _validate_node_name(name: str) -> str:
    if not NODE_NAME.match(name):
        raise ValueError("a node's name is 1 to 16 lower-case letters and digits and starts with a letter")
    return name


NodeName = Annotated[str, AfterValidator(_validate_node_name)]


@dataclass(frozen=True, slots=True, order=True)
class Member:
    """A data directory, not a name: a node and the incarnation of the directory it has now."""

    node: NodeName
    incarnation: str

    @property
    def application_name(self) -> str:
        """What PostgreSQL counts in ``synchronous_standby_names``: never a stranger under the node's name."""
        return f"{self.node}_{self.incarnation}"

    @classmethod
    def parse(cls, application_name: str) -> Member | None:
        """The member that streams under this name, or None for a client that is no member."""
        node, _, incarnation = application_name.partition("_")
        if NODE_NAME.match(node) and INCARNATION.match(incarnation):
            return cls(node, incarnation)
        return None

    def __str__(self) -> str:
        return self.application_name


@dataclass(frozen=True, slots=True)
class Quorum:
    """``ANY k (members)``: an acknowledged commit is on the leader and on at least ``k`` of ``members``.

    ``k = 0`` is degraded: commits are local. ``members`` is kept, so that it is known whom to take back.
    """

    members: frozenset[Member]
    num_sync: int

    def __post_init__(self) -> None:
        if not 0 <= self.num_sync <= len(self.members):
            raise ValueError(f"k = {self.num_sync} of {len(self.members)} members can never be satisfied")

    @property
    def participants_needed(self) -> int:
        """How many members intersect every set that could have acknowledged a commit."""
        return len(self.members) - self.num_sync + 1

    def __str__(self) -> str:
        return f"ANY {self.num_sync} ({', '.join(sorted(m.application_name for m in self.members))})"

    @classmethod
    def parse(cls, text: str) -> Quorum | None:
        """The quorum that ``synchronous_standby_names`` spells, or None if it is none of ours (the barrier, say)."""
        match = _ANY.match(text)
        if match is None:
            return None
        members = [Member.parse(name.strip().strip('"')) for name in match[2].split(",")]
        known = frozenset(m for m in members if m is not None)
        return cls(known, int(match[1])) if len(known) == len(members) and int(match[1]) <= len(known) else None


NO_QUORUM = Quorum(frozenset(), 0)


@dataclass(frozen=True, slots=True)
class LeaderConfiguration:
    """A committed configuration: who led last, in which epoch, and which quorum acknowledged."""

    leader: Member
    epoch: int
    quorum: Quorum


class EpochPhase(StrEnum):
    """Where the current epoch stands."""

    SERVING = "serving"
    ELECTING = "electing"
    PROMOTING = "promoting"


ClusterStateVersion = tuple[int, int]
"""Epoch and generation."""


@dataclass(frozen=True, slots=True)
class ClusterState(JsonRecord):
    """The whole state of the leadership protocol; immutable, swapped by compare-and-swap.

    ``handover`` is set while a switchover is on its way: proxies hold new work, ``committed`` still leads.
    """

    cluster: str
    cluster_id: str
    system_identifier: str
    epoch: int
    phase: EpochPhase
    candidate: Member | None
    voters: tuple[NodeName, ...]
    committed: LeaderConfiguration
    switchover_target: NodeName | None = None
    witnesses: tuple[NodeName, ...] = ()
    """Voters that have no PostgreSQL."""
    generation: int = 0
    """How many swaps came before; within an epoch it tells a register put back from a backup from the newest one."""
    format: int = CLUSTER_STATE_FORMAT
    failed_candidates: tuple[Member, ...] = ()
    """Candidates since the committed epoch that did not come to serve, the most recent last."""

    __pydantic_config__ = ConfigDict(extra="forbid")

    def __post_init__(self) -> None:
        if (self.phase is EpochPhase.PROMOTING) != (self.candidate is not None):
            raise ValueError(f"phase {self.phase.value} and candidate {self.candidate} contradict each other")
        if self.phase is EpochPhase.SERVING and self.committed.epoch != self.epoch:
            raise ValueError(f"epoch {self.epoch} serves with the configuration of epoch {self.committed.epoch}")

    @property
    def version(self) -> ClusterStateVersion:
        """Where it stands among all registers of the cluster: a later one is greater."""
        return self.epoch, self.generation

    @property
    def leader(self) -> Member | None:
        """The member that serves, or None while no primary does."""
        return self.committed.leader if self.phase is EpochPhase.SERVING else None

    @property
    def data_nodes(self) -> tuple[NodeName, ...]:
        """The voters that have a PostgreSQL."""
        return tuple(name for name in self.voters if name not in self.witnesses)

    def open_epoch(self) -> ClusterState:
        """The next epoch, recruiting; the committed configuration stays in force, also the wish for a successor."""
        failed = self.failed_candidates
        if self.candidate is not None:
            failed = (*(member for member in failed if member.node != self.candidate.node), self.candidate)
        return self._next_generation(
            epoch=self.epoch + 1, phase=EpochPhase.ELECTING, candidate=None, failed_candidates=failed
        )

    def with_candidate(self, candidate: Member) -> ClusterState:
        """The same epoch, promoting ``candidate``; the wish for a successor has been heard."""
        return self._next_generation(phase=EpochPhase.PROMOTING, candidate=candidate, switchover_target=None)

    def open_switchover_epoch(self, candidate: Member) -> ClusterState:
        """The next epoch, promoting whom the leader has named: it has stopped, and left that one all of its log."""
        return self._next_generation(epoch=self.epoch + 1, phase=EpochPhase.PROMOTING, candidate=candidate)

    @property
    def is_switchover_promotion(self) -> bool:
        """Whether the candidate was named by the leader before it, and not chosen among recruits."""
        return self.phase is EpochPhase.PROMOTING and self.switchover_target is not None

    def with_leader(self, leader: Member, quorum: Quorum) -> ClusterState:
        """The same epoch, serving under a new committed configuration."""
        return self._next_generation(
            phase=EpochPhase.SERVING,
            candidate=None,
            committed=LeaderConfiguration(leader, self.epoch, quorum),
            switchover_target=None,
            failed_candidates=(),
        )

    def with_switchover_target(self, target: str | None) -> ClusterState:
        """The same leadership, about to be handed to ``target`` (None: no longer)."""
        return self._next_generation(switchover_target=target)

    def with_quorum(self, quorum: Quorum) -> ClusterState:
        """The same leadership under another quorum."""
        return self._next_generation(committed=replace(self.committed, quorum=quorum))

    def _next_generation(self, **changes: Any) -> ClusterState:
        return replace(self, generation=self.generation + 1, **changes)

    @classmethod
    def from_json(cls, raw: bytes) -> ClusterState:
        """Parse the stored value; raise `StoredStateError` if it is malformed or has another format."""
        hint = "upgrade every process of the cluster, then run `holdfast dcs rebuild` to replace it"
        check_format(raw, "cluster state", CLUSTER_STATE_FORMAT, hint)
        return super(ClusterState, cls).from_json(raw)  # slots=True breaks super() without arguments


@dataclass(frozen=True, slots=True)
class ElectionParticipant(JsonRecord):
    """What a member wrote when it joined a new epoch: it streams from nobody any more, and its log ends here.

    ``history`` lists the timelines before ``position.timeline``: others learn from it whether they can follow.
    ``replayed_lsn`` is how much of the log it has replayed; the rest has to be before a promotion ends. ``silent_ms``
    is for how long it had received nothing: what the old leader sent later was confirmed by others only.
    """

    member: Member
    epoch: int
    position: WalPosition
    history: TimelineHistory
    replayed_lsn: Lsn = Lsn(0)  # noqa: RUF009 - an immutable number
    receive_idle_ms: int = 0


class NodeState(StrEnum):
    """What a node's PostgreSQL is, as its agent tells the world: for routing and for people, never for safety."""

    STOPPED = "stopped"
    STARTING = "starting"
    STANDBY = "standby"
    PRIMARY = "primary"
    REBUILDING = "rebuilding"
    WITNESS = "witness"
    """No PostgreSQL, on purpose."""
    UNRESPONSIVE = "unresponsive"
    """Its agent is away: nothing is known but its address."""


@dataclass(frozen=True, slots=True)
class NodeRecord(JsonRecord):
    """Where a node is and what it does now; its agent keeps it in the store under a lease.

    ``epoch`` is the epoch of the leader that it follows or the one that it leads (0 if neither). The address alone is
    kept without a lease, too: a leader that serves without its agent must be found by those who start meanwhile.
    """

    member: Member
    state: NodeState
    epoch: int
    postgres_host: str
    postgres_port: int
    api_url: str

    def to_address_record(self) -> NodeRecord:
        """What stays true of it when its agent falls silent."""
        return replace(self, state=NodeState.UNRESPONSIVE, epoch=0)

    def with_address(self, address: NodeRecord) -> NodeRecord:
        """The same node elsewhere."""
        return replace(address, state=self.state, epoch=self.epoch)
