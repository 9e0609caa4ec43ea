"""Zone-related validation, findings and forecasts."""

import pytest

from holdfast.core.config.policy import DEFAULT_POLICY, Durability, NodeTags, Policy
from holdfast.core.model.cluster_state import ClusterState, Member, Quorum
from holdfast.core.model.server_view import ServerStatus
from holdfast.ha.failover_forecast import ClusterSnapshot
from holdfast.ha.policy_validation import validate_policy
from holdfast.ha.zones import ZoneRule, check_zone_redundancy
from tests.support.ha.builders import DEGRADING, N1, N2, N3, at, make_state, report, with_zones
from tests.support.ha.components import assess_voters
from tests.support.messages import assert_facts

NODES = ("n1", "n2", "n3")
ONLY_N3 = make_state().with_quorum(Quorum(frozenset({N3}), 1))


def zoned(*zones: str, **settings: object) -> Policy:
    nodes = {f"n{number}": NodeTags(zone=zone) for number, zone in enumerate(zones, 1)}
    return Policy.model_validate({"nodes": nodes, **settings})


def forecast(policy: Policy, state: ClusterState) -> dict[str, str]:
    primary = report(N1, status=ServerStatus.PRIMARY, streaming=False, position=at(1, 500))
    reports = {"n1": primary, "n2": report(N2, position=at(1, 500)), "n3": report(N3, position=at(1, 500))}
    return {f.name: "; ".join(f.problems) for f in assess_voters(ClusterSnapshot(state, reports, policy)).zones}


def test_rule_needs_promotable_nodes_in_two_zones() -> None:
    assert ZoneRule(zoned("a", "a", "b"), NODES).select("n1", {N2, N3}) == {N3}
    assert ZoneRule(zoned("a", "", "b"), NODES).select("n1", {N2, N3}) == {N3}
    reporting = zoned("a", "a", "b").with_changes({"nodes": {"n3": {"promotable": False}}})
    for policy in (zoned("a", "a", "a", "witness"), zoned("a", "a", "b", durability="asynchronous"), reporting):
        assert not ZoneRule(policy, NODES).excludes("n1", "n2")


def test_alarm_lasts_while_the_primary_zone_alone_can_confirm() -> None:
    policy = zoned("a", "a", "b", durability=Durability.DEGRADING)
    assert check_zone_redundancy(policy, ONLY_N3) is None
    for quorum in (Quorum(frozenset({N2, N3}), 1), Quorum(frozenset({N3}), 0)):
        assert "without a copy outside zone a" in str(check_zone_redundancy(policy, make_state().with_quorum(quorum)))


def test_three_zones_tolerate_the_loss_of_each() -> None:
    assert forecast(zoned("a", "b", "c"), make_state()) == {"a": "", "b": "", "c": ""}
    assert forecast(Policy(), make_state()) == {}


def test_forecast_distinguishes_commits_voters_and_writes() -> None:
    policy = zoned("a", "a", "b")
    (no_majority,), (no_standby,) = (problems.split("; ") for problems in forecast(policy, ONLY_N3).values())
    assert_facts(no_majority, "1 of 3", "voters", 2)
    assert_facts(no_standby, "writes", "wait")
    assert_facts(forecast(policy, make_state())["a"], "commits", "lost", no_majority)
    assert forecast(zoned("a", "a", "b", durability="degrading"), ONLY_N3)["b"] == ""
    assert "needs a standby in another zone" in forecast(zoned("a", "b", "b"), make_state())["a"]
    assert "counted in every zone: n3" in forecast(zoned("a", "b", ""), make_state())["b"]
    assert (
        "could be lost" in forecast(zoned("a", "b", "c"), make_state().with_quorum(Quorum(frozenset({N2, N3}), 0)))["a"]
    )


def test_count_must_be_satisfiable_outside_every_zone() -> None:
    nodes = (*NODES, "n4")
    (problem,) = validate_policy(zoned("a", "a", "a", "b", synchronous_node_count=2), nodes)
    assert "a primary in zone a would accept no writes" in problem
    assert validate_policy(zoned("a", "a", "b", "b", "c", synchronous_node_count=2), nodes, ("n5",)) == []


@pytest.mark.parametrize(("policy", "last_resort"), [(DEFAULT_POLICY, set()), (DEGRADING, {N2})])
def test_standby_in_the_zone_of_the_primary_is_at_most_the_last_resort(
    policy: Policy, last_resort: set[Member]
) -> None:
    rule = ZoneRule(with_zones("aab", policy), NODES)
    assert rule.select("n1", {N2, N3}) == {N3}
    assert rule.select("n1", {N2}) == last_resort
