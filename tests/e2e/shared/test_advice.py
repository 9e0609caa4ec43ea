"""`holdfast check tuning` on a cluster, with clients that use the proxy."""

import asyncio
import json

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from holdfast.api.requests import send_request
from holdfast.features.monitoring.advisor.advice import advise
from holdfast.features.monitoring.advisor.facts import Check
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.cli import runner
from tests.support.e2e.fixtures import connect, wait_for_events

pytestmark = pytest.mark.live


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
