"""Restore of a repository into the first node of a new cluster, which its agent then creates."""

from __future__ import annotations

import fcntl
import os
import re
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path

import psycopg
from psycopg import sql

from holdfast.adoption.files import find_owner
from holdfast.agent.bootstrap_request import REQUEST_FILE
from holdfast.agent.persistent_state import STATE_FILE, IdGenerator, PersistentState, PersistentStateFile
from holdfast.backup.archived_wal import StageCallback
from holdfast.backup.planning import RestorePlan, RestoreTarget
from holdfast.backup.recovery import Recovery, open_recovery
from holdfast.backup.repository import Repository
from holdfast.config.settings import NodeSettings
from holdfast.model.errors import ConfigurationError, HostEnvironmentError, PostgresError
from holdfast.model.json_record import JsonRecord
from holdfast.model.lsn import Lsn
from holdfast.postgres.config import (
    CONF_FILE,
    MANAGED_SETTINGS,
    REPLICATION_ROLE,
    RuntimeConfig,
    parse_settings_file,
    read_secret,
    read_settings,
)
from holdfast.postgres.installation import find_installation
from holdfast.postgres.instance import Instance
from holdfast.postgres.isolated_server import IsolatedServer
from holdfast.postgres.layout import WORK_DIR, InstanceLayout
from holdfast.postgres.programs import run_program
from holdfast.postgres.volumes import LOST_AND_FOUND, is_empty, list_entries, remove_entry
from holdfast.system.files import make_directory, remove_durably, write_durably
from holdfast.system.threads import run_in_thread

_SOURCE_ONLY_SETTING = re.compile(
    r"^\s*(archive_(mode|command|library)|ssl(_\w+)?)\s*=.*\n?", re.MULTILINE | re.IGNORECASE
)
"""Settings with which the new cluster would write to the source's external archive, or need its certificates."""


class RestoreInProgressError(ConfigurationError):
    """Another process is restoring into the same node."""


@dataclass(frozen=True, slots=True)
class RestoreRequest:
    """The target and the destination of a restore."""

    settings: NodeSettings
    target: RestoreTarget
    label: str | None = None
    tablespace_dir: Path | None = None


@dataclass(frozen=True, slots=True)
class RestoreReport(JsonRecord):
    """The plan of a restore and, unless it was a dry run, its result. Times are in Unix milliseconds."""

    source: str
    target: str
    backup: str
    backup_bytes: int
    wal_start_lsn: Lsn
    wal_end_lsn: Lsn
    """The end of replay; in a dry run, the limit up to which it would read."""
    done: bool = False
    cluster_id: str | None = None
    epoch: int | None = None
    recovered_until_ms: int | None = None
    """The time up to which the restored data has all commits."""
    rpo_ms: int | None = None
    """From then to the target time or, for other targets, to the start of the restore."""
    rto_ms: int | None = None
    notes: tuple[str, ...] = ()


async def describe_plan(repository: Repository, target: RestoreTarget, plan: RestorePlan) -> RestoreReport:
    """Return the report of a dry run. Raises `BackupError`."""
    backup, stop = plan.backup, plan.stop.position
    end_lsn = stop if isinstance(stop, Lsn) else plan.end_lsn
    test = (await repository.list_verifications()).get(backup.label)
    notes = (f"the last test of this backup failed, so consider --backup: {test.error}",) if test and test.error else ()
    return RestoreReport(
        repository.store.url, str(target), backup.label, backup.size_bytes, backup.start_lsn, end_lsn, notes=notes
    )


def require_agent_user(config: Path, settings: NodeSettings) -> None:
    """Raise `ConfigurationError` if root would act on files that the agent's user can change, or could not read."""
    for path in (config, settings.node.state_dir):
        if path.exists() and (owner := find_owner(path)) is not None and owner.uid != 0:
            raise ConfigurationError(
                f"{path} belongs to {path.owner()}: run this command with `sudo -u {path.owner()}`"
            )


def check_destination(request: RestoreRequest) -> None:
    """Raise `ConfigurationError` unless the node is empty, or holds only what an interrupted restore left."""
    postgres, state_file = request.settings.postgres, request.settings.node.state_dir / STATE_FILE
    layout = InstanceLayout(postgres.data_dir.resolve(), postgres.socket_dir, None)
    _read_passwords(request.settings)
    try:
        unused = _list_own_directories(layout)
        for directory in (layout.data_dir, _get_tablespace_dir(request)):
            if directory not in unused and not is_empty(directory):
                raise ConfigurationError(
                    f"{directory} is not empty, and a restore overwrites nothing. Stop the agent and move its content "
                    "away, or choose another directory"
                )
        if not unused and state_file.exists():
            raise ConfigurationError(
                f"{state_file} belongs to an existing cluster, but a restore creates a new one. Stop the agent and "
                "move node.state_dir away"
            )
    except OSError as error:
        raise ConfigurationError(f"{error.filename}: {error.strerror}. Run as the agent's user") from error


async def restore_node(
    repository: Repository, request: RestoreRequest, progress: StageCallback, started_s: float
) -> RestoreReport:
    """Fill an empty node, so that its agent creates a new cluster. ``started_s`` is a Unix time, for the RPO and RTO.

    Raises `BackupError`, `ConfigurationError` or `HostEnvironmentError`, and then leaves the node empty.
    """
    settings, postgres, state_dir = request.settings, request.settings.postgres, request.settings.node.state_dir
    make_directory(state_dir, None)
    major = repository.record.cluster.major
    installation = find_installation(postgres.bin_dir, state_dir / "postgresql", postgres.os_user, major)
    instance = Instance(postgres, settings.node.name, installation, settings.timeouts, state_dir)
    layout, tablespace_dir = instance.layout, _get_tablespace_dir(request)
    layout.prepare()
    with _lock(layout):
        check_destination(request)
        try:
            work_dir = layout.agent_dir / "restore"
            async with open_recovery(
                repository, installation, instance.user, work_dir, progress, layout.data_dir
            ) as recovery:
                await run_in_thread(_discard, layout, state_dir)
                plan = await recovery.plan(request.target, request.label)
                write_durably(layout.restore_marker, f"{layout.data_dir}\n{tablespace_dir}\n", instance.user)
                await recovery.restore_files(plan, tablespace_dir)
                report = await _recover(recovery, instance, request, plan, progress, started_s)
            assert report.epoch is not None
            await register_first_node(settings.cluster.name, instance, report.epoch, report.cluster_id)
        except BaseException:
            await run_in_thread(_discard, layout, state_dir)
            raise
        remove_durably(layout.restore_marker)
    return replace(report, done=True, rto_ms=round((time.time() - started_s) * 1000))


async def _recover(
    recovery: Recovery,
    instance: Instance,
    request: RestoreRequest,
    plan: RestorePlan,
    progress: StageCallback,
    started_s: float,
) -> RestoreReport:
    target, server = request.target, recovery.server
    report = await describe_plan(recovery.repository, target, plan)
    position = await recovery.replay(plan, may_create_tablespaces=True)
    progress("Preparing the new cluster", 0)
    times = [moment for moment in (await recovery.read_heartbeat(), position.last_commit) if moment is not None]
    mark = plan.archive.mark
    if target == RestoreTarget() and mark is not None and mark.archived_until_ms is not None:
        times.append(datetime.fromtimestamp(mark.archived_until_ms / 1000, UTC))  # only heartbeats are missing
    until_ms = round(max(times).timestamp() * 1000) if times else None
    reference_ms = round(1000 * (started_s if target.time is None else target.time.timestamp()))
    notes, prepared_count = await _detach_from_source(server, request.settings)
    await server.shut_down()
    notes += await run_in_thread(_replace_configuration, instance, prepared_count)
    result = await run_program(server.installation, ["initdb", "--sync-only", "-D", str(server.data_dir)], server.user)
    if result.status != 0:
        raise HostEnvironmentError(f"could not sync {server.data_dir} to disk: {result.last_error}")
    progress("Preparing the new cluster", 1)
    return replace(
        report,
        wal_end_lsn=position.end.lsn,
        cluster_id=IdGenerator().new_cluster_id(),
        epoch=position.timeline,
        recovered_until_ms=until_ms,
        rpo_ms=None if until_ms is None else max(0, reference_ms - until_ms),
        notes=(*report.notes, *notes),
    )


async def _detach_from_source(server: IsolatedServer, settings: NodeSettings) -> tuple[list[str], int]:
    """Set the new passwords and disable subscriptions. Return notes, and the number of prepared transactions."""
    try:
        session = await server.connect()
        for role, password in _read_passwords(settings).items():
            secret = session.pgconn.encrypt_password(password.encode(), role.encode(), b"scram-sha-256").decode()
            if await (await session.execute("SELECT 1 FROM pg_roles WHERE rolname = %s", (role,))).fetchone():
                await session.execute(sql.SQL("ALTER ROLE {} PASSWORD {}").format(sql.Identifier(role), secret))
        # ALTER SUBSCRIPTION would need a session in each database, and some may accept none.
        cursor = await session.execute(
            "UPDATE pg_subscription SET subenabled = false WHERE subenabled RETURNING subname"
        )
        notes = [
            f"subscription {name} was disabled, so that it does not consume the source's slot: "
            "check its position, then run ALTER SUBSCRIPTION ... ENABLE"
            for (name,) in await cursor.fetchall()
        ]
        prepared = await (await session.execute("SELECT gid FROM pg_prepared_xacts")).fetchall()
    except psycopg.Error as error:
        raise PostgresError(f"could not prepare the restored server for the new cluster: {error}") from error
    if prepared:
        notes.append(f"{len(prepared)} prepared transactions are open and hold locks: see pg_prepared_xacts")
    return notes, len(prepared)


def _replace_configuration(instance: Instance, prepared_count: int) -> list[str]:
    """Replace the source's configuration with this node's, keeping copies, and return notes on the differences."""
    layout, user = instance.layout, instance.user
    data_dir, saved_dir = layout.data_dir, layout.agent_dir / "source-configuration"
    make_directory(saved_dir, user)
    source = dict(read_settings(data_dir / CONF_FILE))
    for name in (CONF_FILE, "pg_hba.conf", "postgresql.conf", "postgresql.auto.conf"):
        text = (data_dir / name).read_bytes() if (data_dir / name).exists() else b""
        write_durably(saved_dir / name, text, user)
        if name.startswith("postgresql"):
            kept = _SOURCE_ONLY_SETTING.sub("", text.decode(errors="surrogateescape"))
            if name == "postgresql.conf" and prepared_count:  # the server would not start with fewer
                limit = max(prepared_count, int(source.get("max_prepared_transactions", 0)))
                kept += f"\nmax_prepared_transactions = {limit}\n"
            write_durably(data_dir / name, kept.encode(errors="surrogateescape"), user)
    instance.configuration.write(RuntimeConfig())
    own = dict(parse_settings_file(instance.configuration.render(RuntimeConfig())))
    differing = [
        f"{name} = {value}"
        for name, value in source.items()
        if own.get(name) != value and name not in MANAGED_SETTINGS and not name.startswith(("ssl", "hot_standby_"))
    ]
    notes = (
        [f"the source had other parameters, which you can apply with `holdfast config set`: {'; '.join(differing)}"]
        if differing
        else []
    )
    if (saved_dir / "pg_hba.conf").read_bytes() != (data_dir / "pg_hba.conf").read_bytes():
        notes.append(f"the source had other HBA rules, which were not carried over: see {saved_dir / 'pg_hba.conf'}")
    if tablespaces := [str(link.resolve()) for link in list_entries(data_dir / "pg_tblspc") if link.is_symlink()]:
        notes.append(
            f"each standby needs its own host, on which it can create the tablespaces {', '.join(tablespaces)}"
        )
    return notes


async def register_first_node(cluster: str, instance: Instance, timeline: int, cluster_id: str | None = None) -> None:
    """Give the node a new identity, and ask its agent to create the cluster on the data directory's timeline."""
    cluster_id = cluster_id or IdGenerator().new_cluster_id()
    incarnation, state_dir = IdGenerator().new_incarnation(), instance.state_dir
    instance.layout.set_incarnation(incarnation)
    for stale in (instance.layout.standby_record, instance.layout.incomplete_marker):
        remove_durably(stale)
    state = PersistentState(cluster, cluster_id, 0, incarnation, first_epoch=timeline)
    await PersistentStateFile(state_dir, instance.disk, instance.timeouts.stop_timeout_ms).save(state)
    write_durably(state_dir / REQUEST_FILE, b"", None)


def _read_passwords(settings: NodeSettings) -> dict[str, str]:
    return {
        role: read_secret(getattr(settings.postgres, f"{kind}_password_file"), f"postgres.{kind}_password_file")
        for role, kind in (("postgres", "superuser"), (REPLICATION_ROLE, "replication"))
    }


def _get_tablespace_dir(request: RestoreRequest) -> Path:
    data_dir = request.settings.postgres.data_dir.resolve()
    return (request.tablespace_dir or data_dir.with_name(f"{data_dir.name}.tablespaces")).resolve()


def _list_own_directories(layout: InstanceLayout) -> list[Path]:
    """Return the directories that were empty when an unfinished restore began to fill them."""
    marker = layout.restore_marker
    return [Path(line) for line in marker.read_text().splitlines()] if marker.exists() else []


def _discard(layout: InstanceLayout, state_dir: Path) -> None:
    """Remove what an unfinished restore has written."""
    directories = _list_own_directories(layout)
    for entry in (entry for directory in directories for entry in (*list_entries(directory), directory / WORK_DIR)):
        if entry.name != LOST_AND_FOUND:
            remove_entry(entry)
    for path in (state_dir / STATE_FILE, state_dir / REQUEST_FILE, layout.restore_marker) if directories else ():
        remove_durably(path)


@contextmanager
def _lock(layout: InstanceLayout) -> Iterator[None]:
    descriptor = os.open(layout.agent_dir, os.O_RDONLY | os.O_DIRECTORY)
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise RestoreInProgressError(f"another restore into {layout.data_dir} is running: wait for it") from None
        yield
    finally:
        os.close(descriptor)
