"""Name resolution for daemons, which must not wait for DNS during a failover.

asyncio, aiohttp and psycopg all resolve names through the event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlsplit

if TYPE_CHECKING:
    from holdfast.core.model.cluster_state import NodeRecord

SLOW_LOOKUP_S: Final = 0.05
"""Time after which the previous answer is used, while the lookup continues."""

_Query = tuple[str, int]
"""A name, and the flags of getaddrinfo(3) that affect its addresses."""


class ResolvingLoop(asyncio.SelectorEventLoop):
    """An event loop that prefers published addresses, and uses the previous answer while DNS is slow or failing.

    Each name has at most one lookup in progress, on a thread of its own. In the default executor, blocked lookups
    would delay file access and the exit of the process.
    """

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.published_addresses: dict[str, str | None] = {}
        self._answers: dict[_Query, list[str]] = {}
        self._lookups: dict[_Query, asyncio.Future[list[str] | Exception]] = {}

    async def getaddrinfo(
        self, host: Any, port: Any, *, family: int = 0, type: int = 0, proto: int = 0, flags: int = 0
    ) -> list[Any]:
        def convert(address: str) -> list[Any]:
            try:
                return socket.getaddrinfo(address, port, family, type, proto, flags | socket.AI_NUMERICHOST)
            except socket.gaierror:  # a name, or an address of another family
                return []

        if found := convert(self.published_addresses.get(host) or host):
            return found
        addresses = await self._resolve((host, flags & socket.AI_ADDRCONFIG))
        if found := [entry for address in addresses for entry in convert(address)]:
            return found
        raise socket.gaierror(socket.EAI_NONAME, f"{host} has no usable address")

    async def _resolve(self, query: _Query) -> list[str]:
        if query not in self._lookups:
            threading.Thread(target=self._look_up, args=(query,), name="resolver", daemon=True).start()
            self._lookups[query] = self.create_future()
        lookup = self._lookups[query]
        await asyncio.wait([lookup], timeout=SLOW_LOOKUP_S if query in self._answers else None)
        result = self._answers.get(query) or lookup.result()
        if isinstance(result, Exception):
            raise result
        return result

    def _look_up(self, query: _Query) -> None:
        host, flags = query
        result: list[str] | Exception
        try:
            found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM, flags=flags)
            result = [_format_address(address) for *_, address in found]
        except (OSError, ValueError) as error:
            result = error
        with contextlib.suppress(RuntimeError):  # the loop is closed
            self.call_soon_threadsafe(self._store, query, result)

    def _store(self, query: _Query, result: list[str] | Exception) -> None:
        if isinstance(result, list):
            self._answers[query] = result
        elif isinstance(result, socket.gaierror) and result.errno in (socket.EAI_NONAME, socket.EAI_NODATA):
            self._answers.pop(query, None)  # the name was removed, so its address may belong to another host
        self._lookups.pop(query).set_result(result)


def _format_address(address: tuple[Any, ...]) -> str:
    has_scope = len(address) == 4 and address[3]
    return f"{address[0]}%{address[3]}" if has_scope else str(address[0])


def use_published_address(record: NodeRecord) -> None:
    """Resolve a node's names to its ``node.ip_address`` from now on, or through DNS if it has none.

    This has no effect outside a `ResolvingLoop`.
    """
    with contextlib.suppress(RuntimeError, ValueError):  # no loop is running, or the URL is malformed
        if isinstance(loop := asyncio.get_running_loop(), ResolvingLoop):
            for host in filter(None, (record.postgres_host, urlsplit(record.api_url).hostname)):
                loop.published_addresses[host] = record.ip_address
