"""Options and cluster handling shared by ``demo`` and ``drill run``."""

import functools
import importlib
import json
import os
import sys
import tempfile
from collections.abc import Callable
from dataclasses import asdict, dataclass
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any

import click

from holdfast.cli.exit_status import EXIT_FAILED, run_async
from holdfast.cli.output import StepPrinter, json_option
from holdfast.core.model.errors import ConfigurationError, HostEnvironmentError
from holdfast_lab.cli.output import emit_result, output_option

if TYPE_CHECKING:
    from holdfast.core.config.settings import PoolMode
    from holdfast_lab.drill.backup.context import RepositoryKind
    from holdfast_lab.drill.results.result import DrillResult
    from holdfast_lab.drill.standalone import StandaloneDrill
    from holdfast_lab.sandbox.cluster import LocalCluster

SHOP = "shop"


@dataclass(frozen=True, slots=True)
class DrillArguments:
    """The values of the options that `drill_options` adds."""

    seed: int
    plain: bool
    hard: bool
    as_json: bool
    output: Path | None
    report_dir: Path


def drill_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the drill options to a command, which receives them as one `DrillArguments`."""

    @functools.wraps(command)
    def wrapper(
        *args: Any,
        seed: int,
        plain: bool,
        hard: bool,
        as_json: bool,
        output: Path | None,
        report_dir: Path,
        **rest: Any,
    ) -> Any:
        return command(*args, drill_args=DrillArguments(seed, plain, hard, as_json, output, report_dir), **rest)

    options = (
        json_option,
        output_option,
        click.option("--seed", type=int, default=1, show_default=True, help="Random seed for load and faults."),
        click.option("--plain", is_flag=True, help="Print plain lines instead of a live display."),
        click.option(
            "--report",
            "report_dir",
            type=click.Path(file_okay=False, path_type=Path),
            default=Path("holdfast-report"),
            show_default=True,
            help="Directory for the HTML report.",
        ),
        click.option(
            "--hard", is_flag=True, help="Add a large data set, a long query on each standby and a running checkpoint."
        ),
    )
    for option in reversed(options):
        wrapper = option(wrapper)
    return wrapper


def import_shop_catalogue() -> ModuleType:
    """Import the drills of the example application. Raises `HostEnvironmentError` if they are not available."""
    try:
        return importlib.import_module("shop_drills.catalogue")
    except ModuleNotFoundError as error:
        raise HostEnvironmentError(
            f"the example shop is not available: there is no module {error.name}; "
            "run this command with ./holdfast in a clone of the repository"
        ) from error


def run_standalone(
    drill: StandaloneDrill,
    drill_args: DrillArguments,
    repository: RepositoryKind | None = None,
    crashes: int | None = None,
    trial: str | None = None,
    rows: int | None = None,
    minutes: int | None = None,
    faults: str | None = None,
    switchovers: int | None = None,
    without: str | None = None,
    pool_mode: PoolMode | None = None,
    rounds: int | None = None,
) -> int:
    """Run a drill that builds its own servers, and return the exit status."""
    from holdfast.system.logging_setup import configure_quiet_logs
    from holdfast_lab.drill.hosts.namespaces import enter_namespace
    from holdfast_lab.drill.standalone import DrillDefinition, StandaloneOptions

    check_output_paths(drill_args)
    steps = StepPrinter(err=drill_args.as_json)
    if isinstance(drill, DrillDefinition) and drill.download is not None:
        drill.download(steps)
    if drill.needs_hosts:
        enter_namespace([sys.executable, "-m", "holdfast.cli", *sys.argv[1:]])
    configure_quiet_logs()
    options = StandaloneOptions(
        steps,
        drill_args.seed,
        drill_args.report_dir,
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
    result = run_async(drill.execute(options))
    for target in result.targets:
        steps(str(target))
    for problem in result.problems:
        steps(f"PROBLEM: {problem}")
    steps(f"{'FAILED' if result.problems else 'passed'}: {result.acknowledged} writes acknowledged, {result.lost} lost")
    text = json.dumps({"drill": drill.name, "passed": not result.problems, **asdict(result)}, indent=2) + "\n"
    emit_result(text, as_json=drill_args.as_json, output=drill_args.output)
    return EXIT_FAILED if result.problems else 0


async def run_on_temporary_cluster(
    drill_args: DrillArguments, *, nodes: int, keep: bool = False, directory: Path | None = None, brief: bool = False
) -> bool:
    """Run primary-crash on a new cluster, and return whether it passed. `brief` omits the table of figures."""
    from holdfast.system.logging_setup import configure_quiet_logs
    from holdfast_lab.sandbox.startup import temporary_cluster

    configure_quiet_logs()
    check_output_paths(drill_args)
    steps = StepPrinter(err=drill_args.as_json)
    cluster_context = temporary_cluster(
        nodes=nodes, progress=steps, directory=directory, on_primary_ready=_preload_drill_modules
    )
    async with cluster_context as cluster:
        result = await _run_drill(drill_args, cluster, brief=brief)
        if keep:
            cluster.detach()
    if keep:
        root = cluster.layout.root
        steps(f"the cluster is still running in {root}; read-write port {cluster.file.ports.write}")
        steps(f"inspect it with `holdfast status --dir {root}`, stop with `holdfast down --dir {root}`")
    return result.passed


async def run_on_existing_cluster(drill_args: DrillArguments, directory: Path) -> bool:
    """Run primary-crash on the running cluster in ``directory``, and return whether it passed."""
    from holdfast.system.logging_setup import configure_quiet_logs
    from holdfast_lab.sandbox.cluster import LocalCluster

    configure_quiet_logs()
    check_output_paths(drill_args)
    cluster = LocalCluster.open(directory)
    if not cluster.read_supervisor_state().is_alive:
        raise ConfigurationError(
            f"--dir {directory}: the cluster is not running; start it with `holdfast up --dir {directory}`"
        )
    try:
        result = await _run_drill(drill_args, cluster, brief=False)
    finally:
        await cluster.close()
    return result.passed


def _preload_drill_modules() -> None:
    import holdfast_lab.drill.primary_crash
    import holdfast_lab.drill.progress  # noqa: F401


async def _run_drill(drill_args: DrillArguments, cluster: LocalCluster, *, brief: bool) -> DrillResult:
    from holdfast_lab.drill.options import DrillOptions
    from holdfast_lab.drill.primary_crash import run_primary_crash
    from holdfast_lab.drill.progress import make_observer

    options = DrillOptions(
        seed=drill_args.seed,
        large_data=drill_args.hard,
        long_readers=drill_args.hard,
        checkpoint=drill_args.hard,
        report_path=drill_args.report_dir.absolute() / "report.html",
    )
    observer = make_observer(plain=drill_args.plain, err=drill_args.as_json, brief=brief)
    try:
        result = await run_primary_crash(cluster, options, observer)
    finally:
        observer.close()
    emit_result(result.to_json(), as_json=drill_args.as_json, output=drill_args.output)
    return result


def check_output_paths(drill_args: DrillArguments) -> None:
    """Fail before the drill starts if its results could not be written."""

    if drill_args.output is not None:
        parent = drill_args.output.absolute().parent
        if drill_args.output.is_dir() or not parent.is_dir() or not os.access(parent, os.W_OK):
            raise ConfigurationError(
                f"--output {drill_args.output}: cannot be written: choose a file in a directory that exists"
            )
    existing_dir = drill_args.report_dir.absolute()
    while not existing_dir.exists():
        existing_dir = existing_dir.parent
    try:
        # Permission bits can be misleading, for example in /proc or for root.
        tempfile.TemporaryFile(dir=existing_dir).close()
    except OSError:
        raise ConfigurationError(
            f"--report {drill_args.report_dir}: {existing_dir} is not a writable directory: choose another"
        ) from None
