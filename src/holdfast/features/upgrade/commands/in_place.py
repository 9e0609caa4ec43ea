"""The output of ``holdfast upgrade major --in-place``."""

from dataclasses import asdict
from pathlib import Path

from holdfast.cli.cluster_lookup import run_with_cluster
from holdfast.cli.output import StepPrinter, echo, expand_commands, print_json
from holdfast.cli.procedure import print_plan
from holdfast.core.model.drain import DrainOptions
from holdfast.core.model.errors import HoldfastError
from holdfast.features.upgrade.in_place.operations import upgrade_in_place


def run_in_place(major: int | None, bin_dir: Path | None, drain: DrainOptions, *, dry_run: bool, as_json: bool) -> None:
    """Run the upgrade and print its result. A refusal exits with status 1."""
    progress = StepPrinter(err=as_json)
    result = run_with_cluster(
        lambda cluster: upgrade_in_place(cluster, major, bin_dir, progress, drain=drain, dry_run=dry_run)
    )
    if as_json:
        print_json({"ok": not result.refusals, "dry_run": dry_run, **asdict(result)})
        raise SystemExit(1 if result.refusals else 0)
    for warning in result.warnings:
        echo(f"NOTICE: {expand_commands(warning)}")
    if result.refusals:
        raise HoldfastError("\n- ".join(("cannot upgrade in place:", *result.refusals)))
    if not result.steps:
        echo(f"The cluster runs PostgreSQL {result.to_version} already.")
    elif dry_run:
        print_plan(result.steps, as_json=False)
        echo(f"PostgreSQL {result.from_version} can be upgraded to {result.to_version}.")
        echo(f"Downtime: about {result.estimated_downtime_s:.0f} s, during which the proxies hold the clients.")
        echo(f"Durability: {result.durability}")
        echo("There is no way back once step 2 has succeeded, except by restoring a backup.")
    else:
        waited = "" if result.downtime_s is None else f" The clients were held for about {result.downtime_s:.0f} s."
        echo(f"The cluster runs PostgreSQL {result.to_version}.{waited}")
