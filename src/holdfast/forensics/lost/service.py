"""The agent's hook and HTTP route for lost transactions."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import structlog
from aiohttp import web

from holdfast.api.service import ServiceRoute
from holdfast.forensics.lost.divergent_wal import build_lost_transaction_report
from holdfast.model.errors import HostEnvironmentError, PostgresError, StoredStateError
from holdfast.model.lost_transactions import LostTransactionReport, WalAnalysisFailure
from holdfast.model.lsn import WalPosition
from holdfast.postgres.instance import Instance
from holdfast.postgres.rejoin import ProgressCallback, RewindSource

log = structlog.get_logger(__name__)


async def report_lost_transactions(
    instance: Instance, local_end: WalPosition, source: RewindSource, conninfo: str, progress: ProgressCallback
) -> LostTransactionReport | WalAnalysisFailure:
    """Analyze divergent WAL before a rewind. A failure, such as a full disk, is returned so that the node rejoins."""
    try:
        return await build_lost_transaction_report(
            instance, local_end, source.timeline, source.history, conninfo, progress
        )
    except (PostgresError, HostEnvironmentError, OSError) as error:
        log.error("wal.analysis_failed", node=instance.node, error=str(error))
        return WalAnalysisFailure(str(error))


def build_routes(read_reports: Callable[[], list[LostTransactionReport]]) -> list[ServiceRoute]:
    """Return ``GET /lost``, which calls ``read_reports`` in a thread."""

    async def handle(request: web.Request) -> web.Response:
        try:
            reports = await asyncio.to_thread(read_reports)
        except (StoredStateError, OSError) as error:
            raise web.HTTPInternalServerError(text=f"{error}\n") from error
        return web.json_response(body=b"[" + b",".join(report.to_json() for report in reports) + b"]")

    return [ServiceRoute("GET", "/lost", handle)]
