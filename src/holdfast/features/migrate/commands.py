"""``holdfast migrate``."""

import shlex
import sys
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from holdfast.cli.cluster_lookup import read_node_settings, run_with_cluster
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
from holdfast.features.migrate.types import (
    BlockingError,
    MigrationLimits,
    MigrationResult,
    MigrationState,
    MigrationStep,
)

if TYPE_CHECKING:
    from holdfast.api.client import ClusterClient
    from holdfast.api.procedure.types import ProcedureStatus
    from holdfast.features.migrate.operations import Migration
    from holdfast.features.migrate.types import FinishedMigration

_dbname_option = click.option(
    "--dbname",
    "-d",
    default="",
    help="Database name or libpq connection string. The PG* variables apply, and the default host is a proxy.",
)
_restore_point_option = click.option(
    "--restore-point/--no-restore-point",
    default=True,
    help="Create a restore point before the contract phase, if the cluster has a backup.  [default: create it]",
)
_DEFAULTS = MigrationLimits()
_LIMITS = {
    "lock_timeout_ms": (1, "Longest wait for a lock, and thus the longest delay of clients by one attempt."),
    "lock_wait_s": (0, "Time after which the attempts to get a lock end."),
    "large_table_bytes": (0, "Size above which a table is changed online."),
    "max_lag_bytes": (1, "Replay lag of a standby above which batches wait."),
    "max_p99_ms": (1, "Client latency (p99) above which batches slow down."),
}


def _reject_save_split(context: click.Context, parameter: click.Parameter, value: str | None) -> None:
    if value is not None:
        raise click.UsageError(
            "--save-split was removed. Run the command without it, and split the transaction at the line that the "
            "refusal names; see `holdfast manual admin/migrations`."
        )




def _common_options[CommandT: Callable[..., Any]](command: CommandT) -> CommandT:
    """Add the options that `_execute` takes."""
    command = cluster_options(json_option(command))
    for name, (minimum, text) in reversed(_LIMITS.items()):
        option = f"--{name.replace('_', '-')}"
        default = getattr(_DEFAULTS, name)
        command = click.option(option, type=click.IntRange(minimum), default=default, show_default=True, help=text)(
            command
        )
    return _dbname_option(click.option("--dry-run", is_flag=True, help="Show the steps, and change nothing.")(command))


@click.group()
def migrate() -> None:
    """Apply SQL migration files without downtime."""


def _read_script(file: Path) -> str:
    """Return the text of a UTF-8 file, or of the standard input for ``-``. Raises `ConfigurationError`."""
    try:
        return (sys.stdin.buffer.read() if str(file) == "-" else file.read_bytes()).decode("utf-8-sig")
    except UnicodeDecodeError as error:
        raise ConfigurationError(f"could not read {file}: {error.reason}. Convert it to UTF-8") from error
    except OSError as error:
        raise ConfigurationError(f"could not read {file}: {error.strerror}") from error


def _build_dsn(cluster: ClusterClient, dbname: str) -> str:
    """Complete ``--dbname`` and the PG* variables with the cluster's defaults. Raises `ConfigurationError`."""
    from holdfast.features.migrate.connection import complete_dsn

    return complete_dsn(dbname, cluster.topology.proxies, getattr(cluster, "write_dsn", ""))


def _find_bin_dir() -> Path | None:
    """Return the programs of a local cluster, or of the agent on this host."""
    node = read_node_settings()
    return node.postgres.bin_dir if node else None




@migrate.command()
@click.argument("file", type=click.Path(dir_okay=False, allow_dash=True, path_type=Path))
@click.option("--contract", is_flag=True, help="Also run what follows the comment `-- holdfast: contract`.")
@click.option("--direct", is_flag=True, help="Run the file as written without a rehearsal, and accept long locks.")
@click.option("--single-transaction", is_flag=True, help="Run the file as one transaction, like the option of psql.")
@click.option("--save-split", hidden=True, expose_value=False, callback=_reject_save_split)
@click.option("--name", help="Name under which the migration is recorded.  [default: the file's name]")
@click.option("--again", is_flag=True, help="Run SQL that has, or may have, been applied before.")
@_restore_point_option
@_common_options
def run(file: Path, name: str | None, **options: Any) -> None:
    """Apply the SQL in FILE, or on the standard input for -, with the result that psql would give.

    Each transaction stays atomic and in order. A file that would block clients for long is refused before anything
    changes. After an interruption, run the command again to continue. A file is applied only once.
    """
    script = _read_script(file)
    path = None if str(file) == "-" else str(file.absolute())
    flags = {flag: options.pop(flag) for flag in ("contract", "direct", "single_transaction", "again", "restore_point")}
    _execute(lambda migration: migration.run(name or file.name, script, path=path, **flags), **options)


@migrate.command()
@_restore_point_option
@_common_options
def contract(restore_point: bool, **options: Any) -> None:
    """Run what follows `-- holdfast: contract` in the unfinished file. It succeeds if there is none."""
    _execute(lambda migration: migration.contract(_read_script, restore_point=restore_point), **options)


@migrate.command()
@_common_options
def abort(**options: Any) -> None:
    """Give up the rest of the unfinished file, and remove what was prepared for it. Committed transactions remain."""
    _execute(lambda migration: migration.abort(), is_abort=True, **options)


@migrate.command()
@click.option("--dbname", "-d", help="Show only the migrations of the database of this name.")
@cluster_options
@json_option
def status(dbname: str | None, as_json: bool) -> None:
    """Show the unfinished migrations and the latest finished ones."""
    from holdfast.api.procedure.rules import describe_status
    from holdfast.api.procedure.runner import list_procedures
    from holdfast.api.procedure.types import ProcedureKind
    from holdfast.features.migrate.connection import complete_dsn, get_database
    from holdfast.features.migrate.operations import list_finished

    async def read(cluster: ClusterClient) -> tuple[list[ProcedureStatus], list[FinishedMigration]]:
        return await list_procedures(cluster, ProcedureKind.MIGRATION), await list_finished(cluster)

    procedures, finished = run_with_cluster(read)
    if dbname and (database := get_database(complete_dsn(dbname, ()))):
        procedures = [procedure for procedure in procedures if procedure.name == database]
        finished = [migration for migration in finished if migration.database == database]
    if as_json:
        records = [asdict(migration) for migration in finished]
        print_json({"procedures": [asdict(procedure) for procedure in procedures], "finished": records})
        return
    for migration in finished[-10:]:
        echo(f"{format_timestamp(1000 * migration.finished_at_s)}  {migration.database}  {migration.name} finished")
    echo(expand_commands("\n".join(map(describe_status, procedures))) or "no migration is unfinished")


def _execute(
    action: Callable[[Migration], Awaitable[MigrationResult]],
    *,
    dbname: str,
    dry_run: bool,
    as_json: bool,
    is_abort: bool = False,
    **limits: Any,
) -> None:
    from holdfast.features.migrate.operations import MigrationTarget, open_migration

    async def execute(cluster: ClusterClient) -> MigrationResult:
        progress = StepPrinter(err=as_json)
        target = MigrationTarget(
            cluster, _build_dsn(cluster, dbname), MigrationLimits(**limits), progress, dry_run, _find_bin_dir()
        )
        async with open_migration(target) as migration:
            return await action(migration)

    try:
        result = run_with_cluster(execute)
    except BlockingError as refusal:
        if as_json:
            print_json({"ok": False, "dry_run": dry_run, "refusal": str(refusal)})
        raise
    except KeyboardInterrupt as interrupt:
        interrupt.add_note("run the same command again to continue")
        raise
    if as_json:
        print_json({"ok": True, "dry_run": dry_run, **asdict(result)})
    elif not result.name:
        echo(f"database {result.database} has no unfinished migration")
    elif result.state is MigrationState.NOTHING_TO_DO:
        echo(f"{result.name} has no statements")
    elif is_abort:
        echo(f"the rest of {result.name} {'would be' if dry_run else 'is'} given up; its committed transactions remain")
    elif result.state is MigrationState.PLANNED:
        _print_plan(result.steps)
    elif result.state is MigrationState.AWAITING_CONTRACT:
        command = f"holdfast migrate contract --dbname {shlex.quote(result.database)}"
        echo(expand_commands(f"{result.name} waits for contract. Run `{command}` to complete it"))
    else:
        echo(f"{result.name} is {result.state.replace('_', ' ')}")


def _print_plan(steps: Iterable[MigrationStep]) -> None:
    """Print each transaction with its method."""
    for step in steps:
        phase = ", in the contract phase" if step.is_contract else ""
        echo(f"line {step.line}: {step.description} [{step.method}{phase}]")
        if step.warning:
            echo(f"   {step.warning}")
