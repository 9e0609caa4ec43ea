"""The transactions of a file, and the sizes of batches."""

import pytest

from holdfast.features.migrate.pacing_rules import choose_batch_rows, choose_pause_ratio, estimate_p99_ms
from holdfast.features.migrate.statements import abbreviate, list_settings, read_transactions
from holdfast.features.migrate.types import MigrationRefusedError

SCRIPT = """-- Änderung
SELECT ';
-- holdfast: batch
' /* ; */;;
-- holdfast: direct
BEGIN READ ONLY; SET a.b = 1; SELECT 2; ABORT;
COMMIT;
-- holdfast: contract
CREATE FUNCTION f() RETURNS int BEGIN ATOMIC SELECT 1; END;
SELECT 3 -- end
"""


def test_file_is_divided_as_psql_runs_it() -> None:
    transactions = read_transactions(SCRIPT)
    found = [(t.line, len(t.statements), set(t.directives)) for t in transactions]
    assert found == [(2, 1, set()), (6, 2, {"direct"}), (9, 1, {"contract"}), (10, 1, {"contract"})]
    assert transactions[-1].statements[0].text == "SELECT 3"
    assert list_settings(transactions) == ["BEGIN READ ONLY", "SET a.b = 1", "ROLLBACK"]


@pytest.mark.parametrize(
    ("script", "message"),
    [
        ("SELECT 'é';\n\\i other.sql", "line 2: syntax error"),
        ("BEGIN; SELECT 1", "Add COMMIT"),
        ("BEGIN; COMMIT AND CHAIN", "chained"),
        ("COPY t FROM STDIN", "Use INSERT"),
        ("LOCK t", "needs a transaction block"),
        ("SET standard_conforming_strings = off", "standard-conforming"),
        ("SET NAMES 'latin1'", "UTF-8"),
        ("BEGIN;\n-- holdfast: batch\nDELETE FROM t; COMMIT", "cannot be divided"),
        ("-- holdfast: contarct\nDROP TABLE t", "is unknown"),
        ("DROP TABLE t; -- holdfast: contract\nSELECT 1", "misplaced"),
        ("SELECT 1;\0DROP TABLE t", "zero byte"),
    ],
)
def test_unsupported_file_is_refused(script: str, message: str) -> None:
    with pytest.raises(MigrationRefusedError, match=message):
        read_transactions(script)


def test_password_is_not_shown() -> None:
    assert "hunter2" not in abbreviate("ALTER ROLE r PASSWORD 'hunter2'")


def test_batches_grow_when_round_trips_are_slow() -> None:
    rows = 100
    for _ in range(20):
        rows = choose_batch_rows(rows, work_s=0.2 + rows / 10_000, overhead_s=0.8, target_s=0.05)
    assert 5000 < rows < 7000


def test_batches_follow_their_duration_and_the_clients_latency() -> None:
    assert [choose_batch_rows(1000, work_s, 0, 0.05) for work_s in (0.001, 0.0625, 99)] == [2000, 800, 500]
    counts = [90, 0, 0, 0, 0, 0, 0, 10]
    assert (estimate_p99_ms(counts), estimate_p99_ms(counts, own_count=10), estimate_p99_ms([5])) == (100, 0, None)
    assert [choose_pause_ratio(4, p99_ms, 100, 100) for p99_ms in (250, 100, 10, None)] == [8, 3.88, 3.88, 3.88]
