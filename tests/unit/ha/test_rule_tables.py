"""What people read of the tables is what the tables say."""

from __future__ import annotations

import os
from pathlib import Path

from holdfast.ha.rules import NODE_RULES
from holdfast.incident.rule_descriptions import describe_rule
from holdfast.ops.rule_tables import list_rules, render_state_diagram

PAGE = Path(__file__).parents[3] / "docs" / "internals" / "protocol.md"
BEGIN, END = "<!-- diagram -->\n", "<!-- /diagram -->"


def test_the_diagram_in_the_docs_is_drawn_from_the_tables() -> None:
    """HOLDFAST_REWRITE=1 draws it anew."""
    text = PAGE.read_text()
    before, rest = text.split(BEGIN)
    _, after = rest.split(END)
    drawn = f"{before}{BEGIN}```mermaid\n{render_state_diagram()}```\n{END}{after}"
    if os.environ.get("HOLDFAST_REWRITE") == "1":
        PAGE.write_text(drawn)
    assert PAGE.read_text() == drawn


def test_every_rule_says_what_it_is_for() -> None:
    assert all(describe_rule(row.rule) == row.description != "" for row in list_rules())
    assert set(NODE_RULES) <= {row.rule for row in list_rules()}
    assert describe_rule("no.such.rule") is None
