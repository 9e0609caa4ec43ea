"""Polling of the servers' load from their agents, for the ramp and for throttling."""

from __future__ import annotations

import asyncio
import contextlib
import time
from typing import Final

import structlog

from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.model.deadline import Backoff
from holdfast.core.model.errors import StoredStateError
from holdfast.core.model.node_report import NodeReport
from holdfast.core.model.server_activity import ACTIVITY_PATH, ServerActivity, ThrottleReport
from holdfast.proxy.admission.admission import Admission
from holdfast.proxy.admission.sampling import PRIMARY
from holdfast.proxy.admission.throttle import Throttle
from holdfast.proxy.routing.agent_requests import REQUEST_ERRORS
from holdfast.proxy.routing.router import Routing
from holdfast.system import pacing, schedule
from holdfast.system.waiting import Wait

log = structlog.get_logger(__name__)

POLL_INTERVAL_S: Final = 0.5
"""Equal to the interval at which agents sample their servers."""


async def poll_load_during_ramp(admission: Admission, routing: Routing, timeout_ms: int) -> None:
    """Poll during each ramp until cancelled. Without a response, the ramp relies on statement latency alone."""
    timeout = Backoff(timeout_ms / 1000)
    while True:
        await admission.ramp_active.wait()
        with contextlib.suppress(TimeoutError):
            async with Wait(timeout):
                await _poll_load(admission, routing)
        await schedule.delay(POLL_INTERVAL_S)


async def _poll_load(admission: Admission, routing: Routing) -> None:
    primary = routing.get_primary()
    if primary is None or not primary.api_url:
        return
    try:
        report = NodeReport.from_json((await routing.agents.request(primary.api_url, "/node")).body)
    except (*REQUEST_ERRORS, StoredStateError) as error:
        log.debug("load.poll_failed", node=primary.node, reason=str(error))
        return
    if report.health is not None and report.health.load is not None:
        admission.update_server_load(report.health.load, report.cluster_epoch)


async def poll_activity(throttle: Throttle, admission: Admission, routing: Routing, *, is_write_port: bool) -> None:
    """Exchange the throttle's report for samples of its servers' activity while there is traffic, until cancelled.

    Each agent has at most one request at a time, and a slow one does not delay the others.
    """
    limiter = admission.limiter
    completed = 0
    pending: set[str] = set()

    async def sample(server: str, url: str) -> None:
        epoch = admission.epoch
        requested_ms = time.monotonic() * 1000
        activity = await _fetch_activity(throttle.build_report(server), routing, url)
        pending.discard(server)
        if activity is None:
            throttle.forget_server(server)
            return
        if is_write_port and server == PRIMARY:
            throttle.restrict_writes(activity.write_restriction, epoch)
        throttle.update(activity, server, requested_ms)

    async with asyncio.TaskGroup() as tasks:
        while True:
            has_traffic = limiter.in_flight or limiter.completed != completed or throttle.routed_sessions
            if has_traffic or throttle.has_limits or throttle.write_restriction is not None:
                for server, url in _find_agents(throttle, routing, is_write_port=is_write_port).items():
                    if server not in pending and throttle.needs_sample(server):
                        completed = limiter.completed
                        pending.add(server)
                        tasks.create_task(sample(server, url))
            throttle.update(None)
            throttle.bursts.wake_stalled()
            await _pause(throttle)
            if not throttle.has_limits and throttle.write_restriction is None:
                await pacing.wait_if_idle()


def _find_agents(throttle: Throttle, routing: Routing, *, is_write_port: bool) -> dict[str, str]:
    """Return the URLs of the agents whose servers the port uses."""
    urls = routing.get_standby_agent_urls() if not is_write_port or throttle.routed_sessions else {}
    primary = routing.get_primary()
    if primary is not None and (is_write_port or not urls or throttle.is_using(PRIMARY)):
        urls[PRIMARY] = primary.api_url
    return urls


async def _pause(throttle: Throttle) -> None:
    """Wait until the next sample is due. Most bursts end by themselves before they would be sampled."""
    bursts = throttle.bursts
    pause_ms = ProxyTimeouts.activity_interval_ms
    if throttle.needs_frequent_samples:
        pause_ms = ProxyTimeouts.saturated_activity_interval_ms
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(pause_ms / 1000):
            while True:
                if not bursts.needs_sample:
                    bursts.started.clear()
                    await bursts.started.wait()
                await schedule.delay(ProxyTimeouts.burst_activity_interval_ms / 1000)
                if bursts.needs_sample:
                    return


async def _fetch_activity(report: ThrottleReport, routing: Routing, url: str) -> ServerActivity | None:
    if not url or not routing.agents.token.headers:
        return None
    try:
        async with Wait(ProxyTimeouts.activity_timeout_ms / 2000):
            body = await routing.agents.fetch(url, ACTIVITY_PATH, report.to_json())
        return ServerActivity.from_json(body)
    except (*REQUEST_ERRORS, StoredStateError) as error:
        log.debug("activity.poll_failed", url=url, reason=str(error) or "timeout")
        return None
