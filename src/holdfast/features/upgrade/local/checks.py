"""The conditions of an in-place upgrade on one node, and the estimate of its downtime."""

import os
import secrets
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from holdfast.features.backup.operations import find_pgbackrest_problem
from holdfast.features.backup.settings import BackupSettings
from holdfast.features.upgrade import rules
from holdfast.features.upgrade.local.directories import VERSIONED_ENTRY, UpgradeDirectories
from holdfast.features.upgrade.types import Refusal
from holdfast.postgres import volumes
from holdfast.postgres.installation import Installation
from holdfast.postgres.inventory import Fetch
from holdfast.postgres.layout import WORK_DIR, get_free_bytes, is_mount_point
from holdfast.postgres.schema import FIRST_NORMAL_OID
from holdfast.system.file_status import find_paths, is_symlink

LOST_STATE: Final = """
SELECT format('logical slot %s would be lost', slot_name),
       'let its consumer catch up, drop it, and create it again after the upgrade'
  FROM pg_replication_slots WHERE database = current_database() AND NOT temporary
UNION ALL
SELECT format('subscription %I would lose its position and its tables', subname),
       'drop it, and create it again after the upgrade'
  FROM pg_subscription s JOIN pg_database d ON d.oid = subdbid
 WHERE datname = current_database() AND (subenabled OR s.oid IN (SELECT srsubid FROM pg_subscription_rel))
UNION ALL
SELECT format('replication origin %s would lose its position', external_id), 'drop it, or its subscription'
  FROM pg_replication_origin_status WHERE remote_lsn <> '0/0' AND current_database() = 'postgres'
"""
"""Problem and fix for each object of the current database whose state the upgrade would discard without an error."""
ARCHIVE_FAILURE: Final = """
SELECT format('archive_command fails for %s, which the upgrade would remove', last_failed_wal), 'see the server log'
  FROM pg_stat_archiver WHERE current_setting('archive_mode') <> 'off' AND NOT pg_is_in_recovery()
   AND last_failed_time > coalesce(last_archived_time, '-infinity')
UNION ALL
SELECT 'archive_command is empty, so the upgrade would remove WAL that waits for it', 'set it, or turn archive_mode off'
 WHERE current_setting('archive_mode') <> 'off' AND NOT pg_is_in_recovery()
   AND concat(current_setting('archive_command'), current_setting('archive_library', true)) = ''
"""
SLOT_NOTICES: Final = """
SELECT format('physical slot %s is not kept: create it again, and rebuild its consumer', slot_name)
  FROM pg_replication_slots WHERE slot_type = 'physical' AND NOT temporary AND slot_name !~ '^holdfast'
"""
_VOLUME_QUERY: Final = f"""
SELECT (SELECT count(*) FROM pg_largeobject_metadata), sum(pg_total_relation_size(oid))::bigint
  FROM pg_class WHERE oid < {FIRST_NORMAL_OID} AND relkind = 'r' AND relname <> 'pg_largeobject'
"""
_LIBRARIES_QUERY: Final = f"""
SELECT probin FROM pg_proc p JOIN pg_language l ON l.oid = prolang WHERE lanname = 'c' AND p.oid >= {FIRST_NORMAL_OID}
UNION
SELECT btrim(library, ' "') FROM (
           SELECT unnest(setconfig) FROM pg_db_role_setting
           UNION SELECT lower(name) || '=' || setting FROM pg_file_settings) AS settings (setting),
       string_to_table(substring(setting FROM '^(?:session_preload_libraries|archive_library)=(.*)'), ',') AS library
"""
_PROGRAMS: Final = ("pg_upgrade", "pg_ctl", "pg_dump", "pg_dumpall", "pg_restore", "psql", "vacuumdb")
_CATALOG_COPIES: Final = 4
"""The new catalogs, their WAL, the dump and the package; or else the two clusters of the trial, with their WAL."""
_WAL_SEGMENTS: Final = 8
_UNREHEARSED_FACTOR: Final = 1.3
"""The trial has no planner statistics to restore, and does not check the stopped server."""
_LARGE_OBJECT_S: Final = 0.0005
_TRANSFER_BYTES_PER_S: Final = 30 * 2**20
"""The rate at which the catalogs, which are many small files, are synced, sent, and synced on a standby."""


@dataclass(slots=True)
class Workload:
    """The contents of a cluster that the copy of its schema does not show."""

    large_objects: int = 0
    copied_bytes: int = 0
    """The size of the catalogs and of the transaction status, which cannot be linked."""
    libraries: set[str] = field(default_factory=set)

    async def add_database(self, fetch: Fetch) -> None:
        ((large_objects, catalog_bytes),) = await fetch(_VOLUME_QUERY)
        self.large_objects += large_objects
        self.copied_bytes += catalog_bytes
        self.libraries.update(name for (name,) in await fetch(_LIBRARIES_QUERY) if name)

    def add_transaction_status(self, data_dir: Path) -> None:
        """Count the segments of ``pg_xact`` and ``pg_multixact``, of up to 256 KiB each. Blocks."""
        self.copied_bytes += 2**18 * sum(len(find_paths(data_dir, p)) for p in ("pg_xact/*", "pg_multixact/*/*"))

    def estimate_downtime_s(self, trial_s: float) -> float:
        """Return the time for converting all nodes, if pg_upgrade and a start took ``trial_s`` for the schema."""
        transfer_s = self.copied_bytes / _TRANSFER_BYTES_PER_S
        return trial_s * _UNREHEARSED_FACTOR + self.large_objects * _LARGE_OBJECT_S + transfer_s


def check_programs(
    old: Installation, new: Installation, backup: BackupSettings, settings: Mapping[str, str]
) -> Iterator[Refusal]:
    """Yield the programs that are missing or too old. Blocks."""
    if new.major <= old.major:
        yield Refusal(f"{new} is not newer than the running version {old.major}", "name a newer one")
    for installation in (old, new):
        if missing := [name for name in _PROGRAMS if not os.access(installation.bin_dir / name, os.X_OK)]:
            yield Refusal(f"{installation} lacks {', '.join(missing)}", "install its server and client packages")
        # They reject the value in the configuration file, even if the command line overrides it (17.6 release notes).
        if (17, 0) <= installation.version < (17, 6) and settings["max_slot_wal_keep_size"] != "-1":
            yield Refusal(f"{installation} rejects max_slot_wal_keep_size during an upgrade", "install 17.6 or newer")
    if backup.repository is not None and (problem := find_pgbackrest_problem(new.major)):
        yield Refusal("the new version could not be backed up", problem)


def check_directories(
    directories: UpgradeDirectories, major: int, workload: Workload, settings: Mapping[str, str]
) -> Iterator[Refusal]:
    """Yield the reasons why version ``major`` cannot be built beside the running one. Blocks; raises `OSError`."""
    layout = directories.layout
    entries = [entry for entry in volumes.list_entries(layout.data_dir) if VERSIONED_ENTRY.fullmatch(entry.name)]
    for entry in (*entries, *find_paths(layout.data_dir, "base/*")):
        if entry != layout.wal_dir and (is_symlink(entry) or is_mount_point(entry)):
            yield Refusal(f"{entry} is a symbolic link or a mount point", "make it a plain directory")
    for directory in directories.list_tablespace_directories(major):
        yield Refusal(f"directory {directory} already exists", "remove it unless another server uses it")
    for link in filter(is_symlink, find_paths(layout.data_dir, "pg_tblspc/*")):
        if not link.readlink().is_absolute():
            yield Refusal(f"the link {link} is relative", "replace it by an absolute one")
    wal_bytes = _WAL_SEGMENTS * int(settings["wal_segment_size"])
    places = {location: location for location in volumes.read_tablespace_links(layout.data_dir).values()}
    for source, target in {layout.data_dir: directories.work_dir.parent, **places}.items():
        yield from _check_hard_links(source, target)
        needed_bytes = _CATALOG_COPIES * workload.copied_bytes + wal_bytes
        yield from rules.check_space(
            str(source), get_free_bytes(source), needed_bytes if source == layout.data_dir else workload.copied_bytes
        )
    yield from rules.check_space(str(layout.wal_dir), get_free_bytes(layout.wal_dir), wal_bytes)


def _check_hard_links(source: Path, target: Path) -> Iterator[Refusal]:
    original = source / f"{WORK_DIR}-{secrets.token_hex(4)}"
    link = target / f"{original.name}-link"
    try:
        original.touch(exist_ok=False)
        link.hardlink_to(original)
    except OSError as error:
        problem = f"a hard link from {source} to {target} cannot be created ({error.strerror})"
        yield Refusal(problem, "use one file system with hard links, or upgrade into a second cluster")
    finally:
        link.unlink(missing_ok=True)
        original.unlink(missing_ok=True)
