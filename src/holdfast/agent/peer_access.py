"""Service that admits the other nodes, the witnesses and the other region to PostgreSQL, in any subnet."""

import asyncio
import contextlib
import socket
import time
from collections.abc import Callable, Iterable
from ipaddress import ip_address
from typing import Final
from urllib.parse import urlsplit

import structlog

from holdfast.agent.dcs_cache import DcsCache
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.cluster_state import NodeRecord
from holdfast.core.model.errors import PostgresError
from holdfast.ha.observation import Observation
from holdfast.postgres.instance import Instance
from holdfast.system import pacing
from holdfast.system.log_limit import LogRateLimiter
from holdfast.system.resolver import address_cache
from holdfast.system.waiting import Wait

log = structlog.get_logger(__name__)

RESOLVE_INTERVAL_S: Final = 10.0


class PeerAccessService:
    """Keeps the replication role's rules in pg_hba.conf in step with the addresses that members publish in the DCS.

    Host names are resolved here: in pg_hba.conf they would need a reverse lookup at every login of every client.
    The addresses that proxies publish are not used, because a proxy could publish any.
    """

    def __init__(
        self,
        dcs_cache: DcsCache,
        instance: Instance,
        timeouts: Timeouts,
        last_observation: Callable[[], Observation | None],
    ) -> None:
        self._dcs_cache = dcs_cache
        self._last_observation = last_observation
        self._instance = instance
        self._timeouts = timeouts
        self._log_limit = LogRateLimiter(lines=1)

    async def run(self) -> None:
        """Update the rules until cancelled."""
        peers: tuple[set[str], bool] = set(), False
        resolve_at_s = 0.0
        await self._dcs_cache.synced.wait()
        while True:
            previous = peers
            peers = self._list_peers()
            if peers != previous or time.monotonic() >= resolve_at_s:
                try:
                    self._refresh_upstreams()
                    await self._admit(*peers)
                    resolve_at_s = time.monotonic() + RESOLVE_INTERVAL_S
                except (PostgresError, OSError) as error:
                    self._log_limit.write(log.info, "peers.admission_delayed", reason=str(error))
                    resolve_at_s = 0.0
            await pacing.pause(self._timeouts.heartbeat_interval_ms)

    def _refresh_upstreams(self) -> None:
        """Look up the other region's proxies, which a relay streams from. `_admit` looks up every other upstream."""
        o = self._last_observation()
        if o is not None and o.remote is not None:
            for address in o.remote.region.proxies:
                address_cache.refresh(address.rpartition(":")[0].strip("[]"))

    def _list_peers(self) -> tuple[set[str], bool]:
        """Return the hosts to admit, and whether they are certain to include those of all members."""
        o = self._last_observation()
        records = self._dcs_cache.nodes
        if o is None or o.cluster_state is None or o.state_problem is not None:
            return _list_local_hosts(records.values()), False
        members = o.cluster_state.lease_grantors
        hosts = _list_local_hosts(records[name] for name in members if name in records)
        if o.region is not None:
            hosts |= {host for url in o.region.peer_urls if (host := urlsplit(url).hostname)}
            hosts |= _list_hosts(() if o.remote is None else o.remote.region.nodes)
        return hosts, set(members) <= records.keys() and (o.region is None or o.remote is not None)

    async def _admit(self, hosts: set[str], is_complete: bool) -> None:
        resolved = await asyncio.gather(*map(self._resolve, hosts))
        addresses = {address for found in resolved for address in found if not ip_address(address).is_loopback}
        if not (is_complete and all(resolved)):  # a failure of DNS or an empty DCS must not lock a peer out
            addresses.update(self._instance.configuration.peer_addresses)
        await self._instance.allow_peers(sorted(addresses))

    async def _resolve(self, host: str) -> list[str]:
        with contextlib.suppress(ValueError):
            return [str(ip_address(host)).partition("%")[0]]
        try:
            async with Wait(self._timeouts.dcs_request_timeout_ms / 1000):
                found = await asyncio.get_running_loop().getaddrinfo(host, None, type=socket.SOCK_STREAM)
        except (OSError, UnicodeError) as error:
            self._log_limit.write(log.warning, "peers.unresolved", host=host, reason=str(error) or "timeout")
            return []
        return [str(address[0]).partition("%")[0] for *_, address in found]


def _list_local_hosts(records: Iterable[NodeRecord]) -> set[str]:
    return {host for r in records for host in ({r.ip_address} if r.ip_address else _list_hosts([r]))}


def _list_hosts(records: Iterable[NodeRecord]) -> set[str]:
    return {host for record in records for host in (record.postgres_host, urlsplit(record.api_url).hostname) if host}
