"""The process ID and the secret that a client receives at login."""

import asyncio

import psycopg
import pytest

from holdfast.core.pgwire.startup import StartupMessage
from holdfast.proxy.pool.server_connection import ServerConnection
from holdfast.proxy.run import Proxy
from tests.support.proxy.cluster import Cluster, fetch
from tests.support.proxy.servers import Server

pytestmark = pytest.mark.live


async def test_login_reports_the_backend_that_the_session_keeps(running_cluster: Cluster) -> None:
    for read in (False, False, True):  # the second login finds cached parameters
        async with await running_cluster.connect(read=read) as connection:
            for statement in ("select 1", "begin", "rollback", "set work_mem = '5MB'", "discard all"):
                await connection.execute(statement.encode())
                assert await fetch(connection, "select pg_backend_pid()") == connection.info.backend_pid


async def test_sessions_with_equal_process_ids_stay_distinct(
    running_cluster: Cluster, shared_primary: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    issue = Proxy.issue_cancel_key

    def collide(proxy: Proxy, login: StartupMessage, backend: ServerConnection | None = None) -> tuple[int, bytes]:
        return 4711, issue(proxy, login, backend)[1]

    monkeypatch.setattr(Proxy, "issue_cancel_key", collide)
    sleepers = "select count(*) = {} from pg_stat_activity where wait_event = 'PgSleep' and query ~ 'pg_sleep.601'"
    async with await running_cluster.connect() as first, await running_cluster.connect() as second:
        running = [asyncio.create_task(client.execute("select pg_sleep(601)")) for client in (first, second)]
        for client in (first, second):
            await asyncio.to_thread(shared_primary.wait_for, sleepers.format(len(running)))
            await client.cancel_safe()
            with pytest.raises(psycopg.errors.QueryCanceled):
                await running.pop(0)
            await client.close()
