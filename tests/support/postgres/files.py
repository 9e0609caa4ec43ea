"""Directory trees that stand for the files of a stopped server."""

import struct
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from holdfast.core.model.lsn import Lsn
from holdfast.postgres.wal.control_file import ControlFile

SEGMENT_BYTES = 1 << 20
SHUT_DOWN, SHUT_DOWN_IN_RECOVERY, IN_ARCHIVE_RECOVERY, IN_PRODUCTION = 1, 2, 5, 6
"""Values of ``DBState`` (catalog/pg_control.h)."""

Tree = Mapping[str, str | bytes | Path]
"""The content of each file or the target of each link, by relative path. The name of a directory ends with a slash."""


def write_tree(root: Path, tree: Tree) -> None:
    for name, content in tree.items():
        path = root / name
        (path if name.endswith("/") else path.parent).mkdir(parents=True, exist_ok=True)
        if isinstance(content, Path):
            path.symlink_to(content)
        elif not name.endswith("/"):
            path.write_bytes(content.encode() if isinstance(content, str) else content)


def read_tree(root: Path) -> dict[str, str | Path]:
    """Return the files and links, without the directories."""
    paths = [directory / name for directory, _, names in root.walk() for name in names]
    return {str(p.relative_to(root)): p.readlink() if p.is_symlink() else p.read_text("latin-1") for p in paths}


def pack_control(state: int, checkpoint: int = 0, redo: int = 0, timeline: int = 1, identifier: int = 7) -> bytes:
    """Return the beginning of ``pg_control``, with catalog version 202."""
    return struct.pack("=QIIi4xqQQI", identifier, 1300, 202, state, 0, checkpoint, redo, timeline)


def build_control(**changes: Any) -> ControlFile:
    return replace(ControlFile("in production", 1, Lsn(0), Lsn(0), 0, Lsn(0), SEGMENT_BYTES, True), **changes)


def name_segment(timeline: int, number: int) -> str:
    return f"{timeline:08X}{number:016X}"
