"""Polling of the primary's load from its agent during a ramp."""

from __future__ import annotations

import asyncio
from typing import Final

import aiohttp
import structlog

from holdfast.api.agent_client import AgentClient, AgentUnavailableError
from holdfast.model.errors import IncompatibleVersionError
from holdfast.proxy.routing.router import Routing
from holdfast.proxy.throttle.admission import Admission
from holdfast.security.http_client import create_session

log = structlog.get_logger(__name__)

POLL_INTERVAL_S: Final = 0.5
"""Equal to the interval at which agents sample their servers."""


async def poll_load_during_ramp(admission: Admission, routing: Routing, timeout_ms: int) -> None:
    """Poll during each ramp until cancelled. Without a response, the ramp relies on statement latency alone."""
    timeout = aiohttp.ClientTimeout(total=timeout_ms / 1000)
    while True:
        await admission.ramp_active.wait()
        async with create_session(routing.agent_tls, timeout) as session:
            while admission.ramp_active.is_set():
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
