"""Listing and ranking of the files of a stopped node that a capture may include."""

import contextlib
import os
import re
import stat
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from holdfast.core.model.lsn import Lsn, TimelineHistory, WalPosition
from holdfast.features.incident.capture.rules import CaptureCandidate
from holdfast.features.incident.manifest import CaptureFileKind
from holdfast.features.incident.settings import CaptureSettings
from holdfast.postgres.layout import InstanceLayout
from holdfast.postgres.wal.timelines import format_segment_name, list_segment_names

_CONTROL_FILES = (
    "global/pg_control",
    "PG_VERSION",
    "postmaster.opts",
    "postmaster.pid",
    "backup_label",
    "tablespace_map",
    "standby.signal",
    "recovery.signal",
    "holdfast.incarnation",
    "current_logfiles",
)
_STATE_DIRS = ("pg_twophase", "pg_replslot", "pg_stat", "pg_xact", "pg_multixact", "pg_commit_ts", "pg_logical")
_DATA_DIRS = ("global", "base", "pg_tblspc")
_SEGMENT = re.compile(r"\A[0-9A-F]{24}(\.partial)?\Z")
_PRIVATE_KEY = re.compile(rb"-----BEGIN [A-Z ]*PRIVATE KEY-----")
_PRIVATE_KEY_SUFFIXES = (".key", ".pem", ".p12", ".pfx", ".pass")
_KEY_SCAN_BYTES = 64 * 1024


@dataclass(frozen=True, slots=True)
class CaptureSource:
    """Candidate with its path or generated content. ``redact`` requests removal of passwords."""

    candidate: CaptureCandidate
    source: Path | bytes
    redact: bool = False


@dataclass(frozen=True, slots=True)
class CaptureWalRange:
    """Extent of the local WAL. ``divergence_lsn`` is None if it has not diverged or the point is unknown."""

    timeline: int
    end: Lsn
    divergence_lsn: Lsn | None
    segment_bytes: int
    history: TimelineHistory = ()


def collect_sources(
    layout: InstanceLayout, settings: CaptureSettings, wal_range: CaptureWalRange | None
) -> Iterator[CaptureSource]:
    """Yield the node's candidate files. Unreadable files are included and fail when they are copied."""
    yield from _collect_named(layout.data_dir, _CONTROL_FILES, CaptureFileKind.CONTROL)
    yield from _collect_configuration(layout.data_dir, redact=not settings.include_secrets)
    yield from _collect_wal(layout.wal_dir, settings, wal_range)
    yield from _collect_server_logs(layout)
    for name in _STATE_DIRS:
        yield from _collect_tree(layout.data_dir / name, f"data/{name}", CaptureFileKind.STATE)
    if settings.include_data_files:
        for name in _DATA_DIRS:
            yield from _collect_tree(layout.data_dir / name, f"data/{name}", CaptureFileKind.DATA)
    else:
        yield CaptureSource(CaptureCandidate("data/base", CaptureFileKind.DATA, 0, requested=False), b"")


def _collect_named(data_dir: Path, names: tuple[str, ...], kind: CaptureFileKind) -> Iterator[CaptureSource]:
    for rank, name in enumerate(names):
        if (size_bytes := _get_file_size(data_dir / name)) is not None:
            yield CaptureSource(CaptureCandidate(f"data/{name}", kind, size_bytes, rank), data_dir / name)


def _collect_configuration(data_dir: Path, *, redact: bool) -> Iterator[CaptureSource]:
    """Yield the data directory's top-level configuration, certificate and key files.

    A private key is recognized by its suffix or, except in ``*.conf`` files, by its content, and is marked secret.
    """
    for path in sorted(_list_entries(data_dir)):
        size_bytes = _get_file_size(path)
        if size_bytes is None or path.name in _CONTROL_FILES:
            continue
        name = f"data/{path.name}"
        if _may_contain_private_key(path):
            yield CaptureSource(CaptureCandidate(name, CaptureFileKind.CONFIGURATION, size_bytes, secret=True), path)
        elif path.suffix == ".conf":
            yield CaptureSource(CaptureCandidate(name, CaptureFileKind.CONFIGURATION, size_bytes), path, redact)
        elif path.suffix in (".crt", ".crl"):
            yield CaptureSource(CaptureCandidate(name, CaptureFileKind.CONFIGURATION, size_bytes), path)


def _may_contain_private_key(path: Path) -> bool:
    if path.suffix in _PRIVATE_KEY_SUFFIXES or path.name.startswith(".pgpass"):
        return True
    if path.suffix == ".conf":
        return False
    with contextlib.suppress(OSError), path.open("rb") as file:
        return _PRIVATE_KEY.search(file.read(_KEY_SCAN_BYTES)) is not None
    return True


def _collect_wal(
    wal_dir: Path, settings: CaptureSettings, wal_range: CaptureWalRange | None
) -> Iterator[CaptureSource]:
    for path in sorted(_list_entries(wal_dir)):
        if path.suffix == ".history":
            yield CaptureSource(
                CaptureCandidate(f"data/pg_wal/{path.name}", CaptureFileKind.HISTORY, _get_file_size(path) or 0), path
            )
    segments = [p for p in sorted(_list_entries(wal_dir)) if _SEGMENT.match(p.name)]
    last = (
        None
        if wal_range is None
        else format_segment_name(wal_range.timeline, Lsn(max(0, wal_range.end - 1)), wal_range.segment_bytes)
    )
    names: set[str] = set()
    if wal_range is not None and wal_range.divergence_lsn is not None:
        end = WalPosition(wal_range.timeline, wal_range.end)
        names = set(list_segment_names(wal_range.divergence_lsn, end, wal_range.history, wal_range.segment_bytes))
    # Segments after the end of WAL are preallocated or recycled.
    written = [p for p in segments if last is None or p.name[:24] <= last]
    divergent = [p for p in written if p.name[:24] in names]
    for rank, path in enumerate(divergent):
        size_bytes = _get_file_size(path) or 0
        yield CaptureSource(
            CaptureCandidate(f"data/pg_wal/{path.name}", CaptureFileKind.DIVERGENT_WAL, size_bytes, rank), path
        )
    remaining_bytes = settings.wal_before_divergence_bytes
    earlier = [p for p in written if p not in set(divergent)]
    for rank, path in enumerate(reversed(earlier)):
        size_bytes = _get_file_size(path) or 0
        remaining_bytes -= size_bytes
        requested = remaining_bytes >= 0
        yield CaptureSource(
            CaptureCandidate(f"data/pg_wal/{path.name}", CaptureFileKind.EARLIER_WAL, size_bytes, rank, requested), path
        )


def _collect_server_logs(layout: InstanceLayout) -> Iterator[CaptureSource]:
    logs = [p for p in _list_entries(layout.log_dir) if p.suffix in (".log", ".csv", ".json")]
    by_mtime = sorted(((_get_mtime(p), p) for p in (layout.startup_log, *logs)), reverse=True)
    for rank, (_, path) in enumerate(by_mtime):
        if size_bytes := _get_file_size(path):
            yield CaptureSource(
                CaptureCandidate(f"server-log/{path.name}", CaptureFileKind.SERVER_LOG, size_bytes, rank), path
            )


def _collect_tree(root: Path, name: str, kind: CaptureFileKind) -> Iterator[CaptureSource]:
    """Yield all regular files below ``root``, following symbolic links only in pg_tblspc."""
    pending = [(root, name)]
    while pending:
        directory, capture_path = pending.pop()
        for path in sorted(_list_entries(directory)):
            child_path = f"{capture_path}/{path.name}"
            try:
                file_stat = path.stat() if directory.name == "pg_tblspc" else path.lstat()
            except OSError:
                continue
            if stat.S_ISDIR(file_stat.st_mode):
                pending.append((path, child_path))
            elif stat.S_ISREG(file_stat.st_mode) and child_path.removeprefix("data/") not in _CONTROL_FILES:
                yield CaptureSource(CaptureCandidate(child_path, kind, file_stat.st_size), path)


def _list_entries(directory: Path) -> list[Path]:
    try:
        return [Path(entry.path) for entry in os.scandir(directory)]
    except OSError:
        return []


def _get_file_size(path: Path) -> int | None:
    try:
        file_stat = path.lstat()
    except OSError:
        return None
    return file_stat.st_size if stat.S_ISREG(file_stat.st_mode) else None


def _get_mtime(path: Path) -> float:
    try:
        return path.lstat().st_mtime
    except OSError:
        return 0.0
