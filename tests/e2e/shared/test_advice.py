"""`holdfast traffic queries` and `holdfast check tuning` on a cluster, with clients that use the proxy."""

import asyncio
import json
import time

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from holdfast.api.requests import send_request
from holdfast.features.monitoring.advisor.advice import advise
from holdfast.features.monitoring.advisor.facts import Check
from holdfast.features.monitoring.statements.operations import read_statements
from holdfast.features.monitoring.statements.types import StatementOrder
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.cli import runner
from tests.support.e2e.fixtures import TIMEOUT_S, connect, wait_for_events

pytestmark = pytest.mark.live


async def test_queries_adds_up_all_nodes_and_omits_own_statements(cluster: LocalCluster) -> None:
    for count, node in enumerate(cluster.nodes, 1):
        async with await connect(cluster.superuser_dsn(node, "postgres")) as connection:
            await connection.execute("SET pg_stat_statements.track = none; SELECT pg_stat_statements_reset()")
            await connection.execute("RESET pg_stat_statements.track")
            for _ in range(count):
                await connection.execute('SELECT 1 AS "\x1b[2J"')
            for _ in range(2 * (count == 1)):  # on this node, it displaces the first statement
                await connection.execute("SELECT 1, 2")
    for dsn in (cluster.write_dsn, cluster.read_dsn):
        async with await connect(dsn) as connection:
            await connection.execute("SET work_mem = '5MB'")
            await connection.execute("SELECT 1, 2, 3")
    async with await connect(cluster.write_dsn) as connection:
        await connection.execute("CREATE TABLE written (id int)")
        await connection.execute("INSERT INTO written VALUES (1)")
    expected = {'SELECT $1 AS "\x1b[2J"', "SELECT $1, $2", "SELECT $1, $2, $3", "INSERT INTO written VALUES ($1)"}
    deadline = time.monotonic() + TIMEOUT_S
    while True:  # an agent may still answer from its previous reading
        texts = {s.text for s in (await read_statements(cluster, limit=100)).top}
        top = [(s.calls, s.nodes) for s in (await read_statements(cluster, StatementOrder.CALLS, 1)).top]
        if (texts, top) == (expected, [(6, tuple(sorted(cluster.nodes)))]):
            break
        assert time.monotonic() < deadline, (texts, top)
        await asyncio.sleep(0.2)
    done = await asyncio.to_thread(runner.holdfast, "traffic", "queries", "--dir", cluster.layout.root)
    assert (done.returncode, 'AS "\\u001b[2J"' in done.stdout) == (0, True), done.stdout + done.stderr


@pytest.mark.extended
async def test_advise_reports_a_warning_in_its_exit_status(cluster: LocalCluster) -> None:
    async with await connect(cluster.write_dsn) as connection:
        await connection.execute("CREATE TABLE t (id serial PRIMARY KEY); CREATE INDEX again ON t (id)")
    done = await asyncio.to_thread(runner.holdfast, "check", "tuning", "--dir", cluster.layout.root)
    assert done.returncode == 1, done.stdout + done.stderr
    assert '    DROP INDEX CONCURRENTLY "public"."again";\n' in done.stdout
    options = "--json", "--skip", "duplicate_index"
    done = await asyncio.to_thread(runner.holdfast, "check", "tuning", "--dir", cluster.layout.root, *options)
    report = json.loads(done.stdout)
    assert not [item for item in report["findings"] if item["severity"] == "unknown"]
    assert not [item for item in report["findings"] if item["code"] == "duplicate_index"]
    assert done.returncode == any(item["severity"] == "warning" for item in report["findings"])


@pytest.mark.extended
async def test_advise_lists_the_index_for_a_repeatedly_canceled_statement(cluster: LocalCluster) -> None:
    limited = {"application_names": ["reports"], "statement_timeout_ms": 100}
    async with await connect(make_conninfo(cluster.write_dsn, application_name="reports")) as connection:
        await connection.execute("CREATE TABLE sold AS SELECT i, repeat('x', 90) FROM generate_series(1, 100000) i")
        await connection.execute("ANALYZE sold")
        await send_request(cluster, "/policy", {"classes": {"background": limited}})
        try:
            for _ in range(2):
                with pytest.raises(psycopg.errors.QueryCanceled):
                    await connection.execute("SELECT pg_sleep(600) FROM sold WHERE i = 7")
            await wait_for_events(cluster, lambda events: any(event.kind == "index.suggested" for event in events))
        finally:
            await send_request(cluster, "/policy", {"classes": {"background": None}})
    (advice,) = [item for item in await advise(cluster) if item.code == Check.MISSING_INDEX and item.commands]
    assert advice.subject == "public.sold (i)"
    assert advice.commands[0].startswith("holdfast check index migration ")
