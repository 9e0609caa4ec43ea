"""Lines and tables at the widths at which their layout changes."""

import pytest

from holdfast.cli.layout import format_table, wrap_text


@pytest.mark.parametrize(
    ("text", "width", "lines"),
    [
        ("one two three", 13, ["one two three"]),
        ("one two three", 12, ["one two", "    three"]),
        (" one two three four", 14, [" one two three", "     four"]),
        ("name  one two three", 12, ["name  one", "      two", "      three"]),
        ("name  one two", 11, ["name  one", "    two"]),
        ("please run `a b c d`", 12, ["please run", "   `a b c d`"]),
        ("please unbreakable", 8, ["please", "  unbreakable"]),
        ("name  unbreakable", 12, ["name  unbreakable"]),
    ],
)
def test_line_continues_under_its_last_column_or_indented(text: str, width: int, lines: list[str]) -> None:
    assert wrap_text(text, width).splitlines() == lines


@pytest.mark.parametrize(
    ("width", "lines"),
    [
        (12, [">NN  AA  BBB", ">n1   1  b"]),
        (11, [">NN AA BBB", ">n1  1 b"]),
        (10, [">NN AA BBB", ">n1  1 b"]),
        (9, [">NN  AA", ">n1   1", ">NN  BBB", ">n1  b"]),
        (2, [">NN  AA", ">n1   1", ">NN  BBB", ">n1  b"]),
    ],
)
def test_table_narrows_its_gaps_before_it_is_split(
    monkeypatch: pytest.MonkeyPatch, width: int, lines: list[str]
) -> None:
    monkeypatch.setenv("COLUMNS", str(width))
    assert format_table([("NN", "AA", "BBB"), ("n1", "1", "b")], right=(1,), indent=">") == lines
