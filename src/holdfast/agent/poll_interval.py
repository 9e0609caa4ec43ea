"""The choice between the HA loop's normal and short interval."""

from holdfast.core.model.cluster_state import EpochPhase
from holdfast.ha.observation import Observation
from holdfast.ha.region import find_final_position
from holdfast.ha.state_table import GoalState, NodeDecision, ObservedState


def needs_fast_polling(o: Observation | None, decision: NodeDecision | None) -> bool:
    """Return whether a role change is in progress, so that clients are waiting for the next iteration."""
    if o is None or decision is None or o.cluster_state is None:
        return False
    if o.remote is not None and o.remote.reports and find_final_position(o.region, o.remote) is not None:
        return True
    if o.now_ms - o.progress_ms >= o.timeouts.promotion_timeout_ms:
        return False
    transitional = (
        ObservedState.STARTING,
        ObservedState.BARRIER_SET,
        ObservedState.BARRIER_WRITTEN,
        ObservedState.BARRIER_REPLICATED,
    )
    urgent = decision.goal_state in (GoalState.JOIN_ELECTION, GoalState.PROMOTE, GoalState.SWITCHOVER)
    position = o.server.position
    on_new_timeline = (
        decision.observed_state is ObservedState.ATTACHED
        and position is not None
        and position.timeline == o.cluster_state.epoch
    )
    unattached = (
        decision.goal_state is GoalState.FOLLOW_CANDIDATE
        and decision.observed_state is not ObservedState.STOPPED
        and not on_new_timeline
    )
    electing = o.cluster_state.phase is EpochPhase.ELECTING and o.candidate_ready_since_ms is not None
    is_switchover_target = o.cluster_state.phase is EpochPhase.SERVING and o.cluster_state.switchover_target == o.node
    return decision.observed_state in transitional or urgent or unattached or electing or is_switchover_target
