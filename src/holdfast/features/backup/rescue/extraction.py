"""Search for the event that emptied a table, and export of the table as it was just before.

The starting point is the stopped delayed standby or a restored backup. WAL is replayed on it twice:

1. A copy of its catalogs stops before and after each candidate commit, which shows what became of the table.
2. A copy that also has the table's files stops before the chosen commit and is promoted, which aborts that transaction
   and releases its locks.

In a copy, the files of other tables are sparse and hold only zeros. Replay does not notice, because it begins at a
checkpoint, after which the first change of each page is a full-page image. The delayed standby itself does not advance.
"""

import asyncio
import math
import re
import shutil
import subprocess
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import psycopg
import structlog

from holdfast.core.model.errors import BackupError, ConfigurationError, HostEnvironmentError, PostgresError
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.quoting import format_name
from holdfast.core.model.session_options import build_options
from holdfast.features.backup.planning import RestorePlan, StopPoint, format_time
from holdfast.features.backup.recovery import Recovery, open_recovery
from holdfast.features.backup.repository import Repository
from holdfast.features.backup.rescue import source
from holdfast.features.backup.rescue.cascades import Dependent
from holdfast.features.backup.rescue.commits import Commit, find_commits
from holdfast.features.backup.rescue.standby import (
    SESSION_SETTINGS,
    ArchiveStandby,
    StoppedStandby,
    Workspace,
    clear_wal,
    require_space,
)
from holdfast.features.backup.rescue.types import (
    END_OF_DATA,
    EventKind,
    RescueRequest,
    RescueSubject,
    SourceTable,
    TableEvent,
)
from holdfast.features.backup.types import BackupKind, BackupRecord, StageCallback
from holdfast.postgres.environment import build_environment
from holdfast.postgres.isolated_server import Connection, IsolatedServer, open_isolated_server
from holdfast.postgres.volumes import read_tablespace_links
from holdfast.system.directory_copy import copy_tree
from holdfast.system.files import make_directory
from holdfast.system.priority import apply_priority
from holdfast.system.threads import run_in_thread

log = structlog.get_logger(__name__)

_MAIN_FORK = re.compile(r"(\d+)/(\d+)(?:\.\d+)?\Z")
_EXCLUDED = ("pg_wal", "postmaster.pid")
_EXPORT_SETTINGS = {"constraint_exclusion": "off", "max_parallel_workers_per_gather": "0"}
_CHUNK_BYTES = 256 * 1024


@dataclass(frozen=True, slots=True)
class PastTable:
    """A table just before an event, with the relations that the event affected."""

    event: TableEvent
    table: SourceTable
    heaps: Sequence[source.Heap]
    dependents: Sequence[Dependent]
    dropped_objects: tuple[str, ...] = ()


class Extraction:
    """One rescue. Use `open_extraction`. The methods raise `HoldfastError`."""

    def __init__(
        self,
        recovery: Recovery,
        workspace: Workspace,
        request: RescueRequest,
        subject: RescueSubject,
        progress: StageCallback,
    ) -> None:
        self._recovery = recovery
        self._workspace = workspace
        self._wal = recovery.wal
        self._request = request
        self._subject = subject
        self._progress = progress
        self._name = format_name(subject.schema, subject.name)
        self._base: StoppedStandby | None = None
        self.backup: BackupRecord | None = None
        """The backup that was restored, or None if the delayed standby is used."""
        self.events: list[TableEvent] = []
        """All events of the table in the WAL that was searched."""

    async def find(self, delayed: StoppedStandby | None) -> PastTable:
        """Return the requested event. Starting points are tried from the newest, beginning with ``delayed``."""
        request = self._request
        end = self._subject.end_lsn
        found = None
        if delayed is not None and (request.time_ms is None or (delayed.commit_ms or math.inf) <= request.time_ms):
            try:
                found = await self._search(delayed, delayed.redo_lsn, delayed.lsn, end)
                end = min(delayed.lsn, end)
            except (BackupError, PostgresError) as error:  # a newer backup may not need the WAL that failed
                log.warning("rescue.delayed_standby_unusable", error=str(error))
        backups = self._wal.archive.usable_backups
        for backup in reversed(backups):
            is_early_enough = request.time_ms is None or backup.finished_ms <= request.time_ms
            if found is None and backup.stop_lsn < end and is_early_enough:
                found = await self._search(backup, backup.start_lsn, backup.stop_lsn, end)
                end = backup.stop_lsn
        if found is None:
            raise BackupError(self._explain_absence(backups))
        if unlogged := [format_name(heap.schema, heap.name) for heap in found.heaps if not heap.is_logged]:
            raise BackupError(
                f"cannot rescue {self._name}: {unlogged[0]} was unlogged, so no physical backup has its rows. "
                "Use a logical backup, or rescue the logged partitions one by one"
            )
        return found

    def _explain_absence(self, backups: Sequence[BackupRecord]) -> str:
        since = f"the end of the oldest backup ({format_time(backups[0].finished_ms)})" if backups else "any backup"
        if self._request.time_ms is not None:
            return (
                f"cannot rescue {self._name}: the time precedes {since}, or lies in a gap. See `holdfast backup list`"
            )
        actor = "" if self._request.xid is None else f" by transaction {self._request.xid}"
        rewrite = f". Transaction {self.events[-1].xid} rewrote the table; --xid selects it" if self.events else ""
        upgrade = " or an event before the upgrade" if self._recovery.repository.record.cluster.is_upgraded else ""
        return (
            f"table {self._name} has not been dropped or truncated{actor} since {since}. Check --dbname and the "
            "schema, and use the name that the table had at the time. For deleted or updated rows"
            f"{upgrade}, use --time{rewrite}"
        )

    async def _search(self, base: StoppedStandby | BackupRecord, redo: Lsn, start: Lsn, end: Lsn) -> PastTable | None:
        """Return the last requested event that commits between ``start`` and ``end``."""
        request = self._request
        archive = self._wal.archive
        size = archive.segment_bytes
        missing = next((n for n in range(redo // size, (end - 1) // size + 1) if n not in archive.numbers), None)
        if missing is not None and request.time_ms is None and request.xid is None:
            raise BackupError(
                f"cannot find the most recent DROP or TRUNCATE of {self._name}: WAL segment "
                f"{archive.get_segment_name(missing)} is missing from the archive. Use --time with an earlier time"
            )
        end = end if missing is None else Lsn(missing * size)
        commits = await find_commits(self._wal, redo, end, self._subject.database_oid, request.time_ms, self._progress)
        commits = [c for c in commits if c.lsn >= start and request.xid in (None, c.xid)]
        commits = [c for c in commits if request.time_ms is not None or not c.locks_catalog]
        if not commits:
            return None
        self.backup = base if isinstance(base, BackupRecord) else None
        self._base = await self._restore(base) if isinstance(base, BackupRecord) else base
        async with self._copy_base(()) as server, self._run(server, self._base.redo_lsn) as standby:
            changes = [change for commit in commits if (change := await self._inspect(standby, commit)) is not None]
        self.events[:0] = [change.event for change in changes]
        wanted = [c for c in changes if c.event.kind is not EventKind.REWRITE or request.xid is not None]
        return wanted[-1] if wanted else None

    async def _inspect(self, standby: ArchiveStandby, commit: Commit) -> PastTable | None:
        """Replay a commit, and return what it did to the table, if anything."""
        await standby.replay_to(commit.lsn, self._progress)
        async with await self._connect(standby.server) as session:
            heaps = await source.list_heaps(session, self._subject)
            if self._request.time_ms is not None:
                if not heaps:
                    raise ConfigurationError(
                        f"table {self._name} did not exist at that time. Check the name and the time"
                    )
                event = TableEvent(EventKind.TIME, commit.xid, commit.lsn, commit.time_ms)
                dependents = await source.list_referencing_tables(session, self._subject)
                return PastTable(event, await source.describe_table(session, self._subject), heaps, dependents)
            affected = [heap for heap in heaps if heap.file in commit.removed_files]
            if not affected:
                return None
            table = await source.describe_table(session, self._subject)
            others = await source.list_other_heaps(session, heaps, commit.removed_files)
            objects = await source.list_dependent_objects(session, self._subject)
            await standby.replay_record(commit.lsn, self._progress)
            files = await source.find_files(session, affected)
            others = _select_emptied(commit, others, await source.find_files(session, others))
        emptied = _select_emptied(commit, affected, files)
        is_dropped = None in files
        kind = EventKind.DROP if is_dropped else EventKind.TRUNCATE if emptied else EventKind.REWRITE
        affected = emptied or affected
        partitions = () if affected == heaps else tuple(format_name(heap.schema, heap.name) for heap in affected)
        event = TableEvent(kind, commit.xid, commit.lsn, commit.time_ms, partitions)
        dependents = list(dict.fromkeys(Dependent((heap.schema, heap.name), heap.is_logged) for heap in others))
        return PastTable(event, table, affected, dependents, objects if is_dropped and not partitions else ())

    async def export[T](self, past: PastTable, receive: Callable[[AsyncIterator[bytes]], Awaitable[T]]) -> T:
        """Pass the rows to ``receive`` in COPY's text format, followed by `END_OF_DATA` if they are complete."""
        base = self._base
        assert base is not None
        # For planning, the delayed standby is equivalent to a backup.
        backup = self.backup or BackupRecord("delayed standby", BackupKind.FULL, 0, 0, 0, base.redo_lsn, base.lsn, 0, 0)
        plan = RestorePlan(self._wal.archive, backup, StopPoint(past.event.lsn, inclusive=False), self._subject.end_lsn)
        async with AsyncExitStack() as stack:
            filenodes = {filenode for heap in past.heaps for filenode in heap.filenodes}
            server = base.server if self.backup else await stack.enter_async_context(self._copy_base(filenodes))
            await run_in_thread(clear_wal, server)

            def report(stage: str, fraction: float) -> None:
                require_space(server.data_dir, self._workspace.reserve_bytes)
                self._progress(stage, fraction)

            await Recovery(self._recovery.repository, self._wal, server, report).replay(plan)
            session = await self._connect(server)
            dbname = session.info.dbname
            role = await server.create_role([dbname])
            encoding = self._subject.encoding
            script, size_bytes = await source.prepare_export(session, past.heaps, past.table.columns, encoding, role)
            return await self._run_copy(server, dbname, role, script, size_bytes, receive)

    async def _run_copy[T](
        self,
        server: IsolatedServer,
        dbname: str,
        role: str,
        statements: str,
        size_bytes: int,
        receive: Callable[[AsyncIterator[bytes]], Awaitable[T]],
    ) -> T:
        """Export with psql, because psycopg would handle each row on the agent's event loop."""
        script = server.work_dir / "export.sql"
        errors = server.work_dir / "export.log"
        script.write_bytes(statements.encode())
        environment = build_environment(
            PGHOST=str(server.socket_dir),
            PGPORT=str(server.port),
            PGUSER=role,
            PGDATABASE=dbname,
            PGCLIENTENCODING="UTF8",
            PGOPTIONS=build_options(_EXPORT_SETTINGS, major=server.installation.major),
        )
        with script.open("rb") as stdin, errors.open("wb") as stderr:
            process = await asyncio.create_subprocess_exec(
                server.installation.get_program_path("psql"),
                "-Xq",
                "-v",
                "ON_ERROR_STOP=1",
                stdin=stdin,
                stdout=subprocess.PIPE,
                stderr=stderr,
                env=environment,
                limit=_CHUNK_BYTES,
            )
        apply_priority(process.pid)

        async def read() -> AsyncIterator[bytes]:
            assert process.stdout is not None
            done_bytes = 0
            while chunk := await process.stdout.read(_CHUNK_BYTES):
                done_bytes += len(chunk)
                self._progress("Copying the rows", min(0.99, done_bytes / max(1, size_bytes)))
                yield chunk
            if await process.wait() == 0:
                yield END_OF_DATA

        try:
            return await receive(read())
        except BackupError as error:
            if process.returncode:
                detail = errors.read_text(errors="replace").strip()
                raise BackupError(f"could not read {self._name}, and nothing was changed: {detail}") from error
            raise
        finally:
            with suppress(ProcessLookupError):
                process.kill()
            with suppress(RuntimeError):  # an interrupted upload may still be reading
                await process.communicate()

    async def _restore(self, backup: BackupRecord) -> StoppedStandby:
        server = self._recovery.server
        for directory in (server.data_dir, server.work_dir / "tablespaces"):  # those of a newer backup
            await run_in_thread(shutil.rmtree, directory, ignore_errors=True)
        require_space(server.work_dir, backup.size_bytes + self._workspace.reserve_bytes)
        await self._recovery.restore_files(RestorePlan(self._wal.archive, backup, StopPoint(Lsn(0)), backup.stop_lsn))
        async with self._run(server, backup.start_lsn) as standby:
            await standby.replay_to(backup.stop_lsn, self._progress)
            return await standby.stop()

    @asynccontextmanager
    async def _run(self, server: IsolatedServer, redo_lsn: Lsn) -> AsyncIterator[ArchiveStandby]:
        standby = ArchiveStandby(server, self._wal, redo_lsn, self._workspace.reserve_bytes)
        try:
            await standby.start()
            yield standby
        finally:
            await standby.kill()

    @asynccontextmanager
    async def _copy_base(self, filenodes: Collection[int]) -> AsyncIterator[IsolatedServer]:
        """Yield a copy of the starting point in which users' tables and B-trees, except ``filenodes``, are zeroed."""
        base = self._base
        space = self._workspace
        assert base is not None

        def is_zeroed(name: str) -> bool:
            path = Path(name)
            match = _MAIN_FORK.fullmatch(f"{path.parent.name}/{path.name}")
            if match and int(match[2]) in base.bulk_files.get(int(match[1]), ()) and int(match[2]) not in filenodes:
                return True
            require_space(space.directory, path.stat().st_size + space.reserve_bytes)
            return False

        self._progress("Copying the table's files" if filenodes else "Copying the catalog", 0)
        async with open_isolated_server(space.installation, space.user, space.directory / "copy") as server:
            make_directory(server.data_dir, space.user)
            await copy_tree(base.server.data_dir, server.data_dir, _EXCLUDED, is_zeroed)
            for oid, location in read_tablespace_links(base.server.data_dir).items():
                link = server.data_dir / "pg_tblspc" / oid
                directory = server.work_dir / f"tablespace-{oid}"
                make_directory(directory, space.user)
                await copy_tree(location, directory, (), is_zeroed)
                link.unlink()
                link.symlink_to(directory)
            yield server

    async def _connect(self, server: IsolatedServer) -> Connection:
        """Connect to the subject's database, which may have had another name."""
        control = await server.connect(settings=SESSION_SETTINGS)
        cursor = await control.execute(
            "SELECT datname FROM pg_database WHERE oid = %s::oid", (self._subject.database_oid,)
        )
        if (row := await cursor.fetchone()) is None:
            raise ConfigurationError(f"database {self._request.dbname} did not exist at that time. Choose a later time")
        return await server.connect(row[0], settings=SESSION_SETTINGS)


def _select_emptied(commit: Commit, heaps: Sequence[source.Heap], files: Sequence[str | None]) -> list[source.Heap]:
    """Return the relations that a commit has dropped or truncated, given their files after it."""
    pairs = zip(heaps, files, strict=True)
    return [heap for heap, file in pairs if file is None or not commit.is_rewrite(heap.file, file)]


@asynccontextmanager
async def open_extraction(
    repository: Repository,
    workspace: Workspace,
    request: RescueRequest,
    subject: RescueSubject,
    progress: StageCallback,
) -> AsyncIterator[Extraction]:
    """Yield a rescue that owns the workspace's directory: it is emptied first and removed afterwards."""
    await workspace.clean_up()
    try:
        make_directory(workspace.directory, workspace.user)
        directory = workspace.directory / "backup"
        async with open_recovery(repository, workspace.installation, workspace.user, directory, progress) as recovery:
            yield Extraction(recovery, workspace, request, subject, progress)
    except psycopg.Error as error:
        raise PostgresError(f"a query on the temporary server failed: {error}") from error
    except OSError as error:
        raise HostEnvironmentError(f"could not use {workspace.directory}: {error}") from error
    finally:
        await asyncio.shield(workspace.clean_up())
