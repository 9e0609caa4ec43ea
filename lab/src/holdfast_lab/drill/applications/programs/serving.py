"""The request loop of the Python programs."""

import asyncio
import sys
from collections.abc import Awaitable, Callable

Handler = Callable[[str, int, int, float], Awaitable[int]]
"""A function of a request's kind, number, account and pause in seconds."""


async def serve(handle: Handler, *errors: type[Exception]) -> None:
    """Handle requests concurrently until the input ends. An exception other than ``errors`` ends the program."""

    async def respond(kind: str, number: str, account: str, pause_ms: str) -> None:
        try:
            value = await handle(kind, int(number), int(account), int(pause_ms) / 1000)
        except errors as error:
            print(number, "error", f"{type(error).__name__}:", *str(error).split(), flush=True)
        else:
            print(number, "ok", value, flush=True)

    requests = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(requests), sys.stdin)
    async with asyncio.TaskGroup() as group:
        async for line in requests:
            group.create_task(respond(*line.decode().split()))
