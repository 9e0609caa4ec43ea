"""Escaping of user-controlled names in command output."""

import pytest

from holdfast.cli.output import echo
from holdfast.core.model.lost_transactions import LostTransaction, TupleCounts
from holdfast.core.model.lsn import Lsn
from holdfast.core.model.quoting import format_name


def test_terminal_controls_are_escaped_and_line_structure_is_kept(capsys: pytest.CaptureFixture[str]) -> None:
    echo("a\x1b]0;title\x07\r\x9b\u202e\tb\nü")
    assert capsys.readouterr().out == "a\\u001b]0;title\\u0007\\r\\u009b\\u202e\tb\nü\n"


def test_a_formatted_name_is_one_unambiguous_line() -> None:
    assert format_name("app", "public", "odd table") == "app.public.odd table"
    assert format_name("a.b", "c\n") == '"a.b".U&"c\\000a"'


def test_database_name_cannot_impersonate_holdfast_schema() -> None:
    relations = {format_name("postgres.holdfast", "public", "t"): TupleCounts(inserted=1)}
    assert not LostTransaction(7, Lsn(1), "then", relations=relations).is_internal
