"""``holdfast status slots``."""

import json
from collections.abc import Iterator
from typing import TYPE_CHECKING

import click

from holdfast.cli.cluster_lookup import run_with_cluster
from holdfast.cli.exit_status import EXIT_FAILED
from holdfast.cli.layout import format_table
from holdfast.cli.output import cluster_options, echo, expand_commands, json_option, print_json

if TYPE_CHECKING:
    from holdfast.features.cdc.types import SlotsReport


@click.command()
@cluster_options
@click.option("--clear-gap", "gap", metavar="SLOT", help="Stop reporting a lost slot whose consumer is resynchronized.")
@json_option
@click.pass_context
def slots(ctx: click.Context, gap: str | None, as_json: bool) -> None:
    """Show the logical replication slots: lag, retained WAL, stalled consumers and readiness for a failover.

    Exit with status 1 if a consumer has stalled, or a slot is lost or is not ready on a promotable standby.
    """
    from holdfast.features.cdc.operations import clear_gap, read_slots

    if gap is not None:
        run_with_cluster(lambda cluster: clear_gap(cluster, gap))
        message = f'the gap of slot "{gap}" is cleared'
        echo(json.dumps({"ok": True, "message": message}) if as_json else message, wrap=not as_json)
        return
    report = run_with_cluster(read_slots)
    if as_json:
        print_json(json.loads(report.to_json()))
    else:
        for line in _format_report(report):
            echo(expand_commands(line))
    has_problem = any(slot.not_ready_on or slot.state in ("stalled", "invalidated") for slot in report.slots)
    ctx.exit(EXIT_FAILED if has_problem or report.gaps else 0)


def _format_report(report: SlotsReport) -> Iterator[str]:
    from holdfast.features.cdc.rules import describe_gap

    rows = [("SLOT", "DATABASE", "PLUGIN", "STATE", "LAG (BYTES)", "RETAINED (BYTES)", "READY ON")]
    rows += [
        (s.name, s.database, s.plugin, s.state, f"{s.lag_bytes:,}", f"{s.retained_bytes:,}", ", ".join(s.ready_on))
        for s in report.slots
    ]
    if report.slots:
        yield from format_table(rows)
    else:
        yield f"{report.primary} has no logical slots"
    if not report.is_logical:
        yield "they require `holdfast config set wal_level=logical`, followed by `holdfast restart --rolling`"
    if report.slots and report.is_async:
        yield "replication is asynchronous: a failover can discard changes that consumers have received"
    for slot in report.slots:
        if slot.stall_reason is not None:
            yield f'slot "{slot.name}" has stalled: {slot.stall_reason}'
    yield from report.list_not_ready()
    yield from (str(describe_gap(gap)) for gap in report.gaps)
