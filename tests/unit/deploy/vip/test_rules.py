"""The interface, the router ID and the priority of a virtual address."""

from __future__ import annotations

from ipaddress import IPv4Address, IPv4Interface, IPv4Network

import pytest

from holdfast.core.model.errors import HostEnvironmentError
from holdfast.deploy.vip import rules

INTERFACES = [
    rules.Interface("eth0", IPv4Interface("192.0.2.1/24")),
    rules.Interface("eth1", IPv4Interface("10.0.0.9/32")),
    rules.Interface("eth1", IPv4Interface("10.0.0.1/24")),
]


def test_interface_is_chosen_by_subnet_despite_a_stale_virtual_address() -> None:
    assert rules.choose_interface(IPv4Address("10.0.0.9"), INTERFACES) == INTERFACES[2]


@pytest.mark.parametrize("vip", ["10.0.1.9", "10.0.0.0", "10.0.0.1", "10.0.0.255"])
def test_foreign_or_reserved_address_is_refused(vip: str) -> None:
    with pytest.raises(HostEnvironmentError, match=vip):
        rules.choose_interface(IPv4Address(vip), INTERFACES)


def test_clusters_in_one_subnet_are_different_routers() -> None:
    subnet = IPv4Network("10.0.0.0/18")
    assert len(set(map(rules.identify_router, subnet))) == subnet.num_addresses


def test_priorities_are_distinct_and_place_the_primary_last() -> None:
    preferred = {rules.compute_priority(rank, is_preferred=True) for rank in range(125)}
    others = {rules.compute_priority(rank, is_preferred=False) for rank in range(125)}
    assert len(preferred | others) == 250
    assert 0 < min(others) < max(others) < min(preferred) < max(preferred) < rules.ESTABLISHED_PRIORITY


def test_one_contrary_observation_restarts_a_condition() -> None:
    condition = rules.SustainedCondition(2)
    observations = enumerate([True, True, False, True, True, True])
    assert [now_s for now_s, is_true in observations if condition.observe(is_true, now_s)] == [5]
