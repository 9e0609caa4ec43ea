"""Reading of migration files, and the pacing rules."""

from __future__ import annotations

import pytest

from holdfast.migrate.backfill import freeze_time
from holdfast.migrate.pacing_rules import choose_batch_rows, choose_pause_ratio, estimate_p99_ms
from holdfast.migrate.statements import DmlStatement, Sql, abbreviate, read_statements, split_column_constraints
from holdfast.migrate.types import MigrationRefusedError


def test_file_is_split_with_lines_blocks_and_settings() -> None:
    script = """-- é; a comment
        SET search_path = a; SET lock_timeout = 0;
        BEGIN;
        SET LOCAL work_mem = '1MB';
        DO $x$ BEGIN
          PERFORM ';'; END $x$;
        COMMIT;
        -- holdfast: direct
        SELECT 'ü' /*a='b'*/ -- end"""
    assert [(str(s.sql)[:10], s.line, s.block, s.settings, s.is_direct) for s in read_statements(script)] == [
        ("DO $x$ BEG", 5, 3, ("SET search_path = a", "SET work_mem = '1MB'"), False),
        ("SELECT 'ü'", 9, 0, ("SET search_path = a",), True),
    ]


@pytest.mark.parametrize(
    ("script", "reason"),
    [
        ("\\set ON_ERROR_STOP on\nSELECT 1", "psql meta-commands"),
        ("COPY t FROM stdin;\n1\n\\.", "inline data"),
        ("BEGIN; SELECT 1", "has no COMMIT"),
        ("SET LOCAL search_path = a; SELECT 1", "no effect outside a transaction"),
        ("BEGIN; ROLLBACK", "only BEGIN and COMMIT"),
        ("BEGIN ISOLATION LEVEL SERIALIZABLE; COMMIT", "transaction modes"),
    ],
)
def test_unsupported_input_is_refused(script: str, reason: str) -> None:
    with pytest.raises(MigrationRefusedError, match=reason):
        read_statements(script)


def test_messages_omit_passwords() -> None:
    assert abbreviate("ALTER ROLE a\n PASSWORD 'x'") == "ALTER ROLE a PASSWORD ?"


def test_column_constraints_become_table_constraints() -> None:
    action = (
        "ADD c int CONSTRAINT f REFERENCES p ON DELETE SET NULL NOT DEFERRABLE DEFAULT 1 UNIQUE NULLS DISTINCT NOT NULL"
    )
    assert [" ".join(str(part).split()) for part in split_column_constraints(Sql.parse(action))] == [
        "ADD c int DEFAULT 1 NOT NULL",
        "ADD CONSTRAINT f FOREIGN KEY (c) REFERENCES p ON DELETE SET NULL NOT DEFERRABLE",
        "ADD UNIQUE NULLS DISTINCT (c)",
    ]


def test_update_yields_all_assigned_columns() -> None:
    sql = 'UPDATE s."T" x SET a = b IS DISTINCT FROM c, (d, e) = (1, 2) FROM u, v WHERE f RETURNING 1'
    dml = DmlStatement.parse(Sql.parse(sql))
    assert (dml.table, dml.alias, str(dml.condition)) == (("s", "T"), "x", "f")
    assert dml.columns == {"a", "d", "e"}


def test_transaction_time_is_the_same_in_all_batches() -> None:
    frozen = freeze_time(Sql.parse("pg_catalog.now(), now, t.now(), 'now()', LOCALTIMESTAMP(0)"), "T")
    assert str(frozen) == "('T'::timestamptz::timestamptz), now, t.now(), 'now()', ('T'::timestamptz::timestamp(0))"


def test_batches_follow_their_duration_and_the_clients_latency() -> None:
    assert [choose_batch_rows(100, duration_s, 0.05) for duration_s in (0.001, 0.1, 99)] == [200, 50, 1]
    counts = [90, 0, 0, 0, 0, 0, 0, 10]
    assert (estimate_p99_ms(counts), estimate_p99_ms(counts, own_count=10), estimate_p99_ms([5])) == (100, 0, None)
    assert [choose_pause_ratio(4, p99_ms, 100, 100) for p99_ms in (250, 100, 10, None)] == [8, 3.88, 3.88, 3.88]
