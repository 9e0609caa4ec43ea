"""Policy validation and changes, and the rules for leader leases."""

import pytest

from holdfast.core.config.policy import DEFAULT_POLICY, Durability, NodeTags, Policy
from holdfast.core.model.cluster_state import EpochPhase, Quorum
from holdfast.core.model.errors import ConfigurationError, StoredStateError
from holdfast.core.model.lease import LeaseRecord
from holdfast.core.model.lsn import Lsn
from holdfast.ha.durability import compute_num_sync, may_acquire_lease, may_grant_lease, may_have_granted_lease
from holdfast.ha.policy_validation import validate_policy
from tests.support.ha.builders import DEGRADING, N1, N3, make_larger_state, make_state, observation, unpromotable
from tests.support.ha.tables import cases, list_numbers

VOTERS = ("n1", "n2", "n3")


def test_staleness_overrides_require_fingerprint_keys() -> None:
    assert DEFAULT_POLICY.with_changes(
        {"max_staleness_s_by_query": {"a1b2c3d4e5f6": 300}}
    ).max_staleness_s_by_query == {"a1b2c3d4e5f6": 300}
    for wrong in ("select 1", "A1B2C3D4E5F6", "a1b2"):
        with pytest.raises(
            ConfigurationError, match="is not a fingerprint: compute one with `holdfast traffic quarantine fingerprint"
        ):
            DEFAULT_POLICY.with_changes({"max_staleness_s_by_query": {wrong: 300}})


def test_policy_round_trips_and_rejects_unreadable_data() -> None:
    policy = Policy(durability=Durability.DEGRADING, nodes={"n2": NodeTags(priority=3, zone="b")}, paused=True)
    assert Policy.from_json(policy.to_json()) == policy
    with pytest.raises(StoredStateError, match="cannot be read"):
        Policy.from_json(b"{}x")
    with pytest.raises(StoredStateError, match="upgrade every process"):
        Policy.from_json(Policy(format=3).to_json())


def test_changes_merge_into_existing_policy() -> None:
    tagged = DEFAULT_POLICY.with_changes({"nodes": {"n2": {"priority": 3}}})
    both = tagged.with_changes({"nodes": {"n2": {"zone": "b"}, "n3": {"promotable": False}}, "durability": "degrading"})
    assert both.get_tags("n2") == NodeTags(priority=3, zone="b")
    assert not both.is_promotable("n3")
    assert both.durability is Durability.DEGRADING
    assert both.with_changes({"nodes": {"n2": {"zone": None}}}).get_tags("n2") == NodeTags(priority=3)
    assert both.with_changes({"durability": None}).durability is Durability.STRICT


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"durability": "sometimes"}, "policy durability: should be"),
        ({"colour": "red"}, "policy colour is not known"),
        ({"synchronous_node_count": 0}, "policy synchronous_node_count: should be at least 1, not 0"),
        (
            {"nodes": {"n2": {"zone": "Zone A"}}},
            "policy nodes.n2.zone: should be at most 31 of a-z, 0-9 and -",
        ),
        ({"paused": "maybe"}, "policy paused: should be true or false, not 'maybe'"),
        ({"max_concurrent_statements": True}, "policy max_concurrent_statements: should be a whole number, not True"),
        (
            {"classes": {"bi": {"max_statements_per_s": True}}},
            "policy classes.bi.max_statements_per_s: should be a number",
        ),
        ({"capture_timeout_s": 1.5}, "policy capture_timeout_s: should be a whole number, not 1.5"),
        ({"objective_availability_percent": 100}, "should be less than 100, not 100"),
        ({"classes": {"Own": {"share": 3}}}, "policy classes.Own: should be 1 to 31 of a-z"),
        ({"format": 3}, "policy format is not a setting"),
        ({"nodes": {"n2": {"colour": None}}}, "policy nodes.n2.colour is not known"),
        ({"nodes": {"N2": {}}}, "a node's name is a lower-case host name"),
    ],
)
def test_invalid_value_error_names_the_key(changes: dict[str, object], message: str) -> None:
    with pytest.raises(ConfigurationError, match=message):
        DEFAULT_POLICY.with_changes(changes)


def test_policy_is_validated_against_cluster_size() -> None:
    assert validate_policy(DEFAULT_POLICY, VOTERS) == []
    assert "there is no such node" in validate_policy(Policy(nodes={"n7": NodeTags()}), VOTERS)[0]
    not_promotable = {name: NodeTags(promotable=False) for name in ("n2", "n3")}
    assert "needs at least two promotable nodes" in validate_policy(Policy(nodes=not_promotable), VOTERS)[0]
    reporting = {"n3": NodeTags(promotable=False)}
    assert "only n1 and n2 would be promotable" in validate_policy(Policy(nodes=reporting), VOTERS)[0]
    assert validate_policy(Policy(nodes=reporting), (*VOTERS, "n4")) == []
    assert validate_policy(Policy(nodes=reporting, durability=Durability.DEGRADING), VOTERS) == []
    assert validate_policy(DEFAULT_POLICY, ("n1", "n2")) == []
    assert (
        "would block all writes if one node failed: use at most 1"
        in validate_policy(Policy(synchronous_node_count=2), VOTERS)[0]
    )
    assert validate_policy(Policy(synchronous_node_count=2, durability=Durability.DEGRADING), VOTERS) == []
    assert (
        "only 2 standbys"
        in validate_policy(Policy(synchronous_node_count=3, durability=Durability.DEGRADING), VOTERS)[0]
    )


def test_num_sync_follows_policy_and_standby_count() -> None:
    assert [compute_num_sync(Policy(), size) for size in range(4)] == [None, 1, 1, 2]
    assert [compute_num_sync(Policy(synchronous_node_count=2), size) for size in range(4)] == [None, None, 2, 2]
    degrading = Policy(durability=Durability.DEGRADING, synchronous_node_count=2)
    assert [compute_num_sync(degrading, size) for size in range(4)] == [0, 1, 2, 2]
    assert compute_num_sync(Policy(durability=Durability.ASYNCHRONOUS), 3) == 0


def test_lease_cannot_be_acquired_from_later_epoch() -> None:
    mine = LeaseRecord(N1, 3, Lsn(100))
    assert may_acquire_lease(None, 3)
    assert may_acquire_lease(mine, 3)
    assert may_acquire_lease(mine, 4)
    assert not may_acquire_lease(mine.revoke(4, 9), 3)
    assert may_acquire_lease(mine.revoke(4, 9), 4)


def test_lease_is_granted_only_to_current_leader() -> None:
    assert may_grant_lease(observation(), N1, 1)
    assert not may_grant_lease(observation(), N3, 1)
    assert not may_grant_lease(observation(), N1, 2)
    assert not may_grant_lease(observation(promised_epoch=2), N1, 1)


def test_lease_grant_without_cluster_state_respects_promised_epoch() -> None:
    assert may_grant_lease(observation(cluster_state=None, promised_epoch=2), N3, 2)
    assert not may_grant_lease(observation(cluster_state=None, promised_epoch=3), N3, 2)


def test_only_lease_holder_is_known_to_have_granted_no_lease() -> None:
    local = make_state(2, EpochPhase.ELECTING).with_quorum(Quorum(frozenset({N3}), 0))
    renewed, never_seen = LeaseRecord(N1, 1, Lsn(100)), LeaseRecord(N1, 0, None).revoke(2, 0)
    assert not may_have_granted_lease("n1", local, renewed)
    assert may_have_granted_lease("n3", local, renewed)
    for after_recovery in (None, never_seen, LeaseRecord(N3, 1, Lsn(100))):
        assert may_have_granted_lease("n1", local, after_recovery)


@cases(
    "policy, size, numbers",
    {
        "one of one": (Policy(synchronous_node_count=1), 2, None),
        "two of one": (Policy(synchronous_node_count=2), 2, [2, 1, 1]),
        "three of four": (Policy(synchronous_node_count=3), 5, None),
        "four of four": (Policy(synchronous_node_count=4), 5, [4, 4, 3]),
        "degrading, two of one": (DEGRADING.with_changes({"synchronous_node_count": 2}), 2, [1, 2]),
        "one promotable of two": (unpromotable("n2", policy=DEGRADING), 2, []),
    },
)
def test_problem_of_a_policy_states_the_limit(policy: Policy, size: int, numbers: list[int] | None) -> None:
    problems = validate_policy(policy, make_larger_state(size, 1).voters)
    assert [list_numbers(problem) for problem in problems] == ([] if numbers is None else [numbers])
