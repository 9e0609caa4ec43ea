"""An isolated hot standby that replays exactly the archived WAL that is written into its ``pg_wal``."""

import asyncio
import os
import shutil
import sys
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import psycopg

from holdfast.core.model.errors import HostEnvironmentError, PostgresError
from holdfast.core.model.lsn import Lsn
from holdfast.features.backup.archived_wal import ArchivedWal
from holdfast.features.backup.rescue import source
from holdfast.features.backup.rescue.commits import CACHED_BYTES
from holdfast.features.backup.timeouts import ISOLATED_QUERY_TIMEOUT_S, REPLAY_STALL_TIMEOUT_S
from holdfast.features.backup.types import StageCallback
from holdfast.postgres.installation import Installation
from holdfast.postgres.isolated_server import IsolatedServer, remove_leftovers
from holdfast.postgres.layout import get_free_bytes
from holdfast.postgres.process import read_child_titles
from holdfast.postgres.session import SUPERUSER_SETTINGS
from holdfast.postgres.stepwise_replay import ReplayState, StepwiseReplay, read_replay_state
from holdfast.postgres.wal.control_file import compute_record_end, read_control, skip_page_header
from holdfast.postgres.wal.timelines import format_history_name
from holdfast.system import schedule
from holdfast.system.account import OsUser
from holdfast.system.file_status import is_symlink, path_exists
from holdfast.system.files import make_directory, write_atomically
from holdfast.system.threads import run_in_thread
from holdfast.system.waiting import Wait

LOOKAHEAD_SEGMENTS = 16
SESSION_SETTINGS = {**SUPERUSER_SETTINGS, "lock_timeout": "1s"}
"""A lock that replay has taken is not released while replay waits."""
_POLL_S = 0.01
_SETTINGS = {
    "shared_buffers": "128MB",
    "wal_keep_size": "0",
    "wal_retrieve_retry_interval": "10",
    "log_statement": "none",
    "log_min_duration_statement": "-1",
}


@dataclass(frozen=True, slots=True)
class Workspace:
    """A directory for temporary servers, which ``user`` runs. They leave ``reserve_bytes`` free."""

    installation: Installation
    user: OsUser | None
    directory: Path
    reserve_bytes: int

    async def clean_up(self) -> None:
        """Remove all servers and files, also those of a killed agent."""
        for directory in (self.directory / "copy", self.directory / "backup", self.directory):
            await remove_standby(self.installation, directory)


@dataclass(frozen=True, slots=True)
class StoppedStandby:
    """A consistent data directory. Replay on it begins at ``redo_lsn``, and can stop at ``lsn`` or later."""

    server: IsolatedServer
    redo_lsn: Lsn
    lsn: Lsn
    commit_ms: float | None
    bulk_files: Mapping[int, set[int]]
    """By database OID; see `source.list_bulk_files`."""


class ArchiveStandby:
    """The server of a data directory whose replay begins at ``redo_lsn``. Always call `kill` in the end.

    The methods raise `HoldfastError` and `OSError`. They keep ``reserve_bytes`` of the file system free.
    """

    def __init__(
        self,
        server: IsolatedServer,
        wal: ArchivedWal,
        redo_lsn: Lsn,
        reserve_bytes: int,
        settings: Mapping[str, str] | None = None,
    ) -> None:
        self.server = server
        self.wal = wal
        self._reserve_bytes = reserve_bytes
        self._size = wal.archive.segment_bytes
        self._settings = {**_SETTINGS, **(settings or {})}
        self._replay = StepwiseReplay(server, wal.archive.history.timeline, self._size, redo_lsn)

    @property
    def provided_lsn(self) -> int:
        return self._replay.provided_lsn

    async def start(self) -> None:
        await run_in_thread(self._prepare)
        await self._replay.spawn(self._settings)

    async def provide(self, limit: int) -> None:
        """Extend the server's WAL up to ``limit``. The rest of the segment stays zeroed."""
        while self.provided_lsn < limit:
            await run_in_thread(require_space, self.server.data_dir, self._reserve_bytes)
            number = self.provided_lsn // self._size
            numbers = range(number, min(number + LOOKAHEAD_SEGMENTS, (limit - 1) // self._size + 1))
            paths = await asyncio.gather(*map(self.wal.get, numbers))
            for number, path in zip(numbers, paths, strict=True):
                await run_in_thread(self._replay.provide, path, self.wal.archive.get_segment_name(number), limit)

    async def poll(self) -> ReplayState | None:
        """Return the server's state, or None if it does not accept connections yet."""
        self.server.require_alive()
        await run_in_thread(require_space, self.server.data_dir, self._reserve_bytes)
        try:
            async with Wait(ISOLATED_QUERY_TIMEOUT_S, self.server.list_pids):
                session = await self.server.connect(settings=SESSION_SETTINGS)
                state = await read_replay_state(session)
        except psycopg.OperationalError, TimeoutError:
            return None
        if state.is_paused:  # the primary was restarted with a higher max_connections or a similar parameter
            await self.server.kill()
            await self._replay.spawn(self._settings)
            return None
        return state

    async def replay_to(self, lsn: int, progress: StageCallback) -> None:
        """Replay all records before ``lsn``, at which a record begins or ends, and wait for connections."""
        first = self.provided_lsn
        wait = Wait(REPLAY_STALL_TIMEOUT_S, poll_s=_POLL_S)
        while True:
            state = await self.poll()
            if state is not None and skip_page_header(state.lsn, self._size) >= lsn:
                return
            assert self.server.postmaster is not None
            # Until the server accepts connections, only its process titles show that it advances.
            current = state or set(filter(_is_startup, read_child_titles(self.server.postmaster.pid).values()))
            wait.observe(current)
            if wait.has_expired():
                raise PostgresError(f"replay to {Lsn(lsn)} has made no progress for {REPLAY_STALL_TIMEOUT_S} s")
            ahead = LOOKAHEAD_SEGMENTS * self._size
            if self.provided_lsn < lsn and (state is None or self.provided_lsn < state.lsn + 4 * ahead):
                progress("Replaying the catalog", (self.provided_lsn - first) / (lsn - first))
                await self.wal.retain(range((self.provided_lsn - CACHED_BYTES) // self._size, sys.maxsize))
                await self.provide(min(lsn, self.provided_lsn + ahead))
            if state is None:
                await schedule.back_off(5 * _POLL_S)  # each refused connection costs a process
            else:
                await wait.pause()

    async def replay_record(self, lsn: Lsn, progress: StageCallback) -> None:
        """Replay up to the end of the record that begins at ``lsn``."""
        with (await self.wal.get(lsn // self._size)).open("rb") as file:
            total_bytes = int.from_bytes(os.pread(file.fileno(), 4, lsn % self._size), sys.byteorder)  # xl_tot_len
        await self.replay_to(compute_record_end(lsn, total_bytes, self._size), progress)

    async def stop(self) -> StoppedStandby:
        """Shut down a server that accepts connections, so that its directory can be copied."""
        bulk_files: dict[int, set[int]] = {}
        with suppress(psycopg.Error, TimeoutError):  # unlisted files are copied
            async with Wait(ISOLATED_QUERY_TIMEOUT_S, self.server.list_pids):
                session = await self.server.connect(settings=SESSION_SETTINGS)
                cursor = await session.execute("SELECT oid, datname FROM pg_database WHERE datallowconn")
                for oid, name in await cursor.fetchall():
                    async with await self.server.connect(name, settings=SESSION_SETTINGS) as database:
                        bulk_files[oid] = await source.list_bulk_files(database)
        state = await self.poll()
        await self.server.shut_down()
        await self.kill()
        control = await read_control(self.server.installation, self.server.data_dir, self.server.user)
        lsn = max(control.min_recovery_lsn, control.checkpoint)
        return StoppedStandby(self.server, control.redo, lsn, state.commit_ms if state else None, bulk_files)

    async def kill(self) -> None:
        await self.server.kill()
        with suppress(FileNotFoundError):
            (self.server.data_dir / "pg_tblspc").chmod(0o700)

    def _prepare(self) -> None:
        data_dir = self.server.data_dir
        user = self.server.user
        history = self.wal.archive.history
        clear_wal(self.server)
        for path in (self.server.log_file, *(data_dir / name for name in ("postmaster.pid", "tablespace_map"))):
            path.unlink(missing_ok=True)
        if history.timeline > 1:
            write_atomically(data_dir / "pg_wal" / format_history_name(history.timeline), history.text, user)
        data_dir.chmod(0o700)
        # This stops replay at CREATE TABLESPACE, which would link to the directory of the node's own server.
        (data_dir / "pg_tblspc").chmod(0o500)


def clear_wal(server: IsolatedServer) -> None:
    """Give a stopped server an empty ``pg_wal``. Its old segments may not be on the committed history. Blocks."""
    wal_dir = server.data_dir / "pg_wal"
    if is_symlink(wal_dir):
        wal_dir.unlink()
    shutil.rmtree(wal_dir, ignore_errors=True)
    make_directory(wal_dir, server.user)


def require_space(directory: Path, needed_bytes: int) -> None:
    """Raise `HostEnvironmentError` unless ``needed_bytes`` are free."""
    if (free_bytes := get_free_bytes(directory)) < needed_bytes:
        raise HostEnvironmentError(
            f"not enough space in {directory}: {free_bytes:,} bytes are free, but {needed_bytes:,} are needed, "
            "including thresholds.disk_low_bytes. Free some space"
        )


async def remove_standby(installation: Installation, work_dir: Path) -> None:
    """Kill the server of ``work_dir``, also one that an earlier process started, and remove the directory."""
    if await asyncio.to_thread(path_exists, work_dir):
        with suppress(FileNotFoundError):
            (work_dir / "data" / "pg_tblspc").chmod(0o700)
        await remove_leftovers(installation, work_dir)


def _is_startup(title: str) -> bool:
    return " startup" in title
