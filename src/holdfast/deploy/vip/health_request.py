"""Requests for the public health pages of proxies and agents.

These need no token, and the server closes the connection after one response (`holdfast.system.http_server`). An HTTP
library would take a fifth of this process's memory.
"""

from __future__ import annotations

import asyncio
import re
import ssl
from typing import Final
from urllib.parse import urlsplit

_STATUS_LINE: Final = re.compile(rb"HTTP/1\.[01] (\d{3}) ")
_MAX_BODY_BYTES: Final = 1024


async def request_page(url: str, timeout_s: float, tls: ssl.SSLContext) -> tuple[int | None, bytes]:
    """Return the status, which is None without a response, and the start of the body. Raises `ssl.SSLError`."""
    writer = None
    try:
        parts = urlsplit(url)
        uses_tls = parts.scheme == "https"
        port = parts.port or (443 if uses_tls else 80)
        async with asyncio.timeout(timeout_s):
            reader, writer = await asyncio.open_connection(parts.hostname, port, ssl=tls if uses_tls else None)
            writer.write(f"GET {parts.path} HTTP/1.0\r\nHost: {parts.netloc}\r\n\r\n".encode())
            status = _STATUS_LINE.match(await reader.readuntil(b"\r\n\r\n"))
            return (None, b"") if status is None else (int(status[1]), await reader.read(_MAX_BODY_BYTES))
    except (OSError, ValueError, asyncio.IncompleteReadError, asyncio.LimitOverrunError) as error:
        if writer is None and isinstance(error, ssl.SSLError):  # the handshake failed
            raise
        return None, b""
    finally:
        if writer is not None:
            writer.transport.abort()
