"""``holdfast config canary``, and the option ``--canary`` of other commands."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict
from typing import TYPE_CHECKING, Any, TypeVar

import click

from holdfast.cli.cluster_lookup import run_with_cluster
from holdfast.cli.exit_status import EXIT_FAILED
from holdfast.cli.output import StepPrinter, cluster_options, echo, expand_commands, json_option, print_json

if TYPE_CHECKING:
    from holdfast.features.canary.operations import CanaryReport

_Command = TypeVar("_Command", bound=Callable[..., None])
_MIN_OBSERVATION_S = 10


def canary_options(command: _Command) -> _Command:
    """Add the parameters ``canary`` and ``observe``, which `get_observation_s` combines."""
    observe = click.option(
        "--observe",
        type=click.IntRange(_MIN_OBSERVATION_S, 600),
        metavar="SECONDS",
        help=f"With --canary, the least time for which it has its full share.  [default: {_MIN_OBSERVATION_S}]",
    )
    text = "Test the change on one standby under real reads first, and roll it back if it does harm."
    return click.option("--canary", is_flag=True, help=text)(observe(command))


def get_observation_s(canary: bool, observe: int | None) -> int | None:
    """Return the time for which to observe a canary, or None if there is to be none."""
    if observe is not None and not canary:
        raise click.UsageError("--observe applies only to a canary: add --canary.")
    return (observe or _MIN_OBSERVATION_S) if canary else None


def print_report(report: CanaryReport, as_json: bool) -> dict[str, Any]:
    """Print a canary's result, and return the fields for the command's JSON. Exits unless the canary has passed."""
    from holdfast.cli.procedure import print_plan
    from holdfast.features.canary.types import CanaryResult

    fields = {"canary": {name: value for name, value in asdict(report).items() if name not in ("steps", "config")}}
    if report.result is None:
        print_plan(report.steps, as_json, **fields)
        for warning in () if as_json else report.warnings:
            echo(f"WARNING: {warning}")
        raise click.exceptions.Exit
    is_passed = report.result is CanaryResult.PASSED
    if not as_json:
        summary = "passed the canary" if is_passed else "is harmful" if report.result == "harmful" else "is unproven"
        echo(expand_commands(f"The change {summary}: {report.reason}. {report.advice}".rstrip()))
    elif not is_passed:
        print_json({"ok": False, "dry_run": False, **fields})
    if not is_passed:
        raise click.exceptions.Exit(EXIT_FAILED)
    return fields


@click.group()
def canary() -> None:
    """Clean up after `config set --canary` and `restart --rolling --canary`."""


@canary.command()
@click.option("--dry-run", is_flag=True, help="Only show whether a canary was interrupted.")
@cluster_options
@json_option
def abort(dry_run: bool, as_json: bool) -> None:
    """Complete the rollback of a canary whose command was killed, and remove its record."""
    from holdfast.features.canary.operations import abort_canary

    title = run_with_cluster(lambda cluster: abort_canary(cluster, StepPrinter(quiet=as_json), dry_run=dry_run))
    if as_json:
        print_json({"ok": True, "dry_run": dry_run, "aborted": title})
    else:
        echo("no canary is unfinished" if title is None else f"{'would abort' if dry_run else 'aborted'} {title}")
