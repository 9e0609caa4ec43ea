"""An nftables table that rejects connections to PostgreSQL, except from the investigator's addresses."""

from __future__ import annotations

import os
import shutil
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from pathlib import Path

from holdfast.core.config.settings import NodeSettings
from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError
from holdfast.system.commands import run_command

_CAP_NET_ADMIN = 1 << 12
"""See capabilities(7)."""
_FALLBACK_PATH = "/usr/sbin:/sbin:/usr/bin:/bin"
"""Directories searched for ``nft`` in addition to PATH."""


class Firewall:
    """One node's table. It affects incoming traffic to PostgreSQL's port, and to its address if it has one only."""

    name = "nftables"

    def __init__(self, settings: NodeSettings) -> None:
        isolation = settings.isolation
        postgres = settings.postgres
        self._table = f"inet holdfast_{settings.cluster.name.replace('-', '_')}_{settings.node.name}"
        addresses = postgres.bound_addresses
        self._host = _parse_address(addresses[0]) if len(addresses) == 1 else None
        self._port = postgres.port
        self._investigator_addresses = isolation.investigator_addresses
        self._timeout_s = isolation.command_timeout_s
        self._kill_ms = settings.timeouts.kill_timeout_ms

    def check(self) -> None:
        """Raise ConfigurationError if the agent cannot use nftables."""
        if _find_nft() is None:
            raise ConfigurationError(
                "isolation.nftables is true, but `nft` was not found: install nftables, or set it to false"
            )
        if not has_net_admin_capability():
            raise ConfigurationError(
                "isolation.nftables is true, but the agent lacks CAP_NET_ADMIN: grant it "
                "(AmbientCapabilities=CAP_NET_ADMIN in its systemd unit), or set it to false"
            )

    async def enable(self) -> None:
        """Install the table, which also resets established connections. Idempotent; raises HostEnvironmentError."""
        await self._run_nft(self.build_rules())

    async def disable(self) -> None:
        """Remove the table. Idempotent; raises HostEnvironmentError."""
        if _find_nft() is not None:
            await self._run_nft(f"add table {self._table}; delete table {self._table}")

    def build_rules(self) -> str:
        """Return the ``nft`` commands that replace the table atomically."""
        lines = [
            f"{_format_address_match('saddr', network)} tcp dport {self._port} accept"
            for network in self._investigator_addresses
        ]
        destination = f"{_format_address_match('daddr', str(self._host))} " if self._host is not None else ""
        lines.append(f"{destination}tcp dport {self._port} reject with tcp reset")
        chain = "type filter hook input priority -10; policy accept; "
        return (
            f"add table {self._table}; delete table {self._table}; "
            f"table {self._table} {{ chain input {{ {chain}{'; '.join(lines)}; }}; }}"
        )

    async def _run_nft(self, rules: str) -> None:
        program = _find_nft()
        if program is None:
            raise HostEnvironmentError("isolation.nftables: `nft` was not found: install nftables")
        outcome = await run_command([program, rules], {}, self._timeout_s, self._kill_ms)
        if not outcome.ok:
            raise HostEnvironmentError(f"isolation.nftables: nft {outcome.message}")


def has_net_admin_capability() -> bool:
    status = Path("/proc/self/status").read_text()
    effective = next(line.split()[1] for line in status.splitlines() if line.startswith("CapEff:"))
    return bool(int(effective, 16) & _CAP_NET_ADMIN)


def _find_nft() -> str | None:
    return shutil.which("nft", path=f"{os.environ.get('PATH', '')}:{_FALLBACK_PATH}")


def _parse_address(host: str) -> IPv4Address | IPv6Address | None:
    """Return ``host`` as an IP address, or None for a host name or a wildcard address."""
    try:
        address = ip_address(host)
    except ValueError:
        return None
    return None if address.is_unspecified else address


def _format_address_match(direction: str, network: str) -> str:
    return f"{'ip6' if ip_network(network).version == 6 else 'ip'} {direction} {network}"
