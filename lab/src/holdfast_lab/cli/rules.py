"""``holdfast lab rules``."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict
from itertools import groupby
from typing import TYPE_CHECKING

import click

from holdfast.cli.output import echo, json_option, print_json

if TYPE_CHECKING:
    from holdfast.incident.failover_history import HistoryEntry

_TITLES = {
    "cluster": "Changes of the cluster state: epoch phase, observation, rule",
    "node": "Actions on the local PostgreSQL server: observed state, goal state, rule",
    "health": "Health assessment of the primary: order of evaluation, result, rule",
    "outcome": "Transaction outcomes: order of evaluation, outcome, rule",
}


@click.command()
@json_option
def rules(as_json: bool) -> None:
    """Print the decision rules of the failover protocol.

    Events name the rule that caused them. To see the rules applied in the last failover, run `holdfast incident show`.
    """
    from holdfast.cluster.ops.rule_tables import list_rules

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


def print_timeline(lines: Sequence[HistoryEntry]) -> None:
    """Print an incident's events, each with its rule and evidence."""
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
