"""A switchover is refused only for something that it would lose."""

import asyncio
import re
from pathlib import Path

import psycopg
import pytest

from holdfast.api.requests import send_request
from holdfast.cluster.switchover import switch_over
from holdfast.core.model.drain import DrainOptions
from holdfast.core.model.errors import HoldfastError
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.e2e.test_external_changes import fetch
from tests.support.e2e.fixtures import connect, current_leader, wait_until_healthy

pytestmark = pytest.mark.live

QUICK = DrainOptions(wait_timeout_s=3, timeout_s=2)
PAGE = Path(__file__).parents[3] / "docs" / "admin" / "switchover.md"


async def move_primary(cluster: LocalCluster, target: str | None = None) -> list[str]:
    """Switch over without any consent to a loss, and return the progress messages."""
    lines: list[str] = []
    await wait_until_healthy(cluster)
    await switch_over(cluster, target, drain=QUICK, progress=lines.append)
    await wait_until_healthy(cluster)
    return lines


async def test_idle_readers_continue_after_two_switchovers_unless_their_results_have_changed(
    cluster: LocalCluster,
) -> None:
    await fetch(cluster.write_dsn, "CREATE TABLE members AS SELECT generate_series(1, 2) AS id, 0 AS visits")
    query = "SELECT visits FROM members WHERE id = %s"
    async with await connect(cluster.write_dsn) as reader, await connect(cluster.write_dsn) as outdated:
        for session, key in ((reader, 1), (outdated, 2)):
            await session.execute("BEGIN")
            await session.execute(query, (key,))
        await fetch(cluster.write_dsn, "UPDATE members SET visits = 1 WHERE id = 2")
        assert sum(line.startswith("replaying process") for line in await move_primary(cluster)) == 2
        await move_primary(cluster)
        with pytest.raises(psycopg.Error) as raised:
            await outdated.execute(query, (2,))
        assert raised.value.sqlstate is not None
        await reader.execute("UPDATE members SET visits = 7 WHERE id = 1")
        await reader.execute("ROLLBACK")
    assert await fetch(cluster.write_dsn, "SELECT visits FROM members WHERE id = 1") == 0


async def test_reader_that_keeps_querying_in_one_transaction_sees_no_error(cluster: LocalCluster) -> None:
    async with await connect(cluster.write_dsn) as reader:
        await reader.execute("BEGIN")
        switchover = asyncio.create_task(move_primary(cluster))
        while not switchover.done():
            assert await (await reader.execute("SELECT 1")).fetchall() == [(1,)]
            await asyncio.wait((switchover,), timeout=0.1)
        await switchover
        await reader.execute("COMMIT")


async def test_transaction_is_stopped_before_it_outgrows_its_record(cluster: LocalCluster) -> None:
    async with await connect(cluster.write_dsn) as reader:
        await reader.execute("BEGIN")
        await reader.execute("SELECT repeat('x', 33000)")
        drain = DrainOptions(wait_timeout_s=0, timeout_s=60)
        await wait_until_healthy(cluster)
        switchover = asyncio.create_task(switch_over(cluster, None, drain=drain))
        while not switchover.done():
            await reader.execute("SELECT repeat('x', 500)")
            await asyncio.wait((switchover,), timeout=0.5)
        await switchover
        await reader.execute("COMMIT")


async def test_idle_transaction_with_something_to_lose_still_prevents_a_switchover(cluster: LocalCluster) -> None:
    await fetch(cluster.write_dsn, "CREATE TABLE jobs AS SELECT 1 AS id")
    await fetch(cluster.write_dsn, "CREATE VIEW claim AS SELECT pg_advisory_xact_lock(1)::text")
    statements = (
        "INSERT INTO jobs VALUES (2)",
        "SELECT FROM jobs FOR UPDATE",
        "TABLE claim",
        "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; TABLE jobs",
        "DECLARE c CURSOR FOR TABLE jobs",
    )
    sessions = [await connect(cluster.write_dsn) for _ in statements]
    sessions.append(await connect(await cluster.direct_dsn(await current_leader(cluster))))
    try:
        for session, statement in zip(sessions, (*statements, "SELECT 1"), strict=True):
            await session.execute("BEGIN")
            await session.execute(statement.encode())
        with pytest.raises(HoldfastError, match="work did not finish") as raised:
            await move_primary(cluster)
        assert str(raised.value).count("a transaction is open") == len(sessions)
        for session in sessions:
            await session.execute("COMMIT")
    finally:
        for session in sessions:
            await session.close()


async def test_only_unlogged_rows_that_are_not_disposable_prevent_a_switchover(cluster: LocalCluster) -> None:
    dsn = cluster.write_dsn
    await fetch(dsn, "CREATE UNLOGGED TABLE locks (name text PRIMARY KEY); INSERT INTO locks VALUES ('a')")
    await fetch(dsn, "CREATE UNLOGGED TABLE cache AS SELECT 1 AS i")
    with pytest.raises(HoldfastError, match=r"have contents: app.public.cache, app.public.locks\. "):
        await move_primary(cluster)
    await fetch(dsn, "DELETE FROM locks")
    await send_request(cluster, "/policy", {"disposable_unlogged_tables": ["app.public.cache"]})
    await move_primary(cluster)
    assert await fetch(dsn, "SELECT count(*) FROM cache") == 0
    await fetch(dsn, "DROP TABLE locks, cache")


async def test_documented_statement_keeps_a_sequence_from_going_back(cluster: LocalCluster) -> None:
    (remedy,) = re.findall(r"```sql\n(.*?)```", PAGE.read_text(), re.DOTALL)
    home = await current_leader(cluster)
    await fetch(cluster.write_dsn, "CREATE SEQUENCE stream; SELECT nextval('stream')")
    await move_primary(cluster)
    away = await fetch(cluster.write_dsn, "SELECT last_value FROM stream")
    await move_primary(cluster, home)
    assert await fetch(cluster.write_dsn, "SELECT last_value FROM stream") == 1
    await fetch(cluster.write_dsn, remedy)
    assert await fetch(cluster.write_dsn, f"SELECT last_value >= {away} FROM stream")
