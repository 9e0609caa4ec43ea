"""Cancel requests and the server's connection limit, with workers as real processes."""

import asyncio

import psycopg
import pytest

from tests.integration.proxy.test_workers import service
from tests.support.dcs.fixtures import installation, own_etcd
from tests.support.proxy.cluster import fetch, wait_until_active
from tests.support.proxy.servers import USER, Server
from tests.support.proxy.service import ProxyService

__all__ = ["installation", "own_etcd", "service"]
pytestmark = pytest.mark.live


async def test_workers_forward_cancel_requests_and_share_one_connection(
    service: ProxyService, shared_primary: Server
) -> None:
    await service.start(pool_mode="transaction")
    clients = [await service.connect(number) for number in (1, 2)]
    for client in clients * 6:  # the kernel chooses the worker that receives the request
        statement = asyncio.create_task(fetch(client, "select pg_sleep(603)"))
        await wait_until_active(shared_primary, "select pg_sleep(603)")
        await client.cancel_safe()
        with pytest.raises(psycopg.errors.QueryCanceled):
            await statement

    backends = f"from pg_stat_activity where usename = '{USER}' and backend_type = 'client backend'"
    shared_primary.query(f"select pg_terminate_backend(pid, 10000) {backends}")
    await service.wait_for_status(lambda status: not any(pool["open"] for pool in status["pools"]["write"]))
    shared_primary.query(f"alter role {USER} connection limit 1")
    try:
        assert len({await fetch(client, "select pg_backend_pid()") for client in clients * 2}) == 4
    finally:
        shared_primary.query(f"alter role {USER} connection limit -1")
