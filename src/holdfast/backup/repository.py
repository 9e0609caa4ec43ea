"""One cluster's part of a backup repository. A restore needs nothing else, not even the DCS.

Layout below ``<repository>/<cluster name>-<cluster ID>/``:

- ``repository.json``: the `RepositoryRecord`
- ``timelines/``: the history file of each committed epoch; the newest one defines which WAL is valid. A demoted region
  adds the other region's as ``<its own newest timeline>_<timeline>.history``, because that timeline can be lower
- ``progress/``: the `ArchiveState` of each epoch
- ``backups/``, ``verifications/``: one record per backup
- ``<engine name>/``: backups and WAL in the engine's own format
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TypeVar

from holdfast.backup.engines.barman import Barman
from holdfast.backup.engines.interface import BackupSource, Engine, EngineContext
from holdfast.backup.engines.pgbackrest import PgBackRest
from holdfast.backup.keys import generate_wrapped_key, read_passphrase, unwrap_key
from holdfast.backup.store import ObjectStore, open_store
from holdfast.backup.types import (
    REPOSITORY_FORMAT,
    BackupRecord,
    ClusterIdentity,
    RepositoryRecord,
    VerificationRecord,
)
from holdfast.config.settings import BackupSettings
from holdfast.model.archive import ArchiveState
from holdfast.model.errors import BackupError, ConfigurationError, HostEnvironmentError, StoredStateError
from holdfast.model.json_record import JsonRecord, check_format
from holdfast.model.lsn import TimelineHistory
from holdfast.postgres.wal.timelines import format_history_name, parse_history
from holdfast.system.disk import run_on_disk_thread

RecordT = TypeVar("RecordT", bound=JsonRecord)
ENGINES: dict[str, type[Engine]] = {engine.name: engine for engine in (PgBackRest, Barman)}
"""In order of preference."""
_RECORD_NAME = "repository.json"


@dataclass(frozen=True, slots=True)
class CommittedHistory:
    """The newest committed timeline, with the content of its history file (empty for timeline 1)."""

    timeline: int
    text: str
    superseded: int = 0
    """If ``timeline`` is the other region's, the newest timeline that this region had archived, and otherwise 0."""

    @property
    def switches(self) -> TimelineHistory:
        return parse_history(self.text)


@dataclass(frozen=True, slots=True)
class Repository:
    """An open repository. ``store`` encrypts if the repository does. Every method raises `BackupError`."""

    record: RepositoryRecord
    store: ObjectStore
    engine: Engine

    async def write_history(self, history: CommittedHistory) -> None:
        """Record that an epoch has committed. A late write by a deposed primary is harmless, being for an older one."""
        prefix = f"{history.superseded:08X}_" if history.superseded else ""
        await self.store.put(f"timelines/{prefix}{format_history_name(history.timeline)}", history.text.encode())

    async def read_history(self) -> CommittedHistory | None:
        """Return the newest committed timeline, or None if nothing has been archived."""
        name = max(await self.store.list_objects("timelines"), default=None)
        text = None if name is None else await self.store.get(name)
        if name is None or text is None:
            return None
        superseded, _, timeline = Path(name).stem.rpartition("_")
        return CommittedHistory(int(timeline, 16), text.decode(errors="replace"), int(superseded or "0", 16))

    async def write_archive_state(self, state: ArchiveState) -> None:
        """Record the archiver's progress. Each timeline has its own object, so a deposed primary cannot lower it."""
        await self.store.put(f"progress/{state.timeline:08X}.json", state.to_json())

    async def read_archive_state(self, timelines: Collection[int] | None = None) -> ArchiveState | None:
        """Return the state of the newest timeline that has one, optionally among ``timelines``."""
        names = await self.store.list_objects("progress")
        name = max((n for n in names if timelines is None or int(Path(n).stem, 16) in timelines), default=None)
        return None if name is None else await _read_record(self.store, name, ArchiveState)

    async def require_present(self) -> None:
        """Raise unless the repository is reachable, and has been neither removed nor recreated."""
        if await _read_record(replace(self.store, key=None), _RECORD_NAME, RepositoryRecord) != self.record:
            raise BackupError(
                f"{self.store.url} is missing or has been replaced: check that backup.repository is mounted"
            )

    async def add_backup(self, backup: BackupRecord) -> None:
        await self.store.put(f"backups/{backup.label}.json", backup.to_json())

    async def list_backups(self) -> list[BackupRecord]:
        """Return the complete backups, oldest first."""
        return sorted(await self._read_records("backups", BackupRecord), key=lambda b: (b.finished_ms, b.label))

    async def add_verification(self, verification: VerificationRecord) -> None:
        await self.store.put(f"verifications/{verification.label}.json", verification.to_json())

    async def list_verifications(self) -> dict[str, VerificationRecord]:
        """Return the most recent verification of each backup, by label."""
        return {record.label: record for record in await self._read_records("verifications", VerificationRecord)}

    async def remove_records(self, label: str) -> None:
        """Remove a backup's records. Do this before removing its files, so that no record names missing files."""
        for directory in ("backups", "verifications"):
            await self.store.delete(f"{directory}/{label}.json")

    async def _read_records(self, directory: str, record_type: type[RecordT]) -> list[RecordT]:
        records = [await _read_record(self.store, n, record_type) for n in await self.store.list_objects(directory)]
        return [record for record in records if record is not None]


async def list_clusters(settings: BackupSettings) -> list[RepositoryRecord]:
    """Return the clusters in a repository, oldest first; this needs no key. Raises `BackupError`."""
    top = open_store(settings)
    names = await top.list_top_directories()
    records = [await _read_record(top.descend(name), _RECORD_NAME, RepositoryRecord) for name in names if "-" in name]
    return sorted(filter(None, records), key=lambda record: record.created_ms)


async def has_cluster(settings: BackupSettings, name: str, cluster_id: str) -> bool:
    """Return whether a backup of a cluster was ever started; this needs no key. Raises `BackupError`."""
    return await open_store(settings).descend(f"{name}-{cluster_id}").get(_RECORD_NAME) is not None


async def open_repository(settings: BackupSettings, name: str, cluster_id: str, work_dir: Path) -> Repository:
    """Open the backups of a cluster. ``work_dir`` is a private local directory for the engine.

    Raises `BackupError` if the repository is unreachable or lacks the cluster, `ConfigurationError` if the key is
    wrong, and `HostEnvironmentError` if the engine is not installed.
    """
    store = open_store(settings).descend(f"{name}-{cluster_id}")
    record = await _read_record(store, _RECORD_NAME, RepositoryRecord)
    if record is None:
        raise BackupError(
            f"the repository has no backups of this cluster: {store.url}/{_RECORD_NAME} does not exist. "
            "Check that backup.repository is mounted and is the same on every node, or take a first backup"
        )
    return await _attach(settings, store, record, work_dir)


async def create_repository(
    settings: BackupSettings, cluster: ClusterIdentity, source: BackupSource, work_dir: Path
) -> Repository:
    """Open the backups of a cluster, creating its part of the repository if necessary. See `open_repository`."""
    store = open_store(settings).descend(f"{cluster.name}-{cluster.cluster_id}")
    record = await _read_record(store, _RECORD_NAME, RepositoryRecord)
    if record is None:
        engine = await _choose_engine(settings, cluster.major, settings.engine)
        passphrase = await read_passphrase(settings)
        wrapped_key = None if passphrase is None else await asyncio.to_thread(generate_wrapped_key, passphrase)
        record = RepositoryRecord(cluster, engine.name, round(time.time() * 1000), wrapped_key)
        await store.put(_RECORD_NAME, record.to_json())
    repository = await _attach(settings, store, record, work_dir)
    await repository.engine.initialize(source)
    return repository


async def _attach(settings: BackupSettings, store: ObjectStore, record: RepositoryRecord, work_dir: Path) -> Repository:
    passphrase = await read_passphrase(settings)
    if record.wrapped_key is None and passphrase is not None:
        raise ConfigurationError(
            f"a backup key is configured, but {store.url} is not encrypted: remove the key, or use a new repository"
        )
    if record.wrapped_key is not None:
        if passphrase is None:
            raise ConfigurationError(f"{store.url} is encrypted: set backup.key_file or backup.key_command")
        key = await asyncio.to_thread(unwrap_key, record.wrapped_key, passphrase)
        if key is None:
            raise ConfigurationError(f"wrong key for {store.url}: use the passphrase that it was created with")
        store = replace(store, key=key)
    engine = await _choose_engine(settings, record.cluster.major, record.engine)
    try:
        await run_on_disk_thread(partial(work_dir.mkdir, 0o700, parents=True, exist_ok=True))
    except OSError as error:
        raise HostEnvironmentError(f"could not create {work_dir}: {error.strerror}. Check its parent") from error
    store = replace(store, marker=store.prefix + _RECORD_NAME)
    context = EngineContext(settings, record.cluster, store.descend(engine.name), passphrase, work_dir)
    return Repository(record, store, engine(context))


async def _choose_engine(settings: BackupSettings, major: int, name: str) -> type[Engine]:
    problems = []
    for engine in ENGINES.values():
        if name in ("auto", engine.name):
            problem = await engine.find_problem(settings, major)
            if problem is None:
                return engine
            problems.append(problem)
    raise HostEnvironmentError("no backup engine is usable. " + ". ".join(problems or [f"{name} is unknown"]))


async def _read_record(store: ObjectStore, name: str, record_type: type[RecordT]) -> RecordT | None:
    raw = await store.get(name)
    if raw is None:
        return None
    try:
        check_format(raw, "repository", REPOSITORY_FORMAT, "use the version of Holdfast that wrote it")
        return record_type.from_json(raw)
    except StoredStateError as error:
        raise BackupError(f"could not read {store.url}/{name}: {error}") from error
