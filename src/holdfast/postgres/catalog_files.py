"""Facts from the catalog files of a stopped server (manual, "Database Page Layout"; relmapper.c; pg_class.h).

Dead rows count too, because their visibility is unknown. Rows written since the last checkpoint may be absent.
"""

from __future__ import annotations

import filecmp
import os
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from holdfast.system.file_status import find_paths, path_exists

_PG_CLASS: Final = 1259
_PG_DATABASE: Final = 1262
_CATALOG_VERSION_OFFSET: Final = 12
_PAGE_HEADER: Final = struct.Struct("<12xH4xH4x")
"""pd_lower and pd_pagesize_version. A page with another byte order fails the check of its size."""
_PAGE_BYTES: Final = 8192
_LP_NORMAL: Final = 1
_T_HOFF_OFFSET: Final = 22
_NAME_END: Final = 68
"""Offset of the first column after the OID and the name, in both catalogs."""
_RELTABLESPACE_OFFSET: Final = 92


def read_version_directory_name(data_dir: Path, major: int) -> str:
    """Return the name of this server's subdirectory in a tablespace. Raises OSError."""
    control = (data_dir / "global" / "pg_control").read_bytes()
    (catalog_version,) = struct.unpack_from("=I", control, _CATALOG_VERSION_OFFSET)
    return f"PG_{major}_{catalog_version}"


def list_unlogged_files(data_dir: Path) -> list[str]:
    """Name the main forks whose contents recovery would discard (manual, "The Initialization Fork"). Raises OSError.

    Files that a crash has orphaned are not listed, because recovery has already reset them.
    """
    version = read_version_directory_name(data_dir, int((data_dir / "PG_VERSION").read_text()))
    roots = [data_dir / "base", *(link / version for link in (data_dir / "pg_tblspc").iterdir())]
    databases = [path for root in roots if path_exists(root) for path in root.iterdir() if path.name.isdigit()]
    paths = []
    for database in databases:
        for name in os.listdir(database):  # several times faster than a glob, and the clients are waiting
            if not name.endswith("_init"):
                continue
            main = database / name.removesuffix("_init")
            if path_exists(main) and not filecmp.cmp(main, database / name, shallow=False):
                paths.append(str(main.relative_to(data_dir)))
    return sorted(paths)


def may_hold_data(data_dir: Path, major: int, tablespace_oid: int) -> bool:
    """Return False only if the tablespace has no database, and no relation other than temporary ones."""
    oid = struct.pack("=I", tablespace_oid)
    persistence_offset = 118 if major >= 18 else 114
    try:
        # The position of dattablespace depends on the version.
        for row in _read_rows(data_dir / "global", _PG_DATABASE):
            if any(row.startswith(oid, offset) for offset in range(_NAME_END, len(row), len(oid))):
                return True
        for database in (
            *find_paths(data_dir, "base/[0-9]*"),
            *find_paths(data_dir, f"pg_tblspc/*/PG_{major}_*/[0-9]*"),
        ):
            if not path_exists(database / "PG_VERSION"):
                continue  # the catalogs are in the database's default tablespace
            for row in _read_rows(database, _PG_CLASS):
                if row.startswith(oid, _RELTABLESPACE_OFFSET) and not row.startswith(b"t", persistence_offset):
                    return True
    except (OSError, LookupError, ValueError, struct.error):
        return True
    return False


def _read_rows(directory: Path, catalog_oid: int) -> Iterator[bytes]:
    mapping = (directory / "pg_filenode.map").read_bytes()
    (count,) = struct.unpack_from("=4xi", mapping)
    filenode = dict(struct.iter_unpack("=II", mapping[8 : 8 + 8 * count]))[catalog_oid]
    for segment in (directory / str(filenode), *find_paths(directory, f"{filenode}.*")):
        with segment.open("rb") as file:
            while page := file.read(_PAGE_BYTES):
                yield from _split_page(page)


def _split_page(page: bytes) -> Iterator[bytes]:
    lower, size_and_version = _PAGE_HEADER.unpack_from(page)
    if lower and size_and_version & 0xFF00 != _PAGE_BYTES:
        raise ValueError("unsupported page size")
    for (pointer,) in struct.iter_unpack("<I", page[_PAGE_HEADER.size : lower]):
        if (pointer >> 15) & 3 == _LP_NORMAL:
            start = pointer & 0x7FFF
            length = pointer >> 17
            yield page[start + page[start + _T_HOFF_OFFSET] : start + length]
