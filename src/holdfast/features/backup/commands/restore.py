"""``holdfast restore``."""

import json
import os
import shlex
import shutil
import tempfile
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from holdfast.cli.cluster_lookup import read_config
from holdfast.cli.exit_status import run_async
from holdfast.cli.extension import has_local_clusters
from holdfast.cli.local_clusters import load_local_clusters
from holdfast.cli.output import (
    ProgressBars,
    echo,
    expand_commands,
    format_timestamp,
    json_option,
    local_option,
    print_json,
)
from holdfast.core.model.errors import BackupError, ConfigurationError, HoldfastError, HostEnvironmentError
from holdfast.core.model.formatting import format_bytes, format_duration
from holdfast.core.model.lsn import Lsn
from holdfast.system.account import refuse_root, require_unprivileged, resolve_os_user
from holdfast.system.file_status import is_regular_file

if TYPE_CHECKING:
    from holdfast.features.backup.planning import RestoreTarget
    from holdfast.features.backup.repository import Repository
    from holdfast.features.backup.restore import RestoreReport
    from holdfast.features.backup.settings import BackupSettings
    from holdfast.features.backup.types import StageCallback
    from holdfast.postgres.installation import Installation

_FILE = click.Path(dir_okay=False, path_type=Path)
_DIRECTORY = click.Path(file_okay=False, path_type=Path)
_PROGRESS_STEPS = 1000
_LOCAL_SOURCE = "a local cluster's directory, " if has_local_clusters() else ""


@dataclass(frozen=True, slots=True)
class _Options:
    source: str | None
    cluster_id: str | None
    repo: int
    no_configuration: bool
    key_file: Path | None
    config: Path | None
    label: str | None
    tablespace_dir: Path | None
    tablespace_map: dict[str, Path]
    capture: Path | None
    snapshot: Path | None
    identity: Path | None
    work_dir: Path | None
    dry_run: bool
    in_pod: bool
    as_json: bool
    directory: Path | None = None
    nodes: int = 3
    tls: bool = False


def _parse_tablespace_map(_context: click.Context, _option: click.Parameter, pairs: tuple[str, ...]) -> dict[str, Path]:
    locations = {}
    for pair in pairs:
        oid, _, directory = pair.partition("=")
        if not (oid.isdecimal() and directory.startswith("/")):
            raise click.BadParameter(f"{pair} is not an OID and an absolute path, as in 16384=/srv/fast.")
        locations[oid] = Path(directory).resolve()
    return locations


@click.command()
@click.option(
    "--from",
    "source",
    metavar="SOURCE",
    help=f"A repository's directory or URL, {_LOCAL_SOURCE}or a TOML file with a [backup] section.  "
    "[default: [backup] of --config]",
)
@click.option(
    "--cluster-id",
    metavar="ID",
    help="The cluster to restore, if the repository has several. ID.VERSION selects an earlier major version.",
)
@click.option(
    "--repo", type=click.IntRange(1, 2), default=1, help="Use [backup] (1, the default) or [backup.second] (2)."
)
@click.option("--key-file", type=_FILE, help="File with the repository's passphrase.")
@local_option("--dir", "directory", type=_DIRECTORY, help="Directory of a new local cluster.")
@click.option("--config", type=_FILE, help="Configuration file of the agent whose data directory is filled.")
@click.option("--to-time", metavar="TIME", help="Include commits up to this time, such as '2026-03-01 14:30:00Z'.")
@click.option("--to-lsn", metavar="LSN", help="Include the WAL before this LSN.")
@click.option("--to-xid", metavar="[EPOCH:]XID", help="Stop after this transaction's commit (a 64-bit ID).")
@click.option("--before-xid", metavar="[EPOCH:]XID", help="Stop just before this transaction's commit.")
@click.option("--to-name", metavar="NAME", help="Stop at the most recent restore point of this name.")
@click.option("--backup", "label", metavar="LABEL", help="Backup to start from.  [default: the newest suitable one]")
@click.option("--tablespace-dir", type=_DIRECTORY, help="Directory for tablespaces.  [default: DATA_DIR.tablespaces]")
@click.option(
    "--tablespace-map",
    multiple=True,
    metavar="OID=DIRECTORY",
    callback=_parse_tablespace_map,
    help="Location of one tablespace, instead of --tablespace-dir; repeat for each.",
)
@click.option("--no-configuration", is_flag=True, help="Do not restore the stored parameters, HBA rules and policy.")
@local_option("--nodes", type=int, default=3, show_default=True, help="Nodes of a new local cluster.")
@local_option("--tls", is_flag=True, help="Use verified TLS on every link of a new local cluster.")
@click.option("--capture", type=_DIRECTORY, help="Start this capture as an isolated server.")
@click.option("--snapshot", type=_DIRECTORY, help="Likewise for this data directory in a volume snapshot.")
@click.option("--work-dir", type=_DIRECTORY, help="Directory for that server's files.  [default: $TMPDIR]")
@click.option("--identity", type=_FILE, help="File with the age private key of an encrypted capture.")
@click.option("--dry-run", is_flag=True, help="Check the repository and any destination, and show the plan.")
@click.option("--in-pod", is_flag=True, hidden=True, help="Omit the manual steps, which the Helm chart performs.")
@json_option
def restore(
    to_time: str | None,
    to_lsn: str | None,
    to_xid: str | None,
    before_xid: str | None,
    to_name: str | None,
    **values: Any,
) -> None:
    """Restore a backup and the WAL archive into a new cluster.

    Only the repository is needed. Without a target, the whole archive is replayed. Parameters, HBA rules and the
    policy are restored as of the target. The destination must be empty, and an interrupted restore can be run again.
    """
    from holdfast.features.backup.planning import RestoreTarget
    from holdfast.system.logging_setup import configure_quiet_logs

    configure_quiet_logs()
    options = _Options(**values)
    target = _parse_target(to_time, to_lsn, to_xid, before_xid, to_name)
    if options.snapshot is not None and any((options.capture, options.source, options.config, options.identity)):
        raise click.UsageError("--snapshot needs no other source: omit --capture, --from, --config and --identity.")
    if (saved_dir := options.capture or options.snapshot) is not None:
        kind = "capture" if options.capture else "snapshot"
        if target != RestoreTarget() or options.dry_run or options.label:
            raise click.UsageError(
                f"--{kind} replays all of the {kind}'s WAL: omit the target, --backup and --dry-run."
            )
        if options.directory is not None:
            raise click.UsageError(f"--{kind} creates no cluster: use --work-dir instead of --dir.")
        run_async(_examine(options, saved_dir, kind))
        return
    if options.work_dir is not None:
        raise click.UsageError("--work-dir applies only to --capture and --snapshot.")
    destinations = sum(path is not None for path in (options.directory, options.config))
    # A target must be testable before the operator stops a running cluster to empty its directories.
    if destinations > 1 or (destinations == 0 and not options.dry_run):
        alternative = "either --dir for a local cluster, or " if has_local_clusters() else ""
        raise click.UsageError(f"Name the destination: {alternative}--config for this host.")
    report = run_async(_restore(options, target))
    if options.as_json:
        print_json(json.loads(report.to_json()))
    else:
        _print_report(report, options, target)


def _parse_target(
    to_time: str | None, to_lsn: str | None, to_xid: str | None, before_xid: str | None, to_name: str | None
) -> RestoreTarget:
    from holdfast.features.backup.planning import RestoreTarget

    if sum(value is not None for value in (to_time, to_lsn, to_xid, before_xid, to_name)) > 1:
        raise click.UsageError("--to-time, --to-lsn, --to-xid, --before-xid and --to-name are mutually exclusive.")
    try:
        if to_time is not None:
            moment = datetime.fromisoformat(to_time.strip().replace(" UTC", "Z"))
            if moment.tzinfo is None:
                raise click.UsageError(
                    f"--to-time {to_time} has no time zone: append Z for UTC, or an offset like +02."
                )
            return RestoreTarget(time=moment)
        if (transaction := before_xid if to_xid is None else to_xid) is not None:
            epoch, _, xid = transaction.rpartition(":")
            return RestoreTarget(xid=int(xid), epoch=int(epoch) if epoch else None, inclusive=before_xid is None)
        return RestoreTarget(lsn=None if to_lsn is None else Lsn.parse(to_lsn), name=to_name)
    except ValueError as error:
        hint = " Write a time like '2026-03-01 14:30:00Z'." if to_time is not None else ""
        raise click.UsageError(f"The target is not valid: {error}.{hint}") from error


async def _restore(options: _Options, target: RestoreTarget) -> RestoreReport:
    from holdfast.agent.first_node import require_agent_user
    from holdfast.core.config.settings import NodeSettings, parse_settings
    from holdfast.features.backup.restore import RestoreRequest, check_destination, restore_node

    build_request = partial(
        RestoreRequest,
        target=target,
        label=options.label,
        tablespace_dir=options.tablespace_dir,
        restores_configuration=not options.no_configuration,
        tablespace_map=options.tablespace_map,
    )
    started_s = time.time()
    request = None
    if options.config is not None:
        settings = parse_settings(read_config(options.config), NodeSettings, str(options.config), os.environ)
        require_agent_user(options.config, settings)
        request = build_request(settings)
        check_destination(request)
    elif options.directory is not None:
        load_local_clusters().check_restore_target(options.directory)
    with (
        _make_scratch_dir(None) as scratch_dir,
        _show_progress(hidden=options.as_json) as progress,
        _suggest_second_repository(options, BackupError),
    ):
        repository = await _open_source(options, scratch_dir, target.time_ms)
        if options.dry_run:
            bin_dir = None if request is None else request.settings.postgres.bin_dir
            return await _plan(repository, options, target, bin_dir, scratch_dir, progress)
        if request is not None:
            return await restore_node(repository, request, progress, started_s)
        assert options.directory is not None
        async with load_local_clusters().create_restore_target(
            options.directory, nodes=options.nodes, tls=options.tls, major=repository.record.cluster.major
        ) as settings:
            return await restore_node(repository, build_request(settings), progress, started_s)


async def _plan(
    repository: Repository,
    options: _Options,
    target: RestoreTarget,
    bin_dir: Path | None,
    scratch_dir: Path,
    progress: StageCallback,
) -> RestoreReport:
    from holdfast.features.backup.recovery import open_recovery
    from holdfast.features.backup.restore import describe_plan

    installation = _find_installation(bin_dir, scratch_dir, repository.record.cluster.major)
    async with open_recovery(repository, installation, None, scratch_dir / "plan", progress) as recovery:
        plan = await recovery.plan(target, options.label)
        report, _ = await describe_plan(repository, target, plan, restores_configuration=not options.no_configuration)
    return report


def _find_installation(bin_dir: Path | None, scratch_dir: Path, major: int | None) -> Installation:
    from holdfast.postgres.installation import find_installation

    return find_installation(bin_dir, scratch_dir / "programs", None, major)


def read_backup_settings(
    source: str | None, config: Path | None, key_file: Path | None, repo: int = 1
) -> BackupSettings:
    """Return the repository that ``--from``, ``--config``, ``--key-file`` and ``--repo`` describe."""
    from pydantic import ValidationError, create_model

    from holdfast.core.config.settings import parse_settings
    from holdfast.features.backup.settings import BackupSettings, RepositorySettings

    def read_section(path: Path, environment: Mapping[str, str] | None = None) -> BackupSettings:
        refuse_root(path)  # the section can name a command
        model = create_model("File", backup=(BackupSettings, BackupSettings()))  # ignores the other sections
        parsed = parse_settings(read_config(path, "--from"), model, str(path), environment)
        section: BackupSettings = dict(parsed)["backup"]
        return section

    settings = read_section(config, os.environ) if config else BackupSettings()
    path = Path(source or "").expanduser().absolute()
    location = None
    if source is None or "://" in source:
        location = source
    elif is_regular_file(path):
        settings = read_section(path)
    elif (local := load_local_clusters()).has_cluster(path):
        refuse_root(path)
        settings = local.read_first_node(path).get(BackupSettings)
    else:
        location = str(path)
    settings = settings.select(repo)
    if location is not None:
        settings = settings.model_copy(update={"repository": location})
        try:
            RepositorySettings(**{name: getattr(settings, name) for name in RepositorySettings.model_fields})
        except ValidationError as error:
            problem = error.errors()[0]["msg"].removeprefix("Value error, ")
            hint = "For further settings, --from must name a TOML file with a [backup] section."
            raise click.UsageError(f"--from: {problem}. {hint}") from error
    if settings.repository is None:
        problem = "No repository is configured" if repo == 1 else "--repo 2 needs a section [backup.second]"
        raise click.UsageError(f"{problem}. Name the repository with --from.")
    return settings.model_copy(update={"key_file": key_file, "key_command": ()}) if key_file else settings


@contextmanager
def _suggest_second_repository(options: _Options, error_type: type[HoldfastError]) -> Iterator[None]:
    """Add a hint to an error of the first repository. The operator must choose, because the second may lag."""
    settings = read_backup_settings(options.source, options.config, options.key_file, options.repo)
    try:
        yield
    except error_type as error:
        if settings.second.repository in (None, settings.repository):
            raise
        hint = f"To restore from {settings.second.repository} instead, use --repo 2"
        raise type(error)(f"{str(error).rstrip('.')}. {hint}") from error


async def _open_source(options: _Options, work_dir: Path, time_ms: float | None = None) -> Repository:
    from holdfast.features.backup.cluster_choice import choose_cluster
    from holdfast.features.backup.repository import open_repository

    settings = read_backup_settings(options.source, options.config, options.key_file, options.repo)
    with _suggest_second_repository(options, ConfigurationError):
        cluster = await choose_cluster(settings, None, options.cluster_id, time_ms, options.label)
        return await open_repository(settings, cluster.name, cluster.cluster_id, work_dir / "engine")


async def _examine(options: _Options, directory: Path, kind: str) -> None:
    from holdfast.features.backup.captured_node import run_while_space_lasts

    work_dir = options.work_dir or Path(tempfile.gettempdir())
    refuse_root(directory, work_dir)
    # The agents of root's local cluster already trust their servers.
    if options.source and load_local_clusters().has_cluster(Path(options.source)):
        refuse_root(Path(options.source))
    else:
        require_unprivileged(f"--{kind}")
    await run_while_space_lasts(work_dir, lambda: _serve_saved_node(options, directory, kind))


async def _serve_saved_node(options: _Options, directory: Path, kind: str) -> None:
    from holdfast.features.backup.captured_node import describe_capture, inspect_snapshot, start_captured_node
    from holdfast.features.incident.operations import unpack_capture
    from holdfast.postgres.layout import InstanceLayout
    from holdfast.system.threads import run_in_thread

    with _make_scratch_dir(options.work_dir) as scratch_dir:
        capture = None
        source = directory
        if options.capture is not None:
            capture, source = await run_in_thread(unpack_capture, directory, options.identity, scratch_dir)
        repository = await _open_source(options, scratch_dir) if options.source or options.config else None
        installation = _find_installation(None, scratch_dir, InstanceLayout(source, source, None).read_major_version())
        node = describe_capture(capture, source) if capture else await inspect_snapshot(source, installation)
        bars = ProgressBars(hidden=options.as_json)
        user = resolve_os_user(None)
        arguments = node, repository, installation, user, scratch_dir / "server", _adapt_bars(bars)
        async with start_captured_node(*arguments) as server:
            bars.finish()
            dsn = server.build_dsn()
            end_lsn = str(node.end_of_wal.lsn)
            if options.as_json:
                origin = {"node": capture.node, "epoch": capture.epoch} if capture else {}
                click.echo(json.dumps({**origin, "end_of_wal": end_lsn, "dsn": dsn}))
            else:
                name = capture.node if capture else "the snapshot"
                echo(f"The server has the state of {name} at its end of WAL, {end_lsn}. Connect with:")
                echo(f"  psql {shlex.quote(dsn)}", wrap=False)
                echo(f"Press Ctrl-C to stop the server and remove its files. The {kind} is not changed.")
            assert server.postmaster is not None
            await server.postmaster.exited.wait()
            server.require_alive()


@contextmanager
def _make_scratch_dir(parent: Path | None) -> Iterator[Path]:
    """Yield a temporary directory that the server's user can enter."""
    try:
        path = Path(tempfile.mkdtemp(prefix="holdfast-scratch-", dir=parent)).absolute()
    except OSError as error:
        raise HostEnvironmentError(
            f"could not create {error.filename}: {error.strerror}. Choose another directory"
        ) from error
    try:
        path.chmod(0o711)
        yield path
    finally:
        shutil.rmtree(path, ignore_errors=True)


@contextmanager
def _show_progress(*, hidden: bool) -> Iterator[StageCallback]:
    bars = ProgressBars(hidden=hidden)
    try:
        yield _adapt_bars(bars)
    finally:
        bars.finish()


def _adapt_bars(bars: ProgressBars) -> StageCallback:
    return lambda stage, fraction: bars.show(stage, round(fraction * _PROGRESS_STEPS), _PROGRESS_STEPS)


def _print_report(report: RestoreReport, options: _Options, target: RestoreTarget) -> None:
    rows = {
        "Source": report.source,
        "Target": report.target,
        "Backup": f"{report.backup} ({format_bytes(report.backup_bytes)})",
        "WAL": f"{report.wal_start_lsn} to {report.wal_end_lsn}",
    }
    if report.tablespaces:
        locations = ", ".join(f"{oid}={path}" for oid, path in report.tablespaces.items())
        rows["Volumes"] = f"the backup's tablespaces were at {locations}"
    if report.configuration_ms is not None:
        rows["Settings"] = f"parameters, HBA rules and policy as stored at {format_timestamp(report.configuration_ms)}"
    if report.recovered_until_ms is not None and report.rpo_ms is not None:
        reference = "the target" if target.time else "the start of this restore"
        rows["RPO"] = (
            f"{format_duration(report.rpo_ms)}: commits are restored up to "
            f"{format_timestamp(report.recovered_until_ms)}, that long before {reference}"
        )
    if report.rto_ms is not None:
        rows["RTO"] = f"{format_duration(report.rto_ms)}, plus the start of the cluster"
        rows["Cluster"] = f"{report.cluster_id} (new), beginning with epoch {report.epoch}"
    for name, text in (*rows.items(), *(("Note", note) for note in report.notes)):
        echo(f"{name:8} {text}")
    if not report.done:
        hint = "omit --dry-run to restore" if options.config or options.directory else "no destination was checked"
        echo(f"\nThe WAL has no gap up to the target. Nothing was changed; {hint}.")
    elif options.directory is not None:
        echo(expand_commands(f"\nStart the cluster with `holdfast up --dir {shlex.quote(str(options.directory))}`."))
    elif not options.in_pod:
        echo(
            "\nRemove any keys of the former cluster from etcd, and empty the other nodes' data and state directories. "
            "Then start the agents, this one first. Take a backup as soon as the cluster is running."
        )
