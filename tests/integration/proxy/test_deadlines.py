"""Time limits enforced by the proxy. The servers have no agents, which would normally act first."""

import asyncio
import math
from typing import Any

import psycopg
import pytest

from holdfast.core.config.timeouts import Timeouts
from holdfast.core.config.traffic_classes import TrafficClass
from holdfast.proxy.admission.deadlines import SessionWait, check_deadline
from holdfast.proxy.endpoint.endpoint import EndpointKind
from tests.integration.proxy.test_admission import in_flight, set_policy
from tests.support.proxy.cluster import Pair, fetch, until
from tests.support.proxy.servers import frozen
from tests.support.proxy.standby_reads import AUTO, both_pool_modes, wait_for_standby_read
from tests.support.proxy.standby_reads import pair as pair

pytestmark = pytest.mark.live

QUICK = {"limit_check_interval_ms": 100, "cancel_grace_ms": 100}
WAITS_FOR_STANDBYS = "select exists (select from pg_stat_activity where lower(wait_event) = 'syncrep')"


async def limit(pair: Pair, **limits: Any) -> None:
    """Set limits for the application ``reports``, with a short grace period for the agent."""
    settings = pair.proxy.settings
    pair.proxy.settings = settings.model_copy(update={"timeouts": settings.timeouts.model_copy(update=QUICK)})
    await set_policy(pair.cluster, classes={"background": {"application_names": ["reports"], **limits}})


def test_deadline_includes_agent_grace_and_scales_with_batch_size() -> None:
    limits, times = TrafficClass(statement_timeout_ms=1000), Timeouts()
    assert check_deadline(SessionWait("", 1), 6000, limits, times) is None
    assert check_deadline(SessionWait("", 1), 6001, limits, times) is not None
    assert check_deadline(SessionWait("", 3), 8000, limits, times) is None
    assert check_deadline(SessionWait("", 0), 1e9, limits, times) is None


@both_pool_modes
async def test_stalled_backend_times_out_client_but_keeps_slot(pair: Pair, pooling: str) -> None:
    cluster = pair.cluster
    async with await cluster.connect(application_name="reports") as session:
        await session.execute("begin")
        with frozen(await fetch(session, "select pg_backend_pid()")):
            await limit(pair, statement_timeout_ms=100)
            with pytest.raises(psycopg.errors.QueryCanceled, match=r"classes\.background\.statement_timeout_ms is 100"):
                await session.execute("update ledger set balance = 4711")
            assert in_flight(cluster) == len(pair.proxy.endpoints[EndpointKind.WRITE].orphans) == 1
    await until(lambda: in_flight(cluster) == 0)
    assert pair.n1.query("select balance from ledger for update", "app") == [(0,)]
    (event,) = await cluster.wait_for_events("session.timed-out")
    assert (event.rule, event.detail["statement"]) == ("limit.no-response", "update ledger set balance = ?")


@both_pool_modes
async def test_timeout_during_replication_wait_does_not_acknowledge_or_expose_write(pair: Pair, pooling: str) -> None:
    """COMMIT keeps waiting. For untracked statements, the proxy cannot tell why they wait."""
    connect = pair.cluster.connect
    async with await connect(application_name="reports") as one, await connect(application_name="reports") as other:
        await one.execute("begin; insert into ledger values (2, 2)")
        await asyncio.to_thread(pair.n1.set_standby_names, "absent")
        commit = asyncio.create_task(one.execute("commit"))
        await asyncio.to_thread(pair.n1.wait_for, WAITS_FOR_STANDBYS)
        await limit(pair, statement_timeout_ms=100)
        await pair.cluster.disable_commit_tracking()
        for session in (other, await connect(application_name="reports")):
            with pytest.raises(psycopg.errors.TransactionResolutionUnknown):
                await session.execute("insert into ledger values (3, 3)")
            await session.close()
        assert pair.n1.query("select count(*) from ledger", "app") == [(1,)]
        assert not commit.done()
        await asyncio.to_thread(pair.n1.set_standby_names, None)
        await commit


@both_pool_modes
async def test_idle_transaction_timeout_applies_only_to_its_class(pair: Pair, pooling: str) -> None:
    cluster = pair.cluster
    await limit(pair, idle_in_transaction_timeout_ms=100)
    async with await cluster.connect() as other, await cluster.connect(application_name="reports") as forgetful:
        await other.execute("begin")
        await forgetful.execute("select pg_sleep(1)")
        await forgetful.execute("begin; update ledger set balance = 1")
        (event,) = await cluster.wait_for_events("session.timed-out")
        assert (event.rule, event.detail["application"]) == ("limit.idle", "reports")
        assert await fetch(other, "select balance from ledger for update") == 0
        with pytest.raises(psycopg.errors.IdleInTransactionSessionTimeout):
            await forgetful.execute("commit")


@pytest.mark.extended
async def test_consecutive_short_statements_do_not_time_out(pair: Pair) -> None:
    await limit(pair, statement_timeout_ms=2000, idle_in_transaction_timeout_ms=2000)

    async def work(first: str, *, in_one_batch: bool = False) -> None:
        async with await pair.cluster.connect(application_name="reports") as session:
            await session.execute(first.encode())
            if in_one_batch:
                await session.cursor().executemany("select pg_sleep(%s)", [(0.1,)] * 35)
            for _ in range(0 if in_one_batch else 35):
                await session.execute("select pg_sleep(0.1)")

    await asyncio.gather(work("select"), work("begin"), work("select", in_one_batch=True))


@pytest.mark.extended
async def test_changing_application_name_lifts_limit_of_former_class(pair: Pair) -> None:
    await limit(pair, statement_timeout_ms=100)
    async with await pair.cluster.connect(application_name="reports") as session:
        await session.execute("SET APPLICATION_NAME = etl; SELECT pg_sleep(1.5)")
    async with await pair.cluster.connect(application_name="reports") as session:
        await session.execute("select set_config(%s, 'etl', false), pg_sleep(1.5)", ("application_name",))


@pytest.mark.extended
async def test_timeout_applies_to_read_routed_to_standby(pair: Pair) -> None:
    async with await pair.cluster.connect(application_name="reports", options=AUTO) as session:
        await wait_for_standby_read(pair, session)
        await limit(pair, statement_timeout_ms=2000)
        catalog = pair.proxy.endpoints[EndpointKind.WRITE].databases.get_catalog("app", "standby n2")
        catalog.due_s = math.inf  # a catalog check would time out first, and send the read to the primary
        catalog.budget_available_s = math.inf
        readers = "select pid from pg_stat_activity where application_name = 'reports'"

        async def read_for_ever() -> None:
            """Repeat, because under load the standby may be excluded briefly and get new connections."""
            while True:
                with frozen(*(pid for (pid,) in await asyncio.to_thread(pair.n2.query, readers))):
                    await session.execute("select 1")

        with pytest.raises(psycopg.errors.QueryCanceled, match="not respond"):
            await read_for_ever()
