"""Publication of a node's leased record and of its permanent address record."""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator
from typing import cast

import pytest

from holdfast.agent.dcs_cache import DcsCache
from holdfast.agent.publisher import NodePublisher
from holdfast.core.model.cluster_state import NodeRecord, NodeState
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.dcs.interface import DcsLease, KeyPut, WatchEvent, WatchResync
from holdfast_lab.memory_dcs import MemoryDcs
from tests.support.ha.builders import N1, N2, TIMEOUTS

KEYS = DcsKeys("main")
RECORD = NodeRecord(N1, NodeState.PRIMARY, 3, "10.0.0.1", 5432, "http://10.0.0.1:8000")


@pytest.fixture
async def dcs() -> AsyncIterator[MemoryDcs]:
    instance = MemoryDcs("main")
    yield instance
    await instance.close()


async def read(dcs: MemoryDcs, key: str) -> NodeRecord | None:
    entry = await dcs.get(key)
    return NodeRecord.from_json(entry.value) if entry is not None else None


async def until_written(dcs: MemoryDcs, key: str, record: NodeRecord) -> None:
    changes = cast("AsyncGenerator[WatchEvent]", dcs.watch(key))
    async with asyncio.timeout(60), contextlib.aclosing(changes):
        async for change in changes:
            entries = change.snapshot.entries if isinstance(change, WatchResync) else ()
            if isinstance(change, KeyPut):
                entries = (change.entry,)
            if any(NodeRecord.from_json(e.value) == record for e in entries):
                return


@contextlib.asynccontextmanager
async def running(dcs: MemoryDcs, record: NodeRecord) -> AsyncIterator[NodePublisher]:
    """Run a publisher and yield it once it has published `record`."""
    publisher = NodePublisher(dcs, KEYS, TIMEOUTS)
    publisher.publish(record)
    task = asyncio.create_task(publisher.run())
    try:
        await until_written(dcs, KEYS.node(record.member.node), record)
        yield publisher
    finally:
        task.cancel()
        with contextlib.suppress(asyncio.CancelledError):
            await task


async def load_nodes(dcs: MemoryDcs) -> dict[str, NodeRecord]:
    cache = DcsCache(dcs, KEYS, lambda: None)
    watching = asyncio.create_task(cache.run())
    await cache.synced.wait()
    watching.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await watching
    return cache.nodes


async def test_address_outlives_withdrawn_node_record(dcs: MemoryDcs) -> None:
    async with running(dcs, RECORD) as publisher:
        assert await load_nodes(dcs) == {"n1": RECORD}
        await publisher.withdraw()
    assert await read(dcs, KEYS.node("n1")) is None
    seen = (await load_nodes(dcs))["n1"]
    assert (seen.postgres_host, seen.postgres_port, seen.api_url) == ("10.0.0.1", 5432, "http://10.0.0.1:8000")
    assert (seen.member, seen.state, seen.epoch) == (N1, NodeState.UNRESPONSIVE, 0)


async def test_address_is_rewritten_only_on_change_or_new_lease(dcs: MemoryDcs) -> None:
    async with running(dcs, RECORD) as publisher:
        first = await dcs.get(KEYS.address("n1"))
        await publisher.withdraw()
    async with running(dcs, RECORD) as publisher:
        second = await dcs.get(KEYS.address("n1"))
        demoted = NodeRecord(N1, NodeState.STANDBY, 4, "10.0.0.1", 5432, "http://10.0.0.1:8000")
        publisher.publish(demoted)
        await until_written(dcs, KEYS.node("n1"), demoted)
        assert await dcs.get(KEYS.address("n1")) == second
        moved = NodeRecord(N1, NodeState.STANDBY, 4, "10.0.0.9", 5432, "http://10.0.0.9:8000")
        publisher.publish(moved)
        await until_written(dcs, KEYS.node("n1"), moved)
        assert await read(dcs, KEYS.address("n1")) == moved.to_address_record()
    assert first is not None
    assert second is not None
    assert first.revision < second.revision  # rewritten with each new lease, because the DCS may have been emptied


async def test_new_address_updates_cached_node(dcs: MemoryDcs) -> None:
    await dcs.put(KEYS.node("n2"), NodeRecord(N2, NodeState.STANDBY, 3, "10.0.0.2", 1, "http://a").to_json())
    changed = asyncio.Event()
    cache = DcsCache(dcs, KEYS, changed.set)
    moved = NodeRecord(N2, NodeState.UNRESPONSIVE, 0, "10.0.0.3", 2, "http://b")
    watching = asyncio.create_task(cache.run())
    await cache.synced.wait()
    await dcs.put(KEYS.address("n2"), moved.to_json())
    async with asyncio.timeout(60):
        while cache.nodes["n2"].postgres_port != 2:
            await changed.wait()
            changed.clear()
    assert cache.nodes["n2"] == NodeRecord(N2, NodeState.STANDBY, 3, "10.0.0.3", 2, "http://b")
    watching.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await watching


async def test_lease_is_longer_while_renewals_are_slow(dcs: MemoryDcs, monkeypatch: pytest.MonkeyPatch) -> None:
    ttls_s: asyncio.Queue[int] = asyncio.Queue()
    delays_s = [0.4]
    grant_lease = dcs.grant_lease

    async def record_grant(ttl_s: int) -> DcsLease:
        ttls_s.put_nowait(ttl_s)
        return await grant_lease(60)

    async def keep_alive(lease: DcsLease) -> bool:
        if delays_s:
            await asyncio.sleep(delays_s.pop())
        return True

    monkeypatch.setattr(dcs, "grant_lease", record_grant)
    monkeypatch.setattr(dcs, "keep_alive", keep_alive)
    monkeypatch.setattr("holdfast.dcs.leased_record._SLOW_PERIOD_S", 0.1)
    publisher = NodePublisher(dcs, KEYS, TIMEOUTS.model_copy(update={"node_lease_s": 1}))
    publisher.publish(RECORD)
    async with asyncio.timeout(60), asyncio.TaskGroup() as group:
        task = group.create_task(publisher.run())
        assert [await ttls_s.get() for _ in range(3)] == [1, 4, 1]
        task.cancel()
