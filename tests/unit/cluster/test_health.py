"""The overall health of a cluster, given the reports of its voters."""

from dataclasses import replace
from typing import Any

import pytest

from holdfast.core.config.policy import DEFAULT_POLICY
from holdfast.core.model.cluster_state import NO_QUORUM, LeaderConfiguration, Quorum
from holdfast.core.model.findings import Finding, Severity
from holdfast.core.model.node_report import HealthState, ReplicaReport
from holdfast.core.model.server_view import ServerStatus
from holdfast.ha.failover_forecast import ClusterSnapshot
from holdfast.ha.health_checks import HealthCondition
from tests.support.ha.builders import BOTH, N1, N2, N3, at, make_health, make_state, report
from tests.support.ha.components import assess_voters, is_healthy
from tests.support.messages import assert_facts

REPLICAS = tuple(ReplicaReport(member, "streaming", None) for member in (N2, N3))
WITNESS = replace(report(N1), member=None, status=ServerStatus.ABSENT, streaming=False)
REPORTS = {
    "n1": report(N1, status=ServerStatus.PRIMARY, streaming=False, replicas=REPLICAS, position=at(1, 10**10)),
    "n2": report(N2),
    "n3": report(N3),
    "w1": replace(WITNESS, node="w1"),
    "w2": replace(WITNESS, node="w2"),
}
HEALTHY = ClusterSnapshot(replace(make_state(), voters=tuple(REPORTS), witnesses=("w1", "w2")), REPORTS, DEFAULT_POLICY)
FAULTS: dict[str, dict[str, Any] | None] = {
    "unreachable": None,
    "alarm": {"alarm": "the cluster state cannot be read"},
    "disconnected": {"dcs_connected": False},
    "finding": {"findings": (HealthCondition.HA_LOOP_STALLED.describe(),)},
    "commits wait": {"health_status": make_health(HealthState.REPLICATION_STALLED)},
}


@pytest.mark.parametrize("name", ["n1", "n2", "w1"])
@pytest.mark.parametrize("fault", FAULTS)
def test_fault_on_any_voter_makes_cluster_unhealthy(name: str, fault: str) -> None:
    changes = FAULTS[fault]
    faulty = None if changes is None else replace(REPORTS[name], **changes)
    assert not is_healthy(replace(HEALTHY, reports={**REPORTS, name: faulty}))


def test_warning_and_overload_leave_cluster_healthy() -> None:
    busy = report(
        N2, findings=(Finding("x", Severity.WARNING, "x"),), health_status=make_health(HealthState.OVERLOADED)
    )
    assert is_healthy(replace(HEALTHY, reports={**REPORTS, "n2": busy}))


def test_asynchronous_cluster_needs_a_candidate_but_tolerates_momentary_lag() -> None:
    state = replace(HEALTHY.cluster_state, committed=LeaderConfiguration(N1, 1, Quorum(BOTH.members, 0)))
    policy = DEFAULT_POLICY.with_changes({"durability": "asynchronous"})
    assert is_healthy(ClusterSnapshot(state, REPORTS, policy))
    barred = policy.with_changes({"nodes": {name: {"promotable": False} for name in ("n2", "n3")}})
    assert not is_healthy(ClusterSnapshot(state, REPORTS, barred))


@pytest.mark.parametrize(("durability", "is_limited"), [("degrading", False), ("strict", True)])
def test_two_nodes_with_witness_are_healthy_only_while_all_three_work(durability: str, is_limited: bool) -> None:
    reports = {name: REPORTS[name] for name in ("n1", "n2", "w1")}
    committed = LeaderConfiguration(N1, 1, Quorum(frozenset({N2}), 1))
    state = replace(make_state(), voters=tuple(reports), witnesses=("w1",), committed=committed)
    policy = DEFAULT_POLICY.with_changes({"durability": durability})
    assert is_healthy(ClusterSnapshot(state, reports, policy))
    assert (assess_voters(ClusterSnapshot(state, reports, policy)).size_limit is not None) is is_limited
    for name in ("n2", "w1"):
        impaired = ClusterSnapshot(state, {**reports, name: None}, policy)
        assert not is_healthy(impaired)
        assert assess_voters(impaired).size_limit is None
    assert not is_healthy(ClusterSnapshot(replace(state, voters=("n1", "n2"), witnesses=()), reports, policy))


def test_one_running_node_is_healthy_only_if_no_other_is_declared() -> None:
    state = replace(make_state(), committed=LeaderConfiguration(N1, 1, NO_QUORUM), may_serve_alone=True)
    single = ClusterSnapshot(replace(state, voters=("n1",)), {"n1": REPORTS["n1"]}, DEFAULT_POLICY)
    assert is_healthy(single)
    (loss,) = assess_voters(single).untolerated
    assert_facts(loss, "n1", "NOT", "only node")
    assert not is_healthy(replace(single, reports={"n1": report(N1, status=ServerStatus.STOPPED)}))
    for forced_epoch in (0, 1):
        reports = {"n1": REPORTS["n1"], "n2": None, "n3": None}
        survivor = ClusterSnapshot(replace(state, forced_epoch=forced_epoch), reports, DEFAULT_POLICY)
        assert not is_healthy(survivor)
        assert assess_voters(survivor).size_limit is None
