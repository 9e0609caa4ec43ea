"""Read-only access to a repository that pgBackRest wrote without Holdfast, and that has none of Holdfast's records."""

from collections.abc import Collection
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import ClassVar

from holdfast.core.model.archive import ArchiveState
from holdfast.core.model.errors import BackupError, ConfigurationError, RepositoryDamageError
from holdfast.features.backup.keys import read_passphrase
from holdfast.features.backup.pgbackrest import PgBackRest
from holdfast.features.backup.planning import Archive
from holdfast.features.backup.repository import CommittedHistory, Repository, prepare_engine
from holdfast.features.backup.settings import BackupSettings
from holdfast.features.backup.store import open_store
from holdfast.features.backup.types import BackupRecord, ClusterIdentity, RepositoryRecord, VerificationRecord
from holdfast.postgres.wal.timelines import format_history_name, parse_segment_number
from holdfast.system.disk import run_on_disk_thread

_OLDEST_MAJOR = 14


@dataclass(frozen=True, slots=True)
class PlainRepository(Repository):
    """A stanza, with the history of the timeline to restore."""

    is_plain: ClassVar[bool] = True

    history: CommittedHistory

    async def read_history(self) -> CommittedHistory:
        return self.history

    async def read_archive_state(self, timelines: Collection[int] | None = None) -> ArchiveState | None:
        return None

    async def require_present(self) -> None:
        await self.engine.list_backups()

    async def list_backups(self) -> list[BackupRecord]:
        return await self.engine.list_backups()

    async def list_wal(self) -> set[str]:
        return {name for name in await self.engine.list_wal() if int(name[:8], 16) <= self.history.timeline}

    async def list_verifications(self) -> dict[str, VerificationRecord]:
        return {}


async def list_stanzas(settings: BackupSettings) -> list[str]:
    """Return the stanzas at the top of a repository; this needs no key. Raises `BackupError`."""
    store = open_store(settings)
    return await store.list_directories("backup") if "backup" in await store.list_directories() else []


async def open_plain_repository(
    settings: BackupSettings, stanza: str | None, timeline: int | None, work_dir: Path
) -> Repository:
    """Open a stanza, by default the only one, for a restore along ``timeline``, by default the newest.

    Raises `ConfigurationError` if the key is wrong or a default is ambiguous, `HostEnvironmentError` and `BackupError`.
    """
    stanzas = await list_stanzas(settings)
    matches = [name for name in stanzas if stanza in (None, name)]
    if len(matches) != 1:
        problem = "several stanzas" if matches else f"no stanza {stanza}"
        raise ConfigurationError(f"{settings.repository} has {problem}. Choose one with --stanza: {', '.join(stanzas)}")
    await prepare_engine(settings, _OLDEST_MAJOR, work_dir)
    engine = PgBackRest(settings, open_store(settings), await read_passphrase(settings), work_dir, matches[0])
    try:
        database = await engine.read_database()
    except RepositoryDamageError as error:
        raise ConfigurationError(
            f"wrong key for {settings.repository}, or its backup.info is damaged. If it is encrypted, --key-file must "
            "name a file with the value of repo-cipher-pass; otherwise, omit the key"
        ) from error
    await prepare_engine(settings, database.major, work_dir)
    backups = await engine.list_backups()
    segments = await engine.list_wal()
    if not backups or not segments:
        raise BackupError(f"stanza {engine.stanza} has no online backup with archived WAL: see `pgbackrest info`")
    newest = max(int(max(segments)[:8], 16), max(await engine.list_timelines(), default=1))
    history = await _read_history(engine, timeline or newest, backups)
    archive = Archive(history, await _measure_segment(engine, segments), frozenset(segments), tuple(backups))
    if timeline is None:
        _require_unambiguous(archive)
    identifier = str(database.system_identifier)
    cluster = ClusterIdentity(engine.stanza, identifier, identifier, database.major, archive.segment_bytes)
    return PlainRepository(RepositoryRecord(cluster, engine.name, backups[0].started_ms), engine.store, engine, history)


async def _read_history(engine: PgBackRest, timeline: int, backups: list[BackupRecord]) -> CommittedHistory:
    path = engine.work_dir / format_history_name(timeline)
    if await engine.fetch_wal(path.name, path):
        return CommittedHistory(timeline, await run_on_disk_thread(partial(path.read_text, errors="replace")))
    if all(backup.timeline >= timeline for backup in backups):  # archiving began on this timeline
        return CommittedHistory(timeline, "")
    raise BackupError(f"{path.name} is missing from stanza {engine.stanza}: choose another --timeline")


async def _measure_segment(engine: PgBackRest, segments: set[str]) -> int:
    """Return the size in bytes of a segment, which pgBackRest does not record."""
    path = engine.work_dir / "segment"
    for name in sorted(segments, reverse=True):
        try:
            if await engine.fetch_wal(name, path):
                return (await run_on_disk_thread(path.stat)).st_size
        except RepositoryDamageError:
            continue
    raise RepositoryDamageError(f"no WAL segment of stanza {engine.stanza} is readable: see `pgbackrest verify`")


def _require_unambiguous(archive: Archive) -> None:
    """Refuse a newest timeline that may be that of a test restore, beside which the real cluster has continued."""
    furthest, name = max((parse_segment_number(name, archive.segment_bytes), name) for name in archive.segments)
    if archive.backups[-1] not in archive.usable_backups:
        other = archive.backups[-1].timeline
    elif furthest not in archive.numbers:
        other = int(name[:8], 16)
    else:
        return
    raise ConfigurationError(
        f"the timeline to restore is ambiguous: {archive.history.timeline} is the newest, but {other} has later WAL or "
        "a later backup. Name the timeline of the last real primary with --timeline"
    )
