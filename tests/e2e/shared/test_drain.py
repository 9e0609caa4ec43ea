"""Running work during switchovers and restarts."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack

import psycopg
import pytest
from psycopg.conninfo import make_conninfo

from holdfast.cluster.restart import restart_node
from holdfast.cluster.switchover import dry_run_switchover, switch_over
from holdfast.core.model.dcs_keys import DcsKeys
from holdfast.core.model.drain import DrainOptions
from holdfast.core.model.errors import HoldfastError
from holdfast.postgres.session import Connection
from holdfast.system.tasks import cancel_and_wait
from holdfast.system.waiting import Wait
from holdfast_lab.sandbox.cluster import LocalCluster
from tests.support.e2e.fixtures import TIMEOUT_S, connect, current_leader, other_node, wait_until_healthy
from tests.support.e2e.health import postmaster, wait_for_new_leader
from tests.support.e2e.scenarios import process_of, wait_until_dead

pytestmark = pytest.mark.live

OpenSession = Callable[[str, str], Awaitable[Connection]]
BRIEF = DrainOptions(wait_timeout_s=1, timeout_s=1)
TERMINATE = DrainOptions(wait_timeout_s=0, timeout_s=1, terminate_sessions=True)


@pytest.fixture
async def open_session(cluster: LocalCluster) -> AsyncIterator[OpenSession]:
    async with AsyncExitStack() as stack:

        async def open_one(dsn: str, application: str) -> Connection:
            connection = await connect(make_conninfo(dsn, application_name=application))
            stack.push_async_callback(connection.close)
            return connection

        yield open_one


async def wait_until_named(cluster: LocalCluster, *parts: str) -> str:
    wait = Wait.fixed(TIMEOUT_S / 2)
    while True:
        text = "\n".join(await dry_run_switchover(cluster, None))
        if all(part in text for part in parts):
            return text
        assert await wait.pause(), text


async def wait_for_hold(cluster: LocalCluster) -> None:
    async def is_held() -> bool:
        return bool((await cluster.dcs().list(DcsKeys(cluster.name).holds)).entries)

    assert await Wait(TIMEOUT_S).until(is_held)


async def test_long_jobs_are_named_and_survive_the_refusal(cluster: LocalCluster, open_session: OpenSession) -> None:
    direct_dsn = await cluster.reader_dsn(await current_leader(cluster))
    dump = await open_session(direct_dsn, "holdfast_agent")  # the agent's name, but not its role
    builder, pinned, movable = [await open_session(cluster.write_dsn, n) for n in ("builder", "pinned", "movable")]
    await movable.execute("CREATE TABLE items (id int)")
    await pinned.execute("CREATE TEMPORARY TABLE scratch ()")
    await dump.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 'secret'")
    index = asyncio.create_task(builder.execute("CREATE INDEX CONCURRENTLY ON items (id)"))  # waits for that snapshot
    text = await wait_until_named(cluster, "builder", "holdfast_agent", "pinned", "cannot move", "does not use a proxy")
    assert "movable" not in text
    assert "secret" not in text
    with pytest.raises(HoldfastError, match=r"(?s)holdfast_agent.*builder.*--terminate-sessions") as refusal:
        await switch_over(cluster, None, drain=BRIEF)
    assert "pinned" not in str(refusal.value)
    await dump.execute("COMMIT")
    await index


async def test_overlapping_transactions_of_three_seconds_survive(
    cluster: LocalCluster, open_session: OpenSession
) -> None:
    pinned = await open_session(cluster.write_dsn, "pinned")
    await pinned.execute("CREATE TABLE checkouts (); CREATE TEMPORARY TABLE scratch ()")
    sessions = [await open_session(cluster.write_dsn, "checkout") for _ in range(3)]

    async def check_out(session: Connection, first_s: int) -> int:
        count = 0
        while not switchover.done():
            async with session.transaction():
                await session.execute("INSERT INTO checkouts SELECT FROM txid_current()")  # cannot be replayed
                await asyncio.wait([switchover], timeout=3 if count else first_s)
            count += 1
        return count

    switchover = asyncio.create_task(switch_over(cluster, None))
    counts = await asyncio.gather(*(check_out(session, number) for number, session in enumerate(sessions, 1)))
    await switchover
    assert await (await sessions[0].execute("SELECT count(*) FROM checkouts")).fetchall() == [(sum(counts),)]


async def test_reports_outlast_a_conflict_but_do_not_delay_a_promotion(
    cluster: LocalCluster, open_session: OpenSession
) -> None:
    leader = await current_leader(cluster)
    writer = await open_session(cluster.write_dsn, "writer")
    await writer.execute("CREATE TABLE visits AS SELECT generate_series(1, 1000)")
    reports = {n: await open_session(await cluster.direct_dsn(n), "report") for n in cluster.nodes if n != leader}
    for report in reports.values():
        await report.execute("BEGIN ISOLATION LEVEL REPEATABLE READ")
        query = "SELECT setting = boot_val FROM pg_settings WHERE name ~ '^max_standby_.*_delay$'"
        assert await (await report.execute(query)).fetchall() == [(True,), (True,)]
    await writer.execute("DELETE FROM visits")
    await writer.execute("VACUUM visits")
    await wait_until_named(cluster, *(f"transactions on standby {node}" for node in reports), "application report")
    with pytest.raises(HoldfastError, match="block its WAL replay"):
        await switch_over(cluster, None, drain=DrainOptions(wait_timeout_s=6))
    for report in reports.values():
        await report.execute("SELECT 1")
    await switch_over(cluster, other_node(cluster, leader), drain=TERMINATE)
    await wait_until_healthy(cluster)
    for report in reports.values():
        with pytest.raises(psycopg.errors.AdminShutdown):  # by the agent, and not at the end of the delay
            await report.execute("SELECT 1")


async def test_restart_of_a_standby_waits_for_its_report(cluster: LocalCluster, open_session: OpenSession) -> None:
    leader = await current_leader(cluster)
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            report = await open_session(cluster.read_dsn, "report")
            await report.execute("BEGIN")
            ((node,),) = await (await report.execute("SHOW cluster_name")).fetchall()
            if node != leader:
                break
            await report.close()
    with pytest.raises(HoldfastError, match="application report"):
        await restart_node(cluster, node, print, drain=BRIEF)
    restart = asyncio.create_task(restart_node(cluster, node, print))
    cursor = await report.execute("SELECT current_setting('cluster_name') FROM pg_sleep(4)")
    assert await cursor.fetchall() == [(node,)]
    await report.execute("COMMIT")
    await restart
    await report.execute("SELECT 1")


async def test_restart_names_the_work_that_it_ends(cluster: LocalCluster, open_session: OpenSession) -> None:
    node = other_node(cluster, await current_leader(cluster))
    report = await open_session(await cluster.direct_dsn(node), "report")
    await report.execute("BEGIN")
    lines: list[str] = []
    await restart_node(cluster, node, lines.append, drain=TERMINATE)
    assert any(line.startswith("terminating") and "application report" in line for line in lines), lines


@pytest.mark.extended
async def test_shutdown_ends_a_long_job_but_not_an_ordinary_transaction(
    cluster: LocalCluster, open_session: OpenSession
) -> None:
    leader = await current_leader(cluster)
    job, checkout = [await open_session(cluster.write_dsn, name) for name in ("job", "checkout")]
    await job.execute("BEGIN; SELECT txid_current()")
    await checkout.execute("BEGIN; CREATE TABLE receipts AS SELECT 1 FROM txid_current()")
    agent = process_of(cluster, leader)
    agent.terminate()
    await wait_for_hold(cluster)
    await checkout.execute("SELECT pg_sleep(3); COMMIT")
    await wait_until_dead(agent)
    assert await (await checkout.execute("TABLE receipts")).fetchall() == [(1,)]
    started = [event for event in await cluster.events() if event.kind == "switchover.started"][-1]
    assert (started.source, started.detail["terminated"]) == (leader, 1)
    await wait_until_healthy(cluster)


async def test_interrupted_command_releases_the_clients(cluster: LocalCluster, open_session: OpenSession) -> None:
    leader = await current_leader(cluster)
    job, other = [await open_session(cluster.write_dsn, name) for name in ("job", "other")]
    await job.execute("BEGIN; SELECT txid_current()")
    switchover = asyncio.create_task(switch_over(cluster, None, drain=DrainOptions(0, 60, terminate_sessions=True)))
    await wait_for_hold(cluster)
    await cancel_and_wait(switchover)
    await other.execute("SELECT 1")
    await job.execute("COMMIT")
    assert await current_leader(cluster) == leader


@pytest.mark.extended
async def test_crash_during_the_drain_causes_a_failover(cluster: LocalCluster, open_session: OpenSession) -> None:
    leader = await current_leader(cluster)
    job, other = [await open_session(cluster.write_dsn, name) for name in ("job", "other")]
    await other.execute("SELECT 1")
    await job.execute("BEGIN; SELECT txid_current()")
    switchover = asyncio.create_task(switch_over(cluster, None, drain=DrainOptions(0, 60)))
    await wait_for_hold(cluster)
    postmaster(cluster, leader).kill()
    with pytest.raises(HoldfastError, match=r"could not list the sessions|changed during the request"):
        await switchover
    await wait_for_new_leader(cluster, leader)
    await other.execute("CREATE TABLE after_crash ()")
    await wait_until_healthy(cluster)
