"""``holdfast traffic queries``."""

from collections.abc import Callable, Iterator
from dataclasses import asdict

import click

from holdfast.cli.cluster_lookup import run_with_cluster
from holdfast.cli.exit_status import EXIT_FAILED
from holdfast.cli.output import cluster_options, echo, expand_commands, json_option, print_json
from holdfast.core.model.formatting import fold_statement, format_bytes, format_duration
from holdfast.core.model.quoting import format_name
from holdfast.features.monitoring.statements.types import LIMIT_MAX, ClusterStatements, StatementOrder


@click.command()
@click.option(
    "--sort",
    type=click.Choice([order.value for order in StatementOrder]),
    default=StatementOrder.TOTAL_TIME.value,
    show_default=True,
    help="Measure by which the statements are ranked.",
)
@click.option("--limit", type=click.IntRange(1, LIMIT_MAX), default=10, show_default=True, help="Length of each list.")
@click.option("--full", is_flag=True, help="Do not shorten long statements.")
@cluster_options
@json_option
@click.pass_context
def queries(ctx: click.Context, sort: str, limit: int, full: bool, as_json: bool) -> None:
    """List the top statements of all nodes, and those that recently became slower.

    The figures come from pg_stat_statements. The exit status is 1 if those of a node are missing.
    """
    from holdfast.features.monitoring.statements.operations import read_statements

    report = run_with_cluster(lambda cluster: read_statements(cluster, StatementOrder(sort), limit))
    if as_json:
        print_json(asdict(report))
    else:
        if report.top or not report.problems:
            echo("\n".join(_format_report(report, str if full else fold_statement)), wrap=not full)
        for problem in dict.fromkeys(report.problems.values()):
            nodes = ", ".join(node for node, other in report.problems.items() if other == problem)
            echo(expand_commands(f"Error: no statistics from {nodes}: {problem}"), err=True)
    ctx.exit(EXIT_FAILED if report.problems else 0)


def _format_report(report: ClusterStatements, fold: Callable[[str], str]) -> Iterator[str]:
    row = "{:>15} {:>10} {:>13} {:>10} {:>10}  {}".format
    yield row("TOTAL", "MEAN", "CALLS", "I/O", "WAL", "STATEMENT") if report.top else "no statements have been recorded"
    for s in report.top:
        times = format_duration(s.total_ms), format_duration(s.mean_ms)
        source = f"{format_name(s.user)} in {format_name(s.database)} on {', '.join(s.nodes)}"
        source += ", marked as Holdfast's own" if s.has_own_comment else ""
        yield row(*times, f"{s.calls:,}", format_bytes(s.io_bytes), format_bytes(s.wal_bytes), source)
        yield f"    {fold(s.text)}"
    yield ""
    yield "recently slower:" if report.slower else "recently slower: none found"
    for slower in report.slower:
        means = f"{format_duration(slower.earlier_mean_ms)} -> {format_duration(slower.mean_ms)}"
        calls = f"{slower.calls:,} calls during {format_duration(slower.window_s * 1000)}"
        yield f"  {means} in {calls}; {format_name(slower.user)} in {format_name(slower.database)} on {slower.node}"
        yield f"    {fold(slower.text)}"
