"""Archiving and retention with real servers and engines. The drill pitr-across-failovers covers whole clusters."""

from collections.abc import AsyncIterator

import aiohttp
import pytest

from holdfast.api.service import NotPrimaryError
from holdfast.core.model.archive import ArchiveState, WalGap
from holdfast.core.model.cluster_state import NO_QUORUM, Quorum
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.server_view import ServerStatus
from holdfast.features.backup.types import BackupKind, BackupRecord
from holdfast.postgres.archive_slots import RetentionSlot
from holdfast.postgres.wal.retention import ARCHIVE_SLOT
from holdfast.postgres.wal.timelines import build_placeholder
from tests.support.backup.archiving import ArchivingCluster, ArchivingNode, open_archiving_cluster, wait_until
from tests.support.postgres.fixtures import installation, lab, template
from tests.support.postgres.lab import PARAMETERS, Lab, ignore_progress

__all__ = ["installation", "lab", "template"]
pytestmark = pytest.mark.live

KEEP_NOTHING = {**PARAMETERS, "wal_keep_size": "0"}
HAS_SLOT = f"SELECT 1 FROM pg_replication_slots WHERE slot_name = '{ARCHIVE_SLOT}'"
LOCAL_COMMIT = "SELECT set_config('synchronous_commit', 'local', true), pg_logical_emit_message(true, 'test', '')"


@pytest.fixture
async def cluster(lab: Lab) -> AsyncIterator[ArchivingCluster]:
    async with open_archiving_cluster(lab) as opened:
        yield opened


async def finish_segment(lab: Lab, node: str) -> tuple[str, Lsn]:
    """Commit, switch segments, and return the name of the commit's segment and an LSN in it."""
    ((_, lsn),) = await lab.execute(node, f"{LOCAL_COMMIT}::text")
    ((name, _),) = await lab.execute(node, f"SELECT pg_walfile_name('{lsn}'), pg_switch_wal()")
    return name, Lsn.parse(lsn)


def get_state(node: ArchivingNode) -> ArchiveState:
    assert node.archiver.state is not None
    return node.archiver.state


async def test_wal_is_archived_up_to_the_quorum_and_the_successor_continues(
    lab: Lab, cluster: ArchivingCluster
) -> None:
    old = await cluster.start_agent(await lab.primary(parameters=KEEP_NOTHING))
    standby, member = await lab.standby("b", parameters=KEEP_NOTHING)
    new = await cluster.start_agent(standby)
    await old.server.set_quorum(Quorum(frozenset({member}), 1))
    assert await lab.execute("a", HAS_SLOT) == []
    repository = await old.archiver.enable()
    await old.archiver.wait_until_archived((await finish_segment(lab, "a"))[1])
    await standby.stop_streaming()
    first, lsn = await finish_segment(lab, "a")
    await wait_until(lambda: "wal_archive_lagging" in old.findings)
    assert first not in await repository.engine.list_wal()
    await standby.follow(lab.upstream("a"), member)
    await old.archiver.wait_until_archived(lsn)
    await lab.until_rows("b", f"{HAS_SLOT} AND restart_lsn >= '{lsn}'")

    cluster.leader = None  # the agent does not archive the next segments
    unarchived = [(await finish_segment(lab, "a"))[0] for _ in range(2)]
    for _ in range(2):
        await finish_segment(lab, "a")
        await lab.execute("a", "CHECKPOINT")
    await lab.until_equal(old.server, standby)
    await lab.execute("b", "CHECKPOINT")
    await standby.stop_streaming()
    cluster.epoch = 3
    with pytest.raises(NotPrimaryError):
        await old.archiver.wait_until_archived(lsn)
    await standby.promote(3)
    await lab.until(standby, lambda view: view.status is ServerStatus.PRIMARY)
    await standby.set_quorum(NO_QUORUM)
    history = await repository.read_history()
    assert history is not None
    assert history.timeline == 1
    cluster.leader = "b"
    last, lsn = await finish_segment(lab, "b")
    state = await new.archiver.wait_until_archived(lsn)
    archived = await repository.engine.list_wal()
    assert (state.timeline, state.gaps) == (3, ())
    assert archived >= {first, *unarchived, last}
    assert await repository.engine.fetch_wal("00000003.history", lab.root / "history")
    assert await repository.engine.fetch_wal("00000002.history", lab.root / "placeholder")
    assert (lab.root / "placeholder").read_text() == build_placeholder(2)


@pytest.mark.extended
async def test_heartbeats_cause_no_segment_switch_but_other_commits_do(lab: Lab, cluster: ArchivingCluster) -> None:
    node = await cluster.start_agent(await lab.primary())
    await node.archiver.enable()

    async def wait_for_check() -> Lsn:
        await node.server.write_heartbeat(1)
        ((now_ms,),) = await lab.execute("a", "SELECT extract(epoch FROM now()) * 1000 + 5")
        await wait_until(lambda: node.archiver.state and (node.archiver.state.archived_until_ms or 0) > now_ms)
        return get_state(node).archived_lsn

    for statement in ("CREATE TABLE t ()", "SELECT pg_create_restore_point('p')", "INSERT INTO t DEFAULT VALUES"):
        await wait_for_check()  # the first heartbeat's segment may be switched because the epoch has just begun
        before = await wait_for_check()
        assert await wait_for_check() == before
        await lab.execute("a", statement)
        assert await wait_for_check() > before


@pytest.mark.extended
async def test_missing_segment_is_fetched_from_a_peer_or_recorded_as_gap(lab: Lab, cluster: ArchivingCluster) -> None:
    primary = await cluster.start_agent(await lab.primary())
    standby = await cluster.start_agent((await lab.standby("b"))[0])
    repository = await primary.archiver.enable()
    with cluster.outage():
        await wait_until(
            lambda: "wal_archive_failing" in primary.findings and "repository_unusable" in standby.findings
        )
        segments = [await finish_segment(lab, "a") for _ in range(4)]
        (fetched, _), (lost, lost_lsn), (local, _), (last, lsn) = segments
        await lab.execute("a", LOCAL_COMMIT)
        await lab.until_equal(primary.server, standby.server)
        await wait_until(lambda: (wal := standby.archiver.find_local_wal()) and wal.is_complete(last))
        ((current,),) = await lab.execute("a", "SELECT pg_walfile_name(pg_current_wal_lsn())")
        async with aiohttp.ClientSession(standby.api_url) as session:
            for name, status in {last: 200, current: 404, "00000002" + last[8:]: 404, "../PG_VERSION": 404}.items():
                async with session.get("/v1/wal/segment", params={"name": name}) as response:
                    assert response.status == status
        for node, name in (("a", fetched), ("a", lost), ("b", lost)):
            (lab.data_dir(node) / "pg_wal" / name).unlink()
    state = await primary.archiver.wait_until_archived(lsn)
    size = repository.record.cluster.wal_segment_bytes
    start_lsn = Lsn(lost_lsn - lost_lsn % size)
    assert state.gaps == (WalGap(start_lsn, Lsn(start_lsn + size)),)
    assert await repository.engine.list_wal() & {name for name, _ in segments} == {fetched, local, last}
    assert sorted(primary.events) == ["archive.fetched", "archive.gap"]

    primary = await cluster.start_agent(primary.server)
    await wait_until(lambda: "wal_archive_gap" in primary.findings and not standby.findings)
    await repository.add_backup(BackupRecord("later", BackupKind.FULL, 0, 0, 1, lsn, lsn, 0, 0))
    await wait_until(lambda: not primary.findings)
    assert await repository.list_closed_gaps() == list(state.gaps)


@pytest.mark.extended
async def test_different_copy_of_an_archived_segment_does_not_stop_the_successor(
    lab: Lab, cluster: ArchivingCluster
) -> None:
    old = await cluster.start_agent(await lab.primary())
    new = await cluster.start_agent((await lab.standby("b"))[0])
    repository = await old.archiver.enable()
    await old.archiver.wait_until_archived((await finish_segment(lab, "a"))[1])
    cluster.leader = None
    await finish_segment(lab, "a")
    name, _ = await finish_segment(lab, "a")
    await finish_segment(lab, "a")
    await lab.until_equal(old.server, new.server)
    copy = lab.root / name
    copy.write_bytes((lab.data_dir("a") / "pg_wal" / name).read_bytes()[:-1] + b"x")
    await repository.engine.push_wal(copy)
    await new.server.stop_streaming()
    await lab.replace(old.server, new.server)
    cluster.leader, cluster.epoch = "b", 2
    assert (await new.archiver.wait_until_archived((await finish_segment(lab, "b"))[1])).gaps == ()


@pytest.mark.extended
async def test_standby_reports_wrong_key_and_drops_its_slot_without_a_repository(
    lab: Lab, cluster: ArchivingCluster
) -> None:
    primary = await cluster.start_agent(await lab.primary(), key_command=("echo", "right"))
    standby = await cluster.start_agent((await lab.standby("b"))[0], key_command=("echo", "wrong"))
    await primary.archiver.enable()
    await wait_until(lambda: "repository_unusable" in standby.findings)
    assert "wrong key" in standby.findings["repository_unusable"].detail
    await standby.server.ensure_slots(["a", "b"])
    await lab.until_rows("b", HAS_SLOT)
    standby = await cluster.start_agent(standby.server, repository=None)
    assert await lab.execute("b", HAS_SLOT) == []
    await wait_until(lambda: "repository_unusable" in standby.findings)


@pytest.mark.extended
async def test_rewind_keeps_the_retention_slot(lab: Lab) -> None:
    old = await lab.primary()
    new, _ = await lab.standby("b")
    restart_lsn = await RetentionSlot(old.instance, ARCHIVE_SLOT).retain(None)
    await finish_segment(lab, "a")
    await lab.execute("a", "CHECKPOINT")
    await lab.until_equal(old, new)
    await new.stop_streaming()
    await finish_segment(lab, "a")
    await lab.replace(old, new)
    await lab.make_slots("b")
    await old.rewind(lab.upstream("b"), await old.find_end_of_wal(), ignore_progress)
    await old.start(standby=True)
    await lab.until(old, lambda view: view.status is ServerStatus.STANDBY)
    await old.ensure_slots(["a", "b"])
    assert await lab.execute("a", f"{HAS_SLOT} AND restart_lsn = '{restart_lsn}'") == [(1,)]
