"""What the store in memory can do beyond the contract: faults and clocks in a test's hand."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable

import pytest

from holdfast.config.timeouts import Timeouts
from holdfast.dcs.interface import KeyPut, WatchConnected, WatchDisconnected, WatchEvent, WatchResync
from holdfast.dcs.memory import DcsFault, MemoryBackend, MemoryDcs
from holdfast.model.errors import DcsUnavailableError
from tests.support.dcs.harness import Watcher

Watching = Callable[[AsyncIterator[WatchEvent]], Watcher]

QUICK = Timeouts(dcs_request_timeout_ms=50, dcs_watch_timeout_ms=200)


async def test_a_lost_answer_is_not_a_lost_write() -> None:
    backend = MemoryBackend()
    store, other = MemoryDcs("main", backend, QUICK), MemoryDcs("main", backend, QUICK)
    store.set_fault(DcsFault.RESPONSE_LOST)
    with pytest.raises(DcsUnavailableError):
        await store.compare_and_swap("/x", b"1", 0)
    entry = await other.get("/x")
    assert entry is not None
    assert entry.value == b"1"


@pytest.mark.parametrize("fault", [DcsFault.REFUSED, DcsFault.TIMEOUT])
async def test_a_client_that_is_cut_off_is_alone_in_that(fault: DcsFault, watching: Watching) -> None:
    backend = MemoryBackend()
    store, other = MemoryDcs("main", backend, QUICK), MemoryDcs("main", backend, QUICK)
    cut, whole = watching(store.watch("/")), watching(other.watch("/"))
    await cut.until_live()
    store.set_fault(fault)
    await cut.until(lambda w: not w.live)
    with pytest.raises(DcsUnavailableError):
        await store.put("/x", b"1")
    await other.put("/x", b"2")
    await whole.until(lambda w: w.puts == [b"2"])
    assert cut.puts == []
    store.set_fault(DcsFault.NONE)
    await cut.until_live()
    assert [type(c) for c in cut.seen] == [WatchResync, WatchConnected, WatchDisconnected, KeyPut, WatchConnected]
    assert whole.count(WatchDisconnected) == 0


async def test_a_short_silence_is_none(watching: Watching) -> None:
    store = MemoryDcs("main", timeouts=Timeouts(dcs_watch_timeout_ms=60_000))
    watcher = watching(store.watch("/"))
    await watcher.until_live()
    store.set_fault(DcsFault.TIMEOUT)
    await asyncio.sleep(0)
    store.set_fault(DcsFault.NONE)
    await store.put("/x", b"1")
    await watcher.until(lambda w: w.puts == [b"1"])
    assert watcher.count(WatchDisconnected) == 0


async def test_leases_end_by_the_clock_that_was_given(watching: Watching) -> None:
    now_s = 100.0
    backend = MemoryBackend(clock=lambda: now_s)
    store = MemoryDcs("main", backend)
    watcher = watching(store.watch("/"))
    lease = await store.grant_lease(5)
    await store.put("/x", b"1", lease)
    now_s = 104.9
    backend.expire_leases()
    assert await store.keep_alive(lease)
    now_s = 109.8
    backend.expire_leases()
    assert await store.get("/x") is not None
    now_s = 109.95
    assert not await store.keep_alive(lease)
    await watcher.until(lambda w: w.deleted == ["/x"])


async def test_a_restored_backup_is_a_resync(watching: Watching) -> None:
    backend = MemoryBackend()
    store = MemoryDcs("main", backend)
    await store.put("/x", b"old")
    backup = backend.backup()
    revision = backend.revision
    watcher = watching(store.watch("/"))
    await watcher.until_live()
    await store.put("/x", b"new")
    await watcher.until(lambda w: w.puts == [b"new"])
    backend.restore(backup)
    await watcher.until(lambda w: w.now == {"/x": b"old"})
    assert backend.revision == revision
    assert watcher.count(WatchResync) == 2
    await store.put("/x", b"newer")
    await watcher.until(lambda w: w.now == {"/x": b"newer"})


async def test_the_leases_of_a_backup_come_back_with_it_and_end_as_in_etcd() -> None:
    now_s = 0.0
    backend = MemoryBackend(lambda: now_s)
    store = MemoryDcs("main", backend)
    await store.put("/x", b"leased", await store.grant_lease(2))
    backup = backend.backup()
    now_s = 100.0
    backend.restore(backup)
    assert await store.get("/x") is not None
    now_s = 102.0
    assert await store.get("/x") is None
