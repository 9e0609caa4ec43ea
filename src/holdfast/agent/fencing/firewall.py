"""An nftables table that rejects connections to PostgreSQL, except from the investigator's addresses."""

import os
import shutil
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from pathlib import Path
from typing import Annotated

from pydantic import Field

from holdfast.core.config.settings import NodeSettings
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.config.validation import Section
from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError
from holdfast.system import helper_client
from holdfast.system.commands import run_command
from holdfast.system.file_status import path_exists

_CAP_NET_ADMIN = 1 << 12
"""See capabilities(7)."""
_FALLBACK_PATH = "/usr/sbin:/sbin:/usr/bin:/bin"
"""Directories searched for ``nft`` in addition to PATH."""
# The ipaddress module also accepts a scope, whose text could contain further commands.
_Address = Annotated[str, Field(pattern=r"^[0-9a-f.:/]+$")]


class FirewallRules(Section):
    """The traffic that a table rejects: that to ``port``, and to ``host`` if the server has only that address."""

    port: int
    host: _Address | None
    investigator_addresses: tuple[_Address, ...]


class Firewall:
    """One node's table. An agent without CAP_NET_ADMIN, which PostgreSQL would inherit, asks the helper service."""

    name = "nftables"

    def __init__(self, settings: NodeSettings) -> None:
        isolation = settings.isolation
        self._table = name_table(settings.cluster.name, settings.node.name)
        addresses = settings.postgres.bound_addresses
        host = _parse_address(addresses[0]) if len(addresses) == 1 else None
        self._rules = FirewallRules.model_construct(  # only the helper distrusts these settings
            port=settings.postgres.port,
            host=None if host is None else str(host),
            investigator_addresses=isolation.investigator_addresses,
        )
        self._timeout_s = isolation.command_timeout_s

    def check(self) -> None:
        """Raise ConfigurationError if the agent cannot use nftables. The helper service need not be running."""
        if _find_nft() is None:
            raise ConfigurationError(
                "isolation.nftables is true, but `nft` was not found: install nftables, or set it to false"
            )
        if not has_net_admin_capability() and not path_exists(helper_client.CONFIG_FILE):
            raise ConfigurationError(
                "isolation.nftables is true, but the agent has neither holdfast-helper nor CAP_NET_ADMIN: "
                "set hooks.firewall in the cluster file instead, as in `holdfast manual admin/isolation`"
            )

    async def enable(self) -> None:
        """Install the table, which also resets established connections. Idempotent; raises HostEnvironmentError."""
        await self._apply(self._rules)

    async def disable(self) -> None:
        """Remove the table. Idempotent; raises HostEnvironmentError."""
        if _find_nft() is not None:
            await self._apply(None)

    async def _apply(self, rules: FirewallRules | None) -> None:
        if has_net_admin_capability():
            await replace_table(self._table, rules, self._timeout_s)
        elif rules is not None or not helper_client.is_stopped():
            await helper_client.ask_helper({"firewall": rules.model_dump() if rules else None}, self._timeout_s)


def name_table(cluster: str, node: str) -> str:
    """Return the address family and the name of the node's table, as nft(8) takes them."""
    return f"inet holdfast_{cluster.replace('-', '_')}_{node}"


async def replace_table(table: str, rules: FirewallRules | None, timeout_s: float) -> None:
    """Replace a table, or remove it if ``rules`` is None. Raises HostEnvironmentError."""
    program = _find_nft()
    if program is None:
        raise HostEnvironmentError("isolation.nftables: `nft` was not found: install nftables")
    outcome = await run_command([program, build_commands(table, rules)], {}, timeout_s, Timeouts.kill_timeout_ms)
    if not outcome.ok:
        raise HostEnvironmentError(f"isolation.nftables: nft {outcome.message}")


def build_commands(table: str, rules: FirewallRules | None) -> str:
    """Return the nft(8) commands that replace ``table``, or remove it if ``rules`` is None."""
    removal = f"add table {table}; delete table {table}"
    if rules is None:
        return removal
    lines = [
        f"{_format_address_match('saddr', network)} tcp dport {rules.port} accept"
        for network in rules.investigator_addresses
    ]
    destination = f"{_format_address_match('daddr', rules.host)} " if rules.host is not None else ""
    lines.append(f"{destination}tcp dport {rules.port} reject with tcp reset")
    chain = "type filter hook input priority -10; policy accept; "
    return f"{removal}; table {table} {{ chain input {{ {chain}{'; '.join(lines)}; }}; }}"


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
