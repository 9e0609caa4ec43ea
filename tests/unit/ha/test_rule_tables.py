"""Consistency of the documentation with the rule tables."""

import os
from pathlib import Path

from holdfast.cluster.rule_descriptions import describe_rule
from holdfast.ha.rules import NODE_RULES
from holdfast_lab.rule_tables import list_rules, render_state_diagram

PAGE = Path(__file__).parents[3] / "docs" / "internals" / "protocol.md"
BEGIN, END = "<!-- diagram -->\n", "<!-- /diagram -->"


def test_documented_diagram_matches_rule_tables() -> None:
    """Set HOLDFAST_REWRITE=1 to regenerate the diagram."""
    text = PAGE.read_text()
    before, rest = text.split(BEGIN)
    _, after = rest.split(END)
    drawn = f"{before}{BEGIN}```text\n{render_state_diagram()}```\n{END}{after}"
    if os.environ.get("HOLDFAST_REWRITE") == "1":
        PAGE.write_text(drawn)
    assert PAGE.read_text() == drawn


def test_every_rule_has_a_description() -> None:
    assert all(describe_rule(row.rule) == row.description != "" for row in list_rules())
    assert set(NODE_RULES) <= {row.rule for row in list_rules()}
    assert describe_rule("no.such.rule") is None
