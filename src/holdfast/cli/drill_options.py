"""What ``demo`` and ``drill run`` share: the options, the cluster, the watching, the report."""

from __future__ import annotations

import functools
import os
import tempfile
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from holdfast.cli.output import StepPrinter, emit_result, json_option, output_option

if TYPE_CHECKING:
    from holdfast.drill.results.result import DrillResult
    from holdfast.sandbox.cluster import LocalCluster


@dataclass(frozen=True, slots=True)
class DrillArguments:
    """What was asked for on the command line."""

    seed: int
    plain: bool
    hard: bool
    as_json: bool
    output: Path | None
    report_dir: Path


def drill_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options of a drill to a command, which takes them as one `DrillArguments`."""

    @functools.wraps(command)
    def with_trial(
        *args: Any,
        seed: int,
        plain: bool,
        hard: bool,
        as_json: bool,
        output: Path | None,
        report_dir: Path,
        **rest: Any,
    ) -> Any:
        return command(*args, trial=DrillArguments(seed, plain, hard, as_json, output, report_dir), **rest)

    options = (
        json_option,
        output_option,
        click.option("--seed", type=int, default=1, show_default=True, help="Seed of load and fault."),
        click.option("--plain", is_flag=True, help="Print lines instead of a moving picture."),
        click.option(
            "--report",
            "report_dir",
            type=click.Path(file_okay=False, path_type=Path),
            default=Path("holdfast-report"),
            show_default=True,
            help="Directory of the report page.",
        ),
        click.option(
            "--hard", is_flag=True, help="With much data, a long reader on each standby and a checkpoint under way."
        ),
    )
    for option in reversed(options):
        with_trial = option(with_trial)
    return with_trial


async def run_on_temporary_cluster(
    trial: DrillArguments, *, nodes: int, keep: bool = False, directory: Path | None = None
) -> bool:
    """Run the drill on a cluster that is made for it; True if it passed."""
    from holdfast.sandbox.startup import temporary_cluster
    from holdfast.system.logging_setup import configure_quiet_logs

    configure_quiet_logs()
    check_output_paths(trial)
    steps = StepPrinter(err=trial.as_json)
    cluster_context = temporary_cluster(
        nodes=nodes, progress=steps, directory=directory, on_primary_ready=_preload_drill_modules
    )
    async with cluster_context as cluster:
        result = await _run_drill(trial, cluster, steps)
        if keep:
            cluster.detach()
    if keep:
        root = cluster.layout.root
        steps(f"the cluster runs on in {root}: writes at port {cluster.file.ports.write}")
        steps(f"look with `holdfast status --dir {root}`, stop with `holdfast down --dir {root}`")
    return result.passed


async def run_on_existing_cluster(trial: DrillArguments, directory: Path) -> bool:
    """Run the drill on the cluster of a directory, which must run; True if it passed."""
    from holdfast.model.errors import ConfigurationError
    from holdfast.sandbox.cluster import LocalCluster
    from holdfast.system.logging_setup import configure_quiet_logs

    configure_quiet_logs()
    check_output_paths(trial)
    cluster = LocalCluster.open(directory)
    if not cluster.read_supervisor_state().is_alive:
        raise ConfigurationError(
            f"--dir {directory}: the cluster does not run; `holdfast up --dir {directory}` starts it"
        )
    try:
        result = await _run_drill(trial, cluster, StepPrinter(err=trial.as_json))
    finally:
        await cluster.close()
    return result.passed


def _preload_drill_modules() -> None:
    import holdfast.drill.primary_crash
    import holdfast.drill.results.progress  # noqa: F401


async def _run_drill(trial: DrillArguments, cluster: LocalCluster, steps: StepPrinter) -> DrillResult:
    from holdfast.drill.options import DrillOptions
    from holdfast.drill.primary_crash import run_primary_crash
    from holdfast.drill.results.progress import make_observer

    options = DrillOptions(
        seed=trial.seed,
        large_data=trial.hard,
        long_readers=trial.hard,
        checkpoint=trial.hard,
        report_path=trial.report_dir.absolute() / "report.html",
    )
    observer = make_observer(plain=trial.plain, err=trial.as_json)
    try:
        result = await run_primary_crash(cluster, options, observer)
    finally:
        observer.close()
    emit_result(result.to_json(), as_json=trial.as_json, output=trial.output)
    return result


def check_output_paths(trial: DrillArguments) -> None:
    """Say now, not after the drill, that its result could not be written."""
    from holdfast.model.errors import ConfigurationError

    if trial.output is not None:
        parent = trial.output.absolute().parent
        if trial.output.is_dir() or not parent.is_dir() or not os.access(parent, os.W_OK):
            raise ConfigurationError(
                f"--output {trial.output}: cannot be written: choose a file in a directory that exists"
            )
    existing_dir = trial.report_dir.absolute()
    while not existing_dir.exists():
        existing_dir = existing_dir.parent
    try:
        tempfile.TemporaryFile(
            dir=existing_dir
        ).close()  # what the permissions say is not always true (/proc, for root)
    except OSError:
        raise ConfigurationError(
            f"--report {trial.report_dir}: {existing_dir} is not a directory that can be written to: choose another"
        ) from None
