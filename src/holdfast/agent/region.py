"""An agent's exchange with the agents of the other region (docs/internals/regions.md)."""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from dataclasses import replace

import structlog
from aiohttp import web

from holdfast.agent.dcs_cache import DcsCache
from holdfast.api.service import ServiceRoute, build_error_response
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.cluster_state import ClusterState, EpochPhase, Region
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import DcsUnavailableError, HoldfastError, NotPairedError, StoredStateError
from holdfast.core.model.region import REGION_PATH, RegionReport, RemoteRegion, RemoteView
from holdfast.core.model.region_health import RegionHealth
from holdfast.dcs.interface import Dcs
from holdfast.ha.observation import Observation
from holdfast.ha.region import acts_for_relay, find_promotion_blocker
from holdfast.system import schedule
from holdfast.system.clock import monotonic_ms
from holdfast.system.log_limit import LogRateLimiter
from holdfast.system.tasks import cancel_and_wait

log = structlog.get_logger(__name__)

RegionClient = Callable[[str, str], Awaitable[RegionReport]]
"""Fetches the report of the agent at a URL, which waits for a change if its `RegionReport.tag` is the second argument.

Raises OSError, TimeoutError and StoredStateError.
"""


class RegionMonitor:
    """The poller of the other region's agents, and the source of this agent's answers to them."""

    def __init__(
        self,
        dcs: Dcs,
        dcs_cache: DcsCache,
        keys: DcsKeys,
        timeouts: Timeouts,
        client: RegionClient | None,
        on_change: Callable[[], None],
    ) -> None:
        self._dcs = dcs
        self._dcs_cache = dcs_cache
        self._keys = keys
        self._timeouts = timeouts
        self._client = client
        self._on_change = on_change
        self._observation: Observation | None = None
        self._observed = asyncio.Event()
        self._peer_id: str | None = None
        self._pollers: dict[str, asyncio.Task[None]] = {}
        self._nodes: dict[str, str] = {}
        """The node behind each URL that answered its last poll."""
        self._published: RemoteRegion | None = None
        self._publisher: asyncio.Task[None] | None = None
        self._log_limit = LogRateLimiter(lines=1)
        self.view: RemoteView | None = None
        self.errors: dict[str, Exception] = {}
        """The reason why the last poll of an agent failed, by URL."""
        self.health: RegionHealth | None = None
        """This node's last measurement, which the other region receives."""

    async def poll_once(self) -> None:
        """Ask every agent of the other region once, so that a replaced region starts no server."""
        state = self._dcs_cache.cluster_state
        if state is not None and state.region is not None:
            self._peer_id = state.region.peer_id
            await asyncio.gather(*(self._poll(url, state, None) for url in state.region.peer_urls))

    def observe(self, o: Observation) -> None:
        """Answer waiting polls, adjust the pollers to the cluster state, and publish the view for the proxies."""
        self._observation = o
        if o.region is None and self._peer_id is None:
            return
        self._wake_waiting_polls()
        self._update_pollers(o.region)
        self._update_published()

    def is_hold_pending(self) -> bool:
        """Return whether the other region responds, but has yet to tell its proxies of this region's switchover."""
        reports = () if self.view is None else self.view.reports.values()
        return bool(reports) and not any(report.holds_clients for report in reports)

    def _wake_waiting_polls(self) -> None:
        self._observed.set()
        self._observed = asyncio.Event()

    def _update_published(self) -> None:
        """Publish a changed view without waiting for the HA loop, which may be starting the server."""
        if (o := self._observation) is None:
            return
        state = o.cluster_state
        is_standby = state is not None and o.state_problem is None and state.phase is EpochPhase.STANDBY
        if state is None or self.view is None or not (is_standby and acts_for_relay(o, state)):
            self._published = None
        elif self.view.region != self._published and (self._publisher is None or self._publisher.done()):
            self._publisher = asyncio.create_task(self._publish(self.view.region))

    def _update_pollers(self, region: Region | None) -> None:
        urls, peer_id = ((), None) if region is None else (region.peer_urls, region.peer_id)
        if peer_id != self._peer_id:
            self._peer_id = peer_id
            self.view = None
        for url in self._pollers.keys() - set(urls):
            self._pollers.pop(url).cancel()
            self.errors.pop(url, None)
        for url in urls:
            if url not in self._pollers or self._pollers[url].done():
                self._pollers[url] = asyncio.create_task(self._run_poller(url))

    async def close(self) -> None:
        self._observation = None  # no further publisher is started
        await cancel_and_wait(self._publisher, *self._pollers.values())

    async def _publish(self, remote: RemoteRegion) -> None:
        with contextlib.suppress(DcsUnavailableError):
            await self._dcs.put(self._keys.remote_region, remote.to_json())
            self._published = remote
            self._publisher = None
            self._wake_waiting_polls()
            self._update_published()  # the view may have changed meanwhile

    async def _run_poller(self, url: str) -> None:
        report: RegionReport | None = None
        try:
            while True:
                report = await self._poll(url, self._dcs_cache.cluster_state, report)
                if report is None:
                    await schedule.delay(self._timeouts.heartbeat_interval_ms / 1000)
        finally:
            self._forget(url)

    async def _poll(self, url: str, state: ClusterState | None, previous: RegionReport | None) -> RegionReport | None:
        try:
            if self._client is None:
                raise OSError("this process has no client for other regions")
            report = await self._client(url, "" if previous is None else previous.tag)
            remote = report.region.state
            if remote.cluster_id != self._peer_id:
                raise StoredStateError(f"it belongs to an unrelated cluster named {remote.cluster}")
            if remote.region is None or (state is not None and remote.region.peer_id != state.cluster_id):
                raise NotPairedError(f"cluster {remote.cluster} is no longer paired with this one")
        except (OSError, TimeoutError, StoredStateError) as error:
            self.errors[url] = error if str(error) else TimeoutError("no response")
            self._log_limit.write(log.warning, "region.poll_failed", url=url, reason=str(self.errors[url]))
            self._forget(url)
            return None
        self.errors.pop(url, None)
        self._nodes[url] = report.node
        before = self.view
        self.view = merge_report(self.view, report, monotonic_ms())
        if before is None or before.region != self.view.region or previous is None or previous.tag != report.tag:
            self._update_published()
            self._on_change()
        return report

    def _forget(self, url: str) -> None:
        if (node := self._nodes.pop(url, None)) is not None and self.view is not None:
            self.view = replace(self.view, reports={n: r for n, r in self.view.reports.items() if n != node})

    def build_report(self) -> RegionReport | None:
        """Return this node's report, or None without a valid cluster state."""
        o = self._observation
        cache = self._dcs_cache
        if o is None or o.cluster_state is None or o.state_problem is not None:
            return None
        state = o.cluster_state
        nodes = tuple(cache.nodes[name] for name in state.voters if name in cache.nodes)
        proxies = tuple(sorted({record.stable_write_address for record in cache.proxy_addresses.values()}))
        blocker = find_promotion_blocker(o, state) if state.relay == o.node else None
        if not cache.connected:
            blocker = f"{o.node} of region {state.cluster} cannot reach etcd: check `holdfast status` there"
        server = o.server
        region = RemoteRegion(state, nodes, proxies)
        report = RegionReport(region, o.node, server.status, server.position, server.history, server.streaming, blocker)
        holds_clients = self._published is not None and self._published.state.switchover_target is not None
        return replace(report, health=self.health, holds_clients=holds_clients)

    async def wait_for_report(self, tag: str) -> RegionReport | None:
        """Return `build_report` once its tag differs from ``tag``, or after two heartbeat intervals."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(2 * self._timeouts.heartbeat_interval_ms / 1000):
                while (report := self.build_report()) is not None and report.tag == tag:
                    await self._observed.wait()
        return self.build_report()


def build_region_route(monitor: RegionMonitor | None) -> ServiceRoute:
    """Return ``GET /region``; ``monitor`` is None on a witness."""

    async def handle(request: web.Request) -> web.Response:
        report = None if monitor is None else await monitor.wait_for_report(request.query.get("tag", ""))
        if report is None:
            return build_error_response(HoldfastError("this agent has no node, or no valid cluster state"))
        return web.json_response(body=report.to_json())

    return ServiceRoute("GET", REGION_PATH, handle)


def merge_report(view: RemoteView | None, report: RegionReport, now_ms: int) -> RemoteView:
    """Add a report to the view. An agent that is cut off from its etcd reports an old version, which is ignored."""
    view = view or RemoteView(report.region, now_ms)
    region = view.region
    state = report.region.state
    # Within one version, the addresses come from a single agent while it responds, so that they do not alternate.
    preferred = region.state.committed.leader.node
    is_preferred = report.node == preferred or preferred not in view.reports
    if report.region.version > region.version or (report.region.version == region.version and is_preferred):
        region = report.region
    if region.version[0] != view.region.version[0]:
        view = replace(view, leader_position=None, leader_history=())
    is_leader = state.leader is not None and state.leader.node == report.node
    if is_leader and report.region.version[0] == region.version[0] and report.position is not None:
        is_newest = view.leader_position is None or report.position.timeline >= view.leader_position.timeline
        if report.position.timeline == state.epoch and is_newest:
            view = replace(view, leader_position=report.position, leader_history=report.history)
    return replace(view, region=region, responded_ms=now_ms, reports={**view.reports, report.node: report})
