"""Decision tables with named rows, and the facts in a decision's text."""

import re
from collections.abc import Mapping

import pytest


def cases(names: str, rows: Mapping[str, object]) -> pytest.MarkDecorator:
    """Run a test once for each row. The key says what distinguishes the row."""
    return pytest.mark.parametrize(names, list(rows.values()), ids=list(rows))


def list_numbers(text: object) -> list[int]:
    """Return the numbers in a message, except those in names such as ``n1``."""
    return [int(number.replace(",", "")) for number in re.findall(r"(?<![\w/])-?\d+(?:,\d{3})*(?![\w/])", str(text))]


def list_names(text: object) -> str:
    """Return the nodes and witnesses that a message names, in order and separated by spaces."""
    return " ".join(re.findall(r"\b[nw]\d\b", str(text)))
