"""Forecast of the consequences of losing a node."""

from dataclasses import replace
from typing import Any

import pytest

from holdfast.core.config.policy import DEFAULT_POLICY, Durability, Policy, PromotionMode
from holdfast.core.model.cluster_state import ClusterState, EpochPhase, LeaderConfiguration, Member, Quorum, Region
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.lease import LeaseRecord
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.node_health import DiskSpace, NodeHealth
from holdfast.core.model.node_report import HealthState, NodeReport
from holdfast.core.model.region_health import RegionHealth, RegionRole
from holdfast.core.model.server_view import ServerStatus
from holdfast.ha.failover_forecast import (
    ClusterForecast,
    ClusterSnapshot,
    DurationEstimate,
    build_forecast,
    list_unknown_nodes,
    simulate_prevote,
    summarize_region,
)
from holdfast.ha.health_checks import HealthCondition
from tests.support.ha.builders import (
    ASYNCHRONOUS,
    BOTH,
    DEGRADING,
    N1,
    N2,
    N3,
    N4,
    N5,
    PAUSED,
    any_of,
    at,
    make_health,
    make_larger_state,
    make_state,
    recloned,
    report,
    unpromotable,
)
from tests.support.ha.tables import cases, list_names, list_numbers
from tests.support.messages import assert_facts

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
    for blocker, cause in zip(blockers[:3], ("etcd", "stream (standby)", "data disk"), strict=True):
        assert_facts(blocker, "n2", cause)
    tolerant = forecast_for({**HEALTHY, "n2": replace(faulty, disk_low_bytes=0)})
    assert "disk" not in str(tolerant.on_primary_loss.blockers)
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
    assert_facts(failover.blockers, "`holdfast failover approve`")
    assert failover.candidate is None
    assert_facts(failover.reason, "paused", "`holdfast resume`")


def test_no_candidate_without_voter_majority() -> None:
    watched = replace(make_state(), voters=("n1", "n2", "n3", "w1", "w2"), witnesses=("w1", "w2"))
    failover = forecast_for({**HEALTHY, "w1": None, "w2": None}, watched).on_primary_loss
    assert failover.candidate is None
    assert failover.reason.startswith("only 2 of 5 voters would be left, and 3 must agree")


def test_five_nodes_survive_loss_of_standby_then_primary() -> None:
    others = [N2, N3, N4, N5]
    five = make_larger_state(5, 2)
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
    (blocker,) = forecast.on_primary_loss.blockers
    assert_facts(blocker, "`holdfast failover approve`")


def test_forecast_is_empty_during_election() -> None:
    forecast = forecast_for(HEALTHY, make_state(2, EpochPhase.ELECTING))
    assert (forecast.primary, forecast.on_primary_loss.candidate, forecast.on_standby_loss) == (None, None, ())


ASYNC = make_state().with_quorum(any_of(0, N2, N3))
REGION = make_state(1, EpochPhase.STANDBY)
MEASURED = RegionHealth(RegionRole.STANDBY, "other", 1, True, lag_bytes=7)


def with_report(node: str, **changes: Any) -> dict[str, NodeReport | None]:
    return {**HEALTHY, node: replace(HEALTHY[node] or LEADING, **changes)}


@cases(
    "reports, state, candidate, rpo_bytes",
    {
        "synchronous lag is no loss": (with_report("n1", position=at(1, 900)), make_state(), "n3", 0),
        "report of the primary is older": (with_report("n1", position=at(1, 490)), ASYNC, "n3", 0),
        "primary is silent": ({**HEALTHY, "n1": None}, ASYNC, None, None),
        "more replayed": (with_report("n2", position=at(1, 500), replay_lsn=Lsn(500)), make_state(), "n2", 0),
        "unknown position": (with_report("n3", position=None), make_state(), None, None),
        "promoted externally": (with_report("n3", status=ServerStatus.PRIMARY), make_state(), None, None),
    },
)
def test_forecast_names_the_candidate_and_the_loss(
    reports: dict[str, NodeReport | None], state: ClusterState, candidate: str | None, rpo_bytes: int | None
) -> None:
    failover = forecast_for(reports, state).on_primary_loss
    assert (failover.candidate, failover.rpo_bytes) == (candidate, rpo_bytes)


@pytest.mark.parametrize("reports", [{**HEALTHY, "n1": None}, with_report("n1", position=None)])
def test_lag_behind_a_silent_primary_names_no_candidate(reports: dict[str, NodeReport | None]) -> None:
    snapshot = ClusterSnapshot(ASYNC, reports, ASYNCHRONOUS, lease=LeaseRecord(N1, 1, Lsn(500)))
    assert build_forecast(snapshot).on_primary_loss.rpo_bytes is None


@pytest.mark.parametrize(("size", "fact"), [(1, "one node"), (3, "synchronous")])
def test_sole_copy_has_no_failover(size: int, fact: str) -> None:
    failover = forecast_for(HEALTHY, replace(make_larger_state(size, 0), may_serve_alone=True)).on_primary_loss
    assert (failover.candidate, fact in failover.reason, failover.blockers) == (None, True, ())


def test_first_blocker_is_the_reason_and_the_others_are_listed() -> None:
    voteless = with_report(
        "n2", findings=(HealthCondition.REPLAY_PAUSED.describe(), Finding("x", Severity.WARNING, ""))
    )
    state = replace(make_state(), voters=("n1", "n2", "n3", "w1"), witnesses=("w1",))
    failover = forecast_for(voteless, state, PAUSED).on_primary_loss
    assert "holdfast resume" in failover.reason
    assert [(list_names(text), list_numbers(text)) for text in failover.blockers] == [("n2", []), ("", [2, 4, 3])]


@cases(
    "reports, state, names",
    {
        "outside the quorum": (HEALTHY, make_state().with_quorum(any_of(1, N3)), ["n2"]),
        "space at the limit": (
            with_report("n2", disk_low_bytes=5, health=NodeHealth(wal_space=DiskSpace(5, 9, ""))),
            make_state(),
            [],
        ),
    },
)
def test_risks_of_a_possible_failover_are_listed(
    reports: dict[str, NodeReport | None], state: ClusterState, names: list[str]
) -> None:
    assert [list_names(text) for text in forecast_for(reports, state).on_primary_loss.blockers] == names


def test_two_of_five_votes_are_no_failure() -> None:
    reports = {m.node: report(m, health_status=make_health(HealthState.DEAD)) for m in (N2, N3)}
    assert forecast_for({**reports}, make_larger_state(5, 2)).primary_failure is None


@pytest.mark.parametrize(("streams", "candidate"), [(True, "n4"), (False, None)])
def test_lost_standby_leaves_the_quorum_only_if_writes_continue(streams: bool, candidate: str | None) -> None:
    reports = {m.node: report(m, position=at(1, 500), streaming=streams) for m in (N2, N3, N4, N5)}
    loss = forecast_for({"n1": LEADING, **reports}, make_larger_state(5, 1)).on_standby_loss[-1]
    assert (loss.node, loss.writes_continue, loss.subsequent_failover.candidate) == ("n5", streams, candidate)


def in_region(**changes: Any) -> dict[str, NodeReport | None]:
    """Return the reports of the relay n1, and of n2, whose report is newer."""
    return {"n1": report(N1, region=MEASURED), "n2": report(N2, **{"position": at(1, 110), **changes})}


@cases(
    "reports, policy, candidate",
    {
        "streaming relay": (in_region(), DEFAULT_POLICY, "n1"),
        "most WAL": ({**in_region(), "n1": report(N1, region=MEASURED, streaming=False)}, DEFAULT_POLICY, "n2"),
        "standby is stopped": (in_region(status=ServerStatus.STOPPED), DEFAULT_POLICY, None),
        "its position is unknown": (in_region(position=None), DEFAULT_POLICY, None),
        "it is not promotable": (in_region(), unpromotable("n2"), None),
        "too few for the policy": (in_region(), Policy(synchronous_node_count=2), None),
        "alone, degrading": (in_region(position=None), DEGRADING, "n1"),
        "none, degrading": (in_region(), unpromotable("n1", "n2", policy=DEGRADING), None),
        "paused": (in_region(), PAUSED, None),
    },
)
def test_standby_region_forecasts_its_promotion(
    reports: dict[str, NodeReport | None], policy: Policy, candidate: str | None
) -> None:
    forecast = forecast_for(reports, REGION, policy)
    promotion = forecast.on_primary_loss
    assert (forecast.region, promotion.candidate, "paused" in promotion.reason) == (MEASURED, candidate, policy.paused)
    assert (promotion.rpo_bytes, promotion.is_async) == ((7, True) if candidate else (None, False))


def test_standby_region_lists_silent_agents_and_alarms() -> None:
    reports = {**in_region(findings=(Finding("x", Severity.ALARM, ""),)), "n3": None}
    assert [list_names(text) for text in forecast_for(reports, REGION).on_primary_loss.blockers] == ["n3", "n2"]


@cases(
    "state, expected",
    {
        "no cluster state": (None, MEASURED),
        "no region": (make_state(), None),
        "promoted since": (
            make_state().with_region(Region(0, 2, "other", "id", ())),
            RegionHealth(RegionRole.PRIMARY, "other", 2, True),
        ),
        "fenced since": (
            REGION.with_region(Region(0, 1, "other", "id", (), is_fenced=True)),
            RegionHealth(RegionRole.FENCED, "other", 1, True),
        ),
    },
)
def test_cluster_state_decides_the_role_of_the_region(
    state: ClusterState | None, expected: RegionHealth | None
) -> None:
    assert summarize_region(state, in_region()) == expected


def test_silent_agents_and_servers_are_unknown() -> None:
    assert list_unknown_nodes({**with_report("n2", status=ServerStatus.UNRESPONSIVE), "n3": None}) == ["n2", "n3"]


@pytest.mark.parametrize(
    ("member", "timeline", "is_available"), [(N3, 7, True), (recloned(N3), 1, True), (recloned(N3), 7, False)]
)
def test_member_outside_the_quorum_would_join_only_with_wal_of_this_epoch(
    member: Member, timeline: int, is_available: bool
) -> None:
    snapshot = ClusterSnapshot(make_state(), with_report("n3", member=member, position=at(timeline, 1)), DEFAULT_POLICY)
    assert (member in simulate_prevote(snapshot, frozenset())[0]) is is_available


def test_warning_is_no_risk_and_a_frozen_stream_confirms_nothing() -> None:
    assert (
        forecast_for(with_report("n2", findings=(Finding("x", Severity.WARNING, ""),))).on_primary_loss.blockers == ()
    )
    frozen = with_report("n2", findings=(HealthCondition.WAL_RECEIVE_STALLED.describe(),))
    assert [loss.writes_continue for loss in forecast_for(frozen).on_standby_loss] == [True, False]
