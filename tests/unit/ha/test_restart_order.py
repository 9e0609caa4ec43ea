"""The order of a rolling restart."""

from __future__ import annotations

from dataclasses import replace

import pytest

from holdfast.core.model.cluster_config import NEW_BINARIES, ClusterConfig, NodeConfigStatus
from holdfast.core.model.cluster_state import Member, Quorum
from holdfast.ha.restart_order import is_needed_by_quorum, plan_rolling_restart

CURRENT = NodeConfigStatus(ClusterConfig())
RAISED = replace(CURRENT, pending_restart=("max_connections",), pending_increases=("max_connections",))
LOWERED = replace(CURRENT, pending_restart=("max_wal_senders",), pending_decreases=("max_wal_senders",))
UPGRADED = replace(LOWERED, pending_restart=("max_wal_senders", NEW_BINARIES))


@pytest.mark.parametrize(
    ("statuses", "due", "expected"),
    [
        ((CURRENT, CURRENT, CURRENT), "", []),
        ((CURRENT, CURRENT, CURRENT), "abc", ["b standby", "c standby", "a switchover"]),
        ((RAISED, CURRENT, RAISED), "", ["c standby", "a switchover"]),
        ((LOWERED, LOWERED, LOWERED), "", ["a in place", "b standby", "c standby"]),
        ((CURRENT, CURRENT, LOWERED), "", ["c standby"]),
        ((UPGRADED, UPGRADED, LOWERED), "", ["b standby", "a in place", "b standby", "c standby"]),
    ],
)
def test_plan_keeps_standby_limits_at_least_as_high_as_the_primarys(
    statuses: tuple[NodeConfigStatus, ...], due: str, expected: list[str]
) -> None:
    steps = plan_rolling_restart("a", dict(zip("abc", statuses, strict=True)), list(due))
    assert [f"{step.node} {step.method}" for step in steps] == expected


def test_only_the_last_streaming_member_is_needed_by_the_quorum() -> None:
    b, c = Member("b", "00000001"), Member("c", "00000002")
    quorum = Quorum(frozenset({b, c}), 1)
    assert not is_needed_by_quorum("b", quorum, [b, c])
    assert is_needed_by_quorum("b", quorum, [b])
    assert not is_needed_by_quorum("c", quorum, [b])
