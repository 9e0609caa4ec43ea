"""Failover guarantees, tested on real processes."""

import asyncio
import contextlib
import time

import psycopg
import pytest

from holdfast.cluster.switchover import switch_over
from holdfast.core.model.event import Event
from holdfast_lab.drill.observer import NullObserver
from holdfast_lab.drill.options import DrillOptions
from holdfast_lab.drill.primary_crash import run_primary_crash
from holdfast_lab.drill.scenario import WorkloadSpec
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.e2e.fixtures import (
    TIMEOUT_S,
    connect,
    current_leader,
    other_node,
    read_cluster_state,
    wait_for_events,
    wait_until_healthy,
    watch_cluster_state,
)

pytestmark = pytest.mark.live


async def serving_since_ms(cluster: LocalCluster, epoch: int) -> float:
    """Return the time at which the epoch began to serve, in Unix milliseconds."""
    wanted = ("epoch.serving", epoch)
    events = await wait_for_events(cluster, lambda seen: any((e.kind, e.epoch) == wanted for e in seen))
    return next(e.at_ms for e in events if (e.kind, e.epoch) == wanted)


async def wait_until_epoch_serves(cluster: LocalCluster, epoch: int) -> None:
    async with asyncio.timeout(TIMEOUT_S), contextlib.aclosing(watch_cluster_state(cluster)) as states:
        async for state in states:
            if state.committed.epoch >= epoch:
                return


@pytest.mark.extended
async def test_primary_crash_drill_passes(cluster: LocalCluster) -> None:
    options = DrillOptions(seed=7)
    result = await run_primary_crash(cluster, options, NullObserver(), WorkloadSpec(idle=20))
    assert result.passed, result.to_json()
    assert (result.writes.lost, result.writes.duplicated) == (0, 0)
    assert result.connections.dropped_idle == 0
    assert result.old_primary != result.new_primary


async def write_until_acknowledged(connection: psycopg.AsyncConnection[tuple[object, ...]]) -> float:
    """Retry a write until the server is writable. Return the time of the acknowledgment in Unix milliseconds."""
    while True:
        try:
            await connection.execute("INSERT INTO early VALUES (1)")
        except psycopg.errors.ReadOnlySqlTransaction:
            await asyncio.sleep(0.001)
            continue
        return time.time() * 1000


async def test_no_write_is_acknowledged_before_epoch_is_serving(cluster: LocalCluster) -> None:
    """Cover sessions opened on standbys before the promotion, and direct connections made during it."""
    leader = await current_leader(cluster)
    epoch = (await read_cluster_state(cluster)).epoch
    async with await connect(await cluster.direct_dsn(leader)) as before:
        await before.execute("CREATE TABLE IF NOT EXISTS early (id int)")
    standbys = [n for n in cluster.nodes if n != leader]
    sessions = [await connect(await cluster.direct_dsn(n)) for n in standbys]
    acknowledged = [asyncio.ensure_future(write_until_acknowledged(s)) for s in sessions]

    async def newcomer(node: str) -> float:
        while True:
            with contextlib.suppress(psycopg.OperationalError):
                async with await connect(await cluster.direct_dsn(node)) as connection:
                    return await write_until_acknowledged(connection)

    acknowledged += [asyncio.ensure_future(newcomer(n)) for n in standbys]
    try:
        await cluster.kill_postgres(leader)
        async with asyncio.timeout(TIMEOUT_S):
            await asyncio.wait(acknowledged, return_when=asyncio.FIRST_COMPLETED)
            await wait_until_epoch_serves(cluster, epoch + 1)
            since_ms = await serving_since_ms(cluster, epoch + 1)
            promoted = await current_leader(cluster)
            on_promoted = [a for i, a in enumerate(acknowledged) if standbys[i % len(standbys)] == promoted]
            assert len(on_promoted) == 2
            for done in asyncio.as_completed(on_promoted):
                assert await done >= since_ms
    finally:
        for attempt in acknowledged:
            attempt.cancel()
        await asyncio.gather(*acknowledged, return_exceptions=True)
        for session in sessions:
            await session.close()


@pytest.mark.extended
async def test_changed_role_passwords_are_restored_and_failover_succeeds(cluster: LocalCluster) -> None:
    """Open sessions keep working, so a changed password would otherwise go unnoticed until a failover."""
    leader, before = await current_leader(cluster), await read_cluster_state(cluster)
    async with await connect(await cluster.direct_dsn(leader)) as admin:
        for role in ("postgres", "holdfast_replication"):
            await admin.execute(f"ALTER ROLE {role} PASSWORD 'another one'".encode())

    def restored(events: tuple[Event, ...]) -> bool:
        return {e.detail["role"] for e in events if e.kind == "role.restored"} == {"postgres", "holdfast_replication"}

    await wait_for_events(cluster, restored)
    await cluster.kill_postgres(leader)
    await wait_until_epoch_serves(cluster, before.epoch + 1)
    await wait_until_healthy(cluster)


async def test_timeline_equals_epoch(cluster: LocalCluster) -> None:
    state = await read_cluster_state(cluster)
    async with await connect(cluster.write_dsn) as connection:
        cursor = await connection.execute("SELECT pg_walfile_name(pg_current_wal_lsn())")
        (name,) = await cursor.fetchone() or ("",)
        assert int(str(name)[:8], 16) == state.epoch


async def test_former_primary_rejoins_without_its_divergent_rows(cluster: LocalCluster) -> None:
    leader = await current_leader(cluster)
    epoch = (await read_cluster_state(cluster)).epoch
    async with await connect(await cluster.direct_dsn(leader)) as connection:
        await connection.execute("CREATE TABLE IF NOT EXISTS diverging (id int)")
        # Disconnect the standbys, so that the following commits are not replicated.
        await connection.execute(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE backend_type = 'walsender'"
        )
        await connection.execute("SET synchronous_commit = local")
        for _ in range(50):
            await connection.execute("INSERT INTO diverging SELECT generate_series(1, 1000)")
    await cluster.kill_postgres(leader)
    await wait_until_epoch_serves(cluster, epoch + 1)
    await wait_until_healthy(cluster)
    counts = set()
    for node in cluster.nodes:
        async with await connect(await cluster.direct_dsn(node)) as connection:
            async with asyncio.timeout(TIMEOUT_S):
                await wait_until_replayed(cluster, connection)
            cursor = await connection.execute("SELECT count(*) FROM diverging")
            counts.add(await cursor.fetchone())
    assert len(counts) == 1, "the nodes disagree"


async def wait_until_replayed(cluster: LocalCluster, connection: psycopg.AsyncConnection[tuple[object, ...]]) -> None:
    async with await connect(cluster.write_dsn) as primary:
        cursor = await primary.execute("SELECT pg_current_wal_flush_lsn()")
        (target,) = await cursor.fetchone() or (None,)
    while True:
        cursor = await connection.execute(
            "SELECT NOT pg_is_in_recovery() OR pg_last_wal_replay_lsn() >= %s::pg_lsn", (target,)
        )
        if (await cursor.fetchone()) == (True,):
            return
        await asyncio.sleep(0.02)


async def idle_servers_closed(cluster: LocalCluster) -> int:
    url = f"http://127.0.0.1:{cluster.file.ports.proxy_api}/v1/status"
    async with cluster.http().get(url) as answer:
        return int((await answer.json())["counters"]["write"]["idle_servers_closed"])


async def test_switchover_keeps_sessions_and_writes(cluster: LocalCluster) -> None:
    closed_before = await idle_servers_closed(cluster)
    leader = await current_leader(cluster)
    target = other_node(cluster, leader)
    async with await connect(cluster.write_dsn) as idle, await connect(cluster.write_dsn) as busy:
        await busy.execute("CREATE TABLE IF NOT EXISTS handed (id int)")
        await idle.execute("SELECT 1")
        stop = asyncio.Event()

        async def write() -> int:
            written = 0
            while not stop.is_set():
                await busy.execute("INSERT INTO handed VALUES (%s)", (written,))
                written += 1
            return written

        writing = asyncio.ensure_future(write())
        await switch_over(cluster, target)
        stop.set()
        written = await writing
        assert await current_leader(cluster) == target
        cursor = await busy.execute("SELECT count(*) FROM handed")
        assert await cursor.fetchone() == (written,)
        await idle.execute("SELECT 1")
        assert await idle_servers_closed(cluster) > closed_before  # the idle session released its server connection
    await wait_until_healthy(cluster)
    events = await wait_for_events(cluster, lambda seen: any(e.kind == "switchover.started" for e in seen))
    started_ms = max(e.at_ms for e in events if e.kind == "switchover.started")
    assert not [e for e in events if e.kind == "rewind.started" and e.at_ms > started_ms]
