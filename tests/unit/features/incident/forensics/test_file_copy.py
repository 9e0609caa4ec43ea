"""Copying one file into a capture, and the reasons for omitting it."""

import errno
import fcntl
import hashlib
import os
import threading
from dataclasses import replace
from pathlib import Path

import pytest

from holdfast.features.incident.capture import file_copy
from holdfast.features.incident.capture.file_copy import (
    CaptureCancelledError,
    CaptureTarget,
    CaptureWriteError,
    FileSkippedError,
    capture_file,
)
from holdfast.features.incident.capture.rules import CaptureItem
from holdfast.features.incident.manifest import CaptureFileKind, OmissionReason
from tests.support.agent.context import fake

CONTENT = b"0123456789"
ITEM = CaptureItem("data/file", CaptureFileKind.DATA, len(CONTENT))


def reverse(reader: file_copy._BytesReader, writer: file_copy._HashingWriter) -> None:
    """Stand in for pyrage, which wraps the errors of its streams."""
    try:
        writer.write((reader.read(1) + reader.read())[::-1] + b"!")
    except Exception as error:
        raise RuntimeError from error


@pytest.fixture
def source(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Provide a file on a file system with reflinks."""
    monkeypatch.setattr(fcntl, "ioctl", lambda target, request, original: os.write(target, os.pread(original, 99, 0)))
    monkeypatch.setattr(os, "fdatasync", lambda descriptor: None)
    monkeypatch.setattr(file_copy, "CHUNK_BYTES", 4)
    path = tmp_path / "source"
    path.write_bytes(CONTENT)
    os.utime(path, ns=(0, 5_999_999_999))
    return path


@pytest.fixture(params=[None, fake(encrypt=reverse)], ids=["plain", "encrypted"])
def target(request: pytest.FixtureRequest, tmp_path: Path) -> CaptureTarget:
    return CaptureTarget(tmp_path / "files", request.param, threading.Event())


def list_copies(target: CaptureTarget) -> list[Path]:
    return list((target.files_dir / "data").iterdir())


def test_manifest_describes_the_planned_range_and_its_private_copy(source: Path, target: CaptureTarget) -> None:
    whole = "copied" if target.encryptor else "shared"
    for origin, offset, size, method in (
        (source, 0, 10, whole),
        (source, 0, 9, "copied"),
        (source, 3, 7, "copied"),
        (CONTENT, 0, 10, "written"),
    ):
        captured = capture_file(origin, replace(ITEM, offset=offset, size_bytes=size), target)
        plain = CONTENT[offset : offset + size]
        stored = plain[::-1] + b"!" if target.encryptor else plain
        (copy,) = list_copies(target)
        assert (copy.read_bytes(), copy.stat().st_mode & 0o777, copy.parent.stat().st_mode & 0o777) == (
            stored,
            0o600,
            0o700,
        )
        assert (captured.method, captured.offset, captured.size_bytes) == (method, offset, size)
        assert captured.sha256 == hashlib.sha256(stored).hexdigest()
        assert captured.plain_sha256 == (target.encryptor and hashlib.sha256(plain).hexdigest())
        assert captured.modified_at_ms == 5999 or origin is CONTENT


def test_file_that_is_not_as_planned_is_omitted(
    source: Path, target: CaptureTarget, monkeypatch: pytest.MonkeyPatch
) -> None:
    def find_reason(path: Path, item: CaptureItem = ITEM, *, redact: bool = False) -> OmissionReason:
        with pytest.raises(FileSkippedError) as caught:
            capture_file(path, item, target, redact=redact)
        assert list_copies(target) == []
        return caught.value.reason

    link = source.with_name("link")
    assert find_reason(link) is OmissionReason.VANISHED
    link.symlink_to(source)
    assert find_reason(link) is find_reason(source.parent) is OmissionReason.UNREADABLE
    assert find_reason(source, replace(ITEM, size_bytes=11)) is OmissionReason.CHANGED
    monkeypatch.setattr(file_copy, "_MAX_REDACTED_BYTES", 9)
    assert find_reason(source, redact=True) is OmissionReason.SECRET
    monkeypatch.setattr(file_copy, "_MAX_REDACTED_BYTES", 10)
    assert capture_file(source, ITEM, target, redact=True).method == "redacted"
    monkeypatch.setattr(os, "fdatasync", lambda descriptor: source.write_bytes(source.read_bytes() + b"+"))
    assert find_reason(source) is OmissionReason.CHANGED
    assert capture_file(source, replace(ITEM, kind=CaptureFileKind.SERVER_LOG), target).size_bytes == 10


@pytest.mark.parametrize(
    ("function", "expected"),
    [("pread", FileSkippedError), ("write", CaptureWriteError), ("fdatasync", CaptureWriteError)],
)
def test_only_a_write_error_ends_the_capture(
    source: Path, target: CaptureTarget, monkeypatch: pytest.MonkeyPatch, function: str, expected: type[Exception]
) -> None:
    def fail(*args: object) -> None:
        raise OSError(errno.EIO, "I/O error")

    with monkeypatch.context() as patch:
        patch.setattr(os, function, fail)
        with pytest.raises(expected, match="I/O error"):
            capture_file(source, ITEM, target)
    assert list_copies(target) == []


def test_cancelled_copy_is_removed(source: Path, target: CaptureTarget) -> None:
    target.cancelled.set()
    with pytest.raises(CaptureCancelledError):
        capture_file(source, ITEM, target)
    assert list_copies(target) == []
