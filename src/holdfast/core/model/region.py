"""The messages that the agents of two regions exchange (docs/internals/regions.md)."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final

from holdfast.core.model.cluster_state import (
    NO_INCARNATION,
    NO_QUORUM,
    REGION_COUNT,
    ClusterState,
    EpochPhase,
    LeaderConfiguration,
    Member,
    NodeRecord,
    Region,
)
from holdfast.core.model.drain import DEFAULT_DRAIN, DrainOptions
from holdfast.core.model.json_record import JsonRecord, StrictRecord
from holdfast.core.model.lsn import TimelineHistory, WalPosition
from holdfast.core.model.region_health import RegionHealth
from holdfast.core.model.server_view import ServerStatus

REGION_PATH: Final = "/region"
REGION_SLOT_NODE: Final = "-region"
"""Stands for the other region among the nodes that have a replication slot. Its slot is ``holdfast__region``."""
REGION_APPLICATION_NAME: Final = "holdfast_region"
"""The relay's ``application_name``. It is not that of a member, so the relay never confirms a commit."""


@dataclass(frozen=True, slots=True)
class RemoteRegion(JsonRecord):
    """The cluster state and the addresses of a region, as the other one needs them."""

    state: ClusterState
    nodes: tuple[NodeRecord, ...] = ()
    proxies: tuple[str, ...] = ()
    """``host:port`` of the read-write port of each running proxy."""

    @property
    def version(self) -> tuple[int, int, int]:
        """Region term, epoch and generation. The term comes first, because an isolated region keeps opening epochs."""
        return 0 if self.state.region is None else self.state.region.term, *self.state.version

    def find_node(self, name: str | None) -> NodeRecord | None:
        return next((record for record in self.nodes if record.member.node == name), None)


@dataclass(frozen=True, slots=True)
class RegionReport(JsonRecord):
    """An agent's response to ``GET /region``: its region, and the WAL of its own node."""

    region: RemoteRegion
    node: str
    status: ServerStatus
    position: WalPosition | None = None
    history: TimelineHistory = ()
    streaming: bool = False
    promotion_blocker: str | None = None
    """In the relay's report, the reason why its region could not take over now."""
    health: RegionHealth | None = None
    holds_clients: bool = False
    """True if this agent has told its region's proxies of a switchover in the other region."""

    @property
    def tag(self) -> str:
        """The facts whose change ends a waiting poll at once."""
        return ".".join(map(str, (*self.region.version, self.status.value, self.streaming, self.holds_clients)))


@dataclass(frozen=True, slots=True)
class RemoteView:
    """An agent's knowledge of the other region. Times are monotonic milliseconds."""

    region: RemoteRegion
    """The newest version that any of its agents has reported."""
    responded_ms: int
    reports: Mapping[str, RegionReport] = field(default_factory=dict)
    """The reports of the agents that answered their last poll, by node."""
    leader_position: WalPosition | None = None
    """The last known end of WAL of a primary that has served in that region's current term."""
    leader_history: TimelineHistory = ()


class RegionOperation(StrEnum):
    """Kind of a `RegionRequest`."""

    ADD = "add"
    """Pair the cluster with a new standby region. Sent to the primary's agent."""
    REMOVE = "remove"
    """End the pairing. Sent to any node of the primary region."""
    SWITCHOVER = "switchover"
    """Stop the primary and let the other region promote itself. Sent to the primary's agent."""
    FENCE = "fence"
    """Stop every server, because the other region is about to be promoted. Sent to any node."""
    PROMOTE = "promote"
    """Promote the standby region without a switchover. Sent to the relay, or with ``skip_archive`` to any node."""
    REJOIN = "rejoin"
    """Let a fenced, diverged or stalled region discard WAL and follow the other one. Sent to any of its nodes."""


@dataclass(frozen=True, slots=True)
class RegionRequest(StrictRecord):
    """The body of ``POST /region``."""

    operation: RegionOperation
    dry_run: bool = False
    peer: str = ""
    """For ``add``, the name of the new region's cluster. ``peer_id`` and ``peer_urls`` are as in `Region`."""
    peer_id: str = ""
    peer_urls: tuple[str, ...] = ()
    term: int = 0
    """For ``fence``, the term that the other region will have. A standby region then no longer promotes itself."""
    fencing: str = ""
    """For ``promote``, how the other region was fenced, or ``forced``. It is required, and is recorded."""
    force: bool = False
    """For ``switchover``, the contents of unlogged tables may be lost."""
    lose_slots: bool = False
    """For ``switchover``, the existing logical slots may be lost."""
    skip_archive: bool = False
    """For ``promote``, the agent does not wait for the other region's archive. WAL that is only there is lost."""
    drain: DrainOptions = DEFAULT_DRAIN
    """For ``switchover``, the treatment of running work."""


def build_standby_state(
    home: ClusterState, home_urls: tuple[str, ...], nodes: tuple[str, ...], witnesses: tuple[str, ...]
) -> ClusterState:
    """Return the first cluster state of the standby region with which ``home`` has been paired."""
    paired = home.region
    if paired is None:
        raise ValueError(f"cluster {home.cluster} has no standby region")
    index = (paired.index + 1) % REGION_COUNT
    return ClusterState(
        paired.peer,
        paired.peer_id,
        home.system_identifier,
        home.committed.epoch,
        EpochPhase.STANDBY,
        None,
        (*nodes, *witnesses),
        LeaderConfiguration(Member(nodes[0], NO_INCARNATION), home.committed.epoch, NO_QUORUM),
        witnesses=witnesses,
        region=Region(index, paired.term, home.cluster, home.cluster_id, home_urls, may_rewind=True),
    )
