"""Brings a diverged or missing data directory back: pg_rewind and pg_basebackup, with their traps closed."""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import psycopg
import structlog
from psycopg.conninfo import make_conninfo

from holdfast.model.errors import ConfigurationError, EnvironmentFault, PostgresError
from holdfast.model.lost import LostLog, Unaccounted
from holdfast.model.lsn import History, Lsn, Position, is_on_history
from holdfast.model.register import Member
from holdfast.model.server import Upstream
from holdfast.model.session_options import build_options
from holdfast.postgres import foreign_files, volumes
from holdfast.postgres.accounting import account
from holdfast.postgres.config import BARRIER, Runtime, upstream_conninfo
from holdfast.postgres.control import read_control
from holdfast.postgres.faults import ParametersTooLow, explain
from holdfast.postgres.files import remove_durably, write_durably
from holdfast.postgres.instance import Instance
from holdfast.postgres.layout import WORK_DIR, system_identifier_of
from holdfast.postgres.process import kill_everything
from holdfast.postgres.programs import Outcome, run_program
from holdfast.postgres.recovery_parameters import read_required
from holdfast.postgres.salvage.trees import on_thread
from holdfast.postgres.schema import HAS_PRIVILEGES
from holdfast.postgres.session import LockedOut, Session, connect, is_rejection
from holdfast.postgres.timelines import history_name, parse_history, read_history
from holdfast.postgres.volumes import Volumes

_log = structlog.get_logger(__name__)

Progress = Callable[[str, float | None], None]

_PERCENT = re.compile(r"\((\d+)%\)")
_NOT_ADMITTED = re.compile(r"permission denied|too many connections|connection slots are reserved")
_BASEBACKUP_OPTIONS = ("--wal-method=stream", "--checkpoint=fast", "--no-password", "--progress")
_SOURCE = """
SELECT pg_is_in_recovery(), (SELECT system_identifier::text FROM pg_control_system()),
       (SELECT timeline_id FROM pg_control_checkpoint()),
       CASE WHEN NOT pg_is_in_recovery() THEN pg_walfile_name(pg_current_wal_lsn()) END,
       CASE WHEN NOT pg_is_in_recovery() THEN pg_current_wal_flush_lsn()::text END
"""
_TABLESPACES = """
SELECT oid::text, pg_tablespace_location(oid) FROM pg_tablespace WHERE starts_with(pg_tablespace_location(oid), '/')
"""


@dataclass(frozen=True, slots=True)
class Source:
    """What a rewind needs to know of the primary it aims at."""

    system_identifier: str
    timeline: int
    history: History
    flushed: Lsn


async def rewind(
    instance: Instance, source: Upstream, own_end: Position, progress: Progress
) -> LostLog | Unaccounted | None:
    """Rewind the stopped directory to ``source``. See ``Server.rewind``."""
    instance.require_stopped()
    layout = instance.layout
    progress("checkpoint of the source", None)
    found = await inspect_source(instance, source)
    own_identifier = layout.system_identifier()
    if found.system_identifier != own_identifier:
        raise ConfigurationError(
            f"postgres.data_dir = {str(layout.data_dir)!r} belongs to another cluster (system identifier "
            f"{own_identifier}) than {source.node} ({found.system_identifier}): move it away, or correct [cluster]"
        )
    if instance.promoted_externally and own_end.timeline <= found.timeline:
        raise PostgresError(
            f"the standby was promoted outside Holdfast and wrote WAL on timeline {own_end.timeline}, which pg_rewind "
            "cannot tell from the cluster's: a clone is needed"
        )
    await asyncio.to_thread(_require_same_promotion, instance, found, own_end)
    if is_on_history(own_end, found.timeline, found.history):
        progress("nothing to rewind", 1.0)
        return None
    await instance.end_orphans()
    async with instance.excluding_postmasters() as intruders, _access(instance, source) as conninfo:
        lost = await _account(instance, own_end, found, conninfo, progress)
        try:
            outcome = await _run_rewind(instance, source, conninfo, own_end, progress)
        except OSError as error:
            raise PostgresError(f"could not protect files from pg_rewind, a clone is needed: {error}") from error
    if intruders:
        raise PostgresError("PostgreSQL was started outside Holdfast during the rewind: a clone is needed")
    await verify_rewound(instance, outcome, found, own_end)
    progress("fetching log up to a consistent state", None)
    while not await _reach_consistency(instance, source):
        _log.info("restarting the rewound server with the parameters that its WAL requires", node=instance.node)
    layout.forget_incarnation()
    remove_durably(layout.half_done_mark)
    progress("rewound", 1.0)
    _log.info("rewound", node=instance.node, source=source.node, timeline=found.timeline, own_end=str(own_end.lsn))
    return lost


async def _run_rewind(
    instance: Instance, source: Upstream, conninfo: str, own_end: Position, progress: Progress
) -> Outcome:
    """Run pg_rewind on the files that are this node's. Raises PostgresError, EnvironmentFault and OSError."""
    layout = instance.layout
    own = await on_thread(volumes.find_volumes, layout)
    try:
        await _claim(instance, source, conninfo, own, own.paths)
    finally:
        await on_thread(volumes.discard_staging, layout)
    await on_thread(volumes.remember_volumes, layout, own)
    for signal_file in ("standby.signal", "recovery.signal"):
        remove_durably(layout.data_dir / signal_file)
    write_durably(layout.half_done_mark, b"rewind\n", instance.user)
    await _finish_recovery(instance, own_end, progress)
    progress("rewinding", 0.0)
    try:
        await on_thread(foreign_files.protect_from_rewind, layout, instance.installation.major)
        return await run_program(
            instance.installation,
            ["pg_rewind", "-D", str(layout.data_dir), "--source-server", conninfo, "-R", "-P"],
            instance.user,
            on_line=lambda line: _report(progress, "rewinding", line),
            working_dir=layout.side_dir,
        )
    finally:
        await on_thread(foreign_files.put_back, layout, replace=True)


async def _finish_recovery(instance: Instance, own_end: Position, progress: Progress) -> None:
    """Let the control file name the timeline that the log ends on. Raises PostgresError.

    Up to PostgreSQL 15 pg_rewind takes the timeline of the last checkpoint for the directory's own. If that primary was
    lost before the first checkpoint after its promotion was done, and was a standby since, that is an older one, and
    the fork is sought where no log is. Recovery to its end, alone, writes a checkpoint; all of it is taken back.
    After a crash pg_rewind would do the same, but without the configuration files that are set aside by then.
    """
    layout = instance.layout
    control = await read_control(instance.installation, layout.data_dir, instance.user)
    if control.shut_down and control.timeline >= own_end.timeline:
        return
    progress("finishing recovery", None)
    command = ["postgres", "--single", "-F", "-D", str(layout.data_dir), "template1"]
    outcome = await run_program(instance.installation, command, instance.user, stdin="", working_dir=layout.side_dir)
    if outcome.status != 0:
        raise PostgresError(f"recovery before the rewind failed, a clone is needed: {outcome.last_words}")


async def _account(
    instance: Instance, own_end: Position, found: Source, conninfo: str, progress: Progress
) -> LostLog | Unaccounted:
    """Evidence first; but a node that cannot be captured (its disk is full, say) is brought back all the same."""
    try:
        return await account(instance, own_end, found.timeline, found.history, conninfo, progress)
    except (PostgresError, EnvironmentFault, OSError) as error:
        _log.error("log.unaccounted", node=instance.node, error=str(error))
        return Unaccounted(str(error))


def _require_same_promotion(instance: Instance, found: Source, own_end: Position) -> None:
    """Two promotions to one timeline look alike to pg_rewind, which would find nothing to do and keep phantom rows."""
    if own_end.timeline != found.timeline:
        return
    if read_history(instance.layout.wal_dir, found.timeline) != found.history or own_end.lsn > found.flushed:
        raise PostgresError(
            f"the log ends at {own_end.lsn} of timeline {own_end.timeline}, beyond the source's: a clone is needed"
        )


async def verify_rewound(instance: Instance, outcome: Outcome, found: Source, own_end: Position) -> None:
    """Raises PostgresError unless the directory, whose log went beyond the fork, is on the source's timeline now."""
    layout = instance.layout
    if outcome.status != 0:
        raise PostgresError(f"pg_rewind failed, a clone is needed: {outcome.last_words}")
    if "no rewind required" in outcome.said:
        raise PostgresError(
            f"pg_rewind sees nothing to rewind although the log ends beyond the fork, at {own_end.lsn} of timeline "
            f"{own_end.timeline}: a clone is needed"
        )
    control = await read_control(instance.installation, layout.data_dir, instance.user)
    if control.newest_timeline != found.timeline:
        raise PostgresError(
            f"pg_rewind left timeline {control.newest_timeline} instead of {found.timeline}: a clone is needed"
        )


async def _reach_consistency(instance: Instance, source: Upstream) -> bool:
    """Run the rewound directory until it accepts sessions, and stop it again.

    It is consistent only with log that the source wrote while pg_rewind ran; without it a start, which has no upstream,
    would never accept a session. It streams under a name that is never a member's and listens to nobody else.
    Returns False if it must run again because replay has raised a parameter in the control file.
    """
    required = partial(read_required, instance.installation, instance.layout.data_dir, instance.user)
    required_before = await required()
    exited = asyncio.Event()
    runtime = Runtime(BARRIER, source, "holdfast_rewind", quick_replay=True)
    postmaster = await instance.spawn(runtime, exited, standby=True, options=("-c", "listen_addresses="))
    session = instance.new_session()
    try:
        async with asyncio.timeout(instance.timeouts.start_ms / 1000):
            while not await _accepts(session):
                if not postmaster.alive():
                    reason = instance.why_it_ended()
                    if isinstance(reason, ParametersTooLow) and await required() != required_before:
                        return False
                    raise PostgresError(f"the rewound server does not run, a clone is needed: {reason}")
                await asyncio.sleep(instance.timeouts.busy_tick_interval_ms / 1000)
        await postmaster.stop("fast", instance.timeouts.start_ms)
    except TimeoutError as error:
        raise PostgresError("the rewound server does not become consistent, a clone is needed") from error
    finally:
        await session.close()
        await asyncio.shield(
            kill_everything(instance.layout.data_dir, postmaster, instance.timeouts.kill_ms, instance.disk)
        )
    return True


async def _accepts(session: Session) -> bool:
    try:
        await session.fetch("SELECT 1")
    except LockedOut:  # who is asked for a password would be let in: the new primary may have another one by now
        return True
    except PostgresError:
        return False
    return True


async def inspect_source(instance: Instance, source: Upstream) -> Source:
    """Ask the source what it is; its control file must name its own timeline, which pg_rewind goes by."""
    async with _access(instance, source) as conninfo, _open(instance, source, conninfo) as connection:
        return await _ask(connection, source)


@contextlib.asynccontextmanager
async def _access(instance: Instance, source: Upstream) -> AsyncIterator[str]:
    """Yield a connection string for SQL on the source. Raises PostgresError.

    It names the replication role, or the superuser if a connection limit or a revoked privilege stops that role.
    """
    conninfo = await _conninfo(instance, source, "holdfast_rewind")
    try:
        async with _open(instance, source, conninfo) as connection:
            (is_allowed,) = await _row(connection, HAS_PRIVILEGES)
    except PostgresError as error:
        if not is_rejection(error) and not _NOT_ADMITTED.search(str(error)):
            raise
        is_allowed = False
    passfile = instance.layout.tool_passfile
    try:
        if not is_allowed:
            await on_thread(instance.configuration.write_passfile, passfile, superuser=True)
        yield conninfo if is_allowed else make_conninfo(conninfo, user="postgres")
    finally:
        if not is_allowed:
            await on_thread(passfile.unlink, missing_ok=True)


@contextlib.asynccontextmanager
async def _open(
    instance: Instance, source: Upstream, conninfo: str
) -> AsyncIterator[psycopg.AsyncConnection[tuple[Any, ...]]]:
    """Yield a connection to the source for a limited time. Raises PostgresError."""
    try:
        async with asyncio.timeout(instance.timeouts.source_checkpoint_ms / 1000), await connect(conninfo) as opened:
            yield opened
    except (psycopg.Error, TimeoutError) as error:
        raise PostgresError(f"cannot ask {source.node} at {source.host}:{source.port}: {error}") from error


async def _ask(connection: psycopg.AsyncConnection[tuple[Any, ...]], source: Upstream) -> Source:
    in_recovery, identifier, recorded, log_file, flushed = await _row(connection, _SOURCE)
    if in_recovery:
        raise PostgresError(f"{source.node} is not a primary, it cannot be rewound to")
    timeline = int(log_file[:8], 16)
    if recorded != timeline:
        is_superuser = connection.info.parameter_status("is_superuser") == "on"
        await connection.execute("CHECKPOINT" if is_superuser else "SELECT holdfast.request_checkpoint()")
        _, _, recorded, _, _ = await _row(connection, _SOURCE)
    if recorded != timeline:
        raise PostgresError(f"the control file of {source.node} says timeline {recorded}, it leads {timeline}")
    history: History = ()
    if timeline > 1:
        (raw,) = await _row(connection, "SELECT pg_read_binary_file(%s)", (f"pg_wal/{history_name(timeline)}",))
        history = parse_history(bytes(raw).decode())
    return Source(identifier, timeline, history, Lsn.parse(flushed))


async def _row(
    connection: psycopg.AsyncConnection[tuple[Any, ...]], query: str, parameters: tuple[Any, ...] = ()
) -> tuple[Any, ...]:
    cursor = await connection.execute(query.encode(), parameters or None)
    row = await cursor.fetchone()
    if row is None:
        raise PostgresError("the source gave no answer")
    return row


async def clone(instance: Instance, source: Upstream, member: Member, progress: Progress) -> None:
    """Replace the data directory with a copy of ``source``. See ``Server.clone``."""
    if instance.running:
        raise PostgresError(f"the server in {instance.layout.data_dir} runs: stop it before it is cloned")
    layout = instance.layout
    await instance.end_orphans()
    layout.prepare()
    progress("waiting for the source's checkpoint", None)
    try:
        await instance.remove_leftovers()
        if not await on_thread(volumes.is_data_directory, layout):
            raise ConfigurationError(
                f"postgres.data_dir = {str(layout.data_dir)!r} is not empty and is not a PostgreSQL data directory: "
                "name another directory, or move its content away"
            )
        if layout.half_done_mark.exists():
            await on_thread(foreign_files.put_back, layout, replace=True)
        async with instance.excluding_postmasters():
            await _copy(instance, source, member, progress)
    except OSError as error:
        raise EnvironmentFault(f"could not clone {source.node} into {layout.data_dir}: {error}") from error
    _log.info("cloned", node=instance.node, source=source.node, incarnation=member.incarnation)


async def _copy(instance: Instance, source: Upstream, member: Member, progress: Progress) -> None:
    """Stage a base backup beside the node's present files, and install it."""
    layout, major = instance.layout, instance.installation.major
    own = await on_thread(volumes.find_volumes, layout)
    wanted, locations = Volumes(own.system_identifier, own.wal, {}), {}
    try:
        try:
            async with _access(instance, source) as conninfo:
                async with _open(instance, source, conninfo) as connection:
                    identifier = (await _row(connection, _SOURCE))[1]
                    locations = dict(await (await connection.execute(_TABLESPACES)).fetchall())
                _require_same_cluster(instance, identifier)
                owned = own.tablespaces if own.system_identifier in (None, identifier) else {}
                paths = {oid: await on_thread(owned.get(oid, Path(at)).resolve) for oid, at in locations.items()}
                wanted = Volumes(identifier, own.wal, paths)
                await _claim(instance, source, conninfo, wanted, list(owned.values()))
        except PostgresError:
            if own.tablespaces or locations:
                raise
            await _claim(instance, source, "", wanted, [])  # without tablespaces a replication connection is enough
        options = [f"--waldir={volumes.staging_in(wanted.wal)}"] if wanted.wal else []
        for oid, location in locations.items():
            pair = (location, str(volumes.staging_in(wanted.tablespaces[oid])))
            options += ["-T", "=".join(path.replace("=", "\\=") for path in pair)]
        await _run_basebackup(instance, source, wanted, options, progress)
        wanted = replace(wanted, system_identifier=system_identifier_of(layout.staging_dir))
        _require_same_cluster(instance, wanted.system_identifier)
        layout.set_incarnation(member.incarnation, layout.staging_dir)
        progress("moving into place", 1.0)
        await kill_everything(layout.data_dir, None, instance.timeouts.kill_ms, instance.disk)
        await on_thread(volumes.install_staged, layout, wanted, major, b"clone\n")
    finally:
        await on_thread(volumes.discard_staging, layout, wanted.paths)


async def _claim(instance: Instance, source: Upstream, conninfo: str, wanted: Volumes, owned: list[Path]) -> None:
    """Create work directories in the ``wanted`` directories; raise EnvironmentFault if another server uses one."""
    await on_thread(volumes.require_exclusive, instance.layout, wanted, owned, instance.installation.major)
    await on_thread(volumes.prepare_staging, instance.layout, wanted.paths)
    for oid, path in wanted.tablespaces.items():
        # On shared storage the source sees the work directory.
        async with _open(instance, source, conninfo) as connection:
            (size,) = await _row(connection, "SELECT (pg_stat_file(%s, true)).size", (f"pg_tblspc/{oid}/{WORK_DIR}",))
        if size is not None:
            raise volumes.occupied(path)


async def _run_basebackup(
    instance: Instance, source: Upstream, wanted: Volumes, options: list[str], progress: Progress
) -> None:
    layout, conninfo = instance.layout, await _conninfo(instance, source, "holdfast_clone")
    outcome = await run_program(
        instance.installation,
        ["pg_basebackup", "-D", str(layout.staging_dir), "-d", conninfo, *_BASEBACKUP_OPTIONS, *options],
        instance.user,
        on_line=lambda line: _report(progress, "copying", line),
        working_dir=layout.side_dir,
    )
    if outcome.status == 0:
        return
    fault = explain(outcome.said)
    if isinstance(fault, EnvironmentFault) and "disk" in str(fault):
        if layout.half_done_mark.exists():  # what a failed rewind left is of no use: the next copy needs the space
            await on_thread(volumes.discard_contents, layout, wanted, instance.installation.major)
        raise fault
    cause = next((line for line in outcome.errors.splitlines() if "error:" in line), outcome.last_words)
    raise PostgresError(f"pg_basebackup from {source.node} failed: {cause}")


def _require_same_cluster(instance: Instance, new: str | None) -> None:
    old = instance.layout.system_identifier()
    if old is not None and old != new:
        raise ConfigurationError(
            f"postgres.data_dir = {str(instance.layout.data_dir)!r} belongs to another cluster (system identifier "
            f"{old}) than the source ({new}): move it away, or correct [cluster]"
        )


async def _conninfo(instance: Instance, source: Upstream, application_name: str) -> str:
    await asyncio.to_thread(instance.layout.prepare)
    passfile = instance.layout.tool_passfile
    await asyncio.to_thread(instance.configuration.write_passfile, passfile)
    options = build_options(major=instance.installation.major)
    return upstream_conninfo(source, application_name, passfile, dbname="postgres", options=options)


def _report(progress: Progress, step: str, line: str) -> None:
    match = _PERCENT.search(line)
    if match is not None:
        progress(step, min(int(match[1]), 100) / 100)
