"""Restore of a repository into the first node of a new cluster, which its agent then creates."""

import secrets
import time
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from pathlib import Path

import psycopg
from psycopg import sql

from holdfast.agent.bootstrap_request import REQUEST_FILE
from holdfast.agent.config_service import COPY_FILE
from holdfast.agent.first_node import register_first_node
from holdfast.agent.persistent_state import STATE_FILE, IdGenerator
from holdfast.core.config.policy import Policy
from holdfast.core.config.settings import NodeSettings
from holdfast.core.features import import_parts
from holdfast.core.model.cluster_config import ClusterConfig
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError, PostgresError, RepositoryDamageError
from holdfast.core.model.inventory import format_names
from holdfast.core.model.json_record import JsonRecord
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.quoting import quote_identifier
from holdfast.features.backup.configuration import (
    StoredConfiguration,
    choose_version,
    find_version_at,
    list_versions,
    read_configuration,
)
from holdfast.features.backup.planning import RestorePlan, RestoreTarget
from holdfast.features.backup.recovery import CLAIM_PREFIX, Recovery, open_recovery
from holdfast.features.backup.repository import Repository
from holdfast.features.backup.restored_configuration import ConfigurationInstaller, adapt_policy, convert_backup_files
from holdfast.features.backup.types import StageCallback
from holdfast.postgres.config import (
    REPLICATION_ROLE,
    read_secret,
)
from holdfast.postgres.config_files import ServerFiles, render_settings
from holdfast.postgres.event_triggers import run_without_event_triggers
from holdfast.postgres.installation import find_installation
from holdfast.postgres.instance import Instance
from holdfast.postgres.inventory import bind_fetch, list_unlogged_relations
from holdfast.postgres.isolated_server import IsolatedServer
from holdfast.postgres.layout import WORK_DIR, InstanceLayout
from holdfast.postgres.programs import run_program
from holdfast.postgres.volumes import LOST_AND_FOUND, list_entries, read_tablespace_links, remove_entry
from holdfast.system.file_status import path_exists
from holdfast.system.files import lock_exclusively, make_directory, remove_durably, write_durably
from holdfast.system.threads import run_in_thread

_LOCATION_SUFFIX = ".location"
"""End of the name of a claim that covers only the server's directory in a tablespace's location."""
_LATER_VERSIONS = 2
"""Stored versions after the target that show a migration which was running. The first may have been read before it."""


class RestoreInProgressError(ConfigurationError):
    """Another process is restoring into the same node."""


@dataclass(frozen=True, slots=True)
class RestoreRequest:
    """The target and the destination of a restore."""

    settings: NodeSettings
    target: RestoreTarget
    label: str | None = None
    tablespace_dir: Path | None = None
    restores_configuration: bool = True
    """If false, only the backup's ``postgresql.conf`` and ``postgresql.auto.conf`` are kept."""
    tablespace_map: Mapping[str, Path] = field(default_factory=dict)
    """Resolved directories by OID, which may contain anything but a server's files."""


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
    configuration_ms: int | None = None
    """The time at which the restored parameters, HBA rules and policy were stored; None if no stored ones are used."""
    notes: tuple[str, ...] = ()
    tablespaces: dict[str, str] = field(default_factory=dict)
    """The locations that the backup's tablespaces had, by OID."""


async def describe_plan(
    repository: Repository, target: RestoreTarget, plan: RestorePlan, *, restores_configuration: bool
) -> tuple[RestoreReport, StoredConfiguration | None]:
    """Return the report of a dry run, and the stored configuration to restore, if any. Raises `BackupError`."""
    backup = plan.backup
    stop = plan.stop.position
    end_lsn = stop if isinstance(stop, Lsn) else plan.end_lsn
    test = (await repository.list_verifications()).get(backup.label)
    notes = [f"the last test of this backup failed, so consider --backup: {test.error}"] if test and test.error else []
    versions = await list_versions(repository)
    version = choose_version(versions, target, plan) if restores_configuration else None
    stored = None if version is None else await read_configuration(repository, version)
    if not restores_configuration:
        notes.append("the source's cluster-wide and agent parameters, HBA rules and policy are left out, as requested")
    elif stored is None:
        notes.append(
            "the repository has no stored configuration for this target: parameters and HBA rules are those in the "
            "backup's files, the policy is the default, and records of applied migrations may be lacking"
        )
    elif version != versions[-1]:
        try:
            if names := _list_changes(stored, await read_configuration(repository, versions[-1])):
                notes.append(f"the source changed these after the target: {format_names(names)}")
        except RepositoryDamageError as error:
            notes.append(f"later changes of the configuration are unknown: {error}")
    report = RestoreReport(
        repository.store.url,
        str(target),
        backup.label,
        backup.size_bytes,
        backup.start_lsn,
        end_lsn,
        tablespaces=await repository.engine.read_tablespaces(backup.label),
    )
    return replace(report, configuration_ms=version.at_ms if version else None, notes=tuple(notes)), stored


def _list_changes(before: StoredConfiguration, after: StoredConfiguration) -> list[str]:
    def flatten(stored: StoredConfiguration) -> set[tuple[str, object]]:
        files = stored.files
        others = {"HBA rules": files.hba, "ident maps": files.ident, "the policy": stored.entries.get("policy")}
        return {*files.effective.items(), *others.items()}

    return sorted({name for name, _ in flatten(before) ^ flatten(after)})


def check_destination(request: RestoreRequest) -> None:
    """Raise `ConfigurationError` unless the node is empty, or holds only what an interrupted restore left."""
    postgres = request.settings.postgres
    state_file = request.settings.node.state_dir / STATE_FILE
    layout = InstanceLayout(postgres.data_dir.resolve(), postgres.socket_dir, None)
    _read_passwords(request.settings)
    try:
        unused = [claim.parent for claim in _list_claims(layout) if path_exists(claim)]
        for claim in _name_claims(layout, request):
            directory = claim.parent
            if directory not in unused and _list_covered(claim):
                raise ConfigurationError(
                    f"{directory} is not empty, and a restore overwrites nothing. Stop the agent and move its content "
                    "away, or choose another directory. To check only the target, use --dry-run with --from alone"
                )
        if layout.data_dir not in unused and path_exists(state_file):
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

    Raises `HoldfastError`, and then leaves the node empty.
    """
    try:
        report = await _fill_node(repository, request, progress, started_s)
    except OSError as error:
        raise HostEnvironmentError(
            f"could not prepare the node: {error}. Check the space and permissions of node.state_dir"
        ) from error
    return replace(report, done=True, rto_ms=round((time.time() - started_s) * 1000))


async def _fill_node(
    repository: Repository, request: RestoreRequest, progress: StageCallback, started_s: float
) -> RestoreReport:
    settings = request.settings
    postgres = request.settings.postgres
    state_dir = request.settings.node.state_dir
    make_directory(state_dir, None)
    major = repository.record.cluster.major
    installation = find_installation(postgres.bin_dir, state_dir / "postgresql", postgres.os_user, major)
    instance = Instance(postgres, settings.node.name, installation, settings.timeouts, state_dir)
    layout = instance.layout
    layout.prepare()
    in_progress = RestoreInProgressError(f"another restore into {layout.data_dir} is running: wait for it")
    with lock_exclusively(layout.agent_dir, in_progress):
        check_destination(request)
        try:
            work_dir = layout.agent_dir / "restore"
            async with open_recovery(
                repository, installation, instance.user, work_dir, progress, layout.data_dir
            ) as recovery:
                await run_in_thread(_discard, layout, state_dir)
                plan = await recovery.plan(request.target, request.label)
                claims = _claim_directories(instance, request)
                report, entries = await _recover(recovery, instance, request, plan, progress, started_s)
            assert report.epoch is not None
            await register_first_node(settings.cluster.name, instance, report.epoch, report.cluster_id, entries)
        except BaseException:
            await run_in_thread(_discard, layout, state_dir)
            raise
        for path in (layout.restore_marker, *claims):
            remove_durably(path)
    return report


async def _recover(
    recovery: Recovery,
    instance: Instance,
    request: RestoreRequest,
    plan: RestorePlan,
    progress: StageCallback,
    started_s: float,
) -> tuple[RestoreReport, dict[str, str]]:
    """Fill the data directory. Return the report, and the first DCS values by key below the cluster's prefix."""
    target = request.target
    server = recovery.server
    report, stored = await describe_plan(
        recovery.repository, target, plan, restores_configuration=request.restores_configuration
    )
    recovery.locations = request.tablespace_map
    files = await recovery.restore_files(plan, _get_tablespace_dir(request))
    if not request.restores_configuration:
        stored = StoredConfiguration(ServerFiles(files.base, files.auto))
    elif stored is None:
        stored = StoredConfiguration(convert_backup_files(files))
    # A login trigger of the source must not run in the superuser's sessions.
    position = await recovery.replay(plan, {"event_triggers": "off"} if server.installation.major >= 17 else {})
    progress("Preparing the new cluster", 0)
    times = [moment for moment in (await recovery.read_heartbeat(), position.last_commit) if moment is not None]
    mark = plan.archive.mark
    if target == RestoreTarget() and mark is not None and mark.archived_until_ms is not None:
        times.append(datetime.fromtimestamp(mark.archived_until_ms / 1000, UTC))  # only heartbeats are missing
    until_ms = round(max(times).timestamp() * 1000) if times else None
    reference_ms = round(1000 * (started_s if target.time is None else target.time.timestamp()))
    notes, prepared_count = await _detach_from_source(server, request.settings)
    locations = read_tablespace_links(server.data_dir)
    if moved := [str(location) for oid, location in locations.items() if oid not in request.tablespace_map]:
        notes.append(f"each standby needs its own host, on which it can create the tablespaces {', '.join(moved)}")
    await server.shut_down()
    entries = await _install_configuration(instance, request.settings, stored, prepared_count, notes)
    entries |= await _select_records(recovery.repository, plan, position.end.lsn, notes)
    result = await run_program(server.installation, ["initdb", "--sync-only", "-D", str(server.data_dir)], server.user)
    if result.status != 0:
        raise HostEnvironmentError(f"could not sync {server.data_dir} to disk: {result.last_error}")
    progress("Preparing the new cluster", 1)
    report = replace(
        report,
        wal_end_lsn=position.end.lsn,
        cluster_id=IdGenerator().new_cluster_id(),
        epoch=position.timeline,
        recovered_until_ms=until_ms,
        rpo_ms=None if until_ms is None else max(0, reference_ms - until_ms),
        notes=(*report.notes, *notes),
    )
    return report, entries


async def _detach_from_source(server: IsolatedServer, settings: NodeSettings) -> tuple[list[str], int]:
    """Set the passwords and disable subscriptions. Return notes, and the number of prepared transactions."""
    try:
        session = await server.connect()
        for role, password in _read_passwords(settings).items():
            secret = session.pgconn.encrypt_password(password.encode(), role.encode(), b"scram-sha-256").decode()
            await session.execute(sql.SQL("ALTER ROLE {} PASSWORD {}").format(sql.Identifier(role), secret))
        notes = [
            f"subscription {name} was disabled, so that it does not consume the source's slot: "
            "check its position, then run ALTER SUBSCRIPTION ... ENABLE"
            for name in await _disable_subscriptions(server)
        ]
        prepared = await (await session.execute("SELECT gid FROM pg_prepared_xacts")).fetchall()
    except psycopg.Error as error:
        raise PostgresError(f"could not prepare the restored server for the new cluster: {error}") from error
    try:
        if unlogged := await list_unlogged_relations(server.build_dsn()):
            notes.append(f"unlogged relations are empty, because they are in no backup: {format_names(unlogged)}")
    except PostgresError as error:
        notes.append(f"any unlogged tables are empty, but their names are unknown: {error}")
    if prepared:
        notes.append(f"{len(prepared)} prepared transactions are open and hold locks: see pg_prepared_xacts")
    return notes, len(prepared)


async def _disable_subscriptions(server: IsolatedServer) -> list[str]:
    """Disable the subscriptions, also in databases that accept no connections, and return their names."""
    control = await server.connect()
    fetch = bind_fetch(control)
    rows = await fetch(
        "SELECT subname, datname, datallowconn FROM pg_subscription JOIN pg_database d ON d.oid = subdbid "
        "WHERE subenabled"
    )
    for name, database, is_open in rows:
        allow_connections = f"ALTER DATABASE {quote_identifier(database)} ALLOW_CONNECTIONS"
        await fetch(f"{allow_connections} true")
        session = await server.connect(database)
        await run_without_event_triggers(bind_fetch(session), f"ALTER SUBSCRIPTION {quote_identifier(name)} DISABLE")
        if session is not control:
            await session.close()
        await fetch(f"{allow_connections} {is_open}")
    return [name for name, _, _ in rows]


async def _install_configuration(
    instance: Instance, settings: NodeSettings, stored: StoredConfiguration, prepared_count: int, notes: list[str]
) -> dict[str, str]:
    """Configure the stopped node, append to ``notes``, and return the DCS values by key below the cluster's prefix."""
    saved_dir = instance.layout.agent_dir / "source-configuration"
    make_directory(saved_dir, instance.user)
    write_durably(saved_dir / "postgresql.conf", render_settings(stored.files.effective), instance.user)
    write_durably(saved_dir / "pg_hba.conf", "".join(f"{rule}\n" for rule in stored.files.hba), instance.user)

    installer = ConfigurationInstaller(instance, stored.files)
    config = await installer.install(
        ClusterConfig.from_json(stored.entries.get("config", "{}").encode()), prepared_count
    )
    notes += installer.notes
    if installer.notes:
        notes.append(f"the source's parameters and HBA rules are in {saved_dir}")
    keys = DcsKeys(settings.cluster.name)
    entries = {k: v for k, v in stored.entries.items() if (keys.prefix + k).startswith(keys.quarantined_queries)}
    write_durably(instance.state_dir / COPY_FILE, config.to_json(), None)
    entries["config"] = config.to_json().decode()
    if "policy" in stored.entries:
        policy, omitted = adapt_policy(Policy.from_json(stored.entries["policy"].encode()), settings)
        entries["policy"] = policy.to_json().decode()
        if omitted:
            notes.append(f"policy settings were left out: {'; '.join(omitted)}")
    return entries


async def _select_records(repository: Repository, plan: RestorePlan, end_lsn: Lsn, notes: list[str]) -> dict[str, str]:
    """Return the DCS records of other features that match the restored data, and append to ``notes``."""
    versions = await list_versions(repository)
    current = find_version_at(versions, plan.archive.history, end_lsn)
    later = [version for version in versions if version.lsn > end_lsn and (current is None or version > current)]
    copies = []
    for version in (current, *later[:_LATER_VERSIONS]):
        try:
            copies.append({} if version is None else (await read_configuration(repository, version)).entries)
        except RepositoryDamageError as error:
            copies.append({})
            notes.append(f"check `holdfast migrate status` before any migration, as it may be incomplete: {error}")
    entries = dict[str, str]()
    for part in import_parts("restored_records"):
        selected, own_notes = part.select_records(copies[0], copies[1:], end_lsn)
        entries |= selected
        notes += own_notes
    return entries


def _read_passwords(settings: NodeSettings) -> dict[str, str]:
    return {
        role: read_secret(getattr(settings.postgres, f"{kind}_password_file"), f"postgres.{kind}_password_file")
        for role, kind in (("postgres", "superuser"), (REPLICATION_ROLE, "replication"))
    }


def _get_tablespace_dir(request: RestoreRequest) -> Path:
    data_dir = request.settings.postgres.data_dir.resolve()
    return (request.tablespace_dir or data_dir.with_name(f"{data_dir.name}.tablespaces")).resolve()


def _name_claims(layout: InstanceLayout, request: RestoreRequest) -> list[Path]:
    name = CLAIM_PREFIX + secrets.token_hex(8)
    locations = sorted(set(request.tablespace_map.values()))
    claims = [directory / name for directory in (layout.data_dir, _get_tablespace_dir(request))]
    return claims + [location / (name + _LOCATION_SUFFIX) for location in locations]


def _list_covered(claim: Path) -> list[Path]:
    """Return the entries that count as the restore's own once it has made this claim."""
    entries = list_entries(claim.parent)
    if claim.suffix == _LOCATION_SUFFIX:
        return [entry for entry in entries if entry.name.startswith("PG_")]
    return [entry for entry in entries if entry.name not in (LOST_AND_FOUND, claim.name)]


def _claim_directories(instance: Instance, request: RestoreRequest) -> list[Path]:
    """Create a file in each empty directory, and return them. A directory that lacks its file is never emptied.

    The marker alone would not show that the operator has put other data in the place of a killed restore's.
    """
    claims = _name_claims(instance.layout, request)
    write_durably(instance.layout.restore_marker, "".join(f"{claim}\n" for claim in claims), instance.user)
    for claim in claims:
        if _list_covered(claim):
            raise ConfigurationError(f"{claim.parent} is not empty: a restore overwrites nothing; choose another one")
        make_directory(claim.parent, instance.user)
        write_durably(claim, b"", instance.user)
    return claims


def _list_claims(layout: InstanceLayout) -> list[Path]:
    """Return the files with which an unfinished restore has claimed its directories. They may be gone."""
    marker = layout.restore_marker
    paths = map(Path, marker.read_text().splitlines() if path_exists(marker) else ())
    return [path for path in paths if path.name.startswith(CLAIM_PREFIX)]


def _discard(layout: InstanceLayout, state_dir: Path) -> None:
    """Remove what an unfinished restore has written."""
    claims = _list_claims(layout)
    for claim in filter(path_exists, claims):
        if claim.parent == layout.data_dir:
            for name in (STATE_FILE, REQUEST_FILE, COPY_FILE):
                remove_durably(state_dir / name)
        for entry in (*_list_covered(claim), claim.parent / WORK_DIR):
            remove_entry(entry)
        remove_durably(claim)
    if claims:
        remove_durably(layout.restore_marker)
