"""Probes that take the path of VRRP advertisements, which a backup would otherwise first use in a takeover.

Each names the holder and the hosts that its sender hears. They introduce an added host to the others, so the hosts'
lists of peers need not agree.
"""

import contextlib
import socket
import struct
import time
from collections.abc import Iterator
from ipaddress import IPv4Address
from typing import Final

from holdfast.features.deploy.vip import rules

_VRRP: Final = 112
_IP_PKTINFO: Final = 8
"""The ancillary data that selects the source address (ip(7))."""
_HEADER: Final = b"\x3f\0\0\0HFv2"
"""VRRP version 3 with an unassigned type and the invalid router ID 0, which keepalived ignores."""
_ADVERTISEMENT: Final = b"\x31"
"""The version and type of an advertisement. Its priority is at offset 2, its address at 8 (RFC 5798, section 5.1)."""
_NO_HOLDER: Final = IPv4Address(0)
_TTL: Final = 255
_MAX_PACKETS: Final = 1000


class PathProbes:
    """The sender and receiver on one interface, which updates ``peers``. Raises `OSError` without CAP_NET_RAW."""

    def __init__(self, vip: IPv4Address, interface: rules.Interface, peers: rules.PeerView) -> None:
        self._vip = vip
        self._interface = interface
        self._peers = peers
        self._own = interface.address.ip
        self._prefix = _HEADER + vip.packed
        self._group, _ = rules.identify_router(vip)
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, _VRRP)
        membership = socket.inet_aton(self._group) + self._own.packed
        self._socket.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, membership)
        self._socket.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, self._own.packed)
        self._socket.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_LOOP, 0)
        self._socket.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_TTL, _TTL)
        self._socket.setsockopt(socket.IPPROTO_IP, socket.IP_TTL, _TTL)

    def close(self) -> None:
        self._socket.close()

    def exchange(self, *, is_advertising: bool) -> None:
        """Read the waiting packets, and send a probe to each peer."""
        self._peers.update(self._receive(), time.monotonic())
        holder = self._own if is_advertising else self._peers.holder or _NO_HOLDER
        payload = self._prefix + b"".join(host.packed for host in (holder, *self._peers.heard))
        source = [(socket.IPPROTO_IP, _IP_PKTINFO, struct.pack("i4s4x", 0, self._own.packed))]
        for target in (*self._peers.list_probe_targets() - {self._own}, self._group):
            with contextlib.suppress(OSError):  # the other hosts' lists reveal this failure too
                self._socket.sendmsg([payload], source, 0, (str(target), 0))

    def _receive(self) -> Iterator[rules.PeerProbe | rules.Advertisement]:
        for _ in range(_MAX_PACKETS):
            try:
                packet = self._socket.recv(1500)
            except OSError:  # no more packets
                return
            sender = IPv4Address(packet[12:16])
            if not self._interface.admits(sender) or (packet[8] != _TTL and not self._interface.is_routed):
                continue
            payload = packet[4 * (packet[0] & 0x0F) :]
            if payload.startswith(self._prefix) and len(payload) >= len(self._prefix) + 4:
                offsets = range(len(self._prefix), len(payload) - 3, 4)
                holder, *heard = (IPv4Address(payload[offset : offset + 4]) for offset in offsets)
                yield rules.PeerProbe(sender, None if holder == _NO_HOLDER else holder, frozenset(heard))
            elif payload.startswith(_ADVERTISEMENT) and payload[8:12] == self._vip.packed and payload[2] != 0:
                yield rules.Advertisement(sender, is_unicast=packet[16:20] == self._own.packed)
