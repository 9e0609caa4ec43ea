"""Latency histograms, failure counters and the slow-query log under real traffic.

The client runs in the proxy's event loop, so a period that the proxy counts lies within one that the client measures.
"""

import asyncio
import time
from collections.abc import Awaitable
from contextlib import suppress
from typing import Any

import asyncpg
import psycopg
import pytest
from structlog.testing import capture_logs

from holdfast.proxy.run import Proxy
from tests.integration.proxy.test_admission import set_policy
from tests.support.metrics import parsed
from tests.support.proxy.cluster import Cluster, Pair, until, wait_until_active
from tests.support.proxy.servers import PASSWORD, USER, Server
from tests.support.proxy.standby_reads import AUTO, both_pool_modes, wait_for_standby_read

pytestmark = pytest.mark.live

THINK_S = 0.05


def count(proxy: Proxy, port: str = "write", traffic_class: str = "normal") -> tuple[int, int, int]:
    """Return the number of transactions, and of those that failed because of the service and of the client."""
    histogram = proxy.latency_status()["ports"][port][traffic_class]
    return sum(histogram["counts"]), histogram["failed_service"], histogram["failed_client"]


def total_s(proxy: Proxy) -> float:
    return float(proxy.latency_status()["ports"]["write"]["normal"]["sum_s"])


def slow_lines(logs: list[Any]) -> list[dict[str, Any]]:
    return [line for line in logs if line["event"] == "statement.slow"]


class Stopwatch:
    """The time that a client has waited. The client is idle after each wait."""

    waited_s = 0.0

    async def wait(self, operation: Awaitable[Any]) -> Any:
        started_s = time.monotonic()
        result = await operation
        self.waited_s += time.monotonic() - started_s
        await asyncio.sleep(THINK_S)
        return result


@both_pool_modes
async def test_latency_excludes_client_time(cluster: Cluster, shared_primary: Server, pooling: str) -> None:
    await cluster.serve(shared_primary, 1)
    proxy, watch = await cluster.start(pool_mode=pooling), Stopwatch()
    async with await cluster.connect() as connection:
        for sql in ("begin", "select pg_sleep(0.02)", "create temp table t (n int)", "select pg_sleep(0.02)"):
            await watch.wait(connection.execute(sql.encode()))
        block = connection.cursor().copy("copy t from stdin")
        copy = await watch.wait(block.__aenter__())
        await watch.wait(copy.write("1\n"))
        await watch.wait(block.__aexit__(None, None, None))
        assert count(proxy) == (0, 0, 0)
        for sql in ("commit", "listen channel", "notify channel"):
            await watch.wait(connection.execute(sql.encode()))
    other = await asyncpg.connect(
        host="127.0.0.1", port=cluster.write_port, user=USER, password=PASSWORD, database="app"
    )
    statement = await watch.wait(other.prepare("select 1"))  # ends with Flush, not with Sync
    await watch.wait(statement.fetch())
    await other.close()
    assert count(proxy) == (4, 0, 0)
    assert 0.04 <= total_s(proxy) <= watch.waited_s
    metrics = parsed(proxy.metrics().decode())
    assert metrics["proxy_transaction_duration_seconds_count", "normal", "write"] == 4
    assert metrics["proxy_transaction_duration_seconds_bucket", "normal", "+Inf", "write"] == 4
    assert metrics["proxy_transaction_duration_seconds_bucket", "normal", "0.025", "write"] <= 3
    assert metrics["proxy_transaction_duration_seconds_count", "background", "read"] == 0


async def test_failures_are_attributed_once_per_transaction(running_cluster: Cluster, shared_primary: Server) -> None:
    proxy = running_cluster.proxy
    assert proxy is not None

    async def run(*statements: str) -> None:
        for sql in statements:
            with suppress(psycopg.Error):
                await connection.execute(sql.encode())

    async with await running_cluster.connect() as connection:
        await run("select 1/0", "begin", "selec", "select 1", "rollback")
        assert count(proxy) == (2, 0, 2)
        await run("begin", "savepoint a", "select 1/0", "rollback to a", "commit")
        assert count(proxy) == (3, 0, 2)
        await run("begin; set local statement_timeout = 1; select pg_sleep(60)", "rollback")
        assert count(proxy) == (4, 1, 2)
        sleeping = asyncio.create_task(run("select pg_sleep(61)"))
        await wait_until_active(shared_primary, "select pg_sleep(61)")
        await connection.cancel_safe()
        await sleeping
        assert count(proxy) == (5, 1, 3)
        await run("select pg_terminate_backend(pg_backend_pid())")
        assert count(proxy) == (6, 2, 3)
    assert parsed(proxy.metrics().decode())["proxy_transactions_failed_total", "service", "normal", "write"] == 2


@both_pool_modes
async def test_queued_and_rejected_statements_are_counted(
    cluster: Cluster, shared_primary: Server, pooling: str
) -> None:
    await cluster.serve(shared_primary, 1)
    proxy = await cluster.start(pool_mode=pooling, slow_query_ms=int(THINK_S * 1000))
    normal = {"max_queue_length": 1, "queue_timeout_ms": 60_000}
    await set_policy(cluster, max_concurrent_statements=1, classes={"normal": normal})
    async with await cluster.connect() as first, await cluster.connect() as second, await cluster.connect() as third:
        await first.execute("begin")
        with capture_logs() as logs:
            queued = asyncio.create_task(second.execute("select 'secret', 42, %s /* secret */", ("secret",)))
            await until(lambda: bool(parsed(proxy.metrics().decode())["proxy_statements_waiting", "normal", "write"]))
            with pytest.raises(psycopg.errors.TooManyConnections):
                await third.execute("select")
            await asyncio.sleep(THINK_S)
            await first.execute("commit")
            await queued
    assert count(proxy) == (3, 1, 0)
    (line,) = [line for line in slow_lines(logs) if line["query"] == "select ?"]
    assert (line["user"], line["database"], line["traffic_class"], line["server"]) == (USER, "app", "normal", "n1")
    assert line["duration_ms"] >= line["queue_ms"] >= THINK_S * 1000
    assert line["hold_ms"] == 0
    assert "secret" not in str(logs)


async def test_pipelined_statements_are_timed_separately(cluster: Cluster, shared_primary: Server) -> None:
    await cluster.serve(shared_primary, 1)
    proxy, watch = await cluster.start(slow_query_ms=1), Stopwatch()
    async with await cluster.connect() as connection:
        pgconn = connection.pgconn
        pgconn.enter_pipeline_mode()
        for name in (b"a", b"b", b"c"):
            pgconn.send_query_params(b"select pg_sleep(0.02) as " + name, None)
            pgconn.pipeline_sync()
        with capture_logs() as logs:
            await watch.wait(until(lambda: count(proxy) == (3, 0, 0)))
        await connection.close()
    assert 0.06 <= total_s(proxy) <= watch.waited_s
    # Responses that a busy proxy reads together make the later statements appear fast.
    names = "".join(line["query"].removeprefix("select pg_sleep (?) as ") for line in slow_lines(logs))
    assert names in ("abc", "ab", "ac", "a")


async def test_slow_query_log_is_rate_limited(cluster: Cluster, shared_primary: Server) -> None:
    await cluster.serve(shared_primary, 1)
    proxy = await cluster.start(slow_query_ms=1)
    proxy.observer._log_limit._window_ends_s = float("inf")
    async with await cluster.connect() as connection:
        with capture_logs() as logs:
            for _ in range(25):
                await connection.execute("select pg_sleep(0.002)", prepare=False)
    assert len(slow_lines(logs)) == 20


async def test_slow_query_log_omits_text_after_an_escaped_quote(cluster: Cluster, shared_primary: Server) -> None:
    await cluster.serve(shared_primary, 1)
    await cluster.start(slow_query_ms=1)
    async with await cluster.connect() as connection:
        await connection.execute("set standard_conforming_strings = off")
        with capture_logs() as logs:
            await connection.execute(r"select pg_sleep(0.002), 'it\'s secret'")
    assert [line["query"] for line in slow_lines(logs)] == ["select pg_sleep (?), ?…"]


async def test_login_without_server_is_a_service_failure(cluster: Cluster) -> None:
    proxy = await cluster.start(hold_timeout_ms=100)
    with pytest.raises(psycopg.OperationalError, match="password authentication failed"):
        await cluster.connect(password="wrong")
    assert count(proxy) == (0, 0, 0)
    with pytest.raises(psycopg.OperationalError, match="no primary could be reached"):
        await cluster.connect()
    assert count(proxy) == (1, 1, 0)


async def test_standby_reads_holds_and_abandoned_statements_are_counted(pair: Pair) -> None:
    cluster, proxy = pair.cluster, pair.proxy
    proxy.configure(cluster.settings(slow_query_ms=1, hold_timeout_ms=300_000))
    async with await cluster.connect(options=AUTO) as session, await cluster.connect(read=True) as reader:
        await wait_for_standby_read(pair, session)
        before = count(proxy)[0]
        await session.execute("select 2")
        await reader.execute("select 1")
        assert (count(proxy), count(proxy, "read")) == ((before + 1, 0, 0), (1, 0, 0))
    async with await cluster.connect() as patient, await cluster.connect() as impatient:
        await pair.lose_primary()
        proxy.observer._log_limit._written.clear()
        with capture_logs() as logs:
            held = asyncio.create_task(patient.execute("select 1 as held"))
            impatient.pgconn.send_query(b"select 1")
            await pair.wait_until_held(2)
            await asyncio.sleep(THINK_S)
            await impatient.close()
            await pair.wait_until_held(1)
            await pair.promote()
            await held
    assert count(proxy) == (before + 3, 1, 0)
    (line,) = [line for line in slow_lines(logs) if line["query"] == "select ? as held"]
    assert line["hold_ms"] >= THINK_S * 1000
    assert line["server"] == "n2"
