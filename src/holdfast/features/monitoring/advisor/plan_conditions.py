"""Parser for the Filter of a scan in ``EXPLAIN (VERBOSE)`` output.

PostgreSQL qualifies every column with its table alias and parenthesizes every term. A term that is not recognized
counts as unindexable.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum, auto
from itertools import pairwise
from typing import Final

from holdfast.core.sql.lexer import SqlToken, TokenKind, split_standard


class PredicateKind(Enum):
    """Comparison that a B-tree index can serve."""

    EQUAL = auto()
    IN_LIST = auto()
    IS_NULL = auto()
    RANGE = auto()


@dataclass(frozen=True, slots=True)
class ColumnPredicate:
    """Condition on one column. ``cast`` is the type that the column is cast to, if any."""

    column: str
    kind: PredicateKind
    cast: str = ""


@dataclass(frozen=True, slots=True)
class ScanFilter:
    """Conjunction of column predicates and ``unindexable_count`` other terms."""

    predicates: tuple[ColumnPredicate, ...] = ()
    unindexable_count: int = 0


LENGTH_MAX: Final = 5000
"""Longest filter that is parsed, to bound the agent's CPU time."""

_Tokens = Sequence[SqlToken]

_OPERATORS: Final = {
    "=": PredicateKind.EQUAL,
    "<": PredicateKind.RANGE,
    ">": PredicateKind.RANGE,
    "<=": PredicateKind.RANGE,
    ">=": PredicateKind.RANGE,
}
_OPERATOR_CHARACTERS: Final = frozenset("+-*/<>=~!@#%^&|`?")
"""PostgreSQL manual, "Operators"."""


def parse_filter(text: str, alias: str) -> ScanFilter:
    """Extract the predicates on the table with the given alias."""
    statements = split_standard(text.encode()) if len(text) <= LENGTH_MAX else ()
    if len(statements) != 1:
        return ScanFilter(unindexable_count=1)
    terms = _split_conjuncts(_strip_parentheses(statements[0].tokens))
    predicates = [_parse_predicate(_strip_parentheses(term), alias) for term in terms]
    indexable = tuple(predicate for predicate in predicates if predicate is not None)
    return ScanFilter(indexable, len(terms) - len(indexable))


def _strip_parentheses(tokens: _Tokens) -> _Tokens:
    while len(tokens) > 1 and _is_symbol(tokens[0], "(") and _find_closing_parenthesis(tokens) == len(tokens) - 1:
        tokens = tokens[1:-1]
    return tokens


def _find_closing_parenthesis(tokens: _Tokens) -> int:
    depth = 0
    for index, token in enumerate(tokens):
        depth += _is_symbol(token, "(") - _is_symbol(token, ")")
        if depth == 0:
            return index
    return len(tokens)


def _split_conjuncts(tokens: _Tokens) -> list[_Tokens]:
    """Split at top-level AND."""
    terms: list[_Tokens] = []
    begin = depth = 0
    for index, token in enumerate(tokens):
        depth += _is_symbol(token, "(") - _is_symbol(token, ")")
        if depth == 0 and token == (TokenKind.WORD, "and"):
            terms.append(tokens[begin:index])
            begin = index + 1
    return [*terms, tokens[begin:]]


def _parse_predicate(term: _Tokens, alias: str) -> ColumnPredicate | None:
    column, cast, rest = _parse_column(term, alias)
    if not column or not rest or _depends_on_row(rest, alias):
        return None
    if rest[0].kind is TokenKind.WORD:
        is_null = [token.text for token in rest] == ["is", "null"]
        return ColumnPredicate(column, PredicateKind.IS_NULL, cast) if is_null else None
    length = next(
        (index for index, t in enumerate(rest) if t.kind is not TokenKind.SYMBOL or t.text not in _OPERATOR_CHARACTERS),
        0,
    )
    kind = _OPERATORS.get("".join(token.text for token in rest[:length]))
    operand = rest[length:]
    if kind is None or not operand or operand[0] == (TokenKind.WORD, "all"):
        return None
    is_list = kind is PredicateKind.EQUAL and operand[0] == (TokenKind.WORD, "any")
    return ColumnPredicate(column, PredicateKind.IN_LIST if is_list else kind, cast)


def _parse_column(term: _Tokens, alias: str) -> tuple[str, str, _Tokens]:
    """Return the leading column of a term ("" if none), its cast and the remaining tokens."""
    if len(term) > 2 and _is_column(term[0], term[1], alias):
        return _decode_name(term[2]), "", term[3:]
    is_cast = len(term) > 7 and _is_symbol(term[0], "(") and [t.text for t in term[4:7]] == [")", ":", ":"]
    if is_cast and _is_column(term[1], term[2], alias):
        end = next((index for index, t in enumerate(term) if index > 6 and t.kind is not TokenKind.WORD), len(term))
        return _decode_name(term[3]), " ".join(token.text for token in term[7:end]), term[end:]
    return "", "", term


def _is_column(table: SqlToken, dot: SqlToken, alias: str) -> bool:
    return table.kind in (TokenKind.WORD, TokenKind.QUOTED) and _decode_name(table) == alias and _is_symbol(dot, ".")


def _depends_on_row(tokens: _Tokens, alias: str) -> bool:
    """Return True if the tokens refer to another column of the table or to a correlated subplan."""
    return (TokenKind.WORD, "subplan") in tokens or any(_is_column(*pair, alias) for pair in pairwise(tokens))


def _decode_name(token: SqlToken) -> str:
    """Re-decode a Latin-1 token as UTF-8. Plans always quote non-ASCII names."""
    return token.text.encode("latin-1").decode(errors="replace")


def _is_symbol(token: SqlToken, symbol: str) -> bool:
    return token.kind is TokenKind.SYMBOL and token.text == symbol
