"""The interface, the router ID and the priority of a virtual address."""

import re
from ipaddress import IPv4Address, IPv4Interface, IPv4Network

import pytest

from holdfast.core.model.errors import HostEnvironmentError
from holdfast.features.deploy.vip import rules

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


def test_routed_interface_has_the_declared_address_and_admits_other_subnets() -> None:
    vip, own, loopback, far = map(IPv4Address, ("10.9.0.1", "10.0.0.1", "127.0.1.1", "10.5.0.1"))
    interfaces = [rules.Interface("lo", IPv4Interface("127.0.1.1/8")), *INTERFACES]
    chosen = rules.choose_routed_interface(vip, {own, loopback}, interfaces)
    assert chosen == rules.Interface("eth1", INTERFACES[2].address, is_routed=True)
    assert [chosen.admits(peer) for peer in (far, own, loopback)] == [True, False, False]
    assert ["ttl" in rules.render_filter(vip, each) for each in (chosen, INTERFACES[2])] == [False, True]
    for known in ({own, vip}, {loopback}):
        with pytest.raises(HostEnvironmentError):
            rules.choose_routed_interface(vip, known, interfaces)


def test_filter_fences_a_holder_before_a_takeover_and_matches_its_router() -> None:
    vip = IPv4Address("10.0.0.9")
    lines = rules.render_keepalived(vip, INTERFACES[2], [], "priority", "fifo").splitlines()
    config = dict(line.split() for line in lines if len(line.split()) == 2)
    script = rules.render_filter(vip, INTERFACES[2])
    timeouts_ms = {name: int(value) for name, value in re.findall(r"set (\w+) .* (\d+)ms", script)}
    takeover_ms = round(1000 * float(config["advert_int"]) * int(config["down_timer_adverts"]))
    assert timeouts_ms["fenced"] < timeouts_ms["lease"] == takeover_ms < 1000
    assert 1 <= int(config["virtual_router_id"]) <= 255
    for text in (script, rules.render_marking(vip)):
        assert f"@nh,168,8 {config['virtual_router_id']} @nh,224,32 {int(vip)}" in text


def test_clusters_in_one_subnet_are_different_routers() -> None:
    subnet = IPv4Network("10.0.0.0/18")
    routers = set(map(rules.identify_router, subnet))
    assert len(routers) == subnet.num_addresses
    assert {router_id for _, router_id in routers} == set(range(1, 256))
    groups = {rules.identify_router(IPv4Address(255 * block))[0] for block in range(200)}
    assert groups == {f"224.0.0.{number}" for number in range(151, 251)}  # all hosts and releases must agree


def test_priorities_are_distinct_and_place_the_primary_last() -> None:
    preferred = {rules.compute_priority(rank, is_preferred=True) for rank in range(125)}
    others = {rules.compute_priority(rank, is_preferred=False) for rank in range(125)}
    assert len(preferred | others) == 250
    assert 0 < min(others) < max(others) < min(preferred) < max(preferred) < rules.ESTABLISHED_PRIORITY


def test_one_contrary_observation_restarts_a_condition() -> None:
    condition = rules.SustainedCondition(2)
    observations = enumerate([True, True, False, True, True, True])
    assert [now_s for now_s, is_true in observations if condition.observe(is_true, now_s)] == [5]


@pytest.mark.parametrize(
    ("state", "flags", "has_address", "has_run", "fault"),
    [
        ("MASTER", {"lease"}, True, False, None),
        ("BACKUP", {"fenced"}, False, True, None),
        ("MASTER", {"fenced"}, True, True, "does not advertise"),
        ("MASTER", {"lease"}, False, True, "state MASTER"),
        ("FAULT", {"fenced"}, False, True, "state FAULT"),
        ("BACKUP", {"fenced"}, False, False, "does not process"),
        ("BACKUP", set(), False, True, "receives no"),
    ],
)
def test_only_an_advertising_holder_and_a_listening_backup_have_no_fault(
    state: str, flags: set[str], has_address: bool, has_run: bool, fault: str | None
) -> None:
    found = rules.find_fault(state, flags, has_address=has_address, has_run=has_run, is_eligible=True)
    assert found is None if fault is None else fault in str(found)


def test_blocked_path_is_found_by_its_two_ends_only() -> None:
    a, b, c = (IPv4Address(f"10.0.0.{number}") for number in (1, 2, 3))
    assert rules.find_blocked_path(a, {b: {a}, c: {a}}) is None
    assert rules.find_blocked_path(b, {a: {b, c}}) == (c, b)
    assert rules.find_blocked_path(c, {a: {b, c}, b: {a}}) == (c, b)


OWN, HOLDER, THIRD = (IPv4Address(f"10.0.0.{number}") for number in (1, 2, 3))


@pytest.mark.parametrize(
    "evidence", [rules.PeerProbe(THIRD, HOLDER, frozenset()), rules.Advertisement(HOLDER, is_unicast=False)]
)
def test_host_waits_while_a_holder_does_not_advertise_to_it(evidence: rules.PeerProbe | rules.Advertisement) -> None:
    peers = rules.PeerView()
    assert "may not know" in str(peers.find_reason_to_wait(OWN))
    for now_s in range(20):
        peers.update([evidence], now_s)
        assert f"{HOLDER} holds" in str(peers.find_reason_to_wait(OWN))
    peers.update([], 25)
    assert peers.find_reason_to_wait(OWN) is None


def test_last_probe_of_a_lost_holder_does_not_delay_the_takeover() -> None:
    peers = rules.PeerView()
    peers.update([rules.Advertisement(HOLDER, is_unicast=True)], 0)
    peers.update([rules.PeerProbe(HOLDER, HOLDER, frozenset())], 1)
    for now_s in range(2, 20):
        assert peers.find_reason_to_wait(OWN) is None
        peers.update([], now_s)


def test_earlier_of_two_holders_is_reported() -> None:
    peers = rules.PeerView()
    for now_s, senders in enumerate([(HOLDER,), (THIRD, HOLDER)]):
        peers.update([rules.Advertisement(sender, is_unicast=True) for sender in senders], now_s)
    assert peers.holder == HOLDER


def test_learned_peer_outlasts_a_partition_but_not_its_removal() -> None:
    peers = rules.PeerView()
    peers.configured = {OWN, HOLDER, IPv4Address("192.0.2.2")}
    peers.update([rules.PeerProbe(THIRD, None, frozenset())], 0)
    peers.update([], 600)
    assert peers.list_destinations(INTERFACES[2]) == [HOLDER, THIRD]
    peers.update([], 4000)
    assert peers.list_destinations(INTERFACES[2]) == [HOLDER]


def test_flood_of_probes_neither_grows_the_list_nor_displaces_a_peer() -> None:
    peers = rules.PeerView()
    flood = [rules.PeerProbe(IPv4Address("10.1.0.0") + number, None, frozenset()) for number in range(300)]
    for now_s in (0, 10):
        peers.update([*flood[: 30 * now_s], rules.PeerProbe(HOLDER, None, frozenset()), *flood], now_s)
        assert (len(peers.heard), HOLDER in peers.heard) == (256, True)
