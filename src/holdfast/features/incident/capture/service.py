"""HTTP routes that list the captures of a node and send their files."""

import asyncio
import re
from pathlib import Path

from aiohttp import web

from holdfast.api.service import ServiceRoute, build_file_handler
from holdfast.features.incident import routes
from holdfast.features.incident.capture.repository import FILES_DIR, MANIFEST_FILE, PROGRESS_FILE, read_captures

_DOWNLOADABLE = rf"epoch-[^/]+/({re.escape(MANIFEST_FILE)}|{re.escape(PROGRESS_FILE)}|{FILES_DIR}/.+)"


def build_routes(captures_dir: Path | None, node: str) -> list[ServiceRoute]:
    """Return ``GET /captures`` and ``GET /captures/file``. A witness has no ``captures_dir``."""

    async def handle(request: web.Request) -> web.Response:
        captures = [] if captures_dir is None else await asyncio.to_thread(read_captures, captures_dir, node)
        return web.json_response(body=b"[" + b",".join(capture.to_json() for capture in captures) + b"]")

    send_file = build_file_handler(captures_dir, _DOWNLOADABLE)
    return [routes.LIST_CAPTURES.bind(handle), routes.GET_CAPTURE_FILE.bind(send_file)]
