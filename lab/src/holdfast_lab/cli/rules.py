"""``holdfast lab rules``."""

from dataclasses import asdict
from itertools import groupby

import click

from holdfast.cli.output import echo, json_option, print_json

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

    Events name the rule that caused them. To see the rules applied in the last failover, run
    `holdfast incident show --details`.
    """
    from holdfast_lab.rule_tables import list_rules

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
