"""Repair of a diverged or missing data directory with pg_rewind or pg_basebackup.

The caller has decided that no election needs the local WAL. These invariants hold:

- The data directory of another cluster is never changed.
- `BeforeRewind` sees the divergent WAL before pg_rewind changes any file.
- A marker identifies the data directory as incomplete until the repair is on disk, so that it is not started after a
  crash. The repaired directory is a new incarnation.
"""

import asyncio
import contextlib
import os
import re
import struct
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import psycopg
import structlog
from psycopg.conninfo import make_conninfo

from holdfast.core.model.cluster_state import Member
from holdfast.core.model.errors import (
    ConfigurationError,
    CopyFailedError,
    CopySpaceError,
    HostEnvironmentError,
    PostgresError,
)
from holdfast.core.model.lost_transactions import LostTransactionReport, WalAnalysisFailure
from holdfast.core.model.lsn import Lsn, TimelineHistory, WalPosition, is_on_history
from holdfast.core.model.repair import CloneResources, VolumeDemand
from holdfast.core.model.server_view import Upstream
from holdfast.core.model.session_options import build_options
from holdfast.postgres import archive_slots, operator_files, volumes
from holdfast.postgres.config import add_known_addresses, build_upstream_conninfo, get_slot_name, read_secret
from holdfast.postgres.instance import Instance
from holdfast.postgres.layout import WORK_DIR, InstanceLayout, get_free_bytes, read_system_identifier
from holdfast.postgres.programs import ProgramResult, run_program
from holdfast.postgres.replication import FREE_REPLICATION_QUERY
from holdfast.postgres.schema import HAS_PRIVILEGES_QUERY
from holdfast.postgres.session import connect, format_error, is_rejection
from holdfast.postgres.startup_errors import NO_SPACE, classify_log_error
from holdfast.postgres.tls import build_verification_options
from holdfast.postgres.unexpected_promotion import record_standby
from holdfast.postgres.volumes import Volumes
from holdfast.postgres.wal import common_segments
from holdfast.postgres.wal.control_file import ControlFile, read_control
from holdfast.postgres.wal.timelines import (
    find_divergence_point,
    format_history_name,
    format_segment_name,
    parse_history,
    read_history,
)
from holdfast.system.file_status import path_exists
from holdfast.system.files import open_atomically, remove_durably, write_durably
from holdfast.system.tasks import cancel_and_wait
from holdfast.system.threads import run_in_thread
from holdfast.system.waiting import Wait

_log = structlog.get_logger(__name__)

ProgressCallback = Callable[[str, float | None], None]

_PERCENT = re.compile(r"\((\d+)%\)")
_ACCESS_DENIED = re.compile(r"permission denied|too many connections|connection slots are reserved")
_BASEBACKUP_OPTIONS = ("--wal-method=stream", "--checkpoint=fast", "--no-password", "--progress")
_RECOVERY_OPTIONS = ("--single", "-F", "-c", "shared_buffers=128MB")
"""The files are synced after the rewind. A large buffer cache takes longer to map and unmap than it saves."""
_WAL_CHUNK_BYTES = 1024 * 1024
"""The smallest segment size."""
_READ_QUERY = "SELECT pg_read_binary_file(%s::text, %s::bigint, %s::bigint, false)"
_SOURCE_STATE_QUERY = """
SELECT pg_is_in_recovery(), (SELECT system_identifier::text FROM pg_control_system()),
       (SELECT timeline_id FROM pg_control_checkpoint()),
       CASE WHEN NOT pg_is_in_recovery() THEN pg_walfile_name(pg_current_wal_lsn()) END,
       CASE WHEN NOT pg_is_in_recovery() THEN pg_current_wal_flush_lsn()::text END
"""
_TABLESPACES_QUERY = """
SELECT oid::text, pg_tablespace_location(oid) FROM pg_tablespace WHERE starts_with(pg_tablespace_location(oid), '/')
"""
_SIZES_QUERY = r"""
SELECT location, sum(size)::bigint FROM (
  SELECT location, sum((pg_stat_file(concat_ws('/', path, database, file), true)).size) AS size
    FROM (SELECT '' AS location, 'base' AS path
          UNION ALL SELECT pg_tablespace_location(oid), format('pg_tblspc/%s/PG_%s_%s', oid,
                           current_setting('server_version_num')::int / 10000, catalog_version_no)
                      FROM pg_tablespace, pg_control_system() WHERE oid >= 16384) AS tablespaces,
         LATERAL (SELECT * FROM pg_ls_dir(path, true, false) AS database WHERE database ~ '^\d+$' OFFSET 0) AS d,
         pg_ls_dir(path || '/' || database, true, false) AS file
   WHERE file ~ '^\d' GROUP BY location, path, database, substring(file, '^\d+') HAVING NOT bool_or(file ~ '_init$')
) AS relations GROUP BY location
"""
"""The bytes that a base backup copies, by tablespace location. It omits temporary and unlogged relations."""
_GROWTH_FACTOR = 1.1
_MIN_WAL_BYTES = 128 * 1024 * 1024
"""These allow for the writes during a copy, whose amount is unknown."""
_RESERVE_BYTES = 64 * 1024 * 1024
"""Free space at which a copy is given up, so that the running server can still write."""
_RESERVE_INTERVAL_S = 0.02
_SLOT_QUERY = """
SELECT NOT active OR backend_start > now() - interval '2 s' FROM pg_get_replication_slots()
  LEFT JOIN pg_stat_get_activity(NULL) ON pid = active_pid WHERE slot_name = %s
"""
"""A walreceiver whose requests fail has its slot for moments."""
_END_QUERY = """
SELECT (CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_flush_lsn() END)::text
"""


@dataclass(frozen=True, slots=True)
class RewindSource:
    """The state of the primary that a data directory is rewound to."""

    system_identifier: str
    timeline: int
    history: TimelineHistory
    flush_lsn: Lsn


BeforeRewind = Callable[
    [Instance, WalPosition, RewindSource, str, ProgressCallback], Awaitable[LostTransactionReport | WalAnalysisFailure]
]
"""Hook that examines divergent WAL before the data directory is modified. The string is a conninfo for the source."""

Installer = Callable[[Member], Awaitable[None]]
"""Function that replaces the files of the stopped server with a staged copy, which becomes the given member."""


async def rewind(
    instance: Instance,
    source: Upstream,
    local_end: WalPosition,
    progress: ProgressCallback,
    before_rewind: BeforeRewind | None,
) -> LostTransactionReport | WalAnalysisFailure | None:
    """Rewind the stopped data directory to ``source``. See `Server.rewind`."""
    instance.require_stopped()
    layout = instance.layout
    state = await inspect_source(instance, source)
    local_identifier = layout.read_system_identifier()
    if state.system_identifier != local_identifier:
        raise ConfigurationError(
            f"postgres.data_dir = {str(layout.data_dir)!r} belongs to another cluster (system identifier "
            f"{local_identifier}; {source.node} has {state.system_identifier}): "
            "move it away, or correct [cluster]"
        )
    if instance.promoted_externally and local_end.timeline <= state.timeline:
        raise PostgresError(
            f"the standby was promoted outside Holdfast and wrote WAL on timeline {local_end.timeline}, "
            "which pg_rewind cannot distinguish from the cluster's: a clone is needed"
        )
    await asyncio.to_thread(_require_same_promotion, instance, state, local_end)
    if is_on_history(local_end, state.timeline, state.history):
        progress("nothing to rewind", 1.0)
        return None
    await instance.kill_orphans()
    async with instance.prevent_postmaster_start() as killed_pids, _authorize_source(instance, source) as conninfo:
        checkpoint = asyncio.create_task(_update_source_control_file(instance, source, conninfo))
        try:
            report = await before_rewind(instance, local_end, state, conninfo, progress) if before_rewind else None
            progress("waiting for a checkpoint on the source", None)
            await checkpoint
        finally:
            await cancel_and_wait(checkpoint)
        await instance.remove_salvage_server()  # a survivor could write to the rewound tables through hard links
        try:
            await _run_rewind(instance, source, conninfo, state, local_end, progress)
        except OSError as error:
            raise PostgresError(f"could not write the data directory, a clone is needed: {error}") from error
    if killed_pids:
        raise PostgresError("PostgreSQL was started outside Holdfast during the rewind: a clone is needed")
    layout.remove_incarnation()
    write_durably(layout.data_dir / "standby.signal", b"", instance.user)
    record_standby(layout)  # replaces the record of an external promotion
    write_durably(layout.rewound_marker, b"", instance.user)
    remove_durably(layout.incomplete_marker)
    progress("rewound", 1.0)
    _log.info("rewound", node=instance.node, source=source.node, timeline=state.timeline, local_end=str(local_end.lsn))
    return report


async def _run_rewind(
    instance: Instance,
    source: Upstream,
    conninfo: str,
    state: RewindSource,
    local_end: WalPosition,
    progress: ProgressCallback,
) -> None:
    """Run pg_rewind on this node's own files. Raises PostgresError, HostEnvironmentError and OSError."""
    layout = instance.layout
    local_volumes = await run_in_thread(volumes.find_volumes, layout)
    async with _connect_to_source(instance, source, conninfo) as connection:
        locations = await (await connection.execute(_TABLESPACES_QUERY)).fetchall()
    # pg_rewind links a tablespace that was created after the divergence point, but does not create its directory.
    tablespaces = {oid: await run_in_thread(Path(location).resolve) for oid, location in locations}
    target_volumes = replace(local_volumes, tablespaces=tablespaces | local_volumes.tablespaces)
    try:
        await _claim_volumes(instance, source, conninfo, target_volumes, local_volumes.paths)
    finally:
        await run_in_thread(volumes.discard_staging, layout, target_volumes.paths)
    await run_in_thread(volumes.record_volumes, layout, target_volumes)
    layout.remove_incarnation()  # up to here, the directory remains the same member after a failure
    for signal_file in ("standby.signal", "recovery.signal"):
        remove_durably(layout.data_dir / signal_file)
    write_durably(layout.incomplete_marker, b"rewind\n", instance.user)
    control = await read_control(instance.installation, layout.data_dir, instance.user)
    await _finish_recovery(instance, control, local_end, progress)
    progress("rewinding", 0.0)
    async with _connect_to_source(instance, source, conninfo) as connection:
        complete_lsn = (await _query_source(connection, source)).flush_lsn  # pg_rewind copies the WAL up to here
    history = await run_in_thread(read_history, layout.wal_dir, local_end.timeline) or ()
    divergence_lsn = find_divergence_point(local_end, history, state.timeline, state.history).lsn
    try:
        divergence = WalPosition(local_end.timeline, divergence_lsn)
        saved = await run_in_thread(common_segments.save, layout, divergence, history, control)
        await run_in_thread(operator_files.protect_from_rewind, layout, instance.installation.major)
        slot_states = await run_in_thread(archive_slots.read_slot_states, layout)
        result = await run_program(
            instance.installation,
            ["pg_rewind", "-D", str(layout.data_dir), "--source-server", conninfo, "-R", "-P", "--no-sync"],
            instance.user,
            on_line=lambda line: _report_progress(progress, "rewinding", line),
            working_dir=layout.agent_dir,
        )
        await run_in_thread(archive_slots.write_slot_states, layout, slot_states)
        await verify_rewound(instance, result, state, local_end)
        await run_in_thread(common_segments.restore, layout, saved)
        progress("copying the WAL that was written meanwhile", None)
        await _fetch_missing_wal(instance, source, conninfo, complete_lsn)
        progress("syncing", None)
        await _sync_data_directory(instance)
    finally:
        await run_in_thread(common_segments.discard, layout)
        await run_in_thread(operator_files.restore_set_aside, layout, replace=True)


async def _sync_data_directory(instance: Instance) -> None:
    """Sync all files, as pg_rewind would. The incomplete marker covers a crash until then. Raises PostgresError."""
    command = ["initdb", "--sync-only", "-D", str(instance.layout.data_dir)]
    result = await run_program(instance.installation, command, instance.user)
    if result.status != 0:
        raise PostgresError(f"could not sync the rewound data directory, a clone is needed: {result.last_error}")


async def _finish_recovery(
    instance: Instance, control: ControlFile, local_end: WalPosition, progress: ProgressCallback
) -> None:
    """Complete crash recovery so that the control file names the last timeline. Raises PostgresError.

    Up to PostgreSQL 15, pg_rewind takes the target's timeline from its last checkpoint. If a primary failed before its
    first checkpoint after promotion and then ran as a standby, that timeline is too old and pg_rewind searches WAL that
    does not exist. Single-user recovery writes a checkpoint, which the rewind then discards. After a crash pg_rewind
    would run this recovery itself, but the configuration files have been set aside by then.
    """
    layout = instance.layout
    if not control.logs_hint_bits:  # recovery would record today's setting, and pg_rewind would then trust the WAL
        raise PostgresError("the server ran without data checksums and wal_log_hints: a clone is needed")
    if control.is_shut_down and control.timeline >= local_end.timeline:
        return
    progress("finishing recovery", None)
    command = ["postgres", *_RECOVERY_OPTIONS, "-D", str(layout.data_dir), "template1"]
    result = await run_program(instance.installation, command, instance.user, stdin="", working_dir=layout.agent_dir)
    if result.status != 0:
        raise PostgresError(f"recovery before the rewind failed, a clone is needed: {result.last_error}")


def _require_same_promotion(instance: Instance, source_state: RewindSource, local_end: WalPosition) -> None:
    """Reject two promotions to the same timeline: pg_rewind would do nothing, and divergent rows would remain."""
    if local_end.timeline != source_state.timeline:
        return
    if (
        read_history(instance.layout.wal_dir, source_state.timeline) != source_state.history
        or local_end.lsn > source_state.flush_lsn
    ):
        raise PostgresError(
            f"local WAL, which ends at {local_end.lsn} on timeline {local_end.timeline}, "
            "is not part of the source's: a clone is needed"
        )


async def verify_rewound(
    instance: Instance, result: ProgramResult, source_state: RewindSource, local_end: WalPosition
) -> None:
    """Raise PostgresError unless pg_rewind has moved the diverged data directory to the source's timeline."""
    layout = instance.layout
    if result.status != 0:
        raise PostgresError(f"pg_rewind failed, a clone is needed: {result.last_error}")
    if "no rewind required" in result.combined_output:
        raise PostgresError(
            f"pg_rewind found nothing to rewind although the WAL has diverged (it ends at {local_end.lsn} "
            f"on timeline {local_end.timeline}): a clone is needed"
        )
    control = await read_control(instance.installation, layout.data_dir, instance.user)
    if control.newest_timeline != source_state.timeline:
        raise PostgresError(
            f"pg_rewind left timeline {control.newest_timeline} instead of {source_state.timeline}: a clone is needed"
        )


async def _fetch_missing_wal(instance: Instance, source: Upstream, conninfo: str, start: Lsn) -> None:
    """Copy the WAL that the source has written since ``start``, up to the minimum recovery point of the rewound server.

    The server needs that WAL to become consistent, and a normal start has no upstream. Only flushed WAL is copied,
    because the source could lose the rest in a crash. Raises PostgresError and OSError.
    """
    control = await read_control(instance.installation, instance.layout.data_dir, instance.user)
    timeline = control.min_recovery_timeline
    segment_bytes = control.segment_bytes
    async with _connect_to_source(instance, source, conninfo) as connection:
        # The minimum recovery point is the source's insert LSN.
        wait = Wait(None, poll_s=instance.timeouts.busy_loop_interval_ms / 1000)
        while (state := await _query_source(connection, source)).flush_lsn < control.min_recovery_lsn:
            await wait.pause()
        if state.timeline != timeline:
            raise PostgresError(f"{source.node} changed its timeline during the rewind: a clone is needed")
        for first in range(start - start % segment_bytes, state.flush_lsn, segment_bytes):
            path = instance.layout.wal_dir / format_segment_name(timeline, Lsn(first), segment_bytes)
            await _fetch_segment(instance, connection, path, state.flush_lsn - first, segment_bytes)


async def _fetch_segment(
    instance: Instance, connection: psycopg.AsyncConnection[tuple[Any, ...]], path: Path, end: int, segment_bytes: int
) -> None:
    """Copy the source's segment of the same name up to the offset ``end``, and fill the rest with zeros."""
    with open_atomically(path, instance.user) as file:
        for offset in range(0, segment_bytes, _WAL_CHUNK_BYTES):
            size_bytes = max(0, min(_WAL_CHUNK_BYTES, end - offset))
            cursor = await connection.execute(_READ_QUERY, (f"pg_wal/{path.name}", offset, size_bytes), binary=True)
            ((chunk,),) = await cursor.fetchall()
            await run_in_thread(file.write, chunk.ljust(_WAL_CHUNK_BYTES, b"\0"))


async def inspect_source(instance: Instance, source: Upstream) -> RewindSource:
    """Query the source. Raises PostgresError."""
    async with (
        _authorize_source(instance, source) as conninfo,
        _connect_to_source(instance, source, conninfo) as connection,
    ):
        return await _query_source(connection, source)


@contextlib.asynccontextmanager
async def _authorize_source(instance: Instance, source: Upstream) -> AsyncIterator[str]:
    """Yield a connection string for SQL on the source. Raises PostgresError.

    It names the replication role, or the superuser if a connection limit or a revoked privilege stops that role.
    """
    conninfo = await _build_conninfo(instance, source, "holdfast_rewind")
    try:
        async with _connect_to_source(instance, source, conninfo) as connection:
            (is_allowed,) = await _fetch_row(connection, HAS_PRIVILEGES_QUERY)
    except PostgresError as error:
        if not is_rejection(error) and not _ACCESS_DENIED.search(str(error)):
            raise
        is_allowed = False
    passfile = instance.layout.tool_passfile
    try:
        if not is_allowed:
            await run_in_thread(instance.configuration.write_passfile, passfile, superuser=True)
        yield conninfo if is_allowed else make_conninfo(conninfo, user="postgres")
    finally:
        if not is_allowed:
            await run_in_thread(passfile.unlink, missing_ok=True)


@contextlib.asynccontextmanager
async def _connect_to_source(
    instance: Instance, source: Upstream, conninfo: str
) -> AsyncIterator[psycopg.AsyncConnection[tuple[Any, ...]]]:
    """Yield a connection to the source for a limited time. Raises PostgresError."""
    try:
        async with (
            asyncio.timeout(instance.timeouts.rewind_checkpoint_timeout_ms / 1000),
            await connect(conninfo) as connection,
        ):
            yield connection
    except (psycopg.Error, TimeoutError) as error:
        raise PostgresError(f"could not query {source.node} at {source.host}:{source.port}: {error}") from error


async def _update_source_control_file(instance: Instance, source: Upstream, conninfo: str) -> None:
    """Force a checkpoint if the source's control file, which pg_rewind reads, has an old timeline."""
    async with _connect_to_source(instance, source, conninfo) as connection:
        timeline = (await _query_source(connection, source)).timeline
        if (await _fetch_row(connection, _SOURCE_STATE_QUERY))[2] != timeline:
            is_superuser = connection.info.parameter_status("is_superuser") == "on"
            await connection.execute("CHECKPOINT" if is_superuser else "SELECT holdfast.request_checkpoint()")
        if (control_timeline := (await _fetch_row(connection, _SOURCE_STATE_QUERY))[2]) != timeline:
            raise PostgresError(
                f"{source.node} is on timeline {timeline}, but its control file has timeline {control_timeline}"
            )


async def _query_source(connection: psycopg.AsyncConnection[tuple[Any, ...]], source: Upstream) -> RewindSource:
    in_recovery, identifier, _, wal_file, flushed = await _fetch_row(connection, _SOURCE_STATE_QUERY)
    if in_recovery:
        raise PostgresError(f"could not rewind to {source.node}: it is not a primary")
    timeline = int(wal_file[:8], 16)
    history: TimelineHistory = ()
    if timeline > 1:
        (raw,) = await _fetch_row(
            connection, "SELECT pg_read_binary_file(%s)", (f"pg_wal/{format_history_name(timeline)}",)
        )
        history = parse_history(bytes(raw).decode())
    return RewindSource(identifier, timeline, history, Lsn.parse(flushed))


async def _fetch_row(
    connection: psycopg.AsyncConnection[tuple[Any, ...]], query: str, parameters: tuple[Any, ...] = ()
) -> tuple[Any, ...]:
    cursor = await connection.execute(query.encode(), parameters or None)
    row = await cursor.fetchone()
    if row is None:
        raise PostgresError("query on the source returned no rows")
    return row


async def check_upstream(instance: Instance, source: Upstream, *, needs_slot: bool) -> None:
    """Connect as the walreceiver does. See `Server.check_upstream`."""
    tls_options = build_verification_options(instance.configuration.tls.ca_file)
    conninfo = build_upstream_conninfo(add_known_addresses(source), "holdfast_probe", instance.layout.passfile)
    password = read_secret(instance.settings.replication_password_file, "postgres.replication_password_file")
    conninfo = make_conninfo(conninfo, dbname="postgres", password=password, **tls_options)
    slot = get_slot_name(instance.node)
    try:
        async with await connect(conninfo, major=instance.installation.major, replication="true"):
            if not needs_slot:
                return
        async with await connect(conninfo, close_on_cancel=True) as connection:
            rows = await (await connection.execute(_SLOT_QUERY, (slot,))).fetchall()
    except psycopg.Error as error:
        raise PostgresError(f"could not connect to {source.node}: {format_error(error)}") from error
    if rows != [(True,)]:
        raise PostgresError(f'replication slot "{slot}" on {source.node} is {"in use" if rows else "missing"}')


async def measure_clone(instance: Instance, source: Upstream) -> CloneResources:
    """Measure the source and the local volumes. Raises PostgresError."""
    if not instance.running:  # otherwise its start has done that
        await instance.remove_stale_staging()
    async with (
        _authorize_source(instance, source) as conninfo,
        _connect_to_source(instance, source, conninfo) as connection,
    ):
        free_replication = dict(await (await connection.execute(FREE_REPLICATION_QUERY)).fetchall())
        sizes = dict(await (await connection.execute(_SIZES_QUERY)).fetchall())
    try:
        return CloneResources(free_replication, await run_in_thread(_compute_demands, instance.layout, sizes))
    except OSError as error:
        raise PostgresError(f"could not measure the free space: {error}") from error


def _compute_demands(layout: InstanceLayout, sizes: dict[str, int]) -> tuple[VolumeDemand, ...]:
    """Add up the parts of a copy by file system. ``sizes`` is the result of `_SIZES_QUERY`. Blocks."""
    parts = []
    for location, size_bytes in sizes.items():
        directory = Path(location) if location.startswith("/") else layout.staging_dir
        parts.append((directory, round(size_bytes * _GROWTH_FACTOR)))
    parts.append((layout.wal_dir, _MIN_WAL_BYTES))
    paths: dict[int, Path] = {}
    needed_bytes: Counter[Path] = Counter()
    for directory, size_bytes in parts:
        existing = next(filter(os.path.exists, (directory, *directory.parents)))
        needed_bytes[paths.setdefault(existing.stat().st_dev, existing)] += size_bytes
    return tuple(VolumeDemand(str(path), size_bytes, get_free_bytes(path)) for path, size_bytes in needed_bytes.items())


@contextlib.asynccontextmanager
async def stage_clone(instance: Instance, source: Upstream, progress: ProgressCallback) -> AsyncIterator[Installer]:
    """Copy ``source`` beside the present files. See `Server.stage_clone`."""
    layout = instance.layout
    was_running = instance.running
    layout.prepare()
    progress("waiting for a checkpoint on the source", None)
    directories: list[Path] = []

    async def install(member: Member) -> None:
        try:
            await _install_staged(instance, source if was_running else None, staged, member, progress)
        except (PostgresError, OSError) as error:
            raise CopyFailedError(f"could not install the copy of {source.node}: {error}") from error
        finally:
            await instance.inspect_data_dir()
        _log.info("cloned", node=instance.node, source=source.node, incarnation=member.incarnation)

    try:
        await instance.remove_stale_staging()
        await run_in_thread(common_segments.discard, layout)  # left by an interrupted rewind
        if not await run_in_thread(volumes.is_data_directory, layout):
            raise ConfigurationError(
                f"postgres.data_dir = {str(layout.data_dir)!r} is not empty and is not a PostgreSQL data directory: "
                "name another directory, or move its content away"
            )
        if path_exists(layout.incomplete_marker):
            await run_in_thread(operator_files.restore_set_aside, layout, replace=True)
        async with _keep_reserve(layout, directories) if was_running else contextlib.nullcontext():
            staged = await _stage_base_backup(instance, source, progress, directories)
        yield install
    except OSError as error:
        raise HostEnvironmentError(f"could not clone {source.node} into {layout.data_dir}: {error}") from error
    finally:
        await run_in_thread(volumes.discard_staging, layout, directories)


@contextlib.asynccontextmanager
async def _keep_reserve(layout: InstanceLayout, directories: list[Path]) -> AsyncIterator[None]:
    """End the block with `CopySpaceError` before it fills a volume. No estimate covers the logs and WAL of a copy."""
    limit = asyncio.timeout(None)

    def find_full_volume() -> Path | None:
        existing = filter(os.path.exists, (layout.data_dir, *directories))
        return next((path for path in existing if get_free_bytes(path) < _RESERVE_BYTES), None)

    async def watch() -> Path:
        wait = Wait(None, poll_s=_RESERVE_INTERVAL_S)
        while (path := await asyncio.to_thread(find_full_volume)) is None:
            await wait.pause()
        limit.reschedule(0)
        return path

    try:
        async with limit:
            watcher = asyncio.create_task(watch())
            try:
                yield
            finally:
                watcher.cancel()
    except TimeoutError:
        if not limit.expired():
            raise
        raise CopySpaceError(
            f'the copy was stopped before it filled the file system of "{watcher.result()}". Enlarge that, or remove '
            "large files such as logs from the source's data directory"
        ) from None


async def _stage_base_backup(
    instance: Instance, source: Upstream, progress: ProgressCallback, directories: list[Path]
) -> Volumes:
    """Take a base backup into the staging directories. The volumes that get one are added to ``directories``."""
    layout = instance.layout
    local_volumes = await run_in_thread(volumes.find_volumes, layout)
    target_volumes = Volumes(local_volumes.system_identifier, local_volumes.wal, {})
    locations = {}
    try:
        async with _authorize_source(instance, source) as conninfo:
            async with _connect_to_source(instance, source, conninfo) as connection:
                identifier = (await _fetch_row(connection, _SOURCE_STATE_QUERY))[1]
                locations = dict(await (await connection.execute(_TABLESPACES_QUERY)).fetchall())
                source_major = connection.info.server_version // 10000
            _require_same_cluster(instance, identifier)
            await instance.select_programs(source_major)
            owned = local_volumes.tablespaces if local_volumes.system_identifier in (None, identifier) else {}
            paths = {
                oid: await run_in_thread(owned.get(oid, Path(location_path)).resolve)
                for oid, location_path in locations.items()
            }
            target_volumes = Volumes(identifier, local_volumes.wal, paths)
            directories += target_volumes.paths
            await _claim_volumes(instance, source, conninfo, target_volumes, list(owned.values()))
    except PostgresError:
        if local_volumes.tablespaces or locations:
            raise
        # Without tablespaces, a replication connection is sufficient.
        await _claim_volumes(instance, source, "", target_volumes, [])
    options = [f"--waldir={volumes.get_staging_dir(target_volumes.wal)}"] if target_volumes.wal else []
    for oid, location in locations.items():
        pair = (location, str(volumes.get_staging_dir(target_volumes.tablespaces[oid])))
        options += ["-T", "=".join(path.replace("=", "\\=") for path in pair)]
    await _run_basebackup(instance, source, target_volumes, options, progress)
    target_volumes = replace(target_volumes, system_identifier=read_system_identifier(layout.staging_dir))
    _require_same_cluster(instance, target_volumes.system_identifier)
    # The source's version is not yet known if it accepts replication connections only.
    await instance.select_programs(replace(layout, data_dir=layout.staging_dir).read_major_version())
    return target_volumes


async def _install_staged(
    instance: Instance, source: Upstream | None, staged: Volumes, member: Member, progress: ProgressCallback
) -> None:
    """Replace the files of the stopped server. With ``source``, the copy first gets the WAL that it lacks."""
    layout = instance.layout
    await instance.kill_orphans()
    async with instance.prevent_postmaster_start():
        if source is not None:
            progress("copying the WAL that was written meanwhile", None)
            await _extend_staged_wal(instance, source)
        layout.set_incarnation(member.incarnation, layout.staging_dir)
        progress("installing the base backup", 1.0)
        await instance.kill_processes(layout.data_dir, None)
        await run_in_thread(volumes.install_staged, layout, staged, instance.installation.major, b"clone\n")
    await run_in_thread(remove_durably, layout.rewound_marker)


async def _extend_staged_wal(instance: Instance, source: Upstream) -> None:
    """Copy the WAL after the end of the base backup. The old server has advanced the node's slot beyond that."""
    wal_dir = instance.layout.staging_dir / "pg_wal"
    last = await run_in_thread(lambda: max(wal_dir.glob("?" * 24)))
    segment_bytes = last.stat().st_size
    timeline, high, low = struct.unpack(">III", bytes.fromhex(last.name))
    start = (high << 32) + low * segment_bytes
    async with (
        _authorize_source(instance, source) as conninfo,
        _connect_to_source(instance, source, conninfo) as connection,
    ):
        end_lsn = Lsn.parse((await _fetch_row(connection, _END_QUERY))[0])
        for first in range(start, end_lsn, segment_bytes):
            path = wal_dir / format_segment_name(timeline, Lsn(first), segment_bytes)
            try:
                await _fetch_segment(instance, connection, path, end_lsn - first, segment_bytes)
            except psycopg.errors.UndefinedFile:
                # A backup from the repository has no manifest. Its last segment is complete, and may be only there.
                if path != last or path_exists(wal_dir.with_name("backup_manifest")):
                    raise


async def _claim_volumes(
    instance: Instance, source: Upstream, conninfo: str, target_volumes: Volumes, owned: list[Path]
) -> None:
    """Create work directories on the volumes; raise HostEnvironmentError if another server uses one."""
    await run_in_thread(volumes.require_exclusive, instance.layout, target_volumes, owned, instance.installation.major)
    await run_in_thread(volumes.prepare_staging, instance.layout, target_volumes.paths)
    for oid, path in target_volumes.tablespaces.items():
        # On shared storage the source sees the work directory.
        async with _connect_to_source(instance, source, conninfo) as connection:
            (size,) = await _fetch_row(
                connection, "SELECT (pg_stat_file(%s, true)).size", (f"pg_tblspc/{oid}/{WORK_DIR}",)
            )
        if size is not None:
            raise volumes.build_directory_in_use_error(path)


async def _run_basebackup(
    instance: Instance, source: Upstream, target_volumes: Volumes, options: list[str], progress: ProgressCallback
) -> None:
    layout = instance.layout
    conninfo = await _build_conninfo(instance, source, "holdfast_clone")
    result = await run_program(
        instance.installation,
        ["pg_basebackup", "-D", str(layout.staging_dir), "-d", conninfo, *_BASEBACKUP_OPTIONS, *options],
        instance.user,
        on_line=lambda line: _report_progress(progress, "copying", line),
        working_dir=layout.agent_dir,
    )
    if result.status == 0:
        return
    fault = classify_log_error(result.combined_output)
    if fault is not None and NO_SPACE.search(result.combined_output):
        if path_exists(layout.incomplete_marker):  # free the space that a failed rewind left unusable
            await run_in_thread(volumes.discard_contents, layout, target_volumes, instance.installation.major)
        raise CopySpaceError(str(fault))
    cause = next((line for line in result.stderr.splitlines() if "error:" in line), result.last_error)
    raise CopyFailedError(f"pg_basebackup from {source.node} failed: {cause}")


def _require_same_cluster(instance: Instance, new: str | None) -> None:
    old = instance.layout.read_system_identifier()
    if old is not None and old != new:
        raise ConfigurationError(
            f"postgres.data_dir = {str(instance.layout.data_dir)!r} belongs to another cluster (system identifier "
            f"{old}; the source has {new}): move it away, or correct [cluster]"
        )


async def _build_conninfo(instance: Instance, source: Upstream, application_name: str) -> str:
    await asyncio.to_thread(instance.layout.prepare)
    passfile = instance.layout.tool_passfile
    await asyncio.to_thread(instance.configuration.write_passfile, passfile)
    tls = instance.configuration.tls
    await asyncio.to_thread(tls.install)
    extra = {"options": build_options(major=instance.installation.major), **build_verification_options(tls.ca_file)}
    source = add_known_addresses(source)
    # Without the empty password, libpq would prefer a PGPASSWORD in the agent's environment to the password file.
    return build_upstream_conninfo(source, application_name, passfile, dbname="postgres", password="", **extra)


def _report_progress(progress: ProgressCallback, step: str, line: str) -> None:
    if (match := _PERCENT.search(line)) is not None:
        progress(step, min(int(match[1]), 100) / 100)
