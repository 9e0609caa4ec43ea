"""One cluster's part of a backup repository. A restore needs nothing else, not even the DCS.

Layout below ``<repository>/<cluster name>-<cluster ID>/``:

- ``repository.json``: the `RepositoryRecord`
- ``timelines/``: the history file of each committed epoch; the newest one defines which WAL is valid. A demoted region
  adds the other region's as ``<its own newest timeline>_<timeline>.history``, because that timeline can be lower
- ``configuration/``, ``configuration-index/``: the settings over time (`holdfast.features.backup.configuration`)
- ``progress/``: the `ArchiveState` of each epoch
- ``second-repository``: ``true`` if the cluster also archives to another repository, which can be ahead of this one
- ``backups/``, ``verifications/``: one record per backup, and a pin for each running restore
- ``gaps/``: the ranges of WAL that were never archived, as opposed to those that have disappeared
- ``retention/``: each `RetentionSetting`, as ``<time>-<days>``
- ``pgbackrest/``: backups and WAL, as an ordinary pgBackRest repository
- ``expired``: present once the physical backups of an earlier version are being removed

No WAL leads across pg_upgrade, so an in-place upgrade begins another part, ``<cluster name>-<cluster ID>.<major>/``.
"""

import asyncio
import re
import secrets
import time
from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from holdfast.core.model.archive import ArchiveState, WalGap
from holdfast.core.model.errors import (
    BackupError,
    ConfigurationError,
    HostEnvironmentError,
    RepositoryDamageError,
    StoredStateError,
)
from holdfast.core.model.json_record import JsonRecord, check_format
from holdfast.core.model.lsn import Lsn, TimelineHistory
from holdfast.core.model.retention import NO_RETENTION_SETTING, RetentionSetting
from holdfast.features.backup.engines.programs import find_pgbackrest_problem
from holdfast.features.backup.keys import generate_wrapped_key, read_passphrase, unwrap_key
from holdfast.features.backup.pgbackrest import PgBackRest
from holdfast.features.backup.settings import BackupSettings
from holdfast.features.backup.store import ObjectStore, open_store
from holdfast.features.backup.types import (
    REPOSITORY_FORMAT,
    BackupRecord,
    BackupSource,
    ClusterIdentity,
    RepositoryRecord,
    VerificationRecord,
)
from holdfast.postgres.wal.timelines import format_history_name, parse_history
from holdfast.system.disk import run_on_disk_thread

PIN_REMOVAL_TIMEOUT_S = 10
"""Time for which a restore that has ended or was cancelled waits for a repository that may hang."""


PIN_LIFETIME_S = 3 * 86400
"""Time after which the pin of a restore that was killed has no effect."""
_SECOND_NAME = "second-repository"
_PIN_NAME = re.compile(r"backups/([^.]+)\.(\d+)\.\w+\.pin")
_GAP_NAME = re.compile(r"gaps/([0-9A-F]{16})-([0-9A-F]{16})")
_HISTORY_NAME = re.compile(r"timelines/([0-9A-F]{8}_)?[0-9A-F]{8}\.history")
_PROGRESS_NAME = re.compile(r"progress/[0-9A-F]{8}\.json")
_RETENTION_NAME = re.compile(r"retention/(\d+)-(\d+)")
_RECORD_NAME = "repository.json"


class NewVersionError(BackupError):
    """A repository that has only the backups from before an upgrade."""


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
    engine: PgBackRest

    async def add_closed_gap(self, gap: WalGap) -> None:
        await self.store.put(f"gaps/{int(gap.start_lsn):016X}-{int(gap.end_lsn):016X}", b"\n")

    async def list_closed_gaps(self) -> list[WalGap]:
        """Return the gaps that the archiver has recorded, and that a backup follows."""
        matches = map(_GAP_NAME.fullmatch, await self.store.list_objects("gaps"))
        return [WalGap(Lsn(int(match[1], 16)), Lsn(int(match[2], 16))) for match in matches if match]

    async def add_retention(self, setting: RetentionSetting) -> None:
        """Record a setting. Each has its own object, so an outdated one cannot replace a newer one."""
        await self.store.put(f"retention/{setting.set_at_ms}-{setting.days}", b"\n")

    async def read_retention(self) -> RetentionSetting:
        """Return the newest setting."""
        matches = map(_RETENTION_NAME.fullmatch, await self.store.list_objects("retention"))
        return max((RetentionSetting(int(m[1]), int(m[2])) for m in matches if m), default=NO_RETENTION_SETTING)

    @asynccontextmanager
    async def pin(self, label: str) -> AsyncIterator[None]:
        """Keep a backup and the WAL after it from expiring, if this process can write to the repository."""
        # The name holds everything, because the agent may be unable to read a file that root has created.
        name = f"backups/{label}.{round(time.time()) + PIN_LIFETIME_S}.{secrets.token_hex(4)}.pin"
        with suppress(BackupError):
            await self.store.put(name, b"\n")
        try:
            yield
        finally:
            with suppress(BackupError, TimeoutError):
                async with asyncio.timeout(PIN_REMOVAL_TIMEOUT_S):
                    await self.store.delete(name)

    async def list_pinned(self) -> set[str]:
        """Return the labels of the backups that are being restored."""
        matches = map(_PIN_NAME.fullmatch, await self.store.list_objects("backups"))
        return {match[1] for match in matches if match and int(match[2]) > time.time()}

    async def write_history(self, history: CommittedHistory) -> None:
        """Record that an epoch has committed. A late write by a deposed primary is harmless, being for an older one."""
        prefix = f"{history.superseded:08X}_" if history.superseded else ""
        await self.store.put(f"timelines/{prefix}{format_history_name(history.timeline)}", history.text.encode())

    async def read_history(self) -> CommittedHistory | None:
        """Return the newest committed timeline, or None if nothing has been archived."""
        name = max(filter(_HISTORY_NAME.fullmatch, await self.store.list_objects("timelines")), default=None)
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
        names = filter(_PROGRESS_NAME.fullmatch, await self.store.list_objects("progress"))
        name = max((n for n in names if timelines is None or int(Path(n).stem, 16) in timelines), default=None)
        try:
            return None if name is None else await _read_record(self.store, name, ArchiveState)
        except RepositoryDamageError as error:
            hint = "Without a copy, remove the file; a restore then cannot tell whether the newest WAL is missing"
            raise RepositoryDamageError(f"{error}. {hint}") from error

    async def has_second(self) -> bool:
        """Return whether the cluster had two repositories when an archiver last began to write to this one."""
        return await self.store.get(_SECOND_NAME) not in (None, b"false")

    async def record_second(self, has_second: bool) -> None:
        if has_second != await self.has_second():
            await self.store.put(_SECOND_NAME, b"true" if has_second else b"false")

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
        backups, unreadable = await self._read_records("backups", BackupRecord)
        if unreadable:  # a record only confirms what pgBackRest also knows
            backups += [backup for backup in await self.engine.list_backups() if backup.label in unreadable]
        return sorted(backups, key=lambda backup: (backup.finished_ms, backup.label))

    async def list_recorded_labels(self) -> set[str]:
        """Return the labels of the backups that have a record, even a damaged one."""
        return {Path(name).stem for name in await self.store.list_objects("backups") if name.endswith(".json")}

    async def add_verification(self, verification: VerificationRecord) -> None:
        await self.store.put(f"verifications/{verification.label}.json", verification.to_json())

    async def list_verifications(self) -> dict[str, VerificationRecord]:
        """Return the most recent verification of each backup, by label."""
        records, _ = await self._read_records("verifications", VerificationRecord)
        return {record.label: record for record in records}

    async def remove_records(self, label: str) -> None:
        """Remove a backup's records. Do this before removing its files, so that no record names missing files."""
        for directory in ("backups", "verifications"):
            for name in await self.store.list_objects(directory):
                if name.startswith(f"{directory}/{label}."):
                    await self.store.delete(name)

    async def _read_records[RecordT: JsonRecord](
        self, directory: str, record_type: type[RecordT]
    ) -> tuple[list[RecordT], set[str]]:
        """Return the records, and the labels of the damaged ones, which must not prevent a restore."""
        records = []
        unreadable = set()
        for name in await self.store.list_objects(directory):
            try:
                if name.endswith(".json"):
                    records.append(await _read_record(self.store, name, record_type))
            except RepositoryDamageError:
                unreadable.add(Path(name).stem)
        return [record for record in records if record is not None], unreadable


async def list_clusters(settings: BackupSettings, cluster_id: str | None = None) -> list[RepositoryRecord]:
    """Return the clusters in a repository, oldest first; this needs no key. Raises `BackupError`.

    With ``cluster_id``, other clusters are omitted if their record is damaged.
    """
    top = open_store(settings)
    records = []
    for name in await top.list_directories():
        try:
            if "-" in name:
                records.append(await _read_record(top.descend(name), _RECORD_NAME, RepositoryRecord))
        except RepositoryDamageError:
            if cluster_id is None or name.rpartition("-")[2].partition(".")[0] == cluster_id.partition(".")[0]:
                raise
    return sorted(filter(None, records), key=lambda record: record.created_ms)


async def _find_part_id(settings: BackupSettings, name: str, cluster_id: str, major: int | None) -> str:
    """Return the ID under which the repository has, or will have, the backups of version ``major``."""
    if major is None:
        return cluster_id
    top = open_store(settings)
    versioned_id = f"{cluster_id}.{major}"
    if await top.get(f"{name}-{versioned_id}/{_RECORD_NAME}") is not None:
        return versioned_id
    first = await _read_record(top.descend(f"{name}-{cluster_id}"), _RECORD_NAME, RepositoryRecord)
    return versioned_id if first is not None and first.cluster.major < major else cluster_id


async def has_cluster(settings: BackupSettings, name: str, cluster_id: str, major: int) -> bool:
    """Return whether a backup of a cluster was ever started; this needs no key. Raises `BackupError`."""
    for part_id in (cluster_id, f"{cluster_id}.{major}"):
        if await open_store(settings).descend(f"{name}-{part_id}").get(_RECORD_NAME) is not None:
            return True
    return False


async def open_repository(
    settings: BackupSettings, name: str, cluster_id: str, work_dir: Path, major: int | None = None
) -> Repository:
    """Open the backups of a cluster. ``work_dir`` is a private local directory for the engine.

    ``cluster_id`` is that of a `RepositoryRecord` or, with ``major``, that of the cluster state.
    Raises `BackupError` if the repository is unreachable or lacks the cluster, `ConfigurationError` if the key is
    wrong, and `HostEnvironmentError` if the engine is not installed.
    """
    part_id = await _find_part_id(settings, name, cluster_id, major)
    store = open_store(settings).descend(f"{name}-{part_id}")
    record = await _read_record(store, _RECORD_NAME, RepositoryRecord)
    if record is None and part_id != cluster_id:
        raise NewVersionError(f"the repository has no backup of PostgreSQL {major}: run `holdfast backup create`")
    if record is None:
        raise BackupError(
            f"the repository has no backups of this cluster: {store.url}/{_RECORD_NAME} does not exist. "
            "Check that backup.repository is mounted and is the same on every node, or take a first backup"
        )
    if (record.cluster.name, record.cluster.cluster_id) != (name, part_id):
        raise RepositoryDamageError(f"{store.url}/{_RECORD_NAME} describes another cluster. Put it back from a copy")
    return await _attach(settings, store, record, work_dir)


async def create_repository(
    settings: BackupSettings, cluster: ClusterIdentity, source: BackupSource, work_dir: Path
) -> Repository:
    """Open the backups of a cluster, creating its part of the repository if necessary. See `open_repository`."""
    part_id = await _find_part_id(settings, cluster.name, cluster.cluster_id, cluster.major)
    cluster = replace(cluster, cluster_id=part_id)
    store = open_store(settings).descend(f"{cluster.name}-{cluster.cluster_id}")
    record = await _read_record(store, _RECORD_NAME, RepositoryRecord)
    if record is None:
        await _prepare_engine(settings, cluster.major, work_dir)
        if await store.list_objects("backups"):  # a new record would have another data key
            raise RepositoryDamageError(
                f"{store.url}/{_RECORD_NAME} is missing, but the backups exist. Put it back, or move the directory away"
            )
        passphrase = await read_passphrase(settings)
        wrapped_key = None if passphrase is None else await asyncio.to_thread(generate_wrapped_key, passphrase)
        record = RepositoryRecord(cluster, PgBackRest.name, round(time.time() * 1000), wrapped_key)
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
    if record.engine != PgBackRest.name:
        raise ConfigurationError(
            f"{store.url} was written with {record.engine}, which is no longer supported. Restore it with the version "
            "of Holdfast that wrote it, and set backup.repository to a new location"
        )
    await _prepare_engine(settings, record.cluster.major, work_dir)
    store = replace(store, marker=store.prefix + _RECORD_NAME)
    return Repository(record, store, PgBackRest(settings, store.descend(PgBackRest.name), passphrase, work_dir))


async def _prepare_engine(settings: BackupSettings, major: int, work_dir: Path) -> None:
    """Check that pgBackRest supports PostgreSQL ``major``, and create ``work_dir``. Raises `HostEnvironmentError`."""
    problem = await run_on_disk_thread(partial(find_pgbackrest_problem, major, uses_http=settings.uses_http))
    if problem is not None:
        raise HostEnvironmentError(problem)
    try:
        await run_on_disk_thread(partial(work_dir.mkdir, 0o700, parents=True, exist_ok=True))
    except OSError as error:
        raise HostEnvironmentError(f"could not create {work_dir}: {error.strerror}. Check its parent") from error


async def _read_record[RecordT: JsonRecord](
    store: ObjectStore, name: str, record_type: type[RecordT]
) -> RecordT | None:
    raw = await store.get(name)
    if raw is None:
        return None
    try:
        check_format(raw, "repository", REPOSITORY_FORMAT, "use the version of Holdfast that wrote it")
        return record_type.from_json(raw)
    except StoredStateError as error:
        raise RepositoryDamageError(f"could not read {store.url}/{name}: {error}") from error
