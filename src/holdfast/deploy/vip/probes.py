"""Probes that take the path of VRRP advertisements, which a backup would otherwise first use in a takeover.

Each lists the hosts that its sender hears, so no host needs a list of the others.
"""

from __future__ import annotations

import contextlib
import socket
import time
from ipaddress import IPv4Address
from typing import Final

from holdfast.core.config.timeouts import VipTimeouts
from holdfast.deploy.vip import rules

_VRRP: Final = 112
_HEADER: Final = b"\x3f\0\0\0HFv1"
"""VRRP version 3 with an unassigned type and the invalid router ID 0, which keepalived ignores."""
_MAX_HOSTS: Final = 256
_MAX_PACKETS: Final = 1000
_TIMEOUTS: Final = VipTimeouts()


class PathProbes:
    """The sender and receiver on one interface. Raises `OSError` without CAP_NET_RAW."""

    def __init__(self, vip: IPv4Address, interface: rules.Interface) -> None:
        self._own = interface.address.ip
        self._prefix = _HEADER + vip.packed
        self._group, _ = rules.identify_router(vip)
        self._heard: dict[IPv4Address, tuple[float, set[IPv4Address]]] = {}
        self._blocked = rules.SustainedCondition(_TIMEOUTS.blocked_path_s)
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, _VRRP)
        membership = socket.inet_aton(self._group) + self._own.packed
        self._socket.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, membership)
        self._socket.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, self._own.packed)
        self._socket.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_LOOP, 0)
        self._socket.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_TTL, 255)

    def close(self) -> None:
        self._socket.close()

    def exchange(self) -> str | None:
        """Read the waiting probes and send one. Return the description of a path that stays blocked, if any."""
        now_s = time.monotonic()
        oldest_s = now_s - _TIMEOUTS.probe_max_age_s
        self._heard = {host: probe for host, probe in self._heard.items() if probe[0] > oldest_s}
        with contextlib.suppress(OSError):  # no more packets
            for _ in range(_MAX_PACKETS):
                self._record(self._socket.recv(1500), now_s)
        with contextlib.suppress(OSError):  # the other hosts' lists reveal this failure too
            self._socket.sendto(self._prefix + b"".join(host.packed for host in self._heard), (self._group, 0))
        path = rules.find_blocked_path(self._own, {host: heard for host, (_, heard) in self._heard.items()})
        return path if self._blocked.observe(path is not None, now_s) else None

    def _record(self, packet: bytes, now_s: float) -> None:
        payload = packet[4 * (packet[0] & 0x0F) :]
        if payload.startswith(self._prefix) and len(self._heard) < _MAX_HOSTS:
            offsets = range(len(self._prefix), len(payload) - 3, 4)
            hosts = {IPv4Address(payload[offset : offset + 4]) for offset in offsets}
            self._heard[IPv4Address(packet[12:16])] = (now_s, hosts)
