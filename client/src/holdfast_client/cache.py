"""A two-level cache: the memory of the process over a shared Valkey or Redis server. Requires the extra `cache`.

Only the Redis backend of cashews is used. Its decorators cancel all coalesced callers together, its default serializer
is pickle, and its memory backend limits the number of entries but not their size.
"""

import asyncio
import json
import logging
import math
import random
import time
import uuid
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Coroutine
from contextvars import ContextVar
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple, cast

from cashews.backends.redis import Redis
from cashews.exceptions import CacheBackendInteractionError

from holdfast_client.context import RequestContext, current_request
from holdfast_client.errors import Overloaded
from holdfast_client.rules import PRIMARY

Loader = Callable[[], Awaitable[Any]]
log = logging.getLogger(__name__)

BREAKER_FAILURES = 3
BREAKER_OPEN_S = 1.0
CONNECTIONS = 16
ENTRY_OVERHEAD_BYTES = 400
LOCK_MARGIN_S = 1.0
LOCK_POLL_S = 0.05

# A loader publishes only while it holds the key's lock. An invalidation has no token, and revokes the lock.
_PUBLISH = """
if ARGV[1] ~= '' and redis.call('GET', KEYS[1]) ~= ARGV[1] then return 0 end
redis.call('DEL', KEYS[1])
redis.call('SET', KEYS[2], ARGV[2], 'PX', ARGV[3])
return 1"""


@dataclass
class CacheStats:
    """Counters of one cache in one process. All except `local_bytes` only grow."""

    calls: int = 0
    local_hits: int = 0
    coalesced: int = 0
    shared_reads: int = 0
    shared_errors: int = 0
    loads: int = 0
    load_errors: int = 0
    stale: int = 0
    rejected: int = 0
    local_bytes: int = 0


class _Entry(NamedTuple):
    """A value as JSON text, with Unix times."""

    text: str = ""
    refresh_at: float = 0.0
    expires_at: float = 0.0
    is_postponed: bool = False

    def encode(self) -> bytes:
        return f"{self.refresh_at} {self.expires_at} {self.text}".encode()

    @staticmethod
    def decode(raw: bytes | None) -> _Entry | None:
        try:
            refresh_at, expires_at, text = (raw or b"").decode().split(" ", 2)
            json.loads(text)
            return _Entry(text, float(refresh_at), float(expires_at))
        except ValueError:
            return None


_INVALIDATED = _Entry("null", -1.0, -1.0)


class _Backend(Redis):
    async def publish(self, lock: str, token: str, name: str, entry: _Entry, ttl: float) -> bool:
        client: Any = self._client
        return bool(await client.eval(_PUBLISH, 2, lock, name, token, entry.encode(), math.ceil(ttl * 1000)))

    async def close(self) -> None:
        if self.is_init:  # cashews calls a deprecated method of the client
            await self._client.aclose()


class _SharedCache:
    """The server, behind a timeout and a circuit breaker that admits one probe at a time."""

    def __init__(self, url: str, timeout: float, stats: CacheStats) -> None:
        self.backend = _Backend(url, suppress=False, max_connections=CONNECTIONS, socket_timeout=None)
        self._timeout = timeout
        self._stats = stats
        self._connections = asyncio.Semaphore(CONNECTIONS)
        self._failures = 0
        self._probe_at = 0.0

    async def call[T](self, command: Callable[[Any], Awaitable[T]]) -> T | None:
        """Run a command on the backend. Return None if the server is unavailable."""
        # The wait for a connection is outside the timeout, so that a burst of calls does not open the breaker.
        async with self._connections:
            is_probe = self._failures >= BREAKER_FAILURES
            if is_probe:
                if time.monotonic() < self._probe_at:
                    return None
                self._probe_at = time.monotonic() + self._timeout + BREAKER_OPEN_S
            try:
                async with asyncio.timeout(self._timeout):
                    if not self.backend.is_init:
                        await self.backend.init()  # type: ignore[no-untyped-call]
                    result = await command(self.backend)
            except (CacheBackendInteractionError, TimeoutError) as error:
                self._stats.shared_errors += 1
                self._failures += 1
                if is_probe or self._failures == BREAKER_FAILURES:
                    self._probe_at = time.monotonic() + BREAKER_OPEN_S
                if self._failures == BREAKER_FAILURES:
                    log.warning("the shared cache is unavailable: %r", error.__cause__ or error)
                return None
            self._failures = 0
            return result


class _LoadSlot:
    """A loader's share of `max_loads`. It is given up while the loader waits for other loads, which may need it."""

    def __init__(self, slots: asyncio.Semaphore) -> None:
        self._slots = slots
        self._suspensions = 1
        self._is_held = False

    def suspend(self) -> None:
        self._suspensions += 1
        if self._is_held:
            self._is_held = False
            self._slots.release()

    async def resume(self) -> None:
        self._suspensions -= 1
        if not self._suspensions:
            await self._slots.acquire()
            if self._suspensions or self._is_held:  # another task of the loader has intervened
                self._slots.release()
            else:
                self._is_held = True


_current_slot: ContextVar[_LoadSlot | None] = ContextVar("holdfast_load_slot", default=None)


async def _wait_for_fetch(result: asyncio.Future[_Entry]) -> _Entry:
    if slot := _current_slot.get():
        slot.suspend()
        await asyncio.wait([result])
        await slot.resume()
    return await asyncio.shield(result)


class Cache:
    """A read-through cache of JSON values for one event loop. All durations are in seconds.

    A value is refreshed in the background before `ttl`, and is served for another `stale_ttl` until that succeeds.
    None is cached for `negative_ttl`. The memory copy is compared with the shared one every `local_ttl`. At most
    `max_loads` loaders run at once, and at most `max_pending` keys are being fetched. `load_timeout` includes the wait
    for other loaders.
    """

    def __init__(
        self,
        url: str,
        *,
        namespace: str,
        ttl: float = 60,
        stale_ttl: float = 60,
        negative_ttl: float = 5,
        local_ttl: float = 1,
        local_max_bytes: int = 16 << 20,
        max_loads: int = 8,
        max_pending: int = 1024,
        load_timeout: float = 5,
        shared_timeout: float = 0.25,
    ) -> None:
        if not url.startswith(("redis://", "rediss://", "unix://")):
            raise ValueError("the cache URL is not valid; use redis://, rediss:// or unix://, also for Valkey")
        if min(ttl, negative_ttl, max_loads, max_pending, load_timeout, shared_timeout) <= 0:
            raise ValueError("ttl, negative_ttl, max_loads, max_pending and the timeouts must be positive")
        if min(stale_ttl, local_ttl, local_max_bytes) < 0:
            raise ValueError("stale_ttl, local_ttl and local_max_bytes must not be negative")
        self.stats = CacheStats()
        self._shared = _SharedCache(url, shared_timeout, self.stats)
        self._namespace = namespace
        self._ttl = ttl
        self._stale_ttl = stale_ttl
        self._negative_ttl = negative_ttl
        self._local_ttl = local_ttl
        self._retention = max(ttl + stale_ttl, negative_ttl)
        self._local_max_bytes = local_max_bytes
        self._max_pending = max_pending
        self._load_timeout = load_timeout
        self._loads = asyncio.Semaphore(max_loads)
        self._local: OrderedDict[str, tuple[_Entry, float]] = OrderedDict()
        self._pending: dict[str, asyncio.Future[_Entry]] = {}
        self._refreshing: dict[str, asyncio.Future[_Entry]] = {}
        self._unsent: dict[str, object] = {}
        self._tasks: set[asyncio.Task[None]] = set()

    async def get[T](self, key: str, loader: Callable[[], Awaitable[T]]) -> T:
        """Return the value of a key, decoded from JSON, and call `loader` if no process has it.

        If no stale value exists, raise the loader's exception, or `Overloaded` at a limit or timeout.
        """
        self.stats.calls += 1
        entry, check_at = self._local.get(key, (_Entry(), 0.0))
        usable = time.time() < entry.expires_at
        if usable and time.monotonic() < check_at:
            self.stats.local_hits += 1
            self._local.move_to_end(key)
        elif key in self._pending:
            self.stats.coalesced += 1
            entry = await _wait_for_fetch(self._pending[key])
        elif len(self._pending) < self._max_pending or _current_slot.get():
            result = self._pending[key] = asyncio.get_running_loop().create_future()
            self._start(self._fetch(key, loader, entry, result)).add_done_callback(partial(self._finish_fetch, result))
            entry = await _wait_for_fetch(result)
        elif not usable:
            self.stats.rejected += 1
            raise Overloaded(f"the cache is already fetching {self._max_pending} keys")
        self.stats.stale += time.time() >= entry.refresh_at
        return cast(T, json.loads(entry.text))

    async def invalidate(self, key: str) -> bool:
        """Discard a key in all processes within `local_ttl`. Call this after the change has been committed.

        The next loader reads from the primary. Return False if the shared cache is unavailable; the invalidation is
        then repeated in the background, for at most `max_pending` keys.
        """
        sent = bool(await self._publish(key, _INVALIDATED, self._retention))
        self._pending.pop(key, None)
        self._refreshing.pop(key, None)
        self._remember(key, _INVALIDATED)
        if not sent and (key in self._unsent or len(self._unsent) < self._max_pending):
            if not self._unsent:
                self._start(self._resend_invalidations())
            self._unsent[key] = object()
        return sent

    async def close(self) -> None:
        """Cancel the background work and close the connections."""
        futures: list[asyncio.Future[Any]] = [*self._tasks, *self._pending.values()]
        for future in futures:
            future.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self._shared.backend.close()

    def _start(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def _fetch(self, key: str, loader: Loader, entry: _Entry, result: asyncio.Future[_Entry]) -> None:
        def deliver(entry: _Entry) -> None:
            if result in (self._pending.get(key), self._refreshing.get(key)):  # otherwise it has been invalidated
                self._remember(key, entry)
            if not result.done():
                result.set_result(entry)

        try:
            # A key that the server has lost is not an invalidation: an empty server must not empty every process.
            entry = await self._read(key) or entry
            if time.time() < entry.expires_at:
                deliver(entry)
                if self._pending.get(key) is not result or key in self._refreshing:
                    return
                if len(self._refreshing) >= self._max_pending:
                    return
                # Later callers do not join the refresh, because they must notice an invalidation.
                self._refreshing[key] = self._pending.pop(key)
            if not result.done() or time.time() >= entry.refresh_at:
                deliver(await self._refresh(key, loader, entry))
        finally:
            for owners in (self._pending, self._refreshing):
                if owners.get(key) is result:
                    del owners[key]

    def _finish_fetch(self, result: asyncio.Future[_Entry], task: asyncio.Task[None]) -> None:
        """Pass the loader's error to the callers, or log it if they already have a value."""
        if not task.cancelled() and (error := task.exception()) is not None:
            self.stats.load_errors += 1
            if result.done():
                log.warning("could not refresh a value of cache %s: %r", self._namespace, error)
            else:
                result.set_exception(error)
                result.exception()  # all callers may have left
        result.cancel()

    async def _refresh(self, key: str, loader: Loader, entry: _Entry) -> _Entry:
        """Load a key under its lock, or wait for the process that holds the lock."""
        lock = f"{self._namespace}:lock:{key}"
        token = uuid.uuid4().hex
        lock_ttl = self._load_timeout + LOCK_MARGIN_S
        deadline = time.monotonic() + lock_ttl + LOCK_MARGIN_S
        while (locked := await self._shared.call(lambda server: server.set_lock(lock, token, lock_ttl))) is False:
            await asyncio.sleep(LOCK_POLL_S)
            if (shared := await self._read(key)) and time.time() < shared.refresh_at:
                return shared
            if time.monotonic() > deadline:
                raise Overloaded("other processes did not load a cached value in time")
        if not locked:
            # Without the lock every process loads its own copy, so each omits one refresh in two.
            later = min(entry.refresh_at + self._draw_lifetime(), entry.expires_at)
            if not entry.is_postponed and time.time() < later:
                return entry._replace(refresh_at=later, is_postponed=True)
            return await self._load(loader, entry)
        published = None
        try:
            shared = await self._read(key)  # the previous holder may have just finished
            if shared and time.time() < shared.refresh_at:
                return shared
            loaded = await self._load(loader, shared or entry)
            # An entry must outlast the older copies that it replaces. Keys that never existed need not stay.
            unknown = loaded.text == "null" and not shared
            published = await self._publish(key, loaded, self._negative_ttl if unknown else self._retention, token)
        finally:
            if published is None:
                await self._shared.call(lambda server: server.unlock(lock, token))
        # If the lock was revoked, the value may precede the change. Only the waiting callers receive it.
        return loaded._replace(refresh_at=0.0, expires_at=0.0) if published is False else loaded

    async def _load(self, loader: Loader, previous: _Entry) -> _Entry:
        # The value serves many requests, so the position of one does not apply. After an invalidation, even a loader
        # that accepts stale data must not return the old value.
        current_request.set(RequestContext(position=PRIMARY if previous == _INVALIDATED else None))
        slot = _LoadSlot(self._loads)
        _current_slot.set(slot)
        queued_at = time.monotonic()
        try:
            async with asyncio.timeout(self._load_timeout) as timeout:
                await slot.resume()
                # In a long queue, every refresh would start just before its timeout, and none would finish.
                if time.time() < previous.expires_at and time.monotonic() - queued_at > self._load_timeout / 2:
                    raise Overloaded("a refresh waited too long for other loaders")
                self.stats.loads += 1
                value = await loader()
        except TimeoutError:
            if timeout.expired():
                raise Overloaded(f"a cached value was not loaded within {self._load_timeout} s") from None
            raise
        finally:
            slot.suspend()
        text = json.dumps(value, separators=(",", ":"))
        now = time.time()
        if value is None:
            return _Entry(text, now + self._negative_ttl, now + self._negative_ttl)
        return _Entry(text, now + self._draw_lifetime(), now + self._ttl + self._stale_ttl)

    def _draw_lifetime(self) -> float:
        # Keys that were loaded together must not be refreshed together.
        return self._ttl * random.uniform(0.5, 1.0)

    async def _read(self, key: str) -> _Entry | None:
        if key in self._unsent:  # the shared value is obsolete
            return None

        async def read(server: Any) -> _Entry | None:
            self.stats.shared_reads += 1
            return _Entry.decode(await server.get_raw(f"{self._namespace}:value:{key}"))

        return await self._shared.call(read)

    async def _publish(self, key: str, entry: _Entry, ttl: float, token: str = "") -> bool | None:
        lock = f"{self._namespace}:lock:{key}"
        name = f"{self._namespace}:value:{key}"
        return await self._shared.call(lambda server: server.publish(lock, token, name, entry, ttl))

    async def _resend_invalidations(self) -> None:
        while self._unsent:
            key, call = next(iter(self._unsent.items()))
            if not await self._publish(key, _INVALIDATED, self._retention):
                await asyncio.sleep(BREAKER_OPEN_S)
            elif self._unsent.get(key) is call:
                del self._unsent[key]

    def _remember(self, key: str, entry: _Entry) -> None:
        if previous := self._local.pop(key, None):
            self.stats.local_bytes -= _size(key, previous[0])
        if _size(key, entry) <= self._local_max_bytes:
            self._local[key] = (entry, time.monotonic() + self._local_ttl)
            self.stats.local_bytes += _size(key, entry)
        while self.stats.local_bytes > self._local_max_bytes:
            oldest, (evicted, _) = self._local.popitem(last=False)
            self.stats.local_bytes -= _size(oldest, evicted)


def _size(key: str, entry: _Entry) -> int:
    return len(key) + len(entry.text) + ENTRY_OVERHEAD_BYTES
