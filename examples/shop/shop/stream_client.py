"""A reference client for `order_stream`. A browser or a mobile application does the same."""

import asyncio
import random
from collections.abc import AsyncGenerator, Callable
from typing import Any

import aiohttp

FIRST_WINDOW_S = 10
"""The clients of a failed process return over this time. Choose sockets per process / handshakes per second."""
MAX_WINDOW_S = 60
CONNECT_TIMEOUT_S = 10
PING_INTERVAL_S = 20


def jittered_delay_s(failures: int) -> float:
    """Return a random delay in a window that doubles with each failed attempt to connect.

    The first delay is random too, because all clients of a process lose their connections at the same time.
    """
    return random.uniform(0, min(FIRST_WINDOW_S << failures, MAX_WINDOW_S))


async def follow(
    http: aiohttp.ClientSession, url: str, after: int = 0, delay_s: Callable[[int], float] = jittered_delay_s
) -> AsyncGenerator[dict[str, Any]]:
    """Yield the events after the sequence number `after`, in order, and reconnect whenever the connection is lost.

    Raise `aiohttp.WSServerHandshakeError` if the server rejects the request as invalid.
    """
    failures = 0
    while True:
        try:
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                socket = await http.ws_connect(url, params={"after": after}, heartbeat=PING_INTERVAL_S)
        except (aiohttp.ClientError, TimeoutError) as error:
            if isinstance(error, aiohttp.WSServerHandshakeError) and error.status < 500 and error.status != 429:
                raise
            failures += 1
        else:
            failures = 0
            async with socket:
                while (frame := await socket.receive()).type is aiohttp.WSMsgType.TEXT:
                    for event in frame.json():
                        yield event
                        after = event["sequence"]
        await asyncio.sleep(delay_s(failures))
