"""Preconditions of a planned restart, and the order of a rolling one."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from enum import StrEnum

from holdfast.core.config.policy import Policy
from holdfast.core.model.cluster_config import NEW_BINARIES, NodeConfigStatus
from holdfast.core.model.cluster_state import ClusterState, Member, Quorum
from holdfast.core.model.node_report import NodeReport
from holdfast.core.model.server_view import ServerStatus
from holdfast.ha.health_checks import STALE_DATA, find_finding, measure_replay_lag_bytes
from holdfast.ha.observation import Observation
from holdfast.ha.sync_standbys import CATCH_UP_BYTES
from holdfast.ha.zones import ZoneRule


class RestartMethod(StrEnum):
    """The way in which a node is restarted."""

    STANDBY = "standby"
    SWITCHOVER = "switchover"
    """The primary switches over, and starts again as a standby."""
    IN_PLACE = "in place"
    """The primary restarts and keeps its role, while the proxies hold new statements."""
    AGENT = "agent"
    """Only the agent or witness restarts, with the installed version of Holdfast."""


@dataclass(frozen=True, slots=True)
class RestartStep:
    """The restart of one node."""

    node: str
    method: RestartMethod

    def __str__(self) -> str:
        return {
            RestartMethod.STANDBY: f"restart the standby {self.node}",
            RestartMethod.SWITCHOVER: f"switch over, which restarts {self.node} as a standby",
            RestartMethod.IN_PLACE: f"restart the primary {self.node} while the proxies hold new statements",
            RestartMethod.AGENT: f"restart the agent of {self.node}, but not PostgreSQL",
        }[self.method]


def plan_rolling_restart(
    primary: str | None, nodes: Mapping[str, NodeConfigStatus], due: Collection[str], *, can_switch_over: bool = True
) -> list[RestartStep]:
    """Return the steps that restart the nodes in ``due`` and those with a pending restart.

    Standbys go first, because they need at least the primary's limits and should not run older binaries. A limit cannot
    be lowered by a switchover, since every standby runs with the old primary's value. The primary then restarts in
    place, and the standbys after it. ``primary`` is None in a standby region.
    """
    selected = [name for name, status in nodes.items() if name in due or status.pending_restart]
    standbys = [RestartStep(name, RestartMethod.STANDBY) for name in selected if name != primary]
    if primary is None or primary not in selected:
        return standbys
    if not nodes[primary].pending_decreases:
        method = RestartMethod.SWITCHOVER if can_switch_over else RestartMethod.IN_PLACE
        return [*standbys, RestartStep(primary, method)]
    early = [s for s in standbys if nodes[s.node].pending_increases or NEW_BINARIES in nodes[s.node].pending_restart]
    return [*early, RestartStep(primary, RestartMethod.IN_PLACE), *standbys]


def is_needed_by_quorum(node: str, quorum: Quorum, streaming: Collection[Member]) -> bool:
    """Return whether too few standbys could confirm a commit without ``node``, although it is one that can now."""
    present = quorum.members & frozenset(streaming)
    others = [member for member in present if member.node != node]
    return len(others) < min(len(present), quorum.num_sync)


def has_regained_quorum_place(policy: Policy, state: ClusterState, node: str, member: Member | None) -> bool:
    """Return whether a standby is in the quorum, or is kept out of it by its tags or by the primary's zone."""
    is_excluded = ZoneRule(policy, state.data_nodes).excludes(state.committed.leader.node, node)
    return member in state.committed.quorum.members or is_excluded or not policy.is_promotable(node)


def is_standby_ready(o: Observation, own: NodeReport) -> bool:
    """Return whether the standby that reports ``own`` has caught up, so that another node may be stopped."""
    state = o.cluster_state
    if state is None or not own.streaming or find_finding(own, STALE_DATA) is not None:
        return False
    lag_bytes = measure_replay_lag_bytes(o, own)
    if lag_bytes is None or lag_bytes > CATCH_UP_BYTES:
        return False
    return state.relay is not None or has_regained_quorum_place(o.policy, state, o.node, o.member)


def find_restart_blocker(o: Observation) -> str | None:
    """Return why the local server cannot be restarted now, or None."""
    state = o.cluster_state
    if state is None or o.state_problem is not None or state.upstream_node is None:
        return (state and state.no_primary_reason) or "there is no primary: wait until `holdfast status` shows one"
    if o.policy.paused:
        return "the cluster is paused: `holdfast resume` first"
    if state.switchover_target is not None:
        return "a switchover is in progress: wait until it has ended"
    if o.server.status is not (ServerStatus.PRIMARY if state.leader == o.member else ServerStatus.STANDBY):
        return f"its server is {o.server.status.value}: see `holdfast status`"
    return None


def find_agent_restart_blocker(o: Observation) -> str | None:
    """Return why the cluster cannot do without this voter for a few seconds, or None."""
    state = o.cluster_state
    if o.rebuilding:
        return "a clone or rewind is running: wait until it has ended"
    if state is not None and (not (state.leader or state.relay) or state.switchover_target is not None):
        return None if o.policy.paused else "a failover or switchover is in progress: wait, or run `holdfast pause`"
    return None


def select_own_node(o: Observation, requested: str | None) -> tuple[str | None, str]:
    """Select the primary as the target of its own switchover, which restarts it. See `select_switchover_target`."""
    blocker = find_restart_blocker(o)
    if blocker is not None or o.cluster_state is None or o.cluster_state.leader != o.member:
        return None, blocker or "this node is not the primary"
    return o.node, "the primary restarts in place"
