"""What the loss of a node would mean now."""

from __future__ import annotations

from dataclasses import replace

from holdfast.config.policy import DEFAULT_POLICY, Durability, Policy, PromotionMode
from holdfast.ha.failover_forecast import ClusterForecast, ClusterSnapshot, DurationEstimate, build_forecast
from holdfast.model.cluster_state import ClusterState, EpochPhase, LeaderConfiguration, Quorum
from holdfast.model.node_health import DiskSpace, NodeHealth
from holdfast.model.node_report import HealthState, NodeReport
from holdfast.model.server_view import ServerStatus
from tests.support.ha.builders import BOTH, N1, N2, N3, at, register, report, verdict

LAST = DurationEstimate(700, "the last failover")
LEADING = report(N1, status=ServerStatus.PRIMARY, streaming=False, position=at(1, 500))
WHOLE: dict[str, NodeReport | None] = {
    "n1": LEADING,
    "n2": report(N2, position=at(1, 480)),
    "n3": report(N3, position=at(1, 500)),
}


def look(
    reports: dict[str, NodeReport | None], of: ClusterState | None = None, policy: Policy = DEFAULT_POLICY
) -> ClusterForecast:
    return build_forecast(ClusterSnapshot(of or register(), reports, policy, LAST))


def test_a_whole_cluster_loses_nothing_and_the_one_with_the_most_log_takes_over() -> None:
    found = look(WHOLE)
    takeover = found.on_primary_loss
    assert (found.primary, takeover.candidate, takeover.rpo_bytes, takeover.rto) == ("n1", "n3", 0, LAST)
    assert takeover.blockers == ()


def test_a_second_loss_that_nobody_could_confirm() -> None:
    for loss in look(WHOLE).on_standby_loss:
        assert loss.writes_continue
        assert loss.subsequent_failover.candidate is None
        assert "only 1 of 3 voters would be left" in loss.subsequent_failover.blockers[0]


def test_a_silent_agent_stands_in_the_way() -> None:
    found = look({**WHOLE, "n3": None})
    assert found.on_primary_loss.candidate is None
    assert "1 of the 2 synchronous standbys could join the election, but 2 are needed" in found.on_primary_loss.reason
    assert "n3: its agent does not answer" in found.on_primary_loss.blockers
    by_node = {loss.node: loss for loss in found.on_standby_loss}
    assert not by_node["n2"].writes_continue


def test_what_stands_in_the_way_is_named() -> None:
    full = NodeHealth(data_space=DiskSpace(1, 10, "a"), wal_space=DiskSpace(10**12, 10**13, "b"))
    sick = replace(WHOLE["n2"] or LEADING, dcs_connected=False, streaming=False, health=full)
    obstacles = look({**WHOLE, "n2": sick}).on_primary_loss.blockers
    assert obstacles[:3] == (
        "n2: cannot reach etcd",
        "n2: does not stream (standby)",
        "n2: its data disk is nearly full",
    )
    alarmed = replace(WHOLE["n2"] or LEADING, alarm="the register is older than this node's promise")
    found = look({**WHOLE, "n2": alarmed}).on_primary_loss
    assert found.candidate is None
    assert found.blockers[0].startswith("n2: alarm: ")


def test_local_commits_may_lose_what_the_candidate_lacks() -> None:
    degraded = replace(register(), committed=LeaderConfiguration(N1, 1, Quorum(BOTH.members, 0)))
    loose = Policy(durability=Durability.ASYNCHRONOUS, max_failover_lag_bytes=100)
    behind: dict[str, NodeReport | None] = {**WHOLE, "n3": report(N3, position=at(1, 470))}
    takeover = look(behind, degraded, loose).on_primary_loss
    assert (takeover.candidate, takeover.rpo_bytes) == ("n2", 20)
    assert any("until the lease expires" in words for words in takeover.blockers)
    tight = Policy(durability=Durability.ASYNCHRONOUS, max_failover_lag_bytes=10)
    assert look(behind, degraded, tight).on_primary_loss.candidate is None


def test_what_policy_asks_for_first_is_told() -> None:
    careful = Policy(promotion=PromotionMode.APPROVED, paused=True)
    takeover = look(WHOLE, policy=careful).on_primary_loss
    assert "the policy requires approval: a failover waits for `holdfast approve`" in takeover.blockers
    assert takeover.candidate is None
    assert takeover.reason == "the cluster is paused by policy: there is no failover until `holdfast resume`"


def test_nobody_takes_over_when_too_few_are_left_to_agree() -> None:
    watched = replace(register(), voters=("n1", "n2", "n3", "w1", "w2"), witnesses=("w1", "w2"))
    takeover = look({**WHOLE, "w1": None, "w2": None}, watched).on_primary_loss
    assert takeover.candidate is None
    assert takeover.reason.startswith("only 2 of 5 voters would be left, and 3 must agree")


def test_five_nodes_survive_a_standby_and_then_the_primary() -> None:
    from holdfast.model.cluster_state import Member

    others = [N2, N3, Member("n4", "00000004"), Member("n5", "00000005")]
    five = replace(
        register(),
        voters=("n1", "n2", "n3", "n4", "n5"),
        committed=LeaderConfiguration(N1, 1, Quorum(frozenset(others), 2)),
    )
    reports: dict[str, NodeReport | None] = {"n1": LEADING, **{m.node: report(m, position=at(1, 500)) for m in others}}
    assert all(loss.subsequent_failover.candidate is not None for loss in look(reports, five).on_standby_loss)


def test_while_the_primary_is_lost_it_is_told_who_can_take_over() -> None:
    lost = verdict(HealthState.UNREACHABLE)
    alone: dict[str, NodeReport | None] = {
        "n1": None,
        "n2": report(N2, position=at(1, 480), streaming=False, health_status=lost),
        "n3": report(N3, position=at(1, 500), streaming=False),
    }
    assert look(alone).primary_failure is None  # one of three voters
    assert "n2: does not stream (standby)" in look(alone).on_primary_loss.blockers
    agreed = {**alone, "n3": replace(alone["n3"] or LEADING, health_status=lost)}
    found = look(agreed, policy=Policy(promotion=PromotionMode.APPROVED))
    assert (found.primary_failure, found.on_primary_loss.candidate, found.on_standby_loss) == ("unreachable", "n3", ())
    assert found.on_primary_loss.blockers == ("the policy requires approval: a failover waits for `holdfast approve`",)


def test_while_nobody_serves_there_is_nothing_to_foretell() -> None:
    found = look(WHOLE, register(2, EpochPhase.ELECTING))
    assert (found.primary, found.on_primary_loss.candidate, found.on_standby_loss) == (None, None, ())
