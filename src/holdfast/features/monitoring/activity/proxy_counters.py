"""Readings of the proxies' transaction counters, and their increase in one interval of the activity history."""

import asyncio
import time
from collections.abc import Mapping
from typing import Final, NamedTuple

from aiohttp import ClientSession

from holdfast.api.agent_client import AgentClient
from holdfast.core.model.errors import HoldfastError
from holdfast.core.model.topology import ClusterTopology, ProxyRecord
from holdfast.features.monitoring.activity.history import sum_buckets, sum_traffic
from holdfast.features.monitoring.activity.types import FINE_STEP_S, PROXIES, ActivityInterval, TrafficCounts
from holdfast.system.security.tls import get_proxy_api_name

_DEVIATION_MAX_S: Final = FINE_STEP_S / 2
"""Distance from the boundary of an interval at which a reading says too little about that interval."""


class CounterReading(NamedTuple):
    """One proxy's totals over its ports and traffic classes, at a Unix time. See `TrafficCounts`."""

    at_s: float
    buckets: tuple[float, ...]
    failed: int


CounterReadings = Mapping[str, CounterReading | None]
"""By the name of the proxy; None if it did not respond."""


async def read_counters(http: ClientSession, topology: ClusterTopology) -> CounterReadings:
    """Query the proxies concurrently. One that serves another cluster after a major upgrade is omitted."""
    readings: dict[str, CounterReading | None] = {proxy.name: None for proxy in topology.proxies}

    async def read(proxy: ProxyRecord, url: str) -> None:
        try:
            status = await AgentClient(http, url).fetch_proxy_status(get_proxy_api_name(proxy))
        except HoldfastError:
            return
        if status["cluster"] != topology.cluster:
            del readings[proxy.name]
            return
        if not all(worker["responsive"] for worker in status.get("workers", ())):
            return  # that worker's old counters would appear as a drop, and later as a peak
        histograms = [histogram for port in status["latency"]["ports"].values() for histogram in port.values()]
        buckets = sum_buckets(histogram["counts"] for histogram in histograms)
        failed = sum(histogram["failed_service"] for histogram in histograms)
        readings[proxy.name] = CounterReading(time.time(), buckets, failed)

    await asyncio.gather(*(read(proxy, proxy.api_url) for proxy in topology.proxies if proxy.api_url))
    return readings


def measure_traffic(start_s: int, before: CounterReadings, after: CounterReadings) -> ActivityInterval | None:
    """Return the interval between the readings at its start and at its end, or None if its traffic is unknown."""
    total = sum_traffic([_subtract(start_s, before.get(name), after.get(name)) for name in {*before, *after}])
    # Behind a virtual address, the missing proxy may have had all clients.
    if total is None or (total.missed_readings and not any(total.buckets)):
        return None
    return ActivityInterval(PROXIES, start_s, FINE_STEP_S, traffic=total)


def _subtract(start_s: int, before: CounterReading | None, after: CounterReading | None) -> TrafficCounts:
    missed = TrafficCounts(missed_readings=1)
    if before is None or after is None or len(before.buckets) != len(after.buckets):
        return missed
    if max(abs(before.at_s - start_s), abs(after.at_s - start_s - FINE_STEP_S)) >= _DEVIATION_MAX_S:
        return missed
    scale = FINE_STEP_S / (after.at_s - before.at_s)  # a slow response must not appear as a peak
    buckets = tuple(scale * (new - old) for old, new in zip(before.buckets, after.buckets, strict=True))
    failed = scale * (after.failed - before.failed)
    has_restarted = min((failed, *buckets)) < 0
    return missed if has_restarted else TrafficCounts(buckets, failed)
