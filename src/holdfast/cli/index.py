"""``holdfast index``: indexes that would spare statements their worst work, built when somebody says so."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import asdict
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING

import click

from holdfast.cli.clusters import with_cluster
from holdfast.cli.output import Bars, as_typed, directory_option, echo, json_option, print_json
from holdfast.core.words import plural

if TYPE_CHECKING:
    from holdfast.core.indexing.building import BuildLook
    from holdfast.local.cluster import LocalCluster
    from holdfast.local.indexes import Suggestion


@click.group()
def index() -> None:
    """List and build indexes that stopped statements miss, and remove what is left of a build.

    The agent of the primary stops what runs for longer than its class may (`statement_max_ms`). What it has to stop
    again it makes a plan of, without running it, and names the index that would spare it the reading of a whole table.
    """


@index.command("list")
@directory_option
@json_option
def list_indexes(directory: Path, as_json: bool) -> None:
    """Show the suggested indexes, the newest first, and what is left of builds that did not end."""
    from holdfast.local.indexes import read_indexes

    found = with_cluster(directory, read_indexes)
    if as_json:
        suggestions = [{**asdict(each), "gain": round(each.index.gain, 1)} for each in found.suggestions]
        left = [{"database": database, **asdict(one)} for database, some in found.leftovers.items() for one in some]
        print_json({"suggestions": suggestions, "leftovers": left})
        return
    for suggestion in found.suggestions:
        echo("\n".join(_lines(suggestion)))
    for database, leftovers in found.leftovers.items():
        for leftover in leftovers:
            words = f"{database}.{leftover} is left of a build that did not end, and slows writes down"
            echo(as_typed(f"{words}: `holdfast index drop-invalid`"))
    if not found.suggestions and not found.leftovers:
        echo("no statement that was stopped is known to miss an index")


@index.command("build")
@click.argument("statement", metavar="ID")
@directory_option
@json_option
def build(statement: str, directory: Path, as_json: bool) -> None:
    """Build the index that was suggested for a statement, while everybody goes on reading and writing.

    Ctrl-C ends it and removes what there is of it. It gives up by itself if somebody wants the table for himself
    (ALTER TABLE, say), behind whom all writers would queue.
    """
    from holdfast.local.indexes import build_index

    bars = Bars(hidden=as_json)

    def tell(look: BuildLook) -> None:
        bars.show(look.phase, look.done, look.total)

    async def built(cluster: LocalCluster) -> tuple[str, int]:
        try:
            return await build_index(cluster, statement, tell)
        finally:
            bars.end()

    name, took_ms = with_cluster(directory, built)
    if as_json:
        print_json({"name": name, "took_ms": took_ms})
    else:
        echo(f"{name} is built, in {took_ms / 1000:.1f} s")


@index.command("drop-invalid")
@directory_option
@json_option
def drop_invalid(directory: Path, as_json: bool) -> None:
    """Remove what is left of builds that did not end; indexes that others began are left alone."""
    from holdfast.local.indexes import drop_leftovers

    dropped = with_cluster(directory, drop_leftovers)
    if as_json:
        print_json({"dropped": dropped})
    else:
        echo("\n".join(f"{name} is removed" for name in dropped) or "nothing is left of any build")


def _lines(found: Suggestion) -> Iterator[str]:
    wanted = found.index
    since = datetime.fromtimestamp(found.at_ms / 1000).astimezone()
    yield f"{found.id}  {found.standing.value:8}  since {since:%Y-%m-%d %H:%M:%S %Z}  {found.statement}"
    how = "as the planner says" if wanted.is_verified else "estimated, not verified: the extension hypopg is not there"
    yield f"              {wanted.database}: {wanted.place}, {wanted.gain:.0f} times cheaper ({how})"
    yield f"              stopped {plural(found.stopped, 'time')}; it takes about {wanted.size_bytes / 1024**2:.0f} MB"
