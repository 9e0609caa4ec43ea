"""The agent's hook and HTTP routes for lost transactions."""

import asyncio
import re
from collections.abc import Iterator
from pathlib import Path

import structlog
from aiohttp import web

from holdfast.api.agent_client import CHUNK_BYTES
from holdfast.api.service import ServiceRoute, build_file_handler
from holdfast.core.model.errors import HostEnvironmentError, PostgresError
from holdfast.core.model.lost_transactions import LostTransactionReport, WalAnalysisFailure
from holdfast.core.model.lsn import WalPosition
from holdfast.features.incident import routes
from holdfast.features.incident.lost.divergent_wal import (
    EVIDENCE_DIR,
    build_lost_transaction_report,
    list_report_files,
)
from holdfast.features.incident.lost.files import ARCHIVE_SUFFIX
from holdfast.features.incident.lost.types import CHANGES_FILE
from holdfast.postgres.instance import Instance
from holdfast.postgres.rejoin import ProgressCallback, RewindSource
from holdfast.system.storage.encryption import Encryptor

log = structlog.get_logger(__name__)

_DOWNLOADABLE = rf"epoch-[^/]+/({re.escape(CHANGES_FILE)}({re.escape(ARCHIVE_SUFFIX)})?|rows/[^/]+)"
"""The files that commands need. The other evidence, such as the server log, stays on the node."""


async def report_lost_transactions(
    instance: Instance,
    local_end: WalPosition,
    source: RewindSource,
    conninfo: str,
    progress: ProgressCallback,
    encryptor: Encryptor | None = None,
) -> LostTransactionReport | WalAnalysisFailure:
    """Analyze divergent WAL before a rewind. A failure, such as a full disk, is returned so that the node rejoins."""
    try:
        return await build_lost_transaction_report(
            instance, local_end, source.timeline, source.history, conninfo, progress, encryptor
        )
    except (PostgresError, HostEnvironmentError, OSError) as error:
        log.error("wal.analysis_failed", node=instance.node, error=str(error))
        return WalAnalysisFailure(str(error))


def build_routes(state_dir: Path | None) -> list[ServiceRoute]:
    """Return ``GET /lost`` and ``GET /lost/file``. A witness has no ``state_dir``."""

    async def handle(request: web.Request) -> web.StreamResponse:
        try:
            paths = [] if state_dir is None else await asyncio.to_thread(list_report_files, state_dir)
        except OSError as error:
            raise web.HTTPInternalServerError(text=f"{error}\n") from error
        response = web.StreamResponse(headers={"Content-Type": "application/json"})
        await response.prepare(request)
        chunks = _join_reports(paths)
        while chunk := await asyncio.to_thread(next, chunks, b""):
            await response.write(chunk)
        return response

    root = None if state_dir is None else state_dir / EVIDENCE_DIR
    return [routes.LIST_LOST_REPORTS.bind(handle), routes.GET_LOST_FILE.bind(build_file_handler(root, _DOWNLOADABLE))]


def _join_reports(paths: list[Path]) -> Iterator[bytes]:
    """Yield a JSON array of the files' contents, which the client validates."""
    pending = b"["
    for number, path in enumerate(paths):
        if number:
            pending += b","
        with path.open("rb") as file:
            pending += file.read(1) or b"null"  # an empty file must not pass for the absence of a report
            while chunk := file.read(CHUNK_BYTES):
                pending += chunk
                if len(pending) >= CHUNK_BYTES:
                    yield pending
                    pending = b""
    yield pending + b"]"
