"""The replacement of a node's files by those of a new version, in steps that can be repeated after a crash.

The data directory, a separate WAL directory and each tablespace may be mount points. They stay where they are, with
the configuration and the operator's files, and only PostgreSQL's own entries are renamed.
"""

import hashlib
import re
import signal
from collections.abc import AsyncIterable
from contextlib import suppress
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Final

import psutil

from holdfast.core.config.timeouts import Timeouts
from holdfast.core.model.errors import HostEnvironmentError, PostgresError
from holdfast.features.upgrade.local.types import Converted, FinalWal, Stage, StageRecord
from holdfast.postgres import volumes
from holdfast.postgres.isolated_server import remove_work_directory
from holdfast.postgres.layout import WORK_DIR, InstanceLayout, is_mount_point
from holdfast.postgres.operator_files import move_entry
from holdfast.postgres.process import find_server_processes, kill_server_processes
from holdfast.postgres.shared_memory import find_orphaned_shared_memory, remove_shared_memory
from holdfast.postgres.temporary_directories import kill_programs_in
from holdfast.system.disk import DiskExecutor
from holdfast.system.file_status import find_paths, path_exists
from holdfast.system.files import make_directory, open_atomically, remove_durably, sync_directory, write_durably
from holdfast.system.orphans import OWNER_VARIABLE
from holdfast.system.progress import ProgramActivity
from holdfast.system.threads import run_in_thread
from holdfast.system.waiting import Wait

UPGRADE_DIR: Final = f"{WORK_DIR}-upgrade"
"""Unlike `WORK_DIR`, it outlasts a start of the server."""
RETIRED_DIR: Final = f"{WORK_DIR}-retired"
"""Holds the old version's files, which are hard links to the live tables, so pg_rewind must not overwrite them.

It skips this prefix only below the top level of a data directory (``check_file_excluded``).
"""
FINAL_WAL_DIR: Final = "final-wal"
"""Holds the old version's segments from the shutdown checkpoint on, which no standby has received in full."""
BINARY_UPGRADE_OPTION: Final = "-b"
"""The option with which pg_upgrade starts a server. It also prevents the vacuum against wraparound."""
VERSIONED_ENTRY: Final = re.compile(rf"(?!holdfast\.)(?:{volumes.DATA_ENTRY.pattern})")
"""The entries of a data directory that an upgrade replaces."""
_POLL_S: Final = 0.02


class UpgradeDirectories:
    """The files of an upgrade on one node. Methods raise `HoldfastError` and `OSError`; the synchronous ones block."""

    def __init__(self, layout: InstanceLayout) -> None:
        self.layout = layout
        self._record_file = layout.agent_dir / "in-place.json"
        self._control_file = layout.data_dir / "global" / "pg_control"
        self._disabled_control_file = self._control_file.with_suffix(".old")

    @cached_property
    def work_dir(self) -> Path:
        """A directory on the data directory's mount, as hard links require."""
        layout = self.layout
        return (layout.data_dir if is_mount_point(layout.data_dir) else layout.agent_dir) / UPGRADE_DIR

    @property
    def trial_dir(self) -> Path:
        return self.work_dir.with_name(f"{UPGRADE_DIR}-trial")

    @property
    def new_dir(self) -> Path:
        return self.work_dir / "new"

    @property
    def package_file(self) -> Path:
        """The files that a standby cannot link. They include the password secrets of all roles."""
        return self.work_dir / "package.zip"

    def read_progress(self) -> StageRecord:
        try:
            return StageRecord.from_json(self._record_file.read_bytes())
        except FileNotFoundError:
            return StageRecord()

    def write_progress(self, progress: StageRecord) -> None:
        write_durably(self._record_file, progress.to_json(), self.layout.owner)

    def read_stage(self) -> Stage:
        return self.read_progress().stage

    def read_converted(self) -> Converted | None:
        return self.read_progress().converted

    def find_retired_wal(self) -> Path:
        """Return the directory with the old version's WAL at `Stage.ACTIVE`."""
        wal_dir = self.read_progress().wal_dir
        return self.work_dir / RETIRED_DIR / "pg_wal" if wal_dir is None else Path(wal_dir, UPGRADE_DIR, RETIRED_DIR)

    def list_tablespace_directories(self, major: int) -> list[Path]:
        """Return the subdirectories that version ``major`` has in the locations of this node's tablespaces."""
        locations = volumes.read_tablespace_links(self.layout.data_dir).values()
        return [path for location in locations for path in find_paths(location, f"PG_{major}_*")]

    async def receive_package(self, chunks: AsyncIterable[bytes]) -> None:
        """Store the primary's `package_file`."""
        await run_in_thread(make_directory, self.work_dir, self.layout.owner)
        with open_atomically(self.package_file, self.layout.owner) as file:
            async for chunk in chunks:
                await run_in_thread(file.write, chunk)

    def begin_conversion(self, old_major: int, new_major: int) -> None:
        """Record the directories in which the new version's files are about to be created."""
        if foreign := self.list_tablespace_directories(new_major):
            raise volumes.build_directory_in_use_error(foreign[0])
        wal_dir = volumes.find_volumes(self.layout).wal
        links = volumes.read_tablespace_links(self.layout.data_dir)
        tablespaces = {oid: str(location) for oid, location in links.items()}
        progress = replace(self.read_progress(), wal_dir=str(wal_dir) if wal_dir else None, tablespaces=tablespaces)
        self._advance(replace(progress, old_major=old_major, new_major=new_major), Stage.CONVERTING)

    def end_conversion(self, converted: Converted, final_wal: FinalWal) -> None:
        """Record that `new_dir` is complete and synced. Afterwards, `activate` copies nothing."""
        progress = self.read_progress()
        for _, _, work_dir in self._list_places(progress):
            make_directory(work_dir / RETIRED_DIR, self.layout.owner)
        if progress.wal_dir is not None:
            move_entry(self.new_dir / "pg_wal", Path(progress.wal_dir, UPGRADE_DIR, "new"))
            sync_directory(Path(progress.wal_dir, UPGRADE_DIR))
            sync_directory(self.new_dir)
        sync_directory(self.work_dir)
        digest = self._digest_control_file()
        self._advance(replace(progress, converted=converted, final_wal=final_wal, control_digest=digest), Stage.READY)

    def _digest_control_file(self) -> str:
        path = self._control_file if path_exists(self._control_file) else self._disabled_control_file
        return hashlib.sha256(path.read_bytes()).hexdigest()

    def _list_places(self, progress: StageRecord) -> list[tuple[Path, re.Pattern[str], Path]]:
        """Return each directory of the server, the names of the old version's entries, and its work directory."""
        patterns = _build_volumes(progress).build_entry_patterns(progress.old_major)
        others = [(directory, pattern, directory / UPGRADE_DIR) for directory, pattern in patterns.items()]
        return [(self.layout.data_dir, VERSIONED_ENTRY, self.work_dir), *others]

    async def revert(self) -> None:
        """End the upgrade's programs, and remove the new version's files. The node's own server is left running."""
        await self.suspend()
        await run_in_thread(self._remove_new_version)

    async def suspend(self) -> None:
        """End the upgrade's programs and make the old directory readable again, but keep the new one."""
        if not (await run_in_thread(self.read_stage)).is_reversible:
            raise PostgresError(f"the old version's files in {self.layout.data_dir} have already been replaced")
        if await run_in_thread(path_exists, self.work_dir):
            await _kill_programs(self.work_dir)
            await self.stop_old_server()
            await run_in_thread(remove_work_directory, self.work_dir / "server")
            await run_in_thread(self._enable_control_file)

    async def discard_trial(self) -> None:
        """End the programs of a check, also those of a killed agent, and remove its files."""
        if await run_in_thread(path_exists, self.trial_dir):
            await _kill_programs(self.trial_dir)
            await run_in_thread(remove_work_directory, self.trial_dir / "server")
            await run_in_thread(volumes.remove_entry, self.trial_dir)

    async def stop_old_server(self) -> None:
        """Stop a server that the upgrade runs in the data directory. Killing it would empty the unlogged tables."""
        timeouts = Timeouts()
        pids = await run_in_thread(self._request_shutdown)
        if not pids:
            return
        wait = Wait(timeouts.start_timeout_ms / 1000, progress=ProgramActivity(min(pids)).sample, poll_s=_POLL_S)
        while await run_in_thread(self._request_shutdown):
            if not await wait.pause():
                await kill_server_processes(self.layout.data_dir, None, timeouts.kill_timeout_ms, DiskExecutor())

    def _request_shutdown(self) -> list[int]:
        pids = []
        processes = find_server_processes(self.layout.data_dir)
        for process in processes:
            with suppress(psutil.NoSuchProcess):
                if BINARY_UPGRADE_OPTION in process.cmdline() and process.parent() not in processes:
                    process.send_signal(signal.SIGINT)
                    pids.append(process.pid)
        return pids

    def _enable_control_file(self) -> None:
        if path_exists(self._disabled_control_file) and not path_exists(self._control_file):
            self._disabled_control_file.rename(self._control_file)
            sync_directory(self._control_file.parent)

    def _remove_new_version(self) -> None:
        progress = self.read_progress()
        # These removals need no space. Without this file, neither PostgreSQL nor `activate` accepts the directory.
        remove_durably(self.new_dir / "PG_VERSION")
        self.package_file.unlink(missing_ok=True)
        if progress.stage is Stage.READY:
            self.write_progress(replace(progress, stage=Stage.CONVERTING, converted=None))
        for location in map(Path, progress.tablespaces.values()):
            for directory in find_paths(location, f"PG_{progress.new_major}_*"):
                volumes.remove_entry(directory)
                sync_directory(location)
        self._remove_work_directories(progress)

    def _remove_work_directories(self, progress: StageRecord) -> None:
        for _, _, work_dir in self._list_places(progress):
            if path_exists(work_dir):
                volumes.remove_entry(work_dir)
                sync_directory(work_dir.parent)
        remove_durably(self._record_file)

    async def activate(self) -> None:
        """Put the new version's files in the place of the old ones, or continue to. This cannot be undone."""
        await run_in_thread(self._activate)

    def _activate(self) -> None:
        progress = self.read_progress()
        if progress.stage.is_reversible:
            if progress.stage is not Stage.READY or not path_exists(self.new_dir / "PG_VERSION"):
                raise PostgresError(f"{self.new_dir} holds no complete data directory of the new version")
            self.require_stopped()
            if self._digest_control_file() != progress.control_digest:
                raise PostgresError(
                    f"PostgreSQL {progress.old_major} has run in {self.layout.data_dir} since its files were linked, "
                    "so the new version cannot use them: a clone is needed"
                )
            progress = self._advance(progress, Stage.RETIRING)
        self._replace_files(progress)

    def require_stopped(self) -> None:
        # The logging collector outlives the postmaster, which removes this file.
        if path_exists(self.layout.data_dir / "postmaster.pid") and find_server_processes(self.layout.data_dir):
            raise PostgresError(f"the server in {self.layout.data_dir} is running: stop it first")

    def _advance(self, progress: StageRecord, stage: Stage) -> StageRecord:
        progress = replace(progress, stage=stage)
        self.write_progress(progress)
        return progress

    def _replace_files(self, progress: StageRecord) -> None:
        layout = self.layout
        places = self._list_places(progress)
        if progress.stage is Stage.ACTIVE:
            return
        for directory, _, work_dir in places:
            if not path_exists(work_dir):
                raise HostEnvironmentError(f"the upgrade's files in {directory} are missing: mount its volume")
        if progress.stage is Stage.RETIRING:
            remove_durably(self._control_file)
            kept = None if progress.wal_dir is None else layout.wal_dir
            for directory, pattern, work_dir in places:
                entries = [e for e in volumes.list_entries(directory) if pattern.fullmatch(e.name) and e != kept]
                _move(entries, work_dir / RETIRED_DIR)
            progress = self._advance(progress, Stage.INSTALLING)
        # No server starts without PG_VERSION, so that file is the last.
        version_file = self.new_dir / "PG_VERSION"
        for directory, pattern, work_dir in places:
            entries = volumes.list_entries(work_dir / "new")
            _move([entry for entry in entries if pattern.fullmatch(entry.name) and entry != version_file], directory)
        _move(find_paths(self.new_dir, version_file.name), layout.data_dir)
        volumes.record_volumes(layout, _build_volumes(progress))
        self._advance(progress, Stage.ACTIVE)

    async def clean_up(self) -> None:
        """Delete the old version's files after `activate`. The server may be running."""
        progress = await run_in_thread(self.read_progress)
        if progress.stage not in (Stage.NONE, Stage.PREPARED, Stage.ACTIVE):
            raise PostgresError(f"the new version is not installed in {self.layout.data_dir} yet")
        await run_in_thread(self._remove_work_directories, progress)


async def _kill_programs(work_dir: Path) -> None:
    timeout_ms = Timeouts().kill_timeout_ms
    wait = Wait(timeout_ms / 1000, poll_s=_POLL_S)
    while await run_in_thread(_kill_pg_upgrade, work_dir):
        if not await wait.pause():
            raise PostgresError("pg_upgrade did not exit after SIGKILL: the storage may be unresponsive")
    await run_in_thread(kill_programs_in, work_dir)
    for data_dir in (work_dir / "old", work_dir / "new"):
        await kill_server_processes(data_dir, None, timeout_ms, DiskExecutor())
        remove_shared_memory(await run_in_thread(find_orphaned_shared_memory, data_dir))


def _kill_pg_upgrade(work_dir: Path) -> bool:
    """Kill pg_upgrade with its shells and clients, and return whether there were any. Servers run elsewhere."""
    is_found = False
    for process in psutil.process_iter():
        with suppress(psutil.NoSuchProcess, psutil.AccessDenied):
            if process.cwd() == str(work_dir) == process.environ().get(OWNER_VARIABLE):
                process.kill()
                is_found = True
    return is_found


def _build_volumes(progress: StageRecord) -> volumes.Volumes:
    return volumes.Volumes(
        None if progress.converted is None else progress.converted.system_identifier,
        None if progress.wal_dir is None else Path(progress.wal_dir),
        {oid: Path(location) for oid, location in progress.tablespaces.items()},
    )


def _move(entries: list[Path], target: Path) -> None:
    for entry in entries:
        entry.rename(target / entry.name)
    for directory in {target, *(entry.parent for entry in entries)}:
        sync_directory(directory)
