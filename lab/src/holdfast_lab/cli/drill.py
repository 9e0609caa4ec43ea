"""``holdfast lab drill``."""

import json
import sys
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from holdfast.cli.exit_status import EXIT_FAILED, run_async
from holdfast.cli.output import StepPrinter, expand_commands, json_option, print_json
from holdfast.core.model.errors import HostEnvironmentError
from holdfast.core.model.formatting import format_duration
from holdfast_lab.cli.drill_options import (
    SHOP,
    DrillArguments,
    check_output_paths,
    drill_options,
    import_shop_catalogue,
    run_on_existing_cluster,
    run_on_temporary_cluster,
    run_standalone,
)
from holdfast_lab.cli.output import emit_result

if TYPE_CHECKING:
    from holdfast.core.config.settings import PoolMode
    from holdfast_lab.drill.backup.context import RepositoryKind
    from holdfast_lab.drill.results.archive import ArchiveEntry
    from holdfast_lab.drill.scenario import Drill
    from holdfast_lab.drill.standalone import StandaloneDrill

ALL = "all"
LOOPBACK_DRILL = "primary-crash"
"""The only drill of the catalogue that runs without network namespaces."""
REPLAY_DRILL = "transaction-replay"
APPLICATIONS_DRILL = "applications"
ISOLATION_DRILL = "isolation"
MIGRATION_DRILL = "online-migration"
HOSTILE_DRILL = "hostile-tenant"
SIDECAR_DRILLS = ("unnoticed-host-loss", "many-sidecars")
PEAK_HOUR_DRILL = "peak-hour"
SHOP_HOST_DRILLS = (PEAK_HOUR_DRILL, "cdc-kafka")
HISTORY_FILE = "history.jsonl"


@click.group()
def drill() -> None:
    """Inject faults into a test cluster and verify every write."""


def _load_catalogue() -> dict[str, Drill]:
    from holdfast_lab.drill.catalogue import CATALOGUE

    return CATALOGUE


def _load_standalone() -> dict[str, StandaloneDrill]:
    """Return the drills that build their own servers."""
    from holdfast_lab.drill.adoption.scenario import ADOPTION_DRILLS
    from holdfast_lab.drill.applications.scenario import APPLICATIONS
    from holdfast_lab.drill.backup.catalogue import BACKUP_DRILLS
    from holdfast_lab.drill.canary import CANARY
    from holdfast_lab.drill.cdc.scenario import CDC_FAILOVER
    from holdfast_lab.drill.game_day import GAME_DAY
    from holdfast_lab.drill.hostile.scenario import HOSTILE_TENANT
    from holdfast_lab.drill.in_place_upgrade import IN_PLACE_UPGRADE
    from holdfast_lab.drill.latent.scenario import LATENT_FAULTS
    from holdfast_lab.drill.major_upgrade import MAJOR_UPGRADE
    from holdfast_lab.drill.majority_loss import MAJORITY_LOSS
    from holdfast_lab.drill.migration.scenario import ONLINE_MIGRATION
    from holdfast_lab.drill.region.scenarios import REGION_DRILLS
    from holdfast_lab.drill.replay.scenario import TRANSACTION_REPLAY
    from holdfast_lab.drill.response.disk_filling import DISK_FILLING
    from holdfast_lab.drill.response.lag_rising import LAG_RISING
    from holdfast_lab.drill.sidecars.churn import MANY_SIDECARS
    from holdfast_lab.drill.sidecars.host_loss import UNNOTICED_HOST_LOSS
    from holdfast_lab.drill.soak.isolation import ISOLATION
    from holdfast_lab.drill.soak.scenario import SOAK_DRILLS
    from holdfast_lab.drill.starvation.saturated_primary import SATURATED_PRIMARY
    from holdfast_lab.drill.starvation.scenario import CPU_STARVATION

    single = (
        CDC_FAILOVER,
        IN_PLACE_UPGRADE,
        MAJOR_UPGRADE,
        ONLINE_MIGRATION,
        TRANSACTION_REPLAY,
        APPLICATIONS,
        UNNOTICED_HOST_LOSS,
        MANY_SIDECARS,
        ISOLATION,
        DISK_FILLING,
        LAG_RISING,
        CPU_STARVATION,
        SATURATED_PRIMARY,
        GAME_DAY,
        HOSTILE_TENANT,
        LATENT_FAULTS,
        MAJORITY_LOSS,
        CANARY,
        *SOAK_DRILLS,
    )
    return {**ADOPTION_DRILLS, **BACKUP_DRILLS, **REGION_DRILLS, **{drill.name: drill for drill in single}}


def _is_shop(name: str) -> bool:
    return name.partition("-")[0] == SHOP


def _find_standalone(name: str) -> StandaloneDrill:
    if name in SHOP_HOST_DRILLS:
        on_hosts: StandaloneDrill = import_shop_catalogue().HOST_DRILLS[name]
        return on_hosts
    if not _is_shop(name):
        return _load_standalone()[name]
    shop = import_shop_catalogue()
    try:
        series: StandaloneDrill = shop.select_series(name)
    except KeyError as error:
        choices = ", ".join([*shop.load_drills(), SHOP])
        raise click.BadParameter(f"unknown drill {error}; choose from {choices}.", param_hint="NAME") from None
    return series


def _validate_drill_name(ctx: click.Context, parameter: click.Parameter, value: str) -> str:
    names = [*_load_catalogue(), *_load_standalone(), *SHOP_HOST_DRILLS, SHOP, ALL]
    if value not in names and not _is_shop(value):
        raise click.BadParameter(f"unknown drill {value!r}; choose from {', '.join(names)}.")
    return value


@drill.command("list")
@json_option
def list_drills(as_json: bool) -> None:
    """List the available drills."""
    drills: list[Drill | StandaloneDrill] = [*_load_catalogue().values(), *_load_standalone().values()]
    try:
        drills += [*map(_find_standalone, SHOP_HOST_DRILLS), *import_shop_catalogue().list_series()]
    except HostEnvironmentError:
        click.echo("note: the shop's drills are listed once `./holdfast demo shop` has run in a clone", err=True)
    if as_json:
        print_json(
            [
                {"name": d.name, "title": d.title, "fault": d.fault, "proves": d.proves, "scenarios": list(d.scenarios)}
                for d in drills
            ]
        )
        return
    width = max(len(d.name) for d in drills)
    for item in drills:
        click.echo(f"{item.name:{width}}  {item.title[0].lower()}{item.title[1:]}")


@drill.command("run")
@click.argument("name", callback=_validate_drill_name)
@drill_options
@click.option("--runs", type=click.IntRange(1, 1000), default=None, help="Number of runs; seeds start at --seed.")
@click.option(
    "--on",
    "place",
    type=click.Choice(("hosts", "loopback")),
    default=None,
    help="Run on simulated hosts (network namespaces), or on loopback (primary-crash only).  "
    "[default: loopback for a single run of primary-crash, else hosts]",
)
@click.option("--no-resume", is_flag=True, help="Start over instead of resuming an interrupted series.")
@click.option(
    "--dir",
    "directory",
    type=click.Path(file_okay=False, path_type=Path),
    default=None,
    help="Use the running cluster in this directory, and leave it running (primary-crash only).  "
    "[default: a temporary cluster]",
)
@click.option("--nodes", type=int, default=None, help="Number of nodes on loopback, 3 to 9.  [default: 3]")
@click.option(
    "--repository",
    type=click.Choice(("directory", "s3")),
    default=None,
    help="Repository of a backup drill; s3 starts a local SeaweedFS server.  [default: directory]",
)
@click.option(
    "--pool-mode",
    type=click.Choice(("session", "transaction")),
    default=None,
    help="Pool mode of the proxies on simulated hosts, or in hostile-tenant.  [default: depends on the drill]",
)
@click.option("--offender", metavar="NAME", default=None, help="Run only this offender of unannounced-overload.")
@click.option("--no-control", is_flag=True, help="Run only the protected trials of an overload drill.")
@click.option(
    "--crashes",
    type=click.IntRange(1, 1000),
    default=None,
    help="Number of crashes in transaction-replay and applications, or of faults in isolation.  "
    "[default: 10 in applications, else 30]",
)
@click.option(
    "--switchovers",
    type=click.IntRange(1, 1000),
    default=None,
    help="Number of switchovers in applications.  [default: 10]",
)
@click.option(
    "--rounds",
    type=click.IntRange(1, 100),
    default=None,
    help="Repetitions of each fault in unnoticed-host-loss and many-sidecars.  [default: 5 and 3]",
)
@click.option(
    "--rows",
    type=click.IntRange(100_000, 1_000_000_000),
    default=None,
    help="Size of the table in online-migration.  [default: 5000000]",
)
@click.option(
    "--minutes",
    type=click.IntRange(2, 1440),
    default=None,
    help="Length of the schedule of soak and soak-steady.  [default: 15 and 45]",
)
@click.option(
    "--trial",
    type=click.Choice(("on-1", "on-10", "off-1", "off-10")),
    default=None,
    help="Run only this trial of a shop drill (protection and rate factor), and keep its logs.",
)
@click.option("--faults", metavar="REGEX", default=None, help="Run only the matching faults of latent-faults.")
@click.option(
    "--without",
    type=click.Choice(("isolation", "shedding", "snapshot", "ramp")),
    default=None,
    help="Disable this response in the cluster of peak-hour, which must then fail.",
)
@click.pass_context
def run_drill(
    ctx: click.Context,
    name: str,
    drill_args: DrillArguments,
    runs: int | None,
    place: str | None,
    no_resume: bool,
    directory: Path | None,
    nodes: int | None,
    repository: RepositoryKind | None,
    pool_mode: PoolMode | None,
    offender: str | None,
    no_control: bool,
    crashes: int | None,
    switchovers: int | None,
    rounds: int | None,
    rows: int | None,
    minutes: int | None,
    faults: str | None,
    trial: str | None,
    without: str | None,
) -> None:
    """Run one drill, or `all`. Exit with status 0 only if every run passes.

    A missed target for a duration or a latency is printed, but does not fail a run.
    `shop` runs all drills of the example shop, and a comma-separated list runs some of them.
    """
    from holdfast_lab.drill.backup.catalogue import BACKUP_DRILLS

    if repository is not None and name not in BACKUP_DRILLS:
        raise click.UsageError(f"--repository is for the backup drills: {', '.join(BACKUP_DRILLS)}.")
    if crashes is not None and name not in (REPLAY_DRILL, APPLICATIONS_DRILL, ISOLATION_DRILL):
        raise click.UsageError(f"--crashes is for {REPLAY_DRILL}, {APPLICATIONS_DRILL} and {ISOLATION_DRILL}.")
    if switchovers is not None and name != APPLICATIONS_DRILL:
        raise click.UsageError(f"--switchovers is for {APPLICATIONS_DRILL}.")
    if rounds is not None and name not in SIDECAR_DRILLS:
        raise click.UsageError(f"--rounds is for {' and '.join(SIDECAR_DRILLS)}.")
    if rows is not None and name != MIGRATION_DRILL:
        raise click.UsageError(f"--rows is for {MIGRATION_DRILL}.")
    if minutes is not None and not name.startswith("soak"):
        raise click.UsageError("--minutes is for soak and soak-steady.")
    if faults is not None and name != "latent-faults":
        raise click.UsageError("--faults is for latent-faults.")
    if without is not None and name != PEAK_HOUR_DRILL:
        raise click.UsageError(f"--without is for {PEAK_HOUR_DRILL}.")
    if trial is not None and not _is_shop(name):
        raise click.UsageError("--trial is for the drills of the shop.")
    on_loopback = place == "loopback" or (place is None and name == LOOPBACK_DRILL and runs is None)
    has_host_option = offender or no_control or (pool_mode and name != HOSTILE_DRILL)
    if has_host_option and (on_loopback or directory or name not in _load_catalogue()):
        raise click.UsageError("--pool-mode, --offender and --no-control are for a single drill on simulated hosts.")
    if name != ALL and name not in _load_catalogue():
        if place == "hosts" or drill_args.hard or (runs, directory, nodes) != (None, None, None):
            raise click.UsageError(f"{name} builds its own servers: omit --on, --runs, --dir, --nodes and --hard.")
        selected = _find_standalone(name)
        ctx.exit(
            run_standalone(
                selected,
                drill_args,
                repository,
                crashes,
                trial,
                rows,
                minutes,
                faults,
                switchovers,
                without,
                pool_mode,
                rounds,
            )
        )
    if not on_loopback and directory is None:
        if nodes is not None or drill_args.hard:
            raise click.UsageError("--nodes and --hard are for primary-crash on loopback.")
        ctx.exit(_run_on_hosts(_select_drills(name, pool_mode, offender, no_control), drill_args, runs, no_resume))
    if name != LOOPBACK_DRILL:
        raise click.UsageError(
            f"{name} requires simulated hosts: omit --on and --dir (only {LOOPBACK_DRILL} runs without them)."
        )
    if runs is not None:
        raise click.UsageError("--runs requires simulated hosts: omit --on and --dir.")
    if directory is None:
        passed = run_async(run_on_temporary_cluster(drill_args, nodes=3 if nodes is None else nodes))
    elif nodes is not None:
        raise click.UsageError("--nodes applies only to a temporary cluster: omit --dir or --nodes.")
    else:
        passed = run_async(run_on_existing_cluster(drill_args, directory))
    ctx.exit(0 if passed else EXIT_FAILED)


def _select_drills(name: str, pool_mode: PoolMode | None, offender: str | None, no_control: bool) -> list[Drill]:
    from holdfast_lab.drill.overload.drills import select_trials

    if name == ALL:
        return list(_load_catalogue().values())
    selected = _load_catalogue()[name]
    if offender or no_control:
        selected = select_trials(selected, offender, has_control=not no_control)
    return [replace(selected, pooling=pool_mode or selected.pooling)]


def _run_on_hosts(drills: list[Drill], drill_args: DrillArguments, runs: int | None, no_resume: bool) -> int:
    """Run drills in a new network namespace, and return the exit status."""
    from holdfast.system.logging_setup import configure_quiet_logs
    from holdfast_lab.drill.hosts import namespaces

    check_output_paths(drill_args)
    namespaces.enter_namespace([sys.executable, "-m", "holdfast.cli", *sys.argv[1:]])
    configure_quiet_logs()
    entries, remaining = run_async(_run_campaign(drills, drill_args, runs, no_resume))
    _write_json(drill_args, entries, single_run=runs is None and len(drills) == 1)
    return 0 if all(e.result is not None and e.result.passed for e in entries) and not remaining else EXIT_FAILED


async def _run_campaign(
    drills: list[Drill], drill_args: DrillArguments, runs: int | None, no_resume: bool
) -> tuple[list[ArchiveEntry], int]:
    from holdfast_lab.drill.campaign import Campaign, PlannedRun, plan_runs, run_campaign
    from holdfast_lab.drill.options import DrillOptions
    from holdfast_lab.drill.progress import make_observer
    from holdfast_lab.drill.results.archive import DrillArchive, format_phase_table, format_table, summarize

    to_stderr = drill_args.as_json
    steps = StepPrinter(err=to_stderr)
    name = drills[0].name if len(drills) == 1 else ALL
    archive = DrillArchive(drill_args.report_dir.absolute() / HISTORY_FILE)
    state_file = drill_args.report_dir.absolute() / f"unfinished-{name}.json"
    campaign = Campaign.resume(state_file, plan_runs(drills, runs or 1, drill_args.seed), start_over=no_resume)
    if campaign.done:
        steps(f"resuming an interrupted series: {len(campaign.done)} of {len(campaign.runs)} runs are done")

    def options_of(planned_run: PlannedRun) -> DrillOptions:
        page = f"{planned_run.drill.name}-{planned_run.seed}.html" if len(campaign.runs) > 1 else "report.html"
        return DrillOptions(report_path=drill_args.report_dir.absolute() / page)

    await run_campaign(
        campaign, archive, options_of, lambda: make_observer(plain=drill_args.plain, err=to_stderr), steps
    )
    entries = archive.read_entries()[-len(campaign.runs) :]
    if len(campaign.runs) > 1:
        rows = summarize(entries)
        click.echo("", err=to_stderr)
        for line in (*format_table(rows), "", *format_phase_table(rows)):
            click.echo(line, err=to_stderr)
    return entries, len(campaign.remaining)


def _write_json(drill_args: DrillArguments, entries: list[ArchiveEntry], *, single_run: bool) -> None:
    if not drill_args.as_json and drill_args.output is None:
        return
    runs: Any = [entry.to_run_dict() for entry in entries]
    text = json.dumps(runs[-1] if single_run else {"runs": runs}, indent=2) + "\n"
    emit_result(text, as_json=drill_args.as_json, output=drill_args.output)


@drill.command("history")
@json_option
@click.option(
    "--report",
    "report_dir",
    type=click.Path(file_okay=False, path_type=Path),
    default=Path("holdfast-report"),
    show_default=True,
    help="Directory of drill reports.",
)
@click.option("--table", "as_table", is_flag=True, help="Summarize by drill and settings hash.")
def history(as_json: bool, report_dir: Path, as_table: bool) -> None:
    """Show the results of earlier drills on simulated hosts.

    Runs are comparable only if they have the same settings hash.
    """
    from holdfast_lab.drill.results.archive import DrillArchive, format_phase_table, format_table, summarize

    entries = DrillArchive(report_dir / HISTORY_FILE).read_entries()
    if as_json:
        print_json({"runs": [{"at": entry.started_at, **entry.to_run_dict()} for entry in entries]})
        return
    if not entries:
        click.echo(expand_commands(f"no drill results in {report_dir}: run `holdfast lab drill run all`"))
        return
    if as_table:
        rows = summarize(entries)
        for line in (*format_table(rows), "", *format_phase_table(rows)):
            click.echo(line)
        return
    for entry in entries:
        result = entry.result
        if result is None:
            click.echo(f"{entry.started_at}  {'':19}  {entry.drill:32} seed {entry.seed:<4} NOT RUN: {entry.not_run}")
            continue
        outcome = "passed" if result.passed else "FAILED"
        click.echo(
            f"{entry.started_at}  {result.settings[:19]}  {entry.drill:32} seed {entry.seed:<4} {outcome}  "
            f"stall {format_duration(result.rto_ms)}, lost {result.writes.lost}"
        )
