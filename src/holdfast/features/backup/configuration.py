"""The history of a cluster's configuration in its repository (docs/internals/decisions/2026-12-28-stored-settings.md).

Each version is the immutable object ``configuration/<timeline>-<LSN>-<time>-<SHA-256>.json``. A marker of the same name
in ``configuration-index/`` is written after it and removed before it, and so reveals its loss.
"""

import hashlib
import re
import secrets
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final

from holdfast.core.model.errors import RepositoryDamageError
from holdfast.core.model.json_record import JsonRecord
from holdfast.core.model.lsn import Lsn, WalPosition, is_on_history
from holdfast.features.backup.planning import RestorePlan, RestoreTarget, format_time
from holdfast.features.backup.repository import CommittedHistory, Repository
from holdfast.features.backup.types import BackupKind
from holdfast.postgres.config_files import ServerFiles

_DIRECTORY: Final = "configuration"
_INDEX: Final = "configuration-index"
_NAME: Final = re.compile(r"/([0-9A-F]{8})-([0-9A-F]{16})-(\d+)-([0-9a-f]{64})\.json\Z")


@dataclass(frozen=True, slots=True)
class StoredConfiguration(JsonRecord):
    """The primary's configuration, and the DCS values that belong with the data, by key below the cluster's prefix."""

    files: ServerFiles
    entries: dict[str, str] = field(default_factory=dict)
    salt: str = field(default_factory=secrets.token_hex, compare=False)
    """Keeps the checksum in the name of an encrypted object from confirming a guess, such as an LDAP password."""


@dataclass(frozen=True, slots=True, order=True)
class ConfigurationVersion:
    """The point at which a primary saw a configuration. The timeline is first, so a deposed primary never wins."""

    timeline: int
    lsn: Lsn
    at_ms: int
    """Unix time."""
    sha256: str

    @classmethod
    def build(cls, configuration: StoredConfiguration, position: WalPosition, at_ms: int) -> ConfigurationVersion:
        return cls(position.timeline, position.lsn, at_ms, hashlib.sha256(configuration.to_json()).hexdigest())

    @property
    def name(self) -> str:
        return f"{self.timeline:08X}-{int(self.lsn):016X}-{self.at_ms}-{self.sha256}.json"

    def is_on(self, history: CommittedHistory) -> bool:
        return is_on_history(WalPosition(self.timeline, self.lsn), history.timeline, history.switches)


async def write_configuration(
    repository: Repository, version: ConfigurationVersion, configuration: StoredConfiguration
) -> None:
    """Store a version, or repair it. Raises `BackupError`."""
    await repository.store.put(f"{_DIRECTORY}/{version.name}", configuration.to_json())
    await repository.store.put(f"{_INDEX}/{version.name}", f"{_DIRECTORY}/{version.name} must exist.\n".encode())


async def list_versions(repository: Repository) -> list[ConfigurationVersion]:
    """Return the versions that exist or should exist, oldest first. Raises `BackupError`."""
    names = [*await repository.store.list_objects(_INDEX), *await repository.store.list_objects(_DIRECTORY)]
    matches = filter(None, map(_NAME.search, names))
    return sorted({ConfigurationVersion(int(m[1], 16), Lsn(int(m[2], 16)), int(m[3]), m[4]) for m in matches})


async def read_configuration(repository: Repository, version: ConfigurationVersion) -> StoredConfiguration:
    """Return a version. Raises `RepositoryDamageError`, or `BackupError` if the repository is unreachable."""
    name = f"{_DIRECTORY}/{version.name}"
    try:
        raw = await repository.store.get(name)
    except RepositoryDamageError:  # it cannot be decrypted
        raw = b""
    if raw is None or hashlib.sha256(raw).hexdigest() != version.sha256:
        raise RepositoryDamageError(
            f"the configuration of {format_time(version.at_ms)} is {'missing' if raw is None else 'damaged'}: "
            f"{repository.store.url}/{name}. Put it back from a copy of the repository, or restore with "
            "--no-configuration"
        )
    return StoredConfiguration.from_json(raw)


def find_version_at(
    versions: Sequence[ConfigurationVersion], history: CommittedHistory, lsn: int
) -> ConfigurationVersion | None:
    """Return the version that was in force at an LSN of the committed history, if it is stored."""
    return max((version for version in versions if version.lsn <= lsn and version.is_on(history)), default=None)


def choose_version(
    versions: Sequence[ConfigurationVersion], target: RestoreTarget, plan: RestorePlan
) -> ConfigurationVersion | None:
    """Return the version to restore. For the end it is the newest, because an idle cluster archives no WAL."""
    if target == RestoreTarget():
        return max(versions, default=None)
    history = plan.archive.history
    if target.time is None and isinstance(plan.stop.position, Lsn):
        return find_version_at(versions, history, max(plan.stop.position, plan.backup.stop_lsn))
    earlier = (v for v in versions if v.at_ms <= target.time_ms or v.lsn <= plan.backup.stop_lsn)
    return max((version for version in earlier if version.is_on(history)), default=None)


async def check_configuration(repository: Repository) -> None:
    """Read every version that a restore could need. Raises like `read_configuration`. No expiry may run meanwhile."""
    versions = await list_versions(repository)
    for version in versions[await _count_obsolete(repository, versions) :]:
        await read_configuration(repository, version)


async def expire_configuration(repository: Repository) -> None:
    """Remove the versions that were replaced before the oldest backup began. Raises `BackupError`."""
    versions = await list_versions(repository)
    for version in versions[: await _count_obsolete(repository, versions)]:
        await repository.store.delete(f"{_INDEX}/{version.name}")
        await repository.store.delete(f"{_DIRECTORY}/{version.name}")


async def _count_obsolete(repository: Repository, versions: list[ConfigurationVersion]) -> int:
    backups = await repository.list_backups()
    start_lsn = min((backup.start_lsn for backup in backups if backup.kind is not BackupKind.LOGICAL), default=0)
    first = find_version_at(versions, await repository.read_history() or CommittedHistory(1, ""), start_lsn)
    return 0 if first is None else versions.index(first)
