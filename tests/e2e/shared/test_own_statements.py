"""The server's log shows nothing of Holdfast for a steady application, apart from commit tokens."""

import asyncio
import re
from collections import Counter

import pytest
from psycopg.conninfo import make_conninfo

from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.e2e.fixtures import connect, current_leader
from tests.support.e2e.scenarios import NEWEST
from tests.support.installations import version_id
from tests.support.proxy.cluster import fetch, until

pytestmark = [
    pytest.mark.live,
    pytest.mark.parametrize("installation", NEWEST, indirect=True, ids=version_id, scope="module"),
]
TRANSACTIONS = 60
LAST_STATEMENT = "SELECT 'finished'"


async def run_application(dsn: str) -> None:
    async with await connect(dsn) as client:
        await client.execute("CREATE TABLE orders (id serial PRIMARY KEY, note text)")
        for number in range(TRANSACTIONS):
            async with client.transaction():
                await client.execute("INSERT INTO orders (note) VALUES (%s)", (str(number),))
                await client.execute("SELECT count(*) FROM orders")
            await asyncio.sleep(0.02)  # the run spans several periodic checks
        await client.execute(LAST_STATEMENT.encode())


async def observe(cluster: LocalCluster, dsn: str, database: str) -> Counter[str]:
    """Run the application in a new database, and return the logged statements of all roles."""
    async with await connect(cluster.superuser_dsn(await current_leader(cluster), "postgres")) as admin:
        await admin.execute(f"CREATE DATABASE {database} OWNER app".encode())
        try:
            await admin.execute(f"ALTER DATABASE {database} SET log_statement = 'all'".encode())
            await run_application(make_conninfo(dsn, dbname=database))

            async def read_log() -> Counter[str]:
                text = await fetch(admin, "SELECT pg_read_file(pg_current_logfile())")
                return Counter(re.findall(rf"@{database} LOG:  ((?:statement|execute|fastpath).*)", text))

            async def is_complete() -> bool:
                return f"statement: {LAST_STATEMENT}" in await read_log()

            await until(is_complete)
            return await read_log()
        finally:
            await admin.execute(f"DROP DATABASE {database}".encode())  # fails if a connection of Holdfast remains


async def test_steady_application_logs_only_its_statements_and_commit_tokens(cluster: LocalCluster) -> None:
    direct = await observe(cluster, await cluster.direct_dsn(await current_leader(cluster)), "steady_direct")
    proxied = await observe(cluster, cluster.write_dsn, "steady_proxied")
    assert direct.total() > 4 * TRANSACTIONS
    assert direct <= proxied
    added = list((proxied - direct).elements())
    others = [text for text in added if "pg_logical_emit_message" not in text]
    assert len(added) - len(others) == TRANSACTIONS
    assert len(others) == 1, others
    assert "pg_is_in_recovery()" in others[0], "the login has a role check"
