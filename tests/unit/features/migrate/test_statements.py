"""The transactions of a file."""

import pytest

from holdfast.features.migrate.statements import abbreviate, can_format, list_settings, read_transactions, split_script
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
        ("BEGIN; PREPARE TRANSACTION 'x'", "prepared"),
        ("DISCARD ALL", "DISCARD"),
        ("SAVEPOINT s", "needs a transaction block"),
        ("-- holdfast: batch\nSELECT 1", "line 2: only UPDATE"),
        ("SELECT 1;\nSELECT 2;\n-- holdfast: direct", "line 2: .*misplaced"),
        ("SELECT -- holdfast: direct\n1", "misplaced"),
        ("\nBEGIN;\nSELECT 1", "line 2"),
        ("SELECT 1;\0DROP TABLE t", "zero byte"),
    ],
)
def test_unsupported_file_is_refused(script: str, message: str) -> None:
    with pytest.raises(MigrationRefusedError, match=message):
        read_transactions(script)


def test_password_is_not_shown() -> None:
    assert "hunter2" not in abbreviate("ALTER ROLE r PASSWORD 'hunter2'")


def test_long_statement_is_cut_at_the_width() -> None:
    assert [abbreviate(sql, 8) for sql in ("SELECT\n 1", "SELECT 12")] == ["SELECT 1", "SELEC..."]
    assert len(abbreviate("SELECT secret" + ", a" * 500)) == 100
    block, single = read_transactions("BEGIN; END; BEGIN; SELECT 1; SELECT 2;\nSELECT 3; END; SELECT 4")
    assert (block.line, block.describe(), single.describe()) == (1, "SELECT 1 (and 2 more)", "SELECT 4")


@pytest.mark.parametrize(
    ("sql", "properties"),
    [
        ("SET client_encoding = 'UTF8'", "is_setting"),
        ("RESET standard_conforming_strings", "is_setting"),
        ("SELECT pg_catalog.set_config('a', 'b', false)", "is_setting takes_snapshot"),
        ("SELECT set_config('a', f(), false)", "takes_snapshot runs_code is_procedural"),
        ("COPY t FROM '/file'", "takes_snapshot runs_code"),
        ("SET CONSTRAINTS ALL IMMEDIATE", "runs_code"),
        ("COMMENT ON TABLE t IS 'client_encoding'", "takes_snapshot"),
    ],
)
def test_statement_is_classified(sql: str, properties: str) -> None:
    ((statement,),) = (transaction.statements for transaction in read_transactions(sql))
    names = ("is_setting", "takes_snapshot", "runs_code", "is_procedural")
    assert [name for name in names if getattr(statement, name)] == properties.split()


def test_only_code_outside_a_block_may_commit_itself() -> None:
    script = "DO 'BEGIN COMMIT; END'; CALL p(); DO 'BEGIN END'; SELECT 'commit;'; BEGIN; CALL p(); END"
    assert [transaction.may_commit_itself for transaction in read_transactions(script)] == [True] * 2 + [False] * 3


def test_expression_that_the_deparser_would_change_is_recognized() -> None:
    statements = split_script("SELECT   a OR b; SELECT (a OR b) IS NULL")
    assert [can_format(statement.node) for statement in statements] == [True, False]
