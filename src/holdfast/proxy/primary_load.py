"""What the primary says of its load, asked of its agent while a ramp lasts, and never else."""

from __future__ import annotations

import asyncio
from typing import Final

import aiohttp
import structlog

from holdfast.model.errors import RegisterError
from holdfast.model.report import NodeReport
from holdfast.proxy.admission import Admission
from holdfast.proxy.routing import Routing

log = structlog.get_logger(__name__)

ASKED_S: Final = 0.5
"""Between two questions: agents look at their servers as often."""


async def ask_while_climbing(admission: Admission, routing: Routing, answer_ms: int) -> None:
    """Ask, for ever; without an answer the ramp goes by what statements meet alone."""
    timeout = aiohttp.ClientTimeout(total=answer_ms / 1000)
    while True:
        await admission.climbs.wait()
        async with aiohttp.ClientSession(timeout=timeout) as session:
            while admission.climbs.is_set():
                await _ask(session, admission, routing)
                await asyncio.sleep(ASKED_S)


async def _ask(session: aiohttp.ClientSession, admission: Admission, routing: Routing) -> None:
    primary = routing.primary()
    if primary is None or not primary.api_url:
        return
    try:
        async with session.get(f"{primary.api_url}/node", headers=routing.agent_token.headers) as answer:
            report = NodeReport.from_json(await answer.read()) if answer.status == 200 else None
    except (aiohttp.ClientError, TimeoutError, OSError, RegisterError) as error:
        log.debug("load.not_told", node=primary.node, reason=str(error))
        return
    if report is not None and report.vitals is not None and report.vitals.load is not None:
        admission.server_says(report.vitals.load, report.register_epoch)
