"""Analysis of the server log after a failed start or an exit, with hints that name Holdfast's settings."""

import os
import re
import time
from pathlib import Path

from holdfast.core.model.errors import ConfigurationError, HoldfastError, HostEnvironmentError, PostgresError
from holdfast.core.model.lsn import Lsn
from holdfast.postgres.layout import InstanceLayout
from holdfast.postgres.server_log import MAX_LINE_CHARACTERS, read_log_tail

_MAX_KEPT_LOGS = 10
_ERROR_LINE = re.compile(r"\b(FATAL|PANIC|ERROR):\s+(.*)")
_MATCH_SERVER_ERROR = re.compile(r"(?!\t)[^\]]*\] (?:FATAL|PANIC):\s+(.*)").match
"""Match an error of a server process. Client sessions have `user@database` in their `log_line_prefix`."""
_CLIENT_MESSAGE = re.compile(
    r"^[^\]\n]*\[\d+\] (?![A-Z]+:  )[^\n@]*+@[^\n]*? (?:(PANIC)|[A-Z]+):  .*(?:\n\t.*)*", re.MULTILINE
)
"""A message of a client's session, with its continuation lines. RAISE can write any text, at any level below FATAL."""
_TABLESPACE_FAILURE = re.compile(r"CONTEXT:  WAL redo at ([0-9A-F]{1,8}/[0-9A-F]{1,8}) for Tablespace/CREATE")
"""The failure to replay CREATE TABLESPACE (tablespace.c)."""

_WHERE = "with `holdfast config set` or `unset`, or in postgres.parameters"
NO_SPACE = re.compile(r"No space left on device|Disk quota exceeded")
_KNOWN_ERRORS: tuple[tuple[re.Pattern[str], type[HoldfastError], str], ...] = (
    (
        NO_SPACE,
        HostEnvironmentError,
        "the file system of postgres.data_dir is full: free some space",
    ),
    (
        re.compile(r"could not (bind|create any TCP/IP sockets)|Address already in use|could not create listen socket"),
        HostEnvironmentError,
        "postgres.host and postgres.port are unavailable: another process uses the port, or the address is not "
        "local; choose another port or stop that process",
    ),
    (
        re.compile(r"could not create (lock file|Unix-domain socket)|could not set permissions of file \".*\.s\.PGSQL"),
        HostEnvironmentError,
        "postgres.socket_dir cannot be used: it must exist and be writable by the server's user",
    ),
    (
        re.compile(r"invalid value for parameter \"lc_|database locale is incompatible"),
        HostEnvironmentError,
        "a locale of the cluster is not installed on this host: install it, for example with localedef",
    ),
    (
        re.compile(r"database files are incompatible with server|initialized by PostgreSQL version"),
        ConfigurationError,
        "the data directory was created by another major version: point postgres.bin_dir at that version",
    ),
    (
        re.compile(r"data directory \".*\" has (wrong ownership|invalid permissions)"),
        HostEnvironmentError,
        "postgres.data_dir must belong to the server's user (postgres.os_user) and be inaccessible to others",
    ),
    (
        re.compile(r"could not set permissions on directory"),
        HostEnvironmentError,
        "a tablespace's directory must belong to the server's user and be accessible to it: correct that with chown "
        "or chmod on this host",
    ),
    (
        re.compile(r"Permission denied"),
        HostEnvironmentError,
        "the server's user (postgres.os_user) cannot access postgres.data_dir or a parent directory",
    ),
    (
        re.compile(r"could not (create|map|resize).*shared memory|out of memory|Cannot allocate memory"),
        HostEnvironmentError,
        "the host has too little memory, or too few huge pages for huge_pages = on: correct shared_buffers, "
        f"max_connections or huge_pages {_WHERE}",
    ),
    (
        re.compile(r"unrecognized configuration parameter|invalid value for parameter|configuration file .* contains"),
        ConfigurationError,
        f"PostgreSQL does not accept a setting: correct it {_WHERE}",
    ),
    (
        re.compile(r"could not access file \".*\": No such file|could not load library"),
        ConfigurationError,
        f"a library is not installed: install it, or remove its name {_WHERE}",
    ),
    (
        re.compile(r"could not load pg_hba\.conf|could not load .*hba"),
        ConfigurationError,
        "PostgreSQL does not accept an HBA rule: correct it with `holdfast config edit` or in postgres.hba",
    ),
    (
        re.compile(r"recovery aborted because of insufficient parameter settings"),
        PostgresError,
        "a parameter is lower here than on the primary; the next start uses the primary's value",
    ),
)


class ServerLogCursor:
    """A position in the server log files, from which later entries are read."""

    def __init__(self, layout: InstanceLayout) -> None:
        self._layout = layout
        self._sizes = {path: _get_file_size(path) for path in _list_logs(layout)}

    def read_text(self) -> str:
        return "\n".join(read_log_tail(path, self._sizes.get(path, 0)) for path in _list_logs(self._layout))

    def has_collector_output(self) -> bool:
        """Return whether the logging collector has run, which it does once the postmaster has accepted its settings."""
        return any(_get_file_size(path) > self._sizes.get(path, 0) for path in _list_collector_logs(self._layout)[-2:])

    def find_exit_error(self) -> HoldfastError | None:
        """Return the logged cause of the server's exit, if any."""
        return classify_log_error(_CLIENT_MESSAGE.sub(lambda match: match[0] if match[1] else "", self.read_text()))

    def find_tablespace_failure(self) -> Lsn | None:
        """Return the alleged position of a CREATE TABLESPACE whose replay has failed, if any."""
        positions = _TABLESPACE_FAILURE.findall(self.read_text())
        return Lsn.parse(positions[-1]) if positions else None

    def find_server_error(self) -> str | None:
        """Return the last error of a server process, ignoring client sessions and requested shutdowns."""
        lines = self.read_text().split("\n")  # the server does not indent the text after any other line break
        errors = [line for line in lines if _MATCH_SERVER_ERROR(line) and "due to administrator command" not in line]
        error = classify_log_error("\n".join(errors[-1:]))
        return None if error is None else str(error)


def find_recent_fatal_error(layout: InstanceLayout, within_s: float) -> tuple[str, Path] | None:
    """Return the last FATAL or PANIC message of a server process and its log file, if that was just written."""
    newest = max(_list_logs(layout), key=_get_mtime, default=None)
    if newest is None or time.time() - _get_mtime(newest) > within_s:
        return None
    messages = [match[1].strip() for match in map(_MATCH_SERVER_ERROR, read_log_tail(newest).split("\n")) if match]
    return (messages[-1], newest) if messages else None


def classify_log_error(text: str) -> HoldfastError | None:
    """Return the error that log text reports, with a hint if it is a known one."""
    lines = [line[:MAX_LINE_CHARACTERS] for line in text.splitlines()]
    errors = [match[2].strip() for match in map(_ERROR_LINE.search, lines) if match]
    for pattern, error_type, hint in _KNOWN_ERRORS:
        for line in lines:
            if pattern.search(line):
                return error_type(f"PostgreSQL: {_strip_prefix(line)}. {hint[0].upper()}{hint[1:]}")
    if errors:
        return PostgresError(f"PostgreSQL: {errors[-1]}")
    return None


def prune_logs(layout: InstanceLayout) -> None:
    """Delete all but the newest files of the logging collector. Raises `OSError`."""
    for path in _list_collector_logs(layout)[:-_MAX_KEPT_LOGS]:
        path.unlink(missing_ok=True)


def _list_logs(layout: InstanceLayout) -> list[Path]:
    return [layout.startup_log, *_list_collector_logs(layout)[-2:]]


def _list_collector_logs(layout: InstanceLayout) -> list[Path]:
    """Return the files, oldest first. Their names have the local time, which goes back when summer time ends."""
    return sorted(layout.log_dir.glob("postgresql-*.log"), key=lambda path: (_get_mtime(path), path))


def _get_mtime(path: Path) -> float:
    try:
        return os.stat(path).st_mtime
    except OSError:
        return 0.0


def _get_file_size(path: Path) -> int:
    try:
        return os.stat(path).st_size
    except OSError:
        return 0


def _strip_prefix(line: str) -> str:
    match = re.search(r"\b(?:FATAL|PANIC|ERROR|LOG|WARNING|HINT|DETAIL):\s+(.*)", line)
    return (match[1] if match else line).strip().rstrip(".")
