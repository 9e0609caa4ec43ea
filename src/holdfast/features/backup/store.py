"""The objects of a repository, in a directory or in remote storage, optionally encrypted with age."""

import io
import json
import os
import re
import shutil
import subprocess
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import IO, Any

from holdfast.core.model.errors import BackupError, ConfigurationError, RepositoryDamageError
from holdfast.features.backup.engines.options import build_storage_options, build_variables, extract_error
from holdfast.features.backup.engines.programs import find_program
from holdfast.features.backup.keys import DataKey, DecryptionError
from holdfast.features.backup.settings import BackupSettings
from holdfast.postgres.environment import build_environment
from holdfast.system import linux
from holdfast.system.disk import run_on_disk_thread
from holdfast.system.file_status import is_directory
from holdfast.system.files import make_directory, open_atomically, sync_directory
from holdfast.system.storage.encryption import Readable, Writable

_CHUNK_BYTES = 1024 * 1024
_FIRST_TIMEOUT_S = 1
"""pgBackRest retries a refused connection for several times its timeout, so the first attempt has a short one."""
_REQUEST_TIMEOUT_S = 60
_UNREACHABLE = re.compile(r"Connection refused|unable to get address|No route to host|Network is unreachable")
_STREAM_TIMEOUT_S = 3600
"""pgBackRest's largest timeout. It also applies to the pipe, and pg_dump can wait for a lock."""


class Backend(ABC):
    """Blocking access to objects, by relative path. A small one fits in memory. Failures raise `OSError`."""

    url: str

    @abstractmethod
    def open_writer(self, key: str, *, is_small: bool) -> AbstractContextManager[Writable]:
        """Yield a stream that durably creates or replaces the object on success, and changes nothing on failure."""

    @abstractmethod
    def open_reader(self, key: str, *, is_small: bool) -> AbstractContextManager[Readable]:
        """Yield the object's content. Raises `FileNotFoundError` if it does not exist."""

    @abstractmethod
    def list_objects(self, prefix: str) -> dict[str, int]:
        """Return the size in bytes of each object below the directory ``prefix``, by key."""

    @abstractmethod
    def list_directories(self, prefix: str) -> list[str]:
        """Return the names of the directories in ``prefix``."""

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
        if not is_directory(self._root):
            raise OSError("the directory does not exist")
        if key.startswith("/") or ".." in key.split("/"):
            raise OSError(f"invalid object name {key!r}")
        return self._root / key

    @contextmanager
    def open_writer(self, key: str, *, is_small: bool) -> Iterator[Writable]:
        path = self._locate(key)
        with suppress(FileExistsError):  # another writer has created it
            make_directory(path.parent, None)
        with open_atomically(path, None, synced=True) as stream:
            yield stream
        sync_directory(path.parent)

    def open_reader(self, key: str, *, is_small: bool) -> AbstractContextManager[Readable]:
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

    def list_directories(self, prefix: str) -> list[str]:
        return [path.name for path in self._locate(prefix).iterdir() if is_directory(path)]

    def delete(self, key: str) -> None:
        self._locate(key).unlink(missing_ok=True)

    def delete_directory(self, prefix: str) -> None:
        with suppress(FileNotFoundError):
            shutil.rmtree(self._locate(prefix))  # with the temporary files of a writer that was killed


class _RemoteBackend(Backend):
    """Any storage that pgBackRest supports, through its ``repo-*`` commands, and so with the same credentials."""

    def __init__(self, settings: BackupSettings) -> None:
        self.url = str(settings.repository).rstrip("/")
        self._settings = settings

    @contextmanager
    def _run(self, arguments: list[str], stdin: IO[bytes] | int, timeout_s: int) -> Iterator[Any]:
        """Yield a `subprocess.Popen`, and check its exit status afterwards."""
        program = find_program("pgbackrest", "pgbackrest")
        if program is None:
            raise OSError("pgBackRest is not installed")
        variables = build_variables({"io-timeout": timeout_s, **build_storage_options(self._settings)})
        with (
            _open_memory_file() as errors,
            subprocess.Popen(
                [program, *arguments],
                stdin=stdin,
                stdout=subprocess.PIPE,
                stderr=errors,
                cwd="/",
                env=build_environment(**variables),
            ) as process,
        ):
            try:
                yield process
                process.communicate()
            except BaseException:
                process.kill()  # before its input is closed, which would complete an upload
                if process.stdin is not None:
                    with suppress(BrokenPipeError):
                        process.stdin.close()
                if process.wait() <= 0:
                    raise
            if process.returncode == 1:
                raise FileNotFoundError(arguments[-1])
            if process.returncode != 0:
                errors.seek(0)
                raise OSError(extract_error(errors.read().decode(errors="replace"), process.returncode))

    def _call(self, arguments: list[str], content: bytes = b"", timeout_s: int = _FIRST_TIMEOUT_S) -> bytes:
        try:
            with _open_memory_file() as stdin:  # with a pipe, the death of this process would store a part
                stdin.write(content)
                stdin.seek(0)
                with self._run(arguments, stdin, timeout_s) as process:
                    output: bytes = process.stdout.read()
        except OSError as error:
            if timeout_s != _FIRST_TIMEOUT_S or isinstance(error, FileNotFoundError) or _UNREACHABLE.search(str(error)):
                raise
            return self._call(arguments, content, _REQUEST_TIMEOUT_S)
        return output

    @contextmanager
    def open_writer(self, key: str, *, is_small: bool) -> Iterator[Writable]:
        if not is_small:
            with self._run(["repo-put", key], subprocess.PIPE, _STREAM_TIMEOUT_S) as process:
                yield process.stdin
            return
        content = io.BytesIO()
        yield content
        self._call(["repo-put", key], content.getvalue())

    @contextmanager
    def open_reader(self, key: str, *, is_small: bool) -> Iterator[Readable]:
        arguments = ["repo-get", "--ignore-missing", key]
        if is_small:
            yield io.BytesIO(self._call(arguments))
            return
        with self._run(arguments, subprocess.DEVNULL, _STREAM_TIMEOUT_S) as process:
            yield process.stdout

    def _list(self, prefix: str, kind: str, *options: str) -> dict[str, int]:
        directory = [prefix.rstrip("/")] if prefix else []
        entries = json.loads(self._call(["repo-ls", "--output=json", *options, *directory]))
        return {
            name: entry.get("size", 0)
            for name, entry in entries.items()
            if entry["type"] == kind and name != "." and not name.endswith(".pgbackrest.tmp")
        }

    def list_objects(self, prefix: str) -> dict[str, int]:
        return {str(Path(prefix, name)): size for name, size in self._list(prefix, "file", "--recurse").items()}

    def list_directories(self, prefix: str) -> list[str]:
        return list(self._list(prefix, "path"))

    def delete(self, key: str) -> None:
        self._call(["repo-rm", key])

    def delete_directory(self, prefix: str) -> None:
        self._call(["repo-rm", "--recurse", prefix.rstrip("/")])


def _open_memory_file() -> IO[bytes]:
    return open(linux.memfd_create("holdfast"), "w+b")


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
        except DecryptionError as error:
            raise RepositoryDamageError(
                f"could not read {self.url}/{name}: {error}. Put it back from a copy of the repository"
            ) from error
        except OSError as error:
            is_change = action not in ("read", "list")
            raise BackupError(
                f"could not {action} {self.url}/{name}".rstrip("/") + f": {error.strerror or error}. "
                f"Check the repository's location, {'free space ' if is_change else 'credentials '}and permissions"
            ) from error

    def _check_presence(self) -> None:
        if self.marker is None:
            self.backend.list_directories("")
            return
        try:
            with self.backend.open_reader(self.marker, is_small=True):
                pass
        except FileNotFoundError:
            raise OSError(f"{self.marker} has disappeared, so the volume or bucket is probably missing") from None

    def write_stream(self, name: str, source: Readable) -> None:
        """Create or replace an object atomically. Blocks."""
        with self._report_errors("write", name):
            self._check_presence()
            with self.backend.open_writer(self.prefix + name, is_small=isinstance(source, io.BytesIO)) as target:
                (self.key.encrypt if self.key else _copy)(source, target)

    def read_stream(self, name: str, target: Writable) -> bool:
        """Write an object's content to ``target``, and return whether the object exists. Blocks."""
        with self._report_errors("read", name):
            if not isinstance(target, io.BytesIO):
                self._check_presence()  # a stream has a long timeout
            try:
                with self.backend.open_reader(self.prefix + name, is_small=isinstance(target, io.BytesIO)) as source:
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

    async def list_directories(self) -> list[str]:
        """Return the names of the directories at the top of this store."""
        return sorted(await self._call("list", "", partial(self.backend.list_directories, self.prefix)))

    async def delete(self, name: str) -> None:
        await self._call("remove", name, partial(self.backend.delete, self.prefix + name))

    async def delete_directory(self, directory: str) -> None:
        await self._call("remove", directory, partial(self.backend.delete_directory, self.prefix + directory))

    async def _call[T](self, action: str, name: str, function: Callable[[], T]) -> T:
        with self._report_errors(action, name):
            return await run_on_disk_thread(function)


def open_store(settings: BackupSettings) -> ObjectStore:
    """Return the top of the repository, without contacting it. Raises `ConfigurationError`."""
    if settings.repository is None:
        raise ConfigurationError("no backup repository is configured: set backup.repository on every node")
    return ObjectStore(_RemoteBackend(settings) if settings.is_remote else _DirectoryBackend(Path(settings.repository)))


def _copy(source: Readable, target: Writable) -> None:
    shutil.copyfileobj(source, target, _CHUNK_BYTES)
