"""Records that are stored in a backup repository. Times are in Unix milliseconds."""

from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Final

from pydantic import JsonValue

from holdfast.core.model.json_record import JsonRecord
from holdfast.core.model.lsn import Lsn, TimelineHistory, WalPosition, is_on_history
from holdfast.core.model.secret import Secret

BACKUP_SUMMARY_DCS_KEY: Final = "backup-summary"
REPOSITORY_FORMAT = 1
UNLOGGED_ON_STANDBY = "a standby cannot read unlogged relations"
"""Part of the error after which a logical backup is repeated on the primary."""
NOT_CONFIGURED = "no backup repository is configured"
DUMP_LABEL_SUFFIX = "L"
JOB_PATH = "/job"
SEGMENT_PATH = "/wal/segment"
LISTING_PATH = "/backups"

JobProgress = Callable[[str, float | None], None]
"""Receives the current phase, such as "copying files", and its completed fraction if that is known."""


class BackupKind(StrEnum):
    """The contents of a backup."""

    FULL = "full"
    DIFFERENTIAL = "differential"
    """Files that have changed since the last full backup."""
    INCREMENTAL = "incremental"
    """Files that have changed since the last physical backup of any kind."""
    LOGICAL = "logical"
    """Output of pg_dump, which cannot be combined with WAL."""


@dataclass(frozen=True, slots=True)
class BackupSource:
    """The local primary, and the password of its superuser ``postgres``."""

    data_dir: Path
    socket_dir: Path
    port: int
    password: Secret
    major: int


@dataclass(frozen=True, slots=True)
class ClusterIdentity:
    """The cluster whose backups a repository holds. A restored cluster has a new ``cluster_id``."""

    name: str
    cluster_id: str
    """After an in-place upgrade, it is followed by a dot and ``major``."""
    system_identifier: str
    major: int
    wal_segment_bytes: int

    @property
    def base_id(self) -> str:
        """The ID in the cluster state, which all versions of the cluster share."""
        return self.cluster_id.partition(".")[0]

    @property
    def versioned_id(self) -> str:
        """The value of ``--cluster-id`` that selects the backups of this version."""
        return f"{self.base_id}.{self.major}"

    @property
    def is_upgraded(self) -> bool:
        return self.cluster_id != self.base_id


@dataclass(frozen=True, slots=True)
class RepositoryRecord(JsonRecord):
    """Description of one cluster's part of a repository; the only object that is never encrypted."""

    cluster: ClusterIdentity
    engine: str
    created_ms: int
    wrapped_key: str | None = field(default=None, repr=False)
    """The data key, encrypted with the passphrase; None if the repository is not encrypted."""
    format: int = REPOSITORY_FORMAT


@dataclass(frozen=True, slots=True)
class DumpFile:
    """One file of a logical backup. ``database`` is None for the roles and tablespaces."""

    name: str
    database: str | None
    size_bytes: int
    sha256: str


@dataclass(frozen=True, slots=True)
class BackupRecord(JsonRecord):
    """A backup. It is stored only once all WAL that the backup needs is archived."""

    label: str
    kind: BackupKind
    started_ms: int
    finished_ms: int
    timeline: int
    start_lsn: Lsn
    stop_lsn: Lsn
    """The earliest LSN to which the backup can be restored."""
    size_bytes: int
    stored_bytes: int
    """Space that this backup alone takes in the repository."""
    parent: str | None = None
    """Label of the backup that a differential or incremental backup is based on."""
    files: tuple[DumpFile, ...] = ()
    """The contents of a logical backup."""

    def is_on(self, timeline: int, history: TimelineHistory) -> bool:
        """Return whether this is a physical backup that contains no WAL that ``timeline`` has discarded."""
        position = WalPosition(self.timeline, self.stop_lsn)
        return self.kind is not BackupKind.LOGICAL and is_on_history(position, timeline, history)


@dataclass(frozen=True, slots=True)
class VerificationRecord(JsonRecord):
    """The result of the most recent test restore of a backup."""

    label: str
    finished_ms: int
    duration_ms: int
    error: str | None = None
    """The damage that was found anywhere in the repository, or None."""
    restore_ms: int | None = None
    """The duration of the restore alone; None unless a physical backup was restored and its data was correct."""
    damaged: tuple[str, ...] = ()
    """The labels of the damaged backups, and the names of the damaged segments."""

    @property
    def has_failed(self) -> bool:
        """True if the tested backup itself is unusable."""
        return self.error is not None and self.restore_ms is None


def find_damaged(tests: Collection[VerificationRecord]) -> frozenset[str]:
    """Return the backups that have failed their own test, and the files that the last test found damaged."""
    physical = [test for test in tests if not test.label.endswith(DUMP_LABEL_SUFFIX)]
    last = max(physical, key=lambda test: test.finished_ms, default=None)
    return frozenset(test.label for test in tests if test.has_failed) | frozenset(last.damaged if last else ())


class JobAccess(StrEnum):
    """A job's use of the repository, which decides the jobs that can run beside it."""

    READ = "read"
    """Restores for another purpose than a test. It waits only for an expiry."""
    WRITE = "write"
    """Adds a backup or tests one. Only one such job runs in a cluster."""
    REMOVE = "remove"
    """Runs alone."""


@dataclass(frozen=True, slots=True)
class JobStatus(JsonRecord):
    """A job of an agent (`backup.jobs`). ``fraction`` is the completed part of ``phase``, if it is known."""

    id: str
    kind: str
    parameters: JsonValue
    access: JobAccess
    node: str
    started_ms: int
    phase: str = "starting"
    fraction: float | None = None
    is_finished: bool = False
    error: str | None = None
    is_refused: bool = False
    """True if ``error`` is about the request or the host's setup."""
    result: JsonValue = None
    repository: int = 1

    def conflicts_with(self, other: JobStatus) -> bool:
        if self.repository != other.repository:
            return False
        accesses = {self.access, other.access}
        is_identical = (self.kind, self.parameters) == (other.kind, other.parameters)
        return is_identical or JobAccess.REMOVE in accesses or accesses == {JobAccess.WRITE}


class JobKind(StrEnum):
    """The jobs of the backup service."""

    BACKUP = "backup"
    DUMP = "logical backup"
    VERIFICATION = "test restore"
    EXPIRY = "expiry"
    PREPARATION = "preparation of the repository"
    RESTORE_POINT = "restore point"

    def qualify(self, repository: int) -> str:
        """Return the name of this job for a repository's number."""
        return self.value if repository == 1 else f"{self.value} (repository {repository})"


@dataclass(frozen=True, slots=True)
class BackupRequest:
    """The parameters of a `JobKind`. ``name`` is the label of the backup to test, or the name of a restore point."""

    kind: BackupKind | None = None
    databases: tuple[str, ...] = ()
    name: str | None = None
    is_scheduled: bool = False
    may_recreate_repository: bool = False


StageCallback = Callable[[str, float], None]
"""Receives the name of the current stage and its completed fraction, from 0 to 1."""
