"""The HA loop uses its short interval exactly while clients wait for its next iteration."""

from typing import Any

import pytest

from holdfast.agent.poll_interval import needs_fast_polling
from holdfast.core.model.cluster_state import EpochPhase
from holdfast.ha.state_table import GoalState, ObservedState
from tests.support.agent.context import fake
from tests.support.ha.builders import NOW_MS, TIMEOUTS, make_state, observation, standby

ELECTING = make_state(2, EpochPhase.ELECTING)
ATTACHED = ObservedState.ATTACHED


@pytest.mark.parametrize(
    ("observed", "goal", "changes", "is_fast"),
    [
        (ATTACHED, GoalState.FOLLOW, {}, False),
        (ObservedState.STARTING, GoalState.FOLLOW, {}, True),
        (ATTACHED, GoalState.PROMOTE, {}, True),
        (ATTACHED, GoalState.PROMOTE, {"cluster_state": None}, False),
        (ATTACHED, GoalState.PROMOTE, {"progress_ms": NOW_MS - TIMEOUTS.promotion_timeout_ms + 1}, True),
        (ATTACHED, GoalState.PROMOTE, {"progress_ms": NOW_MS - TIMEOUTS.promotion_timeout_ms}, False),
        (ATTACHED, GoalState.FOLLOW_CANDIDATE, {"cluster_state": ELECTING}, True),
        (ATTACHED, GoalState.FOLLOW_CANDIDATE, {"cluster_state": ELECTING, "server": standby(2, 100)}, False),
        (ObservedState.DETACHED, GoalState.FOLLOW_CANDIDATE, {}, True),
        (ObservedState.STOPPED, GoalState.FOLLOW_CANDIDATE, {}, False),
        (ATTACHED, GoalState.AWAIT_ELECTION, {"cluster_state": ELECTING}, False),
        (ATTACHED, GoalState.AWAIT_ELECTION, {"cluster_state": ELECTING, "candidate_ready_since_ms": 1}, True),
        (ATTACHED, GoalState.FOLLOW, {"cluster_state": make_state().with_switchover_target("n2")}, True),
        (ATTACHED, GoalState.FOLLOW, {"cluster_state": make_state().with_switchover_target("n3")}, False),
    ],
)
def test_short_interval(observed: ObservedState, goal: GoalState, changes: dict[str, Any], is_fast: bool) -> None:
    o = observation(**{"progress_ms": NOW_MS, **changes})
    assert needs_fast_polling(o, fake(observed_state=observed, goal_state=goal)) is is_fast
    assert not needs_fast_polling(o, None)
