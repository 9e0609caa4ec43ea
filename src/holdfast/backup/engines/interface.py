"""The interface of a backup engine. Scheduling, continuity of the archive and verification are not its concern."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from pathlib import Path
from typing import ClassVar, Protocol

from holdfast.backup.store import ObjectStore
from holdfast.backup.types import BackupKind, BackupRecord, ClusterIdentity
from holdfast.config.settings import BackupSettings
from holdfast.model.errors import BackupError

ProgressCallback = Callable[[float], None]
"""Receives the completed fraction, from 0 to 1."""


@dataclass(frozen=True, slots=True)
class BackupSource:
    """The local primary, and the password of its superuser ``postgres``."""

    data_dir: Path
    socket_dir: Path
    port: int
    password: str = field(repr=False)


@dataclass(frozen=True, slots=True)
class EngineContext:
    """The part of a repository that belongs to an engine. ``work_dir`` is a private local directory."""

    settings: BackupSettings
    cluster: ClusterIdentity
    store: ObjectStore
    passphrase: str | None = field(repr=False)
    work_dir: Path


class Engine(Protocol):
    """A backup program. It runs as the caller's OS user, and cancelling a call kills it. Calls raise `BackupError`."""

    name: ClassVar[str]
    kinds: ClassVar[frozenset[BackupKind]]

    def __init__(self, context: EngineContext) -> None: ...

    @classmethod
    async def find_problem(cls, settings: BackupSettings, major: int) -> str | None:
        """Return why the engine cannot be used on this host for PostgreSQL ``major``, with a hint, or None."""

    async def initialize(self, source: BackupSource) -> None:
        """Prepare the repository. Repeating the call is harmless."""

    async def push_wal(self, path: Path) -> None:
        """Store a complete WAL segment or a history file under its name. Calls may run concurrently.

        Storing the same content again is harmless; different content is an error.
        """

    async def fetch_wal(self, name: str, target: Path) -> bool:
        """Write a WAL file to ``target``, and return whether the archive has it. A damaged file is an error."""

    async def list_wal(self) -> set[str]:
        """Return the names of the archived segments."""

    async def backup(self, source: BackupSource, kind: BackupKind, progress: ProgressCallback) -> BackupRecord:
        """Copy the data directory, without waiting for its WAL to be archived.

        The result is a full backup if there is none to base ``kind`` on.
        """

    async def list_labels(self) -> set[str]:
        """Return the labels of the engine's backups, including those that never received a `BackupRecord`."""

    async def restore(
        self, label: str, data_dir: Path, tablespace_dir: Path | None, progress: ProgressCallback
    ) -> None:
        """Write a backup's files, without recovery settings, to ``data_dir``, which exists and is empty.

        Tablespaces go below ``tablespace_dir``, or to their original locations if it is None. A damaged file is an
        error. Both paths are absolute.
        """

    async def expire(self, labels: Collection[str]) -> None:
        """Remove backups with those that depend on them, and then the WAL that precedes all remaining ones."""


def build_damage_error(store: ObjectStore, name: str, detail: str) -> BackupError:
    return BackupError(
        f"{store.url}/{name} is damaged: {detail}. Replace it from a copy of the repository, or use another backup"
    )
