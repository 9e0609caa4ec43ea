"""Service that records which hosts should run a proxy, so that one that has stopped is known to be missing."""

from collections.abc import Callable
from contextlib import suppress
from functools import partial

from holdfast.agent.dcs_cache import DcsCache
from holdfast.core.config.settings import ClusterSettings
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import DcsUnavailableError
from holdfast.core.model.topology import ClusterTopology
from holdfast.dcs.interface import Dcs
from holdfast.dcs.proxy_hosts import declare_proxy_hosts
from holdfast.ha.components import list_new_proxy_hosts
from holdfast.system import pacing


class ProxyHostService:
    """The service of one agent. Each agent runs it, because only the file of an added host may name that host."""

    def __init__(
        self, cluster: ClusterSettings, dcs: Dcs, cache: DcsCache, get_topology: Callable[[], ClusterTopology]
    ) -> None:
        self._cluster = cluster
        self._dcs = dcs
        self._cache = cache
        self._get_topology = get_topology
        self._checked: object = None

    async def run(self) -> None:
        while True:
            await pacing.pause(Timeouts.role_check_interval_ms)
            with suppress(DcsUnavailableError):  # the health checks report it
                await self.check()

    async def check(self) -> None:
        """Declare new hosts, if the cluster state or the proxies have changed. Raises `DcsUnavailableError`."""
        state = self._cache.cluster_state
        if state is None or state.upstream_node is None:
            return
        inputs = self._cache.cluster_state_revision, {p.process_id for p in self._cache.proxy_addresses.values()}
        if inputs == self._checked:
            return
        former_voters = {*self._cluster.nodes, *self._cluster.witnesses}.difference(state.voters)
        configured = set(self._cluster.proxy_hosts) - former_voters
        select = partial(list_new_proxy_hosts, self._get_topology(), configured)
        await declare_proxy_hosts(self._dcs, DcsKeys(self._cluster.name), select)
        self._checked = inputs
