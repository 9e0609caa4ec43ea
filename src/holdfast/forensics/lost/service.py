"""The agent's hook and HTTP routes for lost transactions."""

from __future__ import annotations

import asyncio
import re
from pathlib import Path

import structlog
from aiohttp import web

from holdfast.api.service import ServiceRoute, build_file_route
from holdfast.forensics.lost.divergent_wal import (
    EVIDENCE_DIR,
    build_lost_transaction_report,
    read_lost_transaction_reports,
)
from holdfast.model.errors import HostEnvironmentError, PostgresError, StoredStateError
from holdfast.model.lost_transactions import RECOVERY_SCRIPT, LostTransactionReport, WalAnalysisFailure
from holdfast.model.lsn import WalPosition
from holdfast.postgres.instance import Instance
from holdfast.postgres.rejoin import ProgressCallback, RewindSource

log = structlog.get_logger(__name__)

_DOWNLOADABLE = rf"epoch-[^/]+/({re.escape(RECOVERY_SCRIPT)}|rows/[^/]+)"
"""The files that commands need. The other evidence, such as the server log, stays on the node."""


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


def build_routes(state_dir: Path | None) -> list[ServiceRoute]:
    """Return ``GET /lost`` and ``GET /lost/file``. A witness has no ``state_dir``."""

    async def handle(request: web.Request) -> web.Response:
        try:
            reports = [] if state_dir is None else await asyncio.to_thread(read_lost_transaction_reports, state_dir)
        except (StoredStateError, OSError) as error:
            raise web.HTTPInternalServerError(text=f"{error}\n") from error
        return web.json_response(body=b"[" + b",".join(report.to_json() for report in reports) + b"]")

    root = None if state_dir is None else state_dir / EVIDENCE_DIR
    return [ServiceRoute("GET", "/lost", handle), build_file_route("/lost/file", root, _DOWNLOADABLE)]
