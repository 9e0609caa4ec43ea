"""The documented configuration of HAProxy, with only the addresses and the path of the CA replaced."""

import asyncio
import shutil
from collections.abc import AsyncIterator
from functools import partial

import psycopg
import pytest

from holdfast.core.config.connection_strings import build_connection_strings
from holdfast.postgres.session import ClosableConnection
from holdfast_lab.drill.adoption.hosts import wait_for
from holdfast_lab.drill.hosts.cluster import HostCluster
from holdfast_lab.drill.hosts.host import Host, ServiceManager
from holdfast_lab.drill.hosts.probes import fetch, probe_connection
from tests.support.project_files import ROOT

pytestmark = [
    pytest.mark.live,
    pytest.mark.timeout(600),
    pytest.mark.skipif(shutil.which("haproxy") is None, reason="haproxy is not installed"),
]
# The start takes longer than four checks.
PROXY_ADDRESS = "SELECT coalesce(host(inet_client_addr()), current_setting('listen_addresses'))"
"""The proxy on the server's own host uses the Unix socket."""
RESTART_SLOWLY = """cd /run/systemd/system; mkdir -p holdfast-proxy.service.d
echo '[Service]
ExecStartPre=sleep 6' > holdfast-proxy.service.d/a.conf
systemctl daemon-reload; systemctl restart holdfast-proxy"""


@pytest.fixture
async def dsn(cluster: HostCluster) -> AsyncIterator[str]:
    ca_file = str(cluster.directory / "operator/ca.crt")
    text = (ROOT / "docs/admin/one-address.md").read_text().partition("```haproxy\n")[2].partition("```")[0]
    for number, host in enumerate(cluster.hosts.values(), 1):
        text = text.replace(f"10.0.{number}.10", host.address)
    config = cluster.bed.root / "haproxy.cfg"
    config.write_text(text.replace("/etc/haproxy/ca.crt", ca_file))
    process = await asyncio.create_subprocess_exec("haproxy", "-db", "-f", config, cwd=cluster.bed.root)
    try:
        while await probe_connection("127.0.0.1", 5000) != "connected":
            assert process.returncode is None
            await asyncio.sleep(0.1)
        yield f"{build_connection_strings(['127.0.0.1:5000'], ca_file).libpq}&user=app&password={cluster.app_password}"
    finally:
        process.kill()
        await process.wait()


async def find_proxy(cluster: HostCluster, connection: ClosableConnection) -> Host:
    row = await (await connection.execute(PROXY_ADDRESS)).fetchone()
    return next(host for host in cluster.hosts.values() if row == (host.address,))


async def test_restart_aborts_no_transaction_and_power_loss_releases_clients(cluster: HostCluster, dsn: str) -> None:
    assert await fetch(dsn.replace(":5000", ":5001"), "SHOW transaction_read_only") == [("on",)]
    async with await ClosableConnection.connect(dsn, autocommit=True) as connection:
        statement = asyncio.create_task(connection.execute("SELECT pg_sleep(60)"))
        await wait_for(partial(cluster.sql, "SELECT 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'"), "the sleep")
        await connection.cancel_safe()  # arrives at the next proxy
        with pytest.raises(psycopg.errors.QueryCanceled):
            await statement

    async with await ClosableConnection.connect(dsn) as connection:
        await connection.execute("CREATE TABLE kept AS SELECT 1")
        host = await find_proxy(cluster, connection)
        stop = asyncio.create_task(asyncio.to_thread(host.run, "systemctl stop holdfast-proxy"))
        await connection.execute("SELECT pg_sleep(8)")  # longer than four checks
        assert await fetch(dsn, PROXY_ADDRESS) != [(host.address,)]
    await stop
    await asyncio.to_thread(host.run, "systemctl start holdfast-proxy")

    async with await ClosableConnection.connect(dsn) as connection:
        host = await find_proxy(cluster, connection)
        if cluster.bed.manager is ServiceManager.SYSTEMD:
            await asyncio.to_thread(host.run, RESTART_SLOWLY)
        await connection.execute("SELECT")

    async with await ClosableConnection.connect(dsn, autocommit=True) as connection:
        (await find_proxy(cluster, connection)).power_off()
        with pytest.raises(psycopg.OperationalError):
            await connection.execute("SELECT")
    assert await fetch(dsn, "TABLE kept") == [(1,)]
