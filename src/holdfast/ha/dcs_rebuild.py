"""Reconstruction of the cluster state from agent reports after etcd was lost or restored (docs/runbooks/dcs-loss.md).

The new state names the node with the newest WAL as an asynchronous primary. The election then needs that node or one
with all of its WAL, so the former quorum need not be known. In a standby region, that node becomes the relay.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace

from holdfast.core.config.policy import Policy
from holdfast.core.model.cluster_state import (
    NO_QUORUM,
    ClusterState,
    EpochPhase,
    LeaderConfiguration,
    Membership,
    Quorum,
    Region,
)
from holdfast.core.model.errors import StoredStateError
from holdfast.core.model.json_record import JsonRecord
from holdfast.core.model.node_report import NodeReport
from holdfast.core.model.server_view import ServerStatus
from holdfast.ha.sync_standbys import parse_effective_quorum

POLICY_COPY_FILE = "policy.json"
POLICY_COPY_PATH = "/policy-copy"


@dataclass(frozen=True, slots=True, order=True)
class PolicyCopy(JsonRecord):
    """An agent's copy of the policy, as JSON text, from which the policy is restored if etcd has lost it.

    Copies sort by epoch and then by etcd's revision, so the newest is last. Revisions restart only with a new epoch.
    """

    epoch: int
    revision: int
    policy: str
    cluster_id: str = ""

    def supersedes(self, state: ClusterState, revision: int, policy: Policy) -> bool:
        """Return whether the DCS, which has ``state`` and ``policy`` at ``revision``, has lost a change of the policy.

        A DCS with an earlier epoch is known to be outdated anyway, and a later epoch may follow a rebuild.
        """
        if (self.cluster_id, self.epoch) != (state.cluster_id, state.epoch) or self.revision <= revision:
            return False
        try:
            return self.parse_policy() != policy
        except StoredStateError:  # it is newer, and may differ
            return True

    def parse_policy(self) -> Policy:
        """Return the policy. Raises `StoredStateError` if it is damaged or has a setting of a later release."""
        return Policy.from_json(self.policy.encode())


@dataclass(frozen=True, slots=True)
class RebuildInput:
    """Agent reports (None without a response), and the stored cluster state if it is readable."""

    cluster: str
    data_nodes: tuple[str, ...]
    witnesses: tuple[str, ...]
    reports: Mapping[str, NodeReport | None]
    ignored: frozenset[str] = frozenset()
    """The nodes that the operator has excluded with ``--ignore``. Their WAL is not compared."""
    existing_state: ClusterState | None = None
    region: Region | None = None
    """Set from the reports, like the voters."""
    seen_epoch: int = 0
    """The epoch of the newest cluster state that an agent remembers."""


@dataclass(frozen=True, slots=True)
class RebuildPlan:
    """Cluster state to write, with its justification and risks."""

    cluster_state: ClusterState
    reasons: tuple[str, ...]
    risks: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class RebuildRefusal:
    """Reasons why no cluster state may be written, each with a hint."""

    reasons: tuple[str, ...]


def plan_rebuild(inputs: RebuildInput) -> RebuildPlan | RebuildRefusal:
    """Return the cluster state to write, or the reasons why none may be written.

    The epoch of the new state is above every promised epoch and every timeline that the reports show.
    """
    declared = inputs.data_nodes
    inputs = _apply_newest_membership(inputs)
    known = {name: r for name in inputs.data_nodes if (r := inputs.reports.get(name)) is not None}
    reasons = _find_blockers(inputs, known)
    if len(inputs.data_nodes) == 1:
        # That node will serve alone, and its disk may be from before the growth that the files show.
        unheard = [name for name in declared if inputs.reports.get(name) is None or name in inputs.ignored]
        reasons = _find_blockers(replace(inputs, data_nodes=tuple(sorted({*inputs.data_nodes, *unheard}))), known)
    counted = {name: r for name, r in known.items() if name not in inputs.ignored and r.member is not None}
    if not reasons and not counted:
        reasons = ["no responding agent has a data directory to rebuild the cluster from"]
    if reasons:
        return RebuildRefusal(tuple(reasons))
    if _is_existing_state_valid(inputs, list(known.values())):
        epoch = inputs.existing_state.epoch if inputs.existing_state else 0
        return RebuildRefusal((f"the cluster state of epoch {epoch} is valid: nothing to do",))
    newest = max((r for r in counted.values() if not _has_missed_rejoin(r, inputs, counted)), key=rank_by_wal)
    known_epoch = max(
        [r.promised_epoch for r in known.values()]
        + [r.position.timeline for r in counted.values() if r.position is not None]
        + [inputs.existing_state.epoch if inputs.existing_state is not None else 0, inputs.seen_epoch]
    )
    leader = newest.member
    region = inputs.region
    epoch = known_epoch + 1 if region is None else region.round_up(known_epoch + 1)
    assert leader is not None
    members = frozenset(r.member for r in counted.values() if r.member is not None and r.member != leader)
    phase = EpochPhase.ELECTING
    committed = LeaderConfiguration(leader, known_epoch, Quorum(members, 0))
    if region is not None and not region.is_primary:
        phase = EpochPhase.STANDBY
        committed = LeaderConfiguration(leader, rank_by_wal(newest)[0], NO_QUORUM)
    cluster_state = ClusterState(
        cluster=inputs.cluster,
        cluster_id=str(newest.cluster_id),
        system_identifier=str(newest.system_identifier),
        epoch=epoch,
        phase=phase,
        candidate=None,
        voters=(*inputs.data_nodes, *inputs.witnesses),
        committed=committed,
        witnesses=inputs.witnesses,
        region=region,
        forced_epoch=max((r.membership.forced_epoch for r in known.values() if r.membership), default=0),
        # The files alone are no evidence, because they may predate the cluster's growth.
        may_serve_alone=len(inputs.data_nodes) == 1 and newest.membership is not None and region is None,
    )
    risks = _list_risks(inputs, newest)
    if region is not None and region.is_primary and newest.status is not ServerStatus.PRIMARY:
        risks += (f"if region {region.peer} has been promoted and is unreachable, both regions accept writes",)
    return RebuildPlan(cluster_state, _explain_plan(newest, epoch, inputs), risks)


def _apply_newest_membership(inputs: RebuildInput) -> RebuildInput:
    """Use the voters and the region that the agents remember: files and backups of etcd may predate a change."""
    reports = [r for name, r in inputs.reports.items() if r is not None and name not in inputs.ignored]
    cluster_ids = {r.cluster_id for r in reports if r.node in inputs.data_nodes and r.member is not None}
    seen = [r.membership for r in reports if r.membership is not None and r.cluster_id in cluster_ids]
    is_remembered = bool(seen)
    if inputs.existing_state is not None and inputs.existing_state.cluster_id in cluster_ids:
        seen.append(inputs.existing_state.membership)
    # An ignored node's data is not trusted, but it may be the only one that knows of a demotion.
    ignored = (r for name in inputs.ignored if (r := inputs.reports.get(name)) and r.cluster_id in cluster_ids)
    inputs = replace(inputs, region=select_region([*seen, *(r.membership for r in ignored if r.membership)]))
    if not is_remembered:
        return inputs
    newest = max(seen)
    return replace(inputs, data_nodes=newest.data_nodes, witnesses=newest.witnesses, seen_epoch=newest.version[0])


def select_region(seen: Sequence[Membership]) -> Region | None:
    """Return the current pairing in its highest term. A switchover or rejoin must be requested again."""
    if not seen or (current := max(seen).region) is None:
        return None
    regions = [m.region for m in sorted(seen, reverse=True) if m.region and m.region.peer_id == current.peer_id]
    return replace(max(regions, key=lambda region: region.term), is_switching=False, may_rewind=False)


def _find_blockers(inputs: RebuildInput, known: Mapping[str, NodeReport]) -> list[str]:
    unresponsive = [n for n in inputs.data_nodes if n not in known and n not in inputs.ignored]
    reasons = [
        f"{name}: its agent does not answer and it may have the newest WAL: start it, or use --ignore {name}"
        for name in unresponsive
    ]
    reasons += [f"--ignore {name}: there is no such node" for name in sorted(inputs.ignored - set(inputs.data_nodes))]
    counted = [r for name, r in known.items() if name not in inputs.ignored]
    for r in counted:
        if r.progress is not None or r.observed_state == "rebuilding":
            reasons.append(f"{r.node}: {r.progress or 'its directory is being rebuilt'}; wait until it completes")
        elif r.member is not None and r.position is None:
            reasons.append(f"{r.node}: its end of WAL is not known yet ({r.status.value}); try again in a moment")
    for field_name in ("cluster_id", "system_identifier"):
        values = {getattr(r, field_name) for r in counted if r.member is not None}
        if len(values) > 1:
            reasons.append(f"the agents disagree on the {field_name}: use --ignore for the nodes of the other cluster")
    return reasons


def _is_existing_state_valid(inputs: RebuildInput, known: Sequence[NodeReport]) -> bool:
    """Return whether every responding agent accepts the stored cluster state."""
    if inputs.existing_state is None or any(r.alarm is not None for r in known):
        return False
    return inputs.existing_state.epoch >= max((r.promised_epoch for r in known), default=0)


def _has_missed_rejoin(report: NodeReport, inputs: RebuildInput, counted: Mapping[str, NodeReport]) -> bool:
    """Return whether a node is on a timeline of this standby region that the others have left for a lower one."""
    region = inputs.region
    timeline = rank_by_wal(report)[0]
    if region is None or region.is_primary or region.round_up(timeline) != timeline:
        return False
    running = {r.position.timeline for r in counted.values() if r.position and r.status is ServerStatus.STANDBY}
    foreign = running - {switch.timeline for switch in report.history}
    return any(other < timeline and region.round_up(other) != other for other in foreign)


def rank_by_wal(report: NodeReport) -> tuple[int, int, bool]:
    """Return a sort key that is highest for the newest WAL: timeline, LSN, and whether it is a primary."""
    if report.position is None:
        return 0, 0, False
    is_primary = report.status is ServerStatus.PRIMARY
    # A primary may have written more since its report, so it ranks above every standby on its timeline.
    return report.position.timeline, 2**64 if is_primary else int(report.position.lsn), is_primary


def _explain_plan(newest: NodeReport, epoch: int, inputs: RebuildInput) -> tuple[str, ...]:
    position = newest.position
    end = f"{position.lsn} of timeline {position.timeline}" if position is not None else "?"
    role_text = "is a primary" if newest.status is ServerStatus.PRIMARY else f"is {newest.status.value}"
    state_text = (
        "etcd has no cluster state"
        if inputs.existing_state is None
        else f"the cluster state in etcd has epoch {inputs.existing_state.epoch}"
    )
    result = f"all nodes join the election of epoch {epoch}; {newest.node}, or a node with all of its WAL, is promoted"
    if (region := inputs.region) is not None and region.is_primary:
        result += f"; region {region.peer} remains the standby region"
    elif region is not None:
        role = "remains fenced" if region.is_fenced else f"remains the standby region, with {newest.node} as the relay"
        result = f"no node is promoted: region {region.peer} has the primary, and {inputs.cluster} {role}"
    return (
        state_text,
        f"{newest.node} has the newest WAL: it {role_text}, and its WAL ends at {end}",
        f"epoch {epoch} is above every promised epoch and every timeline",
        result,
    )


def _list_risks(inputs: RebuildInput, newest: NodeReport) -> tuple[str, ...]:
    if not inputs.ignored or (inputs.region is not None and not inputs.region.is_primary):
        return ()
    names = ", ".join(sorted(inputs.ignored))
    quorum = parse_effective_quorum(newest.synchronous_standby_names) if newest.status is ServerStatus.PRIMARY else None
    if quorum is not None and quorum.num_sync > 0 and _cannot_have_led(quorum, inputs.ignored):
        return (
            f"{names}: could not have replaced {newest.node}, which is still the primary, so no acknowledged "
            "commit is lost; it is rewound or cloned when it returns",
        )
    return (
        f"{names}: if it was promoted after the responding nodes or has WAL that they lack, acknowledged commits "
        "are lost when it returns and is rewound; make sure that it is not running",
    )


def _cannot_have_led(quorum: Quorum, ignored: Collection[str]) -> bool:
    """Return whether the ignored members are too few to have held an election without the primary."""
    return sum(m.node in ignored for m in quorum.members) < quorum.participants_needed
