"""Values that are loaded from files and follow changes to them."""

import math
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Final

import structlog

from holdfast.core.model.errors import ConfigurationError

log = structlog.get_logger(__name__)


RETRY_INTERVAL_S: Final = 5.0
"""Time after which unusable files are tried again although they have not changed."""


class FileCache[T]:
    """The result of ``load``, which runs again when one of ``paths`` has changed.

    If it then raises `ConfigurationError`, the previous value stays in use, so that a certificate and its key can be
    replaced one after the other. The constructor raises that error.
    """

    def __init__(self, paths: Iterable[Path | None], load: Callable[[], T]) -> None:
        self._paths = [path for path in paths if path is not None]
        self._load = load
        self._versions = self._read_versions()
        self._value = load()
        self._retry_at_s = math.inf
        self.error: str | None = None
        """The reason why the files were not in use at the last `get`."""

    def get(self) -> T:
        """Return the current value, at the cost of one stat(2) for each file."""
        versions = self._read_versions()
        if versions == self._versions and time.monotonic() < self._retry_at_s:
            return self._value
        files = [str(path) for path in self._paths]
        try:
            value = self._load()
        except ConfigurationError as error:
            if str(error) != self.error:
                log.warning("credentials.reload_failed", files=files, error=str(error))
            self._versions = versions
            self._retry_at_s = time.monotonic() + RETRY_INTERVAL_S
            self.error = str(error)
            return self._value
        if versions == self._read_versions():  # otherwise the value may mix old and new files
            self._value = value
            self._versions = versions
            self._retry_at_s = math.inf
            self.error = None
            log.info("credentials.reloaded", files=files)
        return self._value

    def _read_versions(self) -> list[tuple[int, int, int] | None]:
        return [read_version(path) for path in self._paths]


def read_version(path: Path) -> tuple[int, int, int] | None:
    """Return a file's inode, size and time of change in nanoseconds, or None if it is inaccessible."""
    try:
        status = path.stat()
    except OSError:
        return None
    return status.st_ino, status.st_size, status.st_ctime_ns
