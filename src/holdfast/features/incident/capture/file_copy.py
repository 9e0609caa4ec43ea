"""Durable copy of one file into a capture, by reflink if possible, at low I/O priority."""

import contextlib
import fcntl
import hashlib
import os
import stat
import threading
from dataclasses import dataclass, replace
from pathlib import Path

import psutil

from holdfast.core.model.errors import HoldfastError
from holdfast.features.incident.capture.rules import CaptureItem
from holdfast.features.incident.manifest import CapturedFile, CaptureFileKind, OmissionReason
from holdfast.postgres.redaction import redact_configuration
from holdfast.system.file_status import is_directory
from holdfast.system.storage.encryption import ENCRYPTED_SUFFIX, Encryptor

_FICLONE = 0x40049409
"""ioctl_ficlone(2)."""
CHUNK_BYTES = 1024 * 1024
_SYNC_BYTES = 8 * CHUNK_BYTES
"""Sync interval. A single large flush at the end would stall other writers."""
_MAX_REDACTED_BYTES = 16 * CHUNK_BYTES
LOWEST_IO_PRIORITY = 7
"""Lowest priority of the best-effort class (ioprio_set(2)). The idle class could starve on a busy disk."""


class FileSkippedError(HoldfastError):
    """Failure to copy one file. The capture continues without it."""

    def __init__(self, reason: OmissionReason, detail: str = "") -> None:
        super().__init__(f"{reason}: {detail}")
        self.reason = reason
        self.detail = detail


class CaptureCancelledError(HoldfastError):
    """Cancellation of the capture."""


class CaptureWriteError(HoldfastError):
    """Failure to write to the capture directory."""

    def __init__(self, cause: OSError) -> None:
        super().__init__(str(cause))
        self.cause = cause


@dataclass(frozen=True, slots=True)
class CaptureTarget:
    """Destination of copied files. ``cancelled`` is checked between chunks."""

    files_dir: Path
    encryptor: Encryptor | None
    cancelled: threading.Event


def lower_io_priority() -> None:
    """Lower the I/O priority of the calling thread.

    CPU priority is unchanged: at nice 19 on a busy host, the capture would delay the node's rejoin too much.
    """
    with contextlib.suppress(OSError, psutil.Error):
        psutil.Process(threading.get_native_id()).ionice(psutil.IOPRIO_CLASS_BE, LOWEST_IO_PRIORITY)


def make_private_directory(directory: Path) -> None:
    """Create a directory and its missing parents with mode 0700."""
    if not is_directory(directory):
        make_private_directory(directory.parent)
        directory.mkdir(mode=0o700, exist_ok=True)


def capture_file(
    source: Path | bytes, item: CaptureItem, destination: CaptureTarget, *, redact: bool = False
) -> CapturedFile:
    """Copy a file or generated content into the capture and sync it.

    Raises `FileSkippedError`, `CaptureWriteError` or `CaptureCancelledError`.
    """
    stored_path = item.path + (ENCRYPTED_SUFFIX if destination.encryptor is not None else "")
    target = destination.files_dir / stored_path
    try:
        make_private_directory(target.parent)
        target.unlink(missing_ok=True)
    except OSError as error:
        raise CaptureWriteError(error) from error
    try:
        if isinstance(source, bytes):
            return _write_content(source, item, stored_path, target, destination)
        return _copy_file(source, item, stored_path, target, destination, redact=redact)
    except BaseException:
        with contextlib.suppress(OSError):
            target.unlink(missing_ok=True)
        raise


def _write_content(
    content: bytes,
    item: CaptureItem,
    stored: str,
    target: Path,
    destination: CaptureTarget,
    method: str = "written",
) -> CapturedFile:
    with _HashingWriter(target, destination) as writer:
        plain = hashlib.sha256(content).hexdigest()
        reader = _BytesReader(content)
        _copy_stream(reader, writer, destination)
    sha256 = plain if destination.encryptor is not None else None
    plain_bytes = len(content)
    return CapturedFile(
        item.path, item.kind, stored, plain_bytes, writer.size_bytes, writer.digest, method, plain_sha256=sha256
    )


def _copy_file(
    source: Path, item: CaptureItem, stored_path: str, target: Path, destination: CaptureTarget, *, redact: bool
) -> CapturedFile:
    with _HashingReader(source, item, destination.cancelled) as reader:
        if redact:
            if reader.initial_stat.st_size > _MAX_REDACTED_BYTES:
                raise FileSkippedError(OmissionReason.SECRET, "too large to redact")
            text = redact_configuration(reader.read_all().decode(errors="surrogateescape"))
            content = text.encode(errors="surrogateescape")
            captured = _write_content(content, item, stored_path, target, destination, "redacted")
            return _with_mtime(captured, reader.initial_stat)
        with _HashingWriter(target, destination) as writer:
            cloned = destination.encryptor is None and reader.is_entire_file and writer.try_reflink(reader.descriptor)
            if cloned:
                writer.hash_contents()
            else:
                _copy_stream(reader, writer, destination)
        size_bytes = writer.size_bytes if cloned else reader.read_bytes
        reader.require_unchanged(size_bytes)
    plain = reader.digest if destination.encryptor is not None else None
    method = "shared" if cloned else "copied"
    captured = CapturedFile(
        item.path,
        item.kind,
        stored_path,
        size_bytes,
        writer.size_bytes,
        writer.digest,
        method,
        offset=item.offset,
        plain_sha256=plain,
    )
    return _with_mtime(captured, reader.initial_stat)


def _with_mtime(captured: CapturedFile, file_stat: os.stat_result) -> CapturedFile:
    return replace(captured, modified_at_ms=file_stat.st_mtime_ns // 1_000_000)


def _copy_stream(reader: _HashingReader | _BytesReader, writer: _HashingWriter, destination: CaptureTarget) -> None:
    if destination.encryptor is None:
        while chunk := reader.read(CHUNK_BYTES):
            writer.write(chunk)
        return
    try:
        destination.encryptor.encrypt(reader, writer)
    except Exception:
        # pyrage wraps stream errors; raise the original.
        if (error := reader.error or writer.error) is not None:
            raise error from None
        raise


class _BytesReader:
    error: HoldfastError | None = None

    def __init__(self, content: bytes) -> None:
        self._remaining = memoryview(content)

    def read(self, size: int = -1, /) -> bytes:
        chunk = bytes(self._remaining[:size] if size >= 0 else self._remaining)
        self._remaining = self._remaining[len(chunk) :]
        return chunk


class _HashingReader:
    """Reader of the planned byte range of a file, which computes its SHA-256."""

    def __init__(self, source: Path, item: CaptureItem, cancelled: threading.Event) -> None:
        self._source = source
        self._item = item
        self._cancelled = cancelled
        self._hash = hashlib.sha256()
        self.read_bytes = 0
        self.error: HoldfastError | None = None

    def __enter__(self) -> _HashingReader:
        try:
            self.descriptor = os.open(self._source, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC)
        except FileNotFoundError as error:
            raise FileSkippedError(OmissionReason.VANISHED) from error
        except OSError as error:
            raise FileSkippedError(OmissionReason.UNREADABLE, error.strerror or str(error)) from error
        self.initial_stat = os.fstat(self.descriptor)
        if not stat.S_ISREG(self.initial_stat.st_mode):
            os.close(self.descriptor)
            raise FileSkippedError(OmissionReason.UNREADABLE, "not a regular file")
        return self

    def __exit__(self, *_: object) -> None:
        os.close(self.descriptor)

    @property
    def is_entire_file(self) -> bool:
        return self._item.offset == 0 and self._item.size_bytes == self.initial_stat.st_size

    @property
    def digest(self) -> str:
        return self._hash.hexdigest()

    def read_all(self) -> bytes:
        return b"".join(iter(lambda: self.read(CHUNK_BYTES), b""))

    def read(self, size: int = -1, /) -> bytes:
        remaining = self._item.size_bytes - self.read_bytes
        size = remaining if size < 0 else min(size, remaining)
        try:
            if self._cancelled.is_set():
                raise CaptureCancelledError("capture cancelled")
            chunk = os.pread(self.descriptor, size, self._item.offset + self.read_bytes) if size else b""
        except OSError as error:
            self.error = FileSkippedError(OmissionReason.UNREADABLE, error.strerror or str(error))
            raise self.error from error
        except CaptureCancelledError as error:
            self.error = error
            raise
        self._hash.update(chunk)
        self.read_bytes += len(chunk)
        return chunk

    def require_unchanged(self, captured_bytes: int) -> None:
        """Raise `FileSkippedError` if the file changed during the copy. Only a server log may grow."""
        current_stat = os.fstat(self.descriptor)
        unchanged = (current_stat.st_size, current_stat.st_mtime_ns) == (
            self.initial_stat.st_size,
            self.initial_stat.st_mtime_ns,
        )
        if captured_bytes != self._item.size_bytes or not (unchanged or self._item.kind is CaptureFileKind.SERVER_LOG):
            raise FileSkippedError(OmissionReason.CHANGED)


class _HashingWriter:
    """Writer of a new file with mode 0600, which computes its SHA-256."""

    def __init__(self, target: Path, destination: CaptureTarget) -> None:
        self._target = target
        self._cancelled = destination.cancelled
        self._hash = hashlib.sha256()
        self._unsynced_bytes = 0
        self.size_bytes = 0
        self.error: HoldfastError | None = None

    def __enter__(self) -> _HashingWriter:
        try:
            flags = os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
            self._descriptor = os.open(self._target, flags, 0o600)
        except OSError as error:
            raise CaptureWriteError(error) from error
        return self

    def __exit__(self, kind: object, *_: object) -> None:
        try:
            if kind is None:
                self._sync()
        finally:
            os.close(self._descriptor)

    @property
    def digest(self) -> str:
        return self._hash.hexdigest()

    def try_reflink(self, original: int) -> bool:
        try:
            fcntl.ioctl(self._descriptor, _FICLONE, original)
        except OSError:
            return False
        return True

    def hash_contents(self) -> None:
        try:
            while chunk := os.pread(self._descriptor, CHUNK_BYTES, self.size_bytes):
                if self._cancelled.is_set():
                    raise CaptureCancelledError("capture cancelled")
                self._hash.update(chunk)
                self.size_bytes += len(chunk)
        except OSError as error:
            raise FileSkippedError(OmissionReason.UNREADABLE, error.strerror or str(error)) from error

    def write(self, data: bytes, /) -> int:
        try:
            rest = memoryview(data)
            while rest:
                rest = rest[os.write(self._descriptor, rest) :]
            self._unsynced_bytes += len(data)
            if self._unsynced_bytes >= _SYNC_BYTES:
                self._sync()
        except (OSError, CaptureWriteError) as error:
            self.error = error if isinstance(error, CaptureWriteError) else CaptureWriteError(error)
            raise self.error from error
        self._hash.update(data)
        self.size_bytes += len(data)
        return len(data)

    def flush(self) -> None:
        """Do nothing: writes are unbuffered, but pyrage calls this."""

    def _sync(self) -> None:
        try:
            os.fdatasync(self._descriptor)
        except OSError as error:
            raise CaptureWriteError(error) from error
        self._unsynced_bytes = 0
        with contextlib.suppress(OSError):  # leave the page cache to PostgreSQL
            os.posix_fadvise(self._descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
