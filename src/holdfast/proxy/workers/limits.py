"""A worker's side of `shares`: it reports the use of each limit, and applies the shares that it is granted."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable, Hashable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import takewhile
from typing import Any, Final, NamedTuple, cast

from holdfast.core.config.timeouts import WorkerTimeouts
from holdfast.proxy.admission.admission import Admission
from holdfast.proxy.admission.limiter import Permit
from holdfast.proxy.admission.quota import Tenant
from holdfast.proxy.net.channel import Channel
from holdfast.proxy.pool.registry import set_pool_share
from holdfast.proxy.run import Proxy
from holdfast.proxy.workers.shares import LimitUsage
from holdfast.system import schedule

_PEAK_PERIOD_S: Final = 1.0
_TOKEN_BATCH_S: Final = 0.05
"""The workers together fetch the tokens for this period at once."""
_MAX_CPU_FRACTION: Final = 0.05
"""Limit on the time spent on polling, which matters with thousands of pools."""


class _LocalLimit(NamedTuple):
    key: Hashable
    total: int
    used: int
    wanted: int
    apply_share: Callable[[int], None]


@dataclass(slots=True)
class _LocalShare:
    share: int = 0
    peak: int = 0
    peak_s: float = 0.0


class SharedLimits:
    """The task that keeps the shares current. It sends nothing while they are sufficient and the load is steady."""

    def __init__(self, proxy: Proxy, supervisor: Channel) -> None:
        self._proxy = proxy
        self._group = proxy.group
        self._supervisor = supervisor
        self._shares: dict[Hashable, _LocalShare] = {}
        self._reported: dict[Hashable, tuple[int, ...]] | None = {}
        self._token_requests: set[Hashable] = set()
        self._reduced_s = -math.inf

    async def request_report(self) -> None:
        self._reported = None
        self._group.needs_share.set()

    async def run(self) -> None:
        while True:
            self._group.needs_share.clear()
            started_s = time.thread_time()
            usages = self._measure()
            pause_s = (time.thread_time() - started_s) / _MAX_CPU_FRACTION
            summary = {key: (u.total, u.held, u.peak, u.wanted > u.held) for key, u in usages.items()}
            if summary != self._reported or any(u.wanted > self._shares[key].share for key, u in usages.items()):
                self._reported = dict(summary)
                if self._apply(await self._supervisor.call("shares", usages)):
                    continue  # another worker is waiting for the units that have become free
            await schedule.delay(max(pause_s, WorkerTimeouts.min_share_interval_s))
            is_releasing = any(usage.held > self._shares[key].share for key, usage in usages.items())
            if is_releasing and time.monotonic() - self._reduced_s < WorkerTimeouts.share_interval_s:
                continue
            has_limits = usages or self._token_requests
            with suppress(TimeoutError):
                async with asyncio.timeout(WorkerTimeouts.share_interval_s if has_limits else _PEAK_PERIOD_S):
                    await self._group.needs_share.wait()

    def _apply(self, shares: dict[Hashable, int]) -> bool:
        """Put new shares into effect, and return whether one has been reduced."""
        is_reduced = any(share < self._shares[key].share for key, share in shares.items())
        if is_reduced:
            self._reduced_s = time.monotonic()
        for key, share in shares.items():
            self._shares[key].share = share
        for limit in list(self._list_limits()):
            limit.apply_share(shares.get(limit.key, 0))
        return is_reduced

    def _measure(self) -> dict[Hashable, LimitUsage]:
        now_s = time.monotonic()
        previous = self._shares
        self._shares = {}
        usages = {}
        for limit in list(self._list_limits()):
            state = self._shares[limit.key] = previous.get(limit.key) or _LocalShare()
            limit.apply_share(state.share)  # the pool or the tenant may have been discarded and created again
            if limit.wanted >= state.peak or now_s - state.peak_s > _PEAK_PERIOD_S:
                state.peak = limit.wanted
                state.peak_s = now_s
            usages[limit.key] = LimitUsage(limit.total, max(state.share, limit.used), limit.wanted, state.peak)
        return usages

    def _list_limits(self) -> Iterator[_LocalLimit]:
        for proxy in filter(None, (self._proxy, cast("Proxy | None", self._proxy.mover.guest))):
            cluster = proxy.settings.cluster.name
            for query_id, probation, waiting in proxy.quarantine.list_probations():
                apply = partial(proxy.quarantine.set_share, query_id)
                wanted = probation.in_flight + waiting
                yield _LocalLimit((cluster, query_id), probation.limit, probation.in_flight, wanted, apply)
            for kind, endpoint in proxy.endpoints.items():
                port = (cluster, kind.value)
                for pool in endpoint.pools:
                    key = (port, pool.key, pool.traffic_class)
                    wanted = pool.open_count - len(pool.idle) + pool.waiting_count
                    size = endpoint.pools.limits.size
                    yield _LocalLimit(key, size, pool.open_count, wanted, partial(set_pool_share, pool))
                yield from self._list_port_limit(port, endpoint.admission)
                yield from self._list_quotas(port, endpoint.admission)

    def _list_port_limit(self, port: Hashable, admission: Admission) -> Iterator[_LocalLimit]:
        if admission.limit is None:
            return
        limiter = admission.limiter
        now_ms = time.monotonic() * 1000
        cutoff_ms = now_ms - limiter.long_running_ms
        long_running = limiter.in_flight - limiter.short_running
        for queue in limiter.queues.values():  # the limiter reclassifies them only for its own waiters
            long_running += sum(1 for _ in takewhile(lambda permit: permit.since_ms < cutoff_ms, queue.short_running))
        used = limiter.in_flight - min(long_running, math.ceil(admission.limit / self._group.count))
        wanted = used
        for queue in limiter.queues.values():
            if waiting := queue.count_eligible(now_ms):
                # A class may use only its percentage of the share.
                needed = 100 * (len(queue.short_running) + waiting - 1) // queue.max_concurrency_percent + 1
                wanted = max(wanted + waiting, needed)
        yield _LocalLimit(port, admission.limit, used, wanted, admission.set_share)

    def _list_quotas(self, port: Hashable, admission: Admission) -> Iterator[_LocalLimit]:
        for name, queue in admission.limiter.queues.items():
            if (quota := queue.quota) is None:
                continue
            for tenant in queue.tenants.values():
                key = (port, name, tenant.name)
                waiting = len(tenant.waiting)
                if quota.max_statements_per_s is not None and waiting and tenant.tokens < 1:
                    self._request_tokens(key, quota.max_statements_per_s, admission, tenant)
                if quota.max_concurrent_statements is not None:
                    apply = partial(_set_tenant_share, admission, tenant)
                    wanted = tenant.in_flight + waiting
                    yield _LocalLimit(key, quota.max_concurrent_statements, tenant.in_flight, wanted, apply)

    def _request_tokens(self, key: Hashable, rate_per_s: float, admission: Admission, tenant: Tenant[Permit]) -> None:
        bucket = (key, rate_per_s)  # a request at a former rate must not delay those at the new one
        if bucket in self._token_requests:
            return
        tokens = math.ceil(rate_per_s * _TOKEN_BATCH_S / self._group.count)

        def add_tokens(_: asyncio.Future[Any]) -> None:
            self._token_requests.discard(bucket)
            tenant.tokens += tokens
            admission.on_quota_raised()
            if tenant.waiting and tenant.tokens < 1:
                self._group.needs_share.set()

        self._token_requests.add(bucket)
        self._supervisor.call("tokens", bucket, rate_per_s, tokens).add_done_callback(add_tokens)


def _set_tenant_share(admission: Admission, tenant: Tenant[Permit], share: int) -> None:
    if share != tenant.share:
        tenant.share = share
        admission.on_quota_raised()
