"""The objects of a repository, in a directory or an S3 bucket, optionally encrypted with age."""

from __future__ import annotations

import io
import os
import shutil
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import TypeVar
from urllib.parse import urlsplit

from holdfast.backup.keys import DataKey
from holdfast.config.settings import BackupSettings
from holdfast.model.errors import BackupError, ConfigurationError
from holdfast.storage.encryption import Readable, Writable
from holdfast.storage.s3 import PART_BYTES, S3Credentials, describe_s3_error, open_bucket
from holdfast.system.disk import run_on_disk_thread
from holdfast.system.files import make_directory, open_atomically, sync_directory

T = TypeVar("T")
_CHUNK_BYTES = 1024 * 1024
_S3_RETRIES = 3


class Backend(ABC):
    """Blocking access to objects, whose keys are relative paths. Failures raise `OSError`."""

    url: str

    @abstractmethod
    def open_writer(self, key: str) -> AbstractContextManager[Writable]:
        """Yield a stream that durably creates or replaces the object on success, and changes nothing on failure."""

    @abstractmethod
    def open_reader(self, key: str) -> AbstractContextManager[Readable]:
        """Yield the object's content. Raises `FileNotFoundError` if it does not exist."""

    @abstractmethod
    def list_objects(self, prefix: str) -> dict[str, int]:
        """Return the size in bytes of each object below the directory ``prefix``, by key."""

    @abstractmethod
    def list_directories(self) -> list[str]:
        """Return the names of the top-level directories."""

    @abstractmethod
    def delete(self, key: str) -> None:
        """Remove the object if it exists."""

    @abstractmethod
    def delete_directory(self, prefix: str) -> None:
        """Remove all objects below the directory ``prefix``."""


class _DirectoryBackend(Backend):
    """A directory that must exist, so that nothing is written below the mount point of a missing volume."""

    def __init__(self, root: Path) -> None:
        self.url = str(root)
        self._root = root

    def _locate(self, key: str) -> Path:
        if not self._root.is_dir():
            raise OSError("the directory does not exist")
        if key.startswith("/") or ".." in key.split("/"):
            raise OSError(f"invalid object name {key!r}")
        return self._root / key

    @contextmanager
    def open_writer(self, key: str) -> Iterator[Writable]:
        path = self._locate(key)
        with suppress(FileExistsError):  # another writer has created it
            make_directory(path.parent, None)
        with open_atomically(path, None, synced=True) as stream:
            yield stream
        sync_directory(path.parent)

    def open_reader(self, key: str) -> AbstractContextManager[Readable]:
        return self._locate(key).open("rb")

    def list_objects(self, prefix: str) -> dict[str, int]:
        def raise_unless_missing(error: OSError) -> None:
            if not isinstance(error, FileNotFoundError):
                raise error

        sizes = {}
        for directory, _, names in os.walk(self._locate(prefix), onerror=raise_unless_missing):
            for path in (Path(directory, name) for name in names if not name.startswith(".")):  # not temporary files
                with suppress(FileNotFoundError):
                    sizes[str(path.relative_to(self._root))] = path.stat().st_size
        return sizes

    def list_directories(self) -> list[str]:
        return [path.name for path in self._locate("").iterdir() if path.is_dir()]

    def delete(self, key: str) -> None:
        self._locate(key).unlink(missing_ok=True)

    def delete_directory(self, prefix: str) -> None:
        with suppress(FileNotFoundError):
            shutil.rmtree(self._locate(prefix))  # with the temporary files of a writer that was killed


class _S3Backend(Backend):
    def __init__(self, settings: BackupSettings) -> None:
        assert settings.s3_endpoint is not None
        assert settings.s3_key_file is not None
        self.url = str(settings.repository).rstrip("/")
        parts, credentials = urlsplit(self.url), S3Credentials.read(settings.s3_key_file, "backup")
        self._prefix = f"{parts.path}/".lstrip("/")
        self._bucket = open_bucket(
            "backup",
            settings.s3_endpoint,
            parts.netloc,
            settings.s3_region,
            credentials,
            settings.s3_ca_file,
            max_retries=_S3_RETRIES,
        )

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        from obstore.exceptions import BaseError

        try:
            yield
        except BaseError as error:
            raise OSError(describe_s3_error(error)) from error

    @contextmanager
    def open_writer(self, key: str) -> Iterator[Writable]:
        from obstore import open_writer

        with self._translate_errors():
            stream = open_writer(self._bucket, self._prefix + key, buffer_size=PART_BYTES, max_concurrency=2)
            yield stream
            stream.close()  # only this creates the object

    @contextmanager
    def open_reader(self, key: str) -> Iterator[Readable]:
        from obstore import open_reader

        with self._translate_errors():
            yield _BytesReader(open_reader(self._bucket, self._prefix + key, buffer_size=PART_BYTES).read)

    def list_objects(self, prefix: str) -> dict[str, int]:
        with self._translate_errors():
            batches = self._bucket.list((self._prefix + prefix).rstrip("/"), chunk_size=1000)
            return {entry["path"].removeprefix(self._prefix): entry["size"] for batch in batches for entry in batch}

    def list_directories(self) -> list[str]:
        with self._translate_errors():
            names = self._bucket.list_with_delimiter(self._prefix.rstrip("/"))["common_prefixes"]
        return [name.removeprefix(self._prefix) for name in names]

    def delete(self, key: str) -> None:
        with self._translate_errors(), suppress(FileNotFoundError):
            self._bucket.delete(self._prefix + key)

    def delete_directory(self, prefix: str) -> None:
        for key in self.list_objects(prefix):
            self.delete(key)


@dataclass(frozen=True, slots=True)
class _BytesReader:
    """Adapter of obstore's reader, which returns its own buffer type."""

    read_buffer: Callable[[int | None], object]

    def read(self, size: int = -1, /) -> bytes:
        return bytes(self.read_buffer(None if size < 0 else size))  # type: ignore[call-overload,no-any-return]


@dataclass(frozen=True, slots=True)
class ObjectStore:
    """The objects below ``prefix``, which is empty or ends with a slash. Every method raises `BackupError`.

    The coroutines run on dedicated threads, so that a hanging repository blocks no other work.
    """

    backend: Backend
    prefix: str = ""
    key: DataKey | None = None
    marker: str | None = None
    """Key of an object that always exists. It distinguishes a missing object from a missing volume or bucket."""

    @property
    def url(self) -> str:
        return f"{self.backend.url}/{self.prefix}".rstrip("/")

    def descend(self, directory: str) -> ObjectStore:
        return replace(self, prefix=f"{self.prefix}{directory}/")

    @contextmanager
    def _report_errors(self, action: str, name: str = "") -> Iterator[None]:
        try:
            yield
        except OSError as error:
            is_change = action not in ("read", "list")
            raise BackupError(
                f"could not {action} {self.url}/{name}".rstrip("/") + f": {error.strerror or error}. "
                f"Check the repository's location, and that this host can {'write' if is_change else 'read'} it"
            ) from error

    def _check_presence(self) -> None:
        if self.marker is None:
            self.backend.list_directories()
            return
        try:
            with self.backend.open_reader(self.marker):
                pass
        except FileNotFoundError:
            raise OSError(f"{self.marker} has disappeared, so the volume or bucket is probably missing") from None

    def write_stream(self, name: str, source: Readable) -> None:
        """Create or replace an object atomically. Blocks."""
        with self._report_errors("write", name):
            self._check_presence()
            with self.backend.open_writer(self.prefix + name) as target:
                (self.key.encrypt if self.key else _copy)(source, target)

    def read_stream(self, name: str, target: Writable) -> bool:
        """Write an object's content to ``target``, and return whether the object exists. Blocks."""
        with self._report_errors("read", name):
            try:
                with self.backend.open_reader(self.prefix + name) as source:
                    (self.key.decrypt if self.key else _copy)(source, target)
            except FileNotFoundError:
                self._check_presence()
                return False
        return True

    async def check_presence(self) -> None:
        """Raise `BackupError` if the repository is unreachable or its volume is missing."""
        await self._call("reach", "", self._check_presence)

    async def put(self, name: str, content: bytes) -> None:
        await run_on_disk_thread(partial(self.write_stream, name, io.BytesIO(content)))

    async def get(self, name: str) -> bytes | None:
        """Return a small object's content, or None if it does not exist."""
        content = io.BytesIO()
        return content.getvalue() if await run_on_disk_thread(partial(self.read_stream, name, content)) else None

    async def list_objects(self, directory: str = "") -> dict[str, int]:
        """Return the stored size in bytes of each object below ``directory``, by its name in this store."""
        sizes = await self._call("list", directory, partial(self.backend.list_objects, self.prefix + directory))
        if not sizes:
            await self._call("list", directory, self._check_presence)
        return {key.removeprefix(self.prefix): size for key, size in sorted(sizes.items())}

    async def list_top_directories(self) -> list[str]:
        """Return the directories at the top of the repository, whatever ``prefix`` is."""
        return sorted(await self._call("list", "", self.backend.list_directories))

    async def delete(self, name: str) -> None:
        await self._call("remove", name, partial(self.backend.delete, self.prefix + name))

    async def delete_directory(self, directory: str) -> None:
        await self._call("remove", directory, partial(self.backend.delete_directory, self.prefix + directory))

    async def _call(self, action: str, name: str, function: Callable[[], T]) -> T:
        with self._report_errors(action, name):
            return await run_on_disk_thread(function)


def open_store(settings: BackupSettings) -> ObjectStore:
    """Return the top of the repository, without contacting it. Raises `ConfigurationError`."""
    if settings.repository is None:
        raise ConfigurationError("no backup repository is configured: set backup.repository on every node")
    return ObjectStore(_S3Backend(settings) if settings.is_s3 else _DirectoryBackend(Path(settings.repository)))


def _copy(source: Readable, target: Writable) -> None:
    shutil.copyfileobj(source, target, _CHUNK_BYTES)
