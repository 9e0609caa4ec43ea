"""The configuration of keepalived and of the packet filter, and the priority of a host (pure).

docs/internals/decisions/2026-12-29-virtual-address.md gives the reasons.
"""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Interface

from holdfast.core.config.timeouts import VipTimeouts
from holdfast.core.model.errors import HostEnvironmentError

TABLE = "holdfast_vip"
INELIGIBLE = -254
"""The value of a track file that puts keepalived into the state FAULT (keepalived.conf(5))."""
ESTABLISHED_PRIORITY = 253
"""The priority with which a holder prevails over a host that has claimed the address during a short partition."""
_SERVING_ID = 0x4846
"""An arbitrary IP identification. keepalived counts that field upwards, and ignores it in what it receives."""
_FLAG_KEY = "meta mark & 0"  # nft cannot look a constant up
_TIMEOUTS = VipTimeouts()


@dataclass(frozen=True, slots=True)
class Interface:
    """A network interface, with one of the host's addresses on it."""

    name: str
    address: IPv4Interface


def choose_interface(vip: IPv4Address, interfaces: Iterable[Interface]) -> Interface:
    """Return the interface whose subnet contains ``vip``. Raises `HostEnvironmentError`."""
    # A /32 is the virtual address itself.
    found = [each for each in interfaces if vip in each.address.network and each.address.network.prefixlen < 32]
    if not found:
        raise HostEnvironmentError(
            f"the virtual address {vip} is in no subnet of this host: all proxies must be in its subnet. "
            "In a routed network, use a load balancer instead"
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


def render_keepalived(vip: IPv4Address, interface: Interface, priority_file: str, state_fifo: str) -> str:
    """Return keepalived.conf. keepalived adds the number in ``priority_file`` to its priority, and runs no script."""
    group, router_id = identify_router(vip)
    return f"""\
global_defs {{
    vrrp_version 3
    vrrp_mcast_group4 {group}
    vrrp_priority -20
    vrrp_rt_priority 1
    # The default of 10 ms would end keepalived when a hypervisor withholds the CPU.
    vrrp_rlimit_rttime 10000000
    max_auto_priority -1
    vrrp_notify_fifo {state_fifo}
}}
track_file priority {{
    file {priority_file}
    weight 1
}}
vrrp_instance holdfast {{
    interface {interface.name}
    mcast_src_ip {interface.address.ip}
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
    foreign = f"{advertisement} ip saddr != {interface.address.ip}"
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
        update @connected {{ {key} }}
        ip daddr {vip} update @serving {{ {key} }} accept
        {foreign} @nh,176,8 0 delete @fenced {{ {key} }} accept comment "the holder resigns"
        {foreign} {key} @lease {keeps_serving} delete @lease {{ {key} }}
        {foreign} {key} @lease {key} @serving accept comment "keepalived compares the priorities"
        {foreign} update @fenced {{ {key} }} delete @lease {{ {key} }}
    }}
    chain outgoing {{
        type filter hook egress device "{interface.name}" priority 0;
        {advertisement} {key} != @connected update @fenced {{ {key} }}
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
    group, router_id = identify_router(vip)
    # The router ID and the priority are the second and third byte of VRRP (RFC 5798, section 5.1).
    return f"ip protocol 112 ip daddr {group} ip ttl 255 @nh,168,8 {router_id}"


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


def find_blocked_path(own: IPv4Address, heard: Mapping[IPv4Address, Collection[IPv4Address]]) -> str | None:
    """Describe a blocked path to or from this host. ``heard`` has the hosts that it hears, and those that they hear."""
    paths = [(sender, own) for senders in heard.values() for sender in senders if sender != own and sender not in heard]
    paths += [(own, receiver) for receiver, senders in heard.items() if own not in senders]
    if not paths:
        return None
    sender, receiver = min(paths)
    return f"VRRP packets (IP protocol 112) from {sender} do not reach {receiver}"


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
