"""Contract tests that run against both the in-memory DCS and etcd."""

import asyncio
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from functools import partial

import pytest

from holdfast.core.model.dcs_keys import PROXY_SOURCE_PREFIX, DcsKeys
from holdfast.core.model.errors import DcsUnavailableError
from holdfast.core.model.event import Event, HlcTimestamp
from holdfast.dcs.interface import (
    ABSENT_REVISION,
    DcsEntry,
    DcsLease,
    KeyDeleted,
    KeyPut,
    LeaseExpiredError,
    WatchConnected,
    WatchDisconnected,
    WatchEvent,
    WatchResync,
)
from tests.support.dcs.harness import TIMEOUT_S, DcsHarness, Watcher

Watching = Callable[[AsyncIterator[WatchEvent]], Watcher]


@pytest.fixture
def keys(cluster: str) -> DcsKeys:
    return DcsKeys(cluster)


async def test_get_returns_value_and_revision_of_put(harness: DcsHarness, keys: DcsKeys) -> None:
    dcs = harness.connect()
    assert await dcs.get(keys.cluster_state) is None
    revision = await dcs.put(keys.cluster_state, b"\x00\xff value")
    assert await dcs.get(keys.cluster_state) == DcsEntry(keys.cluster_state, b"\x00\xff value", revision)
    assert await harness.connect().get(keys.cluster_state) == DcsEntry(keys.cluster_state, b"\x00\xff value", revision)
    assert await dcs.put(keys.cluster_state, b"") > revision
    entry = await dcs.get(keys.cluster_state)
    assert entry is not None
    assert entry.value == b""


async def test_list_returns_one_prefix_at_one_revision(harness: DcsHarness, keys: DcsKeys) -> None:
    dcs = harness.connect()
    for name in ("n2", "n1", "n3"):
        await dcs.put(keys.node(name), name.encode())
    last = await dcs.put(f"{keys.prefix}nodesx", b"a neighbour of the prefix")
    snapshot = await dcs.list(keys.nodes)
    assert [(e.key, e.value) for e in snapshot.entries] == [(keys.node(n), n.encode()) for n in ("n1", "n2", "n3")]
    assert snapshot.revision >= last
    assert (await dcs.list(f"{keys.prefix}nothing/")).entries == ()


async def test_delete_and_delete_prefix_are_idempotent(harness: DcsHarness, keys: DcsKeys) -> None:
    dcs = harness.connect()
    await dcs.put(keys.node("n1"), b"1")
    await dcs.put(keys.node("n2"), b"2")
    await dcs.put(keys.cluster_state, b"r")
    await dcs.delete(keys.node("n1"))
    await dcs.delete(keys.node("n1"))
    assert [e.key for e in (await dcs.list(keys.prefix)).entries] == [keys.node("n2"), keys.cluster_state]
    await dcs.delete_prefix(keys.nodes)
    await dcs.delete_prefix(keys.nodes)
    assert [e.key for e in (await dcs.list(keys.prefix)).entries] == [keys.cluster_state]


async def test_compare_and_swap_requires_current_revision(harness: DcsHarness, keys: DcsKeys) -> None:
    dcs = harness.connect()
    assert await dcs.compare_and_swap(keys.cluster_state, b"1", 12345) is None
    first = await dcs.compare_and_swap(keys.cluster_state, b"1", ABSENT_REVISION)
    assert first is not None
    assert await dcs.compare_and_swap(keys.cluster_state, b"2", ABSENT_REVISION) is None
    second = await dcs.compare_and_swap(keys.cluster_state, b"2", first)
    assert second is not None
    assert second > first
    assert await dcs.compare_and_swap(keys.cluster_state, b"3", first) is None
    assert await dcs.get(keys.cluster_state) == DcsEntry(keys.cluster_state, b"2", second)
    await dcs.delete(keys.cluster_state)
    assert await dcs.compare_and_swap(keys.cluster_state, b"3", second) is None
    assert await dcs.compare_and_swap(keys.cluster_state, b"3", ABSENT_REVISION) is not None


async def test_exactly_one_concurrent_swap_succeeds(harness: DcsHarness, keys: DcsKeys) -> None:
    clients = [harness.connect() for _ in range(5)]
    base = await clients[0].put(keys.cluster_state, b"start")
    outcomes = await asyncio.gather(
        *(clients[i % 5].compare_and_swap(keys.cluster_state, str(i).encode(), base) for i in range(50))
    )
    winners = [i for i, revision in enumerate(outcomes) if revision is not None]
    assert len(winners) == 1
    entry = await clients[0].get(keys.cluster_state)
    assert entry == DcsEntry(keys.cluster_state, str(winners[0]).encode(), outcomes[winners[0]] or 0)


async def test_keys_expire_with_their_lease(harness: DcsHarness, keys: DcsKeys, watching: Watching) -> None:
    dcs = harness.connect()
    watcher = watching(harness.connect().watch(keys.nodes))
    await watcher.until_live()
    lease = await dcs.grant_lease(4)
    assert lease.ttl_s >= 4
    await dcs.put(keys.node("n1"), b"1", lease)
    await dcs.put(keys.node("n2"), b"2", lease)
    await dcs.put(keys.node("n3"), b"3")
    await dcs.put(keys.node("n2"), b"without the lease now")
    assert await dcs.keep_alive(lease)
    await watcher.until(lambda w: w.deleted == [keys.node("n1")])
    assert not await dcs.keep_alive(lease)
    assert [e.key for e in (await dcs.list(keys.nodes)).entries] == [keys.node("n2"), keys.node("n3")]
    with pytest.raises(LeaseExpiredError):
        await dcs.put(keys.node("n1"), b"1", lease)
    assert await dcs.get(keys.node("n1")) is None


async def test_revoking_lease_deletes_keys_immediately(harness: DcsHarness, keys: DcsKeys, watching: Watching) -> None:
    dcs = harness.connect()
    watcher = watching(dcs.watch(keys.nodes))
    await watcher.until_live()
    lease = await dcs.grant_lease(300)
    await dcs.put(keys.node("n1"), b"1", lease)
    await dcs.revoke_lease(lease)
    await dcs.revoke_lease(lease)
    await watcher.until(lambda w: w.deleted == [keys.node("n1")])
    assert not await dcs.keep_alive(lease)


async def test_concurrent_and_cancelled_renewals_get_their_own_responses(harness: DcsHarness) -> None:
    dcs = harness.connect()
    kept, revoked = await dcs.grant_lease(300), await dcs.grant_lease(300)
    await dcs.revoke_lease(revoked)
    assert await asyncio.gather(*map(dcs.keep_alive, [kept, revoked] * 5)) == [True, False] * 5
    for steps in range(10):
        lease = await dcs.grant_lease(300)
        assert await dcs.keep_alive(lease)
        abandoned = asyncio.create_task(dcs.keep_alive(lease))
        for _ in range(steps):
            await asyncio.sleep(0)
        abandoned.cancel()
        await asyncio.wait((abandoned,))
        await dcs.revoke_lease(lease)
        assert not await dcs.keep_alive(lease)


@pytest.mark.extended
async def test_renewed_lease_does_not_expire(harness: DcsHarness, keys: DcsKeys) -> None:
    dcs = harness.connect()
    kept, left = await dcs.grant_lease(3), await dcs.grant_lease(5)  # without renewal, `kept` expires first
    await dcs.put(keys.node("kept"), b"", kept)
    await dcs.put(keys.node("left"), b"", left)
    async with asyncio.timeout(TIMEOUT_S):
        while await dcs.get(keys.node("left")) is not None:
            assert await dcs.keep_alive(kept)
    assert await dcs.get(keys.node("kept")) is not None


async def test_watch_starts_with_snapshot(harness: DcsHarness, keys: DcsKeys, watching: Watching) -> None:
    dcs = harness.connect()
    revision = await dcs.put(keys.node("n1"), b"1")
    watcher = watching(dcs.watch(keys.nodes))
    await watcher.until_live()
    assert isinstance(watcher.seen[0], WatchResync)
    assert watcher.seen[0].snapshot.entries == (DcsEntry(keys.node("n1"), b"1", revision),)
    assert isinstance(watcher.seen[1], WatchConnected)
    assert len(watcher.seen) == 2


async def test_watch_reports_only_its_prefix(harness: DcsHarness, keys: DcsKeys, watching: Watching) -> None:
    dcs = harness.connect()
    watcher = watching(dcs.watch(keys.nodes))
    await watcher.until_live()
    await dcs.put(keys.cluster_state, b"elsewhere")
    await dcs.put(keys.node("n1"), b"1")
    await dcs.delete(keys.node("n1"))
    await dcs.delete(keys.node("n1"))
    await dcs.put(f"{keys.prefix}nodesx", b"elsewhere")
    revision = await dcs.put(keys.node("n1"), b"2")
    await watcher.until(lambda w: len(w.puts) == 2)
    assert (watcher.puts, watcher.deleted) == ([b"1", b"2"], [keys.node("n1")])
    assert watcher.revisions[-1] == revision


async def test_watches_are_complete_and_in_order_under_concurrent_writes(
    harness: DcsHarness, keys: DcsKeys, watching: Watching
) -> None:
    watchers = [watching(harness.connect().watch(keys.prefix)) for _ in range(3)]
    writers = [harness.connect() for _ in range(8)]

    async def write(number: int) -> None:
        for i in range(25):
            await writers[number].put(keys.node(f"w{number}"), f"{number}.{i}".encode())

    await asyncio.gather(*(write(number) for number in range(8)))
    await writers[0].put(keys.cluster_state, b"end")
    for watcher in watchers:
        await watcher.until(lambda w: w.now.get(keys.cluster_state) == b"end")
        assert watcher.revisions == sorted(set(watcher.revisions))
        for number in range(8):
            own = [value for value in watcher.puts if value.startswith(f"{number}.".encode())]
            # Earlier writes are in the initial snapshot; the rest must follow without a gap.
            assert own == [f"{number}.{i}".encode() for i in range(25)][25 - len(own) :]


async def test_watch_survives_dcs_restart(harness: DcsHarness, keys: DcsKeys, watching: Watching) -> None:
    dcs = harness.connect()
    watcher = watching(dcs.watch(keys.prefix))
    await watcher.until_live()
    for i in range(5):
        await dcs.put(keys.cluster_state, b"before %d" % i)
    harness.take_down()
    with pytest.raises(DcsUnavailableError):
        await dcs.put(keys.cluster_state, b"never stored")
    await watcher.until(lambda w: not w.live)
    harness.bring_back()
    other = harness.connect()
    for i in range(5):
        await other.put(keys.cluster_state, b"after %d" % i)
    await other.delete(keys.cluster_state)
    await watcher.until(lambda w: w.deleted == [keys.cluster_state] and w.live)
    assert watcher.puts == [b"before %d" % i for i in range(5)] + [b"after %d" % i for i in range(5)]
    assert watcher.count(WatchResync) == 1
    assert watcher.count(WatchDisconnected) == 1
    assert await dcs.put(keys.cluster_state, b"from the old client") > 0


async def test_resumed_watch_is_connected_only_after_catching_up(harness: DcsHarness, keys: DcsKeys) -> None:
    dcs = harness.connect()
    await dcs.put(keys.node("old"), b"")
    for deletion_only in (False, True):
        changes = dcs.watch(keys.nodes)
        assert isinstance(await anext(changes), WatchResync)
        assert isinstance(await anext(changes), WatchConnected)
        harness.take_down()
        harness.bring_back()
        other = harness.connect()
        written = 0
        if not deletion_only:
            for i in range(5):
                await other.put(keys.node("n1"), b"%d" % i)
            written = 5
        await other.delete(keys.node("n1" if deletion_only else "old"))
        await other.put(keys.cluster_state, b"elsewhere")
        # The watch has not been read since the restart, so it only now detects the broken connection.
        seen: list[WatchEvent] = []
        while sum(isinstance(change, KeyPut | KeyDeleted) for change in seen) < written + 1:
            seen.append(await anext(changes))
        assert not any(isinstance(change, WatchConnected | WatchResync) for change in seen)
        if any(isinstance(change, WatchDisconnected) for change in seen):
            assert isinstance(await anext(changes), WatchConnected)


async def test_watch_resyncs_after_compaction(harness: DcsHarness, keys: DcsKeys, watching: Watching) -> None:
    dcs = harness.connect()
    await dcs.put(keys.node("n1"), b"1")
    watcher = watching(dcs.watch(keys.nodes))
    await watcher.until_live()
    slow = dcs.watch(keys.nodes)
    assert isinstance(await anext(slow), WatchResync)
    assert isinstance(await anext(slow), WatchConnected)
    harness.take_down()
    harness.bring_back()
    other = harness.connect()
    await other.delete(keys.node("n1"))
    await other.put(keys.node("n2"), b"2")
    await harness.compact()
    await other.put(keys.node("n3"), b"3")
    # `slow` was not read, and so did not reconnect, between the restart and the compaction.
    late = watching(slow)
    await late.until(lambda w: w.count(WatchResync) == 1 and w.now == {keys.node("n2"): b"2", keys.node("n3"): b"3"})
    await watcher.until(lambda w: w.now == {keys.node("n2"): b"2", keys.node("n3"): b"3"})


async def test_watch_connects_after_initial_outage(harness: DcsHarness, keys: DcsKeys, watching: Watching) -> None:
    harness.take_down()
    dcs = harness.connect()
    with pytest.raises(DcsUnavailableError):
        await dcs.get(keys.cluster_state)
    watcher = watching(dcs.watch(keys.prefix))
    await watcher.until(lambda w: bool(w.seen))
    assert isinstance(watcher.seen[0], WatchDisconnected)
    harness.bring_back()
    await watcher.until_live()
    assert [type(change) for change in watcher.seen] == [WatchDisconnected, WatchResync, WatchConnected]


async def test_every_method_raises_while_dcs_is_unavailable(harness: DcsHarness, keys: DcsKeys) -> None:
    dcs = harness.connect()
    lease = await dcs.grant_lease(60)
    harness.take_down()
    event = Event(1.0, "n1", "test.event", 1)
    for attempt in (
        lambda: dcs.get(keys.cluster_state),
        lambda: dcs.list(keys.prefix),
        lambda: dcs.put(keys.cluster_state, b""),
        lambda: dcs.compare_and_swap(keys.cluster_state, b"", ABSENT_REVISION),
        lambda: dcs.delete(keys.cluster_state),
        lambda: dcs.delete_prefix(keys.prefix),
        lambda: dcs.grant_lease(1),
        lambda: dcs.keep_alive(lease),
        lambda: dcs.revoke_lease(lease),
        lambda: dcs.append_event(event),
        lambda: dcs.read_events(),
    ):
        with pytest.raises(DcsUnavailableError):
            await attempt()
    harness.bring_back()
    assert (await harness.connect().list(keys.prefix)).entries == ()


async def test_event_log_keeps_append_order(harness: DcsHarness, keys: DcsKeys) -> None:
    writers = [harness.connect() for _ in range(4)]
    reader = harness.connect()
    assert await reader.read_events() == ()
    for i in range(12):  # the writers' clocks disagree
        await writers[i % 4].append_event(Event(1000.0 - i, f"n{i % 4}", "test.event", i, detail={"i": i}))
    assert [event.epoch for event in await reader.read_events()] == list(range(12))
    assert [event.epoch for event in await reader.read_events(3)] == [9, 10, 11]
    assert await reader.read_events(0) == ()
    newest = (await reader.read_events(1))[0]
    assert newest == Event(989.0, "n3", "test.event", 11, detail={"i": 11})


async def test_events_of_sidecars_are_read_in_order_but_not_sent_to_proxies(
    harness: DcsHarness, keys: DcsKeys, watching: Watching
) -> None:
    dcs = harness.connect()
    sources = ["n1", f"{PROXY_SOURCE_PREFIX}app@10.0.0.1:6432"] * 2
    events = tuple(Event(9.0 - epoch, source, "clients.held", epoch) for epoch, source in enumerate(sources))
    for event in events[:2]:
        await dcs.append_event(event)
    watcher = watching(dcs.watch(keys.prefix, keys.sidecar_events))
    await watcher.until_live()
    for event in events[2:]:
        await dcs.append_event(event)
    await dcs.put(keys.write_probe, b"last")
    await watcher.until(lambda w: keys.write_probe in w.now)
    assert [Event.from_json(value) for key, value in watcher.now.items() if key != keys.write_probe] == [*events[::2]]
    assert await dcs.read_events() == events
    assert await dcs.read_events(3) == events[1:]


async def test_concurrent_appends_overwrite_no_event(harness: DcsHarness) -> None:
    writers = [harness.connect() for _ in range(4)]
    events = [Event(5.0, "n1", "test.event", 1, timestamp=HlcTimestamp(5000, i)) for i in range(40)]
    await asyncio.gather(*(writers[i % 4].append_event(event) for i, event in enumerate(events)))
    kept = await writers[0].read_events()
    assert sorted(kept, key=lambda event: event.sort_key) == events


async def test_event_log_is_bounded(harness: DcsHarness) -> None:
    dcs = harness.connect()  # keeps 200 entries
    for i in range(384):
        await dcs.append_event(Event(float(i), "n1", "test.event", i))
    events = await dcs.read_events()
    assert [event.epoch for event in events] == list(range(184, 384))


async def test_event_log_is_bounded_if_each_writer_appends_once(harness: DcsHarness) -> None:
    dcs = harness.connect()  # keeps 200 entries
    for i in range(200):
        await dcs.append_event(Event(float(i), "n1", "test.event", i))
    for i in range(200, 203):
        await harness.connect().append_event(Event(float(i), "commands", "test.event", i))
    assert [event.epoch for event in await dcs.read_events()] == list(range(3, 203))


async def test_concurrent_trimming_keeps_the_newest_events_of_every_writer(harness: DcsHarness) -> None:
    clients = [harness.connect() for _ in range(3)]  # each keeps 200 entries
    for i in range(128):
        await asyncio.gather(*(dcs.append_event(Event(float(i), f"n{n}", "t", i)) for n, dcs in enumerate(clients)))
    epochs = [event.epoch for event in await clients[0].read_events()]
    assert epochs == sorted([*range(128)] * 3)[-200:]


@pytest.mark.parametrize(("source", "kind"), [("n1", "session.ended"), (f"{PROXY_SOURCE_PREFIX}a", "breaker.opened")])
async def test_flood_displaces_no_event_of_another_partition(harness: DcsHarness, source: str, kind: str) -> None:
    dcs = harness.connect()
    kept = Event(0.0, "n1", "policy.changed", 1, None, {"author": "ann"}), Event(0.0, "n1", "epoch.opened", 1)
    for event in (*kept, *(Event(float(i), source, kind, 1) for i in range(256))):
        await dcs.append_event(event)
    await harness.connect().append_event(Event(1.0, "commands", "epoch.opened", 2))  # a first append trims
    events = await dcs.read_events()
    assert (events[:2], len(events)) == (kept, 203)


async def test_retried_append_stores_event_once(harness: DcsHarness) -> None:
    dcs, lose = await harness.connect_lossy()
    event = Event(1.0, "n1", "test.event", 1)
    await dcs.append_event(event)
    lose(True)
    for _ in range(3):
        with pytest.raises(DcsUnavailableError):
            await dcs.append_event(replace(event, epoch=2))
    lose(False)
    await dcs.append_event(replace(event, epoch=2))
    assert await dcs.read_events() == (event, replace(event, epoch=2))


def has_value(key: str, value: bytes, watcher: Watcher) -> bool:
    return watcher.now.get(key) == value


async def test_write_publishes_writer_clock_before_value(
    harness: DcsHarness, keys: DcsKeys, watching: Watching
) -> None:
    writer, late, reader = harness.connect("n1"), harness.connect("n2"), harness.connect()
    watcher = watching(reader.watch(keys.prefix))
    await watcher.until_live()
    for attempt in range(3):
        ahead = HlcTimestamp(reader.clock.tick().us + 3_600_000_000, attempt)
        writer.clock.observe(ahead)
        if attempt == 0:
            await writer.put(keys.node("n1"), b"1")
        elif attempt == 1:
            lease = await writer.grant_lease(60)
            await writer.put(keys.node("n1"), b"2", lease)
        else:
            entry = await reader.get(keys.node("n1"))
            assert entry is not None
            assert await writer.compare_and_swap(keys.node("n1"), b"3", entry.revision - 1) is None
            assert await writer.compare_and_swap(keys.node("n1"), b"3", entry.revision) is not None
        await watcher.until(partial(has_value, keys.node("n1"), str(attempt + 1).encode()))
        puts = [change.entry.key for change in watcher.seen if isinstance(change, KeyPut)]
        assert puts[-2:] == [keys.clock("n1"), keys.node("n1")]
        assert reader.clock.tick() > ahead
    starting = watching(late.watch(keys.prefix))
    await starting.until_live()
    assert late.clock.tick() > ahead
    with pytest.raises(LeaseExpiredError):
        await writer.put(keys.node("n1"), b"4", DcsLease(4711, 60))


async def test_close_ends_watches_and_rejects_requests(harness: DcsHarness, keys: DcsKeys, watching: Watching) -> None:
    dcs = harness.connect()
    watcher = watching(dcs.watch(keys.prefix))
    await watcher.until_live()
    await dcs.close()
    await dcs.close()
    async with asyncio.timeout(TIMEOUT_S):
        await asyncio.wait([watcher._task])
    assert watcher._task.exception() is None
    with pytest.raises(DcsUnavailableError, match="closed"):
        await dcs.get(keys.cluster_state)


async def test_client_is_usable_after_closing_watch(harness: DcsHarness, keys: DcsKeys) -> None:
    dcs = harness.connect()
    changes = dcs.watch(keys.prefix)
    assert isinstance(await anext(changes), WatchResync)
    assert isinstance(await anext(changes), WatchConnected)
    await changes.aclose()  # type: ignore[attr-defined]
    assert await dcs.get(keys.cluster_state) is None
