"""File locations of one server."""

import os
import struct
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Final

import psutil

from holdfast.core.model.cluster_state import INCARNATION
from holdfast.core.model.errors import HostEnvironmentError
from holdfast.system.account import OsUser
from holdfast.system.file_status import is_regular_file, path_exists
from holdfast.system.files import make_directory, remove_durably, revoke_group_access, write_durably

PATRONI_FILE: Final = "patroni.dynamic.json"
PATRONI_FILES: Final = (PATRONI_FILE, "postgresql.base.conf")
WORK_DIR = "pgsql_tmp.holdfast"
"""Holds staged and replaced files inside a directory. Base backups do not copy names with this prefix."""
_INCARNATION_FILE = "holdfast.incarnation"


@dataclass(frozen=True)
class InstanceLayout:
    """The paths of one server.

    `agent_dir` (`<data_dir>.holdfast`) holds the files that a base backup or rewind must not copy: server logs,
    password files, markers and staging directories.
    """

    data_dir: Path
    socket_dir: Path
    owner: OsUser | None

    @cached_property
    def agent_dir(self) -> Path:
        return self.data_dir.with_name(f"{self.data_dir.name}.holdfast")

    @cached_property
    def log_dir(self) -> Path:
        return self.agent_dir / "log"

    @property
    def startup_log(self) -> Path:
        """The postmaster's output before the logging collector starts."""
        return self.agent_dir / "startup.log"

    @cached_property
    def passfile(self) -> Path:
        """The walreceiver's password file. It is absent while the server must not stream."""
        return self.agent_dir / "upstream.pass"

    @property
    def tool_passfile(self) -> Path:
        """The password file of pg_basebackup and pg_rewind."""
        return self.agent_dir / "source.pass"

    @property
    def staging_dir(self) -> Path:
        """The directory in which a new data directory is built."""
        return self._work_dir / "staging"

    @property
    def retired_dir(self) -> Path:
        """The directory that holds a replaced data directory until it is removed."""
        return self._work_dir / "retired"

    @property
    def _work_dir(self) -> Path:
        return self.data_dir / WORK_DIR if is_mount_point(self.data_dir) else self.agent_dir

    @property
    def set_aside_dir(self) -> Path:
        """Directory that holds the operator's files while they would break a rewind or a clone."""
        return self.agent_dir / "set-aside"

    @cached_property
    def wal_dir(self) -> Path:
        return self.data_dir / "pg_wal"

    @property
    def incomplete_marker(self) -> Path:
        """A file that exists while the data directory is being modified and must not be started."""
        return self.agent_dir / "half-done"

    @property
    def rewound_marker(self) -> Path:
        """A file that exists from a rewind until the server streams, is promoted or is cloned."""
        return self.agent_dir / "rewound"

    @property
    def adoption_marker(self) -> Path:
        """A file that exists from the first change by `holdfast adopt` until an agent has seen the adopted cluster."""
        return self.agent_dir / "adopting"

    @property
    def restore_marker(self) -> Path:
        """A file that exists while `holdfast restore` fills the data directory, and after it was killed."""
        return self.agent_dir / "restoring"

    @property
    def standby_record(self) -> Path:
        """A file by which `holdfast.postgres.unexpected_promotion` detects that a standby has left recovery."""
        return self.agent_dir / "standby-record"

    def prepare(self) -> None:
        """Create the agent, log and socket directories. Raises `HostEnvironmentError`."""
        self.repair_modes()
        try:
            make_directory(self.agent_dir, self.owner)
            make_directory(self.log_dir, self.owner)
            make_directory(self.socket_dir, self.owner, 0o711)
        except OSError as error:
            raise HostEnvironmentError(
                f"cannot create {error.filename}: {error.strerror}; the parent directories of postgres.data_dir and "
                "postgres.socket_dir must be writable"
            ) from error

    def repair_modes(self) -> None:
        """Apply `revoke_group_access` to the data directory and to the copies of keys and passwords."""
        revoke_group_access(self.agent_dir, self.owner)
        revoke_group_access(self.data_dir, self.owner)

    def is_complete(self) -> bool:
        """Return whether the data directory exists and is not marked as incomplete. Raises `OSError`."""
        return (
            not path_exists(self.incomplete_marker)
            and is_regular_file(self.data_dir / "PG_VERSION")
            and is_regular_file(self.data_dir / "global" / "pg_control")
        )

    def read_major_version(self) -> int | None:
        try:
            return int((self.data_dir / "PG_VERSION").read_text().strip())
        except OSError, ValueError:
            return None

    def read_system_identifier(self) -> str | None:
        return read_system_identifier(self.data_dir)

    def read_incarnation(self) -> str | None:
        """Return the data directory's incarnation (a random ID that changes when its contents are replaced), if any."""
        try:
            text = (self.data_dir / _INCARNATION_FILE).read_text().strip()
        except OSError, UnicodeDecodeError:
            return None
        return text if INCARNATION.match(text) else None

    def set_incarnation(self, incarnation: str, directory: Path | None = None) -> None:
        """Store the incarnation durably in ``directory`` or the data directory. Raises `ValueError` and `OSError`."""
        if not INCARNATION.match(incarnation):
            raise ValueError(f"invalid incarnation {incarnation!r}: expected eight hexadecimal digits")
        write_durably((directory or self.data_dir) / _INCARNATION_FILE, f"{incarnation}\n", self.owner)

    def remove_incarnation(self) -> None:
        """Remove the incarnation, which a rewind copies from its source."""
        remove_durably(self.data_dir / _INCARNATION_FILE)


def read_system_identifier(data_dir: Path) -> str | None:
    """Return the system identifier as `pg_controldata` prints it, or None if there is no control file."""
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
    fs_stat = os.statvfs(path)
    return fs_stat.f_bavail * fs_stat.f_frsize
