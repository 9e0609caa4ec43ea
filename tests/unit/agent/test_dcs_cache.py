"""The store as an agent sees it, and swaps of exactly the register that was decided on."""

from __future__ import annotations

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
from holdfast.agent.observer import Observer
from holdfast.agent.peers import PeerMonitor
from holdfast.agent.persistent_state import IdGenerator, PersistentStateFile
from holdfast.agent.probes import HttpPeerClient
from holdfast.config.policy import Policy
from holdfast.config.settings import (
    ApiSettings,
    ClusterSettings,
    DcsSettings,
    NodeIdentity,
    NodeSettings,
    PostgresSettings,
)
from holdfast.dcs.clock import HybridClock
from holdfast.dcs.event_log import EventLog
from holdfast.dcs.hlc import sort_causally
from holdfast.dcs.interface import DcsEntry, KeyPut, WatchEvent, WatchResync
from holdfast.dcs.memory import DcsFault, MemoryBackend, MemoryDcs
from holdfast.ha import actions as a
from holdfast.ha.candidate_selection import ChoiceReason
from holdfast.model.cluster_state import ClusterState, EpochPhase, Quorum
from holdfast.model.dcs_keys import DcsKeys
from holdfast.model.errors import DcsUnavailableError
from holdfast.model.event import HlcTimestamp
from holdfast.model.requester import CLOCK_HEADER
from holdfast.postgres.server import Server
from holdfast.system.disk import DiskExecutor
from tests.support.ha.builders import BOTH, N2, N3, TIMEOUTS, observation, recruit, register

KEYS = DcsKeys("main")


class Changes:
    """Counts the calls of ``on_change`` and lets a test wait for the next."""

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
def store(backend: MemoryBackend) -> MemoryDcs:
    return MemoryDcs("main", backend)


@pytest.fixture
def changes() -> Changes:
    return Changes()


@pytest.fixture
async def registry(store: MemoryDcs, changes: Changes) -> AsyncIterator[DcsCache]:
    followed = DcsCache(store, KEYS, changes)
    watching = asyncio.create_task(followed.run())
    await followed.synced.wait()
    yield followed
    watching.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await watching


async def put_register(store: MemoryDcs, value: ClusterState) -> int:
    return await store.put(KEYS.cluster_state, value.to_json())


async def test_it_follows_the_register_and_the_recruits_of_its_epoch(
    store: MemoryDcs, registry: DcsCache, changes: Changes
) -> None:
    assert registry.cluster_state is None
    await put_register(store, register())
    await store.put(KEYS.participant(1, "n2"), recruit(N2, 1, 1, 10).to_json())
    await store.put(KEYS.participant(2, "n3"), recruit(N3, 2, 1, 10).to_json())
    while len(registry.list_participants()) != 1:
        await changes.next()
    assert registry.list_participants()[0].member == N2
    await put_register(store, register(2, EpochPhase.ELECTING))
    while registry.cluster_state != register(2, EpochPhase.ELECTING):
        await changes.next()
    assert [r.member for r in registry.list_participants()] == [N3]


async def test_what_cannot_be_read_is_no_register(store: MemoryDcs, registry: DcsCache, changes: Changes) -> None:
    await put_register(store, register())
    await store.put(KEYS.cluster_state, b'{"format": 99}')
    while registry.parse_error is None:
        await changes.next()
    assert registry.cluster_state is None


async def test_a_policy_that_cannot_be_read_ends_no_pause_after_a_break_either(registry: DcsCache) -> None:
    """Another version may have written it, and this one is still to be replaced."""
    registry.update_policy(DcsEntry(KEYS.policy, Policy(paused=True).to_json(), 7))
    registry._reset((DcsEntry(KEYS.policy, b'{"of": "tomorrow"}', 8),))
    assert registry.policy.paused
    registry._reset(())
    assert not registry.policy.paused


async def test_an_own_swap_is_known_at_once_and_older_news_do_not_undo_it(store: MemoryDcs, registry: DcsCache) -> None:
    revision = await put_register(store, register())
    registry.update_cluster_state(register(2, EpochPhase.ELECTING), revision + 5)
    assert registry.cluster_state == register(2, EpochPhase.ELECTING)
    await asyncio.sleep(0)
    assert registry.cluster_state_revision == revision + 5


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


async def test_a_swap_is_of_the_register_that_was_decided_on(
    store: MemoryDcs, registry: DcsCache, changes: Changes, tmp_path: Path
) -> None:
    """Between decision and swap the register moved: whatever the decision was, it is not forced upon the new one."""
    performer = ActionExecutor(
        settings(tmp_path), cast(Server, None), store, registry,
        PeerMonitor("n2", TIMEOUTS, HttpPeerClient(TIMEOUTS, "token"), dict, changes),
        PersistentStateFile(tmp_path, DiskExecutor(), 1000), IdGenerator(), Observer("n2", TIMEOUTS), EventLog(store, "n2", TIMEOUTS), changes,
        Mock(),
    )  # fmt: skip
    revision = await put_register(store, register())
    decided_on = observation(cluster_state=register(), cluster_state_revision=revision)
    newer = replace(register(3, EpochPhase.PROMOTING, N3))
    await put_register(store, newer)
    while registry.cluster_state != newer:
        await changes.next()
    for action in (a.OpenEpoch("test"), a.ChooseCandidate(N2, ChoiceReason.MOST_WAL)):
        await performer.execute(action, "test", decided_on)
        entry = await store.get(KEYS.cluster_state)
        assert entry is not None
        assert ClusterState.from_json(entry.value) == newer
    await performer.execute(
        a.OpenEpoch("test"),
        "test",
        observation(cluster_state=newer, cluster_state_revision=registry.cluster_state_revision),
    )
    assert registry.cluster_state == newer.open_epoch()


async def test_a_lost_answer_is_learnt_before_postgresql_is_told_anything(
    store: MemoryDcs, registry: DcsCache, changes: Changes, tmp_path: Path
) -> None:
    """The register tightened although nobody heard of it: PostgreSQL, told on the old one, would no longer imply it."""
    performer = ActionExecutor(
        settings(tmp_path), cast(Server, None), store, registry,
        PeerMonitor("n2", TIMEOUTS, HttpPeerClient(TIMEOUTS, "token"), dict, changes),
        PersistentStateFile(tmp_path, DiskExecutor(), 1000), IdGenerator(), Observer("n2", TIMEOUTS), EventLog(store, "n2", TIMEOUTS), changes,
        Mock(),
    )  # fmt: skip
    revision = await put_register(store, register())
    while registry.cluster_state != register():
        await changes.next()
    narrow = Quorum(frozenset({N2}), 1)
    o = observation(cluster_state=register(), cluster_state_revision=revision)
    store.set_fault(DcsFault.RESPONSE_LOST)
    with pytest.raises(DcsUnavailableError):
        await performer.execute(a.ApplyDcsQuorum(narrow), "test", o)
    store.set_fault(DcsFault.NONE)
    assert await performer.execute(
        a.ApplyPostgresQuorum(BOTH), "test", o
    )  # the server, which there is none of, was not asked
    assert registry.cluster_state is not None
    assert registry.cluster_state.committed.quorum == narrow


async def test_what_a_register_leads_to_is_noted_after_it_whatever_the_clocks_say(
    backend: MemoryBackend, changes: Changes, tmp_path: Path
) -> None:
    """n3's clock is an hour behind that of n2, who opens an epoch."""
    store = MemoryDcs("main", backend, owner="n2")
    behind = MemoryDcs("main", backend, owner="n3")
    behind.clock = HybridClock(lambda: time.time_ns() // 1000 - 3_600_000_000)
    registry, journal = DcsCache(store, KEYS, changes), EventLog(store, "n2", TIMEOUTS)
    performer = ActionExecutor(
        settings(tmp_path), cast(Server, None), store, registry,
        PeerMonitor("n2", TIMEOUTS, HttpPeerClient(TIMEOUTS, "token"), dict, changes),
        PersistentStateFile(tmp_path, DiskExecutor(), 1000), IdGenerator(), Observer("n2", TIMEOUTS), journal, changes,
        Mock(),
    )  # fmt: skip
    other, theirs = EventLog(behind, "n3", TIMEOUTS), DcsCache(behind, KEYS, changes)
    watching = [asyncio.create_task(registry.run()), asyncio.create_task(theirs.run())]
    revision = await put_register(store, register())
    while registry.cluster_state != register():
        await changes.next()
    o = observation(cluster_state=register(), cluster_state_revision=revision)
    await performer.execute(a.OpenEpoch("test"), "test", o)
    while theirs.cluster_state != register().open_epoch():
        await changes.next()
    other.record("election.joined", 3)
    journal.record("something.else", 3)
    opened, joined = journal.recent[0], other.recent[0]
    assert joined.at_ms < opened.at_ms
    assert opened.sort_key < joined.sort_key
    assert sort_causally([joined, *journal.recent])[0] == opened
    for task in watching:
        task.cancel()
    await asyncio.gather(*watching, return_exceptions=True)


async def test_answers_carry_the_clock(changes: Changes) -> None:
    ahead = HlcTimestamp(time.time_ns() // 1000 + 3_600_000_000, 3)

    async def node(request: web.Request) -> web.Response:
        return web.Response(status=409, headers={CLOCK_HEADER: str(ahead)})

    app = web.Application()
    app.add_routes([web.post("/lease-grant", node)])
    runner = web.AppRunner(app)
    await runner.setup()
    clock = HybridClock()
    reach = HttpPeerClient(TIMEOUTS, "token", clock.observe)
    try:
        site = web.TCPSite(runner, "127.0.0.1", 0)
        await site.start()
        host, port = runner.addresses[0]
        assert await reach.request_lease_grant(f"http://{host}:{port}", N2, 3) is False
        assert clock.tick() > ahead
    finally:
        await reach.close()
        await runner.cleanup()


async def test_the_journal_waits_for_the_store_and_keeps_its_order(store: MemoryDcs, backend: MemoryBackend) -> None:
    journal = EventLog(store, "n2", TIMEOUTS)
    writing = asyncio.create_task(journal.run())
    backend.set_fault(DcsFault.REFUSED)
    for epoch in (1, 2, 3):
        journal.record("test.happened", epoch)
    await asyncio.sleep(0)
    backend.set_fault(DcsFault.NONE)
    written = 0
    async with (
        asyncio.timeout(60),
        contextlib.aclosing(cast("AsyncGenerator[WatchEvent, None]", store.watch(KEYS.events))) as watch,
    ):
        async for change in watch:
            written += len(change.snapshot.entries) if isinstance(change, WatchResync) else isinstance(change, KeyPut)
            if written == 3:
                break
    assert [e.epoch for e in await store.read_events()] == [1, 2, 3]
    writing.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await writing
