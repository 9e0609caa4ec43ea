"""The agent's cache of the DCS, and compare-and-swap updates of the cluster state."""

import asyncio
import contextlib
import time
from collections.abc import AsyncGenerator, AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import cast
from unittest.mock import Mock

import pytest
from aiohttp import web

from holdfast.agent.action_executor import ActionExecutor
from holdfast.agent.dcs_cache import DcsCache
from holdfast.agent.observation_builder import Observer
from holdfast.agent.peers import PeerMonitor
from holdfast.agent.persistent_state import IdGenerator, PersistentStateFile
from holdfast.agent.probes import HttpPeerClient
from holdfast.agent.proxy_tracker import find_last_contact_ms
from holdfast.core.config.policy import Policy
from holdfast.core.config.settings import (
    ApiSettings,
    ClusterSettings,
    DcsSettings,
    NodeIdentity,
    NodeSettings,
    PostgresSettings,
)
from holdfast.core.model.cluster_state import ClusterState, EpochPhase, Quorum
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import DcsUnavailableError
from holdfast.core.model.event import HlcTimestamp
from holdfast.core.model.requester import CLOCK_HEADER
from holdfast.core.model.topology import ProxyRecord
from holdfast.dcs.clock import HybridClock
from holdfast.dcs.event_log import EventLog
from holdfast.dcs.hlc import sort_causally
from holdfast.dcs.interface import DcsEntry, KeyPut, WatchEvent, WatchResync
from holdfast.ha import actions as a
from holdfast.ha.candidate_selection import ChoiceReason
from holdfast.ha.observation import PeerState
from holdfast.postgres.server import Server
from holdfast.system.disk import DiskExecutor
from holdfast_lab.memory_dcs import DcsFault, MemoryBackend, MemoryDcs
from tests.support.ha.builders import BOTH, N2, N3, TIMEOUTS, make_state, observation, participant

KEYS = DcsKeys("main")


class Changes:
    """An `on_change` callback whose next call a test can await."""

    def __init__(self) -> None:
        self._happened = asyncio.Event()

    def __call__(self) -> None:
        self._happened.set()

    async def next(self) -> None:
        async with asyncio.timeout(60):
            await self._happened.wait()
        self._happened.clear()


@pytest.fixture
def backend() -> MemoryBackend:
    return MemoryBackend()


@pytest.fixture
def dcs(backend: MemoryBackend) -> MemoryDcs:
    return MemoryDcs("main", backend)


@pytest.fixture
def changes() -> Changes:
    return Changes()


@pytest.fixture
async def cache(dcs: MemoryDcs, changes: Changes) -> AsyncIterator[DcsCache]:
    dcs_cache = DcsCache(dcs, KEYS, changes)
    watching = asyncio.create_task(dcs_cache.run())
    await dcs_cache.synced.wait()
    yield dcs_cache
    watching.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await watching


async def put_state(dcs: MemoryDcs, value: ClusterState) -> int:
    return await dcs.put(KEYS.cluster_state, value.to_json())


async def test_cache_tracks_cluster_state_and_participants_of_its_epoch(
    dcs: MemoryDcs, cache: DcsCache, changes: Changes
) -> None:
    assert cache.cluster_state is None
    await put_state(dcs, make_state())
    await dcs.put(KEYS.participant(1, "n2"), participant(N2, 1, 1, 10).to_json())
    await dcs.put(KEYS.participant(2, "n3"), participant(N3, 2, 1, 10).to_json())
    while len(cache.list_participants()) != 1:
        await changes.next()
    assert cache.list_participants()[0].member == N2
    await put_state(dcs, make_state(2, EpochPhase.ELECTING))
    while cache.cluster_state != make_state(2, EpochPhase.ELECTING):
        await changes.next()
    assert [r.member for r in cache.list_participants()] == [N3]


async def test_cache_remembers_proxy_whose_lease_expired(dcs: MemoryDcs, cache: DcsCache, changes: Changes) -> None:
    lease = await dcs.grant_lease(60)
    await dcs.put(KEYS.proxy_epoch("a"), b"1", lease)
    await dcs.put(KEYS.proxy_address("p"), ProxyRecord("p", "h:1", "h:2", None, process_id="a", clients=4).to_json())
    await dcs.revoke_lease(lease)
    while not (lost := cache.proxy_tracker.list_lost(0)):
        await changes.next()
    assert [(record.name, record.clients) for record in lost] == [("p", 4)]


async def test_unreadable_cluster_state_is_treated_as_absent(dcs: MemoryDcs, cache: DcsCache, changes: Changes) -> None:
    await put_state(dcs, make_state())
    await dcs.put(KEYS.cluster_state, b'{"format": 99}')
    while cache.parse_error is None:
        await changes.next()
    assert cache.cluster_state is None


async def test_unreadable_policy_keeps_pause_across_resync(cache: DcsCache) -> None:
    """A newer version may have written the policy during a rolling upgrade."""
    cache.update_policy(DcsEntry(KEYS.policy, Policy(paused=True).to_json(), 7))
    cache._reset((DcsEntry(KEYS.policy, b'{"of": "tomorrow"}', 8),))
    assert cache.policy.paused
    cache._reset(())
    assert not cache.policy.paused


async def test_own_write_is_visible_at_once_and_survives_older_events(dcs: MemoryDcs, cache: DcsCache) -> None:
    revision = await put_state(dcs, make_state())
    cache.update_cluster_state(make_state(2, EpochPhase.ELECTING), revision + 5)
    assert cache.cluster_state == make_state(2, EpochPhase.ELECTING)
    await asyncio.sleep(0)
    assert cache.cluster_state_revision == revision + 5


def settings(tmp_path: Path) -> NodeSettings:
    secret = tmp_path / "secret"
    secret.write_text("secret")
    return NodeSettings(
        cluster=ClusterSettings(name="main", nodes=("n1", "n2", "n3")),
        node=NodeIdentity(name="n2", state_dir=tmp_path),
        postgres=PostgresSettings(
            data_dir=tmp_path / "data",
            port=5,
            socket_dir=tmp_path,
            superuser_password_file=secret,
            replication_password_file=secret,
        ),
        api=ApiSettings(port=6, token_file=secret),
        dcs=DcsSettings(endpoints=("http://127.0.0.1:1",)),
    )


@pytest.mark.parametrize(("seen_primary_ms", "expected_ms"), [(1000, 1000), (8000, 7000), (None, 7000)])
def test_proxies_count_as_lost_since_the_primary_was_last_seen(seen_primary_ms: int | None, expected_ms: int) -> None:
    peers = {"n1": PeerState(seen_primary_ms=seen_primary_ms), "n3": PeerState(seen_primary_ms=10)}
    o = observation(cluster_state=make_state().open_epoch(), peers=peers)
    assert find_last_contact_ms(o, last_receive_ms=7000) == expected_ms


async def test_swap_fails_if_state_changed_since_decision(
    dcs: MemoryDcs, cache: DcsCache, changes: Changes, tmp_path: Path
) -> None:
    executor = ActionExecutor(
        settings(tmp_path),
        cast(Server, None),
        dcs,
        cache,
        PeerMonitor("n2", TIMEOUTS, HttpPeerClient(TIMEOUTS, "token"), dict, changes),
        PersistentStateFile(tmp_path, DiskExecutor(), 1000),
        IdGenerator(),
        Observer("n2", TIMEOUTS),
        EventLog(dcs, "n2", TIMEOUTS),
        changes,
        Mock(),
        is_remote_hold_pending=Mock(),
        find_demotion_blocker=Mock(),
    )
    revision = await put_state(dcs, make_state())
    decided_on = observation(cluster_state=make_state(), cluster_state_revision=revision)
    newer = replace(make_state(3, EpochPhase.PROMOTING, N3))
    await put_state(dcs, newer)
    while cache.cluster_state != newer:
        await changes.next()
    for action in (a.OpenEpoch("test"), a.ChooseCandidate(N2, ChoiceReason.MOST_WAL)):
        await executor.execute(action, "test", decided_on)
        entry = await dcs.get(KEYS.cluster_state)
        assert entry is not None
        assert ClusterState.from_json(entry.value) == newer
    await executor.execute(
        a.OpenEpoch("test"),
        "test",
        observation(cluster_state=newer, cluster_state_revision=cache.cluster_state_revision),
    )
    assert cache.cluster_state == newer.open_epoch()


async def test_lost_dcs_response_is_resolved_before_reconfiguring_postgres(
    dcs: MemoryDcs, cache: DcsCache, changes: Changes, tmp_path: Path
) -> None:
    """The DCS quorum was tightened unnoticed; a setting based on the old state would no longer imply it."""
    executor = ActionExecutor(
        settings(tmp_path),
        cast(Server, None),
        dcs,
        cache,
        PeerMonitor("n2", TIMEOUTS, HttpPeerClient(TIMEOUTS, "token"), dict, changes),
        PersistentStateFile(tmp_path, DiskExecutor(), 1000),
        IdGenerator(),
        Observer("n2", TIMEOUTS),
        EventLog(dcs, "n2", TIMEOUTS),
        changes,
        Mock(),
        is_remote_hold_pending=Mock(),
        find_demotion_blocker=Mock(),
    )
    revision = await put_state(dcs, make_state())
    while cache.cluster_state != make_state():
        await changes.next()
    narrow = Quorum(frozenset({N2}), 1)
    o = observation(cluster_state=make_state(), cluster_state_revision=revision)
    dcs.set_fault(DcsFault.RESPONSE_LOST)
    with pytest.raises(DcsUnavailableError):
        await executor.execute(a.ApplyDcsQuorum(narrow), "test", o)
    dcs.set_fault(DcsFault.NONE)
    assert await executor.execute(
        a.ApplyPostgresQuorum(BOTH), "test", o
    )  # the executor has no server, so any call to it would fail
    assert cache.cluster_state is not None
    assert cache.cluster_state.committed.quorum == narrow


async def test_events_are_ordered_causally_despite_clock_skew(
    backend: MemoryBackend, changes: Changes, tmp_path: Path
) -> None:
    """The clock of n3 is an hour behind that of n2, which opens an epoch."""
    dcs = MemoryDcs("main", backend, owner="n2")
    behind = MemoryDcs("main", backend, owner="n3")
    behind.clock = HybridClock(lambda: time.time_ns() // 1000 - 3_600_000_000)
    cache, event_log = DcsCache(dcs, KEYS, changes), EventLog(dcs, "n2", TIMEOUTS)
    executor = ActionExecutor(
        settings(tmp_path),
        cast(Server, None),
        dcs,
        cache,
        PeerMonitor("n2", TIMEOUTS, HttpPeerClient(TIMEOUTS, "token"), dict, changes),
        PersistentStateFile(tmp_path, DiskExecutor(), 1000),
        IdGenerator(),
        Observer("n2", TIMEOUTS),
        event_log,
        changes,
        Mock(),
        is_remote_hold_pending=Mock(),
        find_demotion_blocker=Mock(),
    )
    other, other_cache = EventLog(behind, "n3", TIMEOUTS), DcsCache(behind, KEYS, changes)
    watching = [asyncio.create_task(cache.run()), asyncio.create_task(other_cache.run())]
    revision = await put_state(dcs, make_state())
    while cache.cluster_state != make_state():
        await changes.next()
    o = observation(cluster_state=make_state(), cluster_state_revision=revision)
    await executor.execute(a.OpenEpoch("test"), "test", o)
    while other_cache.cluster_state != make_state().open_epoch():
        await changes.next()
    other.record("election.joined", 3)
    event_log.record("something.else", 3)
    opened, joined = event_log.recent[0], other.recent[0]
    assert joined.at_ms < opened.at_ms
    assert opened.sort_key < joined.sort_key
    assert sort_causally([joined, *event_log.recent])[0] == opened
    for task in watching:
        task.cancel()
    await asyncio.gather(*watching, return_exceptions=True)


async def test_peer_responses_advance_hybrid_clock(changes: Changes) -> None:
    ahead = HlcTimestamp(time.time_ns() // 1000 + 3_600_000_000, 3)

    async def node(request: web.Request) -> web.Response:
        return web.Response(status=409, headers={CLOCK_HEADER: str(ahead)})

    app = web.Application()
    app.add_routes([web.post("/v1/lease-grant", node)])
    runner = web.AppRunner(app)
    await runner.setup()
    clock = HybridClock()
    client = HttpPeerClient(TIMEOUTS, "token", clock.observe)
    try:
        site = web.TCPSite(runner, "127.0.0.1", 0)
        await site.start()
        host, port = runner.addresses[0]
        assert await client.request_lease_grant(f"http://{host}:{port}", N2, 3) is False
        assert clock.tick() > ahead
    finally:
        await client.close()
        await runner.cleanup()


async def test_event_log_retries_in_order_after_dcs_outage(dcs: MemoryDcs, backend: MemoryBackend) -> None:
    event_log = EventLog(dcs, "n2", TIMEOUTS)
    writing = asyncio.create_task(event_log.run())
    backend.set_fault(DcsFault.REFUSED)
    for epoch in (1, 2, 3):
        event_log.record("test.happened", epoch)
    await asyncio.sleep(0)
    backend.set_fault(DcsFault.NONE)
    written = 0
    async with (
        asyncio.timeout(60),
        contextlib.aclosing(cast("AsyncGenerator[WatchEvent]", dcs.watch(KEYS.events))) as watch,
    ):
        async for change in watch:
            written += len(change.snapshot.entries) if isinstance(change, WatchResync) else isinstance(change, KeyPut)
            if written == 3:
                break
    assert [e.epoch for e in await dcs.read_events()] == [1, 2, 3]
    writing.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await writing


async def test_unreadable_policy_pauses_until_a_readable_one_arrives(cache: DcsCache) -> None:
    for value, is_unreadable in ((b'{"of": "tomorrow"}', True), (Policy().to_json(), False)):
        cache._reset((DcsEntry(KEYS.policy, value, 8),))
        assert cache.policy.paused == cache.is_policy_unreadable == is_unreadable
