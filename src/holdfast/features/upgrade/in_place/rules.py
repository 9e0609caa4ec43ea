"""The decisions of an upgrade in place (docs/internals/upgrade-in-place.md).

These invariants hold:

- The upgrade is committed only if every data node has a durable converted directory.
- A node gives up either of its two directories only for a cluster state that rules that one out for good.
"""

from collections.abc import Iterator, Mapping
from enum import Enum, auto

from holdfast.core.config.policy import Policy
from holdfast.core.model.cluster_state import ClusterState, ClusterStateVersion
from holdfast.core.model.node_report import NodeReport
from holdfast.features.upgrade.local.types import Converted, Stage
from holdfast.features.upgrade.timeouts import InPlaceUpgradeTimeouts
from holdfast.ha.election import switchover_timeout_ms
from holdfast.ha.health_checks import CANNOT_PARTICIPATE, STALE_DATA, find_finding
from holdfast.ha.observation import Observation, PeerState
from holdfast.ha.state_table import ObservedState

_STATUS_HINT = "see `holdfast status`"


class DirectoryAction(Enum):
    """The treatment of a data directory on which no operation is running."""

    RELEASE = auto()
    """It has one usable version, which the HA loop may manage."""
    WAIT = auto()
    REVERT = auto()
    ACTIVATE = auto()


def decide_directory_action(stage: Stage, converted: Converted | None, state: ClusterState | None) -> DirectoryAction:
    """Decide by ``state``, which is None unless it is valid, and so no older than the start of the conversion."""
    if stage in (Stage.RETIRING, Stage.INSTALLING):
        return DirectoryAction.ACTIVATE
    if stage is Stage.CONVERTING:
        return DirectoryAction.REVERT  # the node has not reported success, so there can be no commit
    if stage is not Stage.READY:
        return DirectoryAction.RELEASE
    if state is None or converted is None:
        return DirectoryAction.WAIT
    if state.system_identifier == converted.system_identifier:
        return DirectoryAction.ACTIVATE
    is_abandoned = state.system_identifier == converted.old_system_identifier and not state.is_converting
    return DirectoryAction.REVERT if is_abandoned else DirectoryAction.WAIT


def find_interruption(o: Observation, attempt: ClusterStateVersion) -> str | None:
    """Return why the work on a conversion must end, or None."""
    state = o.cluster_state
    if state is None or o.state_problem is not None:
        return "the cluster state is not valid"
    if state.version > attempt:
        return "it was cancelled by the operator, or by the voters for lack of progress"
    for name in state.data_nodes if state.leader == o.member else ():
        responded_ms = o.peers.get(name, PeerState()).responded_ms or 0
        if name != o.node and o.now_ms - responded_ms >= switchover_timeout_ms(o):
            return f"the agent of {name} does not respond"
    return None


def compute_time_limit_s(estimate_s: float) -> float:
    """Return the time after which a conversion is taken to hang."""
    return max(InPlaceUpgradeTimeouts.min_conversion_s, InPlaceUpgradeTimeouts.estimate_factor * estimate_s)


def list_blockers(
    state: ClusterState | None, policy: Policy, reports: Mapping[str, NodeReport | None]
) -> Iterator[str]:
    """Yield the reasons why the cluster cannot be upgraded now, each with a hint. ``reports`` are the voters'."""
    if state is not None and state.region is not None:
        yield (
            f"the cluster is paired with region {state.region.peer}, which could not follow the new version: "
            "run `holdfast region remove`, and add an empty region after the upgrade"
        )
        return
    if state is None or state.leader is None or state.switchover_target is not None:
        yield f"no primary is serving: {_STATUS_HINT}"
        return
    if policy.paused:
        yield "the cluster is paused: run `holdfast resume`"
    if state.node_change is not None:
        yield f"`holdfast node {state.node_change.operation}` of {state.node_change.node} is unfinished: complete it"
    for name in state.voters:
        if (report := reports.get(name)) is None:
            yield f"the agent of {name} does not respond: start it, or run `holdfast node remove {name}`"
        elif name in state.data_nodes and (problem := _find_node_problem(report, state)):
            yield f"{name} {problem}"


def _find_node_problem(report: NodeReport, state: ClusterState) -> str | None:
    if alarm := report.alarm or find_finding(report, CANNOT_PARTICIPATE | STALE_DATA):
        return f"raises an alarm: {alarm}"
    if not report.dcs_connected:
        return f"cannot reach etcd: {_STATUS_HINT}"
    if report.pending_restart:
        return f"has a pending restart ({', '.join(report.pending_restart)}): run `holdfast restart --rolling`"
    return (
        None if _is_serving(report, state) else f"neither accepts writes nor streams from the primary: {_STATUS_HINT}"
    )


def list_missing_nodes(state: ClusterState, reports: Mapping[str, NodeReport | None]) -> list[str]:
    """Return the nodes that are not known to serve with the data directory that ``state`` names."""
    return [
        name
        for name, report in reports.items()
        if report is None or report.system_identifier != state.system_identifier or not _is_serving(report, state)
    ]


def _is_serving(report: NodeReport, state: ClusterState) -> bool:
    if report.member == state.leader:
        return report.observed_state == ObservedState.WRITABLE
    return report.observed_state == ObservedState.ATTACHED and report.streaming and report.is_wal_verified


def describe_durability(state: ClusterState) -> str:
    """Return the sentence that tells when commits are as durable as before the upgrade."""
    if state.is_single_node:
        return "The cluster has no standby. New commits have a second copy only once a new backup is complete."
    if state.committed.quorum.num_sync == 0:
        return "Every standby has all data before the first write. Replication is asynchronous, as it is now."
    return "Every standby has all data before the first write, and commits wait for standbys from the first write on."
