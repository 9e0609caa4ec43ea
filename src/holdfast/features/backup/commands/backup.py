"""``holdfast backup``."""

import json
import time
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import click

from holdfast.cli.cluster_lookup import read_node_settings, run_with_cluster
from holdfast.cli.exit_status import EXIT_FAILED, run_async
from holdfast.cli.layout import format_table
from holdfast.cli.output import (
    StepPrinter,
    cluster_options,
    echo,
    expand_commands,
    format_timestamp,
    json_option,
    print_json,
)
from holdfast.core.model.errors import ConfigurationError
from holdfast.core.model.formatting import format_bytes, format_duration
from holdfast.features.backup.status import format_window

if TYPE_CHECKING:
    from holdfast.api.client import ClusterClient
    from holdfast.core.model.json_record import JsonRecord
    from holdfast.features.backup.repository import Repository
    from holdfast.features.backup.summary import BackupListing, ListedBackup
    from holdfast.features.backup.types import JobProgress

_PROGRESS_INTERVAL_S = 5
_repo_option = click.option(
    "--repo", type=click.IntRange(1, 2), default=1, help="2 selects the repository in [backup.second].  [default: 1]"
)
_cluster_id_option = click.option(
    "--cluster-id", help="Read the repository directly, and choose among several clusters of the same name in it."
)


@click.group()
def backup() -> None:
    """Take, list, test and expire backups."""


@backup.command()
@cluster_options
@click.option(
    "--type",
    "kind",
    type=click.Choice(["full", "differential", "incremental", "logical"]),
    default="full",
    show_default=True,
    help="Kind of backup.",
)
@click.option("--database", "databases", multiple=True, help="Limit a logical backup to this database; repeatable.")
@click.option("--recreate-repository", "recreate", is_flag=True, help="Start again if the earlier backups are gone.")
@_repo_option
@json_option
def create(kind: str, databases: tuple[str, ...], recreate: bool, repo: int, as_json: bool) -> None:
    """Take a backup. The first one also starts WAL archiving.

    An agent runs the backup, which continues if this command ends. Run the command again to follow it.
    """
    from holdfast.features.backup.operations import create_backup
    from holdfast.features.backup.types import BackupKind

    if databases and kind != "logical":
        raise click.UsageError("a physical backup contains all databases: omit --database, or add --type logical.")
    if recreate and kind != "full":
        raise click.UsageError("a new repository begins with a full backup: omit --type.")
    record = follow_job(
        lambda cluster, progress: create_backup(
            cluster, BackupKind(kind), databases, progress, may_recreate=recreate, repo=repo
        )
    )
    if record.kind != kind:
        echo("NOTICE: this is a full backup, because no earlier backup is usable as a base", err=True)
    sizes = f"{format_bytes(record.size_bytes)}, {format_bytes(record.stored_bytes)} in the repository"
    option = "" if repo == 1 else f" --repo {repo}"
    hint = f"It is unverified until it has been restored: `holdfast backup verify {record.label}{option}`"
    _report(record, as_json, f"{record.kind} backup {record.label} is complete ({sizes})", hint)


@backup.command("list")
@cluster_options
@_cluster_id_option
@_repo_option
@json_option
def list_backups(cluster_id: str | None, repo: int, as_json: bool) -> None:
    """List the backups and the recoverable windows. With an agent's settings, this needs no running cluster."""
    from holdfast.api.agent_client import AgentUnavailableError
    from holdfast.core.model.errors import DcsUnavailableError
    from holdfast.features.backup.operations import fetch_listing

    listing = None
    if cluster_id is None:
        try:
            listing = run_with_cluster(lambda cluster: fetch_listing(cluster, repo))
        except AgentUnavailableError, DcsUnavailableError, ConfigurationError:
            if read_node_settings() is None:
                raise
    if listing is None:
        from holdfast.features.backup.catalog import read_listing

        listing = _use_repository(cluster_id, repo, read_listing)
    _report(listing, as_json, *_format_listing(listing))


@backup.command()
@cluster_options
@click.argument("label", required=False)
@click.option("--node", help="Node on whose host the test runs.  [default: a standby]")
@_repo_option
@json_option
@click.pass_context
def verify(ctx: click.Context, label: str | None, node: str | None, repo: int, as_json: bool) -> None:
    """Restore a backup, by default the newest physical one, and read all other backups and WAL.

    Exit with status 1 if anything is damaged, and with status 2 if the backup could not be tested.
    """
    from holdfast.features.backup.operations import request_verification
    from holdfast.features.backup.rules import describe_missed_objective

    policy = run_with_cluster(lambda cluster: cluster.read_policy())
    test = follow_job(lambda cluster, progress: request_verification(cluster, label, node, progress, repo))
    if test.has_failed:
        result = f"FAILED its test: {test.error}"
    elif test.error is not None:
        result = f"is intact, but the repository is DAMAGED: {test.error}. See `holdfast backup list --repo {repo}`"
    else:
        result = f"is verified ({format_duration(test.restore_ms or test.duration_ms)})"
    _report(test, as_json, f"backup {test.label} {result}")
    if (warning := describe_missed_objective(test.restore_ms, policy)) is not None:
        echo(f"WARNING: {warning}", err=True)
    ctx.exit(EXIT_FAILED if test.error else 0)


@backup.command()
@cluster_options
@click.option("--dry-run", is_flag=True, help="List the backups that would be removed.")
@_repo_option
@json_option
def expire(dry_run: bool, repo: int, as_json: bool) -> None:
    """Remove the backups and the WAL that the policy's backup_retention_days no longer requires."""
    from holdfast.features.backup.operations import expire_backups

    plan = follow_job(lambda cluster, progress: expire_backups(cluster, progress, dry_run=dry_run, repo=repo))
    removed = [f"{'would remove' if dry_run else 'removed'} {label}" for label in plan.expired]
    kept = [f"keeping {label}: {reason}" for label, reason in plan.kept.items()]
    _report(plan, as_json, *kept, *(removed or ["no backup has expired"]))


@backup.command()
@cluster_options
@click.argument("name")
@json_option
def mark(name: str, as_json: bool) -> None:
    """Create the restore point NAME, and wait until it is archived."""
    from holdfast.features.backup.operations import create_restore_point

    lsn = follow_job(lambda cluster, progress: create_restore_point(cluster, name, progress))
    if as_json:
        print_json({"name": name, "lsn": lsn})
    else:
        echo(f'restore point "{name}" at {lsn} is archived')


@backup.command()
@cluster_options
@json_option
def cancel(as_json: bool) -> None:
    """Cancel the running backup, test restore, expiry or rescue."""
    from holdfast.features.backup.operations import cancel_jobs

    jobs = run_with_cluster(cancel_jobs)
    if as_json:
        print_json({"cancelled": [{"kind": job.kind, "node": job.node} for job in jobs]})
    else:
        echo("; ".join(f"cancelled the {job.kind} on {job.node}" for job in jobs) or "no job is running")


@backup.command()
@cluster_options
@click.argument("label")
@click.option("--to", "directory", required=True, type=click.Path(path_type=Path), help="A new or empty directory.")
@_cluster_id_option
@_repo_option
@json_option
def fetch(label: str, directory: Path, cluster_id: str | None, repo: int, as_json: bool) -> None:
    """Write a logical backup to files for psql and pg_restore. This needs an agent's settings, but no cluster."""
    from holdfast.features.backup.catalog import read_backups
    from holdfast.features.backup.logical import fetch_dumps
    from holdfast.features.backup.rules import find_backup

    async def run(repository: Repository) -> list[Path]:
        entry = find_backup(await read_backups(repository), label)
        if entry.is_physical:
            raise ConfigurationError(f"{label} is a physical backup: use `holdfast restore`")
        return await fetch_dumps(repository.store, entry.backup, directory, _ProgressPrinter())

    paths = _use_repository(cluster_id, repo, run, label)
    if as_json:
        print_json({"label": label, "files": list(map(str, paths))})
        return
    for path in paths:
        echo(f"wrote {path}")
    echo("Load the roles with `psql --file globals.sql`, and then each database with `pg_restore --create`.")


class _ProgressPrinter:
    """Prints each phase, and its progress every few seconds, on standard error."""

    def __init__(self) -> None:
        self._print = StepPrinter(err=True)
        self._phase = ""
        self._printed_s = 0.0

    def __call__(self, phase: str, fraction: float | None) -> None:
        if phase != self._phase or time.monotonic() - self._printed_s >= _PROGRESS_INTERVAL_S:
            self._phase = phase
            self._printed_s = time.monotonic()
            self._print(phase[:1].lower() + phase[1:] + (f": {100 * fraction:.0f} %" if fraction else ""))


def follow_job[T](operation: Callable[[ClusterClient, JobProgress], Awaitable[T]]) -> T:
    """Run an operation that starts a job on an agent, and print the job's progress."""
    try:
        return run_with_cluster(lambda cluster: operation(cluster, _ProgressPrinter()))
    except KeyboardInterrupt as interrupt:
        hint = "a job that has started continues. Follow it with the same command, or run `holdfast backup cancel`"
        interrupt.add_note(expand_commands(hint))
        raise


def _use_repository[T](
    cluster_id: str | None, repo: int, operation: Callable[[Repository], Awaitable[T]], label: str | None = None
) -> T:
    from holdfast.features.backup.cluster_choice import open_cluster
    from holdfast.features.backup.settings import BackupSettings
    from holdfast.system.logging_setup import configure_quiet_logs

    configure_quiet_logs()
    settings = read_node_settings()
    if settings is None:
        raise ConfigurationError("the selected file does not describe the repository: use an agent's file as --config")

    async def run() -> T:
        selected = settings.get(BackupSettings).select(repo)
        async with open_cluster(selected, settings.cluster.name, cluster_id, label) as repository:
            return await operation(repository)

    return run_async(run())


def _report(record: JsonRecord, as_json: bool, *lines: str) -> None:
    if as_json:
        print_json(json.loads(record.to_json()))
    else:
        for line in lines:
            echo(expand_commands(line))


def _format_listing(listing: BackupListing) -> Iterator[str]:
    yield f"repository  {listing.repository}"
    if not listing.backups:
        yield "There is no backup: run `holdfast backup create`"
    else:
        rows = [("label", "type", "finished", "size", "stored", "state")]
        for entry in listing.backups:
            record = entry.backup
            sizes = format_bytes(record.size_bytes), format_bytes(record.stored_bytes)
            rows.append((record.label, record.kind, format_timestamp(record.finished_ms), *sizes, _format_state(entry)))
        yield from format_table(rows)
    yield from (f"incomplete  {label} (running or interrupted)" for label in listing.incomplete)
    yield from (f"recoverable {format_window(window)}" for window in listing.windows)
    if listing.problem is not None or (not listing.windows and any(entry.is_physical for entry in listing.backups)):
        yield f"NOT RECOVERABLE: {listing.problem or 'every physical backup has failed its test or lacks WAL'}"
    for earlier in reversed(listing.earlier):
        yield ""
        yield f"PostgreSQL {earlier.cluster.major}, before the upgrade (--cluster-id {earlier.cluster.versioned_id}):"
        yield from _format_listing(earlier.listing)


def _format_state(entry: ListedBackup) -> str:
    test = entry.verification
    if test is None or (entry.is_damaged and not test.has_failed):
        return entry.state
    return f"{entry.state} {format_timestamp(test.finished_ms)}" + (f": {test.error}" if test.error else "")
