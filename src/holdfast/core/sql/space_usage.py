"""Detection of statements that add data, or that free space. Only the first `LONG_SQL_BYTES` of a text are read.

Functions that write, and statements prepared with SQL ``PREPARE``, are not detected.
"""

from __future__ import annotations

import re
from typing import Final

from holdfast.core.sql.lexer import LONG_SQL_BYTES, Statement
from holdfast.core.sql.script import analyze

_ADDING: Final = ("insert", "update", "merge", "create", "refresh", "reindex", "cluster", "call", "do")
_FREEING: Final = ("delete", "truncate", "drop", "vacuum")
_CANDIDATE: Final = re.compile(rf"\b(?:{'|'.join(_ADDING)}|into|copy|full)\b".encode(), re.IGNORECASE)
_ANALYZE: Final = re.compile(rb"\banaly[sz]e\b", re.IGNORECASE)
"""The option of EXPLAIN, which can also be quoted."""
_PLAIN_WRITE: Final = re.compile(rb"\s*(?:insert|update)\b", re.IGNORECASE)


def adds_data(sql: bytes) -> bool:
    """Return whether any statement of the text can be expected to enlarge a table or an index."""
    sql = sql[:LONG_SQL_BYTES]
    if _PLAIN_WRITE.match(sql):
        return True
    return _CANDIDATE.search(sql) is not None and any(map(_adds_data, analyze(sql).possible_statements))


def frees_space(sql: bytes) -> bool:
    """Return whether the text removes data, and adds none."""
    statements = analyze(sql[:LONG_SQL_BYTES]).possible_statements
    removes = any(s.word(0) in _FREEING or (s.word(0) == "with" and s.has_word("delete")) for s in statements)
    return removes and not adds_data(sql)


def _adds_data(statement: Statement) -> bool:
    words = [statement.word(index) for index in range(len(statement.tokens))]
    match words[0]:
        case "copy":
            return bool(statement.name(1)) and "to" not in words  # the TO after a long query may be cut off
        case "vacuum":
            return "full" in words
        case "explain" if not _ANALYZE.search(statement.sql):
            return False
        case "explain" if "create" in words:
            return True
        case "select" | "with" | "explain":
            # Unlike UPDATE, the locking clauses FOR UPDATE and FOR NO KEY UPDATE have no SET.
            return "into" in words or ("update" in words and "set" in words)
        case first:
            return first in _ADDING
