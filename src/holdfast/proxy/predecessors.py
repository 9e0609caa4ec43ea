"""Requests to the processes that a restart has replaced (`replacement`), which no longer have a port.

Each listens on a Unix socket in the unit's private runtime directory. A process knows only those that were replaced
before its start, so a request cannot loop.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

import structlog
from pydantic import ValidationError

from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.model.proxy_peers import PeerReply, PeerRequest
from holdfast.system import overlap
from holdfast.system.waiting import Wait

log = structlog.get_logger(__name__)

TAKEOVER_REQUEST: Final = PeerRequest()
"""The announcement that the next process accepts on all ports."""


def merge_replies(replies: Sequence[PeerReply]) -> PeerReply:
    found = frozenset(position for reply in replies for position in reply.found)
    return PeerReply(found=found, has_released=any(reply.has_released for reply in replies))


async def ask_predecessors(request: PeerRequest) -> PeerReply:
    """Return the combined reply of the replaced processes that answer in time."""
    return merge_replies(await asyncio.gather(*(_ask(path, request) for path in overlap.predecessor_sockets)))


async def _ask(path: Path, request: PeerRequest) -> PeerReply:
    # A lookup must end before the proxy that has sent it gives up.
    timeout_ms = ProxyTimeouts.client_login_timeout_ms if request.cancel else ProxyTimeouts.peer_request_timeout_ms / 2
    try:
        async with Wait(timeout_ms / 1000):
            reader, writer = await asyncio.open_unix_connection(path)
            with closing(writer):
                writer.write(request.model_dump_json().encode())
                writer.write_eof()
                return PeerReply.model_validate_json(await reader.read())
    except (ConnectionRefusedError, FileNotFoundError):
        overlap.forget_predecessor(path)
    except (OSError, ValidationError) as error:
        log.info("predecessor.unavailable", reason=str(error) or "timeout")
    return PeerReply()


async def serve_successors(path: Path, answer: Callable[[PeerRequest], Awaitable[PeerReply]]) -> asyncio.Server:
    """Answer `ask_predecessors` until the server is closed. Raises `OSError`."""

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError, ValidationError):
            reply = await answer(PeerRequest.model_validate_json(await reader.read()))
            writer.write(reply.model_dump_json().encode())

    return await asyncio.start_unix_server(handle, path)
