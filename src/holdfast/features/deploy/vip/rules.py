"""The configuration of keepalived and of the packet filter, and the priority of a host (pure).

docs/internals/virtual-address.md gives the reasons.
"""

import math
import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from ipaddress import IPv4Address, IPv4Interface

from holdfast.core.model.errors import HostEnvironmentError
from holdfast.features.deploy.timeouts import VipTimeouts

TABLE = "holdfast_vip"
INELIGIBLE = -254
"""The value of a track file that puts keepalived into the state FAULT (keepalived.conf(5))."""
ESTABLISHED_PRIORITY = 253
"""The priority with which a holder prevails over a host that has claimed the address during a short partition."""
_SERVING_ID = 0x4846
"""An arbitrary IP identification. keepalived counts that field upwards, and ignores it in what it receives."""
_FLAG_KEY = "meta mark & 0"  # nft cannot look a constant up
_MAX_PEERS = 256
_TIMEOUTS = VipTimeouts()


@dataclass(frozen=True, slots=True)
class Interface:
    """A network interface, with one of the host's addresses on it."""

    name: str
    address: IPv4Interface
    is_routed: bool = False
    """True if a hook moves the address, so that the peers can be in other subnets."""

    def admits(self, peer: IPv4Address) -> bool:
        """Return whether ``peer`` can be the address of another host of the virtual address."""
        return peer != self.address.ip and not peer.is_loopback and (self.is_routed or peer in self.address.network)


def choose_routed_interface(
    vip: IPv4Address, own: Collection[IPv4Address], interfaces: Iterable[Interface]
) -> Interface:
    """Return the interface with one of the addresses that the peers know. Raises `HostEnvironmentError`."""
    if vip in own:
        raise HostEnvironmentError(f"the virtual address {vip} is this host's own: choose an unused address")
    for interface in interfaces:
        if interface.address.ip in own and not interface.address.ip.is_loopback:
            return replace(interface, is_routed=True)
    raise HostEnvironmentError(
        "no interface has the IPv4 address of this host's proxy: with a hook, declare each host by its private IPv4 "
        "address, or by a name that resolves to it"
    )


def choose_interface(vip: IPv4Address, interfaces: Iterable[Interface]) -> Interface:
    """Return the interface whose subnet contains ``vip``. Raises `HostEnvironmentError`."""
    # A /32 is the virtual address itself.
    found = [each for each in interfaces if vip in each.address.network and each.address.network.prefixlen < 32]
    if not found:
        raise HostEnvironmentError(
            f"the virtual address {vip} is in no subnet of this host: all proxies must be in its subnet. "
            "In a routed network, set vip_hook or use a load balancer"
        )
    for address in (each.address for each in found):
        if vip in (address.ip, address.network.network_address, address.network.broadcast_address):
            raise HostEnvironmentError(f"the virtual address {vip} conflicts with {address}: choose an unused address")
    return max(found, key=lambda each: each.address.network.prefixlen)


def identify_router(vip: IPv4Address) -> tuple[str, int]:
    """Return the multicast group and the VRRP router ID, a pair that is unique among 25,500 consecutive addresses.

    The group is link-local, so switches flood it (RFC 4541, section 2.1.2). Other VRRP routers use 224.0.0.18.
    """
    block, offset = divmod(int(vip), 255)
    return f"224.0.0.{151 + block % 100}", offset + 1


def render_keepalived(
    vip: IPv4Address, interface: Interface, peers: Iterable[IPv4Address], priority_file: str, state_fifo: str
) -> str:
    """Return keepalived.conf. keepalived adds the number in ``priority_file`` to its priority, and runs no script."""
    group, router_id = identify_router(vip)
    # The copy for the group need not arrive. Because it requires no ARP reply, it passes the filter and renews the
    # lease even if all peers are down.
    destinations = "\n        ".join([*map(str, peers), group])
    return f"""\
global_defs {{
    vrrp_version 3
    vrrp_priority -20
    max_auto_priority -1
    vrrp_notify_fifo {state_fifo}
}}
track_file priority {{
    file {priority_file}
    weight 1
}}
vrrp_instance holdfast {{
    interface {interface.name}
    unicast_src_ip {interface.address.ip}
    unicast_peer {{
        {destinations}
    }}
    virtual_router_id {router_id}
    state BACKUP
    nopreempt
    priority 1
    advert_int {_TIMEOUTS.advertisement_interval_ms / 1000}
    down_timer_adverts {_TIMEOUTS.takeover_ms // _TIMEOUTS.advertisement_interval_ms}
    garp_master_refresh 1
    virtual_ipaddress {{
        {vip}/32
    }}
    track_file {{
        priority
    }}
}}
"""


def render_filter(vip: IPv4Address, interface: Interface, *, is_suspect: bool = False) -> str:
    """Return the nftables script with which the kernel fences a former holder, even if no process runs.

    Each set is a flag that expires. ``lease``: this host advertises the address, and may send from it.
    ``connected``: it receives packets. ``serving``: it receives packets for the address.
    ``fenced``: it may not advertise, because another host does or might.

    A serving host marks its advertisements. A holder that keeps receiving such
    advertisements is not being heard, and has lost its clients, so it yields whatever its priority is.

    A host that ``is_suspect`` begins without any flag, so that a repair does not lift its fencing.
    """
    advertisement = _match_advertisement(vip)
    own = interface.address.ip
    group, _ = identify_router(vip)
    foreign = f"{advertisement} ip daddr {{ {own}, {group} }}"
    # With unicast, keepalived accepts packets that have passed a router.
    distance_check = "" if interface.is_routed else f"{advertisement} ip ttl != 255 drop"
    keeps_serving = f"ip id {_SERVING_ID} limit rate over 1/second burst 2 packets"
    flag = "type mark; size 64; flags dynamic, timeout; timeout"
    key = _FLAG_KEY
    initial = "" if is_suspect else "elements = { 0 };"
    return f"""\
add table netdev {TABLE}
delete table netdev {TABLE}
table netdev {TABLE} {{
    set lease {{ {flag} {_TIMEOUTS.takeover_ms}ms; {initial} }}
    set connected {{ {flag} {_TIMEOUTS.isolation_ms}ms; {initial} }}
    set serving {{ {flag} {_TIMEOUTS.isolation_ms}ms; }}
    set fenced {{ {flag} {_TIMEOUTS.fence_ms}ms; }}
    chain incoming {{
        type filter hook ingress device "{interface.name}" priority 0;
        ip saddr {own} accept comment "the kernel returns a copy of a multicast packet"
        {distance_check}
        update @connected {{ {key} }}
        ip daddr {vip} update @serving {{ {key} }} accept
        {foreign} @nh,176,8 0 delete @fenced {{ {key} }} accept comment "the holder resigns"
        {advertisement} ip daddr {own} {key} @lease {keeps_serving} delete @lease {{ {key} }}
        {advertisement} ip daddr {group} {key} @lease {keeps_serving} delete @lease {{ {key} }}
        {foreign} {key} @lease {key} @serving accept comment "keepalived compares the priorities"
        {foreign} update @fenced {{ {key} }} delete @lease {{ {key} }}
    }}
    chain outgoing {{
        type filter hook egress device "{interface.name}" priority 0;
        {advertisement} {key} != @connected update @fenced {{ {key} timeout {_TIMEOUTS.rejoin_ms}ms }}
        {advertisement} {key} @fenced drop
        {advertisement} update @lease {{ {key} }}
        ip saddr {vip} {key} != @lease drop
        arp saddr ip {vip} {key} != @lease drop
    }}
}}
"""


def render_marking(vip: IPv4Address) -> str:
    """Return the rule that marks a serving host's advertisements. A kernel may refuse it in a user namespace."""
    return f"add rule netdev {TABLE} outgoing {_match_advertisement(vip)} {_FLAG_KEY} @serving ip id set {_SERVING_ID}"


def _match_advertisement(vip: IPv4Address) -> str:
    _, router_id = identify_router(vip)
    # VRRP has the router ID at offset 1, the priority at 2 and the address at 8 (RFC 5798, section 5.1).
    return f"ip protocol 112 @nh,168,8 {router_id} @nh,224,32 {int(vip)}"


@dataclass(frozen=True, slots=True)
class FilterState:
    """The names of the flags of `render_filter` that are set, and the text of its chains."""

    flags: frozenset[str] = frozenset()
    chains: str = ""


def parse_filter(listing: str) -> FilterState:
    """Parse the output of ``nft list table``."""
    sets, _, chains = listing.partition("chain ")
    return FilterState(frozenset(re.findall(r"set (\w+) \{[^}]*elements", sets)), chains)


def find_fault(
    state: str, flags: Collection[str], *, has_address: bool, has_run: bool, is_eligible: bool
) -> str | None:
    """Return why the host neither holds the address nor could take it over, given keepalived's VRRP ``state``.

    A host that has the address and advertises it never has a fault, so a repair cannot disconnect a client.
    """
    if has_address and "lease" in flags:
        return None
    if has_address:
        return "the host has the address, but does not advertise it"
    if not is_eligible:
        return None
    if state != "BACKUP":
        return f"keepalived is in state {state}, and the host does not have the address"
    if not has_run:
        return "keepalived does not process advertisements"
    if "fenced" not in flags:
        return "the host receives no advertisements, but does not take the address"
    return None


def find_blocked_path(
    own: IPv4Address, heard: Mapping[IPv4Address, Collection[IPv4Address]]
) -> tuple[IPv4Address, IPv4Address] | None:
    """Return the sender and the receiver of a blocked path to or from this host, if any.

    ``heard`` has the hosts that it hears, and those that they hear.
    """
    paths = [(sender, own) for senders in heard.values() for sender in senders if sender != own and sender not in heard]
    paths += [(own, receiver) for receiver, senders in heard.items() if own not in senders]
    return min(paths, default=None)


@dataclass(frozen=True, slots=True)
class PeerProbe:
    """A peer's report of the holder, and of the hosts whose probes it receives."""

    sender: IPv4Address
    holder: IPv4Address | None
    heard: frozenset[IPv4Address]


@dataclass(frozen=True, slots=True)
class Advertisement:
    """A holder's packet. keepalived receives it only if it ``is_unicast``."""

    sender: IPv4Address
    is_unicast: bool


class PeerView:
    """This host's knowledge of the others, as of the last `update`."""

    def __init__(self) -> None:
        self.configured: set[IPv4Address] = set()
        self.heard: dict[IPv4Address, PeerProbe] = {}
        """The last probe of each peer that is running."""
        self.holder: IPv4Address | None = None
        """Of the hosts that advertise to this one, the one that began first."""
        self.advertised_s: dict[IPv4Address, float] = {}
        """The hosts that have done so recently."""
        self._probed_s: dict[IPv4Address, float] = {}
        self._group_senders: set[IPv4Address] = set()
        self._polls_left = _TIMEOUTS.introduction_polls

    def update(self, packets: Iterable[PeerProbe | Advertisement], now_s: float) -> None:
        """Record the packets since the previous poll."""
        advertisers = []
        self._group_senders = set()
        for packet in packets:
            if isinstance(packet, PeerProbe):
                if packet.sender in self._probed_s or len(self._probed_s) < _MAX_PEERS:
                    self._probed_s[packet.sender] = now_s
                    self.heard[packet.sender] = packet
            elif packet.is_unicast:
                advertisers.append(packet.sender)
                self.advertised_s[packet.sender] = now_s
            else:
                self._group_senders.add(packet.sender)
        if self.holder not in advertisers:
            self.holder = next(iter(advertisers), None)
        self._polls_left = 0 if advertisers else self._polls_left - 1
        self.advertised_s = _keep_since(self.advertised_s, now_s - _TIMEOUTS.unheard_holder_s)
        self._probed_s = _keep_since(self._probed_s, now_s - _TIMEOUTS.peer_max_age_s)
        self.heard = {host: self.heard[host] for host in _keep_since(self._probed_s, now_s - _TIMEOUTS.probe_max_age_s)}

    def list_destinations(self, interface: Interface) -> list[IPv4Address]:
        """Return the hosts to which this one advertises as the holder."""
        return sorted(filter(interface.admits, self.configured.union(self._probed_s)))

    def list_probe_targets(self) -> set[IPv4Address]:
        return self.configured.union(self._probed_s, *(probe.heard for probe in self.heard.values()))

    def find_reason_to_wait(self, own: IPv4Address) -> str | None:
        """Return why the absence of advertisements would not prove that the address has no holder."""
        holders = self._group_senders | {probe.holder for probe in self.heard.values() if probe.holder is not None}
        if unheard := holders - {own, *self.advertised_s}:
            return f"{min(unheard)} holds the address, but does not advertise it to this host"
        return "the other hosts may not know this one yet" if self._polls_left > 0 else None


def _keep_since(times_s: Mapping[IPv4Address, float], oldest_s: float) -> dict[IPv4Address, float]:
    return {host: time_s for host, time_s in times_s.items() if time_s > oldest_s}


def compute_priority(rank: int, *, is_preferred: bool) -> int:
    """Return a priority from 1 to 250. It only orders the takeover, by 10 ms for a difference of 25."""
    cycle, position = divmod(rank, 5)
    return (250 if is_preferred else 125) - 25 * position - cycle % 25


class SustainedCondition:
    """A condition that counts only if all observations have confirmed it for ``duration_s``."""

    def __init__(self, duration_s: float) -> None:
        self._duration_s = duration_s
        self._since_s = math.inf

    def observe(self, is_true: bool, now_s: float) -> bool:
        """Record an observation, and return whether the condition counts."""
        self._since_s = min(self._since_s, now_s) if is_true else math.inf
        return now_s - self._since_s >= self._duration_s
