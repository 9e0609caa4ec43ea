"""``holdfast upgrade major``."""

import json
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from holdfast.cli.cluster_lookup import read_client_settings, read_config, run_with_cluster
from holdfast.cli.drain import drain_options
from holdfast.cli.local_clusters import load_local_clusters
from holdfast.cli.output import (
    StepPrinter,
    cluster_options,
    echo,
    expand_commands,
    json_option,
    local_option,
    print_json,
)
from holdfast.cli.procedure import print_plan
from holdfast.core.model.errors import ConfigurationError, HoldfastError
from holdfast.features.upgrade.timeouts import CutoverTimeouts
from holdfast.system.file_status import is_directory, path_exists

if TYPE_CHECKING:
    from holdfast.api.client import ClusterClient
    from holdfast.api.procedure.runner import Procedure
    from holdfast.api.procedure.types import PlannedStep, ProcedureStep
    from holdfast.core.model.drain import DrainOptions
    from holdfast.features.upgrade.context import Upgrade
    from holdfast.features.upgrade.operations import TargetHost

_DIRECTORY = click.Path(exists=True, file_okay=False, path_type=Path)
_FILE = click.Path(exists=True, dir_okay=False, path_type=Path)
_dry_run_option = click.option("--dry-run", is_flag=True, help="Run the checks and show the steps.")
_target_option = click.option(
    "--target",
    type=_FILE,
    help="Configuration file with which this host reaches the target.  [default: that of `start`]",
)


def _check_bin_dir(_context: click.Context, _option: click.Parameter, directory: Path | None) -> Path | None:
    """Reject a directory without PostgreSQL's programs, in terms of the option instead of a setting."""
    from holdfast.postgres.installation import inspect_bin_dir

    if directory is not None and isinstance(problem := inspect_bin_dir(directory, "setting"), str):
        hint = f"Try {directory / 'bin'}" if path_exists(directory / "bin/postgres") else "See `pg_config --bindir`"
        raise click.BadParameter(f"{directory}: {problem}. {hint}.")
    return directory


@click.group()
def upgrade() -> None:
    """Upgrade PostgreSQL. For a minor version, see `holdfast restart --rolling`."""


@upgrade.group(invoke_without_command=True, no_args_is_help=True)
@click.option(
    "--in-place", is_flag=True, help="Upgrade this cluster with pg_upgrade, while the proxies hold its clients."
)
@click.option("--to", type=click.IntRange(min=1), metavar="VERSION", help="New major version, installed on every node.")
@click.option(
    "--bin-dir", type=click.Path(path_type=Path), help="Directory of its programs on every node, instead of --to."
)
@drain_options
@_dry_run_option
@cluster_options
@json_option
def major(
    in_place: bool, to: int | None, bin_dir: Path | None, drain: DrainOptions, dry_run: bool, as_json: bool
) -> None:
    """Upgrade to a newer major version: in place, or by moving the data and the clients to a second cluster.

    The subcommands perform the move, in which the selected cluster is always the source; `status` and `abort` apply to
    both methods. After an interruption, run the same command again.
    """
    context = click.get_current_context()
    if context.invoked_subcommand is not None:
        sources = (context.get_parameter_source(option.name or "") for option in context.command.params)
        if click.core.ParameterSource.COMMANDLINE in sources:  # an ignored --dry-run would be dangerous
            raise click.UsageError(f"The options of `{context.invoked_subcommand}` must follow that word.")
        return
    if not in_place or (to is None) == (bin_dir is None):
        raise click.UsageError("Give --in-place with either --to or --bin-dir, or a subcommand.")
    from holdfast.features.upgrade.commands.in_place import run_in_place

    run_in_place(to, bin_dir and bin_dir.absolute(), drain, dry_run=dry_run, as_json=as_json)


@major.command()
@click.option("--target", type=_FILE, help="Agent configuration of the target's first node, on whose host this runs.")
@local_option(
    "--bin-dir",
    type=_DIRECTORY,
    callback=_check_bin_dir,
    help="Programs of the new version, to create the target of a local cluster.",
)
@click.option(
    "--source-bin-dir",
    type=_DIRECTORY,
    callback=_check_bin_dir,
    help="Programs of the old version on this host.  [default: detected]",
)
@click.option("--allow-materialized-views", is_flag=True, help="Accept that they cannot be refreshed until `finish`.")
@_dry_run_option
@cluster_options
@json_option
def start(
    target: Path | None,
    source_bin_dir: Path | None,
    allow_materialized_views: bool,
    dry_run: bool,
    as_json: bool,
    bin_dir: Path | None = None,
) -> None:
    """Build the target from a copy of the source, and replicate all changes. The clients stay on the source."""
    from holdfast.features.upgrade import operations
    from holdfast.features.upgrade.context import Upgrade

    progress = StepPrinter(quiet=as_json)

    async def work(source: ClusterClient) -> tuple[list[PlannedStep], list[str]]:
        async with (
            operations.open_upgrade(source, progress, dry_run=dry_run) as procedure,
            _open_destination(source, procedure, target, bin_dir) as (location, client),
        ):
            host = _build_host(location, client, source_bin_dir)
            if host is None:
                raise ConfigurationError(f"--target {location} is not the file of an agent: name its agent.toml")
            if procedure.is_new:
                await operations.plan_upgrade(
                    procedure, source, client, host, str(location), allow_materialized_views=allow_materialized_views
                )
            if not dry_run:
                load_local_clusters().keep(client)
            context = Upgrade(operations.read_plan(procedure.record), source, client, progress)
            await operations.start_upgrade(procedure, context, host)
            steps = operations.build_start_steps(procedure, context, host)
            return await procedure.plan(steps), procedure.data["notices"]

    steps, notices = run_with_cluster(work)
    for notice in () if as_json else notices:
        echo(f"NOTICE: {notice}")
    message = "The target follows the source. Move the clients with `holdfast upgrade major cutover`."
    _print_result(steps, message, dry_run, as_json, notices=notices)


@asynccontextmanager
async def _open_destination(
    source: ClusterClient, procedure: Procedure, target: Path | None, bin_dir: Path | None
) -> AsyncIterator[tuple[Path, ClusterClient]]:
    """Yield the target of ``start``. A local one is created if necessary, and removed unless it is kept."""
    from holdfast.features.upgrade.operations import read_plan

    local = load_local_clusters()
    if not procedure.is_new or (target is not None and bin_dir is None):
        location = (target or Path(read_plan(procedure.record).target_config)).absolute()
        client = _open_target(location, procedure.data.get("target"))
        try:
            if not procedure.dry_run:
                local.ensure_running(client)
            yield location, client
        finally:
            await client.close()
        return
    if target is not None:
        raise click.UsageError("--target and --bin-dir are mutually exclusive.")
    async with local.create_upgrade_target(source, bin_dir, dry_run=procedure.dry_run) as created:
        yield created


def _open_target(location: Path, name: str | None) -> ClusterClient:
    """Return a client for the target, whose stored path may belong to another cluster on this host."""
    from holdfast.api.client import ClusterClient

    if is_directory(location):
        return load_local_clusters().open(location)
    hint = f"name a configuration file of cluster {name} with --target"
    if not os.path.exists(location):
        raise ConfigurationError(f"{location} does not exist on this host: {hint}")
    settings = read_client_settings(location, "--target")
    if name not in (None, settings.cluster.name):
        raise ConfigurationError(f"{location} belongs to cluster {settings.cluster.name}: {hint}")
    return ClusterClient(settings)


def _build_host(location: Path, target: ClusterClient, source_bin_dir: Path | None = None) -> TargetHost | None:
    """Return the target's first node, or None unless ``location`` is an agent's file or a local cluster."""
    from holdfast.agent.first_node import register_first_node, require_agent_user
    from holdfast.core.config.settings import NodeSettings, parse_voter_settings
    from holdfast.features.upgrade.node import FirstNode
    from holdfast.features.upgrade.operations import TargetHost
    from holdfast.postgres.installation import find_installation

    local = load_local_clusters()
    location = local.find_agent_file(target) or location
    settings = parse_voter_settings(read_config(location, "--target"), location)
    if not isinstance(settings, NodeSettings):
        return None
    require_agent_user(location, settings)
    postgres = settings.postgres
    installation = find_installation(postgres.bin_dir, settings.node.state_dir / "postgresql", postgres.os_user)
    register = partial(register_first_node, target.name)
    return TargetHost(FirstNode(settings, installation), register, source_bin_dir, local.is_local(target))


def _run(
    action: Callable[[Procedure, Upgrade], Awaitable[Any]], target: Path | None, dry_run: bool, as_json: bool
) -> Any:
    """Claim an upgrade whose ``start`` is complete, and run ``action``."""
    from holdfast.features.upgrade import operations
    from holdfast.features.upgrade.context import Upgrade

    progress = StepPrinter(quiet=as_json)

    async def work(source: ClusterClient) -> Any:
        async with operations.open_upgrade(source, progress, dry_run=dry_run) as procedure:
            plan = operations.read_plan(procedure.record)
            operations.require_started(procedure.record)
            client = _open_target(target or Path(plan.target_config), procedure.data["target"])
            try:
                await client.discover()
                return await action(procedure, Upgrade(plan, source, client, progress))
            finally:
                await client.close()

    return run_with_cluster(work)


def _print_result(steps: Sequence[PlannedStep], message: str, dry_run: bool, as_json: bool, **fields: Any) -> None:
    if dry_run:
        print_plan(steps, as_json, **fields)
    elif as_json:
        print_json({"ok": True, "dry_run": False, "steps": [asdict(step) for step in steps], **fields})
    else:
        echo(expand_commands(message))


def _describe_steps(steps: Sequence[ProcedureStep], dry_run: bool, prefix: str = "") -> list[PlannedStep]:
    from holdfast.api.procedure.types import PlannedStep

    return [PlannedStep(step.name, prefix + step.description, not dry_run, step.is_irreversible) for step in steps]


@major.command()
@_target_option
@cluster_options
@json_option
def status(target: Path | None, as_json: bool) -> None:
    """Show the progress of the upgrade, the cluster that serves the clients, and the replication lag."""
    from holdfast.api.procedure.rules import describe_status
    from holdfast.api.procedure.runner import list_procedures, read_procedure
    from holdfast.api.procedure.types import ProcedureKind
    from holdfast.features.upgrade import operations
    from holdfast.features.upgrade.context import Upgrade
    from holdfast.features.upgrade.cutover import read_status

    async def read(source: ClusterClient) -> tuple[dict[str, Any], list[str]]:
        record = await read_procedure(source, ProcedureKind.UPGRADE)
        procedures = await list_procedures(source, ProcedureKind.UPGRADE)
        if record is None and procedures:  # an upgrade in place
            in_place = procedures[0]
            return {"procedure": asdict(in_place), "replication": None, "notices": []}, [describe_status(in_place)]
        if record is None or not procedures:
            return {"procedure": None, "replication": None, "notices": []}, ["no major upgrade is in progress"]
        document = {"procedure": asdict(procedures[0]), "replication": None, "notices": record.data["notices"]}
        lines = [describe_status(procedures[0]), *(f"NOTICE: {notice}" for notice in record.data["notices"])]
        if "subscribe" in record.done and not record.is_aborting and record.point_of_no_return is None:
            plan = operations.read_plan(record)
            client = _open_target(target or Path(plan.target_config), record.data["target"])
            try:
                await client.discover()
                replication = await read_status(Upgrade(plan, source, client, lines.append))
            finally:
                await client.close()
            document["replication"] = json.loads(replication.to_json())
            lines.append(str(replication))
        return document, lines

    document, lines = run_with_cluster(read)
    if as_json:
        print_json(document)
    else:
        echo(expand_commands("\n".join(lines)))


_lose_slots_option = click.option(
    "--lose-slots", is_flag=True, help="Lose the logical slots of CDC consumers, which stay in the inactive cluster."
)
_lose_inactive_changes_option = click.option(
    "--lose-changes",
    is_flag=True,
    help="Lose the changes to roles, databases and large objects that only the inactive cluster has.",
)


def _switch_options(command: Callable[..., None]) -> Callable[..., None]:
    timeouts = CutoverTimeouts()
    options = (
        click.option(
            "--max-stall",
            "max_stall_ms",
            type=click.IntRange(min=100),
            default=timeouts.max_stall_ms,
            metavar="MS",
            show_default=True,
            help="Give up an attempt that has held the clients for this long after the drain.",
        ),
        drain_options,
        click.option(
            "--timeout",
            "timeout_s",
            type=click.IntRange(min=0),
            default=timeouts.cutover_timeout_s,
            metavar="SECONDS",
            show_default=True,
            help="Time for which to wait for a low lag, and to make further attempts.",
        ),
        click.option(
            "--force",
            is_flag=True,
            help="Switch even if that ends pinned sessions, or if switching back might not be possible.",
        ),
        click.option(
            "--lose-changes",
            is_flag=True,
            help="Lose the changes that were not replicated: to roles, HBA rules, definitions and large objects.",
        ),
        _lose_slots_option,
        _target_option,
        _dry_run_option,
        cluster_options,
        json_option,
    )
    for option in reversed(options):
        command = option(command)
    return command


@major.command()
@click.option("--compare/--no-compare", "compares_rows", default=True, help="Compare all rows first (default).")
@_switch_options
def cutover(**options: Any) -> None:
    """Move the clients to the target, which then replicates to the source. Clients wait briefly, and stay connected."""
    _switch(to_target=True, **options)


@major.command()
@click.option("--compare/--no-compare", "compares_rows", default=False, help="Compare all rows first (not by default).")
@_switch_options
def rollback(**options: Any) -> None:
    """Move the clients back to the source, with every write that the target has committed."""
    _switch(to_target=False, **options)


def _switch(*, to_target: bool, target: Path | None, dry_run: bool, as_json: bool, **choices: Any) -> None:
    from holdfast.api.procedure.types import PlannedStep
    from holdfast.features.upgrade.cutover import STEPS, CutoverOptions, CutoverResult, check_switch, switch_clusters
    from holdfast.features.upgrade.operations import COMMAND

    options = CutoverOptions(**choices)
    side = "target" if to_target else "source"

    async def work(procedure: Procedure, context: Upgrade) -> CutoverResult | None:
        new = context.target if to_target else context.source
        if dry_run:
            await check_switch(context, new, options)
            return None
        result = await switch_clusters(context, new, options)
        next_command = f"{COMMAND} {'finish' if to_target else 'cutover'}"
        await procedure.update(abort_command=f"{COMMAND} {'rollback' if to_target else 'abort'}")
        await procedure.wait_for_operator(f"the {side} serves the clients", next_command)
        return result

    result = _run(work, target, dry_run, as_json)
    names = [name for name in STEPS if name != "compare" or options.compares_rows]
    steps = [PlannedStep(name, STEPS[name], not dry_run, False) for name in names]
    held = "" if result is None or result.held_ms is None else f" They were held for {result.held_ms} ms."
    choice = "`holdfast upgrade major " + ("finish` or `rollback`" if to_target else "cutover` or `abort`")
    message = f"The {side} serves the clients.{held} Continue with {choice}."
    _print_result(steps, message, dry_run, as_json, **(asdict(result) if result else {}))


@major.command()
@_lose_inactive_changes_option
@_lose_slots_option
@_target_option
@_dry_run_option
@cluster_options
@json_option
def finish(lose_changes: bool, lose_slots: bool, target: Path | None, dry_run: bool, as_json: bool) -> None:
    """End the replication after the cutover, and allow schema changes. A rollback is then no longer possible."""
    from holdfast.features.upgrade.operations import finish_upgrade

    async def work(procedure: Procedure, context: Upgrade) -> tuple[list[ProcedureStep], list[str], str]:
        source = context.source
        local = load_local_clusters()
        retire = partial(local.retire, source)
        steps = await finish_upgrade(procedure, context, retire, lose_slots=lose_slots, lose_changes=lose_changes)
        if local.is_local(source):
            hint = "`holdfast down` and `holdfast up` leave only the new cluster running, on the same ports."
        else:
            hint = (
                "The source's proxies still need the source's etcd: "
                "see `holdfast manual admin/major-upgrade` before you stop it."
            )
        return steps, procedure.data["notices"], hint

    steps, notices, hint = _run(work, target, dry_run, as_json)
    for notice in () if as_json else notices:
        echo(f"NOTICE: {notice}")
    _print_result(
        _describe_steps(steps, dry_run), f"The upgrade is finished. {hint}", dry_run, as_json, notices=notices
    )


@major.command()
@_lose_inactive_changes_option
@_lose_slots_option
@_target_option
@_dry_run_option
@cluster_options
@json_option
def abort(lose_changes: bool, lose_slots: bool, target: Path | None, dry_run: bool, as_json: bool) -> None:
    """Remove everything that the upgrade has added to the source. The target of a local cluster is deleted."""
    from holdfast.api.client import ClusterClient
    from holdfast.core.config.settings import ClusterSettings
    from holdfast.features.upgrade import operations
    from holdfast.features.upgrade.context import Upgrade
    from holdfast.features.upgrade.in_place import operations as in_place

    progress = StepPrinter(quiet=as_json)
    local = load_local_clusters()

    async def work(source: ClusterClient) -> tuple[list[ProcedureStep], bool]:
        if await in_place.is_unfinished(source):
            return await in_place.abort_in_place(source, progress, dry_run=dry_run), True
        async with operations.open_upgrade(source, progress, dry_run=dry_run) as procedure:
            plan = operations.read_plan(procedure.record)
            location = target or Path(plan.target_config)
            try:
                client = _open_target(location, procedure.data["target"])
                host = _build_host(location, client)
            except HoldfastError as error:  # the loss of the target must not prevent the cleanup of the source
                progress(f"continuing without the target: {error}")
                absent = ClusterSettings(name=procedure.data["target"])
                client = ClusterClient(source.settings.model_copy(update={"cluster": absent}))
                host = None

            remove = partial(local.remove, client)
            context = Upgrade(plan, source, client, progress)
            try:
                steps = await operations.abort_upgrade(
                    procedure, context, host, remove, lose_slots=lose_slots, lose_changes=lose_changes
                )
            finally:
                await client.close()
            return steps, local.is_local(source)

    steps, is_clean = run_with_cluster(work)
    hint = "" if is_clean else " Before another attempt, empty the target's data, state and etcd directories."
    _print_result(_describe_steps(steps, dry_run, "undo: "), f"The upgrade is aborted.{hint}", dry_run, as_json)
