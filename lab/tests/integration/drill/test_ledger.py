"""Ledger clients against a real PostgreSQL: their records match the tables."""

from pathlib import Path

import psycopg
import pytest
from psycopg import sql

from holdfast_lab.drill.checks.lost_transactions import compute_expected_tables
from holdfast_lab.drill.load.history import WriteOutcome
from holdfast_lab.drill.load.ledger import TRANSACTION_KINDS, LedgerTransaction
from holdfast_lab.drill.load.workload import Workload
from lab.tests.integration.drill.test_workload import QUICK, until
from tests.support.drill.servers import Server

pytestmark = pytest.mark.live


def acknowledged(workload: Workload) -> list[LedgerTransaction]:
    return [
        t for client in workload.ledger_clients for t in client.transactions if t.outcome is WriteOutcome.ACKNOWLEDGED
    ]


async def content(dsn: str, schema: str, table: str) -> list[tuple[str | None, ...]]:
    """Return all rows of the table in text format."""
    async with await psycopg.AsyncConnection.connect(dsn, autocommit=True) as connection:
        cursor = await connection.execute(sql.SQL("SELECT * FROM {}").format(sql.Identifier(schema, table)))
        result = cursor.pgresult
        assert result is not None
        cells = [[result.get_value(n, i) for i in range(result.nfields)] for n in range(result.ntuples)]
        return sorted((tuple(None if c is None else c.decode() for c in row) for row in cells), key=str)


async def test_tables_match_ledger(open_path: Path, bin_dir: Path) -> None:
    server = Server(open_path, "n1", bin_dir)
    server.init()
    with (server.data / "postgresql.conf").open("a") as settings:
        settings.write("max_prepared_transactions = 20\n")
    workload = Workload(
        server.dsn,
        server.dsn,
        run_id="t2",
        writers=1,
        readers=0,
        idle=0,
        ledger_clients=4,
        rate_per_s=10,
        timeouts=QUICK,
    )
    try:
        await server.start()
        await workload.setup()
        await workload.start()
        await until(
            lambda: (
                len(acknowledged(workload)) >= 60 and {t.kind for t in acknowledged(workload)} == set(TRANSACTION_KINDS)
            )
        )
        await workload.stop()
        recorded = [t for client in workload.ledger_clients for t in client.transactions]
        assert [t for t in recorded if t.outcome is not WriteOutcome.ACKNOWLEDGED] == []
        assert {t.timeline for t in recorded} == {1}
        assert len({t.xid for t in recorded}) == len(recorded)
        for table, expected in compute_expected_tables(recorded).items():
            rows = sorted((tuple(row.values()) for row in expected.values()), key=str)
            assert await content(server.dsn, workload.schema, table) == rows
        assert await server.sql("SELECT gid FROM pg_prepared_xacts") == []
    finally:
        await workload.close()
        server.kill()


async def test_client_stops_when_its_earlier_write_is_missing(open_path: Path, bin_dir: Path) -> None:
    server = Server(open_path, "n1", bin_dir)
    server.init()
    with (server.data / "postgresql.conf").open("a") as settings:
        settings.write("max_prepared_transactions = 20\n")
    workload = Workload(
        server.dsn,
        server.dsn,
        run_id="t3",
        writers=1,
        readers=0,
        idle=0,
        ledger_clients=1,
        rate_per_s=10,
        timeouts=QUICK,
    )
    try:
        await server.start()
        await workload.setup()
        await workload.start()
        await until(lambda: len(acknowledged(workload)) >= 3)
        await server.sql(f"DELETE FROM {workload.schema}.progress")
        await until(lambda: workload.ledger_clients[0].transactions[-1].outcome is WriteOutcome.ERROR)
        last = workload.ledger_clients[0].transactions[-1]
        await workload.stop()
        assert workload.ledger_clients[0].transactions[-1] is last
        assert (last.xid, last.changes) == (0, [])
    finally:
        await workload.close()
        server.kill()
