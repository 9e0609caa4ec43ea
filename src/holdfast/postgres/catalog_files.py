"""Facts from the catalog files of a stopped server (manual, "Database Page Layout"; relmapper.c; pg_class.h).

Dead rows count too, because their visibility is unknown. Rows written since the last checkpoint may be absent.
"""

import filecmp
import os
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from holdfast.core.model.inventory import UnloggedCheck
from holdfast.system.file_status import find_paths, path_exists

MAX_UNLOGGED_SCAN_BYTES: Final = 32 * 1024 * 1024
"""Size up to which an unlogged table is searched for rows. Clients wait for that."""
_PG_CLASS: Final = 1259
_PG_DATABASE: Final = 1262
_CATALOG_VERSION_OFFSET: Final = 12
_PAGE_HEADER: Final = struct.Struct("<12xH4xH4x")
"""pd_lower and pd_pagesize_version. A page with another byte order fails the check of its size."""
_PAGE_BYTES: Final = 8192
_LP_NORMAL: Final = 1
_T_HOFF_OFFSET: Final = 22
_TUPLE_HEADER: Final = struct.Struct("=I16xH")
"""t_xmin and t_infomask, whose bits follow (htup_details.h)."""
_XMIN_COMMITTED: Final = 0x0100
_XMIN_INVALID: Final = 0x0200
_XMAX_COMMITTED: Final = 0x0400
_XMAX_LOCK_OR_MULTI: Final = 0x1080
_NAME_END: Final = 68
"""Offset of the first column after the OID and the name, in both catalogs."""
_RELTABLESPACE_OFFSET: Final = 92


def read_version_directory_name(data_dir: Path, major: int) -> str:
    """Return the name of this server's subdirectory in a tablespace. Raises OSError."""
    control = (data_dir / "global" / "pg_control").read_bytes()
    (catalog_version,) = struct.unpack_from("=I", control, _CATALOG_VERSION_OFFSET)
    return f"PG_{major}_{catalog_version}"


def list_unlogged_files(data_dir: Path, check: UnloggedCheck) -> list[str]:
    """Name the main forks whose contents recovery would discard (manual, "The Initialization Fork"). Raises OSError.

    Files that a crash has orphaned are not listed, because recovery has already reset them. Neither are those
    that ``check`` has found to be expendable or, on a stopped server, to have only deleted rows.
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
            path = str(main.relative_to(data_dir))
            if path in check.expendable_files or not path_exists(main):
                continue
            init = database / name
            if not (filecmp.cmp(main, init, shallow=False) or _is_still_empty(main, init, check.horizon_xid)):
                paths.append(path)
    return sorted(paths)


def _is_still_empty(main: Path, init: Path, horizon_xid: int | None) -> bool:
    """Return whether a file is a small heap without a tuple that may be newer than the check that found no row."""
    is_heap = init.stat().st_size == 0
    if horizon_xid is None or not is_heap or main.stat().st_size > MAX_UNLOGGED_SCAN_BYTES:
        return False
    try:
        return all(_was_seen_dead(item, horizon_xid) for item in _read_tuples(main))
    except ValueError, struct.error:
        return False


def _was_seen_dead(item: bytes, horizon_xid: int) -> bool:
    """Return whether a tuple precedes the horizon, modulo 2^32, or has a hint bit that says it is dead."""
    xmin, infomask = _TUPLE_HEADER.unpack_from(item)
    is_aborted = infomask & (_XMIN_COMMITTED | _XMIN_INVALID) == _XMIN_INVALID  # both bits mean frozen
    is_deleted = infomask & (_XMAX_COMMITTED | _XMAX_LOCK_OR_MULTI) == _XMAX_COMMITTED
    return is_aborted or is_deleted or bool((xmin - horizon_xid) & (1 << 31))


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
    except OSError, LookupError, ValueError, struct.error:
        return True
    return False


def _read_rows(directory: Path, catalog_oid: int) -> Iterator[bytes]:
    mapping = (directory / "pg_filenode.map").read_bytes()
    (count,) = struct.unpack_from("=4xi", mapping)
    filenode = dict(struct.iter_unpack("=II", mapping[8 : 8 + 8 * count]))[catalog_oid]
    for segment in (directory / str(filenode), *find_paths(directory, f"{filenode}.*")):
        yield from (item[item[_T_HOFF_OFFSET] :] for item in _read_tuples(segment))


def _read_tuples(path: Path) -> Iterator[bytes]:
    with path.open("rb") as file:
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
            yield page[start : start + length]
