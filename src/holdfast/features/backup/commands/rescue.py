"""``holdfast restore rescue``."""

import json
from collections.abc import Iterable
from typing import TYPE_CHECKING

import click

from holdfast.cli.events import parse_time_ms
from holdfast.cli.output import cluster_options, echo, json_option, print_json
from holdfast.core.model.quoting import format_name
from holdfast.features.backup.commands.backup import follow_job

if TYPE_CHECKING:
    from holdfast.features.backup.rescue.types import RescueResult, TableEvent

_MAX_LISTED = 10


@click.command()
@click.argument("table", metavar="[SCHEMA.]TABLE")
@click.option("--dbname", required=True, help="Database of the table.")
@click.option("--xid", type=click.IntRange(1), help="Use this transaction's DROP, TRUNCATE or rewrite of the table.")
@click.option(
    "--time",
    "time_ms",
    metavar="TIME",
    callback=parse_time_ms,
    help="Copy the table as it was at this time: an age (10min, 2h) or a date, by default in UTC.",
)
@click.option("--into", metavar="SCHEMA", help="Schema of the copy.  [default: rescue_XID]")
@click.option("--node", help="Node that replays the WAL.  [default: the one with a delayed standby, or any standby]")
@click.option("--dry-run", is_flag=True, help="Find the event, but create no copy.")
@cluster_options
@json_option
def rescue(
    table: str,
    dbname: str,
    xid: int | None,
    time_ms: float | None,
    into: str | None,
    node: str | None,
    dry_run: bool,
    as_json: bool,
) -> None:
    """Copy a dropped or truncated table from the backups into a side schema of the live database.

    The copy has every row that was committed before the table's most recent DROP or TRUNCATE. Nothing is overwritten.
    TABLE is written as in SQL, and its default schema is public.
    """
    from holdfast.features.backup.rescue.operations import rescue_table
    from holdfast.features.backup.rescue.types import RescueRequest

    if xid is not None and time_ms is not None:
        raise click.UsageError("--xid and --time are mutually exclusive.")
    if into is not None and not 0 < len(into.encode()) < 64:
        raise click.UsageError("--into must be a schema name of 1 to 63 bytes.")
    request = RescueRequest(dbname, table, xid and xid % 2**32, time_ms, into, dry_run)
    result = follow_job(lambda cluster, progress: rescue_table(cluster, request, node, progress))
    if as_json:
        print_json(json.loads(result.to_json()))
    else:
        _print_result(result)


def _print_result(result: RescueResult) -> None:
    copy = result.copy
    origin = "the delayed standby" if result.backup is None else f"backup {result.backup}"
    content = "not created (dry run)" if copy.rows is None else f"rows: {copy.rows:,}"
    echo(f"table    {result.table}")
    echo(f"event    {_describe(result.event)}")
    for event in reversed(result.other_events[-_MAX_LISTED:]):
        echo(f"ignored  {_describe(event)} (select it with --xid {event.xid})")
    echo(f"source   {origin}, on {result.node}")
    echo(f"copy     {format_name(copy.schema, copy.name)}, owner {copy.owner}, {content}")
    if copy.rows is not None:
        echo("NOTE: Drop the copy when you are done. Only a superuser can drop a schema that a rescue created.")
        echo("NOTE: Run the SQL below as the table's owner, not as a superuser. It fires the table's triggers again.")
    for note in copy.notes:
        echo(f"NOTE: {note}")
    for description in result.dropped_objects:
        echo(f"NOTE: The DROP also removed {description}.")
    cascades = result.cascades
    causes = [f"{c.table}: {c.cause}. {c.note or ''}".rstrip() for c in cascades]
    _print_section("Rows of these tables may have been removed or changed too, and are not in the copy:", causes)
    _print_section("To copy those tables too, run:", (c.command for c in cascades))
    _print_section("To list the rows that cascaded, run this before you put any back:", (c.find_sql for c in cascades))
    _print_section("To put the rows back, check the copy and run:", copy.restore_sql)
    if any(cascade.command for cascade in cascades):
        echo("Then run the SQL that the other commands have printed, for referenced tables first.")
    _print_section("To undo SET NULL and SET DEFAULT, run in the same session:", (c.repair_sql for c in cascades))


def _print_section(title: str, lines: Iterable[str | None]) -> None:
    if present := [f"  {line}" for line in lines if line is not None]:
        echo(f"\n{title}")
        echo("\n".join(present), wrap=False)


def _describe(event: TableEvent) -> str:
    from holdfast.features.backup.planning import format_time
    from holdfast.features.backup.rescue.types import EventKind

    kind = "first later commit" if event.kind is EventKind.TIME else event.kind
    more = ", ..." if len(event.partitions) > _MAX_LISTED else ""
    scope = f" of only {', '.join(event.partitions[:_MAX_LISTED])}{more}" if event.partitions else ""
    return f"{kind}{scope} by transaction {event.xid}, committed at {format_time(round(event.committed_ms))}"
