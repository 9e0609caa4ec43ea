"""Operator functions for the work after an in-place upgrade. They run while the cluster serves, and can be repeated.

Each returns notices for the operator, and raises `HoldfastError`.
"""

from holdfast.api.client import ClusterClient
from holdfast.api.procedure.types import Progress
from holdfast.core.model.errors import BackupError, ConfigurationError
from holdfast.features.backup.operations import create_backup, fetch_listing, read_summary
from holdfast.features.backup.types import NOT_CONFIGURED, BackupKind
from holdfast.features.upgrade.inspection import CopySource
from holdfast.features.upgrade.local.queries import UpgradedDatabase
from holdfast.features.upgrade.preflight import open_primary


async def update_databases(cluster: ClusterClient, progress: Progress) -> list[str]:
    """Collect planner statistics, first coarse ones for all databases, and update the extensions."""
    notices = []
    async with open_primary(cluster) as (_, worker):
        names = (await (await worker.open(CopySource, "postgres")).read_server()).databases
        progress("collecting coarse statistics for the tables that have none")
        for name in names:
            await (await worker.open(UpgradedDatabase, name)).analyze_missing()
        for name in names:
            progress(f"updating the extensions and the statistics of database {name}")
            database = await worker.open(UpgradedDatabase, name)
            remaining = [*await database.update_extensions(), *await database.analyze_all()]
            notices += [f"in database {name}, {notice}" for notice in remaining]
    return notices


async def back_up(cluster: ClusterClient, progress: Progress) -> list[str]:
    """Take a full backup in each repository that is in use, unless it can already restore the new version."""
    notices = []
    failures = []
    for number in (1, 2):
        try:
            if await read_summary(cluster, number) is not None:
                notices += await _back_up_to(cluster, number, progress)
        except (BackupError, ConfigurationError) as error:
            if NOT_CONFIGURED not in str(error):  # the summary outlasts the setting
                failures.append(f"repository {number} cannot restore the new version yet: {error}")
    if failures:
        raise BackupError("; ".join(failures))
    return list(dict.fromkeys(notices))


async def _back_up_to(cluster: ClusterClient, number: int, progress: Progress) -> list[str]:
    reported = set()

    def report(phase: str, fraction: float | None) -> None:
        line = f"repository {number}: {phase}" + (f" ({int(4 * fraction) * 25} %)" if fraction else "")
        if line not in reported:
            reported.add(line)
            progress(line)

    listing = await fetch_listing(cluster, number)
    if not any(window.missing_segment is None for window in listing.windows):
        backup = await create_backup(cluster, BackupKind.FULL, (), report, repo=number)
        report(f"backup {backup.label} is complete", None)
    return ["keep the old version's programs until its backups have expired"] if listing.earlier else []
