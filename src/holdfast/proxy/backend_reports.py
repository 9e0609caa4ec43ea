"""Reports of this process's backends to the agents, which end them if the process is lost."""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable
from dataclasses import dataclass

import structlog

from holdfast.core.config.timeouts import LOST_PROXY_S
from holdfast.core.model.proxy_backends import PROXY_BACKENDS_PATH, ProxyBackends
from holdfast.proxy.pool.server_connection import open_backends
from holdfast.proxy.routing.agent_requests import REQUEST_ERRORS
from holdfast.proxy.routing.router import Routing
from holdfast.system import pacing, schedule
from holdfast.system.waiting import Wait

log = structlog.get_logger(__name__)

BACKEND_REPORT_DELAY_S = 0.5
"""Time within which a proxy reports a new server connection to that server's agent."""
BACKEND_REPORT_INTERVAL_S = 10.0
"""Time after which it repeats an unchanged report, as a sign of life."""


@dataclass(slots=True)
class _SentReport:
    pids: frozenset[int]
    repeat_at_s: float = math.inf
    """Infinite while the request is in progress."""


async def report_backends(get_cluster: Callable[[], tuple[Routing, str]]) -> None:
    """Report until cancelled. ``get_cluster`` returns the served cluster's routing, and the process's secret there."""
    while True:
        routing, secret = get_cluster()
        sent: dict[str, _SentReport] = {}
        async with asyncio.TaskGroup() as requests:
            while get_cluster()[0] is routing:
                for server, url in routing.get_agent_urls_by_server().items():
                    pids = frozenset(open_backends.get(server, {}).values())
                    if pids and routing.agents.token.headers and _is_due(sent.get(url), pids):
                        sent[url] = _SentReport(pids)
                        requests.create_task(_send(routing, url, secret, sent[url]))
                await schedule.delay(BACKEND_REPORT_DELAY_S)
                await pacing.wait_if_idle()


def _is_due(last: _SentReport | None, pids: frozenset[int]) -> bool:
    if last is None:
        return True
    return last.repeat_at_s != math.inf and (not pids <= last.pids or time.monotonic() >= last.repeat_at_s)


async def _send(routing: Routing, url: str, secret: str, sent: _SentReport) -> None:
    body = ProxyBackends(secret=secret, pids=sent.pids).model_dump_json().encode()
    try:
        async with Wait.fixed(LOST_PROXY_S / 2):
            await routing.agents.fetch(url, PROXY_BACKENDS_PATH, body)
    except REQUEST_ERRORS as error:
        log.debug("backends.not_reported", agent=url, reason=str(error) or "timeout")
    sent.repeat_at_s = time.monotonic() + BACKEND_REPORT_INTERVAL_S
