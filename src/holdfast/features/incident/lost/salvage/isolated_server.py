"""Temporary standby, started on a copy of a stopped data directory, that replays WAL up to a chosen LSN."""

import asyncio
import contextlib
import os
import re
import shutil
from pathlib import Path

import psycopg

from holdfast.core.model.errors import HostEnvironmentError, PostgresError
from holdfast.core.model.lsn import Lsn
from holdfast.postgres.config import MAX_SOCKET_PATH_BYTES
from holdfast.postgres.instance import Instance
from holdfast.postgres.isolated_server import Connection, IsolatedServer
from holdfast.postgres.layout import get_free_bytes
from holdfast.postgres.stepwise_replay import StepwiseReplay, read_replay_state
from holdfast.postgres.wal.timelines import format_history_name, format_segment_name, is_placeholder, list_timelines
from holdfast.system.directory_copy import PathPredicate, copy_tree, find_change_ns
from holdfast.system.file_status import is_symlink, path_exists
from holdfast.system.files import make_directory, supports_reflink, write_atomically
from holdfast.system.threads import run_in_thread
from holdfast.system.waiting import Wait

RESERVED_SPACE_BYTES = 256 * 1024 * 1024
"""Free space that the copy must leave, so that the node can rejoin."""
_EXCLUDED_ENTRIES = frozenset(
    {"pg_wal", "pg_replslot", "pg_stat_tmp", "postmaster.pid", "postmaster.opts", "standby.signal", "recovery.signal"}
)
_RELATION_FILE = re.compile(r"base/\d+/\d+(\.\d+)?")
"""A segment of a table's or index's main fork in the default tablespace."""
_POLL_S = 0.005
_SESSION_SETTINGS = {"lock_timeout": "100ms", "constraint_exclusion": "off", "enable_seqscan": "off", "jit": "off"}
"""Only replay holds locks, and it is paused. Constraint exclusion would run the functions in CHECK constraints.

The planner would scan a table of moderate size once for each batch of locations.
"""

_STANDBY_SETTINGS = {"shared_buffers": "32MB", "wal_retrieve_retry_interval": "5"}


class IsolatedCopy:
    """Temporary standby. Call `create` and `start`, alternate `replay_to` and `connect`, and always call `close`."""

    def __init__(self, instance: Instance, timeline: int, segment_bytes: int, redo_lsn: Lsn) -> None:
        self._instance = instance
        self._timeline = timeline
        self._segment_bytes = segment_bytes
        self._work_dir = instance.salvage_dir
        self._data_dir = self._work_dir / "data"
        self._socket_dir = instance.layout.socket_dir / "salvage"
        self._server = IsolatedServer(
            "salvage",
            instance.installation,
            instance.user,
            self._data_dir,
            self._work_dir,
            self._socket_dir,
            instance.settings.port,
        )
        self._replay = StepwiseReplay(self._server, timeline, segment_bytes, redo_lsn)
        self._replayed_lsn = Lsn(0)
        self._opened_segment = ""
        self._changed_ns = 0
        self._is_ready = False

    async def create(self, limit: Lsn, *, may_share: bool) -> None:
        """Copy the data directory and the WAL up to ``limit``. Raises `HostEnvironmentError` or `OSError`.

        With ``may_share``, tables and indexes may be hard links, so that replay modifies the original's. The original
        must then be one that cannot start without replaying all of its WAL from ``redo_lsn``, which repeats every such
        change, and the copy must not be promoted.
        """
        socket = self._socket_dir / f".s.PGSQL.{self._instance.settings.port}"
        if len(str(socket).encode()) > MAX_SOCKET_PATH_BYTES:
            raise HostEnvironmentError(
                f"socket path of the salvage server is too long: {socket}. Set a shorter postgres.socket_dir"
            )
        await self.close()
        await run_in_thread(self._prepare)
        source = self._instance.layout.data_dir
        has_reflinks = await run_in_thread(supports_reflink, source / "PG_VERSION", self._work_dir / "probe")
        shares = may_share and not has_reflinks and await run_in_thread(self._supports_hard_links)

        def is_linked(path: str) -> bool:
            return shares and _RELATION_FILE.fullmatch(path.removeprefix(f"{source}/")) is not None

        if not has_reflinks:
            await run_in_thread(self._require_free_space, is_linked)
        await copy_tree(source, self._data_dir, _EXCLUDED_ENTRIES, is_linked=is_linked)
        for link in (self._data_dir / "pg_tblspc").iterdir():
            tablespace_dir = self._work_dir / f"tablespace-{link.name}"
            await run_in_thread(make_directory, tablespace_dir, self._instance.user)
            await copy_tree(link.resolve(), tablespace_dir)
            link.unlink()
            link.symlink_to(tablespace_dir)
        await run_in_thread(self._copy_wal, limit)

    async def start(self) -> None:
        """Start the server and wait until it accepts connections. Raises `PostgresError` or `HostEnvironmentError`."""
        await self._replay.spawn(_STANDBY_SETTINGS)
        await self._server.wait_until_ready()
        self._is_ready = True

    async def replay_to(self, limit: Lsn, past_lsn: Lsn) -> None:
        """Provide WAL up to ``limit`` and wait until replay has passed ``past_lsn``."""
        await run_in_thread(self._copy_wal, limit)
        session = await self.connect("postgres")
        wait = Wait(None, poll_s=_POLL_S)  # the caller watches `read_progress`
        while True:
            try:
                state = await read_replay_state(session)
            except psycopg.OperationalError as error:
                self._server.require_alive()
                raise PostgresError(f"salvage server does not respond: {error}") from error
            self._replayed_lsn = state.lsn
            if self._replayed_lsn > past_lsn:
                return
            await wait.pause()

    async def connect(self, database: str, user: str = "postgres") -> Connection:
        """Return a cached connection whose output settings match those of the recovery script."""
        return await self._server.connect(database, user, _SESSION_SETTINGS)

    async def promote(self) -> None:
        session = await self.connect("postgres")
        row = await (await session.execute("SELECT pg_promote(true, 60)")).fetchone()
        if row != (True,):
            raise PostgresError("could not promote the salvage server")

    async def kill(self) -> None:
        await self._server.kill()

    async def close(self) -> None:
        """Kill the server and remove its files."""
        await self._server.kill()
        for directory in (self._work_dir, self._socket_dir):
            await asyncio.to_thread(shutil.rmtree, directory, ignore_errors=True)

    def list_pids(self) -> list[int]:
        return self._server.list_pids()

    def read_progress(self) -> object:
        """Return a value that changes while files are copied or WAL is replayed.

        Files do not count once queries can run, because user code could write temporary files forever.
        """
        if self._is_ready:
            return self._replay.provided_lsn, self._replayed_lsn
        # Recovery changes no file as long as its pages fit into shared buffers.
        for pid in self.list_pids():
            with contextlib.suppress(OSError):
                for descriptor in Path(f"/proc/{pid}/fd").iterdir():
                    path = descriptor.readlink()
                    if path.parent.name == "pg_wal":
                        self._opened_segment = max(self._opened_segment, path.name)
        self._changed_ns = find_change_ns(self._work_dir, self._changed_ns)
        return self._opened_segment, self._changed_ns

    def _prepare(self) -> None:
        user = self._instance.user
        wal_dir = self._data_dir / "pg_wal"
        source = self._instance.layout.wal_dir
        self._instance.layout.prepare()
        for directory in (self._work_dir, self._data_dir, wal_dir, self._socket_dir):
            make_directory(directory, user)
        for name in ("pg_replslot", "pg_stat_tmp"):
            make_directory(self._data_dir / name, user)
        for timeline in list_timelines(source):
            if timeline <= self._timeline and not is_placeholder(source, timeline):
                name = format_history_name(timeline)
                write_atomically(wal_dir / name, (source / name).read_bytes(), user)

    def _supports_hard_links(self) -> bool:
        try:
            os.link(self._instance.layout.data_dir / "base" / "1" / "PG_VERSION", self._work_dir / "link")
        except OSError:
            return False
        return True

    def _require_free_space(self, is_linked: PathPredicate) -> None:
        needed = _measure_copy_size(self._instance.layout.data_dir, is_linked) + RESERVED_SPACE_BYTES
        free = get_free_bytes(self._work_dir)
        if needed > free:
            raise HostEnvironmentError(
                f"not enough space to copy the data directory to {self._work_dir}: {needed:,} bytes needed, {free:,} "
                "free. Set postgres.salvage_dir to a file system with more space"
            )

    def _copy_wal(self, limit: Lsn) -> None:
        """Extend the copy's WAL up to ``limit``. The rest of the segment stays zeroed."""
        source = self._instance.layout.wal_dir
        while self._replay.provided_lsn < limit:
            name = self._find_segment(source, self._replay.provided_lsn)
            self._replay.provide(source / name, name, limit)

    def _find_segment(self, source: Path, lsn: Lsn) -> str:
        """Return the segment's name on the newest timeline, up to the node's own, that has it."""
        for timeline in range(self._timeline, 0, -1):
            name = format_segment_name(timeline, lsn, self._segment_bytes)
            if path_exists(source / name):
                return name
        raise PostgresError(f"WAL at {lsn} is missing from {source}")


def _measure_copy_size(directory: Path, is_linked: PathPredicate) -> int:
    """Return the disk usage in bytes, including tablespaces and excluding WAL and linked files."""
    total = 0
    pending = [directory]
    while pending:
        for entry in os.scandir(pending.pop()):
            is_tablespace = is_symlink(entry) and Path(entry.path).parent.name == "pg_tblspc"
            if entry.name == "pg_wal":
                continue
            if entry.is_dir(follow_symlinks=is_tablespace):
                pending.append(Path(entry.path))
            elif not is_linked(entry.path):
                total += entry.stat(follow_symlinks=False).st_blocks * 512
    return total
