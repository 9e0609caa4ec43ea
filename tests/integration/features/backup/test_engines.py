"""pgBackRest and the storage of a repository, with real servers."""

import asyncio
import os
import re
import secrets
import shutil
import subprocess
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from pathlib import Path

import psutil
import pytest

from holdfast.core.model.errors import BackupError, ConfigurationError, RepositoryDamageError
from holdfast.core.model.secret import Secret
from holdfast.features.backup.pgbackrest import PgBackRest
from holdfast.features.backup.repository import (
    CommittedHistory,
    Repository,
    create_repository,
    list_clusters,
    open_repository,
)
from holdfast.features.backup.settings import BackupSettings
from holdfast.features.backup.store import ObjectStore, open_store
from holdfast.features.backup.types import BackupKind, BackupRecord, BackupSource, ClusterIdentity
from holdfast.postgres.wal.timelines import format_segment_name
from holdfast_lab.sandbox.s3_server import S3Server
from tests.support.drill.servers import Server
from tests.support.installations import oldest_and_newest, readable
from tests.support.ports import free_port

pytestmark = pytest.mark.live
SEGMENT_BYTES = 4 * 1024**2
TIMELINE = 0x1A
VARIANTS = [f"{place}-{key}" for place in ("directory", "s3") for key in ("plain", "encrypted")]


def use_variants(pattern: str = "", *, default: str = "") -> pytest.MarkDecorator:
    """Select the variants that match ``pattern``. Only those that contain ``default`` are in the full tier."""
    names = [name for name in VARIANTS if re.search(pattern, name)]
    marks = {name: () if default and default in name else pytest.mark.extended for name in names}
    return pytest.mark.parametrize("settings", [pytest.param(n, marks=marks[n]) for n in names], indirect=True)


@dataclass
class Setup:
    server: Server
    source: BackupSource
    settings: BackupSettings
    repository: Repository

    @property
    def engine(self) -> PgBackRest:
        return self.repository.engine

    @property
    def files(self) -> ObjectStore:
        """The engine's objects as they are stored, without decryption."""
        return replace(self.repository.store, key=None).descend(self.engine.name)

    async def back_up(self, kind: BackupKind = BackupKind.FULL) -> BackupRecord:
        backup = await self.engine.backup(self.source, kind, lambda _: None)
        for name in list_segments(backup):
            await self.engine.push_wal(self.server.data / "pg_wal" / name)
        return backup

    async def restore(self, label: str) -> Server:
        restored, fractions = Server(self.server.home, secrets.token_hex(4), self.server.bin_dir), list[float]()
        restored.data.mkdir(0o700)
        await self.engine.restore(label, restored.data, restored.data.with_suffix(".tablespaces"), fractions.append)
        assert fractions[-1] == 1
        return restored

    async def complete_segment(self) -> Path:
        # Random content fills the middle of the compressed file; a change among compressed zeros can have no effect.
        await self.server.sql(f"SELECT pg_logical_emit_message(true, 'test', '\\x{secrets.token_hex(300_000)}'::bytea)")
        ((name,),) = await self.server.sql("SELECT pg_walfile_name(pg_switch_wal() - 1)")
        return self.server.data / "pg_wal" / str(name)

    async def read_largest_file(self, word: str) -> tuple[str, bytes]:
        _, name = max((size, name) for name, size in (await self.files.list_objects()).items() if word in name)
        return name, await self.files.get(name) or b""


def list_segments(backup: BackupRecord) -> list[str]:
    starts = range(backup.start_lsn - backup.start_lsn % SEGMENT_BYTES, backup.stop_lsn, SEGMENT_BYTES)
    return [format_segment_name(backup.timeline, lsn, SEGMENT_BYTES) for lsn in starts]


def corrupt(content: bytes) -> bytes:
    middle = len(content) // 2
    return content[:middle] + bytes(byte ^ 1 for byte in content[middle : middle + 8]) + content[middle + 8 :]


def find_processes(text: str) -> list[psutil.Process]:
    """Return the processes whose environment contains ``text``."""
    return [p for p in psutil.process_iter(["environ"]) if text in str(p.info["environ"]) and p.pid != os.getpid()]


@pytest.fixture(scope="module")
def s3(tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Server]:
    server = S3Server(tmp_path_factory.mktemp("s3"))
    with ThreadPoolExecutor(1) as thread:  # leaves the tests' event loop alone
        try:
            thread.submit(asyncio.run, server.start()).result()
            yield server
        finally:
            thread.submit(asyncio.run, server.stop()).result()


@pytest.fixture
def settings(request: pytest.FixtureRequest, tmp_path: Path) -> BackupSettings:
    place, key = request.param.split("-")
    (tmp_path / "repository").mkdir()
    (tmp_path / "key").write_text("correct passphrase\n")
    values = {"repository": str(tmp_path / "repository"), "key_file": tmp_path / "key" if key == "encrypted" else None}
    if place == "s3":
        values |= request.getfixturevalue("s3").settings
        values["repository"] = f"{values['repository']}/{secrets.token_hex(4)}"
    return BackupSettings.model_validate(values)


@pytest.fixture
async def setup(settings: BackupSettings, open_path: Path, tmp_path: Path) -> AsyncIterator[Setup]:
    installation = readable(oldest_and_newest()[-1])
    server = Server(open_path, "n1", installation.bin_dir)
    server.init()
    server.run("pg_resetwal", "--wal-segsize=4", f"--next-wal-file={TIMELINE:08X}{9:016X}", str(server.data))
    (server.data / "postgresql.auto.conf").write_text("fsync = off\n")
    source = BackupSource(server.data, server.home, server.port, Secret(secrets.token_hex(8)), installation.major)
    try:
        await server.start()
        await server.sql("UPDATE pg_database SET datistemplate = false")
        for name in ("template0", "template1"):  # two thirds of the files
            await server.sql(f"DROP DATABASE {name}")
        ((system_identifier,),) = await server.sql("SELECT system_identifier FROM pg_control_system()")
        cluster = ClusterIdentity("main", "0a", str(system_identifier), installation.major, SEGMENT_BYTES)
        yield Setup(server, source, settings, await create_repository(settings, cluster, source, tmp_path / "work"))
    finally:
        server.kill()


@use_variants(default="directory-encrypted")
async def test_backup_restores_with_its_tablespace_in_a_new_location(setup: Setup, open_path: Path) -> None:
    original = open_path / "space"
    original.mkdir()
    if setup.server.user is not None:
        shutil.chown(original, setup.server.user)
    await setup.server.sql(f"CREATE TABLESPACE \"a:b\" LOCATION '{original}'")
    await setup.server.sql("CREATE TABLE orders TABLESPACE \"a:b\" AS SELECT 'confidential' AS note")
    backup = await setup.back_up()
    assert (backup.timeline, backup.kind) == (TIMELINE, BackupKind.FULL)
    assert 0 < backup.stored_bytes < backup.size_bytes

    restored = await setup.restore(backup.label)
    assert (restored.data / "postgresql.auto.conf").read_text().strip() == "fsync = off"
    (link,) = (restored.data / "pg_tblspc").iterdir()
    assert link.resolve().parent == restored.data.with_suffix(".tablespaces")
    for name in list_segments(backup):
        assert await setup.engine.fetch_wal(name, restored.data / "pg_wal" / name)
    if restored.user is not None:
        await asyncio.to_thread(subprocess.run, ["chown", "-R", restored.user, str(open_path)], check=True)
    try:
        await restored.start()
        assert await restored.sql("TABLE orders") == [("confidential",)]
    finally:
        restored.kill()


@use_variants("encrypted")
async def test_expiry_keeps_only_the_wal_of_remaining_backups(setup: Setup, tmp_path: Path) -> None:
    first, second = await setup.back_up(), await setup.back_up()
    newest = await setup.back_up(BackupKind.INCREMENTAL)
    assert (newest.kind, newest.parent) == ("incremental", second.label)
    await setup.engine.expire([first.label, second.label])  # the newest depends on the second
    assert await setup.engine.list_labels() == {second.label, newest.label}
    assert await setup.engine.list_wal() == {*list_segments(second), *list_segments(newest)}
    assert not await setup.engine.fetch_wal(list_segments(first)[0], tmp_path / "missing")
    await setup.restore(newest.label)


@use_variants("directory-plain|s3-encrypted")
async def test_damaged_backup_is_not_restored(setup: Setup) -> None:
    backup = await setup.back_up()
    name, content = await setup.read_largest_file(backup.label)
    for damaged in (corrupt(content), content[: len(content) // 2], None):
        await (setup.files.delete(name) if damaged is None else setup.files.put(name, damaged))
        with pytest.raises(RepositoryDamageError, match=backup.label):
            await setup.restore(backup.label)


@use_variants("directory-plain|s3-encrypted", default="directory-plain")
async def test_damaged_segment_is_an_error_and_a_segment_is_never_replaced(setup: Setup, tmp_path: Path) -> None:
    segment, other = await setup.complete_segment(), await setup.complete_segment()
    for path in (segment, segment, other):
        await setup.engine.push_wal(path)
    copy = tmp_path / segment.name
    copy.write_bytes(corrupt(segment.read_bytes()))
    with pytest.raises(BackupError, match="different"):
        await setup.engine.push_wal(copy)

    name, content = await setup.read_largest_file(segment.name)
    for damaged in (
        corrupt(content),
        content[: len(content) // 2],
        b"",
        (await setup.read_largest_file(other.name))[1],
    ):
        await setup.files.put(name, damaged)
        with pytest.raises(RepositoryDamageError, match=segment.name):
            await setup.engine.fetch_wal(segment.name, tmp_path / "fetched")
        assert not (tmp_path / "fetched").exists()


@use_variants("plain", default="directory")
async def test_missing_volume_or_bucket_is_not_mistaken_for_a_missing_file(setup: Setup, tmp_path: Path) -> None:
    segment, repository = await setup.complete_segment(), setup.repository
    await open_store(setup.settings).delete_directory("main-0a")  # leaves an empty mount point
    for call in (
        repository.engine.fetch_wal(segment.name, tmp_path / "fetched"),
        repository.engine.push_wal(segment),
        repository.engine.list_wal(),
        setup.back_up(),
        repository.list_backups(),
        repository.write_history(CommittedHistory(1, "")),
    ):
        with pytest.raises(BackupError, match="main-0a"):
            await call
    assert await open_store(setup.settings).list_objects() == {}
    assert list((tmp_path / "repository").iterdir()) == []


@use_variants("s3-plain")
async def test_unusable_endpoint_or_bucket_is_an_error(setup: Setup, tmp_path: Path) -> None:
    segment = await setup.complete_segment()
    for change in ({"s3_endpoint": f"https://localhost:{free_port()}"}, {"repository": "s3://missing/holdfast"}):
        settings = setup.settings.model_copy(update=change)
        with pytest.raises(BackupError, match="could not read"):
            await open_repository(settings, "main", "0a", tmp_path)
        store = open_store(settings).descend(f"main-0a/{setup.engine.name}")
        engine = PgBackRest(settings, store, None, tmp_path)
        calls = (engine.fetch_wal(segment.name, tmp_path / "fetched"), engine.push_wal(segment), engine.list_labels())
        assert [type(error) for error in await asyncio.gather(*calls, return_exceptions=True)] == [BackupError] * 3


@use_variants("plain")
async def test_cancelled_backup_leaves_no_process_and_can_be_expired(setup: Setup) -> None:
    await setup.server.sql("CREATE TABLE filler AS SELECT gen_random_uuid() FROM generate_series(1, 500000)")
    running = asyncio.create_task(setup.back_up())
    while not (labels := await setup.engine.list_labels()):
        await asyncio.wait([running], timeout=0.01)
    processes = find_processes(setup.source.password.get_secret_value())
    assert processes
    running.cancel()
    await asyncio.wait([running])
    assert running.cancelled()
    while find_processes(setup.source.password.get_secret_value()):  # noqa: ASYNC110  # killed processes take a moment to exit
        await asyncio.sleep(0.01)
    await setup.engine.expire(labels)
    assert await setup.engine.list_labels() == set()
    await setup.restore((await setup.back_up()).label)


@use_variants(default="directory-plain")
async def test_store_writes_whole_objects_or_nothing(setup: Setup, tmp_path: Path) -> None:
    class FailingSource:
        def read(self, size: int = -1, /) -> bytes:
            if not chunks:
                raise OSError("source failed")
            return chunks.pop()

    store = setup.repository.store.descend("objects")
    chunks = [b"x" * 4096] * 100
    content = secrets.token_bytes(12_000_000)
    (tmp_path / "large").write_bytes(content)
    with (tmp_path / "large").open("rb") as source, (tmp_path / "copy").open("wb") as target:
        store.write_stream("a/large", source)
        with pytest.raises(BackupError, match="source failed"):
            store.write_stream("a/large", FailingSource())
        assert store.read_stream("a/large", target)
        assert not store.read_stream("a/missing", target)
    assert (tmp_path / "copy").read_bytes() == content
    await store.put("b/empty", b"")
    assert (await store.get("b/empty"), await store.get("missing")) == (b"", None)
    assert await store.list_directories() == ["a", "b"]
    assert list(await store.list_objects()) == ["a/large", "b/empty"]
    for _ in range(2):
        await store.delete("b/empty")
        await store.delete_directory("a")
    assert await store.list_objects() == {}


@use_variants("directory-encrypted", default="directory")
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
