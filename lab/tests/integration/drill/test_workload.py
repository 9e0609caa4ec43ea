"""The drill workload against a real PostgreSQL server."""

import asyncio
from collections.abc import Callable
from pathlib import Path

import psycopg
import pytest

from holdfast.core.model.errors import HoldfastError
from holdfast_lab.drill.checks.history_checker import check_history
from holdfast_lab.drill.load.client import classify_error
from holdfast_lab.drill.load.history import WriteOutcome
from holdfast_lab.drill.load.workload import Workload
from holdfast_lab.timeouts import DrillTimeouts
from tests.support.drill.servers import Server
from tests.support.ports import free_port

QUICK = DrillTimeouts(stop_timeout_s=5.0, connect_timeout_s=5)


def workload_on(dsn: str, *, idle: int = 5, read_dsn: str | None = None) -> Workload:
    return Workload(dsn, read_dsn or dsn, run_id="t1", writers=4, readers=1, idle=idle, rate_per_s=0, timeouts=QUICK)


async def until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(60):
        while True:
            if condition():
                return
            await asyncio.sleep(0.01)


async def until_acknowledged(workload: Workload, count: int) -> None:
    await until(lambda: workload.history.acknowledged >= count)


@pytest.mark.live
async def test_workload_detects_crash_and_loses_no_writes(open_path: Path, bin_dir: Path) -> None:
    server = Server(open_path, "n1", bin_dir)
    server.init()
    workload = workload_on(server.dsn)
    try:
        await server.start()
        await workload.setup()
        await workload.start()
        await until_acknowledged(workload, 300)
        fault_at_ms = workload.now_ms()
        server.kill()
        await server.start()
        await until_acknowledged(workload, workload.history.acknowledged + 300)
        await workload.stop()
        rows = await workload.fetch_rows(server.dsn)
        stopped_at_ms = workload.stopped_at_ms
        assert stopped_at_ms is not None
        result = check_history(
            workload.history,
            rows,
            fault_at_ms=fault_at_ms,
            stopped_at_ms=stopped_at_ms,
            expected_payload=workload.expected_payload,
        )
        assert result.is_clean, result
        assert result.recovered
        assert result.acknowledged >= 600
        assert result.rto_ms > 0
        assert result.unknown == len(result.unknown_committed) + len(result.unknown_absent)
        # Without a proxy, every session ends with the server.
        assert workload.connection_counters.dropped_idle == 5
        assert workload.connection_counters.dropped_writers >= 4
        assert workload.connection_counters.failed_connects > 0
        assert workload.counters().reads > 0
        await workload.drop()
    finally:
        await workload.close()
        server.kill()


@pytest.mark.live
async def test_workload_counts_errors_and_reports_setup_failures(open_path: Path, bin_dir: Path) -> None:
    server = Server(open_path, "n1", bin_dir)
    server.init()
    workload = workload_on(server.dsn, idle=3)
    try:
        await server.start()
        await workload.setup()
        await workload.start()
        for _ in range(2):  # as two consecutive drills do
            workload.add_writer(server.dsn, 900)
        joined = lambda: {attempt.writer for attempt in workload.history} >= {900, 901}  # noqa: E731
        await until(joined)
        await until_acknowledged(workload, 20)
        await server.sql("ALTER TABLE drill_t1.writes ADD CONSTRAINT never CHECK (sequence < 0) NOT VALID")
        await until(lambda: workload.history.errors > 0)
        await server.sql(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'holdfast_drill_idle0'"
        )
        await workload.stop()
        assert workload.history.count_sqlstates().keys() == {"23514"}
        assert (workload.connection_counters.dropped_idle, workload.connection_counters.dropped_writers) == (1, 0)
        rows = await workload.fetch_rows(server.dsn)
        assert check_history(workload.history, rows, fault_at_ms=0, stopped_at_ms=1).is_clean

        again = workload_on(server.dsn)
        with pytest.raises(HoldfastError, match=r"could not create table drill_t1\.writes"):
            await again.setup()
        nowhere = Workload(
            server.dsn,
            f"host=127.0.0.1 port={free_port()}",
            run_id="t2",
            timeouts=DrillTimeouts(read_port_timeout_s=0.5),
        )
        with pytest.raises(HoldfastError, match="did not appear on the read-only port"):
            await nowhere.setup()
        oversized = workload_on(server.dsn, idle=300)
        tasks_before = asyncio.all_tasks()
        with pytest.raises(HoldfastError, match="max_connections"):
            await oversized.start()
        await oversized.close()
        assert asyncio.all_tasks() <= tasks_before
    finally:
        await workload.close()
        server.kill()


@pytest.mark.parametrize(
    ("error", "outcome"),
    [
        (psycopg.errors.UniqueViolation, WriteOutcome.ERROR),
        (psycopg.errors.ReadOnlySqlTransaction, WriteOutcome.ERROR),
        (psycopg.errors.CannotConnectNow, WriteOutcome.ERROR),
        (psycopg.errors.QueryCanceled, WriteOutcome.ERROR),
        (psycopg.errors.SerializationFailure, WriteOutcome.ERROR),
        (psycopg.errors.StatementCompletionUnknown, WriteOutcome.UNKNOWN),
        (psycopg.errors.TransactionResolutionUnknown, WriteOutcome.UNKNOWN),
        (psycopg.errors.AdminShutdown, WriteOutcome.UNKNOWN),
        (psycopg.errors.CrashShutdown, WriteOutcome.UNKNOWN),
        (psycopg.errors.ConnectionFailure, WriteOutcome.UNKNOWN),
        (psycopg.errors.IoError, WriteOutcome.UNKNOWN),
        (psycopg.errors.InternalError_, WriteOutcome.UNKNOWN),
        (psycopg.OperationalError, WriteOutcome.UNKNOWN),
    ],
)
def test_write_counts_as_failed_only_if_error_proves_it(error: type[psycopg.Error], outcome: WriteOutcome) -> None:
    assert classify_error(error("server message")) is outcome
