"""Polling of the primary's load from its agent for the ramp and for throttling."""

from __future__ import annotations

import asyncio
import contextlib
from dataclasses import asdict
from typing import Final

import aiohttp
import structlog

from holdfast.api.agent_client import AgentClient, AgentUnavailableError
from holdfast.config.timeouts import ProxyTimeouts
from holdfast.model.errors import HoldfastError, IncompatibleVersionError
from holdfast.model.retry_timeout import RetryTimeout
from holdfast.model.server_activity import ACTIVITY_PATH, ServerActivity
from holdfast.proxy.routing.router import Routing
from holdfast.proxy.throttle.admission import Admission
from holdfast.proxy.throttle.throttle import Throttle
from holdfast.security.http_client import create_session
from holdfast.system.cpu_wait import limit_attempt

log = structlog.get_logger(__name__)

POLL_INTERVAL_S: Final = 0.5
"""Equal to the interval at which agents sample their servers."""


async def poll_load_during_ramp(admission: Admission, routing: Routing, timeout_ms: int) -> None:
    """Poll during each ramp until cancelled. Without a response, the ramp relies on statement latency alone."""
    timeout = RetryTimeout(timeout_ms / 1000)
    while True:
        await admission.ramp_active.wait()
        async with create_session(routing.agent_tls, aiohttp.ClientTimeout()) as session:
            while admission.ramp_active.is_set():
                with contextlib.suppress(TimeoutError):
                    async with limit_attempt(timeout):
                        await _poll_load(session, admission, routing)
                await asyncio.sleep(POLL_INTERVAL_S)


async def _poll_load(session: aiohttp.ClientSession, admission: Admission, routing: Routing) -> None:
    primary = routing.get_primary()
    if primary is None or not primary.api_url:
        return
    try:
        report = await AgentClient(session, primary.api_url, routing.agent_token.headers).fetch_report()
    except (AgentUnavailableError, IncompatibleVersionError) as error:
        log.debug("load.poll_failed", node=primary.node, reason=str(error))
        return
    if report.health is not None and report.health.load is not None:
        admission.update_server_load(report.health.load, report.cluster_epoch)


async def poll_activity(throttle: Throttle, admission: Admission, routing: Routing) -> None:
    """Exchange the throttle's report for a sample of the primary's activity while there is traffic, until cancelled."""
    timeouts, completed, limiter = ProxyTimeouts(), 0, admission.limiter
    async with create_session(routing.agent_tls, aiohttp.ClientTimeout()) as session:
        while True:
            is_active = throttle.is_counting or limiter.in_flight or limiter.completed != completed
            completed, epoch, activity = limiter.completed, admission.epoch, None
            if is_active or throttle.write_restriction is not None:
                activity = await _fetch_activity(session, throttle, routing)
            if activity is not None:
                throttle.restrict_writes(activity.write_restriction, epoch)
            throttle.update(activity)
            pause_ms = (
                timeouts.saturated_activity_interval_ms
                if throttle.needs_frequent_samples
                else timeouts.activity_interval_ms
            )
            await asyncio.sleep(pause_ms / 1000)


async def _fetch_activity(
    session: aiohttp.ClientSession, throttle: Throttle, routing: Routing
) -> ServerActivity | None:
    primary = routing.get_primary()
    if primary is None or not primary.api_url or not routing.agent_token.headers:
        return None
    client = AgentClient(session, primary.api_url, routing.agent_token.headers)
    timeout_ms = ProxyTimeouts().activity_timeout_ms // 2
    try:
        return await client.call(
            "POST", ACTIVITY_PATH, ServerActivity.from_json, HoldfastError, timeout_ms, body=asdict(throttle.report)
        )
    except HoldfastError as error:
        log.debug("activity.poll_failed", node=primary.node, reason=str(error))
        return None
