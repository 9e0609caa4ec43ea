"""The archive fallback of a relay, and the repository of a region that changes its role, with real servers."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.archive import ArchiveFallbackReport, FallbackState
from holdfast.core.model.cluster_state import NO_QUORUM, Member, Region
from holdfast.core.model.errors import BackupError, PostgresError
from holdfast.core.model.node_report import NodeReport
from holdfast.core.model.server_view import ServerStatus, Upstream
from holdfast.features.backup.archived_wal import read_archive
from holdfast.features.backup.fallback import ArchiveFallback
from holdfast.features.backup.planning import RestoreTarget, find_recoverable_windows
from holdfast.features.backup.settings import BackupSettings
from holdfast.features.backup.types import BackupKind
from holdfast.postgres.server import Server
from holdfast.postgres.wal.retention import ARCHIVE_SLOT
from holdfast.postgres.wal.timelines import list_timelines
from holdfast.system.tasks import cancel_and_wait
from tests.support.backup.archiving import ArchivingNode, open_archiving_cluster, wait_until
from tests.support.backup.source import Source, describe, ignore
from tests.support.postgres.fixtures import installation, lab, template
from tests.support.postgres.lab import PARAMETERS, Lab, ignore_progress, new_incarnation

__all__ = ["installation", "lab", "template"]
pytestmark = [pytest.mark.live, pytest.mark.extended]

ROWS = "SELECT n FROM t ORDER BY n"
KEEP_NOTHING = {**PARAMETERS, "wal_keep_size": "0"}


class RelayAgent:
    """The agent of a relay, as far as its `ArchiveFallback` can tell."""

    def __init__(self, lab: Lab, server: Server) -> None:
        self._server, self.epoch, self.event_log = server, 1, self
        backup = BackupSettings(peer_repository=str(lab.root / "repository"))
        timeouts = Timeouts().model_copy(update={"heartbeat_interval_ms": 100, "archive_stall_timeout_ms": 60_000})
        self.settings = SimpleNamespace(get=lambda _: backup, timeouts=timeouts)
        self.observation: object = None
        self.events: list[str] = []
        agent: Any = self
        self.fallback = ArchiveFallback(agent, server.instance)

    def record(self, kind: str, epoch: int, **details: object) -> None:
        self.events.append(kind)

    async def wait_for(self, state: FallbackState, archived_lsn: int | None = None) -> ArchiveFallbackReport:
        fields: Any = [None] * 20

        def find() -> ArchiveFallbackReport | None:
            report = self.fallback.extend_report(NodeReport(*fields)).archive_fallback
            return report if report and (report.state, report.archived_lsn) == (state, archived_lsn) else None

        await wait_until(find)
        return find() or pytest.fail("the state has changed")

    async def poll(self) -> None:
        node = self._server.instance.node
        state = SimpleNamespace(relay=node, region=Region(1, 0, "main", "0a", ()))
        while True:
            with suppress(PostgresError):
                view = await self._server.poll()
                self.observation = SimpleNamespace(node=node, cluster_state=state, state_problem=None, server=view)
            await asyncio.sleep(0.05)


@asynccontextmanager
async def run_relay(lab: Lab, server: Server) -> AsyncIterator[RelayAgent]:
    agent = RelayAgent(lab, server)
    tasks = asyncio.create_task(agent.poll()), asyncio.create_task(agent.fallback.run())
    try:
        yield agent
    finally:
        await cancel_and_wait(*tasks)


@asynccontextmanager
async def open_silent_upstream() -> AsyncIterator[Upstream]:
    """Yield an address that accepts connections and never responds."""

    async def ignore_client(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            await reader.read()
        writer.close()

    listener = await asyncio.start_server(ignore_client, "127.0.0.1", 0)
    try:
        yield Upstream("proxy", "127.0.0.1", listener.sockets[0].getsockname()[1])
    finally:
        listener.close()


async def promote(lab: Lab, server: Server, epoch: int) -> None:
    await server.stop_streaming()
    await server.promote(epoch)
    await lab.until(server, lambda view: view.status is ServerStatus.PRIMARY)
    await server.set_quorum(NO_QUORUM)


async def insert(lab: Lab, node: ArchivingNode, number: int) -> int:
    """Insert a row, and return the archived LSN once the archive has it."""
    await lab.execute(node.name, f"INSERT INTO t VALUES ({number})")
    return (await node.archiver.wait_until_archived(await node.server.read_flush_lsn())).archived_lsn


async def back_up(source: Source, node: ArchivingNode) -> None:
    await node.server.checkpoint()
    backup = await source.repository.engine.backup(describe(node.server), BackupKind.FULL, ignore)
    await node.archiver.wait_until_archived(backup.stop_lsn)
    await source.repository.add_backup(backup)


async def test_relay_replays_the_committed_history_and_then_streams_again(lab: Lab) -> None:
    async with open_archiving_cluster(lab) as home, open_silent_upstream() as silent:
        old = await home.start_agent(await lab.primary())
        new = await home.start_agent((await lab.standby("b"))[0])
        relay, member = await lab.standby("relay")
        await lab.standby("cascade", of="relay")
        await lab.execute("a", "CREATE TABLE t (n int)")
        await old.archiver.enable()
        await insert(lab, old, 1)
        await lab.execute("a", "INSERT INTO t VALUES (2)")  # the walsender of the relay keeps this segment open
        await lab.until_rows("cascade", "SELECT FROM pg_class WHERE relname = 't'")
        await lab.until_rows("cascade", "SELECT FROM t WHERE n = 2")
        await relay.follow(silent, member)
        await lab.until(relay, lambda view: not view.streaming)

        # One record is longer than a batch.
        await lab.execute("a", "SELECT pg_logical_emit_message(true, 'test', repeat('x', 40 * 1024 * 1024))")
        await insert(lab, old, 3)
        await lab.execute("a", "INSERT INTO t VALUES (4)")
        await lab.until_equal(old.server, new.server)
        await new.server.stop_streaming()
        await insert(lab, old, -1)  # archived, but discarded by the failover
        await old.server.stop("immediate", 5000)
        home.leader, home.epoch = None, 4
        await promote(lab, new.server, 4)
        home.leader = "b"
        archived_lsn = await insert(lab, new, 5)
        home.leader = None

        async with run_relay(lab, relay) as agent:
            with home.outage():
                assert "repository" in str((await agent.wait_for(FallbackState.UNAVAILABLE)).error)
            assert new.archiver.state is not None
            await lab.until_rows("cascade", "SELECT FROM t WHERE n = 5")
            await agent.wait_for(FallbackState.EXHAUSTED, max(archived_lsn, new.archiver.state.archived_lsn))
            assert await lab.execute("cascade", ROWS) == [(n,) for n in range(1, 6)]
            assert agent.events == ["archive.fallback_started"]
            assert "incorrect" not in lab.server_log("cascade")

            await lab.make_slots("b")
            await relay.follow(lab.upstream("b"), member)
            await lab.execute("b", "INSERT INTO t VALUES (6)")
            await lab.until_rows("cascade", "SELECT FROM t WHERE n = 6")
            await agent.wait_for(FallbackState.READY, new.archiver.state.archived_lsn)
        await promote(lab, relay, 5)


async def test_history_file_without_wal_does_not_prevent_a_promotion(lab: Lab) -> None:
    source = await Source.start(lab)
    relay, _ = await lab.standby("relay")
    await lab.until_equal(source.server, relay)
    await relay.stop_streaming()
    source.archived_lsn = await source.server.read_flush_lsn()
    await source.archive()
    history = await read_archive(source.repository)
    text = f"1\t{history.end_lsn}\tno recovery target specified\n"
    await source.repository.write_history(replace(history.history, timeline=4, text=text))
    async with run_relay(lab, relay) as agent:
        await agent.wait_for(FallbackState.EXHAUSTED)
    assert (await relay.poll()).replay_lsn == history.end_lsn
    assert list_timelines(relay.instance.layout.wal_dir) == []
    await promote(lab, relay, 3)


async def test_repository_excludes_a_discarded_higher_timeline_and_continues_after_a_gap(lab: Lab) -> None:
    async with open_archiving_cluster(lab) as home:
        home.region = region = Region(0, 0, "dr", "0b", ())
        server, remote = await lab.primary(parameters=KEEP_NOTHING), (await lab.standby("remote"))[0]
        node = await home.start_agent(server)
        await lab.execute("a", "CREATE TABLE t (n int)")
        source = Source(lab, server, await node.archiver.enable())
        await back_up(source, node)
        await lab.execute("a", "INSERT INTO t VALUES (1)")
        await lab.until_equal(server, remote)
        await promote(lab, remote, 3)
        await lab.execute("a", "SELECT pg_create_physical_replication_slot('for_rewind', true)")

        # The isolated region reaches epoch 6, and takes a backup whose LSN exceeds all that follow.
        home.leader, home.epoch = None, 6
        await server.stop("fast", 30_000)
        await server.start(standby=True)
        await lab.until(server, lambda view: view.status is ServerStatus.STANDBY)
        await promote(lab, server, 6)
        home.leader = "a"
        await insert(lab, node, -1)
        for _ in range(8):
            await lab.execute("a", "SELECT pg_logical_emit_message(true, 'test', ''), pg_switch_wal()")
        await back_up(source, node)

        home.leader, home.relay, home.region = None, "a", replace(region, term=1)
        home.remote = SimpleNamespace(leader="remote", epoch=3)
        await server.stop("fast", 30_000)
        await lab.execute("remote", "SELECT pg_switch_wal()")
        await server.rewind(lab.upstream("remote"), await server.find_end_of_wal(), ignore_progress)
        await lab.join(server, "remote", Member("a", new_incarnation()))
        await wait_until(lambda: node.archiver.state and node.archiver.state.is_finished)
        with pytest.raises(BackupError, match="the other region has become the primary region"):
            await source.restore(RestoreTarget())
        (window,) = find_recoverable_windows(await read_archive(source.repository))
        assert await source.restore(RestoreTarget(lsn=window.end_lsn)) == [1]

        for number in (2, 3):
            for statement in (f"INSERT INTO t VALUES ({number})", "SELECT pg_switch_wal()", "CHECKPOINT"):
                await lab.execute("remote", statement)
            await lab.until_equal(remote, server)
            slot = f"SELECT FROM pg_replication_slots WHERE slot_name = '{ARCHIVE_SLOT}'"
            await lab.until_rows("a", f"{slot} AND restart_lsn = pg_last_wal_replay_lsn()")
            await server.checkpoint()
        assert not node.findings

        home.relay, home.region, home.epoch = None, replace(region, term=2), 8
        await promote(lab, server, 8)
        home.leader = "a"
        await insert(lab, node, 4)
        await wait_until(lambda: "wal_archive_gap" in node.findings)
        with pytest.raises(BackupError, match="is missing from the archive"):
            await source.restore(RestoreTarget())
        await back_up(source, node)
        await insert(lab, node, 5)
        await wait_until(lambda: not node.findings)
        assert await source.restore(RestoreTarget()) == [1, 2, 3, 4, 5]
