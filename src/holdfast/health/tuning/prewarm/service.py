"""Agent service for prewarming.

The primary publishes its hot block list, and standbys load the blocks that they lack. After a promotion, the new
primary continues with its last list in the background, until it is done or times out.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import replace
from typing import Protocol

import structlog
from aiohttp import web

from holdfast.api.service import AgentContext, ServiceRoute
from holdfast.core.config.timeouts import POLICY_POLL_INTERVAL_MS
from holdfast.core.model.cluster_state import NodeRecord
from holdfast.core.model.errors import PostgresError
from holdfast.core.model.node_report import CacheReport
from holdfast.health.tuning.prewarm.queries import BufferCache, ExtensionMissingError, PrewarmPlan
from holdfast.postgres.instance import Instance
from holdfast.postgres.session import NoResponseError
from holdfast.system import pacing, schedule
from holdfast.system.clock import monotonic_ms

log = structlog.get_logger(__name__)
BLOCK_BYTES = 8192


def compute_throttle_delay_ms(read_bytes: int, duration_ms: float, mib_per_s: int) -> float:
    """Return the pause that keeps reads below the rate and leaves a slow disk idle at least half of the time."""
    return max(duration_ms, 1000 * read_bytes / (mib_per_s * 1024 * 1024) - duration_ms)


class HotBlockClient(Protocol):
    """Access to the primary's hot block list."""

    async def fetch_hot_blocks(self, api_url: str) -> str:
        """Return another agent's hot block list. Raises `OSError` or `TimeoutError`."""
        ...

    async def close(self) -> None: ...


class PrewarmService:
    """Prewarming loop, active while the policy sets a rate. ``hot_blocks`` is the list served to standbys."""

    def __init__(
        self,
        agent: AgentContext,
        instance: Instance,
        client: HotBlockClient,
        is_paused: Callable[[], bool],
        find_remote_primary: Callable[[], NodeRecord | None],
    ) -> None:
        self._agent = agent
        self._timeouts = agent.settings.timeouts
        self._caches = BufferCache(instance)
        self._client = client
        self._next_refresh_ms = 0
        self._leader_epoch = 0
        self._reported_reasons: set[str] = set()
        """Missing-extension messages already recorded in the event log."""
        self._is_paused = is_paused
        self._find_remote_primary = find_remote_primary
        self.hot_blocks = ""
        self.report: CacheReport | None = None

    async def run(self) -> None:
        try:
            while True:
                await pacing.tick(
                    self._timeouts.loop_interval_ms if self._rate_mib_per_s() else POLICY_POLL_INTERVAL_MS
                )
                if not self._rate_mib_per_s():
                    self.hot_blocks = ""
                    self.report = None
                    self._next_refresh_ms = 0
                    self._reported_reasons.clear()
                    continue
                try:
                    if not self._is_paused():
                        await self._run_iteration()
                except ExtensionMissingError as missing:
                    self._publish_report(CacheReport(), [missing])
                except (PostgresError, OSError, TimeoutError) as error:
                    log.debug("prewarm.poll_failed", error=str(error))
        finally:
            await self._client.close()
            await self._caches.close_sessions()

    def _rate_mib_per_s(self) -> int:
        policy = self._agent.policy
        return 0 if policy.paused else policy.prewarm_mib_per_s

    async def _run_iteration(self) -> None:
        if self._agent.serves_writes():
            if self._leader_epoch != self._agent.epoch:
                self._leader_epoch = self._agent.epoch
                await self._prewarm_after_promotion()
            if self._is_refresh_due():
                self.hot_blocks = await self._caches.list_hot_blocks(1024 * self._agent.policy.prewarm_max_list_kib)
                self._publish_report(CacheReport(), [])
        elif self._is_promotable_standby() and self._is_refresh_due():
            record = self._agent.find_leader_record() or self._find_remote_primary()
            if record is not None and (hot_blocks := await self._client.fetch_hot_blocks(record.api_url)):
                self.hot_blocks = hot_blocks
                await self._load_missing_blocks(self._is_promotable_standby, self._timeouts.prewarm_interval_ms)
            else:
                # the primary has no list yet; retry soon
                self._next_refresh_ms -= self._timeouts.prewarm_interval_ms * 9 // 10

    def _is_promotable_standby(self) -> bool:
        """Return True on a promotable standby, except during an election."""
        return self._agent.serves_reads() and self._agent.policy.is_promotable(self._agent.settings.node.name)

    def _is_refresh_due(self) -> bool:
        now_ms = monotonic_ms()
        if now_ms < self._next_refresh_ms:
            return False
        self._next_refresh_ms = now_ms + self._timeouts.prewarm_interval_ms
        return True

    async def _prewarm_after_promotion(self) -> None:
        if not self.hot_blocks:
            return
        started_ms = monotonic_ms()
        uncached, blocks_read = await self._load_missing_blocks(
            self._agent.serves_writes, self._timeouts.prewarm_timeout_ms
        )
        self._agent.event_log.record(
            "cache.warmed",
            self._leader_epoch,
            hot_blocks=uncached.hot_blocks,
            warm_blocks=uncached.hot_blocks - uncached.blocks,
            read_blocks=blocks_read,
            duration_ms=monotonic_ms() - started_ms,
        )

    async def _load_missing_blocks(
        self, should_continue: Callable[[], bool], timeout_ms: int
    ) -> tuple[PrewarmPlan, int]:
        """Load the missing blocks, hottest first. Return the initial plan and the number of blocks read."""
        end_ms = monotonic_ms() + timeout_ms
        uncached = await self._caches.plan_prewarm(self.hot_blocks)
        blocks_read = 0
        self.report = CacheReport(uncached.hot_blocks, uncached.blocks, tuple(sorted(self._reported_reasons)))
        missing_extensions: dict[str, ExtensionMissingError] = {}
        for batch in uncached.batches:
            rate = self._rate_mib_per_s()
            started_ms = monotonic_ms()
            if not rate or self._is_paused() or not should_continue() or started_ms >= end_ms:
                break
            if batch.database in missing_extensions:
                continue
            try:
                blocks_read += await self._caches.prewarm(batch)
            except ExtensionMissingError as missing:
                missing_extensions[batch.database] = missing
                continue
            except NoResponseError:
                break  # the disk is overloaded
            except PostgresError as error:
                log.debug("prewarm.read_failed", error=str(error))  # for example, the relation was just dropped
            await schedule.delay(
                compute_throttle_delay_ms(batch.blocks * BLOCK_BYTES, monotonic_ms() - started_ms, rate) / 1000
            )
        await self._caches.close_sessions()
        self._publish_report(
            CacheReport(uncached.hot_blocks, uncached.blocks - blocks_read), missing_extensions.values()
        )
        return uncached, blocks_read

    def _publish_report(self, report: CacheReport, missing: Collection[ExtensionMissingError]) -> None:
        """Update the status report, and record each missing extension in the event log once."""
        reasons = [str(error) for error in missing]
        self.report = replace(report, missing_extensions=tuple(reasons))
        for reason in reasons:
            if reason not in self._reported_reasons:
                self._agent.event_log.record("cache.cold", self._agent.epoch, reason=reason)
        self._reported_reasons = set(reasons)


def build_routes(service: PrewarmService | None) -> list[ServiceRoute]:
    """Return ``GET /hot``, from which standbys fetch the list of hot blocks. ``service`` is None on a witness."""

    async def handle(request: web.Request) -> web.Response:
        return web.Response(text="" if service is None else service.hot_blocks)

    return [ServiceRoute("GET", "/hot", handle)]
