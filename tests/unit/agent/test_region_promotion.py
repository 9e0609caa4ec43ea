"""The wait for the candidate in a request to promote a region."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from holdfast.agent.operator_requests import CONCURRENT_CHANGE_MESSAGE, ClusterControl
from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.ha.observation import Observation
from holdfast_lab.memory_dcs import MemoryDcs
from tests.support.ha.builders import N2, N3, at, peer
from tests.unit.agent.test_operator_requests import stale_control
from tests.unit.ha.test_region import DR, relay, with_region

PROMOTE = {"operation": "promote", "fencing": "by hand"}


def create_control(observations: list[Observation]) -> ClusterControl:
    """Return a control that sees the given observations in turn."""
    control = stale_control(MemoryDcs("main"), "n1")
    control._last_observation = Mock(side_effect=observations)
    return control


def unpromotable_relay(relay_lsn: int, follower_lsn: int) -> Observation:
    """Return the observation of a relay that is not promotable, and whose followers do not stream."""
    followers = {
        member.node: peer(member, position=at(1, follower_lsn), streaming=False, goal_state="follow_relay")
        for member in (N2, N3)
    }
    policy = DEFAULT_POLICY.with_changes({"nodes": {"n1": {"promotable": False}}})
    return relay(relay_lsn, peers=followers, policy=policy)


@pytest.mark.parametrize("skip_archive", [False, True])
async def test_promotion_waits_for_a_follower_that_reconnects_to_an_unpromotable_relay(skip_archive: bool) -> None:
    behind = unpromotable_relay(0xC0, 0x80)
    control = create_control([behind, behind, behind, unpromotable_relay(0xF0, 0xC0)])
    ok, message = await control.change_region({**PROMOTE, "skip_archive": skip_archive})
    assert (ok, message) == (True, "n3 becomes the primary, with WAL to 0/C0 on timeline 1")


async def test_promotion_is_refused_if_the_region_changes_during_the_wait() -> None:
    behind = unpromotable_relay(0xC0, 0x80)
    control = create_control([behind, replace(behind, cluster_state=with_region(DR, term=3))])
    assert await control.change_region(PROMOTE) == (False, CONCURRENT_CHANGE_MESSAGE)


async def test_promotion_is_refused_while_no_promotable_node_has_the_wal_of_the_relay(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("holdfast.agent.operator_requests.REGION_CANDIDATE_TIMEOUT_MS", 0)
    behind = unpromotable_relay(0xC0, 0x80)
    control = create_control([behind, replace(behind, policy=DEFAULT_POLICY)])
    ok, message = await control.change_region(PROMOTE)
    assert not ok
    assert "has WAL to 0/C0" in message
    assert (await control.change_region(PROMOTE))[0]
