"""The facts about its host that an agent or a witness reports."""

from dataclasses import dataclass
from typing import Final

from holdfast.core.model.json_record import JsonRecord

HOST_FACTS_PATH: Final = "/host"

MAX_TESTED_MAJOR: Final = 18
"""The newest major version of PostgreSQL on which the tests run."""


@dataclass(frozen=True, slots=True)
class DiskFacts:
    """The file system of a directory. The numbers are None if it cannot be read."""

    path: str
    free_bytes: int | None = None
    total_bytes: int | None = None
    free_inodes: int | None = None
    total_inodes: int | None = None
    """0 if the file system allocates inodes on demand."""
    is_encrypted: bool | None = None
    """True if it is on dm-crypt; None if it has no visible block device."""


@dataclass(frozen=True, slots=True)
class PostgresFacts:
    """The server of a node: its address, the version of its programs, and that of its data directory."""

    host: str
    port: int
    version: tuple[int, int] | None = None
    problem: str | None = None
    """The reason why there are no usable programs."""
    data_major: int | None = None
    backup_problem: str | None = None
    """The reason why pgBackRest is unusable: empty if it is usable, and None if no backups are scheduled."""
    backup_advice: str | None = None
    """The reason to install a newer release of pgBackRest."""
    has_control_group: bool | None = None
    """True if the server has a CPU weight of its own; None unless it runs in the agent's systemd unit."""


@dataclass(frozen=True, slots=True)
class CertificateFacts:
    """The files in ``[tls]``. Times are Unix seconds."""

    problem: str | None = None
    """The reason why the certificate does not verify for the host's address."""
    expires_at_s: float | None = None
    ca_expires_at_s: float | None = None


@dataclass(frozen=True, slots=True)
class HostFacts(JsonRecord):
    """The host of an agent or a witness, with the wall-clock times (Unix seconds) around the collection."""

    holdfast_version: str
    started_at_s: float
    finished_at_s: float
    open_file_limit: int
    overcommit_mode: int | None = None
    postgres: PostgresFacts | None = None
    """None on a witness."""
    disks: tuple[DiskFacts, ...] = ()
    certificate: CertificateFacts | None = None
    """None without ``[tls]``."""
    backup_repository: str | None = None
    second_repository: str | None = None
    disk_limits_bytes: tuple[int, int] | None = None
    """The configured ``disk_full_bytes`` and ``disk_low_bytes``."""
