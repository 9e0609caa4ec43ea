"""Logical backups: the output of pg_dump and pg_dumpall, streamed to and from ``logical/<label>/`` in a repository."""

import asyncio
import hashlib
import os
import secrets
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import asynccontextmanager, closing, suppress
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

import psycopg
from psycopg.conninfo import conninfo_to_dict

from holdfast.core.model.errors import BackupError, ConfigurationError, HoldfastError, HostEnvironmentError
from holdfast.core.model.inventory import Inventory, format_names
from holdfast.core.model.lsn import Lsn
from holdfast.features.backup.store import ObjectStore
from holdfast.features.backup.types import (
    DUMP_LABEL_SUFFIX,
    UNLOGGED_ON_STANDBY,
    BackupKind,
    BackupRecord,
    DumpFile,
    JobProgress,
    VerificationRecord,
)
from holdfast.postgres.admin import connect_admin
from holdfast.postgres.installation import Installation
from holdfast.postgres.instance import Instance
from holdfast.postgres.inventory import bind_fetch, read_database_inventory, read_inventory
from holdfast.postgres.programs import run_executable
from holdfast.postgres.session import APPLICATION_NAME, format_error
from holdfast.system.disk import run_on_disk_thread
from holdfast.system.files import open_atomically
from holdfast.system.storage.encryption import Writable
from holdfast.system.tasks import cancel_and_wait

GLOBALS_FILE: Final = "globals.sql"
_DIRECTORY: Final = "logical"
_LSN_SQL: Final = (
    "SELECT (CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_lsn() END)::text"
)


class _ChecksumStream:
    """A readable or writable file that measures the bytes that pass through it."""

    def __init__(self, file: Any) -> None:
        self._file = file
        self.digest = hashlib.sha256()
        self.size_bytes = 0

    def read(self, size: int = -1, /) -> bytes:
        return self._count(self._file.read(size))

    def write(self, data: bytes, /) -> int:
        return int(self._file.write(self._count(data)))

    def flush(self) -> None:
        self._file.flush()

    def _count(self, data: bytes) -> bytes:
        self.digest.update(data)
        self.size_bytes += len(data)
        return data


@asynccontextmanager
async def send_feedback(switch: Callable[[bool], Awaitable[None]]) -> AsyncIterator[None]:
    """Keep vacuuming on the primary from cancelling a dump on a standby. ``switch`` reaches `set_dumping`."""
    try:
        await switch(True)
        yield
    finally:
        with suppress(HoldfastError):
            await switch(False)


async def dump_databases(
    store: ObjectStore, instance: Instance, timeline: int, chosen: Sequence[str], progress: JobProgress
) -> BackupRecord:
    """Dump the roles, and the ``chosen`` databases or else all. Each database has its own snapshot.

    Raises `ConfigurationError` for an unknown or closed database, `PostgresError` and `BackupError`.
    """
    started_ms = round(time.time() * 1000)
    session = instance.new_session()
    try:
        lsn = Lsn.parse((await session.fetch(_LSN_SQL))[0][0])
    finally:
        await session.close()
    conninfo = instance.build_superuser_conninfo()
    databases = _select_databases(await read_inventory(conninfo), chosen)
    label = f"{datetime.fromtimestamp(started_ms / 1000, UTC):%Y%m%d-%H%M%S}-{secrets.token_hex(2)}{DUMP_LABEL_SUFFIX}"
    store = store.descend(_DIRECTORY).descend(label)
    server = {f"PG{k.upper()}": str(v) for k, v in conninfo_to_dict(conninfo).items()}
    server |= {
        "PGAPPNAME": APPLICATION_NAME,
        "PGOPTIONS": "-c role=none -c idle_session_timeout=0 -c pg_stat_statements.track=none",
    }
    if instance.installation.major >= 17:  # another role may own the function of a login trigger
        server["PGOPTIONS"] += " -c event_triggers=off"
    locate = instance.installation.get_program_path
    files = [await _dump(store, GLOBALS_FILE, None, [locate("pg_dumpall"), "--globals-only"], server)]
    for number, database in enumerate(databases):
        progress(f"dumping {len(databases)} databases", number / len(databases))
        # PGDATABASE, unlike --dbname, is never taken for a connection string.
        variables = server | {"PGDATABASE": database}
        async with _export_snapshot(conninfo, database) as options:
            command = [locate("pg_dump"), "--format=custom", *options]
            files.append(await _dump(store, f"{number}.dump", database, command, variables))
    size_bytes = sum(file.size_bytes for file in files)
    now_ms = round(time.time() * 1000)
    return BackupRecord(
        label, BackupKind.LOGICAL, started_ms, now_ms, timeline, lsn, lsn, size_bytes, size_bytes, files=tuple(files)
    )


def _select_databases(inventory: Inventory, chosen: Sequence[str]) -> list[str]:
    existing = [database.name for database in inventory.databases]
    for name in chosen or inventory.closed_databases:
        if name in inventory.closed_databases:
            raise ConfigurationError(
                f'cannot dump database "{name}", which accepts no connections: set ALLOW_CONNECTIONS true, or name '
                "the other databases with --database"
            )
        if name not in existing:
            raise ConfigurationError(f'database "{name}" does not exist: choose from {", ".join(existing)}')
    return list(dict.fromkeys(chosen or existing))


@asynccontextmanager
async def _export_snapshot(conninfo: str, database: str) -> AsyncIterator[list[str]]:
    """Yield the options with which pg_dump sees a state of the database of which this server has all rows.

    On a standby, pg_dump omits the contents of unlogged relations without a message.
    """
    failure = f'could not dump database "{database}"'
    try:
        connection = await connect_admin(
            conninfo, dbname=database, application_name=APPLICATION_NAME, close_on_cancel=True
        )
        try:
            await connection.execute("BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY")
            fetch = bind_fetch(connection)
            ((snapshot, is_standby),) = await fetch("SELECT pg_export_snapshot(), pg_is_in_recovery()")
            objects = await read_database_inventory(fetch)
            if is_standby and objects.unlogged_relations:
                raise BackupError(f"{failure}: {UNLOGGED_ON_STANDBY} ({format_names(objects.unlogged_relations)})")
            # The database's owner can set a client_encoding that cannot represent its data.
            yield [f"--snapshot={snapshot}", f"--encoding={objects.encoding}"]
        finally:
            await connection.close()
    except psycopg.Error as error:
        raise BackupError(f"{failure}: {format_error(error)}") from error


async def _dump(
    store: ObjectStore, name: str, database: str | None, command: list[str], variables: Mapping[str, str]
) -> DumpFile:
    def upload() -> DumpFile:
        with open(read_fd, "rb") as pipe:  # closing it after a failure ends the program
            store.write_stream(name, source := _ChecksumStream(pipe))
        return DumpFile(name, database, source.size_bytes, source.digest.hexdigest())

    read_fd, write_fd = os.pipe()
    task = asyncio.create_task(run_on_disk_thread(upload))
    try:
        with open(write_fd, "wb"):  # noqa: ASYNC230 (a pipe, which is only closed)
            result = await run_executable([*command, "--no-password"], None, variables=variables, output_fd=write_fd)
        file = await task
    finally:
        await cancel_and_wait(task)
    if result.status != 0:
        subject = "the roles" if database is None else f'database "{database}"'
        detail = " ".join(result.stderr.split())[:1000] or result.last_error
        raise BackupError(f"could not dump {subject}: {detail}")
    return file


async def require_stored(store: ObjectStore, backup: BackupRecord) -> None:
    """Raise `BackupError` if an expiry has removed a file while the dump's agent was cut off from the DCS."""
    stored = {Path(name).name for name in await store.list_objects(f"{_DIRECTORY}/{backup.label}")}
    if missing := {file.name for file in backup.files} - stored:
        raise BackupError(f"{min(missing)} was removed from the repository during the dump: run the command again")


def _download(store: ObjectStore, label: str, file: DumpFile, target: Writable) -> None:
    """Write a file's content to ``target``. Blocks. Raises `BackupError`, possibly after it has written something."""
    name = f"{_DIRECTORY}/{label}/{file.name}"
    stream = _ChecksumStream(target)
    exists = store.read_stream(name, stream)
    if not exists or stream.digest.hexdigest() != file.sha256:
        problem = "does not match its checksum" if exists else "is missing"
        raise BackupError(f"{store.url}/{name} {problem}: use another backup")


async def fetch_dumps(store: ObjectStore, backup: BackupRecord, directory: Path, progress: JobProgress) -> list[Path]:
    """Write a logical backup to a new or empty directory, and return the files, each of which is complete.

    Raises `ConfigurationError` if the directory is in use, `HostEnvironmentError` and `BackupError`.
    """

    def prepare() -> None:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        if any(directory.iterdir()):
            raise ConfigurationError(f"{directory} is not empty and is not overwritten: choose another directory")

    def fetch(file: DumpFile, path: Path) -> None:
        with open_atomically(path, None, synced=True) as target:
            _download(store, backup.label, file, target)

    paths = [
        directory / (GLOBALS_FILE if f.database is None else f"{quote(f.database, safe='')}.dump") for f in backup.files
    ]
    try:
        await run_on_disk_thread(prepare)
        for number, (file, path) in enumerate(zip(backup.files, paths, strict=True)):
            progress("fetching files", number / len(paths))
            await run_on_disk_thread(partial(fetch, file, path))
    except OSError as error:
        raise HostEnvironmentError(f"could not write to {directory}: {error.strerror}. Choose another") from error
    return paths


async def verify_dumps(
    store: ObjectStore, backup: BackupRecord, installation: Installation, progress: JobProgress
) -> VerificationRecord:
    """Compare the checksums, and have pg_restore convert each dump to SQL, which reads all of its data."""
    started_s = time.time()
    error = None
    try:
        for number, file in enumerate(backup.files):
            progress("reading the dumps", number / len(backup.files))
            reader = (
                [installation.get_program_path("pg_restore"), f"--file={os.devnull}"] if file.database else ["true"]
            )
            await _feed(reader, partial(_download, store, backup.label, file))
    except BackupError as failure:
        await store.list_objects(f"{_DIRECTORY}/{backup.label}")  # an outage says nothing about the backup
        error = str(failure)
    return VerificationRecord(backup.label, round(time.time() * 1000), round((time.time() - started_s) * 1000), error)


class _Input:
    """A program's standard input, which discards what follows the program's exit."""

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    def write(self, data: bytes, /) -> int:
        rest = memoryview(data)
        with suppress(BrokenPipeError):
            while rest:
                rest = rest[os.write(self._descriptor, rest) :]
        return len(data)

    def flush(self) -> None:
        """Do nothing, because nothing is buffered."""

    def close(self) -> None:
        os.close(self._descriptor)


async def _feed(command: list[str], produce: Callable[[Writable], None]) -> None:
    def write() -> None:
        with closing(_Input(write_fd)) as pipe:
            produce(pipe)

    read_fd, write_fd = os.pipe()
    task = asyncio.create_task(run_on_disk_thread(write))
    try:
        with open(read_fd, "rb"):  # noqa: ASYNC230 (a pipe, which is only closed)
            result = await run_executable(command, None, input_fd=read_fd)
        await task
    finally:
        await cancel_and_wait(task)
    if result.status != 0:
        raise BackupError(f"pg_restore could not read the dump: {result.last_error}. Take a new backup")


async def remove_dumps(store: ObjectStore, labels: Collection[str]) -> None:
    for label in labels:
        await store.delete_directory(f"{_DIRECTORY}/{label}")


async def list_dump_labels(store: ObjectStore) -> set[str]:
    """Return the labels of all logical backups, including those that never received a record."""
    return {name.split("/")[1] for name in await store.list_objects(_DIRECTORY)}
