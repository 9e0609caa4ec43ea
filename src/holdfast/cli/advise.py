"""``holdfast check tuning``."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import asdict

import click

from holdfast.cli.cluster_lookup import run_with_cluster
from holdfast.cli.exit_status import EXIT_BAD_INPUT, EXIT_FAILED
from holdfast.cli.output import cluster_options, echo, expand_commands, json_option, print_json
from holdfast.core.model.formatting import pluralize
from holdfast.core.model.quoting import format_name
from holdfast.health.tuning.advisor.facts import Advice, Check


@click.command()
@click.option(
    "--skip",
    multiple=True,
    type=click.Choice([check.value for check in Check]),
    metavar="CHECK",
    help="Omit the results of a check, such as table_bloat. Can be repeated.",
)
@cluster_options
@json_option
@click.pass_context
def advise(ctx: click.Context, skip: tuple[str, ...], as_json: bool) -> None:
    """Check vacuuming, wraparound, statistics, indexes, memory and write load, and give the fix for each finding.

    All databases are examined, and nothing is changed. The exit status is 1 if there is a warning, else 2 if a check
    could not be made, else 0.
    """
    from holdfast.health.tuning.advisor import advice

    report = run_with_cluster(lambda cluster: advice.advise(cluster, [Check(name) for name in skip]))
    warnings = sum(item.severity == "warning" for item in report.advice)
    if as_json:
        print_json(asdict(report))
    else:
        for item in report.advice:
            echo("\n".join(_format_advice(item)))
        for unchecked in report.unchecked:
            echo(
                f"UNCHECKED {', '.join(unchecked.checks)}: {unchecked.subject}\n  {expand_commands(unchecked.reason)}\n"
            )
        counts = pluralize(warnings, "warning"), pluralize(len(report.advice) - warnings, "notice")
        echo(f"{', '.join(counts)}, {len(report.unchecked)} unchecked")
    ctx.exit(EXIT_FAILED if warnings else EXIT_BAD_INPUT if report.unchecked else 0)


def _format_advice(item: Advice) -> Iterator[str]:
    place = "" if item.database is None else f" in database {format_name(item.database)}"
    yield f"{item.severity.upper()} {item.check}: {item.subject}{place}"
    yield f"  DETAIL: {item.evidence}"
    yield f"  HINT: {item.hint}"
    if item.node is not None:
        yield f"    -- on {item.node}"
    yield from (f"    {statement};" for statement in item.sql)
    yield from (f"    {expand_commands(f'`{command}`').strip('`')}" for command in item.commands)
    yield ""
