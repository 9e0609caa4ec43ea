"""Forecast of the consequences of losing a node."""

from dataclasses import replace

from holdfast.core.config.policy import DEFAULT_POLICY, Durability, Policy, PromotionMode
from holdfast.core.model.cluster_state import ClusterState, EpochPhase, LeaderConfiguration, Quorum
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.node_health import DiskSpace, NodeHealth
from holdfast.core.model.node_report import HealthState, NodeReport
from holdfast.core.model.server_view import ServerStatus
from holdfast.ha.failover_forecast import ClusterForecast, ClusterSnapshot, DurationEstimate, build_forecast
from tests.support.ha.builders import BOTH, N1, N2, N3, at, make_health, make_state, report

LAST = DurationEstimate(700, "the last failover")
LEADING = report(N1, status=ServerStatus.PRIMARY, streaming=False, position=at(1, 500))
HEALTHY: dict[str, NodeReport | None] = {
    "n1": LEADING,
    "n2": report(N2, position=at(1, 480)),
    "n3": report(N3, position=at(1, 500)),
}


def forecast_for(
    reports: dict[str, NodeReport | None], state: ClusterState | None = None, policy: Policy = DEFAULT_POLICY
) -> ClusterForecast:
    return build_forecast(ClusterSnapshot(state or make_state(), reports, policy, LAST))


def test_healthy_cluster_promotes_most_advanced_standby_without_loss() -> None:
    forecast = forecast_for(HEALTHY)
    failover = forecast.on_primary_loss
    assert (forecast.primary, failover.candidate, failover.rpo_bytes, failover.rto) == ("n1", "n3", 0, LAST)
    assert failover.blockers == ()


def test_findings_of_primary_that_weaken_durability_are_listed() -> None:
    findings = (
        Finding("durability_opt_out", Severity.WARNING, "a subscription does not wait"),
        Finding("hba_edited", Severity.WARNING, "pg_hba.conf has been edited"),
    )
    forecast = forecast_for({**HEALTHY, "n1": replace(LEADING, findings=findings)})
    assert forecast.durability_risks == ("a subscription does not wait.",)


def test_standby_loss_keeps_writes_but_prevents_next_failover() -> None:
    for loss in forecast_for(HEALTHY).on_standby_loss:
        assert loss.writes_continue
        assert loss.subsequent_failover.candidate is None
        assert "only 1 of 3 voters would be left" in loss.subsequent_failover.blockers[0]


def test_unreachable_agent_blocks_failover() -> None:
    forecast = forecast_for({**HEALTHY, "n3": None})
    assert forecast.on_primary_loss.candidate is None
    assert (
        "1 of the 2 synchronous standbys could join the election, but 2 are needed" in forecast.on_primary_loss.reason
    )
    assert "n3: its agent does not answer" in forecast.on_primary_loss.blockers
    by_node = {loss.node: loss for loss in forecast.on_standby_loss}
    assert not by_node["n2"].writes_continue


def test_blockers_name_node_and_cause() -> None:
    full = NodeHealth(data_space=DiskSpace(1, 10, "a"), wal_space=DiskSpace(10**12, 10**13, "b"))
    faulty = replace(HEALTHY["n2"] or LEADING, dcs_connected=False, streaming=False, health=full)
    blockers = forecast_for({**HEALTHY, "n2": faulty}).on_primary_loss.blockers
    assert blockers[:3] == (
        "n2: cannot reach etcd",
        "n2: does not stream (standby)",
        "n2: its data disk is nearly full",
    )
    tolerant = forecast_for({**HEALTHY, "n2": replace(faulty, disk_low_bytes=0)})
    assert "n2: its data disk is nearly full" not in tolerant.on_primary_loss.blockers
    alarmed = replace(HEALTHY["n2"] or LEADING, alarm="the cluster state is outdated")
    forecast = forecast_for({**HEALTHY, "n2": alarmed}).on_primary_loss
    assert forecast.candidate is None
    assert forecast.blockers[0].startswith("n2: alarm: ")


def test_asynchronous_rpo_is_candidate_lag() -> None:
    degraded = replace(make_state(), committed=LeaderConfiguration(N1, 1, Quorum(BOTH.members, 0)))
    loose = Policy(durability=Durability.ASYNCHRONOUS, max_failover_lag_bytes=100)
    behind: dict[str, NodeReport | None] = {**HEALTHY, "n3": report(N3, position=at(1, 470))}
    failover = forecast_for(behind, degraded, loose).on_primary_loss
    assert (failover.candidate, failover.rpo_bytes) == ("n2", 20)
    assert any("until the lease expires" in blocker for blocker in failover.blockers)
    tight = Policy(durability=Durability.ASYNCHRONOUS, max_failover_lag_bytes=10)
    assert forecast_for(behind, degraded, tight).on_primary_loss.candidate is None


def test_pause_and_approval_are_reported() -> None:
    careful = Policy(promotion=PromotionMode.APPROVED, paused=True)
    failover = forecast_for(HEALTHY, policy=careful).on_primary_loss
    assert "the policy requires approval: a failover waits for `holdfast failover approve`" in failover.blockers
    assert failover.candidate is None
    assert failover.reason == "the cluster is paused by policy: there is no failover until `holdfast resume`"


def test_no_candidate_without_voter_majority() -> None:
    watched = replace(make_state(), voters=("n1", "n2", "n3", "w1", "w2"), witnesses=("w1", "w2"))
    failover = forecast_for({**HEALTHY, "w1": None, "w2": None}, watched).on_primary_loss
    assert failover.candidate is None
    assert failover.reason.startswith("only 2 of 5 voters would be left, and 3 must agree")


def test_five_nodes_survive_loss_of_standby_then_primary() -> None:
    from holdfast.core.model.cluster_state import Member

    others = [N2, N3, Member("n4", "00000004"), Member("n5", "00000005")]
    five = replace(
        make_state(),
        voters=("n1", "n2", "n3", "n4", "n5"),
        committed=LeaderConfiguration(N1, 1, Quorum(frozenset(others), 2)),
    )
    reports: dict[str, NodeReport | None] = {"n1": LEADING, **{m.node: report(m, position=at(1, 500)) for m in others}}
    assert all(loss.subsequent_failover.candidate is not None for loss in forecast_for(reports, five).on_standby_loss)


def test_forecast_names_candidate_after_primary_failure() -> None:
    lost = make_health(HealthState.UNREACHABLE)
    alone: dict[str, NodeReport | None] = {
        "n1": None,
        "n2": report(N2, position=at(1, 480), streaming=False, health_status=lost),
        "n3": report(N3, position=at(1, 500), streaming=False),
    }
    assert forecast_for(alone).primary_failure is None  # one of three voters
    assert "n2: does not stream (standby)" in forecast_for(alone).on_primary_loss.blockers
    agreed = {**alone, "n3": replace(alone["n3"] or LEADING, health_status=lost)}
    forecast = forecast_for(agreed, policy=Policy(promotion=PromotionMode.APPROVED))
    assert (forecast.primary_failure, forecast.on_primary_loss.candidate, forecast.on_standby_loss) == (
        "unreachable",
        "n3",
        (),
    )
    assert forecast.on_primary_loss.blockers == (
        "the policy requires approval: a failover waits for `holdfast failover approve`",
    )


def test_forecast_is_empty_during_election() -> None:
    forecast = forecast_for(HEALTHY, make_state(2, EpochPhase.ELECTING))
    assert (forecast.primary, forecast.on_primary_loss.candidate, forecast.on_standby_loss) == (None, None, ())
