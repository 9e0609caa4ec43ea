"""Delayed and rejected writes. The test supplies the restriction in place of the primary's agent."""

import asyncio
from collections.abc import Callable

import psycopg
import pytest

from holdfast.core.config.timeouts import ProxyTimeouts
from holdfast.core.model.first_response import WriteRestriction
from holdfast.proxy.endpoint.endpoint import EndpointKind
from holdfast.proxy.session import throttling
from tests.integration.proxy.test_admission import set_policy
from tests.support.proxy.cluster import SURVIVABLE, Cluster, fetch, until
from tests.support.proxy.servers import Server

pytestmark = pytest.mark.live

Restrict = Callable[[WriteRestriction | None], None]
REJECT = WriteRestriction("no space")


@pytest.fixture(params=["session", "transaction"])
async def restrict(
    cluster: Cluster, shared_primary: Server, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch
) -> Restrict:
    monkeypatch.setattr(ProxyTimeouts, "activity_timeout_ms", 600_000)
    await cluster.serve(shared_primary, 1)
    endpoint = (await cluster.start(pool_mode=request.param, default_pool_size=1)).endpoints[EndpointKind.WRITE]
    await set_policy(cluster, commit_tracking=False, throttling="off")
    async with await cluster.connect() as connection:
        await connection.execute("drop table if exists restricted; create table restricted (id int)")

    def apply(restriction: WriteRestriction | None) -> None:
        endpoint.throttle.restrict_writes(restriction, endpoint.admission.epoch)
        endpoint.throttle.update(None)

    return apply


async def test_rejection_fails_the_transaction_and_allows_reads_and_repairs(
    cluster: Cluster, restrict: Restrict
) -> None:
    async with await cluster.connect(options=SURVIVABLE) as connection:
        await connection.execute("insert into restricted values (%s)", (1,), prepare=True)
        await connection.execute("begin")
        await connection.execute("insert into restricted values (2)")
        restrict(REJECT)
        with pytest.raises(psycopg.errors.DiskFull, match="no space"):
            await connection.execute("insert into restricted values (3)")
        assert (await connection.execute("commit")).statusmessage == "ROLLBACK"
        with pytest.raises(psycopg.errors.DiskFull):
            await connection.execute("insert into restricted values (%s)", (4,), prepare=True)
        assert await fetch(connection, "select sum(id) from restricted") == 1
        for repair in (b"delete from restricted", b"vacuum restricted", b"truncate restricted"):
            await connection.execute(repair)
        restrict(None)
        await connection.execute("insert into restricted values (%s)", (5,), prepare=True)
        assert await fetch(connection, "select sum(id) from restricted") == 5


async def test_delayed_transaction_leaves_the_pool_to_reads_and_can_be_cancelled(
    cluster: Cluster, restrict: Restrict, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(throttling, "_MAX_WRITE_DELAY_S", 600)
    delays: set[object] = set()
    wait = throttling.SessionThrottling._wait

    def record_wait(self: throttling.SessionThrottling) -> object:
        delays.add(self._waiter)
        return wait(self)

    monkeypatch.setattr(throttling.SessionThrottling, "_wait", record_wait)
    async with await cluster.connect() as writer, await cluster.connect() as reader:
        restrict(WriteRestriction("lag", 1))
        for statement in (b"begin", b"insert into restricted values (1)", b"insert into restricted values (2)", b"end"):
            await writer.execute(statement)
        assert len(delays) == 1
        restrict(WriteRestriction("lag", 1e9))
        await writer.execute("begin")
        write = asyncio.create_task(writer.execute("insert into restricted values (4)"))
        await until(lambda: len(delays) == 2)
        assert await fetch(reader, "select sum(id) from restricted") == 3
        await writer.cancel_safe()
        with pytest.raises(psycopg.errors.QueryCanceled):
            await write
        await writer.execute("rollback")
