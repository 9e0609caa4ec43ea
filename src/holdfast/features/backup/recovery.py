"""Restore of a backup into a directory, and replay of the archive by an isolated server.

    async with open_recovery(repository, installation, user, work_dir, progress) as recovery:
        plan = await recovery.plan(RestoreTarget(time=...))
        await recovery.restore_files(plan)
        position = await recovery.replay(plan)
        connection = await recovery.server.connect()

Replay runs without hot standby and ends with a promotion. It therefore does not depend on max_connections and similar
parameters of the source, and no lock of an unfinished transaction remains.
"""

import asyncio
import os
import re
import shlex
import shutil
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

import psycopg

from holdfast.core.model.errors import (
    BackupError,
    ConfigurationError,
    HostEnvironmentError,
    PostgresError,
    RepositoryDamageError,
)
from holdfast.core.model.lsn import Lsn, WalPosition
from holdfast.core.model.node_report import DEFAULT_DISK_LOW_BYTES
from holdfast.features.backup.archived_wal import ArchivedWal, WalRecord, open_archived_wal, read_archive
from holdfast.features.backup.configuration import choose_version, list_versions, read_configuration
from holdfast.features.backup.planning import RestorePlan, RestoreTarget
from holdfast.features.backup.portable_settings import write_portable_settings
from holdfast.features.backup.repository import Repository
from holdfast.features.backup.tablespace_records import PAGE_BYTES, apply_patch, build_patch
from holdfast.features.backup.targets import plan_restore
from holdfast.features.backup.types import StageCallback
from holdfast.postgres.config_files import ConfigReader, ServerFiles
from holdfast.postgres.installation import Installation, require_installation
from holdfast.postgres.instance import Instance
from holdfast.postgres.isolated_server import (
    MIN_PREPARED_TRANSACTIONS,
    REPLAY_SETTINGS,
    IsolatedServer,
    open_isolated_server,
)
from holdfast.postgres.layout import WORK_DIR, get_free_bytes
from holdfast.postgres.recovery_parameters import read_required_parameters
from holdfast.postgres.schema import OWNERSHIP_CHECKS
from holdfast.postgres.volumes import LOST_AND_FOUND, list_entries, merge_missing, read_tablespace_links
from holdfast.postgres.wal.control_file import skip_page_header
from holdfast.postgres.wal.timelines import (
    find_timeline_at,
    format_history_name,
    list_timelines,
    parse_segment_number,
    read_history,
)
from holdfast.system.account import OsUser
from holdfast.system.file_status import is_symlink
from holdfast.system.files import change_owner, make_directory, write_atomically
from holdfast.system.tasks import cancel_and_wait
from holdfast.system.threads import run_in_thread

CLAIM_PREFIX = "holdfast-restore-"
"""Start of the name of a file with which the caller may have marked an empty destination as its own."""
_PREFETCH_SEGMENTS = 8
_RESERVE_BYTES = DEFAULT_DISK_LOW_BYTES
_STALE_FILES = ("postmaster.pid", "standby.signal", "tablespace_map", "holdfast.incarnation")
_SEGMENT_NAME = re.compile(r"[0-9A-F]{24}")
_CREATE_TABLESPACE = re.compile(r'CREATE (\d+) ".+"\Z', re.DOTALL)
_LAST_COMMIT = re.compile(r"^LOG:  last completed transaction was at log time (.+)$", re.MULTILINE)
_BAD_WAL = re.compile(r"recovery ended before|WAL ends before|could not locate .*checkpoint record")
_BAD_PAGE = re.compile(r"invalid page")
_INVALID_RECORD = re.compile(r"^LOG:  (.*(?:invalid|incorrect|unexpected|out-of-sequence).*)$", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class RecoveredPosition:
    """The point at which replay ended, and the new timeline on which the server continues."""

    end: WalPosition
    timeline: int
    last_commit: datetime | None
    """The time of the last replayed commit or abort. Heartbeats commit regularly even in an idle cluster."""


class Recovery:
    """One restore. Use `open_recovery`. The methods raise `BackupError` and `HostEnvironmentError`."""

    def __init__(
        self, repository: Repository, wal: ArchivedWal, server: IsolatedServer, progress: StageCallback
    ) -> None:
        self.repository = repository
        self.wal = wal
        self.server = server
        self._tablespace_dir = server.work_dir / "tablespaces"
        self.locations: Mapping[str, Path] = {}
        """The directories, by OID, of tablespaces that do not go below the common one. No server may use them."""
        self._progress = progress
        self.pins = AsyncExitStack()

    async def plan(self, target: RestoreTarget, label: str | None = None) -> RestorePlan:
        """See `plan_restore`. The backup does not expire until the recovery is closed."""
        cluster = self.repository.record.cluster
        try:
            plan = await plan_restore(self.wal, target, self._progress, label)
        except BackupError as error:
            if not cluster.is_upgraded or isinstance(error, RepositoryDamageError):
                raise
            raise BackupError(
                f"{str(error).rstrip('.')}. For a state before the upgrade to PostgreSQL {cluster.major}, name the "
                f"earlier version with --cluster-id {cluster.base_id}.VERSION"
            ) from error
        await self.pins.enter_async_context(self.repository.pin(plan.backup.label))
        return plan

    async def restore_files(self, plan: RestorePlan, tablespace_dir: Path | None = None) -> ServerFiles:
        """Copy the plan's backup. Tablespaces go below ``tablespace_dir``, by default inside the work directory.

        Returns the backup's configuration files, which are replaced by one that needs nothing of the source's host.
        """
        server = self.server
        backup = plan.backup
        tablespace_dir = self._tablespace_dir = tablespace_dir or self._tablespace_dir
        for directory in (server.data_dir, tablespace_dir):
            if any(not entry.name.startswith((LOST_AND_FOUND, CLAIM_PREFIX)) for entry in list_entries(directory)):
                raise ConfigurationError(f"{directory} is not empty: a restore overwrites nothing; choose another one")
            make_directory(directory, server.user)
        destinations = (server.data_dir, tablespace_dir, *self.locations.values())
        free_bytes = sum({path.stat().st_dev: get_free_bytes(path) for path in destinations}.values())
        if backup.size_bytes > free_bytes:
            raise HostEnvironmentError(
                f"not enough space to restore backup {backup.label} to {server.data_dir}: {backup.size_bytes:,} bytes "
                f"needed, {free_bytes:,} free. Use a file system with more space"
            )
        stage = f"Restoring backup {backup.label}"
        self._progress(stage, 0)
        # An engine refuses the root of a volume, because of its lost+found.
        staging_dir = server.data_dir / WORK_DIR
        await run_in_thread(shutil.rmtree, staging_dir, ignore_errors=True)
        make_directory(staging_dir, server.user)
        try:
            await self.repository.engine.restore(
                backup.label,
                staging_dir,
                tablespace_dir,
                lambda fraction: self._progress(stage, fraction),
                locations=self.locations,
                working_dir=server.work_dir,
            )
        except BackupError as error:
            if backup not in await self.repository.list_backups():
                raise BackupError(
                    f"backup {backup.label} has expired during the restore: choose a later target"
                ) from error
            hint = f"If backup {backup.label} is damaged, restore from an earlier one"
            raise type(error)(f"{str(error).rstrip('.')}. {hint}") from error
        await run_in_thread(merge_missing, staging_dir, server.data_dir)
        await run_in_thread(shutil.rmtree, staging_dir)
        for oid, location in read_tablespace_links(server.data_dir).items():
            if location != self.locations.get(oid) and not location.is_relative_to(tablespace_dir.resolve()):
                raise BackupError(f"tablespace {oid} still points to {location}, which may be in use. Report this bug")
        for directory in destinations:
            await run_in_thread(change_owner, directory, server.user)
        return await self._replace_configuration(plan)

    async def _replace_configuration(self, plan: RestorePlan) -> ServerFiles:
        data_dir = self.server.data_dir.resolve()
        files = await run_in_thread(ConfigReader(data_dir, lambda path: path.is_relative_to(data_dir)).read)
        settings = files.effective
        stop = plan.stop.position
        target = RestoreTarget(lsn=stop) if isinstance(stop, Lsn) else RestoreTarget(time=stop)
        # Replay can need a library that was added after the backup. Damage must not keep the data from being read.
        if version := choose_version(await list_versions(self.repository), target, plan):
            with suppress(RepositoryDamageError):
                settings |= (await read_configuration(self.repository, version)).files.effective
        settings.pop("reserved_connections", None)  # it must be below the copy's own max_connections
        await write_portable_settings(self.server, settings)
        return files

    async def replay(self, plan: RestorePlan, settings: Mapping[str, str] | None = None) -> RecoveredPosition:
        """Replay to the plan's stop point and promote. The server then runs with the additional ``settings``.

        A tablespace that replay creates is put in its entry of `locations`, or else beside those of the backup.
        """
        server = self.server
        settings = {**await self._prepare_replay(plan), **(settings or {})}
        feeder = _SegmentFeeder(self.wal, plan, server, self._progress, self._locate_tablespace)
        with feeder.open_pipes() as command:
            server.spawn({**settings, "restore_command": command})
            tasks = asyncio.create_task(feeder.run()), asyncio.create_task(server.wait_until_ready())
            try:
                for task in (await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED))[0]:
                    task.result()
            except BaseException as error:
                await server.kill()  # before the pipes close, which it would take for the end of the archive
                if not isinstance(error, PostgresError):
                    raise
                cause = "".join(f" ({line})" for line in _INVALID_RECORD.findall(self.server.read_log())[-1:])
                is_damage = bool(cause) and _BAD_WAL.search(str(error))
                raise (RepositoryDamageError if is_damage or _BAD_PAGE.search(str(error)) else BackupError)(
                    f"replay on backup {plan.backup.label} did not reach the target: {error}{cause}. If the WAL is "
                    "damaged, choose an earlier target"
                ) from error
            finally:
                await cancel_and_wait(*tasks)
        position = self._read_position(plan)
        feeder.remove_unused_links(position.end.lsn)
        return position

    def _locate_tablespace(self, oid: str) -> Path:
        return self.locations.get(oid, self._tablespace_dir / oid)

    async def read_heartbeat(self) -> datetime | None:
        """Return the time of the newest restored heartbeat, or None if there is none."""
        with suppress(psycopg.Error):
            session = await self.server.connect()
            await session.execute(OWNERSHIP_CHECKS["heartbeat"].encode())
            row = await (await session.execute("SELECT max(at) FROM holdfast.heartbeat")).fetchone()
            return row[0].astimezone(UTC) if row and row[0] else None
        return None

    async def _prepare_replay(self, plan: RestorePlan) -> dict[str, str]:
        server = self.server
        history = plan.archive.history
        for name in _STALE_FILES:
            (server.data_dir / name).unlink(missing_ok=True)
        server.data_dir.chmod(0o700)
        make_directory(server.data_dir / "pg_wal", server.user)
        write_atomically(server.data_dir / "recovery.signal", b"", server.user)
        if history.timeline > 1:
            write_atomically(
                server.data_dir / "pg_wal" / format_history_name(history.timeline), history.text, server.user
            )
        required = await read_required_parameters(server.installation, server.data_dir, server.user)
        position = plan.stop.position
        kind, value = ("lsn", position) if isinstance(position, Lsn) else ("time", position.astimezone(UTC))
        return {
            **REPLAY_SETTINGS,
            "max_prepared_transactions": str(
                max(required.get("max_prepared_transactions", 0), MIN_PREPARED_TRANSACTIONS)
            ),
            "recovery_target_timeline": str(history.timeline),
            f"recovery_target_{kind}": str(value),
            "recovery_target_inclusive": "on" if plan.stop.inclusive else "off",
        }

    def _read_position(self, plan: RestorePlan) -> RecoveredPosition:
        """Check where the promoted server's timeline begins, and correct its history file.

        PostgreSQL names the target timeline as the parent even if replay stopped on an ancestor. Standbys could not
        follow such a history.
        """
        wal_dir = self.server.data_dir / "pg_wal"
        archive = plan.archive
        log = self.server.read_log()
        timeline = max(list_timelines(wal_dir), default=1)
        history = read_history(wal_dir, timeline) if timeline > archive.history.timeline else None
        minimum = plan.stop.position + plan.stop.inclusive if isinstance(plan.stop.position, Lsn) else 0
        lsn = history[-1].switch_lsn if history else Lsn(0)
        # The timeline begins at the end of the last replayed record, from which a page header can separate the next.
        reached = lsn if plan.stop.inclusive else skip_page_header(lsn, archive.segment_bytes)
        if not history or "LOG:  recovery stopping " not in log or reached < minimum:
            raise BackupError(
                f"replay on backup {plan.backup.label} ended before the target {plan.stop.position}: "
                f"{f'the new timeline begins at {lsn}' if history else 'there is no new timeline'}. Report this bug"
            )
        parent = find_timeline_at(lsn, archive.history.timeline, archive.switches)
        if parent != archive.history.timeline:
            ancestors = re.split(rf"(?:\A|\n){parent}\t", archive.history.text)[0]
            text = f"{ancestors}\n{parent}\t{lsn}\trestored\n" if ancestors else f"{parent}\t{lsn}\trestored\n"
            write_atomically(wal_dir / format_history_name(timeline), text, self.server.user)
            (wal_dir / format_history_name(archive.history.timeline)).unlink(missing_ok=True)
        commits = _LAST_COMMIT.findall(log)
        return RecoveredPosition(
            WalPosition(parent, lsn), timeline, datetime.fromisoformat(commits[-1]) if commits else None
        )


class _SegmentFeeder:
    """The counterpart of ``restore_command``, which writes a file name to one pipe and reads the answer from another.

    The server's user needs neither Python nor access to the repository, and receives only the planned segments.
    """

    def __init__(
        self,
        wal: ArchivedWal,
        plan: RestorePlan,
        server: IsolatedServer,
        progress: StageCallback,
        locate_tablespace: Callable[[str], Path],
    ) -> None:
        self._wal = wal
        self._plan = plan
        self._server = server
        self._progress = progress
        self._locate_tablespace = locate_tablespace
        self._requests: asyncio.Queue[str] = asyncio.Queue()
        self._prepared: dict[int, asyncio.Task[Path]] = {}
        self._answers = -1
        self._patch: dict[int, int] = {}
        """The bytes, by LSN, that redirect CREATE TABLESPACE."""
        self._links: dict[Path, Lsn] = {}
        """The links that were made for tablespaces, with the positions of their creation."""

    @contextmanager
    def open_pipes(self) -> Iterator[str]:
        """Create the pipes, and yield the ``restore_command``."""
        paths = [self._server.work_dir / name for name in ("requests", "answers")]
        for path in paths:
            os.mkfifo(path, 0o600)
            change_owner(path, self._server.user)
        requests, self._answers = (os.open(path, os.O_RDWR | os.O_NONBLOCK | os.O_NOFOLLOW) for path in paths)
        loop = asyncio.get_running_loop()
        loop.add_reader(requests, lambda: self._requests.put_nowait(os.read(requests, 4096).decode().strip()))
        directory = shlex.quote(str(self._server.work_dir)).replace("%", "%%")
        try:
            yield f'd={directory}; echo %f >"$d/requests" && read a <"$d/answers" && [ $a = y ] && cp "$d/segment" %p'
        finally:
            loop.remove_reader(requests)
            for descriptor, path in zip((requests, self._answers), paths, strict=True):
                os.close(descriptor)
                path.unlink()

    async def run(self) -> None:
        """Answer requests until cancelled. A failure is raised only when replay needs the segment concerned."""
        archive = self._plan.archive
        numbers = self._plan.numbers
        stop = self._plan.stop.position
        last = min(numbers[-1], (stop + PAGE_BYTES) // archive.segment_bytes) if isinstance(stop, Lsn) else numbers[-1]
        transferred = self._server.work_dir / "segment"
        try:
            while True:
                name = await self._requests.get()
                number = parse_segment_number(name, archive.segment_bytes) if _SEGMENT_NAME.fullmatch(name) else -1
                is_planned = number in numbers and name == archive.get_segment_name(number)
                if is_planned:
                    self._require_space()
                    self._progress("Replaying WAL", min(1, (number - numbers[0]) / max(1, last - numbers[0])))
                    await self._prepare_only(range(number, max(number, min(number + _PREFETCH_SEGMENTS, last)) + 1))
                    transferred.unlink(missing_ok=True)
                    await self._transfer(number, transferred)
                    change_owner(transferred, self._server.user)
                os.write(self._answers, b"y\n" if is_planned else b"n\n")
        finally:
            await self._prepare_only(range(0))

    def remove_unused_links(self, end_lsn: Lsn) -> None:
        """Remove what was prepared for tablespaces that were created after the end of replay."""
        for link, created_lsn in self._links.items():
            if is_symlink(link) and created_lsn >= end_lsn:
                if link.readlink().name == link.name:
                    with suppress(OSError):  # it may be the operator's directory
                        link.readlink().rmdir()
                link.unlink()

    async def _transfer(self, number: int, target: Path) -> None:
        path = await self._prepared[number]
        if number + 1 in self._prepared:  # a record that continues there is found with that segment
            await asyncio.wait([self._prepared[number + 1]])
        size = self._plan.archive.segment_bytes
        patch = {lsn: value for lsn, value in self._patch.items() if lsn // size == number}
        if not patch:
            await run_in_thread(target.hardlink_to, path)
            return
        await run_in_thread(shutil.copyfile, path, target)
        await run_in_thread(apply_patch, target, patch, size)

    def _require_space(self) -> None:
        """Keep a temporary copy, which grows during replay, from filling the volume of a live server."""
        data_dir = self._server.data_dir
        if data_dir.is_relative_to(self._server.work_dir) and get_free_bytes(data_dir) < _RESERVE_BYTES:
            raise HostEnvironmentError(
                f"replay was stopped, because {data_dir} has less than {_RESERVE_BYTES:,} bytes free. "
                "Free some space, or set postgres.salvage_dir to a larger volume"
            )

    async def _prepare_only(self, numbers: range) -> None:
        dropped = [self._prepared.pop(number) for number in list(self._prepared) if number not in numbers]
        for task in dropped:
            task.cancel()
        await asyncio.gather(*dropped, return_exceptions=True)
        await self._wal.retain(range(numbers.start - 1, numbers.stop))
        self._prepared |= {n: asyncio.create_task(self._prepare(n)) for n in numbers if n not in self._prepared}

    async def _prepare(self, number: int) -> Path:
        """Fetch a segment, and keep its replay from writing to a tablespace of another server."""
        size = self._plan.archive.segment_bytes
        records: list[WalRecord] = []
        # Such a record is shorter than a page. Replay reports an invalid record itself, if it gets that far.
        start = max(self._plan.backup.start_lsn, number * size - PAGE_BYTES)
        if await self._wal.scan(start, (number + 1) * size, "Tablespace", records.append):
            # The previous page is padding after a segment switch.
            await self._wal.scan(max(start, number * size), (number + 1) * size, "Tablespace", records.append)
        for record in records:
            match = _CREATE_TABLESPACE.match(record.description)
            if not match or record.lsn in self._patch:
                continue
            segments = {n: await self._wal.get(n) for n in range(record.lsn // size, number + 1)}
            self._patch |= build_patch(record.lsn, segments, size)
            link = self._server.data_dir / "pg_tblspc" / match[1]
            if not is_symlink(link):  # otherwise, it was created during the backup
                location = self._locate_tablespace(link.name)
                make_directory(location, self._server.user)
                link.symlink_to(location)
                self._links[link] = record.lsn
        return await self._wal.get(number)


@asynccontextmanager
async def open_recovery(
    repository: Repository,
    installation: Installation,
    user: OsUser | None,
    work_dir: Path,
    progress: StageCallback,
    data_dir: Path | None = None,
) -> AsyncIterator[Recovery]:
    """Yield a restore that owns ``work_dir``: it is emptied first, also after a crash, and removed afterwards.

    ``user`` runs the server and must be able to reach ``work_dir``. ``data_dir`` is inside it by default, and is
    otherwise kept. Raises `BackupError`, and `HostEnvironmentError` also for any `OSError` in the block.
    """
    cluster = repository.record.cluster
    if installation.major != cluster.major:
        raise HostEnvironmentError(
            f"the backups of {cluster.name} need PostgreSQL {cluster.major}, but {installation.bin_dir} has version "
            f"{installation.major}: install that version, or set HOLDFAST_PG_BINDIR or postgres.bin_dir"
        )
    archive = await read_archive(repository)
    async with (
        open_isolated_server(installation, user, work_dir, data_dir) as server,
        open_archived_wal(archive, repository.engine.fetch_wal, installation, server.work_dir / "wal") as wal,
    ):
        recovery = Recovery(repository, wal, server, progress)
        async with recovery.pins:
            yield recovery


async def find_programs(repository: Repository, instance: Instance) -> Installation:
    """Return the node's installation that can restore a repository's backups. Raises `HoldfastError`."""
    major = repository.record.cluster.major
    if major == instance.installation.major:
        return instance.installation
    return await run_in_thread(require_installation, instance.settings, instance.state_dir, major)
