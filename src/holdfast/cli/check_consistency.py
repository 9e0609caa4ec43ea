"""``holdfast check consistency``."""

from __future__ import annotations

from dataclasses import asdict
from typing import TYPE_CHECKING

import click

from holdfast.cli.cluster_lookup import run_with_cluster
from holdfast.cli.exit_status import EXIT_FAILED
from holdfast.cli.output import ProgressBars, cluster_options, echo, expand_commands, json_option, print_json
from holdfast.core.model.formatting import pluralize

if TYPE_CHECKING:
    from holdfast.api.client import ClusterClient
    from holdfast.incident.forensics.consistency.operations import ComparisonProgress
    from holdfast.incident.forensics.consistency.types import ConsistencyReport, TableMismatch


@click.command()
@click.argument("nodes", nargs=-1, metavar="[NODE...]")
@click.option(
    "--table", "tables", multiple=True, metavar="DATABASE.SCHEMA.TABLE", help="Only this table; may be repeated."
)
@click.option(
    "--time-fraction",
    type=click.FloatRange(0.01, 1.0),
    default=0.5,
    show_default=True,
    help="Fraction of the time spent comparing; the command sleeps for the rest.",
)
@click.option("--indexes", is_flag=True, help="Also check the standbys' B-tree indexes. Requires amcheck.")
@click.option("--keep-reading", is_flag=True, help="Do not exclude an inconsistent standby from reads.")
@cluster_options
@json_option
@click.pass_context
def consistency(
    ctx: click.Context,
    nodes: tuple[str, ...],
    tables: tuple[str, ...],
    time_fraction: float,
    indexes: bool,
    keep_reading: bool,
    as_json: bool,
) -> None:
    """Compare every row on the standbys with the primary, while the cluster is running.

    The check takes no blocking locks, and does not report rows that are merely being modified. For each difference it
    prints the table, the blocks and some keys. An inconsistent standby is excluded from reads until you run `holdfast
    config policy set NODE.readable=true`. Exit with status 1 if rows differ or data is corrupted.
    """
    from holdfast.api.requests import record_audit_event
    from holdfast.incident.forensics.consistency.operations import Throttle, compare_standbys, exclude_from_reads

    bars = ProgressBars(hidden=as_json)

    def show(progress: ComparisonProgress) -> None:
        bars.show(progress.node, progress.done_blocks, progress.total_blocks)

    async def work(cluster: ClusterClient) -> tuple[list[ConsistencyReport], list[str]]:
        try:
            results = await compare_standbys(
                cluster, nodes, tables, Throttle(time_fraction), check_indexes=indexes, progress=show
            )
            inconsistent = [] if keep_reading else [r.node for r in results if not r.is_standby_intact]
            for node in inconsistent:
                await exclude_from_reads(cluster, node)
            outcome = "; ".join(_format_summary(result) for result in results)
            await record_audit_event(
                cluster, "consistency.checked", outcome=outcome, holds=all(p.is_consistent for p in results)
            )
            return results, inconsistent
        finally:
            bars.finish()

    results, excluded = run_with_cluster(work)
    consistent = all(result.is_consistent for result in results)
    if as_json:
        print_json({"consistent": consistent, "excluded": excluded, "nodes": [asdict(result) for result in results]})
    else:
        for result in results:
            _print_result(result)
        for node in excluded:
            echo(
                expand_commands(
                    f"{node} is excluded from reads until `holdfast config policy set {node}.readable=true`"
                )
            )
    ctx.exit(0 if consistent else EXIT_FAILED)


def _print_result(result: ConsistencyReport) -> None:
    summary = (
        f"{pluralize(result.rows, 'row')} of {pluralize(result.tables, 'table')} compared in {result.duration_s:.1f} s"
    )
    indexes = f", {result.indexes} B-trees checked" if result.indexes else ""
    echo(f"{_format_summary(result)} (timeline {result.timeline}, replayed {result.replayed_lsn}): {summary}{indexes}")
    for mismatch in result.mismatches:
        echo(f"  {_format_mismatch(mismatch)}")
    for damage in result.corruptions:
        echo(f"  corruption on {damage.node}: {damage.message}")
    if result.inconclusive_rows:
        echo(f"  {pluralize(result.inconclusive_rows, 'row')} inconclusive: modified during every check")
    for skipped in result.skipped:
        echo(f"  not compared: {skipped}")


def _format_summary(result: ConsistencyReport) -> str:
    qualifier = " in the compared tables" if result.skipped else ""
    summary = f"matches {result.primary}{qualifier}" if result.is_consistent else f"DIFFERS from {result.primary}"
    return f"{result.node} {summary}"


def _format_mismatch(m: TableMismatch) -> str:
    counts = {"missing": m.missing, "extra": m.extra, "different": m.different}
    counts_text = ", ".join(f"{count} {word}" for word, count in counts.items() if count)
    blocks = f"block {m.first_block}" if m.first_block == m.last_block else f"blocks {m.first_block} to {m.last_block}"
    more = m.missing + m.extra + m.different - len(m.keys)
    if m.first_key != m.last_key:
        blocks += f", keys {m.first_key} to {m.last_key}"
    keys = ", ".join(m.keys) + (f" and {more} more" if more > 0 else "")
    return f"{m.table}: {counts_text}, in {blocks}: {keys}"
