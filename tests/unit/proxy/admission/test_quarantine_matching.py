"""Recognition of a quarantined query in the possibly truncated text of pg_stat_activity."""

import pytest

from holdfast.core.model.quarantine import QuarantinedQuery, QuarantineState
from holdfast.core.quarantine_rules import is_execution_of
from holdfast.core.sql.fingerprint import fingerprint

COLUMNS = ", ".join(f"column_{number}" for number in range(100))


@pytest.mark.parametrize(
    ("quarantined", "running", "max_text_bytes", "expected"),
    [
        ("SELECT f(1)", "select f(2)", 1024, True),
        ("SELECT f(1)", "SELECT g(1)", 1024, False),
        (f"SELECT {COLUMNS} FROM a", f"SELECT {COLUMNS} FROM b", 1024, False),
        ("SELECT 'x' FROM a", f"SELECT '{COLUMNS}' FROM b", 1024, False),
        (f"SELECT {COLUMNS * 9} FROM a", f"SELECT {COLUMNS * 9} FROM a", 8192, True),
    ],
    ids=["same", "different", "same-columns", "long-literal", "truncated-after-fingerprint"],
)
def test_only_the_fingerprint_matches(quarantined: str, running: str, max_text_bytes: int, expected: bool) -> None:
    known = fingerprint(quarantined.encode())
    query = QuarantinedQuery(known.id, known.text, (1,), QuarantineState.PROBATION, "quarantine.memory", 1, 0, 0)
    assert is_execution_of(query, running.encode()[: max_text_bytes - 1], max_text_bytes) is expected
