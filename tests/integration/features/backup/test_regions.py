"""The repository of a region that changes its role, with real servers."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from holdfast.core.model.cluster_state import NO_QUORUM, Member, Region
from holdfast.core.model.errors import BackupError
from holdfast.core.model.server_view import ServerStatus
from holdfast.features.backup.archived_wal import read_archive
from holdfast.features.backup.planning import RestoreTarget, find_recoverable_windows
from holdfast.features.backup.types import BackupKind
from holdfast.postgres.server import Server
from holdfast.postgres.wal.retention import ARCHIVE_SLOT
from tests.support.backup.archiving import ArchivingNode, open_archiving_cluster, wait_until
from tests.support.backup.source import Source, describe, ignore
from tests.support.postgres.fixtures import installation, lab, template
from tests.support.postgres.lab import PARAMETERS, Lab, ignore_progress, new_incarnation

__all__ = ["installation", "lab", "template"]
pytestmark = [pytest.mark.live, pytest.mark.extended]

KEEP_NOTHING = {**PARAMETERS, "wal_keep_size": "0"}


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
