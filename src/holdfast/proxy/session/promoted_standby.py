"""Protection of the read-only port's connections to a standby that has been promoted.

They stay open for the work in progress, and are read-only by ``default_transaction_read_only``. The proxy does not
treat them as connections to a primary, whose commits it verifies, so a statement must not override that setting.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from holdfast.core.pgwire import messages as m
from holdfast.core.sql.script import analyze

WRITE_ATTEMPT_ERROR: Final = m.error(
    "25006", "cannot leave read-only mode on a standby that has been promoted", hint="Use the read-write port."
)


def may_leave_read_only(texts: Iterable[bytes | None]) -> bool:
    """Return whether any of the texts may select READ WRITE, or assign one of the parameters for it."""
    for sql in filter(None, texts):
        lowered = sql.lower()
        if b"write" not in lowered and b"transaction_read_only" not in lowered:
            continue
        for statement in analyze(sql).possible_statements:
            command = statement.word(0)
            text = statement.sql.lower()
            if command in ("begin", "start", "set", "do") and b"write" in text:
                return True
            if command != "show" and b"transaction_read_only" in text:
                return True
    return False
