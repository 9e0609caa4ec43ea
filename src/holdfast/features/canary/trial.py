"""The option ``--canary`` of ``holdfast config`` and ``holdfast restart``."""

from collections.abc import Callable
from dataclasses import asdict, dataclass
from functools import partial, wraps
from typing import TYPE_CHECKING, Any

import click

from holdfast.cli.exit_status import EXIT_FAILED
from holdfast.cli.output import StepPrinter, echo, expand_commands, print_json

if TYPE_CHECKING:
    from holdfast.api.client import ClusterClient
    from holdfast.cli.trial import Trial
    from holdfast.cluster.cluster_config import ConfigChangeResult, ConfigSnapshot
    from holdfast.core.model.drain import DrainOptions
    from holdfast.features.canary.operations import CanaryReport

_MIN_OBSERVATION_S = 10


def add_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add ``--canary`` and ``--observe``, which reach the command as the argument ``trial``."""

    @click.option(
        "--canary",
        is_flag=True,
        help="Test the change on one standby under real reads first, and roll it back if it does harm.",
    )
    @click.option(
        "--observe",
        type=click.IntRange(_MIN_OBSERVATION_S, 600),
        metavar="SECONDS",
        help=f"With --canary, the least time for which it has its full share.  [default: {_MIN_OBSERVATION_S}]",
    )
    @wraps(command)
    def run(canary: bool, observe: int | None, **arguments: Any) -> None:
        if canary:
            trial: Trial = _Canary(observe or _MIN_OBSERVATION_S)
            arguments["trial"] = trial
        elif observe is not None:
            raise click.UsageError("--observe applies only to a canary: add --canary.")
        command(**arguments)

    return run


@dataclass(frozen=True, slots=True)
class _Canary:
    observation_s: int
    option: str = "--canary"

    async def change_config(
        self,
        cluster: ClusterClient,
        base: ConfigSnapshot,
        parameters: dict[str, str],
        hba: list[str],
        *,
        dry_run: bool,
        as_json: bool,
    ) -> tuple[ConfigChangeResult, dict[str, Any]]:
        from holdfast.features.canary import operations, preflight

        make_plan = partial(preflight.plan_config_change, cluster, base, parameters, hba)
        report = await operations.run_canary(
            cluster, make_plan, StepPrinter(quiet=as_json), observation_s=self.observation_s, dry_run=dry_run
        )
        fields = _print_report(report, as_json)
        assert report.config is not None
        return report.config, fields

    async def test_restart(
        self, cluster: ClusterClient, drain: DrainOptions, *, dry_run: bool, as_json: bool
    ) -> dict[str, Any]:
        from holdfast.features.canary import operations, preflight

        make_plan = partial(preflight.plan_pending_restart, cluster)
        report = await operations.run_canary(
            cluster,
            make_plan,
            StepPrinter(quiet=as_json),
            observation_s=self.observation_s,
            dry_run=dry_run,
            drain=drain,
        )
        return _print_report(report, as_json)


def _print_report(report: CanaryReport, as_json: bool) -> dict[str, Any]:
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
