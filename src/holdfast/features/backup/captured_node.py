"""An isolated server with the state of a failed node, including the commits that the failover discarded."""

import asyncio
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from pathlib import Path

from holdfast.core.model.errors import BackupError, ConfigurationError, HostEnvironmentError
from holdfast.core.model.formatting import format_bytes
from holdfast.core.model.lsn import Lsn, WalPosition
from holdfast.features.backup.archived_wal import ArchivedWal, open_archived_wal, read_archive
from holdfast.features.backup.planning import Archive, RestorePlan, RestoreTarget, StopPoint, choose_backup
from holdfast.features.backup.recovery import Recovery
from holdfast.features.backup.repository import CommittedHistory, Repository
from holdfast.features.backup.types import StageCallback
from holdfast.features.incident.types import CaptureFileKind, CaptureManifest
from holdfast.postgres.installation import Installation
from holdfast.postgres.isolated_server import REPLAY_SETTINGS, IsolatedServer, open_isolated_server
from holdfast.postgres.layout import InstanceLayout, read_system_identifier
from holdfast.postgres.process import Postmaster
from holdfast.postgres.snapshots import compute_min_free_bytes, require_self_contained
from holdfast.postgres.wal.control_file import ControlFile, WalEndFinder, read_control
from holdfast.postgres.wal.timelines import format_history_name, parse_segment_number
from holdfast.system.account import OsUser
from holdfast.system.directory_copy import copy_tree
from holdfast.system.file_status import find_paths, path_exists
from holdfast.system.files import change_owner
from holdfast.system.tasks import cancel_and_wait
from holdfast.system.threads import run_in_thread

_SPACE_INTERVAL_S = 0.1
_SETTINGS = {"default_transaction_read_only": "on"}
_EXCLUDED = ("pg_wal", "pg_replslot", "postmaster.pid", "standby.signal", "recovery.signal", "tablespace_map")
_DIRECTORIES = (
    "pg_commit_ts", "pg_dynshmem", "pg_logical/mappings", "pg_logical/snapshots", "pg_multixact/members",
    "pg_multixact/offsets", "pg_notify", "pg_replslot", "pg_serial", "pg_snapshots", "pg_stat", "pg_stat_tmp",
    "pg_subtrans", "pg_tblspc", "pg_twophase", "pg_wal",
)  # fmt: skip
"""Directories that a server needs, and that a capture lacks if they are empty or their content is temporary."""


@dataclass(frozen=True, slots=True)
class SavedNode:
    """The data directory in a capture or in a volume snapshot, which is only read."""

    data_dir: Path
    end_of_wal: WalPosition
    has_data_files: bool


async def run_while_space_lasts(work_dir: Path, work: Callable[[], Awaitable[None]]) -> None:
    """Run ``work``, but cancel it and raise `HostEnvironmentError` before the volume of ``work_dir`` is full.

    A live server may share that volume. The need is not known in advance, because a copy with reflinks takes space
    only as either server writes.
    """
    _require_space(work_dir)
    task = asyncio.ensure_future(work())
    try:
        while not task.done():
            _require_space(work_dir)
            await asyncio.wait([task], timeout=_SPACE_INTERVAL_S)
        task.result()
    finally:
        await cancel_and_wait(task)


def _require_space(work_dir: Path) -> None:
    try:
        usage = shutil.disk_usage(work_dir)
    except OSError as error:
        raise HostEnvironmentError(f"could not use {work_dir}: {error.strerror}. Choose another directory") from error
    if usage.free < (min_bytes := compute_min_free_bytes(usage.total)):
        raise HostEnvironmentError(
            f"the temporary server would leave less than {format_bytes(min_bytes)} free in {work_dir}: "
            "name a larger volume with --work-dir"
        )


def describe_capture(capture: CaptureManifest, data_dir: Path) -> SavedNode:
    """Return the node in an unpacked capture. Raises `BackupError`."""
    if capture.end_of_wal is None:
        raise BackupError(f"the capture of {capture.node} does not record its end of WAL, so it cannot be replayed")
    return SavedNode(data_dir, capture.end_of_wal, has_data_files(capture))


async def inspect_snapshot(data_dir: Path, installation: Installation) -> SavedNode:
    """Return the node in a snapshot, unless a server on its copy could reach live files. Raises `HoldfastError`."""
    data_dir = await run_in_thread(data_dir.resolve)
    if read_system_identifier(data_dir) is None:
        raise ConfigurationError(
            f"{data_dir} is not a readable data directory: name the one inside the snapshot, and run as its owner"
        )
    if (postmaster := Postmaster.find(data_dir, asyncio.Event())) is not None:
        postmaster.stop_watching()
        raise ConfigurationError(f"a server is running in {data_dir}: name the data directory inside a snapshot")
    layout = InstanceLayout(data_dir, data_dir, None)
    try:
        if (major := layout.read_major_version()) not in (None, installation.major):
            raise HostEnvironmentError(f"the snapshot needs PostgreSQL {major}: install postgresql-{major}")
        if not layout.is_complete() or path_exists(data_dir / "backup_label"):
            raise BackupError(f"{data_dir} was saved during a rewind, a clone or a restore: use an earlier snapshot")
        await run_in_thread(require_self_contained, data_dir)
        end = await WalEndFinder(installation, data_dir, None, syncs=False).find_end()
    except OSError as error:
        raise BackupError(f"could not read the snapshot: {error}") from error
    return SavedNode(data_dir, end, has_data_files=True)


def has_data_files(capture: CaptureManifest) -> bool:
    """Return whether a capture has a complete copy of the data directory, apart from WAL."""
    needed = (CaptureFileKind.CONTROL, CaptureFileKind.STATE, CaptureFileKind.DATA)
    return capture.is_finished and not any(item.kind in needed for item in capture.omitted)


@asynccontextmanager
async def start_captured_node(
    node: SavedNode,
    repository: Repository | None,
    installation: Installation,
    user: OsUser | None,
    work_dir: Path,
    progress: StageCallback,
) -> AsyncIterator[IsolatedServer]:
    """Yield a server that has replayed all WAL of ``node``, and that cannot connect to another server.

    ``repository`` supplies the backup and the WAL that the capture lacks. Raises `HoldfastError`.
    """
    source = node.data_dir
    end = node.end_of_wal
    if repository is not None and repository.record.cluster.system_identifier != read_system_identifier(source):
        raise ConfigurationError(
            f"the capture does not belong to {repository.store.url}: correct --from or --cluster-id"
        )
    control = await read_control(installation, source, None)
    archive = await _merge_archives(source / "pg_wal", end, control.segment_bytes, repository)

    async def fetch(name: str, target: Path) -> bool:
        if path_exists(source / "pg_wal" / name):
            return bool(await run_in_thread(shutil.copyfile, source / "pg_wal" / name, target))
        return repository is not None and await repository.engine.fetch_wal(name, target)

    async with (
        open_isolated_server(installation, user, work_dir) as server,
        open_archived_wal(archive, fetch, installation, server.work_dir / "wal") as wal,
    ):
        if node.has_data_files:
            await _recover_data_files(source, server, wal, control, end.lsn, progress)
        elif repository is None:
            raise ConfigurationError(
                "the capture has no data files, so a backup is needed: name the repository with --from"
            )
        else:
            backup, _ = choose_backup(archive, RestoreTarget(lsn=end.lsn))
            last = await wal.find_last(backup.start_lsn, end.lsn, None, lambda _: True, progress)
            plan = RestorePlan(archive, backup, StopPoint(last.lsn if last else end.lsn), end.lsn)
            recovery = Recovery(repository, wal, server, progress)
            await recovery.restore_files(plan)
            await recovery.replay(plan, _SETTINGS)
        yield server


async def _merge_archives(
    wal_dir: Path, end: WalPosition, segment_bytes: int, repository: Repository | None
) -> Archive:
    """Return the archive as it would be if the node's own timeline were the committed one."""
    history_file = wal_dir / format_history_name(end.timeline)
    text = history_file.read_text(errors="replace") if path_exists(history_file) else ""
    history = CommittedHistory(end.timeline, text)
    archive = Archive(history, segment_bytes, frozenset(), ()) if repository is None else await read_archive(repository)
    names = archive.segments | {path.name for path in find_paths(wal_dir, 24 * "[0-9A-F]")}
    segments = frozenset(name for name in names if parse_segment_number(name, segment_bytes) * segment_bytes < end.lsn)
    backups = tuple(backup for backup in archive.backups if backup.stop_lsn <= end.lsn)
    return replace(archive, history=history, segments=segments, backups=backups, mark=None)


async def _recover_data_files(
    source: Path, server: IsolatedServer, wal: ArchivedWal, control: ControlFile, end_lsn: Lsn, progress: StageCallback
) -> None:
    """Copy the data directory, and run crash recovery on it."""
    data_dir = server.data_dir
    size = wal.archive.segment_bytes
    numbers = range(control.redo // size, (end_lsn - 1) // size + 1)
    if missing := [wal.archive.get_segment_name(number) for number in numbers if number not in wal.archive.numbers]:
        raise BackupError(f"WAL segment {missing[0]} is not in the capture: name a repository that has it with --from")
    progress("Copying the files", 0)
    data_dir.mkdir(0o700)
    await copy_tree(source, data_dir, _EXCLUDED)
    for name in _DIRECTORIES:
        (data_dir / name).mkdir(0o700, parents=True, exist_ok=True)
    for number in numbers:
        progress("Copying the files", (number - numbers[0]) / len(numbers))
        (await wal.get(number)).rename(data_dir / "pg_wal" / wal.archive.get_segment_name(number))
    if wal.archive.history.text:
        (data_dir / "pg_wal" / format_history_name(wal.archive.history.timeline)).write_text(wal.archive.history.text)
    await run_in_thread(change_owner, data_dir, server.user)
    # Tablespaces are directories in pg_tblspc, which CREATE TABLESPACE must not replace with a link to the original.
    (data_dir / "pg_tblspc").chmod(0o500)
    try:
        server.spawn({**REPLAY_SETTINGS, **_SETTINGS})
        await server.wait_until_ready()
    finally:
        (data_dir / "pg_tblspc").chmod(0o700)
    # Crash recovery takes a bad record for the end of WAL, and then writes its checkpoint there.
    reached_lsn = (await read_control(server.installation, data_dir, server.user)).checkpoint
    if control.state != "shut down" and reached_lsn < end_lsn:
        raise BackupError(
            f"replay ended at {reached_lsn}, before the capture's end of WAL at {end_lsn}: its WAL is damaged"
        )
