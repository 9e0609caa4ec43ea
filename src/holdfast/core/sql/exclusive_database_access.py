"""Detection of statements that fail while other sessions, even idle ones, are connected to a database."""

from __future__ import annotations

from typing import Final

from holdfast.core.sql.lexer import LONG_SQL_BYTES, Statement, TokenKind
from holdfast.core.sql.script import analyze

_KEYWORD: Final = b"database"


def find_exclusive_database(sql: bytes) -> str | None:
    """Return the database that `sql` drops, renames, moves or uses as a template, if any."""
    if len(sql) > LONG_SQL_BYTES or _KEYWORD not in sql.lower():
        return None
    statements = analyze(sql).possible_statements
    return next((name for statement in statements if (name := _get_exclusive_database(statement))), None)


def may_terminate_others(sql: bytes) -> bool:
    """Return whether `sql` may terminate the sessions of a database. It fails at the first one of a superuser."""
    lowered = sql[:LONG_SQL_BYTES].lower()
    return b"pg_terminate_backend" in lowered and b"pg_stat_" in lowered


def _get_exclusive_database(statement: Statement) -> str:
    if statement.word(1) != "database":
        return ""
    match statement.word(0):
        case "drop":
            return statement.name(4 if (statement.word(2), statement.word(3)) == ("if", "exists") else 2)
        case "alter" if statement.word(3) == "rename" or statement.has_word("tablespace"):
            return statement.name(2)
        case "create":
            words = [token.text if token.kind is TokenKind.WORD else "" for token in statement.tokens]
            if "template" in words[3:]:
                index = words.index("template", 3) + 1
                has_equals = index < len(words) and statement.tokens[index] == (TokenKind.SYMBOL, "=")
                return statement.name(index + has_equals)
    return ""
