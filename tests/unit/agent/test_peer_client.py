"""Requests to a peer that is slower than the timeout, and has no report stream, like release 0.3."""

import asyncio
import contextlib

from aiohttp import web
from aiohttp.test_utils import RawTestServer

from holdfast.agent.probes import HttpPeerClient
from holdfast.core.config.timeouts import Timeouts
from tests.support.ha.builders import N1, report


async def test_slow_peer_is_heard_on_a_retry() -> None:
    async def respond(request: web.BaseRequest) -> web.Response:
        await asyncio.sleep(0.12)
        return web.Response(body=report(N1).to_json())

    client = HttpPeerClient(Timeouts(peer_timeout_ms=50), "token")
    async with RawTestServer(respond) as server:
        url = f"http://{server.host}:{server.port}"
        try:
            for _ in range(3):
                with contextlib.suppress(TimeoutError):
                    await client.fetch_report(url)
            assert (await client.fetch_report(url)).member == N1
        finally:
            await client.close()
