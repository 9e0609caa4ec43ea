"""``holdfast explain``: the tables by which the cluster is led."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict
from datetime import UTC, datetime
from itertools import groupby
from pathlib import Path
from typing import TYPE_CHECKING

import click

from holdfast.cli.connection import run_with_cluster
from holdfast.cli.exit_status import EXIT_FAILED
from holdfast.cli.output import directory_option, echo, json_option, print_json

if TYPE_CHECKING:
    from holdfast.incident.failover_history import FailoverHistory, HistoryEntry

_TITLES = {
    "cluster": "What a voter does about the register: phase of the epoch, what it sees",
    "node": "What an agent does about its own PostgreSQL: what it is, what it ought to be",
    "verdict": "What an observer holds of the primary: rules in the order in which they are tried, the verdict of each",
    "outcome": "What is said of a transaction: number, the outcome, the rule that decides it",
}


@click.command()
@click.option("--last", is_flag=True, help="Tell the last failover or switchover instead: who did what, and why.")
@directory_option
@json_option
@click.pass_context
def explain(ctx: click.Context, last: bool, directory: Path, as_json: bool) -> None:
    """Print every rule of the leadership protocol: what is seen, which rule fires, and why.

    With --last it tells what happened in the last change of leadership of the cluster of --dir, from its journal, or
    from what the agents remember while the store is away. Exit status 1 if there has been none.
    """
    if last:
        ctx.exit(_explain_last(directory, as_json))
    from holdfast.ops.rule_tables import list_rules

    rule_rows = list_rules()
    if as_json:
        print_json([asdict(row) for row in rule_rows])
        return
    state, input_width, rule = (
        max(len(getattr(row, column)) for row in rule_rows) for column in ("state", "input", "rule")
    )
    for table, table_rows in groupby(rule_rows, key=lambda row: row.table):
        echo(f"{_TITLES.get(table, table)}\n")
        for row in table_rows:
            echo(f"  {row.state:{state}}  {row.input:{input_width}}  {row.rule:{rule}}  {row.description}")
        echo("")


def _explain_last(directory: Path, as_json: bool) -> int:
    from holdfast.ops.failover_check import read_last_failover

    history, from_dcs = run_with_cluster(directory, read_last_failover)
    if as_json:
        print_json(
            {"source": "store" if from_dcs else "agents", "history": None if history is None else asdict(history)}
        )
    elif history is None:
        echo("Nobody has taken over from anybody yet.")
    else:
        _print_history(history, from_dcs)
    return EXIT_FAILED if history is None else 0


def _print_history(history: FailoverHistory, from_dcs: bool) -> None:
    began = datetime.fromtimestamp(history.began_at_ms / 1000, UTC)
    echo(history.headline)
    echo(f"It began on {began:%Y-%m-%d} at {began:%H:%M:%S.%f}"[:-3] + " UTC.")
    if not from_dcs:
        echo("The store does not answer: this is what the agents that answer remember.")
    echo("")
    print_timeline(history.entries)
    echo("")
    for name, text in (
        ("opened_ms", "an epoch was open"),
        ("chosen_ms", "a candidate was chosen"),
        ("promoted_ms", "it had left recovery"),
        ("serving_ms", "it served writes"),
        ("rejoined_ms", f"{history.old_primary} was back as a standby"),
    ):
        value = getattr(history, name)
        echo(
            f"{'-' if value is None else _format_offset(value):>10}  {text if value is not None else 'not yet: ' + text}"
        )


def print_timeline(lines: Sequence[HistoryEntry]) -> None:
    """What happened, line by line, each with the rule and the evidence that led to it."""
    source_width = max(len(line.source) for line in lines)
    for line in lines:
        echo(f"{_format_offset(line.offset_ms):>10}  {line.source:{source_width}}  {line.message}")
        for detail in _format_details(line):
            echo(f"{'':{source_width + 14}}{detail}")


def _format_details(line: HistoryEntry) -> list[str]:
    rule = [f"rule {line.rule}: {line.rule_description}"] if line.rule and line.rule_description else []
    return [*rule, *line.evidence]


def _format_offset(ms: int) -> str:
    return f"+{ms} ms" if ms < 10_000 else f"+{ms / 1000:.1f} s"
