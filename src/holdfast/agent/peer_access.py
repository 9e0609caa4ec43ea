"""Service that admits the other nodes and the witnesses to PostgreSQL, in whatever subnet they are."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import time
from collections.abc import Iterable
from ipaddress import ip_address
from typing import Final
from urllib.parse import urlsplit

import structlog

from holdfast.agent.dcs_cache import DcsCache
from holdfast.config.timeouts import Timeouts
from holdfast.model.cluster_state import NodeRecord
from holdfast.model.errors import PostgresError
from holdfast.postgres.instance import Instance
from holdfast.system.log_limit import LogRateLimiter

log = structlog.get_logger(__name__)

RESOLVE_INTERVAL_S: Final = 10.0


class PeerAccessService:
    """Keeps the replication role's rules in pg_hba.conf in step with the addresses that agents publish in the DCS.

    Host names are resolved here: in pg_hba.conf they would need a reverse lookup at every login of every client.
    """

    def __init__(self, dcs_cache: DcsCache, instance: Instance, timeouts: Timeouts) -> None:
        self._dcs_cache = dcs_cache
        self._instance = instance
        self._timeouts = timeouts
        self._log_limit = LogRateLimiter(lines=1)

    async def run(self) -> None:
        """Update the rules until cancelled."""
        hosts: set[str] = set()
        resolve_at_s = 0.0
        await self._dcs_cache.synced.wait()
        while True:
            previous, hosts = hosts, _list_hosts(self._dcs_cache.nodes.values())
            if hosts != previous or time.monotonic() >= resolve_at_s:
                try:
                    await self._admit(hosts)
                    resolve_at_s = time.monotonic() + RESOLVE_INTERVAL_S
                except (PostgresError, OSError) as error:
                    self._log_limit.write(log.info, "peers.admission_delayed", reason=str(error))
                    resolve_at_s = 0.0
            await asyncio.sleep(self._timeouts.heartbeat_interval_ms / 1000)

    async def _admit(self, hosts: set[str]) -> None:
        resolved = await asyncio.gather(*map(self._resolve, hosts))
        addresses = {address for found in resolved for address in found if not ip_address(address).is_loopback}
        state = self._dcs_cache.cluster_state
        is_complete = state is not None and {*state.data_nodes, *state.witnesses} <= self._dcs_cache.nodes.keys()
        if not (is_complete and all(resolved)):  # a failure of DNS or an empty DCS must not lock a peer out
            addresses.update(self._instance.configuration.peer_addresses)
        await self._instance.allow_peers(sorted(addresses))

    async def _resolve(self, host: str) -> list[str]:
        with contextlib.suppress(ValueError):
            return [str(ip_address(host)).partition("%")[0]]
        try:
            async with asyncio.timeout(self._timeouts.dcs_request_timeout_ms / 1000):
                found = await asyncio.get_running_loop().getaddrinfo(host, None, type=socket.SOCK_STREAM)
        except (OSError, UnicodeError) as error:
            self._log_limit.write(log.warning, "peers.unresolved", host=host, reason=str(error) or "timeout")
            return []
        return [str(address[0]).partition("%")[0] for *_, address in found]


def _list_hosts(records: Iterable[NodeRecord]) -> set[str]:
    return {host for record in records for host in (record.postgres_host, urlsplit(record.api_url).hostname) if host}
