"""Recognition of read-only transactions, and of the statements in them that only the primary executes correctly.

PostgreSQL prevents writes in such a transaction, so these tests list the exceptions, unlike the allowlist in
`readonly`. See the PostgreSQL manual, "Hot Standby".
"""

from __future__ import annotations

import re
from enum import IntEnum
from functools import lru_cache
from typing import Final

from holdfast.core.sql.lexer import LONG_SQL_BYTES, TokenKind
from holdfast.core.sql.script import analyze, extract_code, split_statements
from holdfast.core.sql.sqlcommenter import strip_tags


class PrimaryNeed(IntEnum):
    """The degree to which a statement depends on the primary."""

    NONE = 0
    PREFERRED = 1
    """A standby may reject it, or the match is too uncertain to justify an error."""
    REQUIRED = 2
    """A standby would silently give another result, or keep state that the session cannot take along."""


_BEGIN: Final = re.compile(
    r"(?:begin(?: work| transaction)?|start transaction)"
    r"(?:(?: ,)? (?:(?P<mode>read only)|(?:not )?deferrable"
    r"|isolation level (?:read (?:un)?committed|repeatable read)))+"
)
_REQUIRED: Final = re.compile(
    rb"\b(?:pg_(?:try_)?advisory_|pg_stat(?:io)?_|pg_locks\b|pg_sequence(?:s|_last_value)\b|setseed\b|with\s++hold\b"
    rb"|pg_(?:cancel|terminate)_backend\b|pg_reload_conf\b|pg_replication_slots\b)"
)
_PREFERRED: Final = re.compile(
    rb"\b(?:pg_notify|txid_current|pg_current_(?:xact_id|wal_\w++)|pg_export_snapshot|pg_prepared_statements|currval"
    rb"|lastval|log_cnt|is_called|last_value(?!\s*+\()|unlogged|holdfast\.\w++)\b"
)
_PREFERRED_COMMAND: Final = re.compile(
    r"(?:(?:un)?listen|notify|lock|analy[sz]e|execute|load|checkpoint|prepare transaction)\b"
    r"|(?:begin|start|(?:re)?set)\b.*\b(?:write|serializable|snapshot|seed|transaction_read_only)\b",
    re.DOTALL,
)


def begins_read_only(sql: bytes) -> bool:
    """Return whether the first statement begins a read-only transaction at an isolation level that standbys have."""
    if len(sql) > LONG_SQL_BYTES or b"only" not in sql.lower():
        return False
    return any(
        (match := _BEGIN.fullmatch(" ".join(token.text for token in statement.tokens))) and match["mode"]
        for statement in split_statements(sql)[:1]
    )


def rate_code(code: bytes) -> PrimaryNeed:
    """Rate the built-in functions and views that lower-case code names, such as the body of a function."""
    if _REQUIRED.search(code):
        return PrimaryNeed.REQUIRED
    return PrimaryNeed.PREFERRED if _PREFERRED.search(code) else PrimaryNeed.NONE


def rate_statements(sql: bytes) -> tuple[PrimaryNeed, bytes]:
    """Return the need of a client's text, and its lower-case code without comments and string constants."""
    if len(sql) <= LONG_SQL_BYTES:
        return _rate_short(strip_tags(sql))
    if not analyze(sql).is_known:
        return _rate_tokens(sql)
    code = extract_code(sql)
    is_preferred = any(_PREFERRED_COMMAND.match(text.lstrip()) for text in code.decode("latin-1").split(";"))
    return max(rate_code(code), PrimaryNeed(is_preferred)), code


def _rate_tokens(sql: bytes) -> tuple[PrimaryNeed, bytes]:
    facts = analyze(sql)
    statements = facts.possible_statements
    words = (t.text for s in statements for t in s.tokens if t.kind is not TokenKind.STRING or s.word(0) == "do")
    code = " ".join(words).encode("latin-1").lower()
    is_preferred = _PREFERRED.search(sql.lower()) or any(
        _PREFERRED_COMMAND.match(" ".join(token.text for token in statement.tokens).lower()) for statement in statements
    )
    return max(rate_code(code), PrimaryNeed(bool(is_preferred) or not facts.is_known)), code


_rate_short = lru_cache(maxsize=2048)(_rate_tokens)
