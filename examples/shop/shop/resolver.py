"""The last known addresses of the proxies and of other services, for the time in which DNS does not answer.

Every new connection still asks the system's resolver, so a changed record is used as soon as that returns it.
"""

import asyncio
import contextlib
import ipaddress
import socket
import time
from collections.abc import Awaitable, Callable, Collection
from typing import Any
from urllib.parse import urlsplit

import structlog

from shop.pools import connection_parameters
from shop.settings import enabled, settings

WAIT_S = 0.5
"""The age of an unanswered lookup at which callers use the last known addresses."""
MAX_AGE_S = 86400
REFRESH_INTERVAL_S = 30

log = structlog.get_logger()


class Resolver:
    """A wrapper of the event loop's `getaddrinfo`, which psycopg and aiohttp call, for TCP connections to `hosts`."""

    def __init__(self, getaddrinfo: Callable[..., Awaitable[Any]], hosts: Collection[str]) -> None:
        self._getaddrinfo = getaddrinfo
        self._hosts = hosts
        self._known: dict[str, tuple[float, Any]] = {}
        self._lookups: dict[str, tuple[float, asyncio.Task[OSError | None]]] = {}

    async def getaddrinfo(self, host: str, port: int | str, **options: int) -> Any:
        if host not in self._hosts or options.get("type") != socket.SOCK_STREAM or options.get("family"):
            return await self._getaddrinfo(host, port, **options)
        started, lookup = self.refresh(host)
        await asyncio.wait([lookup], timeout=max(started + WAIT_S - time.monotonic(), 0))
        if host in self._known and time.monotonic() - self._known[host][0] > MAX_AGE_S:
            del self._known[host]
        if host not in self._known and (error := await asyncio.shield(lookup)):
            raise error
        return [(*kind, (address[0], int(port), *address[2:])) for *kind, address in self._known[host][1]]

    def refresh(self, host: str) -> tuple[float, asyncio.Task[OSError | None]]:
        """Start a lookup unless one is running: each occupies a thread until the system's resolver times out."""
        if host not in self._lookups or self._lookups[host][1].done():
            self._lookups[host] = (time.monotonic(), asyncio.create_task(self._look_up(host)))
        return self._lookups[host]

    async def _look_up(self, host: str) -> OSError | None:
        try:
            addresses = await self._getaddrinfo(host, 0, type=socket.SOCK_STREAM)
        except OSError as error:
            if error.errno in (socket.EAI_NONAME, socket.EAI_NODATA):  # The record was deleted.
                self._known.pop(host, None)
            log.warning("dns.failed", host=host, error=str(error), has_last_address=host in self._known)
            return error
        self._known[host] = (time.monotonic(), addresses)
        return None


def is_name(host: str) -> bool:
    with contextlib.suppress(ValueError):
        ipaddress.ip_address(host)
        return False
    return host[:1].isalnum()  # not the directory of a Unix-domain socket


async def remember_addresses() -> None:
    """Install the resolver, and keep looking up all names, so that it also knows those of unused standby services."""
    services = [urlsplit(url).hostname or "" for url in (*settings.provider_urls, settings.recommendations_url)]
    hosts = set(filter(is_name, [*connection_parameters().get("host", "").split(","), *services]))
    if not hosts or not enabled("stale_addresses"):
        return
    loop: Any = asyncio.get_running_loop()
    resolver = Resolver(loop.getaddrinfo, hosts)
    loop.getaddrinfo = resolver.getaddrinfo
    while True:
        for host in hosts:
            resolver.refresh(host)
        await asyncio.sleep(REFRESH_INTERVAL_S)


background = [remember_addresses]
