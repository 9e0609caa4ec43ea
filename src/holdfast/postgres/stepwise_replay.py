"""Replay of WAL in steps on an isolated hot standby, which can be queried between the steps.

A recovery target cannot be changed without a restart. The server therefore has no source of WAL except its ``pg_wal``,
and receives only the WAL that it may replay. It takes the zeros that follow for the end of the WAL, and keeps retrying.
"""

import os
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO

from holdfast.core.model.errors import PostgresError
from holdfast.core.model.lsn import Lsn
from holdfast.postgres.isolated_server import Connection, IsolatedServer
from holdfast.postgres.recovery_parameters import build_recovery_options
from holdfast.system.files import open_atomically, write_atomically
from holdfast.system.threads import run_in_thread

_CHUNK_BYTES = 16 * 1024 * 1024
_SETTINGS = {
    "hot_standby": "on",
    "max_standby_archive_delay": "-1",
    "max_standby_streaming_delay": "-1",
    "wal_recycle": "off",
    "log_min_messages": "fatal",
}
_STATE_QUERY = """
SELECT pg_last_wal_replay_lsn()::text, extract(epoch FROM pg_last_xact_replay_timestamp())::float8 * 1000,
       EXISTS (SELECT FROM pg_stat_get_activity(NULL) WHERE wait_event = 'RecoveryApplyDelay'),
       pg_is_wal_replay_paused()
"""


@dataclass(frozen=True, slots=True)
class ReplayState:
    """The end of the last replayed record, and the time of the last commit replayed since the server's start."""

    lsn: Lsn
    commit_ms: float | None
    waits_for_delay: bool
    is_paused: bool


class StepwiseReplay:
    """The replay of ``timeline`` from ``redo_lsn``. The caller prepares ``pg_wal`` with only the history files."""

    def __init__(self, server: IsolatedServer, timeline: int, segment_bytes: int, redo_lsn: Lsn) -> None:
        self._server = server
        self._timeline = timeline
        self._segment_bytes = segment_bytes
        self.provided_lsn = Lsn(redo_lsn - redo_lsn % segment_bytes)
        """The end of the WAL that the server has."""

    async def spawn(self, settings: Mapping[str, str]) -> None:
        """Start the server as a standby, without waiting for it. Raises `HoldfastError` and `OSError`."""
        server = self._server
        await run_in_thread(write_atomically, server.data_dir / "standby.signal", b"", server.user)
        options = await build_recovery_options(server.installation, server.data_dir, server.user)
        server.spawn({**_SETTINGS, "recovery_target_timeline": str(self._timeline), **settings}, options)

    def provide(self, source: Path, name: str, limit_lsn: int) -> None:
        """Extend the server's WAL to ``limit_lsn`` or to the end of the segment, whichever comes first. Blocks.

        ``source`` is the segment that contains `provided_lsn`, and ``name`` its name in ``pg_wal``. Raises `OSError`,
        and `PostgresError` if ``source`` is too short.
        """
        path = self._server.data_dir / "pg_wal" / name
        offset = self.provided_lsn % self._segment_bytes
        size_bytes = min(limit_lsn - self.provided_lsn, self._segment_bytes - offset)
        if offset == 0:
            # The server exits if it finds a segment that it cannot read.
            with open_atomically(path, self._server.user) as target:
                target.truncate(self._segment_bytes)
                _copy_range(source, target, offset, size_bytes)
        else:
            with os.fdopen(os.open(path, os.O_WRONLY | os.O_NOFOLLOW), "wb") as target:
                _copy_range(source, target, offset, size_bytes)
        self.provided_lsn = Lsn(self.provided_lsn + size_bytes)


async def read_replay_state(session: Connection) -> ReplayState:
    """Query a server that is in recovery. Raises `psycopg.Error`."""
    cursor = await session.execute(_STATE_QUERY)
    ((lsn, commit_ms, waits_for_delay, is_paused),) = await cursor.fetchall()
    return ReplayState(Lsn.parse(lsn), commit_ms, waits_for_delay, is_paused)


def _copy_range(source: Path, target: BinaryIO, offset: int, size_bytes: int) -> None:
    end = offset + size_bytes
    os.lseek(target.fileno(), offset, os.SEEK_SET)
    with source.open("rb") as original:
        while offset < end:
            copied_bytes = os.sendfile(target.fileno(), original.fileno(), offset, min(end - offset, _CHUNK_BYTES))
            if not copied_bytes:
                raise PostgresError(f"WAL segment {source} is too short: {end:,} bytes are needed")
            offset += copied_bytes
