"""Name resolution that uses the last known addresses while DNS is slow or failing.

asyncio, aiohttp and psycopg all resolve names through the event loop. PostgreSQL and its programs are given the
addresses from `address_cache`.
"""

import asyncio
import contextlib
import json
import os
import socket
import threading
import time
from concurrent import futures
from ipaddress import ip_address
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlsplit

from holdfast.system.files import write_atomically

if TYPE_CHECKING:
    from holdfast.core.model.cluster_state import NodeRecord

SLOW_LOOKUP_S: Final = 0.05
"""Time after which the previous answer is used, while the lookup continues."""
_MAX_NAMES: Final = 1024
_FILE_NAME: Final = "addresses.json"
_VOTER_DIRECTORIES: Final = (Path("/var/cache/holdfast-agent"), Path("/var/cache/holdfast-witness"))

_Lookup = futures.Future[Exception | None]
"""A query to the system's resolver. Its result is the error, if any."""


class AddressCache:
    """The last answer for each name. It is thread-safe.

    Each name has at most one lookup in progress, on a thread of its own. In the default executor, blocked lookups
    would delay file access and the exit of the process.
    """

    def __init__(self) -> None:
        self._answers: dict[str, tuple[str, ...]] = {}
        self._file: Path | None = None
        self.forget_threads()

    def forget_threads(self) -> None:
        """Drop the state of other threads, which a forked process does not have."""
        self._lookups: dict[str, tuple[_Lookup, float]] = {}
        self._lock = threading.Lock()
        self._file_lock = threading.Lock()

    def load(self, directory: Path) -> None:
        """Add the answers that a process has stored in ``directory``. An unreadable file is ignored."""
        with contextlib.suppress(OSError, ValueError, TypeError), self._lock:
            for host, addresses in dict(json.loads((directory / _FILE_NAME).read_bytes())).items():
                self._answers.setdefault(host, tuple(str(ip_address(address)) for address in addresses))

    def store_in(self, directory: Path) -> None:
        """Load the answers in ``directory``, and write them there whenever they change."""
        self.load(directory)
        self._file = directory / _FILE_NAME

    def get(self, host: str) -> tuple[str, ...]:
        """Return the known addresses of a name, without a lookup."""
        return self._answers.get(host, ())

    def refresh(self, host: str) -> None:
        """Look a name up in the background, so that its addresses are known when they are needed."""
        if _is_name(host) and len(self._answers) + len(self._lookups) < _MAX_NAMES:
            self._start_lookup(host)

    async def resolve(self, host: str) -> tuple[str, ...]:
        """Return the addresses of a name. Raises like `socket.getaddrinfo` if none is known."""
        lookup, timeout_s = self._start_lookup(host)
        await asyncio.wait([asyncio.wrap_future(lookup)], timeout=timeout_s if self.get(host) else None)
        if not self.get(host) and (error := await asyncio.wrap_future(lookup)) is not None:
            raise error
        return self.get(host)

    def replace_unresolvable(self, host: str) -> tuple[str, ...]:
        """Return the known addresses if DNS does not answer, and otherwise ``host``. Blocks for `SLOW_LOOKUP_S`."""
        if not self.get(host):
            return (host,)
        lookup, timeout_s = self._start_lookup(host)
        with contextlib.suppress(TimeoutError):
            if lookup.result(timeout_s) is None:
                return (host,)
        return self.get(host) or (host,)

    def _start_lookup(self, host: str) -> tuple[_Lookup, float]:
        """Return the lookup in progress, and the seconds until it counts as slow."""
        with self._lock:
            if host not in self._lookups:
                threading.Thread(target=self._look_up, args=(host,), name="resolver", daemon=True).start()
                lookup = _Lookup()
                lookup.set_running_or_notify_cancel()  # one cancelled caller must not cancel it for the others
                self._lookups[host] = (lookup, time.monotonic())
            lookup, started_s = self._lookups[host]
        return lookup, max(0.0, started_s + SLOW_LOOKUP_S - time.monotonic())

    def _look_up(self, host: str) -> None:
        addresses = self.get(host)
        failure = None
        try:
            found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
            addresses = tuple(dict.fromkeys(_format_address(address) for *_, address in found))
        except (OSError, ValueError) as error:
            failure = error
            if isinstance(error, socket.gaierror) and error.errno in (socket.EAI_NONAME, socket.EAI_NODATA):
                addresses = ()  # the name was removed, so its address may belong to another host
        with self._lock:
            has_changed = set(addresses) != set(self.get(host))
            if addresses:
                self._answers[host] = addresses
            else:
                self._answers.pop(host, None)
            lookup, _ = self._lookups.pop(host)
        lookup.set_result(failure)
        if has_changed and self._file is not None:
            with self._file_lock, contextlib.suppress(OSError):
                write_atomically(self._file, json.dumps(self._answers.copy()), None, 0o644, synced=True)


address_cache: Final = AddressCache()
"""The cache of this process, which all its event loops and threads share, as they do the system's resolver."""
os.register_at_fork(after_in_child=address_cache.forget_threads)


def store_addresses() -> None:
    """Keep the known addresses across restarts, if the service has a ``CacheDirectory`` (systemd.exec(5))."""
    if directory := os.environ.get("CACHE_DIRECTORY"):
        address_cache.store_in(Path(directory.partition(":")[0]))


class ResolvingLoop(asyncio.SelectorEventLoop):
    """An event loop that prefers published addresses, and otherwise resolves names through `address_cache`.

    It also knows the addresses that the agent or witness of this host has stored.
    """

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.published_addresses: dict[str, str | None] = {}
        for directory in _VOTER_DIRECTORIES:
            address_cache.load(directory)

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
        addresses = await address_cache.resolve(host)
        if found := [entry for address in addresses for entry in convert(address)]:
            return found
        raise socket.gaierror(socket.EAI_NONAME, f"{host} has no usable address")


def _is_name(host: str) -> bool:
    try:
        ip_address(host)
    except ValueError:
        return True
    return False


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
                if record.ip_address is None and not address_cache.get(host):
                    address_cache.refresh(host)


def learn_address(url: str) -> None:
    """Look up the host of ``url`` in the background if it is unknown. This has no effect outside a `ResolvingLoop`."""
    with contextlib.suppress(RuntimeError, ValueError):  # no loop is running, or the URL is malformed
        host = urlsplit(url).hostname
        if isinstance(asyncio.get_running_loop(), ResolvingLoop) and host and not address_cache.get(host):
            address_cache.refresh(host)
