"""The construction of a standby's new data directory from its own relation files and the primary's other files.

This replaces the rsync step of the PostgreSQL manual ("pg_upgrade", "Upgrade streaming replication and log-shipping
standby servers"). That step chooses by size for each file, so it can combine a standby's table with the primary's
visibility map or free space map, and it copies unlogged tables. Sizes prove nothing, because the extension of a
relation is not logged. Here, a standby keeps all of its own files of a relation, as if pg_upgrade had run there.

All functions block, and raise `PostgresError` and `OSError`.
"""

import os
import re
import shutil
import stat
import zipfile
import zlib
from collections import defaultdict
from collections.abc import Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from holdfast.core.model.errors import PostgresError
from holdfast.features.upgrade.local.directories import FINAL_WAL_DIR, VERSIONED_ENTRY, UpgradeDirectories
from holdfast.features.upgrade.local.types import Converted, FinalWal, PackageManifest
from holdfast.postgres.catalog_files import read_version_directory_name
from holdfast.postgres.layout import InstanceLayout, read_system_identifier
from holdfast.postgres.volumes import list_entries, read_tablespace_links
from holdfast.system.files import make_directory, open_atomically, sync_directory, sync_file, write_durably

_MANIFEST: Final = "manifest.json"
_RELATION_FILE: Final = re.compile(r"((?:base|pg_tblspc/\d+/PG_\d+_\d+)/\d+/\d+)((?:_fsm|_vm|_init)?(?:\.\d+)?)")
"""The path of a relation, and the suffix of one of its files (manual, "Database File Layout")."""
_FINAL_SEGMENT: Final = re.compile(rf"{FINAL_WAL_DIR}/[0-9A-F]{{24}}")
_INIT: Final = "_init"
_SAFE_PATH: Final = re.compile(r"\w[\w.-]*(/\w[\w.-]*)*")
_SYNC_THREADS: Final = 16
"""Concurrent calls of fsync share the commits of the file system."""

Relations = Mapping[str, Mapping[str, os.stat_result]]
"""The status of each file, by the path of its relation and its suffix."""


def list_relations(data_dir: Path, major: int) -> Relations:
    """Return the files of the relations in all databases of a stopped server."""
    return _group_by_relation(_scan(data_dir, major, ["base"])[1])


def _scan(data_dir: Path, major: int, names: Iterable[str]) -> tuple[list[str], dict[str, os.stat_result]]:
    """Return the directories, parents first, and the files in the entries ``names`` and in the tablespaces."""
    version = read_version_directory_name(data_dir, major)
    pending = [*names, *(f"pg_tblspc/{oid}/{version}" for oid in read_tablespace_links(data_dir))]
    directories = []
    files = {}
    while pending:
        name = pending.pop()
        path = f"{data_dir}/{name}"
        status = os.lstat(path)
        if stat.S_ISDIR(status.st_mode):
            directories.append(name)
            pending += (f"{name}/{entry}" for entry in os.listdir(path))
        elif stat.S_ISREG(status.st_mode):
            files[name] = status
        elif not name.endswith("/pgsql_tmp"):
            raise PostgresError(f"{path} is neither a file nor a directory: replace a symbolic link by its target")
    return directories, files


def _group_by_relation(files: Mapping[str, os.stat_result]) -> Relations:
    relations: dict[str, dict[str, os.stat_result]] = defaultdict(dict)
    for name, status in files.items():
        if match := _RELATION_FILE.fullmatch(name):
            relations[match[1]][match[2]] = status
    return dict(relations)


def write_package(directories: UpgradeDirectories, converted: Converted, final_wal: FinalWal, old: Relations) -> None:
    """Sync the primary's new directory and write its package. ``old`` dates from the shutdown checkpoint."""
    new_dir = directories.new_dir
    names = [name for name in os.listdir(new_dir) if VERSIONED_ENTRY.fullmatch(name) and name != "pg_tblspc"]
    subdirectories, files = _scan(new_dir, converted.major, names)
    by_inode = {(own[""].st_dev, own[""].st_ino): relation for relation, own in old.items() if "" in own}
    links = {}
    sent = set(files)
    for relation, own in _group_by_relation(files).items():
        origin = by_inode.get((own[""].st_dev, own[""].st_ino)) if "" in own and own[""].st_nlink > 1 else None
        if origin is not None:
            _require_unchanged(origin, old[origin], own)
            if _INIT not in own:
                links[relation] = origin
        if origin is not None or _INIT in own:  # recovery would discard the contents of an unlogged relation
            sent -= {relation + suffix for suffix in own if suffix != _INIT}
    # The shutdown checkpoint has synced the linked files.
    _sync(new_dir, subdirectories, [name for name, status in files.items() if status.st_nlink == 1])
    with zipfile.ZipFile(directories.package_file, "x", strict_timestamps=False) as package:
        package.writestr(_MANIFEST, PackageManifest(converted, final_wal, tuple(subdirectories), links).to_json())
        for name in sorted(sent):
            is_almost_empty = name.startswith("pg_wal/")
            package.write(new_dir / name, name, zipfile.ZIP_DEFLATED if is_almost_empty else zipfile.ZIP_STORED, 1)
        for segment in list_entries(directories.work_dir / FINAL_WAL_DIR):
            package.write(segment, f"{FINAL_WAL_DIR}/{segment.name}", zipfile.ZIP_DEFLATED, 1)


def _require_unchanged(relation: str, old: Mapping[str, os.stat_result], new: Mapping[str, os.stat_result]) -> None:
    for suffix, before in old.items():
        if suffix == _INIT or (suffix and not before.st_size):  # pg_upgrade does not link these
            continue
        after = new.get(suffix)
        if after is None or not os.path.samestat(before, after) or before.st_mtime_ns != after.st_mtime_ns:
            raise PostgresError(
                f"file {relation}{suffix} has changed during pg_upgrade, so the standbys cannot keep their copies: "
                "check shared_preload_libraries for an extension that writes when the server starts"
            )


def unpack(directories: UpgradeDirectories, converted: Converted) -> FinalWal:
    """Create and sync a standby's new directory. The old one must be at the primary's shutdown checkpoint."""
    try:
        with zipfile.ZipFile(directories.package_file) as package:
            manifest = PackageManifest.from_json(package.read(_MANIFEST))
            if manifest.converted != converted:
                raise PostgresError("the primary's files belong to another attempt to upgrade")
            _build_directory(directories.layout, directories.new_dir, package, manifest)
            for name in filter(_FINAL_SEGMENT.fullmatch, package.namelist()):
                _extract_durably(package, name, directories)
    except (zipfile.BadZipFile, zlib.error, EOFError, KeyError) as error:
        raise PostgresError(f"the primary's files were damaged in transit: {error}") from error
    if read_system_identifier(directories.new_dir) != converted.system_identifier:
        raise PostgresError("the primary's files lack the control file of the new version")
    return manifest.final_wal


def _extract_durably(package: zipfile.ZipFile, name: str, directories: UpgradeDirectories) -> None:
    path = directories.work_dir / name
    make_directory(path.parent, directories.layout.owner)
    with package.open(name) as source, open_atomically(path, directories.layout.owner) as target:
        shutil.copyfileobj(source, target)
    sync_file(path)
    sync_directory(path.parent)


def _build_directory(
    layout: InstanceLayout, new_dir: Path, package: zipfile.ZipFile, manifest: PackageManifest
) -> None:
    names = [name for name in package.namelist() if name != _MANIFEST and not _FINAL_SEGMENT.fullmatch(name)]
    for name in (*manifest.directories, *names, *manifest.links):
        _validate_path(name, manifest.converted.major)
    mode = layout.data_dir.stat().st_mode & 0o750

    def set_access(path: Path, permissions: int) -> None:
        path.chmod(permissions)
        if layout.owner is not None:
            os.lchown(path, layout.owner.uid, layout.owner.gid)

    for directory in (new_dir, new_dir / "pg_tblspc"):
        directory.mkdir()
        set_access(directory, mode)
    for oid in read_tablespace_links(layout.data_dir):
        location = (layout.data_dir / "pg_tblspc" / oid).readlink()
        (new_dir / "pg_tblspc" / oid).symlink_to(location)
    for name in manifest.directories:
        (new_dir / name).mkdir()
        set_access(new_dir / name, mode)
    for name in names:
        with package.open(name) as source, (new_dir / name).open("xb") as target:
            shutil.copyfileobj(source, target)
        set_access(new_dir / name, mode & 0o640)
    own = list_relations(layout.data_dir, manifest.converted.old_major)
    for relation, origin in manifest.links.items():
        if "" not in own.get(origin, ()) or _INIT in own[origin]:
            raise PostgresError(f"the standby lacks the primary's relation {origin}: run `holdfast node reinit`")
        for suffix in own[origin]:
            os.link(f"{layout.data_dir}/{origin}{suffix}", f"{new_dir}/{relation}{suffix}", follow_symlinks=False)
    write_durably(new_dir / "standby.signal", b"", layout.owner)
    _sync(new_dir, manifest.directories, names)


def _validate_path(name: str, major: int) -> None:
    entry = name.partition("/")[0]
    is_own = entry != "pg_tblspc" or re.fullmatch(rf"pg_tblspc/\d+/PG_{major}_\d+(/.+)?", name)
    if not (_SAFE_PATH.fullmatch(name) and VERSIONED_ENTRY.fullmatch(entry) and is_own):
        raise PostgresError(f"the primary has sent {name!r}, which is not part of a data directory")


def _sync(data_dir: Path, directories: Iterable[str], files: Iterable[str]) -> None:
    parents = [data_dir, data_dir / "pg_tblspc", *read_tablespace_links(data_dir).values()]
    with ThreadPoolExecutor(_SYNC_THREADS) as pool:
        list(pool.map(sync_file, (data_dir / name for name in files)))
        list(pool.map(sync_directory, [*(data_dir / name for name in directories), *parents]))
