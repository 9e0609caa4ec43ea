"""Fault injection and clock control of the in-memory DCS."""

import asyncio
from collections.abc import AsyncIterator, Callable

import pytest

from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.errors import DcsUnavailableError
from holdfast.dcs.interface import KeyPut, WatchConnected, WatchDisconnected, WatchEvent, WatchResync
from holdfast_lab.memory_dcs import DcsFault, MemoryBackend, MemoryDcs
from tests.support.dcs.harness import Watcher

Watching = Callable[[AsyncIterator[WatchEvent]], Watcher]

QUICK = Timeouts(dcs_request_timeout_ms=50, dcs_watch_timeout_ms=200)


async def test_write_takes_effect_although_response_is_lost() -> None:
    backend = MemoryBackend()
    dcs, other = MemoryDcs("main", backend, QUICK), MemoryDcs("main", backend, QUICK)
    dcs.set_fault(DcsFault.RESPONSE_LOST)
    with pytest.raises(DcsUnavailableError):
        await dcs.compare_and_swap("/x", b"1", 0)
    entry = await other.get("/x")
    assert entry is not None
    assert entry.value == b"1"


@pytest.mark.parametrize("fault", [DcsFault.REFUSED, DcsFault.TIMEOUT])
async def test_fault_affects_only_one_client(fault: DcsFault, watching: Watching) -> None:
    backend = MemoryBackend()
    dcs, other = MemoryDcs("main", backend, QUICK), MemoryDcs("main", backend, QUICK)
    cut, connected = watching(dcs.watch("/")), watching(other.watch("/"))
    await cut.until_live()
    dcs.set_fault(fault)
    await cut.until(lambda w: not w.live)
    with pytest.raises(DcsUnavailableError):
        await dcs.put("/x", b"1")
    await other.put("/x", b"2")
    await connected.until(lambda w: w.puts == [b"2"])
    assert cut.puts == []
    dcs.set_fault(DcsFault.NONE)
    await cut.until_live()
    assert [type(c) for c in cut.seen] == [WatchResync, WatchConnected, WatchDisconnected, KeyPut, WatchConnected]
    assert connected.count(WatchDisconnected) == 0


async def test_brief_timeout_does_not_disconnect_watch(watching: Watching) -> None:
    dcs = MemoryDcs("main", timeouts=Timeouts(dcs_watch_timeout_ms=60_000))
    watcher = watching(dcs.watch("/"))
    await watcher.until_live()
    dcs.set_fault(DcsFault.TIMEOUT)
    await asyncio.sleep(0)
    dcs.set_fault(DcsFault.NONE)
    await dcs.put("/x", b"1")
    await watcher.until(lambda w: w.puts == [b"1"])
    assert watcher.count(WatchDisconnected) == 0


async def test_leases_expire_by_injected_clock(watching: Watching) -> None:
    now_s = 100.0
    backend = MemoryBackend(clock=lambda: now_s)
    dcs = MemoryDcs("main", backend)
    watcher = watching(dcs.watch("/"))
    lease = await dcs.grant_lease(5)
    await dcs.put("/x", b"1", lease)
    now_s = 104.9
    backend.expire_leases()
    assert await dcs.keep_alive(lease)
    now_s = 109.8
    backend.expire_leases()
    assert await dcs.get("/x") is not None
    now_s = 109.95
    assert not await dcs.keep_alive(lease)
    await watcher.until(lambda w: w.deleted == ["/x"])


async def test_restoring_backup_resyncs_watch(watching: Watching) -> None:
    backend = MemoryBackend()
    dcs = MemoryDcs("main", backend)
    await dcs.put("/x", b"old")
    backup = backend.backup()
    revision = backend.revision
    watcher = watching(dcs.watch("/"))
    await watcher.until_live()
    await dcs.put("/x", b"new")
    await watcher.until(lambda w: w.puts == [b"new"])
    backend.restore(backup)
    await watcher.until(lambda w: w.now == {"/x": b"old"})
    assert backend.revision == revision
    assert watcher.count(WatchResync) == 2
    await dcs.put("/x", b"newer")
    await watcher.until(lambda w: w.now == {"/x": b"newer"})


async def test_restored_leases_expire_after_full_ttl() -> None:
    now_s = 0.0
    backend = MemoryBackend(lambda: now_s)
    dcs = MemoryDcs("main", backend)
    await dcs.put("/x", b"leased", await dcs.grant_lease(2))
    backup = backend.backup()
    now_s = 100.0
    backend.restore(backup)
    assert await dcs.get("/x") is not None
    now_s = 102.0
    assert await dcs.get("/x") is None
