"""Restores of an archive that spans a failover with a discarded commit."""

from __future__ import annotations

import asyncio
import time
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

from holdfast.backup.engines.interface import BackupSource
from holdfast.backup.planning import RestoreTarget, parse_segment_number
from holdfast.backup.recovery import Recovery, change_owner, open_recovery
from holdfast.backup.repository import CommittedHistory, Repository, create_repository
from holdfast.backup.types import BackupKind, BackupRecord, ClusterIdentity
from holdfast.backup.verification import verify_backup
from holdfast.config.settings import BackupSettings
from holdfast.model.archive import ArchiveState
from holdfast.model.errors import BackupError
from holdfast.model.lsn import Lsn
from holdfast.postgres.server import Server
from holdfast.postgres.wal.timelines import format_segment_name, read_history
from tests.support.postgres.fixtures import installation, lab, template
from tests.support.postgres.lab import PASSWORD, Lab

__all__ = ["installation", "lab", "template"]
pytestmark = pytest.mark.live


def ignore(*_: object) -> None: ...


@dataclass
class Source:
    """A primary whose WAL the test archives by hand."""

    lab: Lab
    server: Server
    repository: Repository
    timeline: int = 1
    archived_lsn: int = 0

    @classmethod
    async def start(cls, lab: Lab) -> Source:
        server = await lab.primary()
        (lab.root / "repository").mkdir()
        segment_bytes = lab.settings_of("a").wal_segment_mib * 1024**2
        identifier = str(server.instance.layout.read_system_identifier())
        cluster = ClusterIdentity("main", "0a", identifier, lab.installation.major, segment_bytes)
        settings = BackupSettings(repository=str(lab.root / "repository"))
        source = cls(lab, server, await create_repository(settings, cluster, describe(server), lab.root / "engine"))
        await source.query("CREATE TABLE t (n int); INSERT INTO holdfast.heartbeat VALUES (1, 1, now()); SELECT 1")
        return source

    @property
    def segment_bytes(self) -> int:
        return self.repository.record.cluster.wal_segment_bytes

    async def query(self, sql: str) -> Any:
        async with await self.lab.connect(self.server.instance.node) as connection:
            cursor = await connection.execute(sql.encode())
            row = await cursor.fetchone() if cursor.description else None
        return row and row[0]

    async def insert(self, number: int) -> int:
        return int(await self.query(f"INSERT INTO t VALUES ({number}) RETURNING pg_current_xact_id()::text"))

    async def back_up(self) -> BackupRecord:
        backup = await self.repository.engine.backup(describe(self.server), BackupKind.FULL, ignore)
        self.archived_lsn = self.archived_lsn or backup.start_lsn
        await self.archive()
        await self.repository.add_backup(backup)
        return backup

    async def archive(self) -> None:
        now_ms, size = round(time.time() * 1000), self.segment_bytes
        last = parse_segment_number(await self.query("SELECT pg_walfile_name(pg_switch_wal() - 1)"), size)
        for number in range(self.archived_lsn // size, last + 1):
            name = format_segment_name(self.timeline, number * size, size)
            await self.repository.engine.push_wal(self.server.instance.layout.wal_dir / name)
        self.archived_lsn = (last + 1) * size
        await self.repository.write_archive_state(ArchiveState(self.timeline, Lsn(self.archived_lsn), now_ms))

    def open(self, repository: Repository | None = None) -> AbstractAsyncContextManager[Recovery]:
        user, work_dir = self.server.instance.user, self.lab.root / "work dir%"
        return open_recovery(repository or self.repository, self.lab.installation, user, work_dir, ignore)

    async def restore(self, target: RestoreTarget) -> list[int]:
        async with self.open() as recovery:
            plan = await recovery.plan(target)
            await recovery.restore_files(plan)
            position = await recovery.replay(plan)
            history = read_history(recovery.server.data_dir / "pg_wal", position.timeline)
            assert history is not None
            assert (history[-1].timeline, history[-1].switch_lsn) == (position.end.timeline, position.end.lsn)
            cursor = await (await recovery.server.connect()).execute("SELECT n FROM public.t ORDER BY n")
            return [n for (n,) in await cursor.fetchall()]


def describe(server: Server) -> BackupSource:
    instance = server.instance
    return BackupSource(instance.layout.data_dir, instance.layout.socket_dir, instance.settings.port, PASSWORD)


@pytest.mark.extended
async def test_each_kind_of_target_restores_exactly_the_committed_history(lab: Lab) -> None:
    source = await Source.start(lab)
    standby, _ = await lab.standby("b")
    first = await source.back_up()
    await source.insert(1)
    await source.query("SELECT pg_create_restore_point('before 2')")
    second_xid = await source.insert(2)
    after_two = Lsn.parse(await source.query("SELECT pg_current_wal_lsn()::text"))
    await source.insert(3)
    await source.archive()
    await lab.until_equal(source.server, standby)
    await standby.stop_streaming()
    divergence = source.archived_lsn
    discarded_xid = await source.insert(-1)
    discarded = await source.back_up()
    await lab.replace(source.server, standby)
    source = replace(source, server=standby, timeline=2, archived_lsn=divergence)
    await source.repository.write_history(
        CommittedHistory(2, (standby.instance.layout.wal_dir / "00000002.history").read_text())
    )
    await source.insert(4)
    await wait_until_after(first.finished_ms)
    after_four = datetime.now(UTC)
    await source.insert(5)
    after_all = datetime.now(UTC)
    await source.archive()

    assert await source.restore(RestoreTarget()) == [1, 2, 3, 4, 5]
    assert await source.restore(RestoreTarget(time=after_four)) == [1, 2, 3, 4]
    assert await source.restore(RestoreTarget(time=after_all)) == [1, 2, 3, 4, 5]
    assert await source.restore(RestoreTarget(lsn=after_two)) == [1, 2]
    await source.query("CHECKPOINT")
    await source.back_up()  # later than the following targets
    assert await source.restore(RestoreTarget(name="before 2")) == [1]
    assert await source.restore(RestoreTarget(xid=second_xid)) == [1, 2]
    assert await source.restore(RestoreTarget(xid=second_xid, inclusive=False)) == [1]
    async with source.open() as recovery:
        for target, message in (
            (RestoreTarget(xid=second_xid + 2**32), "no commit with that ID"),
            (RestoreTarget(xid=discarded_xid, epoch=1), "committed in epoch 2"),
            (RestoreTarget(name="unknown"), "no such point"),
            (RestoreTarget(time=after_all + timedelta(hours=1)), "later than the end of the archive"),
        ):
            with pytest.raises(BackupError, match=message):
                await recovery.plan(target)
        with pytest.raises(BackupError, match="committed history has no physical backup"):
            await recovery.plan(RestoreTarget(), discarded.label)


async def wait_until_after(time_ms: int) -> None:
    await asyncio.sleep(max(0, time_ms / 1000 - time.time()))


async def test_bad_record_with_a_valid_file_checksum_fails_instead_of_ending_replay(lab: Lab) -> None:
    source = await Source.start(lab)
    await source.back_up()
    await source.query("SELECT pg_logical_emit_message(true, 'test', 'needle')")
    await source.archive()
    await source.insert(1)
    await source.archive()

    async def fetch_and_damage(name: str, target: Path) -> bool:
        exists = await fetch(name, target)
        target.write_bytes(target.read_bytes().replace(b"needle", b"noodle"))  # noqa: ASYNC240
        return exists

    fetch = source.repository.engine.fetch_wal
    source.repository.engine.fetch_wal = fetch_and_damage  # type: ignore[method-assign]
    with pytest.raises(BackupError, match=r"did not reach the target.*incorrect resource manager data checksum"):
        await source.restore(RestoreTarget())
    assert not (lab.root / "work dir%").exists()


@pytest.mark.extended
async def test_tablespaces_of_the_source_are_never_written(lab: Lab) -> None:
    source = await Source.start(lab)
    for name in ("early", "late"):
        (lab.root / name).mkdir()
        change_owner(lab.root / name, source.server.instance.user)
    await source.query(f"CREATE TABLESPACE early LOCATION '{lab.root / 'early'}'")
    await source.query("ALTER TABLE t SET TABLESPACE early")
    await source.back_up()
    await source.insert(1)
    await source.archive()
    end = Lsn(source.archived_lsn)
    await source.query(f"CREATE TABLESPACE late LOCATION '{lab.root / 'late'}'")
    await source.insert(2)
    await source.archive()
    assert await source.restore(RestoreTarget(lsn=end)) == [1]
    with pytest.raises(BackupError, match="cannot replay CREATE TABLESPACE"):
        await source.restore(RestoreTarget())
    await source.query("CHECKPOINT")
    assert await source.query("SELECT count(*) FROM t") == 2


@pytest.mark.extended
async def test_verification_reports_a_failed_query_and_a_page_that_was_damaged_before_the_backup(lab: Lab) -> None:
    source = await Source.start(lab)

    async def verify(backup: BackupRecord, query: str) -> str | None:
        arguments = source.repository, backup, lab.installation, lab.root / "scratch", ignore
        return (await verify_backup(*arguments, user=source.server.instance.user, queries=[("postgres", query)])).error

    await source.insert(1)
    intact = await source.back_up()
    assert await verify(intact, "SELECT count(*) = 1 FROM t") is None
    assert "did not return true" in str(await verify(intact, "SELECT count(*) = 2 FROM t"))
    with (lab.data_dir("a") / await source.query("SELECT pg_relation_filepath('t')")).open("r+b") as file:
        file.seek(4096)
        file.write(b"damage")
    assert "found damage" in str(await verify(await source.back_up(), "SELECT true"))
    assert not (lab.root / "scratch").exists()
