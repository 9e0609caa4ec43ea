"""Per-node replication slots, which retain WAL and limit each standby to one connection."""

import asyncio
import contextlib
import os
import signal
from collections.abc import AsyncIterator
from dataclasses import dataclass, replace

import pytest

from holdfast.agent.peers import PeerMonitor
from holdfast.agent.probes import HttpPeerClient
from holdfast.agent.slots import SlotManager
from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.cluster_state import Member, Quorum
from holdfast.core.model.node_report import HealthState, HealthStatus
from holdfast.dcs.event_log import EventLog
from holdfast.postgres.cancelled_commit_waits import IMPOSTORS_QUERY
from holdfast.postgres.server import Server
from holdfast.system.clock import monotonic_ms
from holdfast.system.tasks import cancel_and_wait
from holdfast_lab.memory_dcs import MemoryDcs
from tests.support.ha.builders import make_state, observation, peer
from tests.support.postgres.lab import Lab, new_incarnation
from tests.support.postgres.tcp_relay import Relay

pytestmark = pytest.mark.live

SENDERS = "SELECT pid FROM pg_stat_replication WHERE application_name LIKE 'b\\_%'"
REFUSED = 'replication slot "holdfast_b" is active for PID'


async def test_slots_are_created_advanced_and_dropped(lab: Lab) -> None:
    primary = await lab.primary()
    standby, _ = await lab.standby("b")
    for server in (primary, standby):
        await server.ensure_slots(["a", "b", "c"])
        await server.ensure_slots(["a", "b", "c"])
    names = "SELECT slot_name FROM pg_replication_slots WHERE slot_type = 'physical' AND NOT temporary ORDER BY 1"
    assert await lab.execute("a", names) == [("holdfast__rewind",), ("holdfast_b",), ("holdfast_c",)]
    assert await lab.execute("b", names) == [("holdfast_a",), ("holdfast_c",)]
    await lab.execute("a", "CREATE TABLE t AS SELECT generate_series(1, 10000) AS i")
    await lab.until_equal(primary, standby)
    flushed = await primary.read_flush_lsn()
    restart = "SELECT restart_lsn::text FROM pg_replication_slots WHERE slot_name = 'holdfast_c'"
    for server, node in ((primary, "a"), (standby, "b")):
        await server.advance_slots({"c": flushed, "unknown": flushed})
        assert await lab.execute(node, restart) == [(str(flushed),)]
        await server.advance_slots({"c": type(flushed)(flushed - 100)})
        assert await lab.execute(node, restart) == [(str(flushed),)]
        await server.ensure_slots(["a", "b"])
        assert await lab.execute(node, restart) == []
    of_replica = restart.replace("holdfast_c", "holdfast_b")
    await lab.until_rows("a", f"SELECT 1 FROM ({of_replica}) s (lsn) WHERE lsn::pg_lsn >= '{flushed}'")


async def test_slot_of_a_removed_node_is_dropped_although_its_standby_keeps_running(lab: Lab) -> None:
    primary = await lab.primary()
    standby, _ = await lab.standby("b")
    await lab.until(standby, lambda v: v.streaming)
    before = await primary.count_free_replication()
    timeouts, dcs = Timeouts(heartbeat_interval_ms=400), MemoryDcs("main")
    peers = PeerMonitor("a", timeouts, HttpPeerClient(timeouts, "token"), dict, lambda: None)
    o = observation(server=await primary.poll(), cluster_state=replace(make_state(), voters=("a",)))
    manager = SlotManager(primary, timeouts, peers, EventLog(dcs, "a", timeouts), lambda: o)
    await manager.ensure(o)
    task = asyncio.create_task(manager.run())
    try:
        await lab.until_rows("a", "SELECT 1 WHERE 'holdfast_b' NOT IN (SELECT slot_name FROM pg_replication_slots)")
    finally:
        await cancel_and_wait(task)
        await peers.close()
        await dcs.close()
    after = await primary.count_free_replication()
    assert set(after) == {"max_replication_slots", "max_wal_senders"}
    assert after["max_replication_slots"] > before["max_replication_slots"]


async def test_standbys_with_host_names_confirm_commits_through_their_own_slots(lab: Lab) -> None:
    nodes = ["db1-example.com", "db1.example.com".ljust(40, "m") + ".a.b.c.d"]  # the second is as long as possible
    primary = await lab.primary()
    members = {(await lab.standby(node, socket_dir=lab.root / f"run{i}"))[1] for i, node in enumerate(nodes)}
    quorum = Quorum(frozenset(members), 2)
    await primary.set_quorum(quorum)
    await lab.execute("a", "CREATE TABLE confirmed ()")
    view = await lab.until(primary, lambda v: {r.member for r in v.replicas} == members)
    assert Quorum.parse(view.synchronous_standby_names or "") == quorum
    assert await lab.execute("a", "SELECT sync_state FROM pg_stat_replication") == [("quorum",), ("quorum",)]
    assert await lab.execute("a", IMPOSTORS_QUERY) == []
    assert set(await primary.list_walsenders()) == set(nodes)


async def test_standby_cannot_stream_without_slot(lab: Lab) -> None:
    primary = await lab.primary()
    standby, member = await lab.standby("b")
    await standby.stop_streaming()
    await lab.until_rows("a", SENDERS, present=False)
    await primary.ensure_slots([])
    await standby.follow(lab.upstream("a"), member)
    await lab.until_log("b", 'replication slot "holdfast_b" does not exist')
    assert await lab.execute("a", f"{SENDERS} AND state = 'streaming'") == []  # a refused walsender is listed briefly
    await primary.ensure_slots(["b"])
    await lab.until(standby, lambda v: v.streaming)
    assert list(await primary.list_walsenders()) == ["b"]


async def test_follow_moves_adopted_slotless_standby_to_its_slot(lab: Lab) -> None:
    """Older agents configured no slot."""
    primary = await lab.primary()
    standby, member = await lab.standby("b")
    conf = lab.settings_of("b").data_dir / "holdfast.conf"
    conf.write_text(conf.read_text().replace("primary_slot_name = 'holdfast_b'", "primary_slot_name = ''"))
    await lab.execute("b", "SELECT pg_reload_conf()")
    await lab.until(standby, lambda v: v.streaming and not v.uses_own_slot)
    await lab.until_rows("a", "SELECT 1 FROM pg_replication_slots WHERE active", present=False)
    updated = lab.server("b")
    assert await updated.adopt()
    await updated.follow(lab.upstream("a"), member)
    await lab.until(updated, lambda v: v.streaming and v.uses_own_slot)
    await lab.until_rows("a", "SELECT 1 FROM pg_replication_slots WHERE active")
    assert list(await primary.list_walsenders()) == ["b"]


async def test_invalidated_slot_is_recreated(lab: Lab) -> None:
    small = {"max_slot_wal_keep_size": "1MB", "wal_keep_size": "0", "max_wal_size": "32MB", "shared_buffers": "16MB"}
    primary = await lab.primary(parameters=small)
    standby, _ = await lab.standby("b")
    await primary.ensure_slots(["b", "c"])
    await lab.execute("a", "CREATE TABLE t (i int)")
    lost = "SELECT 1 FROM pg_replication_slots WHERE slot_name = 'holdfast_c' AND wal_status = 'lost'"
    async with asyncio.timeout(60):
        while not await lab.execute("a", lost):
            await lab.execute("a", "INSERT INTO t VALUES (1)")
            await lab.execute("a", "SELECT pg_switch_wal()")
            await lab.until_equal(primary, standby)
            await lab.execute("a", "CHECKPOINT")
    await primary.ensure_slots(["b", "c"])
    assert await lab.execute("a", lost) == []
    assert await lab.execute("a", lost.replace("'lost'", "'reserved'")) == [(1,)]


@dataclass
class HalfOpenConnection:
    """A standby whose connection was lost without the primary noticing."""

    primary: Server
    standby: Server
    member: Member


@pytest.fixture
async def half_open(lab: Lab) -> AsyncIterator[HalfOpenConnection]:
    primary = await lab.primary()
    standby = lab.server("b")
    member = Member("b", new_incarnation())
    await lab.make("b", standby)
    await standby.set_incarnation(member.incarnation)
    async with Relay(lab.upstream("a")).running() as relay:
        await lab.join(standby, "a", member, relay.upstream)
        await lab.until_rows("a", f"{SENDERS} AND state = 'streaming'")
        relay.sever()
        await lab.until_log("b", REFUSED)
        yield HalfOpenConnection(primary, standby, member)


@pytest.mark.extended
async def test_half_open_connection_times_out(lab: Lab, half_open: HalfOpenConnection) -> None:
    """The standby's own walsender timeout applies, regardless of the primary's setting."""
    assert await lab.execute("a", "SHOW wal_sender_timeout") == [("10s",)]
    (before,) = (await half_open.primary.list_walsenders()).values()
    await lab.until(half_open.standby, lambda v: v.streaming)
    (after,) = (await half_open.primary.list_walsenders()).values()
    assert after.pid != before.pid


async def test_walsender_blocked_on_output_can_be_terminated(lab: Lab, half_open: HalfOpenConnection) -> None:
    (stuck,) = (await half_open.primary.list_walsenders()).values()
    await lab.execute("a", "CREATE TABLE t AS SELECT repeat('x', 100) FROM generate_series(1, 200000)")
    ended = 0
    while (await half_open.primary.list_walsenders()).get("b", stuck).pid == stuck.pid:
        assert ended < 20
        await half_open.primary.terminate_walsender("b", stuck)
        ended += 1
        await asyncio.sleep(0.05)
    await lab.until(half_open.standby, lambda v: v.streaming)


@contextlib.asynccontextmanager
async def run_slot_manager(half_open: HalfOpenConnection, **observed: object) -> AsyncIterator[EventLog]:
    """Run the primary's slot manager and yield its event log. ``observed`` overrides fields of the observation."""
    timeouts = Timeouts(heartbeat_interval_ms=400)
    dcs = MemoryDcs("main")
    event_log = EventLog(dcs, "a", timeouts)
    peers = PeerMonitor("a", timeouts, HttpPeerClient(timeouts, "token"), dict, lambda: None)
    nodes = replace(make_state(), voters=("a", "b"))
    leader = observation(
        Member("a", "00000001"), server=await half_open.primary.poll(), cluster_state=nodes, **observed
    )
    manager = SlotManager(half_open.primary, timeouts, peers, event_log, lambda: leader)
    await manager.ensure(leader)

    async def poll_standby() -> None:
        while True:
            view = await half_open.standby.poll()
            fields = {"status": view.status, "streaming": view.streaming}
            peers.states["b"] = peer(half_open.member, monotonic_ms(), **fields)
            await asyncio.sleep(0.1)

    try:
        async with asyncio.timeout(60), asyncio.TaskGroup() as group:
            tasks = [group.create_task(manager.run()), group.create_task(poll_standby())]
            yield event_log
            for task in tasks:
                task.cancel()
    finally:
        await peers.close()
        await dcs.close()


async def test_slot_manager_terminates_stale_walsender(lab: Lab, half_open: HalfOpenConnection) -> None:
    (stale,) = (await half_open.primary.list_walsenders()).values()
    async with run_slot_manager(half_open) as event_log:
        await lab.until(half_open.standby, lambda v: v.streaming)
    (fresh,) = (await half_open.primary.list_walsenders()).values()
    assert fresh.pid != stale.pid
    assert [(e.kind, e.detail["node"]) for e in event_log.recent] == [("walsender.ended", "b")]
    assert "terminating connection due to administrator command" in lab.server_log("a")


async def stop_walsender(primary: Server) -> None:
    """Suspend the walsender that holds the slot, repeating if a timeout has replaced it in the meantime."""
    stopped: set[int] = set()
    async with asyncio.timeout(60):
        while (
            not (holding := {sender.pid for sender in (await primary.list_walsenders()).values()}) or holding - stopped
        ):
            for pid in holding:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGSTOP)
            stopped |= holding
            await asyncio.sleep(0.01)


@pytest.mark.extended
async def test_hung_walsender_is_killed_only_when_commits_are_stalled(lab: Lab, half_open: HalfOpenConnection) -> None:
    """Killing a walsender crashes the server, which is justified only if it cannot acknowledge commits anyway."""
    await stop_walsender(half_open.primary)
    async with run_slot_manager(half_open) as event_log:
        while len(event_log.recent) < 6:  # noqa: ASYNC110 - outlasts the delay before a kill
            await asyncio.sleep(0.1)
    assert {e.kind for e in event_log.recent} == {"walsender.ended"}
    assert not half_open.primary.exited.is_set()
    waiting = HealthStatus(
        Member("a", "00000001"), 1, HealthState.REPLICATION_STALLED, "no standby confirms", "health.replication-stall"
    )
    async with run_slot_manager(half_open, health_status=waiting) as event_log:
        await half_open.primary.exited.wait()
    assert event_log.recent[-1].kind == "walsender.killed"
