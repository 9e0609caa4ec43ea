"""Barman's cloud tools (https://docs.pgbarman.org/), which run only as subprocesses because they are under the GPL.

The layout is Barman's: ``base/<label>/`` has backup.info and tar files, and ``wals/`` has gzip files. WAL is read and
written directly, because starting one of the tools takes most of a CPU-second.
"""

from __future__ import annotations

import ast
import asyncio
import gzip
import hashlib
import os
import re
import shutil
import tempfile
import time
import zlib
from collections.abc import Callable, Collection, Coroutine
from contextlib import suppress
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import IO, Any, ClassVar, TypeVar

import psutil
import psycopg

from holdfast.backup.engines.barman_endpoint import BUCKET, SERVER_NAME, Endpoint
from holdfast.backup.engines.interface import BackupSource, EngineContext, ProgressCallback, build_damage_error
from holdfast.backup.engines.programs import BARMAN_HINT, find_barman_problem, find_program
from holdfast.backup.types import BackupKind, BackupRecord
from holdfast.config.settings import BackupSettings
from holdfast.model.errors import BackupError
from holdfast.model.lsn import Lsn
from holdfast.postgres.programs import ProgramResult, run_executable
from holdfast.system.disk import run_on_disk_thread
from holdfast.system.files import open_atomically

T = TypeVar("T")
ARCHIVE_COMMAND_TIMEOUT_S = 60
"""Time for which the end of a backup waits for the operator's archive_command to archive anything."""
_REPOSITORY_TIMEOUT_S = 900
_POLL_INTERVAL_S = 0.5
_CHUNK_BYTES = 1024 * 1024
_CHECKSUMS = "SHA256SUMS"
"""Written last, in the format of sha256sum; a backup without it is incomplete."""
_SEGMENT = re.compile(r"/([0-9A-F]{24})\.gz$")
_STARTED = re.compile(r"\[(\d+)\] INFO: Starting backup")
_SESSION_OPTIONS = (
    "-c statement_timeout=0 -c lock_timeout=0 -c idle_in_transaction_session_timeout=0 -c idle_session_timeout=0 "
    "-c pg_stat_statements.track=none "
    "-c client_connection_check_interval=1s"  # ends the session of a cancelled backup even while it waits
)
_AWS_CONFIG = """[default]
region = us-east-1
max_attempts = 1
request_checksum_calculation = when_required
s3 =
  payload_signing_enabled = false
"""
_ARCHIVE_WAIT_QUERY = """
SELECT FROM pg_stat_activity, pg_stat_archiver
WHERE application_name = 'barman_cloud_backup' AND lower(wait_event) = 'backupwaitwalarchive'
  AND greatest(query_start, last_archived_time) < now() - make_interval(secs => %s)
"""


class Barman:
    """The `Engine` for PostgreSQL versions that the installed pgBackRest does not support."""

    name: ClassVar[str] = "barman"
    kinds: ClassVar[frozenset[BackupKind]] = frozenset({BackupKind.FULL})

    def __init__(self, context: EngineContext) -> None:
        self._context = context
        self._store = context.store

    @classmethod
    async def find_problem(cls, settings: BackupSettings, major: int) -> str | None:
        return await run_on_disk_thread(find_barman_problem)

    async def initialize(self, source: BackupSource) -> None:
        """Do nothing, because Barman has no metadata outside its backups."""

    async def push_wal(self, path: Path) -> None:
        await _access_files(f"archive {path.name}", partial(self._push_wal, path))

    async def fetch_wal(self, name: str, target: Path) -> bool:
        def fetch() -> bool:
            with self._open_spool() as spool:
                if not self._store.read_stream(_locate_wal(name), spool):
                    return False
                with open_atomically(target, None) as stream:
                    self._decompress(name, spool, stream.write)
                return True

        return await _access_files(f"fetch {name}", fetch)

    def _push_wal(self, path: Path) -> None:
        with path.open("rb") as source, self._open_spool() as spool:
            if self._store.read_stream(_locate_wal(path.name), spool):
                digest = hashlib.sha256()
                self._decompress(path.name, spool, digest.update)
                if digest.digest() != hashlib.file_digest(source, "sha256").digest():
                    raise BackupError(
                        f"could not archive {path.name}: {self._store.url} has it with different content. "
                        "Check that no other server writes to the repository"
                    )
                return
            with gzip.GzipFile(path.name, "wb", compresslevel=1, fileobj=spool, mtime=0) as compressed:
                shutil.copyfileobj(source, compressed, _CHUNK_BYTES)
            if not self._has_valid_size(path.name, source.tell()):
                raise BackupError(f"could not archive {path}: it has only {source.tell()} bytes. Check the disk")
            spool.seek(0)
            self._store.write_stream(_locate_wal(path.name), spool)

    def _open_spool(self) -> IO[bytes]:
        return tempfile.SpooledTemporaryFile(_CHUNK_BYTES, dir=str(self._context.work_dir))

    def _has_valid_size(self, name: str, size_bytes: int) -> bool:
        return name.endswith(".history") or size_bytes == self._context.cluster.wal_segment_bytes

    def _decompress(self, name: str, spool: IO[bytes], write: Callable[[bytes], object]) -> None:
        spool.seek(0)
        header = spool.read(11 + len(name))  # RFC 1952: the original name follows ten fixed bytes
        spool.seek(0)
        try:
            with gzip.GzipFile(fileobj=spool, mode="rb") as stream:
                while chunk := stream.read(_CHUNK_BYTES):
                    write(chunk)
                if not header or not self._has_valid_size(name, stream.tell()):
                    raise EOFError(f"it has {stream.tell()} bytes")
            if header[3] & gzip.FNAME and header[10:] != f"{name}\0".encode():
                raise gzip.BadGzipFile("it contains another file")
        except (gzip.BadGzipFile, EOFError, zlib.error) as error:
            raise build_damage_error(self._store, _locate_wal(name), str(error)) from error

    async def list_wal(self) -> set[str]:
        return {match[1] for match in map(_SEGMENT.search, await self._store.list_objects("wals")) if match}

    async def backup(self, source: BackupSource, kind: BackupKind, progress: ProgressCallback) -> BackupRecord:
        labels = await self.list_labels()
        if time.strftime("%Y%m%dT%H%M%S", time.gmtime()) in labels:  # labels have a resolution of one second
            await asyncio.sleep(1)
        endpoint = Endpoint(self._store, protected={f"base/{label}" for label in labels})
        monitor = _BackupMonitor(source, progress)
        # The endpoint needs the parts in order. Barman compresses in one process regardless.
        options = ["--lz4", "--jobs=1", "--immediate-checkpoint", "--verbose", "--user=postgres"]
        options += [f"--host={source.socket_dir}", f"--port={source.port}"]
        session = _SESSION_OPTIONS + " -c transaction_timeout=0" * (self._context.cluster.major >= 17)
        variables = {"PGPASSWORD": source.password, "PGOPTIONS": session}
        await self._run("take a backup", "backup", options, endpoint, monitor.run, variables, monitor.read_line)
        finished_ms = round(time.time() * 1000)  # Barman's end_time precedes the end of the backup in the WAL
        (directory,) = {name.rpartition("/")[0] for name in endpoint.checksums}
        lines = [f"{digest}  {Path(name).name}\n" for name, digest in endpoint.checksums.items()]
        await self._store.put(f"{directory}/{_CHECKSUMS}", "".join(lines).encode())
        info = await self._read_info(directory, endpoint.checksums)
        progress(1)
        return BackupRecord(
            label=Path(directory).name,
            kind=BackupKind.FULL,
            started_ms=round(datetime.fromisoformat(info["begin_time"]).timestamp() * 1000),
            finished_ms=finished_ms,
            timeline=int(info["timeline"]),
            start_lsn=Lsn.parse(info["begin_xlog"]),
            stop_lsn=Lsn.parse(info["end_xlog"]),
            size_bytes=int(info["cluster_size"]),
            stored_bytes=sum((await self._store.list_objects(directory)).values()),
        )

    async def list_labels(self) -> set[str]:
        return {name.split("/")[1] for name in await self._store.list_objects("base")}

    async def restore(
        self, label: str, data_dir: Path, tablespace_dir: Path | None, progress: ProgressCallback
    ) -> None:
        directory = f"base/{label}"
        checksums = await self._read_checksums(directory)
        if checksums is None:
            raise build_damage_error(self._store, directory, f"{_CHECKSUMS} is missing")
        info = await self._read_info(directory, checksums)
        if tablespace_dir is not None and (tablespaces := ast.literal_eval(info["tablespaces"])):
            # --tablespace cannot express every name, and an unmatched tablespace would go to its original location.
            moved = [(name, oid, str(tablespace_dir / str(int(oid)))) for name, oid, _ in tablespaces]
            info["tablespaces"] = repr(moved)
        sizes, read_sizes = await self._store.list_objects(directory), [0]
        if unknown := sizes.keys() - checksums.keys() - {f"{directory}/{_CHECKSUMS}"}:
            raise build_damage_error(self._store, f"{directory}/{_CHECKSUMS}", f"it does not list {min(unknown)}")

        def count_bytes(size_bytes: int) -> None:
            read_sizes[0] += size_bytes

        async def report_progress() -> None:
            while True:
                progress(min(read_sizes[0] / sum(sizes.values()), 0.99))
                await asyncio.sleep(_POLL_INTERVAL_S)

        content = "".join(f"{name}={value}\n" for name, value in info.items()).encode()
        del checksums[f"{directory}/backup.info"]
        endpoint = Endpoint(self._store, checksums, {f"{directory}/backup.info": content}, on_read=count_bytes)
        variables = {"PYTHONPATH": str(Path(__file__).with_name("barman_site"))}
        arguments = [label, str(data_dir)]
        await self._run(f"restore backup {label}", "restore", arguments, endpoint, report_progress, variables)
        if endpoint.checksums:
            raise build_damage_error(self._store, directory, f"Barman did not restore {min(endpoint.checksums)}")
        progress(1)

    async def expire(self, labels: Collection[str]) -> None:
        existing, starts = await self.list_labels(), []
        for label in existing & set(labels):
            await self._store.delete(f"base/{label}/{_CHECKSUMS}")
            await self._store.delete_directory(f"base/{label}")
        for directory in (f"base/{label}" for label in existing - set(labels)):
            checksums = await self._read_checksums(directory)
            if checksums is None:
                return  # the backup may still be running
            starts.append((await self._read_info(directory, checksums))["begin_wal"][8:])
        for name in sorted(await self.list_wal()):
            if name[8:] < min(starts, default=""):
                await self._store.delete(_locate_wal(name))

    async def _read_checksums(self, directory: str) -> dict[str, str] | None:
        content = await self._store.get(f"{directory}/{_CHECKSUMS}")
        if content is None:
            return None
        lines = re.findall(r"^([0-9a-f]{64})  ([\w.]+)$", content.decode(errors="replace"), re.MULTILINE)
        return {f"{directory}/{name}": digest for digest, name in lines}

    async def _read_info(self, directory: str, checksums: dict[str, str]) -> dict[str, str]:
        name = f"{directory}/backup.info"
        content = await self._store.get(name)
        if content is None or hashlib.sha256(content).hexdigest() != checksums.get(name):
            raise build_damage_error(self._store, name, "it is missing or its checksum does not match")
        return dict(line.partition("=")[::2] for line in content.decode().split("\n") if line)

    async def _run(
        self,
        action: str,
        tool: str,
        arguments: list[str],
        endpoint: Endpoint,
        monitor: Callable[[], Coroutine[Any, Any, None]],
        variables: dict[str, str],
        on_line: Callable[[str], None] | None = None,
    ) -> None:
        """Run a tool beside ``monitor``, which ends only by raising. Any failure of the endpoint stops the tool."""

        async def run_tool(url: str) -> ProgramResult:
            program = find_program(self.name, f"barman-cloud-{tool}") or f"barman-cloud-{tool}"
            command = [program, f"--endpoint-url={url}", f"--read-timeout={_REPOSITORY_TIMEOUT_S}"]
            command += [f"s3://{BUCKET}", SERVER_NAME, *arguments]
            result = await run_executable(command, None, on_line=on_line, working_dir=scratch, variables=variables)
            await endpoint.finish_transfers()
            return result

        scratch = await _access_files(action, partial(_create_scratch_dir, self._context.work_dir))
        variables = variables | {"AWS_ACCESS_KEY_ID": endpoint.access_key, "AWS_SECRET_ACCESS_KEY": "unused"}
        # Barman creates a Unix socket below TMPDIR, so the path must be short.
        variables |= {"AWS_CONFIG_FILE": "aws-config", "HOME": str(scratch), "TMPDIR": "/proc/self/cwd", "TZ": "UTC"}
        try:
            async with endpoint.serve() as url:
                tasks = running, monitoring = asyncio.create_task(run_tool(url)), asyncio.create_task(monitor())
                try:
                    while endpoint.error is None and not running.done():
                        await asyncio.wait([running], timeout=_POLL_INTERVAL_S)
                        if monitoring.done():
                            monitoring.result()
                    error = endpoint.error
                finally:
                    for task in tasks:
                        task.cancel()
                    await asyncio.gather(*tasks, return_exceptions=True)
        finally:
            await run_on_disk_thread(partial(shutil.rmtree, scratch, ignore_errors=True))
        if error is not None:
            raise error
        if (result := running.result()).status != 0:
            match = re.search(r"ERROR: (.*)", result.stderr)
            detail = match[1] if match else result.last_error
            hint = f". To fix it, {BARMAN_HINT}" if re.search("module|import", detail, re.IGNORECASE) else ""
            raise BackupError(f"Barman could not {action} (repository {self._store.url}): {detail}{hint}")


class _BackupMonitor:
    """Observer of a running backup, which Barman gives neither progress reports nor a time limit."""

    def __init__(self, source: BackupSource, progress: ProgressCallback) -> None:
        self._source, self._progress = source, progress
        self._pid: int | None = None
        self._startup_bytes = 0

    def read_line(self, line: str) -> None:
        if match := _STARTED.search(line):
            self._pid = int(match[1])
            self._startup_bytes = self._count_read_bytes()

    def _count_read_bytes(self) -> int:
        with suppress(psutil.Error, OSError, ValueError):
            if self._pid is not None:
                return int(psutil.Process(self._pid).io_counters().read_chars)
        return 0

    async def run(self) -> None:
        source, fraction = self._source, 0.0
        with suppress(psycopg.Error):  # Barman reports a failure of the server
            async with await psycopg.AsyncConnection.connect(
                host=os.fspath(source.socket_dir),
                port=source.port,
                user="postgres",
                password=source.password,
                dbname="postgres",
                options=_SESSION_OPTIONS,
                autocommit=True,
            ) as connection:
                cursor = await connection.execute("SELECT sum(pg_tablespace_size(oid))::bigint FROM pg_tablespace")
                ((size_bytes,),) = await cursor.fetchall()
                while not (await connection.execute(_ARCHIVE_WAIT_QUERY, [ARCHIVE_COMMAND_TIMEOUT_S])).rowcount:
                    fraction = max(fraction, (self._count_read_bytes() - self._startup_bytes) / size_bytes)
                    self._progress(min(fraction, 0.99))
                    await asyncio.sleep(_POLL_INTERVAL_S)
            raise BackupError(
                f"could not finish the backup: it waits for archive_command, which has archived nothing for "
                f"{ARCHIVE_COMMAND_TIMEOUT_S} s. Repair the command (see the server log), or set it to 'true'; "
                "Holdfast does not use it"
            )


def _locate_wal(name: str) -> str:
    return f"wals/{name}.gz" if name.endswith(".history") else f"wals/{name[:16]}/{name}.gz"


def _create_scratch_dir(work_dir: Path) -> Path:
    scratch = Path(tempfile.mkdtemp(prefix="barman-", dir=work_dir))
    (scratch / "aws-config").write_text(_AWS_CONFIG)
    return scratch


async def _access_files(action: str, function: Callable[[], T]) -> T:
    try:
        return await run_on_disk_thread(function)
    except OSError as error:
        raise BackupError(f"could not {action}: {error}. Check the local disk") from error
