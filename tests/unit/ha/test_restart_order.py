"""The order of a rolling restart."""

from dataclasses import replace

import pytest

from holdfast.core.model.cluster_config import NEW_BINARIES, ClusterConfig, NodeConfigStatus
from holdfast.core.model.cluster_state import Member, Quorum
from holdfast.ha.restart_order import is_needed_by_quorum, is_standby_ready, plan_rolling_restart
from tests.support.ha.builders import N1, N2, at, observation, peer, report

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


def test_standby_is_ready_only_while_it_streams_has_caught_up_and_is_in_the_quorum() -> None:
    o = observation(peers={"n1": replace(peer(N1), last_poll_succeeded=True)})
    assert is_standby_ready(o, report(N2))
    assert not is_standby_ready(o, report(N2, streaming=False))
    assert not is_standby_ready(replace(o, peers={}), report(N2))
    ahead = replace(peer(N1, position=at(1, 1 << 30)), last_poll_succeeded=True)
    assert not is_standby_ready(replace(o, peers={"n1": ahead}), report(N2))
    cloned = Member("n2", "0000000f")
    assert not is_standby_ready(replace(o, member=cloned), report(cloned))
