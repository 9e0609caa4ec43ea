"""Files with salvaged rows, which are written and read in parts.

An encrypted file is a tar archive with one age file per part. A single age stream could not be appended to, and would
be unreadable at its end after a full disk.
"""

import contextlib
import io
import os
import tarfile
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

from holdfast.core.model.errors import HostEnvironmentError
from holdfast.postgres.layout import get_free_bytes
from holdfast.system.files import sync_directory, sync_file
from holdfast.system.storage.encryption import ENCRYPTED_SUFFIX, Decryptor, Encryptor

ARCHIVE_SUFFIX = f"{ENCRYPTED_SUFFIX}.tar"


class PartWriter:
    """Buffered writer of files below a directory. It leaves half of the free space, so that the node can rejoin."""

    def __init__(self, directory: Path, encryptor: Encryptor | None) -> None:
        self.suffix = "" if encryptor is None else ARCHIVE_SUFFIX
        self.sizes_bytes: dict[str, int] = {}
        """Size of each file after the last successful `flush`."""
        self.buffered_bytes = 0
        self._directory = directory
        self._encryptor = encryptor
        self._buffers: dict[str, bytearray] = defaultdict(bytearray)

    def add(self, name: str, lines: str) -> None:
        """Buffer complete lines for a file."""
        data = lines.encode(errors="surrogateescape")
        self._buffers[name] += data
        self.buffered_bytes += len(data)

    def flush(self) -> None:
        """Append all buffered lines or none. Raises `HostEnvironmentError` or `OSError`, and can then be repeated."""
        if not self._buffers:
            return
        needed_bytes = sum(self.sizes_bytes.values()) + 2 * self.buffered_bytes
        if needed_bytes > get_free_bytes(self._directory):
            raise HostEnvironmentError(f"the rows need more than half of the free space in {self._directory}")
        try:
            self.sizes_bytes |= {name: self._append(name, bytes(data)) for name, data in self._buffers.items()}
        except OSError:
            for name in self._buffers:
                with contextlib.suppress(OSError):  # the reader detects a wrong size
                    os.truncate(self._directory / name, self.sizes_bytes.get(name, 0))
            raise
        self._buffers.clear()
        self.buffered_bytes = 0

    def sync(self) -> None:
        """Make the flushed lines durable. Raises `OSError`."""
        paths = [self._directory / name for name in self.sizes_bytes]
        for path in paths:
            sync_file(path)
        for directory in {path.parent for path in paths}:
            sync_directory(directory)

    def _append(self, name: str, data: bytes) -> int:
        offset = self.sizes_bytes.get(name, 0)
        if self._encryptor is not None:
            encrypted = io.BytesIO()
            self._encryptor.encrypt(io.BytesIO(data), encrypted)
            member = tarfile.TarInfo(f"{offset:016d}{ENCRYPTED_SUFFIX}")
            member.size = encrypted.tell()
            data = member.tobuf() + encrypted.getvalue() + bytes(-member.size % tarfile.BLOCKSIZE)
        descriptor = os.open(self._directory / name, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, 0o600)
        with os.fdopen(descriptor, "wb") as file:
            file.seek(offset)
            file.write(data)
        return offset + len(data)


def read_lines(path: Path, decryptor: Decryptor | None, name: str) -> Iterator[str]:
    """Yield the lines of a file, with their endings. Pass a ``decryptor`` only for an encrypted file.

    Raises `HostEnvironmentError`, which calls the file ``name``, if the key is wrong or the file is damaged.
    """
    with path.open("rb") as file:
        if decryptor is None:
            yield from (line.decode(errors="surrogateescape") for line in file)
            return
        # `tarfile.TarFile` would take a damaged header for the end of the archive.
        while header := file.read(tarfile.BLOCKSIZE):
            try:
                size_bytes = tarfile.TarInfo.frombuf(header, "ascii", "replace").size
                part = io.BytesIO()
                decryptor.decrypt(io.BytesIO(file.read(size_bytes)), part, name)
            except (tarfile.HeaderError, OSError) as error:
                raise HostEnvironmentError(f"could not decrypt {name}: the file is damaged ({error})") from error
            file.seek(-size_bytes % tarfile.BLOCKSIZE, os.SEEK_CUR)
            part.seek(0)
            yield from (line.decode(errors="surrogateescape") for line in part)
