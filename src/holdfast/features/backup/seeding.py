"""Creation of a standby's data directory from the repository, which spares the primary a base backup."""

import asyncio
import shutil
from contextlib import suppress
from pathlib import Path

from holdfast.core.model.errors import BackupError, HoldfastError
from holdfast.features.backup.archived_wal import open_archived_wal, read_archive
from holdfast.features.backup.archiver import Archiver, ArchivingAgent
from holdfast.features.backup.planning import Archive, RestoreTarget, choose_backup
from holdfast.features.backup.repository import Repository
from holdfast.features.backup.settings import BackupPolicy
from holdfast.features.backup.types import BackupRecord
from holdfast.postgres.instance import Instance
from holdfast.postgres.layout import get_free_bytes
from holdfast.postgres.programs import run_program
from holdfast.postgres.rejoin import ProgressCallback
from holdfast.postgres.volumes import is_empty, remove_entry
from holdfast.postgres.wal.timelines import format_history_name, write_placeholders
from holdfast.system.files import change_owner, make_directory, write_atomically
from holdfast.system.threads import run_in_thread

_BATCH_SEGMENTS = 16
_STALL_TIMEOUT_S = 600


class Seeder:
    """The alternative to pg_basebackup that the policy's ``seed_from_backup`` selects."""

    def __init__(self, agent: ArchivingAgent, instance: Instance, archiver: Archiver) -> None:
        self._agent = agent
        self._instance = instance
        self._archiver = archiver
        self._used_label: str | None = None

    async def seed(self, data_dir: Path, wal_dir: Path, progress: ProgressCallback) -> bool:
        """Implement `holdfast.postgres.rejoin.Seed`. A failure is recorded as an event."""
        if not self._agent.policy.get(BackupPolicy).seed_from_backup or self._archiver.is_standby_region:
            return False
        instance = self._instance
        timeout = asyncio.timeout(_STALL_TIMEOUT_S)
        reported = None

        def report(stage: str, fraction: float | None) -> None:
            nonlocal reported
            if (stage, fraction) != reported and not timeout.expired():
                reported = stage, fraction
                timeout.reschedule(asyncio.get_running_loop().time() + _STALL_TIMEOUT_S)
                progress(stage, fraction)

        try:
            async with timeout:
                repository = await self._archiver.get_repository()
                archive = await read_archive(repository)
                if archive.history.timeline != self._agent.epoch:  # the backup could contain discarded WAL
                    raise BackupError(f"the primary of epoch {self._agent.epoch} has not archived anything yet")
                backup, _ = choose_backup(archive, RestoreTarget())
                if backup.label == self._used_label:  # the first copy may have been unable to stream
                    raise BackupError(f"this node has already been seeded from backup {backup.label}")
                self._used_label = backup.label
                async with repository.pin(backup.label):
                    reused_files = await self._restore(repository, backup, data_dir, wal_dir, report)
            result = await run_program(instance.installation, ["initdb", "--sync-only", str(data_dir)], instance.user)
            if result.status != 0:
                raise BackupError(f"could not flush {data_dir} to disk: {result.last_error}")
        except (HoldfastError, OSError) as error:
            reason = str(error) or f"no progress for {_STALL_TIMEOUT_S} s"
            self._agent.event_log.record("seed.failed", self._agent.epoch, error=reason)
            for directory in (wal_dir, data_dir):
                await run_in_thread(remove_entry, directory)
            return False
        self._agent.event_log.record("seed.done", self._agent.epoch, label=backup.label, reused_files=reused_files)
        return True

    async def _restore(
        self, repository: Repository, backup: BackupRecord, data_dir: Path, wal_dir: Path, progress: ProgressCallback
    ) -> int:
        """Return the number of files that did not have to be read from the repository."""
        instance = self._instance
        stage = f"restoring backup {backup.label}"
        make_directory(data_dir, instance.user)
        if backup.size_bytes > get_free_bytes(data_dir):
            raise BackupError(f"{data_dir} has too little free space for backup {backup.label}")
        is_delta = await self._copy_old_files(data_dir, backup, progress)
        reused_files = await repository.engine.restore(
            backup.label,
            data_dir,
            data_dir / "tablespaces",
            lambda f: progress(stage, f),
            is_delta=is_delta,
            working_dir=instance.layout.agent_dir,
        )
        if not is_empty(data_dir / "pg_tblspc"):
            raise BackupError(f"backup {backup.label} has tablespaces")
        for name in ("tablespaces", "tablespace_map", "postmaster.pid", "pg_wal"):
            remove_entry(data_dir / name)
        for directory in (wal_dir, wal_dir / "archive_status"):
            make_directory(directory, instance.user)
        if wal_dir.parent != data_dir:
            (data_dir / "pg_wal").symlink_to(wal_dir)
        # The archive has grown meanwhile, and the primary may have only the WAL that follows it.
        archive = await read_archive(repository)
        await self._fetch_wal(repository, archive, backup, wal_dir, progress)
        if (timeline := archive.history.timeline) > 1:
            write_atomically(wal_dir / format_history_name(timeline), archive.history.text, None)
            write_placeholders(wal_dir, timeline + 1, None, archived=False)
        for directory in (data_dir, wal_dir):
            await run_in_thread(change_owner, directory, instance.user)
        return reused_files

    async def _copy_old_files(self, data_dir: Path, backup: BackupRecord, progress: ProgressCallback) -> bool:
        """Copy the node's tables as the base of a delta restore, and return whether it has any.

        The originals remain intact until the new directory is complete. pgBackRest compares the checksum of each
        file, so a damaged or incomplete copy is harmless.
        """
        old_dir = self._instance.layout.data_dir
        paths = await run_in_thread(lambda: sorted(old_dir.glob("base/[0-9]*/*")))
        copied_bytes = 0
        for done, path in enumerate(paths):
            progress("copying this node's files", done / len(paths))
            target = data_dir / path.relative_to(old_dir)
            with suppress(OSError):
                copied_bytes += path.lstat().st_size
                if copied_bytes > backup.size_bytes:  # only that much space is known to be free
                    break
                target.parent.mkdir(0o700, parents=True, exist_ok=True)
                await run_in_thread(shutil.copyfile, path, target, follow_symlinks=False)
        if paths:  # pgBackRest recognizes a data directory by this file
            (data_dir / "PG_VERSION").touch()
        return bool(paths)

    async def _fetch_wal(
        self, repository: Repository, archive: Archive, backup: BackupRecord, wal_dir: Path, progress: ProgressCallback
    ) -> None:
        _, window = choose_backup(archive, RestoreTarget(), backup.label)
        numbers = range(backup.start_lsn // archive.segment_bytes, window.end_lsn // archive.segment_bytes)
        if len(numbers) * archive.segment_bytes > get_free_bytes(wal_dir):
            raise BackupError(f"{wal_dir} has too little free space for the WAL since backup {backup.label}")
        fetch = repository.engine.fetch_wal
        installation = self._instance.installation
        async with open_archived_wal(archive, fetch, installation, wal_dir / "incoming") as wal:
            for done, number in enumerate(numbers):
                progress("fetching archived WAL", done / len(numbers))
                ahead = numbers[done : done + _BATCH_SEGMENTS]
                await wal.retain(ahead)
                wal.prefetch(ahead)
                (await wal.get(number)).rename(wal_dir / archive.get_segment_name(number))
