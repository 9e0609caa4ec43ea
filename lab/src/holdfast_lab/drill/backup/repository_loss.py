"""The drill ``repository-loss``: the first of two repositories fills and is then lost."""

import asyncio
import shutil
import time
from pathlib import Path
from typing import Final

from holdfast_lab.drill.adoption.hosts import wait_for
from holdfast_lab.drill.backup.context import BackupDrill, BackupDrillContext
from holdfast_lab.drill.backup.load import read_commits
from holdfast_lab.drill.errors import FaultInjectionError
from holdfast_lab.drill.hosts.volumes import fill_volume, mount_small_volume

_VOLUME_MB: Final = 64


async def _run(context: BackupDrillContext) -> None:
    if context.s3 is not None:
        raise FaultInjectionError("this drill fills a file system: omit --repository")
    first = Path(context.settings["repository"])
    async with context.load.run():
        with mount_small_volume(first, _VOLUME_MB):
            for repo in (1, 2):
                await context.run_command("backup", "create", "--repo", repo)
            context.report("the first repository fills")
            await asyncio.to_thread(fill_volume, first)
            await _check_alarm(context)
            failed = await context.try_command("backup", "create", "--dir", context.cluster.layout.root)
            context.expect("the error of a backup names the full disk", "No space left" in failed.stderr, True)
            await _use_second_repository(context)
        context.report("the first repository is lost")
        await asyncio.to_thread(shutil.rmtree, first)
        await _use_second_repository(context)
    primary = await context.wait_for_primary()
    await context.fetch(primary, "BEGIN; LOCK counter; COMMIT")  # waits for the writers' last statements
    expected = await read_commits(await context.cluster.direct_dsn(primary))
    await _wait_until_archived(context, primary)
    await context.run_command("backup", "verify", "--repo", 2)
    await context.cluster.stop()

    restored = await context.restore("--repo", 2)
    context.report(f"the second repository restored {len(restored)} of {len(expected)} commits")
    context.result.lost = len(context.load.acknowledged.keys() - {commit.id for commit in restored})
    context.expect("acknowledged commits that the restore lacks", context.result.lost, 0)
    context.expect("the restore has exactly the source's commits", restored == expected, True)


async def _check_alarm(context: BackupDrillContext) -> None:
    client = context.cluster.agent_client(await context.wait_for_primary())

    async def list_alarms() -> list[str]:
        return [f.message for f in (await client.fetch_report()).findings if f.code == "wal_archive_failing"]

    async def has_alarm() -> bool:
        return bool(await list_alarms())

    await wait_for(has_alarm, "the alarm")
    context.expect("alarms about the second repository", [m for m in await list_alarms() if "repository 2" in m], [])


async def _use_second_repository(context: BackupDrillContext) -> None:
    """Check that commits, a failover, archiving, a backup and a restore point all continue."""
    await context.load.wait_for_commits()
    old = await context.wait_for_primary()
    context.report(f"killing PostgreSQL on {old}")
    await context.cluster.kill_postgres(old)

    async def has_successor() -> bool:
        return await context.cluster.find_serving_primary() not in (None, old)

    await wait_for(has_successor, f"a successor of {old}")
    await context.load.wait_for_commits()
    await _wait_until_archived(context, await context.wait_for_primary())
    await context.run_command("backup", "create", "--type=incremental", "--repo", 2)
    await context.run_command("backup", "mark", "outage")
    await context.load.wait_for_commits()


async def _wait_until_archived(context: BackupDrillContext, primary: str) -> None:
    now_ms = time.time() * 1000

    async def is_archived() -> bool:
        report = (await context.cluster.fetch_reports())[primary]
        state = None if report is None else report.second_archive
        return state is not None and (state.archived_until_ms or 0) > now_ms

    await wait_for(is_archived, f"{primary} to archive to the second repository")


REPOSITORY_LOSS: Final = BackupDrill(
    "repository-loss",
    "Loss of one of two repositories",
    "The first repository's file system fills under load and is then removed. The primary is killed in each phase.",
    "Commits continue, and the second repository, which has another key, restores every one of them.",
    _run,
    scenarios=("C1",),
    needs_hosts=True,
    has_second_repository=True,
)
