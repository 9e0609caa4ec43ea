"""The contract of a backup engine, checked against real servers and the real programs."""

from __future__ import annotations

import shutil
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from holdfast.backup.engines.interface import BackupSource
from holdfast.backup.repository import CommittedHistory, Repository, create_repository, list_clusters, open_repository
from holdfast.backup.types import BackupKind, BackupRecord, ClusterIdentity
from holdfast.config.settings import BackupSettings
from holdfast.model.errors import BackupError, ConfigurationError
from holdfast.postgres.installation import Installation
from holdfast.postgres.wal.timelines import format_segment_name
from tests.support.drill.servers import Server
from tests.support.installations import oldest_and_newest, readable, version_id

pytestmark = pytest.mark.live
SEGMENT_BYTES = 16 * 1024**2


@dataclass
class Setup:
    server: Server
    source: BackupSource
    settings: BackupSettings
    repository: Repository

    async def back_up(self, kind: BackupKind) -> BackupRecord:
        backup = await self.repository.engine.backup(self.source, kind, lambda _: None)
        for name in list_segments(backup):
            await self.repository.engine.push_wal(self.server.data / "pg_wal" / name)
        return backup


def list_segments(backup: BackupRecord) -> list[str]:
    starts = range(backup.start_lsn - backup.start_lsn % SEGMENT_BYTES, backup.stop_lsn, SEGMENT_BYTES)
    return [format_segment_name(backup.timeline, lsn, SEGMENT_BYTES) for lsn in starts]


def overwrite_middle(path: Path) -> None:
    with path.open("r+b") as file:
        file.seek(path.stat().st_size // 2)
        file.write(b"different")


@pytest.fixture(params=oldest_and_newest(), ids=version_id)
async def setup(request: pytest.FixtureRequest, open_path: Path, tmp_path: Path) -> AsyncIterator[Setup]:
    installation: Installation = readable(request.param)
    server = Server(open_path, "n1", installation.bin_dir)
    server.init()
    (tmp_path / "repository").mkdir()
    (tmp_path / "key").write_text("correct passphrase\n")
    settings = BackupSettings(repository=str(tmp_path / "repository"), key_file=tmp_path / "key")
    source = BackupSource(server.data, server.home, server.port, "unused")
    try:
        await server.start()
        ((system_identifier,),) = await server.sql("SELECT system_identifier FROM pg_control_system()")
        cluster = ClusterIdentity("main", "0a", str(system_identifier), installation.major, SEGMENT_BYTES)
        yield Setup(server, source, settings, await create_repository(settings, cluster, source, tmp_path))
    finally:
        server.kill()


async def test_newest_backup_restores_after_older_ones_expire(setup: Setup, open_path: Path) -> None:
    engine = setup.repository.engine
    first = await setup.back_up(BackupKind.FULL)
    newest = second = await setup.back_up(BackupKind.FULL)
    await setup.server.sql("CREATE TABLE orders AS SELECT 'confidential' AS note")
    if BackupKind.INCREMENTAL in engine.kinds:
        newest = await setup.back_up(BackupKind.INCREMENTAL)
        assert (newest.kind, newest.parent) == (BackupKind.INCREMENTAL, second.label)
    else:
        newest = await setup.back_up(BackupKind.FULL)
    await engine.expire([first.label])
    assert await engine.list_labels() == {second.label, newest.label}
    assert await engine.list_wal() == {*list_segments(second), *list_segments(newest)}

    restored, fractions = Server(open_path, "restored", setup.server.bin_dir), list[float]()
    restored.data.mkdir(0o700)
    await engine.restore(newest.label, restored.data, open_path / "tablespaces", fractions.append)
    assert fractions[-1] == 1
    for name in list_segments(newest):
        assert await engine.fetch_wal(name, restored.data / "pg_wal" / name)
    assert not await engine.fetch_wal(list_segments(first)[0], restored.data / "pg_wal" / "missing")
    if restored.user is not None:
        for path in (restored.data, *restored.data.rglob("*")):
            shutil.chown(path, restored.user)
    try:
        await restored.start()
        assert await restored.sql("TABLE orders") == [("confidential",)]
    finally:
        restored.kill()


async def test_archived_segment_is_never_replaced(setup: Setup, tmp_path: Path) -> None:
    ((name,),) = await setup.server.sql("SELECT pg_walfile_name(pg_switch_wal() - 1)")
    copy = Path(shutil.copy(setup.server.data / "pg_wal" / str(name), tmp_path))
    for _ in range(2):
        await setup.repository.engine.push_wal(copy)
    overwrite_middle(copy)
    with pytest.raises(BackupError, match="different"):
        await setup.repository.engine.push_wal(copy)


async def test_repository_opens_only_with_its_key(setup: Setup, tmp_path: Path) -> None:
    history = CommittedHistory(18, "1\t0/3000000\tno recovery target specified\n")
    for written in (history, CommittedHistory(1, "")):
        await setup.repository.write_history(written)
    plain = BackupSettings(repository=setup.settings.repository)
    assert await list_clusters(plain) == [setup.repository.record]
    assert b"recovery" not in Path(setup.repository.store.url, "timelines", "00000012.history").read_bytes()  # noqa: ASYNC240

    async def open_with(*command: str) -> Repository:
        return await open_repository(plain.model_copy(update={"key_command": command}), "main", "0a", tmp_path)

    assert await (await open_with("echo", "correct passphrase")).read_history() == history
    with pytest.raises(ConfigurationError, match="wrong key"):
        await open_with("echo", "other passphrase")
    with pytest.raises(ConfigurationError, match="is encrypted"):
        await open_with()
    with pytest.raises(BackupError, match=r"backup\.key_command failed"):
        await open_with("false")
    (tmp_path / "repository").rename(tmp_path / "unmounted")
    with pytest.raises(BackupError, match="directory does not exist"):
        await setup.repository.write_history(history)
