"""The archiving of the old version's last WAL, which follows the upgrade so that no client waits for it."""

from dataclasses import replace
from pathlib import Path

import structlog

from holdfast.core.config.settings import NodeSettings
from holdfast.core.model.errors import BackupError
from holdfast.core.model.lsn import Lsn
from holdfast.features.backup.operations import Repository, complete_archive, open_repository
from holdfast.features.backup.settings import BackupSettings
from holdfast.features.upgrade.local.directories import FINAL_WAL_DIR, UpgradeDirectories
from holdfast.features.upgrade.local.types import FinalWal, Stage
from holdfast.postgres.layout import InstanceLayout
from holdfast.system.threads import run_in_thread

log = structlog.get_logger(__name__)


async def finish_node(settings: NodeSettings, layout: InstanceLayout, cluster_id: str) -> tuple[str, ...] | None:
    """Like `archive_final_wal`, but also delete the old version's files."""
    gaps = await archive_final_wal(settings, layout, cluster_id)
    await UpgradeDirectories(layout).clean_up()
    return gaps


async def archive_final_wal(settings: NodeSettings, layout: InstanceLayout, cluster_id: str) -> tuple[str, ...] | None:
    """Complete the old version's archives, unless another node has. Raises `HoldfastError` and `OSError`.

    Returns a message for each archive that remains incomplete, or None if this node had no reason to look.
    """
    directories = UpgradeDirectories(layout)
    progress = await run_in_thread(directories.read_progress)
    if progress.stage is not Stage.ACTIVE or progress.final_wal is None or progress.converted is None:
        return None
    name = settings.cluster.name
    failures = []
    gaps = []
    for number in progress.final_wal.repositories:
        backup = settings.get(BackupSettings).select(number)
        if backup.repository is None:
            continue
        try:
            work_dir = directories.work_dir / f"engine-{number}"
            repository = await open_repository(backup, name, cluster_id, work_dir, progress.old_major)
            if repository.record.cluster.major != progress.old_major:  # it has been recreated
                continue
            if missing := await _push(repository, directories, progress.final_wal, progress.converted.old_checkpoint):
                gaps.append(
                    f"the backups of version {progress.old_major} in repository {number} cannot be restored up to the "
                    f"upgrade, because WAL segment {missing} is missing. The new version has all data. "
                    "`holdfast backup list` shows the times that can be restored"
                )
        except BackupError as error:
            failures.append(str(error))
    if failures:
        raise BackupError(f"could not archive the last WAL of version {progress.old_major}: {'; '.join(failures)}")
    if not gaps:
        await run_in_thread(directories.write_progress, replace(progress, final_wal=None))
    return tuple(gaps)


async def _push(
    repository: Repository, directories: UpgradeDirectories, final: FinalWal, shutdown_lsn: Lsn
) -> str | None:
    """Archive the remaining segments, and return the name of the first that this node lacks, if any."""
    wal_dir = await run_in_thread(directories.find_retired_wal)

    def locate(segment_end_lsn: int) -> Path:
        return wal_dir if segment_end_lsn <= shutdown_lsn else directories.work_dir / FINAL_WAL_DIR

    missing = await complete_archive(repository, locate, final.end, final.history, final.stopped_ms)
    if missing is not None:
        log.warning("upgrade.segment_missing", segment=missing, repository=repository.store.url)
    return missing
