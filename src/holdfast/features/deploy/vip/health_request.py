"""Requests for the public health pages of proxies and agents.

These need no token, and the server closes the connection after one response (`holdfast.system.http_server`). An HTTP
library would take a fifth of this process's memory.
"""

import asyncio
import json
import re
import ssl
from typing import Final
from urllib.parse import urlsplit

_STATUS_LINE: Final = re.compile(rb"HTTP/1\.[01] (\d{3}) ")
_CONTENT_LENGTH: Final = re.compile(rb"\r\nContent-Length: (\d+)", re.IGNORECASE)
_MAX_BODY_BYTES: Final = 1024 * 1024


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
            head = await reader.readuntil(b"\r\n\r\n")
            status = _STATUS_LINE.match(head)
            length = _CONTENT_LENGTH.search(head)
            body = await reader.readexactly(min(int(length[1]), _MAX_BODY_BYTES)) if length else b""
            return (None, b"") if status is None else (int(status[1]), body)
    except (OSError, ValueError, asyncio.IncompleteReadError, asyncio.LimitOverrunError) as error:
        if writer is None and isinstance(error, ssl.SSLError):  # the handshake failed
            raise
        return None, b""
    finally:
        if writer is not None:
            writer.transport.abort()


def is_serving_holder(page: bytes) -> bool:
    """Return True if a proxy's ``/status`` shows that it has a primary, and the address without any problem."""
    try:
        status = json.loads(page)
        address = status["virtual_address"]
        return bool(status["serving"] and address["is_holder"] and address["problem"] is None)
    except ValueError, KeyError, TypeError:
        return False
