"""Facts from the heap files of a stopped server, which count as data in case of doubt."""

import errno
import os
import struct
from pathlib import Path
from typing import Any

import pytest

from holdfast.core.model.inventory import UnloggedCheck
from holdfast.postgres import catalog_files
from holdfast.postgres.catalog_files import list_unlogged_files, may_hold_data
from tests.support.postgres.files import SHUT_DOWN, Tree, pack_control, write_tree

TABLESPACE = 16384
DEAD_POINTER = 3


def pack_page(*tuples: bytes, flags: int = 1, size_bytes: int = 8192) -> bytes:
    """Return a heap page (manual, "Database Page Layout")."""
    starts = [8192 - sum(map(len, tuples[: n + 1])) for n in range(len(tuples))]
    pointers = [struct.pack("<I", start | flags << 15 | len(t) << 17) for start, t in zip(starts, tuples, strict=True)]
    header = struct.pack("<12xH4xH4x", 24 + 4 * len(tuples), size_bytes | 4) + b"".join(pointers)
    return header + b"".join(reversed(tuples)).rjust(8192 - len(header), b"\0")


def pack_tuple(xmin: int = 3, infomask: int = 0, data: bytes = b"") -> bytes:
    return struct.pack("=I16xHBx", xmin, infomask, 24) + data


def pack_class(tablespace: int, persistence: bytes, offset: int = 114) -> bytes:
    return pack_tuple(data=struct.pack("=92xI", tablespace).ljust(offset, b"\0") + persistence)


def pack_map(*pairs: int) -> bytes:
    """Return ``pg_filenode.map`` for pairs of an OID and a filenode. Unused entries follow them."""
    return struct.pack(f"=4xi{len(pairs)}I", len(pairs) // 2, *pairs) + struct.pack("=4I", 1259, 0, 1262, 0)


def build_database(directory: str, *rows: bytes) -> Tree:
    files = {"PG_VERSION": b"", "pg_filenode.map": pack_map(1, 2, 1259, 50), "50": pack_page(*rows)}
    return {f"{directory}/{name}": content for name, content in files.items()}


CLUSTER: Tree = {
    "global/pg_filenode.map": pack_map(1262, 40),
    "global/40": pack_page(pack_tuple(data=struct.pack("=I64xI", TABLESPACE, 1663))),
    **build_database("base/5", pack_class(0, b"p"), pack_class(TABLESPACE, b"t")),
    "pg_tblspc/16390/PG_17_202/5/": "",
}
"""A cluster of version 17 in which the tablespace has only a temporary table."""


@pytest.mark.parametrize(
    ("changes", "major", "expected"),
    [
        ({}, 17, False),
        ({"base/5/50.1": bytes(8192) + pack_page(pack_class(TABLESPACE, b"p"), flags=DEAD_POINTER)}, 17, False),
        (build_database("base/5", pack_class(TABLESPACE, b"t", 118)), 18, False),
        ({}, 18, True),
        ({"global/40": pack_page(pack_tuple(data=struct.pack("=76xI", TABLESPACE)))}, 17, True),
        ({"base/5/50.1": pack_page() + pack_page(pack_class(0, b"p"), pack_class(TABLESPACE, b"u"))}, 17, True),
        ({"base/4/": "", **build_database("pg_tblspc/16390/PG_17_202/6", pack_class(TABLESPACE, b"p"))}, 17, True),
        ({"base/5/50": pack_page(size_bytes=16384)}, 17, True),
        ({"base/5/50": b"torn"}, 17, True),
        ({"base/5/pg_filenode.map": pack_map(1, 2)}, 17, True),
        ({"base/5/pg_filenode.map": pack_map(1259, 51)}, 17, True),
    ],
)
def test_tablespace_holds_no_data_only_if_the_catalogs_prove_it(
    tmp_path: Path, changes: Tree, major: int, expected: bool
) -> None:
    write_tree(tmp_path, {**CLUSTER, **changes})
    assert may_hold_data(tmp_path, major, TABLESPACE) is expected


def list_unlogged(data_dir: Path, files: Tree, check: UnloggedCheck) -> list[str]:
    write_tree(
        data_dir, {"PG_VERSION": "17\n", "global/pg_control": pack_control(SHUT_DOWN), "pg_tblspc/9/": "", **files}
    )
    return list_unlogged_files(data_dir, check)


def test_unlogged_files_are_those_that_differ_from_their_initialization_fork(tmp_path: Path) -> None:
    changed = ["base/5/10", "pg_tblspc/8/PG_17_202/5/11"]
    ignored = ["base/5/12", "base/pgsql_tmp/13", "pg_tblspc/8/PG_16_201/5/14"]
    files = {name + fork: text for name in changed + ignored for fork, text in (("", "rows"), ("_init", "none"))}
    files |= {"base/5/15": "none", "base/5/15_init": "none", "base/5/16_init": "orphaned", "base/5/17": "logged"}
    assert list_unlogged(tmp_path, files, UnloggedCheck(expendable_files=frozenset({"base/5/12"}))) == changed


@pytest.mark.parametrize(
    ("heap", "horizon_xid", "has_contents"),
    [
        (pack_page(pack_tuple(99)), 100, False),
        (pack_page(pack_tuple(2**32 - 5)), 2**32 + 100, False),
        (pack_page(pack_tuple(100, 0x0200)), 100, False),  # aborted
        (pack_page(pack_tuple(100, 0x0500)), 100, False),  # deleted
        (pack_page(pack_tuple(99), pack_tuple(100)), 100, True),
        (pack_page(pack_tuple(100 + 2**30)), 100, True),
        (pack_page(pack_tuple(100, 0x0300)), 100, True),  # frozen
        (pack_page(pack_tuple(100, 0x0480)), 100, True),  # only locked
        (pack_page(pack_tuple(100, 0x1400)), 100, True),  # a multixact
        (pack_page(pack_tuple(99)), None, True),
        (pack_page() * 2, 100, True),
        (pack_page(size_bytes=4096), 100, True),
        (b"torn", 100, True),
    ],
    ids=lambda value: "heap" if isinstance(value, bytes) else None,
)
def test_small_unlogged_table_is_empty_if_no_row_can_be_newer_than_the_check(
    tmp_path: Path, heap: bytes, horizon_xid: int | None, has_contents: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(catalog_files, "MAX_UNLOGGED_SCAN_BYTES", 8192)
    files = {"base/5/10": heap, "base/5/10_init": b"", "base/5/11": heap, "base/5/11_init": b"an index"}
    listed = list_unlogged(tmp_path, files, UnloggedCheck(horizon_xid=horizon_xid))
    assert listed == ["base/5/10"] * has_contents + ["base/5/11"]


@pytest.mark.parametrize("number", [errno.EIO, errno.EACCES])
def test_tablespace_may_hold_data_if_the_databases_cannot_be_listed(
    number: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_tree(tmp_path, CLUSTER)
    scandir = os.scandir

    def fail_for_base(path: Path) -> Any:
        if Path(path).name == "base":
            raise OSError(number, "injected")
        return scandir(path)

    with monkeypatch.context() as patch:
        patch.setattr(os, "scandir", fail_for_base)
        assert may_hold_data(tmp_path, 17, TABLESPACE)
