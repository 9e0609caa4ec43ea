"""The agent's statement statistics on a real server."""

import itertools

import pytest

from holdfast.core.model.errors import PostgresError
from holdfast.features.monitoring.statements.service import StatementMonitor
from holdfast.features.monitoring.statements.types import StatementOrder
from tests.support.postgres.lab import PARAMETERS, Lab

pytestmark = pytest.mark.live


async def test_new_server_reports_only_client_statements_and_finds_the_slower_one(lab: Lab) -> None:
    primary = await lab.primary("a")
    monitor = StatementMonitor(primary.instance, itertools.count(step=10).__next__)
    client = await lab.connect("a")
    await client.execute("CREATE ROLE untracked PASSWORD 'secret'")
    for _ in range(10):
        await client.execute("SELECT pg_sleep(0.0)")
    first = await monitor.report(StatementOrder.CALLS, 10)
    assert [(s.text, s.calls, s.nodes) for s in first.top] == [("SELECT pg_sleep($1)", 10, ("a",))]
    assert not first.slower

    await client.execute("SELECT pg_stat_statements_reset()")
    for _ in range(11):
        await client.execute(f"SELECT pg_sleep({0.1 + first.top[0].mean_ms * 0.003:f})")
    await client.execute("SET pg_stat_statements.track_utility = on")
    await client.execute("CREATE ROLE reader PASSWORD 'secret' /* secret */")
    second = await monitor.report(StatementOrder.WAL, 1)
    assert [s.text for s in second.top] == ["CREATE ROLE reader PASSWORD ?"]
    assert [(s.text, s.calls, s.earlier_calls) for s in second.slower] == [("SELECT pg_sleep($1)", 11, 10)]

    await client.execute("SELECT /* holdfast */ 1, 2")
    third = await monitor.report(StatementOrder.CALLS, 10)
    assert [s.text for s in third.top if s.has_own_comment] == ["SELECT $1, $2"]


@pytest.mark.extended
async def test_server_without_extension_names_the_fix(lab: Lab) -> None:
    primary = await lab.primary("a", parameters={**PARAMETERS, "shared_preload_libraries": "$libdir/plpgsql"})
    await lab.execute("a", "DROP EXTENSION pg_stat_statements")
    fixes = r"libraries='\$libdir/plpgsql,pg_stat_statements'`.*--rolling.*CREATE EXTENSION"
    with pytest.raises(PostgresError, match=fixes):
        await StatementMonitor(primary.instance).report(StatementOrder.CALLS, 10)
