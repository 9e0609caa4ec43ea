"""The choice of the hosts that run an etcd member."""

from holdfast.core.config.policy import Policy
from holdfast.ha.dcs_members import count_members, rank_leaders, select_new_members

POLICY = Policy.model_validate({"nodes": {"a": {"zone": "x"}, "c": {"zone": "x"}, "d": {"zone": "y"}}})


def test_number_of_members_is_odd_and_at_most_five() -> None:
    assert [count_members(hosts) for hosts in range(1, 8)] == [1, 1, 3, 3, 5, 5, 5]


def test_etcd_is_filled_with_voters_from_unused_zones() -> None:
    assert select_new_members("abcd", "ab", "cde", POLICY) == ["d"]
    assert select_new_members("abcd", "abc", "d", POLICY) == []
    assert select_new_members("abcde", "abc", "de", POLICY) == ["d", "e"]
    assert select_new_members("abc", "ab", "bd", POLICY) == []


def test_leader_is_preferably_outside_the_zone_of_the_primary() -> None:
    assert rank_leaders("a", "acd", POLICY) == ["d", "c"]
