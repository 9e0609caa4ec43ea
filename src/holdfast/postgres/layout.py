"""Where one server's files are: its data directory, and what the agent keeps beside it."""

from __future__ import annotations

import os
import struct
from dataclasses import dataclass
from pathlib import Path

import psutil

from holdfast.model.cluster_state import INCARNATION
from holdfast.model.errors import HostEnvironmentError
from holdfast.system.account import OsUser
from holdfast.system.files import make_directory, remove_durably, write_durably

WORK_DIR = "pgsql_tmp.holdfast"
"""Holds staged and replaced files inside a directory. Base backups and pg_rewind do not copy names with this prefix."""
_INCARNATION_FILE = "holdfast.incarnation"


@dataclass(frozen=True, slots=True)
class InstanceLayout:
    """Paths of one server.

    ``<data_dir>.holdfast`` is a directory beside the data directory, for what neither a base backup nor a rewind may
    copy from another server: logs, the password file, the half-done mark and directories in the making.
    """

    data_dir: Path
    socket_dir: Path
    owner: OsUser | None

    @property
    def agent_dir(self) -> Path:
        """The directory beside."""
        return self.data_dir.with_name(f"{self.data_dir.name}.holdfast")

    @property
    def log_dir(self) -> Path:
        """Where the server writes its logs."""
        return self.agent_dir / "log"

    @property
    def startup_log(self) -> Path:
        """What the postmaster says before its log collector runs."""
        return self.agent_dir / "startup.log"

    @property
    def passfile(self) -> Path:
        """The password file of the walreceiver; absent while the server must not stream."""
        return self.agent_dir / "upstream.pass"

    @property
    def tool_passfile(self) -> Path:
        """The password file of pg_basebackup and pg_rewind."""
        return self.agent_dir / "source.pass"

    @property
    def staging_dir(self) -> Path:
        """Where a data directory is made before it takes its place."""
        return self._work_dir / "staging"

    @property
    def retired_dir(self) -> Path:
        """Where a replaced data directory waits for its removal."""
        return self._work_dir / "retired"

    @property
    def _work_dir(self) -> Path:
        return self.data_dir / WORK_DIR if is_mount_point(self.data_dir) else self.agent_dir

    @property
    def set_aside_dir(self) -> Path:
        """Directory that holds the operator's files while they would break a rewind or a clone."""
        return self.agent_dir / "set-aside"

    @property
    def wal_dir(self) -> Path:
        """The log."""
        return self.data_dir / "pg_wal"

    @property
    def incomplete_marker(self) -> Path:
        """Present while the data directory is being changed and must not be started."""
        return self.agent_dir / "half-done"

    @property
    def standby_record(self) -> Path:
        """The file of `holdfast.postgres.standby_record`."""
        return self.agent_dir / "standby-record"

    def prepare(self) -> None:
        """Make the directories that must exist; raises EnvironmentFault."""
        try:
            make_directory(self.agent_dir, self.owner)
            make_directory(self.log_dir, self.owner)
            make_directory(self.socket_dir, self.owner, 0o711)
        except OSError as error:
            raise HostEnvironmentError(
                f"cannot make {error.filename}: {error.strerror}; the directories above postgres.data_dir and "
                "postgres.socket_dir must be writable"
            ) from error

    def is_complete(self) -> bool:
        """Whether the data directory is one that could be started."""
        return (
            not self.incomplete_marker.exists()
            and (self.data_dir / "PG_VERSION").is_file()
            and (self.data_dir / "global" / "pg_control").is_file()
        )

    def read_major_version(self) -> int | None:
        """The major version that the data directory was made by; None if there is none."""
        try:
            return int((self.data_dir / "PG_VERSION").read_text().strip())
        except (OSError, ValueError):
            return None

    def read_system_identifier(self) -> str | None:
        """The first eight bytes of the control file; None if there is none."""
        return read_system_identifier(self.data_dir)

    def read_incarnation(self) -> str | None:
        """The incarnation of the data directory; None if it has none."""
        try:
            text = (self.data_dir / _INCARNATION_FILE).read_text().strip()
        except (OSError, UnicodeDecodeError):
            return None
        return text if INCARNATION.match(text) else None

    def set_incarnation(self, incarnation: str, directory: Path | None = None) -> None:
        """Write the incarnation of a data directory; raises ValueError for what is none."""
        if not INCARNATION.match(incarnation):
            raise ValueError(f"{incarnation!r} is no incarnation: eight hexadecimal digits are")
        write_durably((directory or self.data_dir) / _INCARNATION_FILE, f"{incarnation}\n", self.owner)

    def remove_incarnation(self) -> None:
        """Remove the incarnation, which a rewind copies from its source."""
        remove_durably(self.data_dir / _INCARNATION_FILE)


def read_system_identifier(data_dir: Path) -> str | None:
    """The system identifier of any data directory, as ``pg_controldata`` prints it."""
    try:
        with (data_dir / "global" / "pg_control").open("rb") as stream:
            raw = stream.read(8)
    except OSError:
        return None
    return str(struct.unpack("=Q", raw)[0]) if len(raw) == 8 and any(raw) else None


def is_mount_point(path: Path) -> bool:
    """Return whether ``path`` is a mount point. `Path.is_mount` alone misses a bind mount within one file system."""
    return path.is_mount() or any(mount.mountpoint == str(path) for mount in psutil.disk_partitions(all=True))


def get_free_bytes(path: Path) -> int:
    """How many bytes can still be written below ``path``."""
    fs_stat = os.statvfs(path)
    return fs_stat.f_bavail * fs_stat.f_frsize
