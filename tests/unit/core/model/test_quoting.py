"""Quoting of hostile names and values (PostgreSQL manual, "Lexical Structure")."""

import pytest

from holdfast.core.model.quoting import (
    escape_for_terminal,
    format_name,
    quote_identifier,
    quote_literal,
    quote_regclass,
    replace_controls,
    shorten,
)


@pytest.mark.parametrize(
    ("text", "identifier", "literal", "name"),
    [
        ("plain", '"plain"', "'plain'", "plain"),
        ("a.b", '"a.b"', "'a.b'", '"a.b"'),
        ("a\"b'c", '"a""b\'c"', "'a\"b''c'", '"a""b\'c"'),
        ("a\\b", '"a\\b"', "E'a\\\\b'", "a\\b"),
        ("a\n\\", 'U&"a\\000a\\\\"', "E'a\\n\\\\'", 'U&"a\\000a\\\\"'),
        ("\x1b", 'U&"\\001b"', "E'\\u001b'", 'U&"\\001b"'),
    ],
)
def test_text_stays_one_token_on_one_line(text: str, identifier: str, literal: str, name: str) -> None:
    assert (quote_identifier(text), quote_literal(text), format_name(text)) == (identifier, literal, name)


def test_null_and_relation_names_are_constants() -> None:
    assert (quote_literal(None), quote_regclass("s", 'a"\n')) == ("NULL", 'E\'"s"."a""\\n"\'')


def test_terminal_keeps_only_tabs_and_newlines() -> None:
    assert (escape_for_terminal("\t\n\r\x1b"), replace_controls("\t\n\r\x1b")) == ("\t\n\\r\\u001b", "\t\n  ")


def test_shortened_text_stays_within_the_limit() -> None:
    assert [shorten(text, 5) for text in ("abcde", "abcdef")] == ["abcde", "ab..."]
