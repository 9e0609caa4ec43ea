"""HTTP route that lists the captures of a node."""

import asyncio
from collections.abc import Callable

from aiohttp import web

from holdfast.api.service import ServiceRoute
from holdfast.model.capture import CaptureManifest


def build_routes(read_captures: Callable[[], list[CaptureManifest]]) -> list[ServiceRoute]:
    """Return ``GET /captures``, which calls ``read_captures`` in a thread."""

    async def handle(request: web.Request) -> web.Response:
        captures = await asyncio.to_thread(read_captures)
        return web.json_response(body=b"[" + b",".join(capture.to_json() for capture in captures) + b"]")

    return [ServiceRoute("GET", "/captures", handle)]
