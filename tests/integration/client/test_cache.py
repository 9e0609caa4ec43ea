"""The two-level cache with a real Valkey or Redis server. Each `Cache` object stands for one process."""

import asyncio
import pickle
import subprocess
import time
from collections.abc import AsyncIterator, Callable
from contextvars import ContextVar
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from redis.asyncio import Redis
from redis.exceptions import RedisError

from holdfast_client import cache as module
from holdfast_client.cache import Cache
from holdfast_client.context import current_request
from holdfast_client.errors import Overloaded
from holdfast_lab.sandbox.inventory import find_application_server
from tests.support.ports import free_port
from tests.support.proxy.servers import frozen

PROGRAM = find_application_server("valkey")
pytestmark = [pytest.mark.live, pytest.mark.skipif(not PROGRAM, reason="install valkey-server or redis-server")]


class Valkey:
    def __init__(self, directory: Path) -> None:
        self.directory, self.port = directory, free_port()
        self.client: Any = Redis.from_url(f"redis://127.0.0.1:{self.port}")
        self.caches: list[Cache] = []

    async def start(self) -> None:
        command = [str(PROGRAM), "--port", str(self.port), "--bind", "127.0.0.1", "--save", ""]
        self.process = subprocess.Popen(command, cwd=self.directory, stdout=subprocess.DEVNULL)  # noqa: ASYNC220
        while True:
            try:
                await self.client.ping()
                return
            except RedisError:
                assert self.process.poll() is None
                await asyncio.sleep(0.01)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def cache(self, **options: Any) -> Cache:
        defaults = {"ttl": 600, "negative_ttl": 300, "local_ttl": 0, "shared_timeout": 60, "load_timeout": 60}
        self.caches.append(Cache(f"redis://127.0.0.1:{self.port}", namespace="t", **{**defaults, **options}))
        return self.caches[-1]


class Source:
    """A loader that reads `value` when it starts, and returns it when `released` is set."""

    def __init__(self, value: Any = "old", blocked: bool = False) -> None:
        self.value = value
        self.positions: list[str | None] = []
        self.released = asyncio.Event()
        if not blocked:
            self.released.set()

    @property
    def calls(self) -> int:
        return len(self.positions)

    async def __call__(self) -> Any:
        request, value = current_request.get(), self.value
        self.positions.append(request.position if request else None)
        await self.released.wait()
        if isinstance(value, Exception):
            raise value
        return value


@pytest.fixture
async def valkey(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Valkey]:
    monkeypatch.setattr(module, "BREAKER_OPEN_S", 0.05)
    server = Valkey(tmp_path)
    await server.start()
    yield server
    for cache in server.caches:
        await cache.close()
    await server.client.aclose()
    server.kill()


@pytest.fixture
def advance(monkeypatch: pytest.MonkeyPatch) -> Callable[[float], None]:
    """Return a function that moves the cache's wall clock forward."""

    def move(seconds: float) -> None:
        clock = SimpleNamespace(time=lambda: time.time() + seconds, monotonic=time.monotonic)
        monkeypatch.setattr(module, "time", clock)

    return move


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(60):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(0.005)


async def test_cold_key_is_loaded_once_although_first_caller_is_cancelled(valkey: Valkey) -> None:
    source, caches = Source(blocked=True), [valkey.cache() for _ in range(4)]
    first = asyncio.create_task(caches[0].get("k", source))
    await until(lambda: source.calls)
    others = asyncio.gather(*(cache.get("k", source) for cache in caches for _ in range(50)))
    await until(lambda: all(cache.stats.shared_reads >= 2 for cache in caches))
    first.cancel()
    source.released.set()
    assert await others == ["old"] * 200
    assert source.calls == 1


async def test_hot_key_stays_in_memory_and_callers_get_their_own_copy(valkey: Valkey) -> None:
    cache, source = valkey.cache(local_ttl=600), Source([1])
    (await cache.get("k", source)).append(2)
    reads = cache.stats.shared_reads
    assert [await cache.get("k", source) for _ in range(10)] == [[1]] * 10
    assert (cache.stats.shared_reads, cache.stats.local_hits) == (reads, 10)


async def test_old_value_is_served_during_refresh(valkey: Valkey, advance: Callable[[float], None]) -> None:
    caches, source = [valkey.cache(), valkey.cache()], Source("new", blocked=True)
    await caches[0].get("k", Source())
    advance(600)
    assert [await cache.get("k", source) for cache in caches] == ["old", "old"]
    source.released.set()
    await until(lambda: not any(cache._refreshing for cache in caches))
    assert [await cache.get("k", source) for cache in caches] == ["new", "new"]
    assert source.calls == 1


async def test_refresh_does_not_start_shortly_before_its_timeout(
    valkey: Valkey, advance: Callable[[float], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    cache = valkey.cache(max_loads=1)
    source = Source("new")
    await cache.get("k", Source())
    advance(600)
    async with cache._loads:
        assert await cache.get("k", source) == "old"
        await until(lambda: cache._loads._waiters)
        monkeypatch.setattr("holdfast_client.cache.time.monotonic", lambda: time.monotonic() + 50)
    await until(lambda: not cache._refreshing)
    assert source.calls == 0
    await cache.get("k", source)
    await until(lambda: source.calls)


async def test_keys_loaded_together_are_refreshed_at_different_times(valkey: Valkey) -> None:
    cache = valkey.cache()
    await asyncio.gather(*(cache.get(str(key), Source()) for key in range(50)))
    times = [entry.refresh_at for entry, _ in cache._local.values()]
    assert max(times) - min(times) > 100
    assert min(times) < time.time() + 550  # before the TTL


async def test_invalidation_is_noticed_during_slow_refresh(valkey: Valkey, advance: Callable[[float], None]) -> None:
    reader, slow = valkey.cache(), Source(blocked=True)
    await reader.get("k", Source())
    advance(600)
    assert await reader.get("k", slow) == "old"
    await until(lambda: slow.calls)
    await valkey.cache().invalidate("k")
    assert await reader.get("k", Source("new")) == "new"
    slow.released.set()
    await until(lambda: not reader._refreshing)
    assert await reader.get("k", slow) == "new"


async def test_failing_loader_is_hidden_until_stale_ttl(valkey: Valkey, advance: Callable[[float], None]) -> None:
    cache, broken = valkey.cache(stale_ttl=300), Source(OSError("down"))
    await cache.get("k", Source())
    advance(601)
    assert await cache.get("k", broken) == "old"
    await until(lambda: cache.stats.load_errors)
    advance(901)
    with pytest.raises(OSError, match="down"):
        await cache.get("k", broken)
    assert await cache.get("k", Source("new")) == "new"


async def test_none_is_cached_for_negative_ttl(valkey: Valkey, advance: Callable[[float], None]) -> None:
    assert await valkey.cache().get("k", Source(None)) is None
    assert await valkey.cache().get("k", Source()) is None
    assert await valkey.client.ttl("t:value:k") <= 300
    advance(301)
    assert await valkey.cache().get("k", Source()) == "old"


@pytest.mark.parametrize("same_process", [True, False])
async def test_running_load_does_not_undo_invalidation(valkey: Valkey, same_process: bool) -> None:
    reader, slow, fresh = valkey.cache(local_ttl=600), Source(blocked=True), Source("new")
    running = asyncio.create_task(reader.get("k", slow))
    await until(lambda: slow.calls)
    assert await (reader if same_process else valkey.cache()).invalidate("k")
    slow.released.set()
    await running
    assert await reader.get("k", fresh) == "new"
    assert fresh.positions == ["primary"]


async def test_invalidation_reaches_memory_of_other_process(valkey: Valkey) -> None:
    reader = valkey.cache()
    await reader.get("k", Source())
    await valkey.cache().invalidate("k")
    assert await reader.get("k", Source("new")) == "new"


async def test_killed_and_empty_server_causes_no_load_of_known_key(valkey: Valkey) -> None:
    cache, source = valkey.cache(), Source()
    await cache.get("k", source)
    valkey.kill()
    assert [await cache.get("k", source) for _ in range(10)] == ["old"] * 10
    assert await cache.get("other", Source("new")) == "new"
    assert not await cache.invalidate("other")
    errors = cache.stats.shared_errors
    await until(lambda: cache.stats.shared_errors > errors)  # a refused probe must not delay the next by its timeout
    await valkey.start()
    await until(lambda: not cache._unsent)
    assert await valkey.client.exists("t:value:other")
    assert await cache.get("k", source) == "old"
    assert source.calls == 1


async def test_refresh_is_postponed_once_without_server(
    valkey: Valkey, advance: Callable[[float], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "random", SimpleNamespace(uniform=max))
    cache, source = valkey.cache(stale_ttl=6000), Source("new")
    await cache.get("k", Source())
    valkey.kill()
    for seconds, loads in ((600, 0), (900, 0), (1200, 1), (1800, 1), (2400, 2)):
        advance(seconds)
        await cache.get("k", source)
        await until(lambda: not cache._refreshing)
        assert source.calls == loads


async def test_frozen_server_opens_breaker_that_admits_one_probe(
    valkey: Valkey, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "BREAKER_OPEN_S", 600)
    cache = valkey.cache(shared_timeout=0.05)
    with frozen(valkey.process.pid):
        assert [await cache.get(str(key), Source()) for key in range(20)] == ["old"] * 20
        assert cache.stats.shared_errors == module.BREAKER_FAILURES
        cache._shared._probe_at = 0
        await asyncio.gather(*(cache.get(str(key), Source()) for key in range(20)))
        assert cache.stats.shared_errors == module.BREAKER_FAILURES + 1


async def test_lock_of_dead_process_expires(valkey: Valkey) -> None:
    await valkey.client.set("t:lock:k", "token", px=100)
    assert await valkey.cache().get("k", Source()) == "old"


async def test_loaders_and_waiting_keys_are_bounded(valkey: Valkey) -> None:
    cache, source = valkey.cache(max_loads=2, max_pending=5), Source(blocked=True)
    waiting = asyncio.gather(*(cache.get(str(key), source) for key in range(5)))
    await until(lambda: cache.stats.shared_reads == 10 and source.calls >= 2)
    with pytest.raises(Overloaded):
        await cache.get("5", source)
    assert source.calls == 2
    source.released.set()
    assert await waiting == ["old"] * 5
    with pytest.raises(Overloaded):
        await valkey.cache(load_timeout=0.01).get("k", Source(blocked=True))


async def test_memory_is_bounded_in_bytes(valkey: Valkey) -> None:
    cache = valkey.cache(local_max_bytes=10_000)
    for key, size in enumerate([2000] * 20 + [20_000]):
        assert len(await cache.get(str(key), Source("x" * size))) == size
    assert 5000 < cache.stats.local_bytes <= 10_000


class Exploit:
    def __reduce__(self) -> tuple[Any, ...]:
        return pytest.fail, ("unpickled",)


@pytest.mark.parametrize("raw", [pickle.dumps(Exploit()), b"1e99 1e99 {", b""], ids=["pickle", "json", "empty"])
async def test_foreign_data_on_server_is_a_miss(valkey: Valkey, raw: bytes) -> None:
    await valkey.client.set("t:value:k", raw)
    assert await valkey.cache().get("k", Source()) == "old"


async def test_nested_loads_do_not_exhaust_the_limits(valkey: Valkey) -> None:
    cache = valkey.cache(max_loads=1, max_pending=3)

    async def count(depth: int) -> int:
        if not depth:
            return 1
        return sum(await asyncio.gather(*(cache.get(f"{side}{depth}", partial(count, depth - 1)) for side in "ab")))

    calls = [cache.get(f"a{depth + 1}", partial(count, depth)) for depth in (3, 2, 1)]
    assert await asyncio.gather(*calls) == [8, 4, 2]


async def test_loader_sees_the_context_of_its_caller(valkey: Valkey) -> None:
    tenant = ContextVar("tenant", default="all")

    async def load() -> str:
        return tenant.get()

    tenant.set("a")
    assert await valkey.cache().get("a", load) == await load()
