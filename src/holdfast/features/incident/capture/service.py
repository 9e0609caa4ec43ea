"""HTTP routes that list the captures of a node and send their files."""

import asyncio
import re
from pathlib import Path

from aiohttp import web

from holdfast.api.service import ServiceRoute, build_file_route
from holdfast.features.incident.capture.repository import FILES_DIR, MANIFEST_FILE, PROGRESS_FILE, read_captures

_DOWNLOADABLE = rf"epoch-[^/]+/({re.escape(MANIFEST_FILE)}|{re.escape(PROGRESS_FILE)}|{FILES_DIR}/.+)"


def build_routes(captures_dir: Path | None, node: str) -> list[ServiceRoute]:
    """Return ``GET /captures`` and ``GET /captures/file``. A witness has no ``captures_dir``."""

    async def handle(request: web.Request) -> web.Response:
        captures = [] if captures_dir is None else await asyncio.to_thread(read_captures, captures_dir, node)
        return web.json_response(body=b"[" + b",".join(capture.to_json() for capture in captures) + b"]")

    return [ServiceRoute("GET", "/captures", handle), build_file_route("/captures/file", captures_dir, _DOWNLOADABLE)]
